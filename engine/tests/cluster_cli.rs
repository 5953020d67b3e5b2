//! The command line on a real cluster, as used by people and scripts: output and exit codes.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::client::Http;
use crate::cluster_dump::{begin_load, mode_of};
use crate::harness;
use crate::harness::{Cluster, RINGKV, Said, Settings, command, scratch, until};

/// Runs a command against the cluster.
fn ringkv(cluster: &Cluster, arguments: &[&str]) -> Said {
    ringkv_with(cluster, arguments, b"")
}

fn ringkv_with(cluster: &Cluster, arguments: &[&str], input: &[u8]) -> Said {
    Said::fed(command(arguments).args(["--endpoints", &cluster.endpoints().join(",")]), input).shown()
}

#[track_caller]
fn expect(cluster: &Cluster, arguments: &[&str], code: i32, out: &str) {
    let said = ringkv(cluster, arguments);
    assert_eq!((said.code, said.out.as_str()), (Some(code), out), "{arguments:?}: {}", said.error);
}

#[test]
fn a_key_in_the_other_key_space_gets_a_hint() {
    let cluster = Cluster::start(Settings { one_shard: true, ..Settings::single(1) });
    let hint = |arguments: &[&str]| ringkv(&cluster, arguments).error;
    assert_eq!([hint(&["get", "color"]), hint(&["scan"])], ["", ""]);
    expect(&cluster, &["set", "color", "red", "--one-shard"], 0, "OK\n");
    for arguments in [&["get", "color"][..], &["del", "color"], &["scan"], &["del", "col", "--prefix"]] {
        assert!(hint(arguments).contains("add --one-shard"), "{arguments:?}");
    }
    assert_eq!([hint(&["get", "other"]), hint(&["scan", "other"])], ["", ""]);
    expect(&cluster, &["set", "a\u{202e}", "v"], 0, "OK\n");
    assert!(hint(&["scan", "a", "--one-shard"]).contains("leave out --one-shard"));
    let mut http = Http::connect(cluster.node(1).http, Duration::from_secs(20));
    let mut body = |target: &str| String::from_utf8_lossy(&http.get(target).body).into_owned();
    for (target, hint) in [
        ("/v1/kv/color", "add one_shard=true"),
        ("/v1/scan?prefix=c", "add one_shard=true"),
        ("/get?key=a%E2%80%AE&one_shard=true", "leave out one_shard"),
        ("/v1/scan?prefix=a&one_shard=true", "leave out one_shard"),
    ] {
        // A busy node gives no hint.
        until(target, Duration::from_secs(20), || {
            let body = body(target);
            if body.contains(hint) { Ok(()) } else { Err(body) }
        });
    }
    for target in ["/v1/kv/other", "/v1/scan?prefix=other", "/get?key=a&one_shard=true"] {
        assert!(!body(target).contains("one_shard"), "{target}");
    }
    assert!(hint(&["get", "a\u{202e}", "--one-shard"]).contains("leave out --one-shard"));
    for line in ["scan", "scan --output json", "get a\u{202e} --output json", "del a\u{202e} --output json"] {
        let said = ringkv(&cluster, &line.split(' ').collect::<Vec<_>>());
        assert!(said.code == Some(0) && said.bytes.is_ascii() && said.error.is_empty(), "{line}");
    }
}

