// The overview and the list pages. A list loads one page at a time.

/** @import {ClusterEvent, ClusterNode, Deployment, Diagnosis, FunctionStatus, Page, PageQuery, Vm, Volume} from "./api.js" */
/** @import {Columns} from "./dom.js" */
import { get, getEvents, getNodes, getPage, invocations } from "./api.js";
import { activityCharts, heatMap, invocationChart, sum, usageBar } from "./charts.js";
import {
  badge,
  box,
  card,
  el,
  labels,
  link,
  live,
  mebibytes,
  milliseconds,
  note,
  number,
  patch,
  poll,
  table,
  time,
} from "./dom.js";

/** @typedef {(signal: AbortSignal) => HTMLElement} View A page. Its signal aborts when the user leaves it. */

const PAGE_ROWS = 50;
const PREVIEW_ROWS = 6;
const SLOW_POLL_MS = 5000;
const RAFT_ROLES = { leads: "leader", votes: "voter", listens: "learner" };

/** @type {Columns<ClusterNode>} */
const NODE_COLUMNS = {
  Node: (node) => el("strong", {}, node.name),
  State: (node) => nodeState(node),
  Role: (node) => RAFT_ROLES[node.role],
  VMs: (node) => node.vms,
  "VM vCPUs": (node) => usageBar(node.taken.cpus, node.resources.cpus * node.cpu_overcommit, number),
  "VM memory": (node) => usageBar(node.taken.memory_mb, node.resources.memory_mb, mebibytes),
};

/** @type {Columns<Vm>} */
const VM_COLUMNS = {
  VM: (vm) => link("vms", vm.name),
  Namespace: (vm) => vm.namespace,
  State: (vm) => vmState(vm),
  Node: (vm) => vm.node,
  vCPUs: (vm) => vm.spec.cpus,
  Memory: (vm) => mebibytes(vm.spec.memory_mb),
  Labels: (vm) => labels(vm.spec.labels),
};

/** @type {Columns<Deployment>} */
const DEPLOYMENT_COLUMNS = {
  Deployment: (it) => it.name,
  Namespace: (it) => it.namespace,
  Rollout: (it) => el("div", {}, badge(it.rollout), it.why && note(it.why)),
  Ready: (it) => usageBar(it.ready, it.replicas, number),
  Updated: (it) => it.updated,
  Revision: (it) => it.revision,
};

/** @type {Columns<FunctionStatus>} */
const FUNCTION_COLUMNS = {
  Function: (it) => link("functions", it.name),
  Namespace: (it) => it.namespace,
  Runtime: (it) => it.spec.runtime,
  Instances: (it) => usageBar(it.usage.running + it.usage.paused, it.spec.max_instances, number),
  Invocations: (it) => number(invocations(it.usage)),
  Errors: (it) => number(it.usage.errors),
  p99: (it) => milliseconds(it.usage.p99_ms),
};

/** @type {Columns<Volume>} */
const VOLUME_COLUMNS = {
  Volume: (volume) => volume.name,
  Namespace: (volume) => volume.namespace,
  Size: (volume) => mebibytes(volume.size_gb * 1024),
  Class: (volume) => volume.class,
  Pool: (volume) => volume.pool,
  VM: (volume) => volume.vm && link("vms", volume.vm),
};

/** @type {Columns<ClusterEvent>} */
export const EVENT_COLUMNS = {
  Time: (event) => el("time", { dateTime: new Date(event.at_ms).toISOString() }, time(event.at_ms)),
  Resource: (event) => event.about,
  Event: (event) => event.what,
};

/** @type {Columns<Diagnosis>} */
const CHECK_COLUMNS = {
  Node: (it) => it.node,
  Check: (it) => it.check,
  Result: (it) => badge(it.result),
  Advice: (it) => it.advice,
};

export const vms = resourceList("/v1/vms", VM_COLUMNS);
export const deployments = resourceList("/v1/deployments", DEPLOYMENT_COLUMNS);
export const functions = resourceList("/v1/functions", FUNCTION_COLUMNS);
export const volumes = resourceList("/v1/volumes", VOLUME_COLUMNS);

/** @type {View} */
export function nodes(signal) {
  /** @type {Columns<ClusterNode>} */
  const columns = { ...NODE_COLUMNS, Labels: (node) => labels(node.labels) };
  return pagedList(signal, pageLocally(getNodes), (items) => table(columns, items));
}

/** @type {View} */
export const warmth = (signal) => pagedList(signal, (query) => getPage("/v1/warmth", query), heatMap);

/** @type {View} */
export const events = (signal) => pagedList(signal, pageLocally(getEvents), (items) => table(EVENT_COLUMNS, items));

