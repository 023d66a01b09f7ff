// Charts, usage bars and the cache heat map. The API has only current values, so the browser keeps the history.

/** @import {Activity, FunctionStatus, Warmth} from "./api.js" */
/** @import {Columns} from "./dom.js" */
import { get, invocations, isConflict } from "./api.js";
import { box, bytes, card, el, live, note, number, table } from "./dom.js";
import { displayName, keyOf, link, parseKey } from "./routes.js";

const WINDOW_MS = 300_000;
const WIDTH = 300;
const HEIGHT = 60;

/** Plots the recent samples of one value. */
class Chart {
  /** @type {{at: number, value: number}[]} */
  #points = [];

  /**
   * @param {string} title
   * @param {(value: number) => string} format
   */
  constructor(title, format) {
    this.title = title;
    this.format = format;
  }

  /**
   * Adds the sample, if there is one, and draws the chart.
   * @param {number} [value]
   */
  plot(value) {
    const at = performance.now();
    if (value !== undefined) this.#points.push({ at, value });
    this.#points = this.#points.filter((point) => at - point.at <= WINDOW_MS);
    return this.#draw(at);
  }

  /** @param {number} now */
  #draw(now) {
    const latest = this.#points.at(-1);
    const spanMs = now - (this.#points[0]?.at ?? now);
    const peak = Math.max(0, ...this.#points.map((point) => point.value));
    const plot = svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" });
    if (spanMs > 0) {
      const line = this.#points
        .map(({ at, value }) => `${WIDTH * (1 - (now - at) / spanMs)},${HEIGHT * (1 - value / (peak || 1))}`)
        .join(" ");
      plot.append(svg("polygon", { points: `0,${HEIGHT} ${line} ${WIDTH},${HEIGHT}` }));
      plot.append(svg("polyline", { points: line }));
    }
    const caption = `Peak of ${this.format(peak)} in the last ${Math.round(spanMs / 1000)} s`;
    const value = box("figure", latest ? this.format(latest.value) : "–");
    return card(this.title, value, plot, note(spanMs > 0 ? caption : "Collecting samples…"));
  }
}

/** Plots the total increase per second of a set of counters. */
class RateChart extends Chart {
  /** @type {{at: number, counters: Map<string, number>} | undefined} */
  #previous;

  /**
   * Adds a sample and draws the chart. A counter that is new or was reset contributes nothing to this sample.
   * @param {[key: string, value: number][]} counters
   */
  update(counters) {
    const at = performance.now();
    const before = this.#previous;
    this.#previous = { at, counters: new Map(counters) };
    if (!before) return this.plot();
    const increase = sum(counters.map(([key, value]) => Math.max(0, value - (before.counters.get(key) ?? value))));
    return this.plot((1000 * increase) / (at - before.at));
  }
}

/**
 * The resident memory of a VM's hypervisor, which can exceed the guest's memory.
 * @type {(signal: AbortSignal, key: string) => HTMLElement}
 */
export function memoryChart(signal, key) {
  const chart = new Chart("Memory use", bytes);
  return live(signal, async () => {
    try {
      /** @type {{memory_bytes: number}} */
      const usage = await get(`/v1/vms/${key}/usage`);
      return chart.plot(usage.memory_bytes);
    } catch (error) {
      if (!isConflict(error)) throw error;
      chart.plot(0);
      return card(
        chart.title,
        box("figure", "–"),
        svg("svg", { "aria-hidden": "true" }),
        note("The VM is not running."),
      );
    }
  });
}

/**
 * @param {AbortSignal} signal
 * @param {string} [key] One VM instead of all.
 */
export function activityCharts(signal, key) {
  const only = key ? parseKey(key) : undefined;
  const cpu = new RateChart("VM CPU", (busyMs) => `${(busyMs / 1000).toFixed(2)} cores`);
  const writes = new RateChart("Disk writes", (rate) => `${bytes(rate)}/s`);
  return live(signal, async () => {
    /** @type {Activity[]} */
    const found = await get("/v1/activity", only && { search: only.name, namespace: only.namespace });
    const vms = found.filter((vm) => !only || vm.name === only.name);
    return box(
      "columns",
      cpu.update(vms.map((vm) => [`${keyOf(vm)}/${vm.generation}`, vm.busy_ms])),
      writes.update(vms.map((vm) => [`${keyOf(vm)}/${vm.generation}`, vm.written_bytes])),
    );
  });
}

/**
 * @param {AbortSignal} signal
 * @param {string} [key] One function instead of all.
 */
export function invocationChart(signal, key) {
  const chart = new RateChart("Invocations", (rate) => `${number(rate)}/s`);
  return live(signal, async () => {
    /** @type {FunctionStatus[]} */
    const functions = key ? [await get(`/v1/functions/${key}`)] : await get("/v1/functions");
    return chart.update(functions.map((it) => [keyOf(it), invocations(it.usage)]));
  });
}

/** @type {(used: number, total: number, format: (amount: number) => string) => HTMLElement} */
export function usageBar(used, total, format) {
  const bar = el("progress", { max: total || 1, value: used, ariaHidden: "true" });
  return box("usage", bar, `${format(used)} of ${format(total)}`);
}

/** @param {Warmth[]} vms */
export function heatMap(vms) {
  const nodes = new Set(vms.flatMap((vm) => Object.keys(vm.cached_percent)));
  /** @type {Columns<Warmth>} */
  const columns = { VM: (vm) => link("vms", vm, displayName(vm)) };
  for (const node of nodes) {
    columns[node] = (vm) => {
      const percent = vm.cached_percent[node] ?? 0;
      const marker = vm.node === node && el("span", { role: "img", ariaLabel: "placed here" }, "● ");
      return box(`heat heat-${Math.ceil(percent / 25)}`, marker, `${percent}%`);
    };
  }
  const legend = vms.length > 0 && note("Cached share of each VM's data. ● marks its node.");
  return box("heat-map", table(columns, vms), legend);
}

/** @param {number[]} values */
export function sum(values) {
  return values.reduce((total, value) => total + value, 0);
}

/** @type {(tag: string, attributes: Record<string, string>) => SVGElement} */
function svg(tag, attributes) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}
