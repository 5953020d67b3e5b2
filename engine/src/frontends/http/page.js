// The script of the status page. It is a file of its own, because the page allows no other scripts: markup that comes
// from another node can never run as a script.
"use strict";
const SLOTS = 16384, SAMPLES = 120, PAUSE_MS = 1000, PATIENCE_MS = 2500;
const LAG_ENTRIES = 500, LAG_LOOKS = 3, SLOW_SECONDS = 0.1, CHANGES_MAX = 4096, HOT_KEYS = 10;
const READS = ["get", "read"], WRITES = ["set", "delete", "write"];
const FAULTS = ["busy", "unavailable", "timeout", "disk_full", "internal"]; // the errors that no client has caused
const $ = id => document.getElementById(id);
const escape = text => String(text).replace(/[&<>"']/g, c => `&#${c.charCodeAt(0)};`);
const color = node => `var(--n${(node - 1) % 9 + 1})`;
const nodes = new Map();      // id -> state of the node
const lagging = new Map();    // "shard/node" -> number of consecutive refreshes in which the replica lagged
const history = [];           // one sample per refresh
let cluster = null;

function short(value) {
  for (const [limit, sign] of [[1e9, "G"], [1e6, "M"], [1e3, "k"]]) if (value >= limit) return (value / limit).toFixed(value >= 10 * limit ? 0 : 1) + sign;
  return value >= 10 || Number.isInteger(value) ? Math.round(value).toString() : value.toFixed(1);
}
function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (value >= 1024 && unit < units.length - 1) { value /= 1024; unit++; }
  return `${unit && value < 10 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}
function time(seconds) {
  if (seconds == null) return "–";
  if (seconds > 0 && seconds <= 1e-6) return "≤ 1 µs"; // the first bucket
  if (seconds >= 1) return seconds.toFixed(2) + " s";
  return seconds >= 0.001 ? (seconds * 1e3).toFixed(seconds >= 0.01 ? 0 : 1) + " ms" : Math.round(seconds * 1e6) + " µs";
}

// Text from other nodes becomes part of this page, so it must not contain markup.
const plain = text => text.replace(/[&<>"'`]/g, "");
const parse = text => JSON.parse(text, (_, value) => typeof value === "string" ? plain(value) : value);

// The page sends the credentials itself, because a browser would send its own only to the node that served the page.
const headers = {};
$("login").addEventListener("submit", event => {
  event.preventDefault();
  const bytes = new TextEncoder().encode(`${$("user").value}:${$("password").value}`);
  headers.authorization = `Basic ${btoa(String.fromCharCode(...bytes))}`;
});

async function ask(base, path) {
  const answer = await fetch(base + path, { headers, signal: AbortSignal.timeout(PATIENCE_MS), cache: "no-store" });
  if (answer.status === 401 || answer.status === 403) $("login").hidden = false;
  if (!answer.ok) throw new Error(`${path}: ${answer.status}`, { cause: answer.status });
  return answer;
}

// Parses metrics in Prometheus format -> [{name, labels, value}].
function samples(text) {
  const found = [];
  for (const line of text.split("\n")) {
    const match = /^ringkv_(\w+)(?:\{(.*)\})? (\S+)$/.exec(line);
    if (!match) continue;
    const labels = {};
    for (const [, key, value] of (match[2] || "").matchAll(/(\w+)="([^"]*)"/g)) labels[key] = plain(value);
    found.push({ name: match[1], labels, value: Number(match[3]) });
  }
  return found;
}

async function look(info) {
  const own = info.id === cluster.node;
  const known = nodes.get(info.id) || { id: info.id };
  nodes.set(info.id, known);
  known.info = info;
  if (!own && !info.http) { known.error = "it has no HTTP port"; known.closed = true; return; }
  const base = own ? "" : `${location.protocol}//${info.http}`;
  try {
    const [status, metrics, hot] = await Promise.all([
      ask(base, "/status").then(a => a.text()).then(parse),
      ask(base, "/metrics").then(a => a.text()),
      // Keys keep all their characters, and are escaped when they are drawn. Earlier releases lack this route.
      ask(base, "/v1/hot-keys").then(a => a.json()).catch(() => null),
    ]);
    known.hot = hot;
    known.status = status;
    known.metrics = samples(metrics);
    known.error = null;
  } catch (error) {
    known.error = error.message || "no answer";
    known.status = null;
    known.metrics = null;
    known.hot = null;
  }
}

