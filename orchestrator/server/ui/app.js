// Sign-in, navigation, the namespace switcher and the theme.

/** @import {Caller, Namespace} from "./api.js" */
import { get, session } from "./api.js";
import { box, button, el, form, live, note, patch } from "./dom.js";
import { loadKindSections } from "./kinds.js";
import * as lists from "./lists.js";
import { displayName, href, parseKey, route } from "./routes.js";

/**
 * @typedef {{id: string, title: string, list: lists.View, detail?: (signal: AbortSignal, key: string) => HTMLElement,
 *   needsClusterToken?: boolean}} Section
 */

const THEME_KEY = "blixard-theme";
const IDENTITY_POLL_MS = 10_000;
/**
 * These open before the caller and the kinds are known, because Health has to work without a quorum.
 * @type {Section[]}
 */
const CLUSTER_SECTIONS = [
  { id: "overview", title: "Overview", list: lists.overview },
  { id: "nodes", title: "Nodes", list: lists.nodes },
  { id: "warmth", title: "Cache warmth", list: lists.warmth },
  { id: "events", title: "Events", list: lists.events },
  { id: "health", title: "Health", list: lists.health, needsClusterToken: true },
];
/** The IDs of the sections in each group of the menu. A kind that is not named here appears under "Other". */
const MENU = {
  "": ["overview"],
  Workloads: ["vms", "deployments", "functions"],
  Networking: ["services", "ingresses", "networks"],
  Storage: ["volumes", "images", "buckets", "backups"],
  Configuration: ["secrets", "gitops", "namespaces", "tokens"],
  Cluster: ["nodes", "warmth", "events", "health"],
};

const root = document.documentElement;
const main = el("main");
const nav = el("nav");
const switcher = el("select", { ariaLabel: "Namespace", onchange: switchNamespace });
/**
 * The parts of the token's access that have loaded.
 * @type {{caller?: Caller, kinds?: Section[], namespaces?: Namespace[]}}
 */
let access = {};
let signedIn = new AbortController();
let page = new AbortController();

root.dataset.theme = localStorage.getItem(THEME_KEY) ?? "";
session.onEnd = showLogin;
addEventListener("hashchange", navigate);
navigate();

function navigate() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token) {
    history.replaceState(null, "", location.pathname);
    session.start(token);
  }
  if (!session.token()) return showLogin();
  if (token || !main.isConnected) showFrame();
  showPage();
}

/** Stops all polling, and forgets what the previous token could see and do. */
function reset() {
  page.abort();
  signedIn.abort();
  signedIn = new AbortController();
  access = {};
  main.replaceChildren();
  root.classList.remove("can-operate");
}

function showLogin(reason = "") {
  reset();
  const input = el("input", { type: "password", required: true, autocomplete: "off", pattern: "[ -~]+" });
  const fields = form(
    () => {
      session.start(input.value.trim());
      navigate();
    },
    el("label", {}, "API token", input),
    el("button", { className: "primary" }, "Sign in"),
  );
  const heading = el("h1", { className: "brand" }, "Blixard");
  const failure = el("p", { className: "error", role: "alert" }, reason);
  const hint = el("p", { className: "muted" }, "Get a token with ", el("code", {}, "blixard token create NAME"), ".");
  document.title = "Sign in · Blixard";
  document.body.replaceChildren(el("main", { className: "card login" }, heading, failure, fields, hint));
  input.focus();
}

function showFrame() {
  reset();
  const { signal } = signedIn;
  const signOut = button("Sign out", () => session.end());
  const sidebar = el(
    "header",
    {},
    box("brand", "Blixard"),
    switcher,
    nav,
    live(signal, () => loadAccess(signal), IDENTITY_POLL_MS),
    box("toolbar", button("Theme", switchTheme), signOut),
  );
  document.body.replaceChildren(sidebar, main);
}

