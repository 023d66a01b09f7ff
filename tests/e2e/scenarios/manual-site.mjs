// Tests docs/manual.js with the search library and the index of a built site. scripts/check-manual runs it.
import assert from "node:assert/strict";
import { globSync, readFileSync } from "node:fs";
import { createContext, runInContext } from "node:vm";

const site = process.argv[2];
const page = createContext({ document: { addEventListener() {} } });
page.window = page;
page.search = {};
const scripts = ["elasticlunr-*.js", "searchindex-*.js", "manual-*.js"].flatMap((name) => globSync(`${site}/${name}`));
for (const file of scripts) runInContext(readFileSync(file, "utf8"), page);

const transcript = "$ one\noutput for $ 5\nnode-1$ two \\\n    --flag\n...\n";
assert.equal(page.commandsOf(transcript), "one\ntwo \\\n    --flag");

const index = page.elasticlunr.Index.load(page.search.index);
const rows = readFileSync("docs/reference/blixard.md", "utf8").matchAll(/^\| `(?:\w+\.)+([a-z\d]+_\w+)`/gm);
const settings = Array.from(rows, (row) => row[1]);
assert.ok(settings.includes("vxlan_port"));
const notFound = settings.filter((name) => index.search(name, page.search.search_options).length === 0);
assert.deepEqual(notFound, []);
