// The script of the status page. It is a file of its own, because the page allows no other scripts: markup that comes
// from another node can never run as a script.
"use strict";
const SLOTS = 16384, PAUSE_MS = 1000, PATIENCE_MS = 6000;
const HISTORY_MS = 300_000, STEP_MS = 2000, NOW_SAMPLES = 3; // the plots; the samples of a node that make its present figures
const LAG_ENTRIES = 500, LAG_LOOKS = 3, SLOW_SECONDS = 0.1, THROTTLED_SHARE = 0.05, CHANGES_MAX = 4096, HOT_KEYS = 10;
const CONTINUOUS_AGE_MS_MAX = 300_000, BACKUP_AGE_MS_MAX = 2 * 86_400_000; // as in `ringkv status`
const READS = ["get", "read"], WRITES = ["set", "delete", "write"];
const FAULTS = ["busy", "unavailable", "timeout", "disk_full", "internal"]; // the errors that no client has caused
const SLOWED = new Map([["apply", "they arrive faster than the replicas apply them"], ["replication", "they arrive faster than a majority logs them"],
  ["collector", "the disks are nearly full, and the collector is behind"], ["expiry", "the removal of expired keys is behind"],
  ["catch_up", "a replica that was away is catching up"], ["compaction", "RocksDB's compactions are behind"]]);
