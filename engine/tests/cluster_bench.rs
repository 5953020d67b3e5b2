//! The command line on a real cluster: `ringkv get|set|del|status` and, if it was built, `ringkv-bench`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::harness::{Cluster, RINGKV, Settings, Strace, extent, scratch};

/// Runs a command. Returns its exit code and its output.
fn answer(cluster: &Cluster, line: &str) -> (Option<i32>, String) {
    let said = cluster.try_run(&format!("{line} --timeout 4"));
    (said.code, said.out)
}

#[test]
fn exit_codes_show_the_result() {
    let mut cluster = Cluster::start(Settings::default());
    assert_eq!(answer(&cluster, "get k"), (Some(1), String::new()), "there is no such key");
    assert_eq!(answer(&cluster, "set k v"), (Some(0), "OK\n".to_owned()));
    assert_eq!(answer(&cluster, "get k"), (Some(0), "v\n".to_owned()));
    assert_eq!(answer(&cluster, "del k").0, Some(0));
    assert_eq!(answer(&cluster, "del k").0, Some(1), "it is gone already");
    assert_eq!(answer(&cluster, "no-such-command").0, Some(2), "wrong usage");
    let (code, table) = answer(&cluster, "status");
    assert_eq!(code, Some(0), "{table}");
    let (code, text) = answer(&cluster, "status --output json");
    let status: Value = serde_json::from_str(&text).expect("one JSON document");
    assert_eq!((code, &status["well"]), (Some(0), &Value::Bool(true)), "{status}");
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(3));

    cluster.node_mut(3).kill();
    let (code, text) = answer(&cluster, "status --output json");
    let status: Value = serde_json::from_str(&text).expect("one JSON document");
    assert_eq!((code, &status["well"]), (Some(1), &Value::Bool(false)), "a node is down: {status}");
    // The write may have to wait for an election.
    cluster.run(0, &format!("set k w --timeout {}", extent(30, 4)));
    for node in [1, 2] {
        cluster.node_mut(node).stop(std::time::Duration::from_secs(10));
    }
    assert!(!cluster.run(3, "get k --timeout 4").error.is_empty(), "it says that no node is reachable");
}

/// Returns the path of the load generator, if it was built beside the server or is named in the environment.
fn bench_binary() -> Option<PathBuf> {
    let beside = Path::new(RINGKV).with_file_name("ringkv-bench");
    let named = std::env::var_os("RINGKV_BENCH").map(PathBuf::from);
    named.or_else(|| beside.exists().then_some(beside))
}

#[test]
fn the_load_generator_measures_without_errors() {
    let Some(bench) = bench_binary() else {
        eprintln!("SKIPPED: ringkv-bench has not been built");
        return;
    };
    let cluster = Cluster::start(Settings::default());
    let folder = scratch();
    let endpoints = cluster.endpoints().join(",");
    for operation in ["write", "read", "mixed"] {
        let report = folder.path().join(format!("{operation}.json"));
        let mut command = Command::new(&bench);
        command.args([
            operation,
            "--endpoints",
            &endpoints,
            "--seconds",
            "2",
            "--warmup",
            "0.5",
            "--keys",
            "500",
        ]);
        command.args(["--clients", "4", "--pipeline", "4", "--value-size", "1024", "--json"]).arg(&report);
        let output = command.output().expect("the binary starts");
        assert!(output.status.success(), "{operation}: {}", String::from_utf8_lossy(&output.stderr));
        let report = std::fs::read(&report).expect("a report is written");
        let report: Value = serde_json::from_slice(&report).expect("the report is JSON");
        assert_eq!(report["op"], operation);
        assert_eq!(report["generator"]["runtime"], "glommio");
        assert_eq!(report["errors"], 0, "{report}");
        assert!(report["requests"].as_u64().is_some_and(|requests| requests > 0), "{report}");
        for number in ["seconds", "qps", "mb_per_s"] {
            assert!(report[number].as_f64().is_some_and(|number| number > 0.0), "{number}: {report}");
        }
        let latency = |name: &str| report["latency_us"][name].as_f64().unwrap_or(-1.0);
        let order = ["p50", "p90", "p99", "p999", "max"].map(latency);
        assert!(order[0] > 0.0 && order.is_sorted(), "{report}");
    }
}