const total = (node, name) => (node.metrics || []).filter(s => s.name === name).reduce((sum, s) => sum + s.value, 0);
const number = value => Number(value) || 0;
const items = value => Array.isArray(value) ? value.filter(Boolean) : [];
const replicas = node => node.status ? node.status.cores.flatMap(core => core.shards) : [];

// Returns shard -> {leader, replicas: [{node, replica}]}. If several nodes claim to lead, the newest term wins.
function shardView() {
  const view = new Map(cluster.shards.map(shard => [shard.id, { shard, leader: null, term: -1, replicas: [] }]));
  for (const node of nodes.values()) for (const replica of replicas(node)) {
    const entry = view.get(replica.shard);
    if (!entry) continue;
    entry.replicas.push({ node: node.id, replica });
    if (replica.role === "leader" && replica.term > entry.term) Object.assign(entry, { leader: node.id, term: replica.term, committed: replica.committed });
  }
  for (const entry of view.values()) {
    const asks = [...nodes.values()].some(node => node.error);
    if (entry.leader == null && asks) { // its leader may be a node that this page cannot reach
      const led = entry.replicas.map(r => r.replica.leader).find(id => id && nodes.get(id)?.closed);
      if (led) { entry.leader = led; entry.committed = Math.max(...entry.replicas.map(r => r.replica.committed)); }
    }
  }
  return view;
}

function watchLag(view) {
  for (const { shard, leader, committed, replicas } of view.values()) for (const { node, replica } of replicas) {
    const key = `${shard.id}/${node}`;
    const behind = leader == null ? 0 : committed - replica.applied;
    lagging.set(key, behind > LAG_ENTRIES ? (lagging.get(key) || 0) + 1 : 0);
  }
}
const isLagging = (shard, node) => (lagging.get(`${shard}/${node}`) || 0) >= LAG_LOOKS;

function list(ids) { return ids.length > 8 ? ids.slice(0, 8).join(", ") + " …" : ids.join(", "); }

function alerts(view, sample) {
  const found = [];
  for (const node of nodes.values()) {
    if (node.closed) { found.push(["warn", `Node ${node.id} cannot be monitored: ${node.error}`]); continue; }
    if (node.error) { found.push(["bad", `Node ${node.id} does not answer (${node.error})`]); continue; }
    if (node.status.cores.some(core => core.disk_is_full)) found.push(["bad", `Disk of node ${node.id} is nearly full. A shard refuses writes that add data when the disks of a majority of its nodes are nearly full. Delete keys, free disk space, or add nodes`]);
    const slow = node.status.cores.filter(core => core.log_is_slow).map(core => core.core);
    if (slow.length) found.push(["bad", `Slow disk on node ${node.id}: writes to the log of core ${list(slow)} take longer than raft.slow_write_ms`]);
    else if (node.wal99 > SLOW_SECONDS) found.push(["warn", `Slow disk on node ${node.id}: 1 % of the log writes take ${time(node.wal99)} or more`]);
    if (total(node, "store_background_errors")) found.push(["bad", `Node ${node.id}: the storage engine had background errors; check the log of the node`]);
    if (total(node, "store_write_stopped")) found.push(["bad", `Node ${node.id}: the storage engine has stopped writes`]);
    const starting = node.status.cores.find(core => core.catching_up);
    if (starting) found.push(["warn", `Node ${node.id} is not ready: ${starting.catching_up}`]);
    const late = [...view.values()].filter(entry => isLagging(entry.shard.id, node.id)).map(entry => entry.shard.id);
    if (late.length) found.push(["warn", `Replicas on node ${node.id} lag: shard ${list(late)}`]);
  }
  const faults = [...sample.errors.values()].filter(error => error.rateOnKeys > 0 && FAULTS.includes(error.reason));
  if (faults.length) found.push(["warn", `Requests fail: ${faults.map(error => `${short(error.rateOnKeys)}/s ${error.reason} (${error.protocol})`).join(", ")}`]);
  const headless = [...view.values()].filter(entry => entry.leader == null).map(entry => entry.shard.id);
  if (headless.length) found.push(["bad", `No leader for shard ${list(headless)}`]);
  return found;
}

// ---- drawing ----

