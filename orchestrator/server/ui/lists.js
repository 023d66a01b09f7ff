// The overview, the cluster's lists, and custom columns for some kinds. A list loads one page at a time.

/** @import {ClusterEvent, ClusterNode, Deployment, Diagnosis, FunctionStatus, Namespace, Page, PageQuery, Vm} from "./api.js" */
/** @import {Columns} from "./dom.js" */
import { get, getEvents, getNodes, getPage, invocations } from "./api.js";
import { activityCharts, heatMap, invocationChart, sum, usageBar } from "./charts.js";
import {
  badge,
  box,
  card,
  el,
  labels,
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
import { displayName, href, link, route } from "./routes.js";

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
export const VM_COLUMNS = {
  State: (vm) => vmState(vm),
  Node: (vm) => vm.node,
  vCPUs: (vm) => vm.spec.cpus,
  Memory: (vm) => mebibytes(vm.spec.memory_mb),
  Labels: (vm) => labels(vm.spec.labels),
};

/** @type {Columns<Deployment>} */
export const DEPLOYMENT_COLUMNS = {
  Rollout: (it) => el("div", {}, badge(it.rollout), it.why && note(it.why)),
  Ready: (it) => usageBar(it.ready, it.replicas, number),
  Updated: (it) => it.updated,
  Revision: (it) => it.revision,
};

/** @type {Columns<FunctionStatus>} */
export const FUNCTION_COLUMNS = {
  Runtime: (it) => it.spec.runtime,
  Instances: (it) => usageBar(it.usage.running + it.usage.paused, it.spec.max_instances, number),
  Invocations: (it) => number(invocations(it.usage)),
  Errors: (it) => number(it.usage.errors),
  p99: (it) => milliseconds(it.usage.p99_ms),
};

/** @type {Columns<Namespace>} */
export const QUOTA_COLUMNS = {
  VMs: quotaCell("vms", number),
  Functions: quotaCell("functions", number),
  vCPUs: quotaCell("cpus", number),
  Memory: quotaCell("memory_mb", mebibytes),
  Storage: quotaCell("storage_mb", mebibytes),
};

/** @type {Columns<ClusterEvent>} */
export const EVENT_COLUMNS = {
  Time: (event) => el("time", { dateTime: new Date(event.at_ms).toISOString() }, time(event.at_ms)),
  Resource: (event) => displayName({ namespace: event.namespace, name: event.about }),
  Event: (event) => event.what,
};

/** @type {Columns<Diagnosis>} */
const CHECK_COLUMNS = {
  Node: (it) => it.node,
  Check: (it) => it.check,
  Result: (it) => badge(it.result),
  Advice: (it) => it.advice,
};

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
    card("Quota usage", el("a", { href: href("namespaces") }, "All quotas"), live(signal, quotas, SLOW_POLL_MS)),
    card("Nodes", el("a", { href: href("nodes") }, "All nodes"), live(signal, nodeTable)),
    box(
      "columns",
      card("Cache warmth", el("a", { href: href("warmth") }, "All VMs"), live(signal, firstVms, SLOW_POLL_MS)),
      card("Recent events", el("a", { href: href("events") }, "All events"), live(signal, recentEvents, SLOW_POLL_MS)),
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

async function quotas() {
  const { namespace } = route();
  /** @type {Namespace[]} */
  const shown = namespace
    ? [await get(`/v1/namespaces/${namespace}`)]
    : await get("/v1/namespaces", { limit: PREVIEW_ROWS });
  return table({ Namespace: (it) => link("namespaces", it), ...QUOTA_COLUMNS }, shown);
}

/** @type {(amount: string, format: (count: number) => string) => (namespace: Namespace) => HTMLElement} */
function quotaCell(amount, format) {
  return (namespace) => {
    const used = namespace.used[amount] ?? 0;
    const limit = namespace.quota[amount] ?? null;
    if (limit === null) return box("usage", format(used), el("span", { className: "muted" }, "no limit"));
    return box(used >= limit ? "quota bad" : "quota", usageBar(used, limit, format));
  };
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
 * @param {AbortSignal} signal
 * @param {(query: PageQuery) => Promise<Page<T>>} load
 * @param {(items: T[]) => HTMLElement} render
 */
export function pagedList(signal, load, render) {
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
