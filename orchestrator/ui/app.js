// Sign-in, navigation and the theme. A route is `#/SECTION` or `#/SECTION/NAME`.

/** @import {Caller} from "./api.js" */
import { get, session } from "./api.js";
import { functionPage, vmPage } from "./details.js";
import { box, button, el, form, live, note } from "./dom.js";
import * as lists from "./lists.js";

const THEME_KEY = "blixard-theme";
const IDENTITY_POLL_MS = 10_000;
// Names become part of API paths, so the pattern excludes separators and `..`.
const ROUTE = /^#\/(\w+)(?:\/(\w[\w.-]*))?$/;
const SECTIONS = [
  { id: "overview", title: "Overview", list: lists.overview },
  { id: "nodes", title: "Nodes", list: lists.nodes },
  { id: "vms", title: "VMs", list: lists.vms, detail: vmPage },
  { id: "deployments", title: "Deployments", list: lists.deployments },
  { id: "functions", title: "Functions", list: lists.functions, detail: functionPage },
  { id: "volumes", title: "Volumes", list: lists.volumes },
  { id: "warmth", title: "Cache warmth", list: lists.warmth },
  { id: "events", title: "Events", list: lists.events },
  { id: "health", title: "Health", list: lists.health },
];

const root = document.documentElement;
const main = el("main");
const links = new Map(SECTIONS.map(({ id, title }) => [id, el("a", { href: `#/${id}` }, title)]));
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
  async function identity() {
    /** @type {Caller} */
    const { name, role, namespace } = await get("/v1/whoami");
    signal.throwIfAborted();
    root.classList.toggle("can-operate", role !== "viewer");
    links.get("health")?.toggleAttribute("hidden", namespace !== null);
    return el("div", {}, el("strong", {}, name), note(namespace ? `${role} in ${namespace}` : role));
  }
  const signOut = button("Sign out", () => session.end());
  const sidebar = el(
    "header",
    {},
    box("brand", "Blixard"),
    el("nav", {}, ...links.values()),
    live(signal, identity, IDENTITY_POLL_MS),
    box("toolbar", button("Theme", switchTheme), signOut),
  );
  document.body.replaceChildren(sidebar, main);
}

function showPage() {
  page.abort();
  page = new AbortController();
  const [, id, name] = ROUTE.exec(location.hash || "#/overview") ?? [];
  const section = SECTIONS.find((it) => it.id === id);
  const content = name ? section?.detail?.(page.signal, name) : section?.list(page.signal);
  const title = content ? (name ?? section?.title) : "Page not found";
  const heading = el("h1", { tabIndex: -1 }, title);
  for (const [target, link] of links) link.ariaCurrent = target === id ? "page" : null;
  document.title = `${title} · Blixard`;
  main.replaceChildren(heading, content ?? "");
  // Screen readers announce the new page, and Tab continues in its content.
  heading.focus();
}

function switchTheme() {
  const current = root.dataset.theme || (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  root.dataset.theme = current === "dark" ? "light" : "dark";
  localStorage.setItem(THEME_KEY, root.dataset.theme);
}
