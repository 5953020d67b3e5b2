//! What an operator sees: the alerts and the dashboard in a real Prometheus, the status page in a real browser, and the
//! debug bundle.

#[path = "monitoring/browser.rs"]
mod browser;
#[path = "monitoring/bundle.rs"]
mod bundle;
#[path = "monitoring/prometheus.rs"]
mod prometheus;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use net::blocking::Client;
use serde_json::Value;

use crate::client::Http;
use crate::harness::{
    Cluster, Load, LoadConfig, MIB, Redis, Relay, Said, Secured, Settings, SmallDisk, Strace, key_in,
    repository, scratch, until,
};
use browser::Browser;
use prometheus::Prometheus;

const SOON: Duration = Duration::from_secs(90);

fn shipped(name: &str) -> String {
    fs::read_to_string(repository().join("tools/monitoring").join(name)).expect("the file exists")
}

/// Finds a program in the PATH, or where `tools/setup` unpacks Prometheus. Returns `None`, with a message, if it is missing.
fn find_program(name: &str) -> Option<PathBuf> {
    let cache = env::var_os("XDG_CACHE_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache")));
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = env::split_paths(&path).chain(cache.map(|dir| dir.join("ringkv/prometheus/usr/bin")));
    let found = dirs.map(|dir| dir.join(name)).find(|program| program.is_file());
    if found.is_none() {
        eprintln!("SKIPPED: {name} is missing; run tools/setup");
    }
    found
}

fn light_load(cluster: &Cluster) -> Load {
    let config = LoadConfig { workers: 2, pause: Duration::from_millis(20), ..LoadConfig::default() };
    Load::start(cluster.endpoints(), config)
}

#[test]
fn promtool_accepts_the_files() {
    let Some(promtool) = find_program("promtool") else { return };
    for arguments in
        ["check config prometheus.yml", "check rules --lint-fatal alerts.yml", "test rules alerts_test.yml"]
    {
        let mut command = Command::new(&promtool);
        command.args(arguments.split(' ')).current_dir(repository().join("tools/monitoring"));
        let output = command.output().expect("promtool starts");
        let text = [output.stdout, output.stderr].concat();
        assert!(output.status.success(), "promtool {arguments}: {}", String::from_utf8_lossy(&text));
    }
}

#[test]
fn every_alert_has_a_runbook_and_a_test() {
    let (rules, tests) = (shipped("alerts.yml"), shipped("alerts_test.yml"));
    let manual = fs::read_to_string(repository().join("docs/monitoring.md")).expect("the page exists");
    let mut alerts = BTreeSet::new();
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().expect("a name");
        let link = format!("runbook: docs/monitoring.md#{}\n", name.to_lowercase());
        assert!(rule.contains(&link), "{name} lacks `{link}`");
        assert!(tests.contains(&format!("- alertname: {name}\n")), "{name} has no test");
        alerts.insert(name);
    }
    let runbooks: BTreeSet<&str> = manual.lines().filter_map(|line| line.strip_prefix("### ")).collect();
    assert!(!alerts.is_empty());
    assert_eq!(alerts, runbooks);
}

/// Returns the metrics in an expression, each with its label matchers.
fn selectors(expression: &str) -> impl Iterator<Item = &str> {
    expression.match_indices("ringkv_").map(|(start, _)| {
        let rest = &expression[start..];
        let end = rest.find(|it: char| !it.is_alphanumeric() && it != '_').unwrap_or(rest.len());
        if rest[end..].starts_with('{') { &rest[..=rest.find('}').expect("a brace")] } else { &rest[..end] }
    })
}

/// Returns the queries of all panels and variables, with the values that Grafana gives to the variables.
fn dashboard_queries(cluster: &str, instance: &str) -> Vec<String> {
    let text = shipped("dashboard.json").replace("$cluster", cluster).replace("$instance", instance);
    let dashboard: Value = serde_json::from_str(&text.replace("$__rate_interval", "10s")).expect("JSON");
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let targets = list(&dashboard["panels"]).into_iter().flat_map(|panel| list(&panel["targets"]));
    let mut queries: Vec<String> =
        targets.map(|it| it["expr"].as_str().expect("a query").to_owned()).collect();
    assert_eq!(queries.len(), text.matches("\"expr\"").count(), "a panel is nested in another one");
    for variable in list(&dashboard["templating"]["list"]).iter().filter(|it| it["type"] == "query") {
        let arguments =
            variable["query"].as_str().and_then(|it| it.strip_prefix("label_values(")?.strip_suffix(')'));
        let (selector, label) = arguments.and_then(|it| it.rsplit_once(", ")).expect("label_values(…, …)");
        queries.push(format!("{selector} unless on ({label}) vector(1)"));
    }
    queries
}