/** @type {View} */
export function overview(signal) {
  const nodeTable = async () => table(NODE_COLUMNS, (await getNodes()).slice(0, PREVIEW_ROWS));
  const firstVms = async () => heatMap(await get("/v1/warmth", { limit: PREVIEW_ROWS }));
  const recentEvents = async () => table(EVENT_COLUMNS, (await getEvents()).slice(0, PREVIEW_ROWS));
  return box(
    "stack",
    live(signal, totals),
    box("columns two-to-one", activityCharts(signal), invocationChart(signal)),
    card("Nodes", el("a", { href: "#/nodes" }, "All nodes"), live(signal, nodeTable)),
    box(
      "columns",
      card("Cache warmth", el("a", { href: "#/warmth" }, "All VMs"), live(signal, firstVms, SLOW_POLL_MS)),
      card("Recent events", el("a", { href: "#/events" }, "All events"), live(signal, recentEvents, SLOW_POLL_MS)),
    ),
  );
}

/** @type {View} */
export function health(signal) {
  const order = ["failed", "warning", "ok"];
  async function render() {
    /** @type {Diagnosis[]} */
    const checks = await get("/v1/doctor");
    checks.sort((a, b) => order.indexOf(a.result) - order.indexOf(b.result));
    return table(CHECK_COLUMNS, checks);
  }
  return box("card", live(signal, render, SLOW_POLL_MS));
}

async function totals() {
  /** @type {Record<string, number>} */
  const counts = await get("/v1/vm-counts");
  const tiles = Object.entries({
    "Total VMs": sum(Object.values(counts)),
    Running: counts.running,
    Pending: counts.waiting + counts.starting + counts.stopping,
    Sleeping: counts.asleep + counts.suspended,
    Stopped: counts.stopped,
    Failed: counts.failed,
  }).map(([title, count]) => card(title, box(title === "Failed" && count ? "figure bad" : "figure", number(count))));
  return box("tiles", ...tiles);
}

/** @param {Vm} vm */
export function vmState(vm) {
  return el(
    "div",
    {},
    badge(vm.moving_to ? "migrating" : vm.phase),
    vm.health && badge(vm.health),
    vm.why && note(vm.why),
  );
}

/** @param {ClusterNode} node */
function nodeState(node) {
  if (node.is_lost) return badge("lost");
  const activity = node.is_in_maintenance ? "maintenance" : node.is_draining && "draining";
  const conditions = Object.entries(node.conditions ?? {});
  if (conditions.length === 0) return badge(activity || "ready");
  const faults = conditions.flatMap(([condition, why]) => [badge(condition, "bad"), note(why)]);
  return el("div", {}, activity && badge(activity), ...faults);
}

/**
 * For short lists that the browser reorders.
 * @template T
 * @param {(search?: string) => Promise<T[]>} loadAll
 * @returns {(query: PageQuery) => Promise<Page<T>>}
 */
function pageLocally(loadAll) {
  return async ({ limit, cursor, search }) => {
    const all = await loadAll(search);
    const start = Number(cursor ?? 0);
    const end = start + limit;
    return { items: all.slice(start, end), next: end < all.length ? String(end) : null };
  };
}

/**
 * @template T
 * @param {string} path
 * @param {Columns<T>} columns
 * @returns {View}
 */
function resourceList(path, columns) {
  /** @type {(query: PageQuery) => Promise<Page<T>>} */
  const load = (query) => getPage(path, query);
  return (signal) => pagedList(signal, load, (items) => table(columns, items));
}

/**
 * @template T
 * @param {AbortSignal} signal
 * @param {(query: PageQuery) => Promise<Page<T>>} load
 * @param {(items: T[]) => HTMLElement} render
 */
function pagedList(signal, load, render) {
  const search = el("input", { type: "search", placeholder: "Search by name", ariaLabel: "Search by name" });
  const previous = el("button", {}, "Previous");
  const next = el("button", { disabled: true }, "Next");
  const position = el("span", { className: "muted", role: "status" });
  const rows = box("live", note("Loading…"));
  const content = el("div");
  let polling = new AbortController();

  /** @param {string[]} cursors The cursors that lead from the first page to this one. */
  function show(cursors) {
    polling.abort();
    polling = new AbortController();
    const current = AbortSignal.any([signal, polling.signal]);
    const query = { limit: PAGE_ROWS, cursor: cursors.at(-1), search: search.value.trim().toLowerCase() };
    previous.disabled = cursors.length === 0;
    previous.onclick = () => show(cursors.slice(0, -1));
    next.onclick = null;
    const failure = poll(current, async () => {
      const page = await load(query);
      if (current.aborted) return;
      patch(rows, render(page.items));
      patch(position, `Page ${cursors.length + 1}`);
      next.disabled = !page.next;
      next.onclick = () => page.next && show([...cursors, page.next]);
    });
    content.replaceChildren(failure, rows);
  }

  search.oninput = () => show([]);
  show([]);
  return box("card stack", box("toolbar", search, position, previous, next), content);
}