function arc(radius, from, to) {
  const point = turn => [210 + radius * Math.sin(turn), 210 - radius * Math.cos(turn)].map(n => n.toFixed(2)).join(" ");
  const [a, b] = [from, to].map(slot => slot / SLOTS * 2 * Math.PI);
  if (b - a > 6.28) return `M ${point(0)} A ${radius} ${radius} 0 1 1 ${point(Math.PI)} A ${radius} ${radius} 0 1 1 ${point(2 * Math.PI)}`;
  return `M ${point(a)} A ${radius} ${radius} 0 ${b - a > Math.PI ? 1 : 0} 1 ${point(b)}`;
}

function drawRing(view) {
  const parts = [], ids = [...nodes.keys()].sort((a, b) => a - b);
  const gap = SLOTS / 900, width = Math.min(20, 90 / ids.length);
  for (const { shard, leader, replicas: held } of view.values()) {
    if (!shard.slots) continue;
    const [first, last] = [shard.slots[0], shard.slots[1] + 1];
    const span = Math.min(gap, (last - first) / 6);
    const tip = `shard ${shard.id} · slots ${shard.slots[0]}–${shard.slots[1]}\nleader: ${leader ? "node " + leader : "none"}` +
      held.map(({ node, replica }) => `\nnode ${node}: ${replica.role}, applied ${replica.applied}${replica.asleep ? ", hibernating" : ""}`).join("");
    const stroke = leader ? color(leader) : "var(--bad)";
    parts.push(`<path d="${arc(186, first + span, last - span)}" fill="none" stroke="${stroke}" stroke-width="22" data-tip="${escape(tip)}"${leader ? "" : ' stroke-dasharray="3 3"'}/>`);
    ids.forEach((id, place) => {
      const radius = 166 - place * (width + 2);
      const holds = shard.replicas.includes(id), node = nodes.get(id);
      const late = isLagging(shard.id, id);
      const paint = !holds ? "var(--grid)" : node.error && !node.closed ? "var(--line)" : late ? "var(--bad)" : color(id);
      const shine = !holds ? .5 : id === leader ? 1 : late ? .9 : .34;
      parts.push(`<path d="${arc(radius - width / 2, first + span, last - span)}" fill="none" stroke="${paint}" stroke-opacity="${shine}" stroke-width="${width}" data-tip="${escape(tip)}"/>`);
    });
  }
  const user = [...view.values()].filter(entry => entry.shard.slots);
  for (let mark = 0; mark < 4; mark++) {
    const turn = mark * Math.PI / 2;
    parts.push(`<text x="${210 + 203 * Math.sin(turn)}" y="${214 - 207 * Math.cos(turn)}" text-anchor="${["middle", "start", "middle", "end"][mark]}">${mark * 4096}</text>`);
  }
  const led = user.filter(entry => entry.leader != null).length;
  parts.push(`<text x="210" y="208" text-anchor="middle" class="big">${led}/${user.length}</text><text x="210" y="228" text-anchor="middle">shards led</text>`);
  $("ring").innerHTML = parts.join("");
  $("nodekeys").innerHTML = `<li>outer ring: leader of the shard; inner rings, from outside: replicas of node</li>` + ids.map(id => {
    const led = user.filter(entry => entry.leader === id).length;
    return `<li><span class="key" style="background:${color(id)}"></span>node ${id} · leads ${led}</li>`;
  }).join("");
}

function drawNodes(view) {
  const head = `<tr><th>node</th><th>state</th><th>HTTP</th><th class="r">leads</th><th class="r">requests/s</th><th class="r">connections</th><th class="r">memory</th><th class="r">log</th><th class="r">tables</th><th class="r">in flight</th><th class="r">free disk</th></tr>`;
  $("nodes").innerHTML = head + [...nodes.values()].sort((a, b) => a.id - b.id).map(node => {
    const led = [...view.values()].filter(entry => entry.shard.slots && entry.leader === node.id).length;
    const up = !node.error;
    const cells = up ? [led, short(node.rate || 0), total(node, "connections"), bytes(total(node, "resident_bytes")), bytes(total(node, "wal_disk_bytes")), bytes(total(node, "store_table_bytes") + total(node, "store_blob_bytes")), bytes(total(node, "inflight_bytes")), freeDisk(node)] : Array(8).fill("–");
    return `<tr><td><span class="key" style="background:${color(node.id)}"></span>${node.id}</td><td class="${up ? "good" : "bad"}">${up ? "up" : node.closed ? "unknown" : "down"}</td><td>${escape(node.info.http || "–")}</td>${cells.map(cell => `<td class="r">${cell}</td>`).join("")}</tr>`;
  }).join("");
}