#[test]
fn dashboard_and_rules_find_their_data() {
    let Some(program) = find_program("prometheus") else { return };
    let cluster = Secured::start("--tls");
    cluster.run("ringkv user add prometheus --can monitor > prometheus.password");
    let prometheus = Prometheus::start(&program, &cluster.nodes, Some(cluster.path("")));
    let client = Client::connect(cluster.profile("admin")).expect("a cluster");
    let keys = Vec::from_iter((1..=3).map(|shard| key_in(&client.cluster_map(), shard, "key")));
    // The tests of promtool make up their series, so they would not notice a renamed metric or label.
    let rules = prometheus.rules();
    let of_rules = rules.iter().flat_map(|rule| selectors(rule["query"].as_str().expect("an expression")));
    let mut queries = Vec::from_iter(of_rules.map(str::to_owned));
    queries.extend(dashboard_queries(".*", ".*"));
    queries.extend(dashboard_queries("demo", &cluster.nodes[1].http.to_string()));
    until("every query to return data", SOON, || {
        for key in &keys {
            client
                .put(key.clone(), "value")
                .and_then(|_| client.get(key.clone()))
                .expect("a healthy cluster");
        }
        // One query at a time, because most fail until the first scrapes.
        while queries.pop_if(|query| !prometheus.query(query).is_empty()).is_some() {}
        queries.last().map_or(Ok(()), |query| Err(format!("no data for {query}")))
    });
}

#[test]
fn faults_fire_their_alerts() {
    let Some(program) = find_program("prometheus") else { return };
    // With buffered writes, the log calls fdatasync, which strace can delay.
    let mut cluster = Cluster::prepare(Settings { shards: 2, wal_io: "buffered", ..Settings::default() });
    let disk =
        Strace::missing().map_or_else(|| SmallDisk::mount(&cluster.node(3).data_dir(), 512 * MIB), Err);
    let Ok(disk) = disk.inspect_err(|why| eprintln!("SKIPPED: cannot make disks slow and full: {why}"))
    else {
        return;
    };
    cluster.start_all();
    let prometheus = Prometheus::start(&program, cluster.nodes(), None);
    cluster.wait_until_all_shards_have_leaders();
    let load = light_load(&cluster);
    let [second, third] = [2, 3].map(|id| [cluster.node(id).http.to_string()]);

    // Healthy: with data from all nodes, no alert is even pending.
    prometheus
        .wait_for_data("count(ringkv_ready offset 4s == 1) == 3 unless on () count_over_time(ALERTS[3s])");
    for rule in prometheus.rules() {
        assert_eq!(rule["health"], "ok", "{rule}");
    }

    let scratch = scratch();
    let delay = ["-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=700000"].map(str::to_owned);
    let strace = Strace::follow(&[cluster.node(2).pid()], &scratch.path().join("trace"), &delay);
    prometheus.wait_for_alert("RingKVDiskSlow", "instance", &second);
    strace.finish();

    disk.fill();
    prometheus.wait_for_alert("RingKVDiskFull", "instance", &third);
    disk.free();
    prometheus.wait_for_alert("RingKVDiskFull", "instance", &[]);
    prometheus.wait_for_alert("RingKVDiskSlow", "instance", &[]);
    load.finish();

    cluster.node_mut(3).kill();
    prometheus.wait_for_alert("RingKVNodeDown", "instance", &third);
    cluster.node_mut(2).kill();
    prometheus.wait_for_alert("RingKVShardWithoutLeader", "shard", &["0", "1", "2"].map(str::to_owned));
    [2, 3].into_iter().for_each(|id| cluster.node_mut(id).start());
    prometheus.wait_for_alert("RingKVNodeDown", "instance", &[]);
    prometheus.wait_for_alert("RingKVShardWithoutLeader", "shard", &[]);
}

