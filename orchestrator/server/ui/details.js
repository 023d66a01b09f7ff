// The pages of one VM and one function. Controls in an `operator` box are hidden from viewers.
// Each `key` includes the namespace.

/** @import {FunctionStatus, LogRecord, Obstacle, Snapshot, Verdict, Vm} from "./api.js" */
/** @import {Columns} from "./dom.js" */
import { consoleReader, get, getEvents, imageOf, invocations, post, request } from "./api.js";
import { activityCharts, invocationChart, memoryChart } from "./charts.js";
import {
  box,
  button,
  bytes,
  card,
  el,
  facts,
  form,
  labels,
  live,
  mebibytes,
  milliseconds,
  note,
  number,
  patch,
  report,
  table,
  time,
} from "./dom.js";
import { EVENT_COLUMNS, vmState } from "./lists.js";
import { clusterLog, logView } from "./logs.js";
import { parseKey } from "./routes.js";

const EVENT_ROWS = 8;
const CONSOLE_POLL_MS = 500;
// Listing the snapshots of a VM can read the store.
const SNAPSHOT_POLL_MS = 30_000;

/** @type {Columns<Verdict>} */
const VERDICT_COLUMNS = {
  Node: (node) => el("strong", {}, node.name),
  Cached: (node) => `${bytes(node.cached_bytes)} (${node.cached_percent}%)`,
  "Free memory": (node) => mebibytes(node.free.memory_mb),
  Assessment: (node) => (node.why_not ? box("bad", obstacle(node.why_not)) : merits(node)),
};

/** @type {Columns<Snapshot>} */
const SNAPSHOT_COLUMNS = {
  Snapshot: (it) => it.name,
  Taken: (it) => el("time", { dateTime: it.taken_at }, time(new Date(it.taken_at))),
};

/** @type {(signal: AbortSignal, key: string) => HTMLElement} */
export function vmPage(signal, key) {
  const actions = vmActions(key);
  const status = live(signal, async () => {
    /** @type {Vm} */
    const vm = await get(`/v1/vms/${key}`);
    actions.setState(vm);
    return vmFacts(vm);
  });
  const placement = live(signal, async () => {
    /** @type {{nodes: Verdict[]}} */
    const { nodes } = await get(`/v1/vms/${key}/plan`);
    actions.setTargets(nodes);
    return table(VERDICT_COLUMNS, nodes);
  });
  const history = live(signal, async () => {
    const { name, namespace } = parseKey(key);
    const events = (await getEvents(name, namespace)).filter((event) => event.about === name);
    return table({ Time: EVENT_COLUMNS.Time, Event: EVENT_COLUMNS.Event }, events.slice(0, EVENT_ROWS));
  });
  const ranking = note(
    "The scheduler's current ranking, best first. It weighs cached data against load. Without cached data, it prefers affinity, then free memory.",
  );
  return box(
    "stack",
    card("Status", status, actions.element),
    box("columns two-to-one", activityCharts(signal, key), memoryChart(signal, key)),
    box("columns", card("Placement", placement, ranking), card("Events", history)),
    vmConsole(signal, key),
    vmLog(signal, key),
    card(
      "Snapshots",
      box(
        "bounded",
        live(signal, () => snapshotTable(key), SNAPSHOT_POLL_MS),
      ),
    ),
  );
}

/** @param {string} key */
async function snapshotTable(key) {
  /** @type {Snapshot[]} */
  const snapshots = await get(`/v1/vms/${key}/snapshots`);
  snapshots.sort((a, b) => Date.parse(b.taken_at) - Date.parse(a.taken_at));
  return snapshots.length > 0 ? table(SNAPSHOT_COLUMNS, snapshots) : note("No snapshots.");
}

/**
 * Loads only while it is open, because each request reaches all nodes.
 * @type {(signal: AbortSignal, key: string) => HTMLElement}
 */
