// The client of the HTTP API. The types list only the fields that the dashboard reads; /openapi.json has the rest.

import { route } from "./routes.js";

/**
 * @typedef {{name: string, role: string, namespace: ?string}} Caller
 * @typedef {{name: string, namespace?: string}} Named
 * @typedef {{heading: string, pointer: string, format: string}} Column
 * @typedef {{name: string, plural: string, is_namespaced: boolean, may_be_global: boolean, columns: Column[]}} Kind
 * @typedef {{name: string, quota: Record<string, ?number>, used: Record<string, ?number>}} Namespace
 * @typedef {{cpus: number, memory_mb: number}} Resources
 * @typedef {Record<string, string>} Labels
 * @typedef {{name: string, role: "leads" | "votes" | "listens", resources: Resources, taken: Resources,
 *   cpu_overcommit: number, vms: number, labels: Labels, is_lost: boolean, is_draining: boolean,
 *   is_in_maintenance: boolean, conditions?: Record<string, string>}} ClusterNode
 * @typedef {Resources & {labels?: Labels, disks: {name: string, size_gb: number, from?: string}[]}} VmSpec
 * @typedef {Named & {phase: string, wanted: string, why: ?string, node: ?string,
 *   moving_to: ?string, migrated_bytes?: number, address: ?string, health: ?string, placement_reason?: string,
 *   salvage?: string[], storage_class?: string, spec: VmSpec}} Vm
 * @typedef {Named & {generation: number, busy_ms: number, written_bytes: number}} Activity
 * @typedef {Named & {node: ?string, cached_percent: Record<string, number>}} Warmth
 * @typedef {{wanted: number, free: number}} Shortage
 * @typedef {"lost" | "drains" | {unfit?: string, label?: string, taint?: string, apart?: string, cpus?: Shortage,
 *   memory?: Shortage}} Obstacle
 * @typedef {{name: string, why_not: ?Obstacle, is_warm: boolean, is_near: boolean, cached_bytes: number,
 *   cached_percent: number, free: Resources}} Verdict
 * @typedef {{running: number, paused: number, cold: number, resumed: number, warm: number, errors: number,
 *   throttled: number, p50_ms: ?number, p99_ms: ?number}} Usage
 * @typedef {Named & {spec: Resources & {runtime: ?string, max_instances: number},
 *   aliases: Record<string, Record<string, number>>, usage: Usage}} FunctionStatus
 * @typedef {{node: string, sequence: number, at_ms: number, version: number, start: string, duration_ms: number,
 *   error: ?string, output: string}} LogRecord
 * @typedef {Named & {rollout: string, why: ?string, revision: number, replicas: number,
 *   ready: number, updated: number, vms: string[], has_newer_image: boolean,
 *   autoscale?: Autoscale, storage_class?: string, spec: {template: VmSpec}}} Deployment
 * @typedef {{min: number, max: number, requests?: number, cpu_percent?: number, scale_down_after_s: number}} Autoscale
 * @typedef {{name: string, taken_at: string}} Snapshot
 * @typedef {{vm: string, generation: number, at_ms: number, text: string}} LogLine
 * @typedef {{lines: LogLine[], warnings: string[]}} Log
 * @typedef {{at_ms: number, namespace?: string, about: string, what: string}} ClusterEvent
 * @typedef {{node: string, check: string, result: string, advice: ?string}} Diagnosis
 * @typedef {Record<string, string | number | null | undefined>} Query
 * @typedef {{limit: number, cursor?: string, search?: string}} PageQuery
 */

/**
 * @template T
 * @typedef {{items: T[], next: ?string}} Page
 */

const TOKEN_KEY = "blixard-token";
const IMAGE_PREFIX = "image:";
const READ_TIMEOUT_MS = 20_000;

/** The token lasts as long as the tab. `onEnd` gets the reason for a sign-out. */
export const session = {
  token: () => sessionStorage.getItem(TOKEN_KEY),
  /** @param {string} token */
  start: (token) => sessionStorage.setItem(TOKEN_KEY, token),
  end(reason = "") {
    sessionStorage.removeItem(TOKEN_KEY);
    session.onEnd(reason);
  },
  /** @type {(reason: string) => void} */
  onEnd() {},
};