/// Checks that a column of a table has at least `count` cells with a positive number and one of `units`.
fn has_figures(
    page: &mut Browser,
    (table, name): (&str, &str),
    count: usize,
    units: &[&str],
) -> Result<(), String> {
    let cells = page.column(table, name);
    let is_figure = |cell: &&String| {
        let unit = cell.trim_start_matches(|it: char| it.is_ascii_digit() || it == '.');
        units.contains(&unit.trim()) && cell[..cell.len() - unit.len()].parse().is_ok_and(|it: f64| it > 0.0)
    };
    let has_enough = cells.iter().filter(is_figure).count() >= count;
    has_enough.then_some(()).ok_or(format!("`{name}` of `{table}` is {cells:?}"))
}

#[test]
fn status_page_shows_the_cluster() {
    const NAME: &str = "<b id=injected>shop</b> & co";
    const KEY: &str = "<img/id=injected/src=x/onerror=alert(1)>&amp;";
    const REVERSED: &str = "invoice\u{202e}fdp.exe";
    let Some(program) = find_program("chromium") else { return };
    let mut cluster = Cluster::prepare(Settings { shards: 2, ..Settings::default() });
    for node in cluster.nodes() {
        node.edit_config("\"tested\"", &format!("\"{NAME}\""));
    }
    cluster.start_until_led();
    let address = cluster.node(1).http;
    until("the node to serve the page", SOON, || {
        let response = Http::try_connect(address, SOON).and_then(|mut http| http.try_get("/"));
        if response.as_ref().is_ok_and(|it| it.status == 200) { Ok(()) } else { Err(format!("{response:?}")) }
    });
    // As through `ssh -L`: the page has another origin than the nodes, which would not let it read their answers.
    let forwarded = Relay::before(address);
    let mut page = Browser::open(&program, &format!("http://{}/", forwarded.address));
    let load = light_load(&cluster);
    let mut redis = Redis::connect(cluster.node(1).resp);
    let reads = Vec::from_iter([KEY, REVERSED].repeat(50).into_iter().map(|key| format!("GET {key}")));
    let reads = Vec::from_iter(reads.iter().map(String::as_str));
    until("the page to show the load", SOON, || {
        redis.send(&reads);
        assert!(reads.iter().all(|_| redis.read().is_some()));
        has_figures(&mut page, ("shards", "keys"), 2, &["", "k"])?;
        has_figures(&mut page, ("shards", "size"), 2, &["B", "KiB", "MiB"])?;
        has_figures(&mut page, ("shards", "requests/s"), 2, &["", "k"])?;
        has_figures(&mut page, ("nodes", "free disk"), 3, &["MiB", "GiB", "TiB"])?;
        has_figures(&mut page, ("clients", "p99"), 3, &["µs", "ms", "s"])?;
        has_figures(&mut page, ("cpu", "loop delay, p99"), 3, &["µs", "ms", "s"])?;
        let keys = page.column("hotkeys", "key");
        let has_keys = [KEY, r"invoice\u{202e}fdp.exe"].iter().all(|key| keys.iter().any(|it| it == key));
        has_keys.then_some(()).ok_or(format!("the busiest keys are {keys:?}"))
    });
    load.finish();
    assert_eq!(page.column("shards", "slots")[1..], ["0–8191", "8192–16383"]);
    let name = page.text("name");
    assert!(name.contains(NAME), "{name}");
    assert_eq!(page.evaluate("document.querySelectorAll('[id^=injected], img').length"), 0);
    assert_page_shows_a_backup(&cluster, &mut page);

    cluster.node_mut(3).kill();
    until("the page to report the node", SOON, || {
        let (alerts, states) = (page.text("alerts"), page.column("nodes", "state"));
        let is_shown = alerts.contains("Node 3 does not answer") && states == ["up", "up", "down"];
        is_shown.then_some(()).ok_or(format!("{alerts}: {states:?}"))
    });
    assert!(page.exceptions.is_empty(), "{:?}", page.exceptions);
}

