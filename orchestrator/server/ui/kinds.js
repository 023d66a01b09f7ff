// Derives a list page and a detail page for each kind in `GET /v1/kinds`. A new kind needs no change here.

/** @import {Column, Kind, Named} from "./api.js" */
/** @import {Child, Columns} from "./dom.js" */
/** @import {Section} from "./app.js" */
import { get, getPage, hasCode } from "./api.js";
import { deploymentPage } from "./deployment.js";
import { functionPage, vmPage } from "./details.js";
import { box, card, el, facts, labels, live, mebibytes, note, patch, poll, table } from "./dom.js";
import { DEPLOYMENT_COLUMNS, FUNCTION_COLUMNS, pagedList, QUOTA_COLUMNS, VM_COLUMNS } from "./lists.js";
import { keyOf, link, parseKey } from "./routes.js";

const COMMIT_CHARS = 12;
const SPELLINGS = ["GitOps", "MTU", "TLS", "URL", "UTC", "VM", "VMs"];

/**
 * Replacements for the derived columns and detail page, by kind.
 * @type {Record<string, {columns: Columns<any>, page?: (signal: AbortSignal, key: string) => HTMLElement} | undefined>}
 */
const CUSTOM = {
  vm: { columns: VM_COLUMNS, page: vmPage },
  function: { columns: FUNCTION_COLUMNS, page: functionPage },
  deployment: { columns: DEPLOYMENT_COLUMNS, page: deploymentPage },
  namespace: { columns: QUOTA_COLUMNS },
};

/**
 * The sections of the kinds that the token may read, sorted by title.
 * @param {string} role
 */
export async function loadKindSections(role) {
  /** @type {Kind[]} */
  const all = await get("/v1/kinds", { namespace: null });
  const allowed = await Promise.all(all.map((kind) => role === "admin" || mayRead(kind)));
  const kinds = all.filter((_, index) => allowed[index]);
  return kinds.map((kind) => sectionOf(kind, kinds)).sort((a, b) => a.title.localeCompare(b.title, "en"));
}

/**
 * A kind's description has no roles, so this tries its list. The kind's page shows any other failure.
 * @param {Kind} kind
 */
function mayRead(kind) {
  return get(`/v1/${kind.plural}`, { limit: 1, namespace: null }).then(
    () => true,
    (error) => !hasCode(error, "forbidden"),
  );
}

/** @type {(kind: Kind, kinds: Kind[]) => Section} */
function sectionOf(kind, kinds) {
  const custom = CUSTOM[kind.name];
  const nameColumn = kind.columns.find((column) => column.pointer === "/name");
  const others = kind.columns.filter((column) => column !== nameColumn);
  /** @type {Columns<Named>} */
  const fields = {
    ...(kind.is_namespaced && { Namespace: (it) => it.namespace ?? (kind.may_be_global ? "Cluster-wide" : "default") }),
    ...(custom?.columns ?? Object.fromEntries(others.map((it) => [sentenceCase(it.heading), cellOf(it, kinds)]))),
  };
  /** @type {Columns<Named>} */
  const columns = { [sentenceCase(nameColumn?.heading ?? kind.name)]: (it) => linkTo(kind, it), ...fields };
  /** @param {Named[]} items */
  const render = (items) => table(columns, items);
  return {
    id: kind.plural,
    title: sentenceCase(kind.plural),
    list: (signal) => pagedList(signal, (query) => getPage(`/v1/${kind.plural}`, query), render),
    detail(signal, key) {
      /** @param {string} exact */
      const open = (exact) =>
        custom?.page?.(signal, exact) ?? statusPage(signal, `/v1/${kind.plural}/${exact}`, fields);
      return kind.is_namespaced && !parseKey(key).namespace ? resolveName(signal, kind, key, open) : open(key);
    },
  };
}

/** @param {string} words */
function sentenceCase(words) {
  const spelled = words
    .toLowerCase()
    .replace(/[a-z]+/g, (word) => SPELLINGS.find((it) => it.toLowerCase() === word) ?? word);
  return spelled.replace(/^./, (letter) => letter.toUpperCase());
}