#[test]
fn keys_by_hand() {
    let cluster = Cluster::start(Settings { shards: 3, ..Settings::default() });
    expect(&cluster, &["get", "a"], 1, "");
    expect(&cluster, &["set", "a", "one"], 0, "OK\n");
    expect(&cluster, &["get", "a"], 0, "one\n");
    expect(&cluster, &["get", "a", "--consistency", "follower"], 0, "one\n");
    expect(&cluster, &["get", "a", "--namespace", "3"], 1, "");
    expect(&cluster, &["set", "a", "three", "--namespace", "3", "--consistency", "leader"], 0, "OK\n");
    expect(&cluster, &["get", "a"], 0, "one\n");
    // A write with consistency `leader` is answered before it is committed, and reads see it only then.
    let reported = until("the write to be committed", Duration::from_secs(10), || {
        let said = ringkv(&cluster, &["get", "a", "--namespace", "3", "--output", "json"]);
        if said.code == Some(1) { Err(said.out) } else { Ok(said.json()) }
    });
    assert_eq!(
        (&reported["key"], &reported["value"], &reported["found"]),
        (&"a".into(), &"three".into(), &true.into())
    );
    assert!(reported["version"].as_u64().is_some_and(|version| version > 0), "{reported}");
    let absent = ringkv(&cluster, &["get", "absent", "--output", "json"]);
    assert_eq!((absent.code, absent.json()["found"].as_bool()), (Some(1), Some(false)));

    let bytes = [0, 255, b'\n'];
    assert_eq!(ringkv_with(&cluster, &["set", "binary"], &bytes).code, Some(0));
    assert_eq!(ringkv(&cluster, &["get", "binary"]).bytes, [0, 255, b'\n', b'\n']);
    assert_eq!(ringkv(&cluster, &["get", "binary", "--raw"]).bytes, [0, 255, b'\n']);
    let reported = ringkv(&cluster, &["get", "binary", "--output", "json"]).json();
    assert_eq!(reported["value_hex"], "00ff0a");

    expect(&cluster, &["del", "a", "absent"], 1, "deleted\nno such key\n");
    expect(&cluster, &["del", "binary", "--output", "json"], 0, "{\"existed\":true,\"key\":\"binary\"}\n");
    expect(&cluster, &["set", "brief", "x", "--ttl", "300ms"], 0, "OK\n");
    until("a key to expire", Duration::from_secs(10), || {
        let said = ringkv(&cluster, &["get", "brief"]);
        if said.code == Some(1) { Ok(()) } else { Err(said.out) }
    });

    for key in 0..20 {
        expect(&cluster, &["set", &format!("key{key}"), &key.to_string()], 0, "OK\n");
    }
    let listed = ringkv(&cluster, &["scan", "key1"]).out;
    let mut listed: Vec<&str> = listed.lines().collect();
    listed.sort_unstable();
    assert_eq!(listed.len(), 11, "{listed:?}");
    assert_eq!(listed[..3], ["key1", "key10", "key11"]);
    let limited = ringkv(&cluster, &["scan", "--values", "--limit", "5", "--output", "json"]).out;
    let documents = limited.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let right = |it: &Value| {
        format!("key{}", it["value"].as_str().expect("text")) == it["key"].as_str().expect("text")
    };
    assert_eq!(documents.filter(right).count(), 5, "{limited}");

    let watched = ringkv(&cluster, &["watch-status", "--count", "2", "--interval", "1", "--output", "json"]);
    assert_eq!((watched.code, watched.out.lines().count()), (Some(0), 2));
    let wrong = ringkv(&cluster, &["get", "a", "--consistency", "maybe"]);
    assert_eq!(wrong.code, Some(2));
    let unreachable =
        Said::fed(&mut command(["get", "a", "--timeout", "1", "--endpoints", "127.0.0.1:1"]), b"");
    assert_eq!(unreachable.code, Some(3), "{}", unreachable.error);
}

#[test]
fn numbers_grow() {
    let cluster = Cluster::start(Settings { shards: 3, ..Settings::default() });
    expect(&cluster, &["incr", "n"], 0, "1\n");
    expect(&cluster, &["incr", "n", "--by", "41"], 0, "42\n");
    expect(&cluster, &["incr", "n", "--by", "-50", "--output", "json"], 0, "{\"value\":-8}\n");
    expect(&cluster, &["incr", "n", "--namespace", "5"], 0, "1\n");
    expect(&cluster, &["get", "n"], 0, "-8\n");
    expect(&cluster, &["set", "word", "x"], 0, "OK\n");
    let refused = ringkv(&cluster, &["incr", "word"]);
    assert_eq!(refused.code, Some(1));
    assert!(refused.error.contains("not an integer"), "{}", refused.error);
}