// The data and the log may be on two file systems; the fuller one counts.
function freeDisk(node) {
  const free = (node.metrics || []).filter(s => s.name === "disk_free_bytes").map(s => s.value);
  return free.length ? bytes(Math.min(...free)) : "–";
}

// Returns shard -> {keys, bytes, rate, hasLeader}: the size on the leader or else on any replica, and the requests of all
// replicas. Without those of the leader, a busy shard would look idle.
function shardLoads(view) {
  const loads = new Map();
  for (const node of nodes.values()) for (const replica of items(node.status?.load)) {
    const known = loads.get(replica.shard);
    const leads = view.get(replica.shard)?.leader === node.id, size = known && !leads ? known : replica;
    loads.set(replica.shard, { hasLeader: leads || known?.hasLeader, keys: number(size.keys), bytes: number(size.bytes), rate: (known?.rate || 0) + number(replica.reads_per_s) + number(replica.writes_per_s) });
  }
  return loads;
}

// Draws a table of texts. The columns from `numbers` on are aligned to the right.
function drawTable(id, head, numbers, rows, otherwise) {
  const line = (tag, cells) => `<tr>${cells.map((cell, place) => `<${tag} class="${place >= numbers ? "r" : "text"}">${escape(cell)}</${tag}>`).join("")}</tr>`;
  $(id).innerHTML = rows.length ? line("th", head) + rows.map(cells => line("td", cells)).join("") : `<tr><td class="soft">${escape(otherwise)}</td></tr>`;
}

function drawClients(sample) {
  const failed = [...sample.errors.values()].filter(error => error.reason !== "redirected").reduce((sum, error) => sum + error.rate, 0);
  $("clientnow").innerHTML = [[time(sample.clients.reads.p99), "reads, p99"], [time(sample.clients.writes.p99), "writes, p99"], [short(failed), "errors/s"]]
    .map(([value, name]) => `<div><b>${value}</b><span>${name}</span></div>`).join("");
  plot("clientlats", "clientkeys", ["reads", "writes"].flatMap((kind, place) => [
    { name: `${kind} p99`, color: `var(--n${place + 1})`, of: s => s.clients[kind].p99 },
    { name: `${kind} p50`, color: `var(--n${place + 1})`, dash: true, of: s => s.clients[kind].p50 },
  ]), time);
  const sorted = map => [...map.keys()].sort().map(key => map.get(key));
  drawTable("clients", ["protocol", "operation", "requests/s", "p50", "p99", "errors/s"], 2,
    sorted(sample.operations).map(it => [it.protocol, it.operation, short(it.rate), time(quantile(it.buckets, .5)), time(quantile(it.buckets, .99)), short(it.failed)]), "no requests yet");
  drawTable("errors", ["protocol", "reason", "per second", "since start"], 2,
    sorted(sample.errors).filter(it => it.count > 0).map(it => [it.protocol, it.reason, short(it.rate), short(it.count)]), "no errors");
}

function drawHotKeys() {
  const found = new Map(); // followers answer reads too, so several nodes may report a key
  for (const node of nodes.values()) for (const hot of items(node.hot?.keys)) {
    const namespace = hot.one_shard ? `${hot.namespace} (one-shard)` : hot.namespace;
    const name = `${hot.key ?? `base64: ${hot.key_base64}`}${hot.truncated ? " …" : ""}`, id = `${namespace}/${hot.shard}/${name}`;
    found.set(id, { name, namespace, hot, rate: (found.get(id)?.rate || 0) + number(hot.requests_per_s) });
  }
  const busiest = [...found.values()].sort((a, b) => b.rate - a.rate).slice(0, HOT_KEYS)
    .filter((key, _, all) => key.rate >= all[0].rate / 100); // the rest is noise of the sample
  const hidden = [...nodes.values()].some(node => node.hot?.hidden > 0);
  drawTable("hotkeys", ["key", "namespace", "shard", "requests/s"], 1, busiest.map(({ name, namespace, hot, rate }) => [name, namespace, hot.shard, short(rate)]),
    hidden ? "this user may not see the busiest keys: that needs +scan and a pattern that matches them" : "no key stands out");
}

