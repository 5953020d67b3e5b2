// Runs the script of the status page without a browser, against a real node. Another node of the cluster sends markup in
// every field of its status. Prints all markup that the page would show.
//
// usage: node status_page.js SCRIPT NODE LYING_NODE        (the nodes are HOST:PORT)
"use strict";
const [script, node, liar] = process.argv.slice(2);
const evil = `"'><img src=x onerror=alert(1)>`;
const elements = new Map();
const element = () => ({ style: {}, innerHTML: "", textContent: "", addEventListener() {}, offsetWidth: 0, offsetHeight: 0 });
globalThis.document = {
  getElementById: id => elements.get(id) || elements.set(id, element()).get(id),
};
globalThis.location = { protocol: "http:" };

// Roles and terms stay, because the page shows most fields of leaders only. Ids select the row of a table.
const lie = (key, value) => typeof value === "object" || ["role", "term", "shard", "core"].includes(key) ? value : evil;
const real = globalThis.fetch;
globalThis.fetch = async (address, options) => {
  const url = new URL(address, `http://${node}`);
  const answer = await real(url, options);
  if (url.host !== liar) return answer;
  const text = await answer.text();
  const told = url.pathname === "/status" ? JSON.stringify(JSON.parse(text, lie)) : text.replace(/="[^"]*"/g, `="${evil.slice(1)}"`);
  return new Response(told, { status: answer.status });
};

process.on("unhandledRejection", error => { console.error(error); process.exit(1); });
require("vm").runInThisContext(require("fs").readFileSync(script, "utf8"), script);
setTimeout(() => {
  for (const [id, { innerHTML }] of elements) if (innerHTML) console.log(`${id}: ${innerHTML}`);
  process.exit(0);
}, 3500);