const $ = id => document.getElementById(id);
// Characters that are invisible, or that reorder the text around them (U+202E), are shown by their numbers.
const visible = text => String(text).replace(/(?![\n\t])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, c => `\\u{${c.codePointAt(0).toString(16)}}`);
const escape = text => visible(text).replace(/[&<>"']/g, c => `&#${c.charCodeAt(0)};`);
const color = node => `var(--n${(node - 1) % 9 + 1})`;
const nodes = new Map();      // id -> state of the node
const lagging = new Map();    // "shard/node" -> number of consecutive refreshes in which the replica lagged
let history = [];             // the points of the plots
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
const plain = text => visible(text).replace(/[&<>"'`]/g, "");
const parse = text => JSON.parse(text, (_, value) => typeof value === "string" ? plain(value) : value);

// The page has a form of its own, because the dialog of a browser would return at every refresh.
const headers = {};
$("login").addEventListener("submit", event => {
  event.preventDefault();
  const bytes = new TextEncoder().encode(`${$("user").value}:${$("password").value}`);
  headers.authorization = `Basic ${btoa(String.fromCharCode(...bytes))}`;
});

async function ask(path) {
  const answer = await fetch(path, { headers, signal: AbortSignal.timeout(PATIENCE_MS), cache: "no-store" });
  if (answer.status === 401 || answer.status === 403) $("login").hidden = false;
  if (!answer.ok) throw new Error(`${path}: ${answer.status}`, { cause: answer.status });
  return answer;
}

// Takes over a node's part of /v1/overview, which has arrived at `now`.
function follow(told, now) {
  const info = cluster.nodes.find(node => node.id === told.id);
  if (!info) return;
  const known = nodes.get(told.id) || { id: told.id, samples: [] };
  nodes.set(told.id, known);
  const { error, status, figures, history } = parse(JSON.stringify({ ...told, hot_keys: null }));
  if (history && known.info && !known.figures) collectedAt = null; // the node has samples that the page has missed
  // Keys keep all their characters, and are escaped when they are drawn.
  Object.assign(known, { info, error, status, figures, hot: told.hot_keys });
  const fresh = items(history).map(sample => ({ ...sample, end: now - number(sample.age_ms), ms: number(sample.ms) }));
  const until = fresh.length ? fresh[0].end - fresh[0].ms / 2 : now;
  known.samples = known.samples.filter(sample => sample.end > now - HISTORY_MS && sample.end < until).concat(fresh);
  known.now = summary(figures ? [known.samples.slice(-NOW_SAMPLES)] : []);
}

const number = value => Number(value) || 0;
const items = value => Array.isArray(value) ? value.filter(Boolean) : [];
const sum = values => values.reduce((all, value) => all + number(value), 0);
const percent = share => share == null ? "–" : `${Math.round(100 * share)} %`;
// Every "requests/s" on the page is a sum of these rates, which the replicas report.
const rateOf = (node, kind) => sum(items(node.status?.load).map(replica => replica[kind]));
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

const isSlow = durations => durations?.count >= 20 && durations.p99 > SLOW_SECONDS;

function list(ids) { return ids.length > 8 ? ids.slice(0, 8).join(", ") + " …" : ids.join(", "); }

// Returns null without a backup. The mode is that in the newest map, and the instant the newest of all nodes, because only
// leaders hear from a running backup.
function backupView() {
  const statuses = [...nodes.values()].map(node => node.status).filter(status => status?.backup !== undefined);
  const mode = statuses.sort((a, b) => number(b.epoch) - number(a.epoch))[0]?.backup?.mode;
  if (!mode) return null;
  const name = mode === "continuous" ? "Continuous backup" : mode === "once" ? "Unfinished backup" : "Backup";
  const ages = statuses.map(status => status.backup?.age_ms).filter(ms => ms != null).map(number);
  if (!ages.length) return { text: `${name}: nothing is restorable yet`, isLate: false };
  const ms = Math.min(...ages), [unit_ms, unit] = ms < 120_000 ? [1000, "s"] : ms < 7_200_000 ? [60_000, "min"] : [3_600_000, "h"];
  return { text: `${name}: the last restorable instant is ${Math.floor(ms / unit_ms)} ${unit} old`,
    isLate: ms > (mode === "continuous" ? CONTINUOUS_AGE_MS_MAX : BACKUP_AGE_MS_MAX) };
}

function alerts(view, sample) {
  const found = [];
  for (const node of nodes.values()) {
    if (node.error) { found.push(["bad", `Node ${node.id} does not answer (${node.error})`]); continue; }
    if (node.status.cores.some(core => core.disk_is_full)) found.push(["bad", `Disk of node ${node.id} is nearly full. A shard refuses writes that add data when the disks of at least half of its nodes are nearly full. Delete keys, free disk space, or add nodes`]);
    const slow = node.status.cores.filter(core => core.log_is_slow).map(core => core.core);
    if (slow.length) found.push(["bad", `Slow disk on node ${node.id}: writes to the log of core ${list(slow)} take longer than raft.slow_write_ms`]);
    else if (isSlow(node.now.stages.wal) && node.now.stages.wal.p99 > 2 * node.now.delay.p99) found.push(["warn", `Slow disk on node ${node.id}: 1 % of the log writes take ${time(node.now.stages.wal.p99)} or more`]);
    if (node.now.throttled > THROTTLED_SHARE) found.push(["warn", `Node ${node.id} is throttled by the CPU limit of its container or service`]);
    if (node.now.delay.p99 > SLOW_SECONDS) found.push(["warn", `Node ${node.id} lacks CPU time: its event loops are up to ${time(node.now.delay.p99)} late`]);
    if (node.figures?.store_background_errors) found.push(["bad", `Node ${node.id}: the storage engine had background errors; check the log of the node`]);
    if (node.figures?.store_write_stopped) found.push(["bad", `Node ${node.id}: the storage engine has stopped writes`]);
    if (!node.figures) found.push(["warn", `Node ${node.id} reports only its status; it may run an earlier version`]);
    const starting = node.status.cores.find(core => core.catching_up);
    if (starting) found.push(["warn", `Node ${node.id} is not ready: ${starting.catching_up}`]);
    const { behind_ms, slowed_by } = node.status.backlog ?? {};
    if (behind_ms && !starting) found.push(["bad", `Node ${node.id} is ${Math.floor(number(behind_ms) / 1000)} s behind. Check its CPU time, disks and network, and stop no other node`]);
    if (items(slowed_by).length) found.push(["warn", `Node ${node.id} slows writes down: ${items(slowed_by).map(cause => SLOWED.get(cause) ?? cause).join("; ")}`]);
    for (const link of items(node.status.links).filter(link => (link.relay || !link.reachable) && nodes.get(link.node)?.status && !nodes.get(link.node).error))
      found.push(["bad", `Node ${node.id} cannot reach node ${number(link.node)}${link.reachable ? ` directly; node ${number(link.relay)} relays` : ""}. Check the network between them`]);
    const parts = [...nodes.values()].flatMap(other => items(other.status?.cores)).flatMap(core => items(core.catch_ups)).filter(part => part.node === node.id);
    const [left, rate] = ["bytes_left", "bytes_per_s"].map(field => sum(parts.map(part => part[field])));
    const rest = rate > 0 ? `${bytes(rate)}/s, about ${left < 120 * rate ? Math.ceil(left / rate) + " s" : Math.floor(left / rate / 60) + " min"}` : rate < 0 ? "and that has grown lately" : "no rate measured yet";
    if (left) found.push(["warn", `Node ${node.id} catches up: ${bytes(left)} left, ${rest}`]);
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
      const paint = !holds ? "var(--grid)" : node.error ? "var(--line)" : late ? "var(--bad)" : color(id);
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
  const inCores = (node, field) => bytes(sum(node.status.cores.map(core => core[field])));
  const figure = (field, show) => node => node.figures ? show(number(node.figures[field])) : "–";
  const columns = Object.entries({
    leads: node => [...view.values()].filter(entry => entry.shard.slots && entry.leader === node.id).length,
    "requests/s": node => short(rateOf(node, "reads_per_s") + rateOf(node, "writes_per_s")),
    connections: figure("connections", short),
    memory: figure("resident_bytes", bytes),
    log: node => inCores(node, "wal_disk_bytes"),
    tables: figure("store_bytes", bytes),
    "in flight": node => inCores(node, "inflight_bytes"),
    backlog: node => node.status.backlog ? `${(number(node.status.backlog.ms) / 1000).toFixed(2)} s` : "–",
    "free disk": figure("disk_free_bytes", bytes),
  });
  const sorted = [...nodes.values()].sort((a, b) => a.id - b.id);
  const head = `<tr><th>node</th><th>state</th><th>HTTP</th>${columns.map(([name]) => `<th class="r">${name}</th>`).join("")}</tr>`;
  $("nodes").innerHTML = head + sorted.map(node => {
    const up = !node.error;
    return `<tr><td><span class="key" style="background:${color(node.id)}"></span>${node.id}</td><td class="${up ? "good" : "bad"}">${up ? "up" : "down"}</td><td>${escape(node.info.http || "–")}</td>${columns.map(([, of]) => `<td class="r">${up ? of(node) : "–"}</td>`).join("")}</tr>`;
  }).join("");
  drawTable("cpu", ["node", "process", "busiest event loop", "throttled", "loop delay, p99"], 1,
    sorted.map(({ id, now }) => [id, percent(now.cpu), percent(now.busiest), percent(now.throttled), time(now.delay.p99)]), "no nodes");
  plot("delays", "delaykeys", sorted.map(({ id }) => ({ name: `node ${id}, p99`, color: color(id), of: point => point.delays.get(id) })), time);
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
  drawTable("clients", ["protocol", "operation", "replies/s", "p50", "p99", "errors/s"], 2,
    sorted(sample.operations).map(it => [it.protocol, it.operation, short(it.rate), time(quantile(it.buckets, .5)), time(quantile(it.buckets, .99)), short(it.failed)]), "no requests in the last seconds");
  const totals = [...nodes.values()].map(node => node.figures?.errors ?? {});
  drawTable("errors", ["protocol", "reason", "per second", "since start"], 2, [...new Set(totals.flatMap(Object.keys))].sort().map(name =>
    [...name.split(" ", 2), short(sample.errors.get(name)?.rate ?? 0), short(sum(totals.map(counts => counts[name])))]), "no errors");
}

function drawHotKeys() {
  const found = new Map(); // followers answer reads too, so several nodes may report a key
  for (const node of nodes.values()) for (const hot of items(node.hot?.keys)) {
    const namespace = hot.one_shard ? `${hot.namespace} (Redis database)` : hot.namespace;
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

// Draws lines for the last minutes; series: [{name, color, of: point => number or null}].
function plot(id, keys, series, show) {
  const box = { left: 52, right: 628, top: 10, bottom: 192 };
  const values = series.flatMap(line => history.map(line.of)).filter(value => value != null && isFinite(value));
  const top = nice(Math.max(...values, 0)) || 1;
  const x = age => box.right - age / HISTORY_MS * (box.right - box.left);
  const y = value => box.bottom - value / top * (box.bottom - box.top);
  const parts = [];
  for (let step = 0; step <= 4; step++) {
    const value = top * step / 4;
    parts.push(`<line x1="${box.left}" x2="${box.right}" y1="${y(value)}" y2="${y(value)}" stroke="var(--grid)"/><text x="${box.left - 8}" y="${y(value) + 4}" text-anchor="end">${show(value)}</text>`);
  }
  for (let age = 0; age <= HISTORY_MS; age += 60_000) parts.push(`<text x="${x(age)}" y="${box.bottom + 18}" text-anchor="middle">${age ? `−${age / 60_000} min` : "now"}</text>`);
  for (const line of series) {
    let path = "", pen = false;
    history.forEach(sample => {
      const value = line.of(sample);
      if (value == null || !isFinite(value)) { pen = false; return; }
      path += `${pen ? "L" : "M"}${x(sample.age).toFixed(1)} ${y(value).toFixed(1)}`;
      pen = true;
    });
    parts.push(`<path d="${path}" fill="none" stroke="${line.color}" stroke-width="2" stroke-linejoin="round"${line.dash ? ' stroke-dasharray="5 4"' : ""}/>`);
  }
  const svg = $(id);
  svg.innerHTML = parts.join("");
  svg.onmousemove = event => {
    const frame = svg.getBoundingClientRect();
    const at = (event.clientX - frame.left) / frame.width * 640;
    const age = (box.right - at) / (box.right - box.left) * HISTORY_MS;
    const sample = history.find(point => Math.abs(point.age - age) <= STEP_MS / 2);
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

// Returns the seconds below which `share` of a histogram lies. Bucket i ends at 2^i µs.
function quantile(buckets, share) {
  let rest = share * sum(buckets);
  for (const [place, count] of buckets.entries()) {
    const top = 2 ** place / 1e6, floor = place ? top / 2 : 0;
    if (count > 0 && count >= rest) return floor + (top - floor) * rest / count;
    rest -= count;
  }
  return null;
}

// Adds up the samples of several nodes; each node has a list of consecutive ones. Rates are per second.
function summary(lists) {
  const operations = new Map(), errors = new Map(), stages = new Map(), reads = [], writes = [], delay = [];
  const cpu = lists.some(samples => samples.length) ? { cpu: 0, throttled: 0, busiest: 0 } : {};
  const add = (buckets, counts) => counts.forEach((count, place) => buckets[place] = (buckets[place] || 0) + number(count));
  const entry = (map, key, first) => map.get(key) || map.set(key, first).get(key);
  for (const samples of lists) {
    const seconds = Math.max(sum(samples.map(sample => sample.ms)), 1) / 1000, loops = new Map();
    for (const [name, counts] of samples.flatMap(sample => Object.entries(sample.counts ?? {}))) {
      if (!Array.isArray(counts)) continue;
      const [kind, protocol, operation, reason] = name.split(" "), rate = sum(counts) / seconds;
      const own = () => entry(operations, `${protocol} ${operation}`, { protocol, operation, rate: 0, failed: 0, buckets: [] });
      if (kind === "cpu_us") cpu.cpu += rate / 1e6;
      if (kind === "throttled_us") cpu.throttled += rate / 1e6;
      if (kind === "loop_cpu_us") cpu.busiest = Math.max(cpu.busiest, entry(loops, name, { share: 0 }).share += rate / 1e6);
      if (kind === "loop_delay") add(delay, counts);
      if (kind === "stage") add(entry(stages, name.slice(kind.length + 1), []), counts);
      if (kind === "request") {
        own().rate += rate;
        add(own().buckets, counts);
        if (READS.includes(operation)) add(reads, counts);
        if (WRITES.includes(operation)) add(writes, counts);
      }
      if (kind === "error") {
        const error = entry(errors, `${protocol} ${reason}`, { protocol, reason, rate: 0, rateOnKeys: 0 });
        error.rate += rate;
        if (operation !== "other") error.rateOnKeys += rate; // an operator's change that must wait is routine
        if (reason !== "redirected") own().failed += rate;
      }
    }
  }
  const latency = buckets => ({ count: sum(buckets), p50: quantile(buckets, .5), p99: quantile(buckets, .99) });
  return { ...cpu, operations, errors, delay: latency(delay), clients: { reads: latency(reads), writes: latency(writes) },
    stages: Object.fromEntries([...stages].map(([stage, buckets]) => [stage, latency(buckets)])) };
}

// Returns the points of the plots. Each has from each node the sample that covers its time.
function points(now) {
  const found = [];
  for (let at = Math.ceil((now - HISTORY_MS) / STEP_MS) * STEP_MS; at <= now; at += STEP_MS) {
    // The next sample of a node is not complete yet, and samples of different refreshes do not join exactly.
    const covering = node => node.samples.find(it => it.end - it.ms < at && at <= it.end) ?? node.samples.findLast(it => it.end < at && at <= it.end + 2 * STEP_MS);
    const samples = [...nodes.values()].map(node => [node.id, covering(node)]).filter(([, sample]) => sample);
    const rate = kind => samples.length ? sum(samples.map(([, sample]) => sample[kind])) : null;
    found.push({ ...summary(samples.map(([, sample]) => [sample])), age: now - at, reads: rate("reads_per_s"), writes: rate("writes_per_s"),
      delays: new Map(samples.map(([id, sample]) => [id, quantile(Array.from(sample.counts?.loop_delay ?? [], number), .99)])) });
  }
  return found;
}

function drawPlots(sample) {
  const [reads, writes] = ["reads_per_s", "writes_per_s"].map(kind => sum([...nodes.values()].map(node => rateOf(node, kind))));
  $("ratenow").innerHTML = [[reads + writes, "requests/s"], [reads, "reads/s"], [writes, "writes/s"]].map(([rate, name]) => `<div><b>${short(rate)}</b><span>${name}</span></div>`).join("");
  plot("rates", "ratekeys", [
    { name: "reads/s", color: "var(--n1)", of: s => s.reads },
    { name: "writes/s", color: "var(--n2)", of: s => s.writes },
  ], short);
  const names = ["queue", "wal", "replicate", "apply"];
  $("latnow").innerHTML = names.map(stage => `<div><b>${time(sample.stages[stage]?.p99)}</b><span>${stage}, p99</span></div>`).join("");
  plot("lats", "latkeys", names.flatMap((stage, place) => [
    { name: `${stage} p99`, color: `var(--n${place + 1})`, of: s => s.stages[stage]?.p99 },
    { name: `${stage} p50`, color: `var(--n${place + 1})`, dash: true, of: s => s.stages[stage]?.p50 },
  ]), time);
}

let collectedAt = null;
let loginPrompt = "log in to see the cluster";
async function round() {
  let overview;
  try {
    const text = await ask("/v1/cluster").then(answer => answer.text());
    cluster = { ...parse(text), cluster: JSON.parse(text).cluster }; // the name is shown only as text
    const missed = collectedAt == null ? HISTORY_MS : Math.abs(Date.now() - collectedAt) + PATIENCE_MS;
    overview = await ask(`/v1/overview?seconds=${Math.ceil(Math.min(missed, HISTORY_MS) / 1000)}`).then(answer => answer.json());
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
  const now = collectedAt = Date.now();
  overview.nodes.forEach(told => follow(told, now));
  if (headers.authorization) $("login").hidden = true;
  for (const id of nodes.keys()) if (!cluster.nodes.some(node => node.id === id)) nodes.delete(id);
  history = points(now);
  const sample = summary([...nodes.values()].filter(node => node.figures).map(node => node.samples.slice(-NOW_SAMPLES)));
  const view = shardView();
  watchLag(view);
  const found = alerts(view, sample), backup = backupView();
  if (backup?.isLate) found.push(["warn", `${backup.text}. Check the backup process and its log`]);
  $("redis").textContent = cluster.redis_url ?? "";
  $("backup").textContent = backup?.text ?? "";
  $("name").textContent = `cluster ${visible(cluster.cluster)}, seen from node ${cluster.node} · ${[...nodes.values()].find(n => n.status)?.status.version || ""}`;
  const worst = found.some(([kind]) => kind === "bad") ? "bad" : found.length ? "warn" : "good";
  $("state").textContent = worst === "good" ? "✓ no alerts" : `${worst === "bad" ? "✗" : "!"} ${found.length} alert${found.length > 1 ? "s" : ""}`;
  $("state").className = worst;
  $("alerts").innerHTML = found.map(([kind, text]) => `<li class="${kind}box">${kind === "bad" ? "✗" : "!"} ${escape(text)}</li>`).join("") || `<li class="good" style="padding-left:0">✓ none: all nodes respond, all shards have leaders, no replica lags, no disk is slow, no node lacks CPU time</li>`;
  drawRing(view);
  drawNodes(view);
  drawPlots(sample);
  drawClients(sample);
  drawHotKeys();
  if (view.size <= CHANGES_MAX) drawShards(view);
}
(async () => { for (;;) { await round(); await new Promise(done => setTimeout(done, PAUSE_MS)); } })();