class ApiError extends Error {
  /**
   * @param {string} message
   * @param {number} status
   * @param {string} [code] Stable across releases, unlike the message.
   */
  constructor(message, status, code) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/** @type {(error: unknown, code: string) => boolean} */
export const hasCode = (error, code) => error instanceof ApiError && error.code === code;

/** @param {unknown} error */
export const isConflict = (error) => error instanceof ApiError && error.status === 409;

/**
 * Throws the server's error unless the request succeeds. A rejected token ends the session.
 * The request is confined to the selected namespace, unless `query.namespace` names another or is null.
 * @param {string} method
 * @param {string} path
 * @param {{query?: Query, body?: string}} options
 */
export async function request(method, path, { query = {}, body } = {}) {
  const url = new URL(path, location.origin);
  /** @type {Query} */
  const parameters = { namespace: route().namespace, ...query };
  for (const [key, value] of Object.entries(parameters)) {
    if (value || value === 0) url.searchParams.set(key, String(value));
  }
  const token = session.token();
  const response = await fetch(url, {
    method,
    body,
    headers: { authorization: `Bearer ${token}`, "content-type": "application/json" },
    cache: "no-store",
    signal: method === "GET" ? AbortSignal.timeout(READ_TIMEOUT_MS) : null,
  }).catch((cause) => {
    throw new Error("Cannot reach the server", { cause });
  });
  if (response.ok) return response;

  // Invocations report errors in the format of AWS Lambda.
  const failure = await response.json().catch(() => ({}));
  const message = failure.error?.message ?? failure.message ?? `HTTP ${response.status}`;
  if (response.status === 401 && token === session.token()) session.end(message);
  throw new ApiError(message, response.status, failure.error?.code);
}

/**
 * @template T
 * @param {string} path
 * @param {Query} [query]
 * @returns {Promise<T>}
 */
export async function get(path, query) {
  return (await request("GET", path, { query })).json();
}

/**
 * @template T
 * @param {string} path
 * @param {unknown} body
 * @returns {Promise<T>}
 */
export async function post(path, body) {
  return (await request("POST", path, { body: JSON.stringify(body) })).json();
}

/**
 * @template T
 * @param {string} path
 * @param {PageQuery} query
 * @returns {Promise<Page<T>>}
 */
export async function getPage(path, query) {
  const response = await request("GET", path, { query });
  return { items: await response.json(), next: response.headers.get("blixard-next-cursor") };
}

/**
 * Sorted by name. The server lists them by ID.
 * @param {string} [search]
 */
export async function getNodes(search) {
  /** @type {ClusterNode[]} */
  const nodes = await get("/v1/nodes", { search });
  return nodes.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
}

/**
 * Newest first. The server keeps at most 1000 events, and lists the oldest first.
 * @param {string} [search]
 */
export async function getEvents(search, namespace = route().namespace) {
  /** @type {ClusterEvent[]} */
  const events = await get("/v1/events", { search, namespace });
  return events.reverse();
}

/**
 * Returns a function that reads the console output since its previous call.
 * @param {string} vm
 */
export function consoleReader(vm) {
  const decoder = new TextDecoder();
  /** @type {Query} */
  let cursor = {};
  return async () => {
    const response = await request("GET", `/v1/vms/${vm}/log-tail`, { query: cursor });
    const bytes = new Uint8Array(await response.arrayBuffer());
    // The first line is the next cursor. The output may end inside a character.
    const newline = bytes.indexOf(0x0a);
    cursor = JSON.parse(new TextDecoder().decode(bytes.subarray(0, newline)));
    return decoder.decode(bytes.subarray(newline + 1), { stream: true });
  };
}

/**
 * The image that the root disk comes from, if there is one.
 * @param {{spec: VmSpec}} vm
 */
export function imageOf({ spec }) {
  const from = spec.disks[0]?.from;
  return from?.startsWith(IMAGE_PREFIX) ? from.slice(IMAGE_PREFIX.length).replace("__", "/") : null;
}

/** @param {Usage} usage */
export function invocations(usage) {
  return usage.cold + usage.resumed + usage.warm;
}
