// Builds and refreshes elements. Strings always become text nodes, so API data is never parsed as HTML.

/** @typedef {Node | string | number | null | undefined | false} Child */

/**
 * Each column's heading and cell.
 * @template T
 * @typedef {Record<string, (item: T) => Child>} Columns
 */

const POLL_MS = 2000;
const TONES = {
  good: ["running", "ready", "complete", "ok"],
  busy: ["waiting", "starting", "stopping", "migrating", "draining", "maintenance", "progressing", "warning"],
  bad: ["failed", "lost", "unhealthy", "rolled_back"],
};

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Partial<HTMLElementTagNameMap[Tag]>} properties
 * @param {Child[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function el(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  for (const child of children) {
    if (child || child === 0) element.append(child instanceof Node ? child : String(child));
  }
  return element;
}

/** @type {(className: string, ...children: Child[]) => HTMLElement} */
export const box = (className, ...children) => el("div", { className }, ...children);

/** @type {(title: string, ...children: Child[]) => HTMLElement} */
export const card = (title, ...children) =>
  el("section", { className: "card", ariaLabel: title }, el("h2", {}, title), ...children);

/** @type {(text: string) => HTMLElement} */
export const note = (text) => el("p", { className: "muted" }, text);

/** @type {(text: string, onclick: () => unknown) => HTMLButtonElement} */
export const button = (text, onclick) => el("button", { type: "button", onclick }, text);

/** @type {(submit: () => unknown, ...children: Child[]) => HTMLElement} */
export function form(submit, ...children) {
  const element = el("form", {}, ...children);
  element.addEventListener("submit", (event) => {
    event.preventDefault();
    submit();
  });
  return element;
}

/** @param {string} state */
const toneOf = (state) => Object.entries(TONES).find(([, states]) => states.includes(state))?.[0] ?? "";

/** @param {string} state */
export function badge(state, tone = toneOf(state)) {
  return el("span", { className: `badge ${tone}` }, state.replaceAll("_", " "));
}

/** @param {Record<string, string>} pairs */
export function labels(pairs = {}) {
  const chips = Object.entries(pairs).map(([key, value]) => el("code", {}, `${key}=${value}`));
  return chips.length > 0 ? box("labels", ...chips) : null;
}

/** @param {Record<string, Child>} values Null values are left out. */
export function facts(values) {
  const known = Object.entries(values).filter(([, value]) => value !== null);
  return el("dl", {}, ...known.map(([term, value]) => el("div", {}, el("dt", {}, term), el("dd", {}, value))));
}

/**
 * @template T
 * @param {Columns<T>} columns
 * @param {T[]} items
 */
export function table(columns, items) {
  if (items.length === 0) return note("Nothing to show.");
  const headings = Object.keys(columns).map((heading) => el("th", { scope: "col" }, heading));
  const cells = Object.values(columns);
  const rows = items.map((item) => el("tr", {}, ...cells.map((cell) => el("td", {}, cell(item) ?? "–"))));
  return box("scroll", el("table", {}, el("thead", {}, el("tr", {}, ...headings)), el("tbody", {}, ...rows)));
}

/**
 * Repeats `update` while the tab is visible, until `signal` aborts. Returns an element that shows its failures.
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} update
 */
export function poll(signal, update, intervalMs = POLL_MS) {
  const failure = el("p", { className: "error", role: "alert" });
  async function run() {
    if (signal.aborted) return;
    if (document.hidden) return document.addEventListener("visibilitychange", run, { once: true, signal });
    try {
      await update();
      failure.replaceChildren();
    } catch (error) {
      patch(failure, `${errorText(error)}. Retrying.`);
    }
    setTimeout(run, intervalMs);
  }
  run();
  return failure;
}

/**
 * An element that shows the latest result of `render`. After a failure, the previous result stays, dimmed.
 * @param {AbortSignal} signal
 * @param {() => Promise<Child>} render
 */
export function live(signal, render, intervalMs = POLL_MS) {
  const content = box("live", note("Loading…"));
  const failure = poll(signal, async () => patch(content, await render()), intervalMs);
  return el("div", {}, failure, content);
}

/**
 * Like `replaceChildren`, but reuses nodes, which keeps the focus, selection and scroll position.
 * Event handlers are not updated, so controls belong outside patched content.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function patch(parent, ...children) {
  const wanted = [...el("div", {}, ...children).childNodes];
  for (const [index, next] of wanted.entries()) {
    const current = parent.childNodes[index];
    if (!current) {
      parent.append(next);
    } else if (current instanceof Element && next instanceof Element && current.tagName === next.tagName) {
      copyAttributes(next, current);
      patch(current, ...next.childNodes);
    } else if (!current.isEqualNode(next)) {
      current.replaceWith(next);
    }
  }
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/** @type {(source: Element, target: Element) => void} */
function copyAttributes(source, target) {
  for (const name of target.getAttributeNames()) {
    if (!source.hasAttribute(name)) target.removeAttribute(name);
  }
  for (const { name, value } of source.attributes) {
    if (target.getAttribute(name) !== value) target.setAttribute(name, value);
  }
}

/**
 * Shows the progress of an action, and then its message or error.
 * @param {HTMLElement} outcome
 * @param {Promise<string>} action
 */
export async function report(outcome, action) {
  outcome.className = "muted";
  outcome.textContent = "Waiting for the response…";
  try {
    outcome.textContent = await action;
  } catch (error) {
    outcome.className = "error";
    outcome.textContent = errorText(error);
  }
}

/** @param {unknown} error */
export const errorText = (error) => (error instanceof Error ? error.message : String(error));

export const number = new Intl.NumberFormat("en", { maximumFractionDigits: 1 }).format;

export const time = new Intl.DateTimeFormat("en", {
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
}).format;

/** @param {number} count */
export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), units.length - 1);
  return `${number(count / 1024 ** power)} ${units[power]}`;
}

/** @param {number} count */
export const mebibytes = (count) => bytes(count * 2 ** 20);

/** @param {?number} count */
export const milliseconds = (count) => (count === null ? null : `${number(count)} ms`);