/// Writes several blocks of keys in two namespaces; two of the keys expire.
fn fill(cluster: &Cluster) {
    let endpoints = cluster.endpoints();
    harness::with_client(endpoints, async |client| {
        for key in 0..300_u32 {
            let value = vec![b'v'; 10_000 + usize::try_from(key).expect("small")];
            client.put(format!("key{key}"), value).await.expect("put");
        }
        client.with_namespace(2).put(vec![0xff, 0], "elsewhere").await.expect("put");
        let ttl = |seconds| net::PutOptions { ttl: Some(Duration::from_secs(seconds)), ..Default::default() };
        client.put_with("lives", "long", ttl(10_000)).await.expect("put");
        client.put_with("dies", "soon", ttl(15)).await.expect("put");
    });
}

fn ttl_ms(cluster: &Cluster, key: &'static str) -> i64 {
    use net::protocol::{Access, Program, ReadConsistency};
    harness::with_client(cluster.endpoints(), async move |client| {
        let args = vec!["PTTL".into(), key.into()];
        let program = Program::single(net::slot::slot_of(key.as_bytes()), 0, args);
        let read = Access::Read(ReadConsistency::Linearizable);
        let mut replies =
            client.execute(program, read).await.expect("it answers").expect("nothing is watched");
        match net::resp::decode_value(&mut replies) {
            Ok(Some(net::resp::Value::Integer(ms))) => ms,
            other => panic!("{other:?}"),
        }
    })
}

#[test]
fn a_dump_can_be_loaded() {
    let folder = scratch();
    let path = |name: &str| folder.path().join(name).to_str().expect("UTF-8").to_owned();
    let (all, one) = (path("all.dump"), path("one.dump"));
    let listed = {
        let cluster = Cluster::start(Settings { shards: 3, ..Settings::default() });
        fill(&cluster);
        let said = ringkv(&cluster, &["dump", &all, "--all"]);
        assert_eq!(said.code, Some(0), "{}", said.error);
        // One of the two may have expired by now.
        assert!(
            ["302", "303"].iter().any(|count| said.error.contains(&format!("{count} keys dumped"))),
            "{}",
            said.error
        );
        assert_eq!(ringkv(&cluster, &["dump", &all]).code, Some(3), "a dump is not written over");
        assert_eq!(ringkv(&cluster, &["dump", &one, "--namespace", "2"]).code, Some(0));
        let piped = ringkv(&cluster, &["dump", "--namespace", "2"]);
        assert_eq!(piped.bytes.len(), fs::read(&one).expect("a dump").len(), "the same, but for the time");
        ringkv(&cluster, &["scan", "key", "--values"]).out
    };
    assert!(fs::metadata(&all).expect("a dump").len() > 3_000_000);

    let cluster = Cluster::start(Settings { shards: 5, ..Settings::default() });
    // The dump is truncated inside its third block.
    let bytes = fs::read(&all).expect("a dump");
    let cut = path("cut.dump");
    fs::write(&cut, &bytes[..2_500_000]).expect("a folder");
    let stopped = ringkv(&cluster, &["load", &cut]);
    assert_eq!(stopped.code, Some(3));
    assert!(stopped.error.contains("truncated"), "{}", stopped.error);
    assert!(stopped.error.contains("nothing was written"), "{}", stopped.error);
    expect(&cluster, &["scan"], 0, "");
    let piped = ringkv_with(&cluster, &["load"], &bytes[..2_500_000]);
    assert!(piped.code == Some(3) && piped.error.contains("truncated"), "{}", piped.error);
    let before = ringkv(&cluster, &["scan"]).out.lines().count();
    assert!((100..300).contains(&before), "{before} keys of whole blocks");
    assert_eq!(ringkv(&cluster, &["load", &all, "--resume"]).code, Some(3), "this one was never begun");

    let loaded = ringkv(&cluster, &["load", &all, "--output", "json"]);
    assert_eq!(loaded.code, Some(0), "{}", loaded.error);
    let reported = loaded.json();
    let total =
        reported["loaded"].as_u64().expect("a number") + reported["expired"].as_u64().expect("a number");
    assert!([302, 303].contains(&total), "{total}");
    let values = |text: &str| {
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort_unstable();
        lines
    };
    let again = ringkv(&cluster, &["scan", "key", "--values"]).out;
    assert!(values(&again) == values(&listed), "the values are others");
    expect(&cluster, &["scan", "--namespace", "2"], 0, "\\xff\\x00\n");
    let left = ttl_ms(&cluster, "lives");
    assert!((1..=10_000_000).contains(&left) && left > 9_000_000, "{left} ms are left");
    assert_eq!(ttl_ms(&cluster, "key7"), -1);
    until("a key to expire where it was loaded, too", Duration::from_secs(30), || {
        let said = ringkv(&cluster, &["get", "dies"]);
        if said.code == Some(1) { Ok(()) } else { Err(said.out) }
    });
    let dump = fs::read(&one).expect("a dump");
    assert_eq!(ringkv_with(&cluster, &["load", "-", "--namespace", "9"], &dump).code, Some(0));
    expect(&cluster, &["scan", "--namespace", "9", "--values"], 0, "\\xff\\x00\telsewhere\n");
    assert!(ringkv_with(&cluster, &["load"], &[0x1f, 0x8b, 8, 0]).error.contains("gunzip"));
    let garbage = ringkv_with(&cluster, &["load"], b"this is no dump");
    assert!(garbage.code == Some(3) && garbage.error.contains("not a RingKV dump"), "{}", garbage.error);
}

