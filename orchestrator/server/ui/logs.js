// Views of logs. Guests write their content, so it only ever becomes a text node.

/** @import {Log, LogLine} from "./api.js" */
import { get } from "./api.js";
import { box, el, note, patch, poll, time } from "./dom.js";

const LOG_CHARS_MAX = 200_000;
const TAIL_LINES = 200;
// biome-ignore lint/suspicious/noControlCharactersInRegex: it matches terminal escape sequences and control characters.
const TERMINAL_CODES = /\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*|\x1b[ -/]*[0-~]|[\x00-\x08\x0b-\x1f\x7f]/g;

/**
 * Shows the end of a stream, and follows it unless the user has scrolled up.
 * @param {AbortSignal} signal
 * @param {() => Promise<string>} read Returns the new output.
 * @param {number} [intervalMs]
 */
export function logView(signal, read, intervalMs) {
  const screen = logScreen();
  // The raw output is kept, because a read can end inside an escape sequence.
  let raw = "";
  async function update() {
    const output = await read();
    if (!output) return;
    raw = (raw + output).slice(-LOG_CHARS_MAX);
    screen.show(raw.replace(TERMINAL_CODES, ""));
  }
  return el("div", {}, poll(signal, update, intervalMs), screen.element);
}

/**
 * Shows the last lines from all nodes. It pauses while the user has scrolled up, because new lines push old ones out.
 * @param {AbortSignal} signal
 * @param {string} path
 * @param {"vm" | "deployment"} subject
 */
export function clusterLog(signal, path, subject) {
  const screen = logScreen();
  const footer = el("div", {}, note("Loading…"));
  /** @type {LogLine[]} */
  let lines = [];
  /**
   * Only the first request reads the logs of lost nodes from the store, so its warnings stay.
   * @type {string[] | undefined}
   */
  let firstWarnings;
  async function update() {
    /** @type {Log} */
    const log = await get(path, { tail: TAIL_LINES, live: String(firstWarnings !== undefined) });
    firstWarnings ??= log.warnings;
    lines = merge(lines, log.lines, subject);
    const isFollowing = screen.isAtEnd();
    if (isFollowing) screen.show(lines.map((line) => formatLine(line, subject)).join(""));
    const warnings = [...new Set([...firstWarnings, ...log.warnings])].map((it) => box("busy", `Warning: ${it}`));
    const caption = lines.length > 0 ? `Shows up to ${TAIL_LINES} lines, newest last.` : "No output yet.";
    patch(footer, note(isFollowing ? caption : "Paused. Scroll to the end to follow the log."), ...warnings);
  }
  return el("div", {}, poll(signal, update), screen.element, footer);
}

/**
 * Keeps the known lines of each VM generation that the response lacks, because its node may be lost.
 * The order is the server's: a VM's lines go by generation, so that the clocks of its nodes do not matter.
 * @type {(known: LogLine[], latest: LogLine[], subject: string) => LogLine[]}
 */
function merge(known, latest, subject) {
  /** @param {LogLine} line */
  const source = (line) => `${line.vm}/${line.generation}`;
  const refreshed = new Set(latest.map(source));
  return [...known.filter((line) => !refreshed.has(source(line))), ...latest]
    .sort((a, b) => (subject === "vm" && a.generation - b.generation) || a.at_ms - b.at_ms)
    .slice(-TAIL_LINES);
}

/**
 * Every row gets the prefix, so that a replica cannot imitate the lines of another.
 * @type {(line: LogLine, subject: string) => string}
 */
function formatLine({ vm, at_ms, text }, subject) {
  const prefix = subject === "vm" ? time(at_ms) : `${time(at_ms)}  ${vm}`;
  const rows = text.replace(TERMINAL_CODES, "").replace(/\n$/, "").split("\n");
  return rows.map((row) => `${prefix}  ${row}\n`).join("");
}

function logScreen() {
  const text = new Text();
  const element = el("pre", { className: "log", role: "log", ariaLabel: "Output", tabIndex: 0 }, text);
  const isAtEnd = () => element.scrollHeight - element.scrollTop - element.clientHeight < 2;
  /** @param {string} plain */
  function show(plain) {
    const wasAtEnd = isAtEnd();
    // Appending keeps the user's selection.
    if (plain.startsWith(text.data)) text.appendData(plain.slice(text.length));
    else text.data = plain;
    if (wasAtEnd) element.scrollTop = element.scrollHeight;
  }
  return { element, isAtEnd, show };
}