function drawShards(view) {
  const loads = shardLoads(view);
  const ids = [...nodes.keys()].sort((a, b) => a - b);
  const rows = [...view.values()].map(({ shard, leader, term, committed, replicas: held }) => {
    const cells = ids.map(id => {
      const replica = held.find(entry => entry.node === id)?.replica;
      if (!replica) return `<td class="soft">–</td>`;
      const behind = leader == null ? 0 : Math.max(0, committed - replica.applied);
      return `<td class="${isLagging(shard.id, id) ? "bad" : ""}">${escape(replica.role)}${replica.asleep ? ", hibernating" : ""}${behind ? `, ${short(behind)} behind` : ""}</td>`;
    });
    const load = loads.get(shard.id);
    const figures = (load ? [short(load.keys), bytes(load.bytes), load.hasLeader ? short(load.rate) : "–"] : Array(3).fill("–")).map(cell => `<td class="r">${cell}</td>`);
    return `<tr><td>${shard.id || "0 (meta)"}</td><td>${shard.slots ? shard.slots.join("–") : "–"}</td><td>${leader ?? "none"}</td>${figures.join("")}<td class="r">${term < 0 ? "–" : term}</td><td class="r">${committed ?? "–"}</td>${cells.join("")}</tr>`;
  });
  $("shards").innerHTML = `<tr><th>shard</th><th>slots</th><th>leader</th><th class="r">keys</th><th class="r">size</th><th class="r">requests/s</th><th class="r">term</th><th class="r">committed</th>${ids.map(id => `<th>node ${id}</th>`).join("")}</tr>` + rows.join("");
}

// Draws lines for the last two minutes; series: [{name, color, of: sample => number or null}].
function plot(id, keys, series, show) {
  const box = { left: 52, right: 628, top: 10, bottom: 192 };
  const values = series.flatMap(line => history.map(line.of)).filter(value => value != null && isFinite(value));
  const top = nice(Math.max(...values, 0)) || 1;
  const x = place => box.right - (history.length - 1 - place) / (SAMPLES - 1) * (box.right - box.left);
  const y = value => box.bottom - value / top * (box.bottom - box.top);
  const parts = [];
  for (let step = 0; step <= 4; step++) {
    const value = top * step / 4;
    parts.push(`<line x1="${box.left}" x2="${box.right}" y1="${y(value)}" y2="${y(value)}" stroke="var(--grid)"/><text x="${box.left - 8}" y="${y(value) + 4}" text-anchor="end">${show(value)}</text>`);
  }
  for (const seconds of [0, 30, 60, 90, 120]) parts.push(`<text x="${box.right - seconds / 120 * (box.right - box.left)}" y="${box.bottom + 18}" text-anchor="middle">${seconds ? `−${seconds} s` : "now"}</text>`);
  for (const line of series) {
    let path = "", pen = false;
    history.forEach((sample, place) => {
      const value = line.of(sample);
      if (value == null || !isFinite(value)) { pen = false; return; }
      path += `${pen ? "L" : "M"}${x(place).toFixed(1)} ${y(value).toFixed(1)}`;
      pen = true;
    });
    parts.push(`<path d="${path}" fill="none" stroke="${line.color}" stroke-width="2" stroke-linejoin="round"${line.dash ? ' stroke-dasharray="5 4"' : ""}/>`);
  }
  const svg = $(id);
  svg.innerHTML = parts.join("");
  svg.onmousemove = event => {
    const frame = svg.getBoundingClientRect();
    const at = (event.clientX - frame.left) / frame.width * 640;
    const place = Math.round(history.length - 1 - (box.right - at) / (box.right - box.left) * (SAMPLES - 1));
    const sample = history[place];
    if (sample) tip(event, series.map(line => `${line.name}: ${line.of(sample) == null ? "–" : show(line.of(sample))}`).join("\n")); else hide();
  };
  svg.onmouseleave = hide;
  $(keys).innerHTML = series.filter(line => !line.dash).map(line => `<li><span class="key" style="background:${line.color}"></span>${line.name}</li>`).join("") + (series.some(line => line.dash) ? "<li>dashed: p50</li>" : "");
}
function nice(value) {
  if (value <= 0) return 0;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 4, 5, 10].map(step => step * power).find(step => step >= value);
}
function tip(event, text) {
  const box = $("tip");
  box.textContent = text;
  box.style.display = "block";
  box.style.left = Math.min(event.clientX + 14, innerWidth - box.offsetWidth - 6) + "px";
  box.style.top = Math.min(event.clientY + 14, innerHeight - box.offsetHeight - 6) + "px";
}
function hide() { $("tip").style.display = "none"; }
$("ring").addEventListener("mousemove", event => event.target.dataset.tip ? tip(event, event.target.dataset.tip) : hide());
$("ring").addEventListener("mouseleave", hide);