#[test]
fn an_interrupted_load_is_resumed() {
    let folder = scratch();
    let dump = folder.path().join("dump").to_str().expect("UTF-8").to_owned();
    let cluster = Cluster::start(Settings { shards: 3, ..Settings::default() });
    fill(&cluster);
    assert_eq!(ringkv(&cluster, &["dump", &dump, "--namespace", "0"]).code, Some(0));
    let whole = fs::read(&dump).expect("a dump");
    // A load that fails because of a damaged byte in the last block, and its continuation with the repaired
    // file.
    let mut damaged = whole.clone();
    let at = damaged.len() - 5_000;
    damaged[at] ^= 1;
    fs::write(&dump, &damaged).expect("a folder");
    begin_load(Path::new(&dump));
    let stopped = ringkv(&cluster, &["load", &dump, "--namespace", "7", "--resume"]);
    assert!(stopped.code == Some(3) && stopped.error.contains("checksum"), "{}", stopped.error);
    let before = ringkv(&cluster, &["scan", "--namespace", "7"]).out.lines().count();
    assert!((100..302).contains(&before), "{before}");
    fs::write(&dump, &whole).expect("a folder");
    let elsewhere = ringkv(&cluster, &["load", &dump, "--namespace", "8", "--resume"]);
    assert!(elsewhere.error.contains("began with --namespace 7"), "{}", elsewhere.error);
    assert_eq!(mode_of(format!("{dump}.progress")), 0o600);
    let progress = fs::read_to_string(format!("{dump}.progress")).expect("the load has saved it");
    let progress: Value = serde_json::from_str(&progress).expect("JSON");
    assert!(progress["destination"]["cluster"]["ids"][0].is_u64(), "it names the cluster: {progress}");
    let resumed = ringkv(&cluster, &["load", &dump, "--namespace", "7", "--resume", "--output", "json"]);
    assert_eq!(resumed.code, Some(0), "{}", resumed.error);
    let loaded = resumed.json()["loaded"].as_u64().expect("a number");
    assert!(loaded < 200, "only the rest: {loaded}");
    let after = ringkv(&cluster, &["scan", "key", "--namespace", "7"]).out.lines().count();
    assert_eq!(after, 300);
    let done = ringkv(&cluster, &["load", &dump, "--resume"]);
    assert_eq!(done.code, Some(3), "it is done");
    assert!(done.error.contains("without --resume"), "{}", done.error);
}

