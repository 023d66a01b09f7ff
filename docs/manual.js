// Adapts mdBook's copy button and search to this manual. tests/e2e/scenarios/manual-site.mjs tests it.

/**
 * The commands of a terminal transcript, without their prompts and output.
 * @param {string} transcript
 * @returns {string}
 */
function commandsOf(transcript) {
  return Array.from(transcript.matchAll(/^[\w-]*\$ ((?:.*\\\n)*.*)/gm), (match) => match[1]).join("\n");
}

/** @param {MouseEvent} click */
function copyOnlyCommands(click) {
  const button = click.target instanceof Element ? click.target.closest(".clip-button") : null;
  const commands = commandsOf(button?.closest("pre")?.querySelector(".language-console")?.textContent ?? "");
  if (!commands) return;
  /** @param {ClipboardEvent} copy */
  const replace = (copy) => {
    copy.clipboardData?.setData("text/plain", commands);
    copy.preventDefault();
  };
  // mdBook copies during this click.
  document.addEventListener("copy", replace);
  setTimeout(() => document.removeEventListener("copy", replace));
}

/**
 * @typedef {object} SearchIndex
 * @property {{docs: Record<string, {id: string, body: string}>}} documentStore
 * @property {{run(words: string[]): string[]}} pipeline
 * @property {{body: {addToken(token: string, entry: {ref: string, tf: number}): void}}} index
 */

/**
 * mdBook indexes `network.vxlan_port` as one word, so a search for `vxlan_port` would find nothing.
 * @param {SearchIndex} search
 * @returns {SearchIndex}
 */
function indexSettingsByLastPart(search) {
  for (const { id, body } of Object.values(search.documentStore.docs)) {
    const names = Array.from(body.matchAll(/\w\.([a-z\d]+_\w+)/g), (match) => match[1]);
    for (const token of search.pipeline.run(names)) search.index.body.addToken(token, { ref: id, tf: 1 });
  }
  return search;
}

document.addEventListener("click", copyOnlyCommands, { capture: true });

/** @type {{load(saved: object): SearchIndex}} */
const searchLibrary = Reflect.get(globalThis, "elasticlunr").Index;
const loadIndex = searchLibrary.load.bind(searchLibrary);
searchLibrary.load = (saved) => indexSettingsByLastPart(loadIndex(saved));