#[test]
fn the_load_generator_loads_each_node_through_the_redis_ports() {
    let Some(bench) = bench_binary() else { return eprintln!("SKIPPED: ringkv-bench has not been built") };
    let cluster = Cluster::start(Settings { one_shard: true, ..Settings::default() });
    let folder = scratch();
    let file = folder.path().join("report.json");
    let nodes = [1, 2, 3].map(|node| cluster.node(node).addresses());
    let run = |ports: [SocketAddr; 3], line: &str| {
        let mut command = Command::new(&bench);
        command.arg("redis").args(line.split(' ')).arg("--json").arg(&file);
        command.args("--seconds 0.5 --warmup 0 --keys 200 --clients 3 --pipeline 4 --endpoints".split(' '));
        command.arg(ports.map(|port| port.to_string()).join(",")).output().expect("the binary starts")
    };
    let report = || -> Value {
        serde_json::from_slice(&std::fs::read(&file).expect("a report is written")).expect("it is JSON")
    };
    let (plain, redirecting) = (nodes.map(|it| it.resp), nodes.map(|it| it.resp_cluster));
    assert!(!run(redirecting, "zadd --no-load").status.success());
    assert!(report()["errors_by_kind"]["missing_key"].is_u64(), "{}", report());
    for (ports, line) in [
        (redirecting, "hset --load-only"),
        (redirecting, "script --no-load"),
        (redirecting, "zadd --rate 200"),
        (redirecting, "set"),
        (redirecting, "get --no-load"),
        (redirecting, "get-set --no-load"),
        (redirecting, "set-nx --no-load"),
        (redirecting, "hgetall --no-load"),
        (redirecting, "zrevrange --no-load"),
        (redirecting, "queue"),
        (redirecting, "setbit"),
        (redirecting, "append --no-load"),
        (plain, "mget --no-load"),
        (plain, "incr"),
        (plain, "limiter --no-load"),
        (plain, "transaction --no-load"),
        (plain, "transfer"),
        (plain, "transfer-hot --no-load"),
        (redirecting, "transfer-slot"),
        (nodes.map(|it| it.resp_one_shard), "hset"),
    ] {
        let output = run(ports, line);
        assert!(output.status.success(), "{line}: {output:?}");
    }
    let report = report();
    let by_node = report["nodes"].as_object().expect("figures by node");
    assert_eq!(by_node.len(), 3, "{report}");
    assert_eq!(
        by_node.values().map(|node| node["requests"].as_u64()).sum::<Option<u64>>(),
        report["requests"].as_u64()
    );
}

#[test]
fn the_load_generator_cleans_only_its_keys_in_its_namespace() {
    let Some(bench) = bench_binary() else { return eprintln!("SKIPPED: ringkv-bench has not been built") };
    let cluster = Cluster::start(Settings::single(2));
    let run = |line: &str| {
        let mut command = Command::new(&bench);
        let output = command.args(line.split(' ')).arg("--endpoints").args(cluster.endpoints()).output();
        assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    };
    let load = "read --seconds 0.2 --warmup 0 --clients 1 --value-size 1";
    run(&format!("{load} --keys 1"));
    run(&format!("{load} --keys 2500 --namespace 20"));
    answer(&cluster, "set key:1 v --namespace 20");
    assert_eq!(answer(&cluster, "scan --namespace 20").1.lines().count(), 2501);
    let unnamed = Command::new(&bench).args(["clean", "--endpoints"]).args(cluster.endpoints()).output();
    assert!(!unnamed.expect("it starts").status.success(), "no namespace is cleaned by default");
    run("clean --namespace 20");
    assert_eq!(answer(&cluster, "scan --namespace 20").1, "key:1\n");
    assert_eq!(answer(&cluster, "scan").1, "key:000000000000\n");
}

#[test]
fn the_load_generator_needs_no_io_uring() {
    let Some(bench) = bench_binary() else { return eprintln!("SKIPPED: ringkv-bench has not been built") };
    if let Some(why) = Strace::missing() {
        return eprintln!("SKIPPED: {why}");
    }
    let cluster = Cluster::start(Settings { nodes: 1, ..Settings::default() });
    let without = |call: &str, options: &str| {
        let mut command = Command::new("timeout");
        command.args(["-s", "KILL", "60", "strace", "-f", "--seccomp-bpf", "-o", "/dev/null"]);
        command.args([format!("--trace={call}"), format!("--inject={call}:error=EPERM")]).arg(&bench);
        command.args("mixed --seconds 0.5 --warmup 0 --keys 50 --clients 2 --threads 2 --verify".split(' '));
        command.args(options.split_whitespace()).env("RINGKV_ENDPOINTS", cluster.endpoints().join(","));
        command.env("RINGKV_PROFILE", "none").output().expect("strace starts")
    };
    for (call, options) in
        [("io_uring_setup", ""), ("io_uring_enter", "--rate 200"), ("io_uring_register", "")]
    {
        let output = without(call, options);
        let is_on_tokio = String::from_utf8_lossy(&output.stdout).contains("on tokio");
        assert!(output.status.success() && is_on_tokio, "{call}: {output:?}");
    }
    let output = without("io_uring_setup", "--runtime glommio");
    assert!(String::from_utf8_lossy(&output.stderr).contains("--runtime tokio"), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
}