#[test]
fn dry_run_checks_and_describes_a_file_without_a_cluster() {
    let folder = scratch();
    let path = folder.path().join("dump").to_str().expect("UTF-8").to_owned();
    let cluster = Cluster::start(Settings { one_shard: true, ..Settings::single(1) });
    for set in [&["set", "a", "1"][..], &["set", "b", "1"], &["set", "a", "1", "--namespace", "3"]] {
        expect(&cluster, set, 0, "OK\n");
    }
    assert_eq!(ringkv(&cluster, &["dump", &path, "--all"]).code, Some(0));
    let address = cluster.node(1).binary.to_string();
    drop(cluster);
    let dry_run = |arguments: &[&str], input: &[u8]| {
        Said::fed(
            &mut command([&["load", "--dry-run", "--endpoints", address.as_str()][..], arguments].concat()),
            input,
        )
    };
    let text = dry_run(&[&path], b"").out;
    let rest = format!(
        " UTC\ncluster: {address}\nnamespace 0: 2 keys\nnamespace 3: 1 keys\nthe file is intact: 3 keys to load\n"
    );
    assert!(text.starts_with("time: 2") && text.ends_with(&rest), "{text}");
    let dump = fs::read(&path).expect("a dump");
    let piped = dry_run(&["--key", "b", "--output", "json"], &dump).json();
    assert_eq!(piped["databases"], serde_json::json!([{ "namespace": 0, "one_shard": false, "keys": 1 }]));
    assert!(piped["unselected"] == 2 && piped["cluster"]["identity"]["ids"][0].is_u64(), "{piped}");
    let cut = dry_run(&[], &dump[..dump.len() - 1]);
    assert!(cut.code == Some(3) && cut.bytes.is_empty() && cut.error.contains("truncated"), "{}", cut.error);

    // The databases 0 and 17 each have a key `k`.
    let snapshot = b"REDIS0004\xfa\x05ctime\x0260\0\x01k\x01a\xfe\x11\0\x01k\x01b\xff";
    let whole = dry_run(&["--rdb"], snapshot);
    assert!(whole.code == Some(1) && whole.error.contains("database 17"), "{}", whole.error);
    let selected = dry_run(&["--rdb", "--from-namespace", "0"], snapshot);
    let expected = "time: 1970-01-01 00:01:00 UTC\ncluster: unknown\nRedis database 0: 1 keys\n\
                    the file is intact: 1 keys to load, 1 key not selected\n";
    assert_eq!((selected.code, selected.out.as_str()), (Some(0), expected), "{}", selected.error);
}

#[test]
fn a_dump_goes_through_pipes_and_replaces_no_device() {
    let folder = scratch();
    let cluster = Cluster::start(Settings { nodes: 1, engine: "memory", ..Settings::default() });
    for key in ["a", "b", "c"] {
        expect(&cluster, &["set", key, "1"], 0, "OK\n");
    }
    let shell = |line: &str| {
        let mut bash = Command::new("bash");
        bash.args(["-ec", &line.replace("ringkv", &format!("{RINGKV:?}"))]).current_dir(folder.path());
        bash.env("RINGKV_ENDPOINTS", cluster.endpoints().join(","));
        Said::fed(&mut bash, b"").exits(0)
    };
    assert!(shell("ringkv dump >(gzip > a.gz); wait $!").error.contains("3 keys dumped"));
    assert_eq!(
        shell("ringkv load <(gunzip < a.gz) --namespace 4").out,
        "3 keys loaded, 0 expired keys skipped\n"
    );
    let before = fs::symlink_metadata("/dev/stdout").expect("it exists").file_type();
    shell("ringkv dump --force /dev/stdout > b; ringkv dump /dev/stdout > c; ringkv dump --force /dev/null");
    assert_eq!(fs::symlink_metadata("/dev/stdout").expect("it exists").file_type(), before);
    assert!(!fs::metadata("/dev/null").expect("it exists").is_file());
    shell(
        "ringkv load b --namespace 5 --merge; ringkv load /dev/stdin --namespace 6 --merge < c; ringkv init /dev/stdout | grep -q node",
    );
    for namespace in ["4", "5", "6"] {
        assert_eq!(ringkv(&cluster, &["scan", "--namespace", namespace]).out.lines().count(), 3);
    }
    let left = fs::read_dir(folder.path()).expect("a folder").count();
    assert_eq!(left, 3, "no partial files and no progress are left");
}