fn assert_page_shows_a_backup(cluster: &Cluster, page: &mut Browser) {
    assert_eq!(page.text("backup"), "");
    let folder = scratch();
    Said::run(cluster.command(["backup", "create", "--no-encryption"]).arg(folder.path())).exits(0);
    until("the page to show the backup", SOON, || {
        let shown = page.text("backup");
        if shown.starts_with("Backup: the last restorable instant is") { Ok(()) } else { Err(shown) }
    });
}

#[test]
fn overview_shows_the_keys_of_other_nodes_only_to_users_who_may_list_them() {
    let cluster = Cluster::start(Settings { shards: 2, engine: "memory", ..Settings::default() });
    let leader = cluster.wait_until_all_shards_have_leaders()[&1];
    let key = String::from_utf8(key_in(&cluster.map(), 1, "secret").to_vec()).expect("text");
    let other = cluster.node(leader % 3 + 1);
    let mut redis = Redis::connect(other.resp);
    for rules in ["monitor ~* +metrics", "owner ~* +metrics +scan"] {
        assert_eq!(redis.ask(&format!("ACL SETUSER {rules} on >password")), net::resp::Value::OK);
    }
    let mut http = Http::try_connect(other.http, SOON).expect("the node serves");
    let mut overview = |user: &str| {
        redis.ask_all(&[format!("INCR {key}").as_str(); 20]);
        let login = format!("Bearer {user}:password");
        let answer =
            http.request("GET", "/v1/overview?seconds=300", &[("authorization", login.as_str())], b"");
        String::from_utf8_lossy(&answer.body).into_owned()
    };
    until("the key, and the requests from before", SOON, || {
        let seen = overview("owner");
        if seen.contains(&key) && seen.contains("request redis write") { Ok(()) } else { Err(seen) }
    });
    // An overview lacks the keys of a node that answers too late.
    until("the key to be counted as hidden", SOON, || {
        let seen = overview("monitor");
        assert!(!seen.contains(&key), "{seen}");
        if seen.contains("\"hidden\":1") { Ok(()) } else { Err(seen) }
    });
}

#[test]
fn event_source_survives_ten_restarts() {
    let Some(program) = find_program("chromium") else { return };
    let mut cluster = Cluster::start(Settings { request_timeout_ms: 1_000, ..Settings::default() });
    let mut page = Browser::open(&program, &format!("http://{}/health", cluster.node(1).http));
    let wait_for = |page: &mut Browser, condition: &str| {
        until(condition, SOON, || {
            assert_ne!(page.evaluate("window.source?.readyState"), 2, "the browser has given up");
            (page.evaluate(condition) == true).then_some(()).ok_or_else(String::new)
        });
    };
    wait_for(&mut page, "location.pathname == '/health' && document.readyState == 'complete'");
    page.evaluate(
        "var source = new EventSource('/v1/watch?prefix=cfg/'), keys = new Set(), refusals = [];
         source.addEventListener('put', event => keys.add(JSON.parse(event.data).key));
         source.addEventListener('reset', () => keys.clear());
         source.addEventListener('failed', event => refusals.push(JSON.parse(event.data).error));",
    );
    wait_for(&mut page, "source.readyState == 1");
    for round in 1..=10 {
        let refusals = page.evaluate("refusals.length");
        if round % 2 == 0 {
            cluster.node_mut(1).stop(SOON);
        } else {
            cluster.node_mut(1).kill();
        }
        // The browser is away, so it sees this key only if it keeps its position.
        let mut redis = Redis::connect(cluster.node(2).resp);
        until("a write", SOON, || match redis.ask(&format!("SET cfg/{round} v")) {
            net::resp::Value::Error(why) => Err(why),
            _ => Ok(()),
        });
        // Without the others, the node is certain to refuse the watch at first.
        let others = if round % 3 == 0 { vec![2, 3] } else { Vec::new() };
        others.iter().for_each(|id| cluster.node_mut(*id).kill());
        cluster.node_mut(1).start();
        if !others.is_empty() {
            wait_for(&mut page, &format!("refusals.length > {refusals} + 1"));
        }
        others.iter().for_each(|id| cluster.node_mut(*id).start());
        wait_for(&mut page, &format!("keys.size == {round}"));
    }
    eprintln!("refusals: {}", page.evaluate("refusals"));
}