function vmLog(signal, key) {
  const summary = el("summary", {}, "Timestamped output, including earlier boots and other nodes");
  const content = el("div");
  const details = el("details", {}, summary, content);
  let shown = new AbortController();
  details.ontoggle = () => {
    shown.abort();
    shown = new AbortController();
    const current = AbortSignal.any([signal, shown.signal]);
    content.replaceChildren(details.open ? clusterLog(current, `/v1/vms/${key}/logs`, "vm") : "");
  };
  return card("Logs", details);
}

/** @param {Vm} vm */
function vmFacts(vm) {
  return facts({
    Namespace: vm.namespace ?? null,
    State: vmState(vm),
    Salvage: vm.salvage?.length ? el("div", {}, ...vm.salvage.map((line) => box("bad", line))) : null,
    Node: vm.node,
    "Why this node": vm.placement_reason ?? null,
    Migration: vm.moving_to && `to ${vm.moving_to}, ${bytes(vm.migrated_bytes ?? 0)} sent`,
    Address: vm.address,
    Image: imageOf(vm),
    vCPUs: vm.spec.cpus,
    Memory: mebibytes(vm.spec.memory_mb),
    Disks: vm.spec.disks.map((disk) => `${disk.name} (${mebibytes(disk.size_gb * 1024)})`).join(", ") || null,
    "Storage class": vm.storage_class ?? null,
    Labels: labels(vm.spec.labels),
  });
}

/** @param {string} key */
function vmActions(key) {
  const path = `/v1/vms/${key}`;
  const outcome = el("p", { role: "status" });
  /** @type {(label: string, send: () => Promise<unknown>) => HTMLButtonElement} */
  const action = (label, send) =>
    button(label, () =>
      report(
        outcome,
        send().then(() => `${label} requested.`),
      ),
    );
  const states = Object.entries({ Start: "running", Suspend: "suspended", Sleep: "asleep", Stop: "stopped" }).map(
    ([label, wanted]) => ({ wanted, control: action(label, () => post(`${path}/want`, { wanted })) }),
  );
  const restart = action("Restart", () => post(`${path}/restart`, {}));
  const target = el("select", { ariaLabel: "Migration target" });
  const migrate = action("Migrate", () => post(`${path}/migrate`, { to: target.value || null }));
  const cancel = action("Cancel migration", () => request("DELETE", `${path}/migrate`));
  const toolbar = box("toolbar", ...states.map((state) => state.control), restart, target, migrate, cancel);
  toolbar.hidden = true;
  return {
    element: box("operator", toolbar, outcome),
    /** @param {Vm} vm */
    setState(vm) {
      toolbar.hidden = false;
      for (const { wanted, control } of states) control.disabled = vm.wanted === wanted;
      restart.disabled = vm.phase !== "running" || vm.wanted !== "running" || vm.moving_to !== null;
      migrate.disabled = vm.phase !== "running" || vm.moving_to !== null;
      cancel.hidden = vm.moving_to === null;
    },
    /** @param {Verdict[]} nodes */
    setTargets(nodes) {
      const chosen = target.value;
      const names = nodes.map((node) => node.name).sort();
      patch(target, new Option("Best other node", ""), ...names.map((node) => new Option(node)));
      if (target.value !== chosen) target.value = chosen;
    },
  };
}

/** @param {Verdict} node */
function merits(node) {
  return `${node.is_warm ? "Warm" : "Cold"} cache${node.is_near ? ", matches the affinity" : ""}`;
}

/** @param {Obstacle} why */
function obstacle(why) {
  if (why === "lost") return "Unreachable";
  if (why === "drains") return "Draining";
  if (why.label) return `Lacks the label ${why.label}`;
  if (why.taint) return `Has the taint ${why.taint}`;
  if (why.apart) return `Anti-affinity with ${why.apart}`;
  if (why.cpus) return `${why.cpus.wanted} vCPUs needed, ${why.cpus.free} free`;
  if (why.memory) return `${mebibytes(why.memory.wanted)} needed, ${mebibytes(why.memory.free)} free`;
  return why.unfit ?? JSON.stringify(why);
}