#[test]
fn commands_at_the_head_of_a_pipe_end_quietly() {
    let cluster = Cluster::start(Settings { nodes: 1, engine: "memory", ..Settings::default() });
    for number in 0..10 {
        expect(&cluster, &["set", &format!("key{number}"), &"v".repeat(100_000)], 0, "OK\n");
    }
    for line in [
        "status | head -1",
        "scan --values | head -1",
        "dump | head -c 1",
        "watch-status --interval 1 | head -1",
    ] {
        let script = format!("{RINGKV:?} {line}");
        let mut bash = Command::new("bash");
        bash.args(["-c", &script]).env("RINGKV_ENDPOINTS", cluster.endpoints().join(","));
        let said = Said::fed(&mut bash, b"");
        assert!(
            said.code == Some(0) && said.error.is_empty() && !said.bytes.is_empty(),
            "{line}: {}",
            said.error
        );
    }
}

/// Runs a command that needs no cluster, in `dir`, with `dir/home` as the home directory. Returns its exit code and all its text.
fn at_home(dir: &Path, line: &str) -> (Option<i32>, String) {
    Said::run(Command::new(RINGKV).args(line.split(' ')).current_dir(dir).env("HOME", dir.join("home")))
        .outcome()
}

#[test]
fn a_tilde_in_an_option_means_the_home_directory() {
    let folder = scratch();
    let dir = folder.path();
    fs::create_dir(dir.join("home")).expect("it is writable");
    for line in ["init --out=~/shop --node 1=127.0.0.1", "init ~/one.toml"] {
        let (code, text) = at_home(dir, line);
        assert_eq!(code, Some(0), "{text}");
    }
    assert!(dir.join("home/shop/node-1").is_dir() && !dir.join("~").exists());
    assert!(dir.join("home/one.toml").is_file());
}

#[test]
fn doctor_refuses_the_data_of_another_cluster() {
    let mut cluster = Cluster::start(Settings::single(1));
    cluster.kill_all();
    let config = cluster.node(1).config_path();
    let doctor = || at_home(config.parent().expect("its directory"), "doctor --config ringkv.toml");
    assert!(!doctor().1.contains("was created with"));
    let text = fs::read_to_string(&config).expect("the harness has written it");
    fs::write(&config, text.replace("id = \"tested\"", "id = \"other\"")).expect("it is writable");
    let (code, text) = doctor();
    assert!(code == Some(1) && text.contains("was created with cluster.id = tested"), "{text}");
}

#[test]
fn another_port_of_a_node_fails_at_once() {
    let cluster = Cluster::start(Settings { nodes: 1, one_shard: true, ..Settings::default() });
    let node = cluster.node(1);
    let of_redis = format!("this is a Redis port; use the port {}", node.binary.port());
    let ports = [node.resp_one_shard, node.resp, node.resp_cluster].map(|it| (it, &of_redis[..]));
    for (address, advice) in
        ports.into_iter().chain([(node.http, "HTTP port"), (node.peer, "`listen.binary`")])
    {
        for line in ["get k", "status"] {
            let begun = std::time::Instant::now();
            let said = cluster.run(3, &format!("{line} --timeout 60 --endpoints {address}"));
            assert!(
                said.error.contains(advice) && begun.elapsed() < Duration::from_secs(30),
                "{}",
                said.error
            );
        }
    }
    assert_eq!(cluster.run(0, &format!("set k v --endpoints {},{}", node.resp, node.binary)).error, "");
}
