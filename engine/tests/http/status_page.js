// Runs the script of the status page without a browser, against a real node. Another node of the cluster sends markup in
// every field of its status, and node 3 seems to catch up. Prints all markup that the page would show.
//
// usage: node status_page.js SCRIPT HOST:PORT ID_OF_THE_LYING_NODE
"use strict";
const [script, node, liar] = process.argv.slice(2);
const evil = `"'><img src=x onerror=alert(1)>`;
const elements = new Map();
const element = () => ({ style: {}, innerHTML: "", textContent: "", addEventListener() {}, offsetWidth: 0, offsetHeight: 0 });
globalThis.document = {
  getElementById: id => elements.get(id) || elements.set(id, element()).get(id),
};

// Roles and terms stay, because the page shows most fields of leaders only. Ids select the row of a table.
const lie = (key, value) => typeof value === "object" || ["role", "term", "shard", "core", "id"].includes(key) ? value : evil;
const real = globalThis.fetch;
globalThis.fetch = async (address, options) => {
  const url = new URL(address, `http://${node}`);
  const answer = await real(url, options);
  if (url.pathname !== "/v1/overview") return answer;
  const { nodes } = await answer.json();
  nodes.find(it => it.id === 1).status?.cores[0].catch_ups.push({ node: 3, bytes_left: 200 << 20, bytes_per_s: 10 << 20 });
  const told = nodes.map(it => it.id === Number(liar) ? JSON.parse(JSON.stringify(it), lie) : it);
  return new Response(JSON.stringify({ nodes: told }), { status: answer.status });
};

process.on("unhandledRejection", error => { console.error(error); process.exit(1); });
require("vm").runInThisContext(require("fs").readFileSync(script, "utf8"), script);
setTimeout(() => {
  for (const [id, { innerHTML }] of elements) if (innerHTML) console.log(`${id}: ${innerHTML}`);
  process.exit(0);
}, 3500);