/** @type {(signal: AbortSignal, key: string) => HTMLElement} */
function vmConsole(signal, key) {
  const input = el("input", {
    ariaLabel: "Console input",
    placeholder: "Type a command",
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: false,
  });
  const outcome = el("p", { role: "status" });
  // Concurrent requests could reach the guest out of order.
  let queue = Promise.resolve();
  /** @param {string} text */
  function send(text) {
    const sent = queue.then(() => post(`/v1/vms/${key}/console`, text)).then(() => "");
    queue = report(outcome, sent);
  }
  function sendLine() {
    send(`${input.value}\n`);
    input.value = "";
  }
  const interrupt = button("Ctrl-C", () => send("\x03"));
  const controls = form(sendLine, box("toolbar", input, el("button", {}, "Send"), interrupt));
  return card("Console", logView(signal, consoleReader(key), CONSOLE_POLL_MS), box("operator", controls, outcome));
}

/** @type {(signal: AbortSignal, key: string) => HTMLElement} */
export function functionPage(signal, key) {
  const status = live(signal, async () => functionFacts(await get(`/v1/functions/${key}`)));
  return box(
    "stack",
    box("columns two-to-one", card("Status", status), invocationChart(signal, key)),
    box("operator", invokeForm(key)),
    card("Logs", logView(signal, functionLogReader(key))),
  );
}

/** @param {FunctionStatus} status */
function functionFacts({ namespace, spec, usage, aliases }) {
  const versions = Object.keys(aliases.live ?? {});
  return facts({
    Namespace: namespace ?? null,
    Runtime: spec.runtime,
    "Live version": versions.join(", "),
    Memory: mebibytes(spec.memory_mb),
    Instances: `${usage.running} running, ${usage.paused} paused`,
    Invocations: number(invocations(usage)),
    "Cold starts": number(usage.cold),
    Errors: number(usage.errors),
    Throttled: number(usage.throttled),
    p50: milliseconds(usage.p50_ms),
    p99: milliseconds(usage.p99_ms),
  });
}

/** @param {string} key */
function invokeForm(key) {
  const event = el("textarea", { value: "{}", rows: 3, spellcheck: false });
  const outcome = el("p", { role: "status" });
  const result = el("pre", { tabIndex: 0 });
  const submit = el("button", { className: "primary" }, "Invoke");
  async function invoke() {
    result.replaceChildren();
    // This only checks the syntax. Encoding the value again would round large integers.
    JSON.parse(event.value);
    const response = await request("POST", `/2015-03-31/functions/${key}/invocations`, { body: event.value });
    const { headers } = response;
    result.textContent = await response.text();
    if (headers.has("x-amz-function-error")) throw new Error("The handler failed.");
    return `Version ${headers.get("x-amz-executed-version")} responded after a ${headers.get("x-blixard-start")} start.`;
  }
  async function invokeOnce() {
    if (submit.ariaDisabled) return;
    // `disabled` would drop the keyboard focus.
    submit.ariaDisabled = "true";
    await report(outcome, invoke());
    submit.ariaDisabled = null;
  }
  return card("Invoke", form(invokeOnce, el("label", {}, "Event (JSON)", event), submit), outcome, result);
}

/** @param {string} key */
function functionLogReader(key) {
  /** @type {Map<string, number>} */
  const cursors = new Map();
  return async () => {
    /** @type {LogRecord[]} */
    const records = await post(`/v1/functions/${key}/logs`, Object.fromEntries(cursors));
    for (const { node, sequence } of records) cursors.set(node, Math.max(sequence, cursors.get(node) ?? 0));
    return records.map(formatRecord).join("");
  };
}

/** @param {LogRecord} record */
function formatRecord({ at_ms, node, version, start, duration_ms, output, error }) {
  const heading = `${time(at_ms)}  ${node}  version ${version}  ${start}  ${milliseconds(duration_ms)}`;
  return `${[heading, output.trimEnd(), error].filter(Boolean).join("\n")}\n`;
}
