// A route is `#/SECTION` or `#/SECTION/KEY`, followed by `?namespace=NAME` while the switcher selects one.
// A key is `NAMESPACE__NAME`, as in API paths, or the bare name of a cluster-wide resource.

/** @import {Named} from "./api.js" */
import { el } from "./dom.js";

const SEPARATOR = "__";
// Keys become part of API paths, so the pattern excludes `/` and `..`.
const ROUTE = /^#\/([\w-]+)(?:\/(\w[\w.-]*))?(?:\?namespace=([a-z0-9-]+))?$/;

/** @returns {{section?: string, key?: string, namespace?: string}} */
export function route() {
  const [, section, key, namespace] = ROUTE.exec(location.hash || "#/overview") ?? [];
  return { section, key, namespace };
}

/**
 * Keeps the selected namespace by default. An empty one selects all.
 * @param {string} path
 */
export const href = (path, namespace = route().namespace) => `#/${path}${namespace ? `?namespace=${namespace}` : ""}`;

/** @type {(section: string, resource: Named, text?: string) => HTMLElement} */
export const link = (section, resource, text = resource.name) =>
  el("a", { href: href(`${section}/${encodeURIComponent(keyOf(resource))}`) }, text);

/**
 * The server has already qualified a reference to another namespace.
 * @param {Named} resource
 */
export const keyOf = ({ namespace, name }) =>
  namespace && !name.includes(SEPARATOR) ? `${namespace}${SEPARATOR}${name}` : name;

/** @type {(key: string) => Named} */
export function parseKey(key) {
  const [first, ...rest] = key.split(SEPARATOR);
  return rest.length > 0 ? { namespace: first, name: rest.join(SEPARATOR) } : { name: key };
}

/**
 * For places without a namespace column. Omits the selected namespace, or `default` if none is selected.
 * @param {Named} resource
 */
export const displayName = ({ namespace, name }) =>
  namespace && namespace !== (route().namespace ?? "default") ? `${namespace}/${name}` : name;