/**
 * Returns the caller's name and role. The requests ignore the selected namespace, which may have been deleted.
 * @param {AbortSignal} signal
 */
async function loadAccess(signal) {
  /** @type {Caller} */
  const caller = await get("/v1/whoami", { namespace: null });
  const { name, role, namespace } = caller;
  const kinds = access.kinds ?? (await loadKindSections(role));
  signal.throwIfAborted();
  root.classList.toggle("can-operate", role !== "viewer");
  if (!access.kinds) {
    const wasWaiting = !currentSection();
    access = { caller, kinds };
    if (wasWaiting || namespace) showPage();
    else showNavigation();
  }
  if (!namespace) {
    /** @type {Namespace[]} */
    const namespaces = await get("/v1/namespaces", { namespace: null });
    signal.throwIfAborted();
    access.namespaces = namespaces;
    showNavigation();
  }
  return el("div", {}, el("strong", {}, name), note(namespace ? `${role} in ${namespace}` : role));
}

function showPage() {
  page.abort();
  page = new AbortController();
  const { section: id, key } = route();
  const own = access.caller?.namespace;
  // The URL may come from a user of another namespace.
  if (own && id) history.replaceState(null, "", href(key ? `${id}/${key}` : id, own));
  const section = currentSection();
  const content = key ? section?.detail?.(page.signal, key) : section?.list(page.signal);
  const fallback = access.kinds ? "Page not found" : "Loading…";
  const title = content ? (key ? displayName(parseKey(key)) : section?.title) : fallback;
  const heading = el("h1", { tabIndex: -1 }, title);
  showNavigation();
  document.title = `${title} · Blixard`;
  main.replaceChildren(heading, content ?? "");
  // Screen readers announce the new page, and Tab continues in its content. Arrow keys need the switcher to keep focus.
  if (document.activeElement !== switcher) heading.focus();
}

function showNavigation() {
  const { section, namespace } = route();
  /** @param {Section} target */
  const entry = ({ id, title }) => el("a", { href: href(id), ariaCurrent: id === section ? "page" : null }, title);
  const groups = menuGroups().map(({ title, sections }) =>
    title
      ? el(
          "div",
          { role: "group", ariaLabel: title },
          el("span", { ariaHidden: "true" }, title),
          ...sections.map(entry),
        )
      : el("div", {}, ...sections.map(entry)),
  );
  patch(nav, ...groups);

  const names = new Set(access.namespaces?.map((it) => it.name));
  if (namespace) names.add(namespace);
  patch(switcher, new Option("All namespaces", ""), ...[...names].map((name) => new Option(name)));
  if (switcher.value !== (namespace ?? "")) switcher.value = namespace ?? "";
  switcher.hidden = !access.caller || access.caller.namespace !== null;
}

/** Leaves out the groups in which the token may read nothing. */
function menuGroups() {
  const all = [...clusterSections(), ...(access.kinds ?? [])];
  const grouped = Object.values(MENU).flat();
  const other = all.map((it) => it.id).filter((id) => !grouped.includes(id));
  return Object.entries({ ...MENU, Other: other })
    .map(([title, ids]) => ({ title, sections: ids.flatMap((id) => all.filter((it) => it.id === id)) }))
    .filter((group) => group.sections.length > 0);
}

function clusterSections() {
  return CLUSTER_SECTIONS.filter((it) => !(it.needsClusterToken && access.caller?.namespace));
}

function currentSection() {
  return [...clusterSections(), ...(access.kinds ?? [])].find((it) => it.id === route().section);
}

/** Leaves a detail page for its list, because the same name in another namespace is an unrelated resource. */
function switchNamespace() {
  location.hash = href(currentSection()?.id ?? "overview", switcher.value);
}

function switchTheme() {
  const current = root.dataset.theme || (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  root.dataset.theme = current === "dark" ? "light" : "dark";
  localStorage.setItem(THEME_KEY, root.dataset.theme);
}