// ---- figures over time ----

// Returns the value below which `share` of the samples since the previous refresh lie, from cumulative buckets.
function quantile(buckets, share) {
  const bounds = [...buckets.keys()].sort((a, b) => a - b);
  const all = buckets.get(Infinity) || 0;
  if (all <= 0) return null;
  let [below, floor] = [0, 0];
  for (const bound of bounds) {
    const here = buckets.get(bound);
    if (here >= share * all) return isFinite(bound) ? floor + (bound - floor) * (share * all - below) / Math.max(here - below, 1e-9) : floor;
    [below, floor] = [here, bound];
  }
  return floor;
}

// Returns the requests of clients since the previous refresh, on all nodes: by protocol and operation, the errors by protocol
// and reason, and the latency of reads and of writes.
function clientSample(seconds) {
  const operations = new Map(), errors = new Map(), kinds = { reads: new Map(), writes: new Map() };
  const add = (buckets, bound, count) => buckets.set(bound, (buckets.get(bound) || 0) + count);
  const entry = (map, key, first) => map.get(key) || map.set(key, first).get(key);
  for (const node of nodes.values()) {
    const restarted = total(node, "uptime_seconds") < node.uptime;
    const before = restarted ? null : node.counts;
    node.uptime = total(node, "uptime_seconds");
    node.counts = node.metrics && new Map();
    for (const { name, labels: { protocol, operation, reason, le }, value } of node.metrics || []) {
      if (name !== "request_seconds_bucket" && name !== "request_errors_total") continue;
      const series = `${protocol}|${operation}|${reason ?? le}`;
      const added = before ? value - (before.get(series) || 0) : 0;
      node.counts.set(series, value);
      const own = entry(operations, `${protocol}|${operation}`, { protocol, operation, rate: 0, failed: 0, buckets: new Map() });
      if (name === "request_errors_total") {
        const error = entry(errors, `${protocol}|${reason}`, { protocol, reason, rate: 0, rateOnKeys: 0, count: 0 });
        error.rate += added / seconds;
        if (operation !== "other") error.rateOnKeys += added / seconds; // an operator's change that must wait is routine
        error.count += value;
        if (reason !== "redirected") own.failed += added / seconds;
        continue;
      }
      const bound = le === "+Inf" ? Infinity : Number(le);
      add(own.buckets, bound, added);
      if (bound === Infinity) own.rate += added / seconds;
      if (READS.includes(operation)) add(kinds.reads, bound, added);
      if (WRITES.includes(operation)) add(kinds.writes, bound, added);
    }
  }
  const latency = buckets => ({ p50: quantile(buckets, .5), p99: quantile(buckets, .99) });
  return { operations, errors, clients: { reads: latency(kinds.reads), writes: latency(kinds.writes) } };
}

function takeSample(seconds) {
  const sample = { requests: 0, writes: 0, stages: {}, ...clientSample(seconds) };
  const merged = {};
  for (const node of nodes.values()) {
    if (!node.metrics) { node.before = null; continue; }
    const now = { requests: total(node, "requests_total"), committed: 0, buckets: new Map() };
    for (const replica of replicas(node)) if (replica.role === "leader") now.committed += replica.committed;
    now.led = replicas(node).filter(replica => replica.role === "leader").map(replica => `${replica.shard}.${replica.term}`).join();
    for (const { name, labels, value } of node.metrics) if (name === "stage_seconds_bucket") {
      const key = `${labels.stage}|${labels.le === "+Inf" ? Infinity : Number(labels.le)}`;
      now.buckets.set(key, (now.buckets.get(key) || 0) + value);
    }
    const before = node.before;
    node.before = now;
    node.wal99 = null;
    if (!before || now.requests < before.requests) continue;
    node.rate = (now.requests - before.requests) / seconds;
    sample.requests += node.rate;
    if (now.led === before.led) sample.writes += Math.max(0, now.committed - before.committed) / seconds;
    const own = new Map();
    for (const [key, value] of now.buckets) {
      const [stage, bound] = key.split("|");
      const delta = value - (before.buckets.get(key) || 0);
      const all = merged[stage] ||= new Map();
      all.set(Number(bound), (all.get(Number(bound)) || 0) + delta);
      if (stage === "wal") own.set(Number(bound), delta);
    }
    node.wal99 = (own.get(Infinity) || 0) >= 20 ? quantile(own, .99) : null;
  }
  for (const [stage, buckets] of Object.entries(merged)) sample.stages[stage] = { p50: quantile(buckets, .5), p99: quantile(buckets, .99) };
  history.push(sample);
  if (history.length > SAMPLES) history.shift();
  return sample;
}