/**
 * A field with the name of a kind, such as a volume's `vm`, links to that resource.
 * @type {(column: Column, kinds: Kind[]) => (item: Named) => Child}
 */
function cellOf({ pointer, format }, kinds) {
  const target = kinds.find((kind) => pointer === `/${kind.name}`);
  const [, ...steps] = pointer.split("/").map((step) => step.replaceAll("~1", "/").replaceAll("~0", "~"));
  return (item) => {
    const value = steps.reduce((parent, step) => Object(parent)[step], /** @type {unknown} */ (item)) ?? null;
    if (!target || typeof value !== "string") return formatValue(value, format);
    // A reference can end in a version or an alias.
    return linkTo(target, { namespace: item.namespace, name: value.split(":")[0] }, value);
  };
}

/**
 * A token has a `namespace` field, but its name is cluster-wide.
 * @type {(kind: Kind, resource: Named, text?: string) => HTMLElement}
 */
function linkTo(kind, resource, text) {
  return link(kind.plural, kind.is_namespaced ? resource : { name: resource.name }, text);
}

/**
 * An unknown format is shown as text.
 * @type {(value: unknown, format: string) => Child}
 */
function formatValue(value, format) {
  if (format === "flag") return value === null || value === false ? "no" : "yes";
  if (format === "count") return Object.keys(value ?? {}).length;
  if (value === null) return format === "time" ? "never" : null;
  if (format === "time") return el("time", {}, new Date(Number(value)).toLocaleString("sv", { timeZone: "UTC" }));
  if (format === "gib") return mebibytes(Number(value) * 1024);
  if (format === "commit") return el("code", {}, String(value).slice(0, COMMIT_CHARS));
  /** @param {unknown} part */
  const text = (part) => (typeof part === "string" ? part : JSON.stringify(part));
  if (Array.isArray(value)) return value.map(text).join(", ") || null;
  if (typeof value !== "object") return text(value);
  return labels(Object.fromEntries(Object.entries(value).map(([key, part]) => [key, text(part)])));
}

/** @type {(signal: AbortSignal, path: string, fields: Columns<Named>) => HTMLElement} */
function statusPage(signal, path, fields) {
  return live(signal, async () => {
    /** @type {Named} */
    const status = await get(path);
    const values = Object.entries(fields).map(([term, cell]) => [term, cell(status) ?? null]);
    // A volume's `storage_class` and `ceph_pool` replace the two fields that it keeps for released clients.
    const shown = "storage_class" in status ? { ...status, class: undefined, pool: undefined } : status;
    const json = el("pre", { className: "full-height" }, JSON.stringify(shown, null, 2));
    return box("stack", card("Status", facts(Object.fromEntries(values))), card("All fields", json));
  });
}

/**
 * Looks a bare name up once. Otherwise the page's actions would reach another resource when `default` gains that name.
 * @type {(signal: AbortSignal, kind: Kind, name: string, open: (key: string) => HTMLElement) => HTMLElement}
 */
function resolveName(signal, kind, name, open) {
  const resolved = new AbortController();
  const choices = box("live", note("Loading…"));
  const failure = poll(AbortSignal.any([signal, resolved.signal]), async () => {
    try {
      /** @type {Named} */
      const { namespace = kind.may_be_global ? undefined : "default" } = await get(`/v1/${kind.plural}/${name}`);
      resolved.abort();
      placeholder.replaceWith(open(keyOf({ namespace, name })));
    } catch (error) {
      if (!hasCode(error, "ambiguous_name")) throw error;
      /** @type {Named[]} */
      const found = await get(`/v1/${kind.plural}`, { search: name });
      const namespaces = new Set(found.filter((it) => it.name === name).map((it) => it.namespace));
      const links = [...namespaces].map((namespace) => el("p", {}, linkTo(kind, { namespace, name }, namespace)));
      patch(choices, note("Several namespaces have this name. Choose one:"), ...links);
    }
  });
  const placeholder = card("Status", failure, choices);
  return placeholder;
}