function drawPlots(sample) {
  $("ratenow").innerHTML = `<div><b>${short(sample.requests)}</b><span>requests/s</span></div><div><b>${short(sample.writes)}</b><span>log entries/s</span></div>`;
  plot("rates", "ratekeys", [
    { name: "requests/s", color: "var(--n1)", of: s => s.requests },
    { name: "log entries committed/s (a batch of writes is one)", color: "var(--n2)", of: s => s.writes },
  ], short);
  const names = [...new Set(history.flatMap(s => Object.keys(s.stages)))];
  const order = ["queue", "wal", "replicate", "apply"];
  names.sort((a, b) => order.indexOf(a) - order.indexOf(b));
  $("latnow").innerHTML = names.map(stage => `<div><b>${time(sample.stages[stage]?.p99)}</b><span>${escape(stage)}, p99</span></div>`).join("") || `<div><span>no data yet</span></div>`;
  plot("lats", "latkeys", names.flatMap((stage, place) => [
    { name: `${escape(stage)} p99`, color: `var(--n${place + 1})`, of: s => s.stages[stage]?.p99 },
    { name: `${escape(stage)} p50`, color: `var(--n${place + 1})`, dash: true, of: s => s.stages[stage]?.p50 },
  ]), time);
}

let lookedAt = null;
let loginPrompt = "log in to see the cluster";
async function round() {
  try {
    const text = await ask("", "/v1/cluster").then(answer => answer.text());
    cluster = { ...parse(text), cluster: JSON.parse(text).cluster }; // the name is shown only as text
  } catch (error) {
    if (error.cause === 401 && headers.authorization) {
      delete headers.authorization; // every attempt is a line in the audit log
      loginPrompt = "wrong user or password";
    }
    const reasons = { 401: loginPrompt, 403: "this user lacks the permission +metrics" };
    $("state").textContent = reasons[error.cause] || "this node does not answer";
    $("state").className = "bad";
    return;
  }
  await Promise.all(cluster.nodes.map(look));
  if (headers.authorization) $("login").hidden = true;
  for (const id of nodes.keys()) if (!cluster.nodes.some(node => node.id === id)) nodes.delete(id);
  const now = performance.now();
  const sample = takeSample(lookedAt == null ? 1 : (now - lookedAt) / 1000);
  lookedAt = now;
  const view = shardView();
  watchLag(view);
  const found = alerts(view, sample);
  $("name").textContent = `cluster ${cluster.cluster}, seen from node ${cluster.node} · ${[...nodes.values()].find(n => n.status)?.status.version || ""}`;
  const worst = found.some(([kind]) => kind === "bad") ? "bad" : found.length ? "warn" : "good";
  $("state").textContent = worst === "good" ? "✓ no alerts" : `${worst === "bad" ? "✗" : "!"} ${found.length} alert${found.length > 1 ? "s" : ""}`;
  $("state").className = worst;
  $("alerts").innerHTML = found.map(([kind, text]) => `<li class="${kind}box">${kind === "bad" ? "✗" : "!"} ${escape(text)}</li>`).join("") || `<li class="good" style="padding-left:0">✓ none: all nodes respond, all shards have leaders, no replica lags, no disk is slow</li>`;
  drawRing(view);
  drawNodes(view);
  drawPlots(sample);
  drawClients(sample);
  drawHotKeys();
  if (view.size <= CHANGES_MAX) drawShards(view);
}
(async () => { for (;;) { await round(); await new Promise(done => setTimeout(done, PAUSE_MS)); } })();
