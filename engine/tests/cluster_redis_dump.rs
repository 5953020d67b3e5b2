//! Collections, one-shard databases and scripts in dumps, imports of Redis snapshots, recoveries, and over HTTP.

use std::collections::BTreeMap;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bytes::BytesMut;
use net::resp::{Value, Version, encode};
use serde_json::json;

use crate::client::{Checked, Http};
use crate::cluster_dump::begin_load;
use crate::harness::{
    Cluster, Redis, SOON, Said, Settings, cut_at, files_below, flip_byte, keys_of, scratch, until,
};

/// An expiry time in 2096.
const LATER: &str = "4000000000000";
/// The harness separates arguments by spaces, so these have tabs.
const LIBRARY: &str = "#!lua\tname=shop\nredis.register_function('answer',function()\treturn\t42\tend)";
const SCRIPT: &str = "return\t7";

fn start(nodes: u64, value_bytes_max: u64) -> Cluster {
    let settings = Settings { request_timeout_ms: 15_000, shards: 2, one_shard: true, ..Settings::steady() };
    Cluster::start(Settings { nodes, value_bytes_max, ..settings })
}

/// Runs `ringkv`, checks its exit code, and returns all that it wrote.
#[track_caller]
fn ringkv(cluster: &Cluster, code: i32, arguments: &[&str]) -> String {
    ringkv_with(cluster, &[], code, arguments)
}

#[track_caller]
fn ringkv_with(cluster: &Cluster, variables: &[(&str, &str)], code: i32, arguments: &[&str]) -> String {
    Said::run(cluster.command(arguments).envs(variables.iter().copied())).exits(code).all()
}

#[track_caller]
fn has(said: &str, words: &str) {
    assert!(said.contains(words), "`{words}` is missing in: {said}");
}

#[track_caller]
fn run(client: &mut Redis, commands: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<Value> {
    let replies = client.ask_each(commands);
    assert!(!replies.iter().any(|reply| matches!(reply, Value::Error(_))), "{replies:?}");
    replies
}

/// Adds `hundreds` times 100 elements to a key; `#` in the element stands for its number.
fn grow(client: &mut Redis, start: &str, element: &str, hundreds: usize) {
    let command = |hundred: usize| {
        let elements = (0..100).map(|number| element.replace('#', &(100 * hundred + number).to_string()));
        format!("{start} {}", elements.collect::<Vec<_>>().join(" "))
    };
    run(client, (0..hundreds).map(command));
}

/// Writes eight keys: a string, and small collections of all types.
fn fill_small(client: &mut Redis) {
    let stream = ["XADD x 1-1 a b", "XADD x 2-1 c d e f", "XADD x 3-1 g h", "XGROUP CREATE x workers 0"];
    run(client, stream.into_iter().chain(["XREADGROUP GROUP workers ada COUNT 2 STREAMS x >", "XDEL x 1-1"]));
    run(client, ["HSET h b 1 a 2", "RPUSH l c a b a", "SADD s 3 1 2", "ZADD z 0.1 a -inf b 7 c"]);
    run(client, [format!("SET text hello PXAT {LATER}"), format!("PEXPIREAT h {LATER}")]);
    run(client, ["XGROUP CREATE empty g $ MKSTREAM", "PFADD visitors a b c"]);
}

/// Writes five collections of several pieces. The list is longer than two blocks of a dump.
fn fill_large(client: &mut Redis) {
    let long = "v".repeat(100);
    grow(client, "RPUSH list", &format!("#{}", long.repeat(10)), 25);
    grow(client, "HSET hash", &format!("field# {long}"), 30);
    grow(client, "SADD set", "member#", 15);
    grow(client, "ZADD zset", "#.5 member#", 15);
    run(client, (1..=1100).map(|number| format!("XADD stream {number}-0 field {long}")));
    run(client, ["XGROUP CREATE stream g 0", "XREADGROUP GROUP g ada COUNT 1050 STREAMS stream >"]);
    run(client, [format!("PEXPIREAT hash {LATER}")]);
}

/// Returns all that clients can read of a database, by key.
fn contents(client: &mut Redis) -> BTreeMap<String, Vec<Value>> {
    let mut all = BTreeMap::new();
    for key in keys_of(&client.ask("KEYS *")) {
        let Value::Simple(kind) = client.ask(&format!("TYPE {key}")) else { panic!("a type") };
        let reads: &[&str] = match &kind[..] {
            "string" => &["GET @"],
            "hash" => &["HGETALL @"],
            "set" => &["SMEMBERS @"],
            "zset" => &["ZRANGE @ 0 -1 WITHSCORES"],
            "list" => &["LRANGE @ 0 999", "LRANGE @ 1000 1999", "LRANGE @ 2000 -1"],
            _ => &["XRANGE @ - +", "XINFO GROUPS @"],
        };
        let mut read =
            run(client, reads.iter().chain(&["PEXPIRETIME @"]).map(|read| read.replace('@', &key)));
        if let ("hash" | "set", Value::Array(elements)) = (&kind[..], &mut read[0]) {
            let pairs = elements.chunks(if kind == "hash" { 2 } else { 1 });
            *elements = pairs.map(|pair| Value::Array(pair.to_vec())).collect();
            elements.sort_by_cached_key(encoded);
        }
        all.insert(key, read);
    }
    all
}

fn encoded(value: &Value) -> BytesMut {
    let mut bytes = BytesMut::new();
    encode(value, Version::Resp2, &mut bytes);
    bytes
}

#[track_caller]
fn assert_contents(client: &mut Redis, expected: &BTreeMap<String, Vec<Value>>) {
    let found = contents(client);
    assert_eq!(found.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>());
    for (key, value) in expected {
        assert!(found[key] == *value, "{key} differs: {:.2000}", format!("{:?}", found[key]));
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[test]
fn all_types_and_scripts_survive_a_dump_and_an_interrupted_load() {
    let (folder, source) = (scratch(), start(3, 1 << 20));
    let (all, one) = (folder.path().join("all"), folder.path().join("one"));
    let open = |cluster: &Cluster| {
        let node = cluster.node(1);
        [
            Redis::when_serving(node.resp, 0),
            Redis::when_serving(node.resp_one_shard, 0),
            Redis::when_serving(node.resp_one_shard, 9),
        ]
    };
    let mut databases = open(&source);
    databases.iter_mut().for_each(fill_small);
    fill_large(&mut databases[2]);
    grow(&mut databases[0], "RPUSH sharded{", &"#".repeat(100), 10);
    let loaded =
        run(&mut databases[1], [format!("SCRIPT LOAD {SCRIPT}"), format!("FUNCTION LOAD {LIBRARY}")]);
    let Value::Bulk(sha) = &loaded[0] else { panic!("{loaded:?}") };
    let expected = databases.each_mut().map(contents);
    let said = ringkv(&source, 0, &["dump", text(&all)]);
    ["30 keys dumped", ", 1 script dumped, 1 library dumped"].iter().for_each(|words| has(&said, words));
    has(&ringkv(&source, 0, &["dump", text(&one), "--one-shard", "--namespace", "9"]), "13 keys dumped");
    drop(source);

    // The pieces of the dump exceed the requests of this cluster.
    let target = start(1, 600 << 10);
    let mut databases = open(&target);
    run(&mut databases[2], ["SET list before", "RPUSH l before"]);
    let dump = fs::read(&all).expect("a dump");
    let late = dump.windows(8).position(|bytes| bytes == b"\n2400vvv").expect("it has the list") as u64;
    flip_byte(&all, late, 0xff);
    has(&ringkv(&target, 3, &["load", text(&all)]), "nothing was written");
    assert_eq!(keys_of(&databases[0].ask("KEYS *")), [].into());
    begin_load(&all);
    has(&ringkv(&target, 3, &["load", text(&all), "--resume"]), "checksum");
    assert_eq!(databases[2].ask("GET list"), Value::bulk("before"), "no client sees half a list");
    assert_eq!(keys_of(&databases[2].ask("KEYS *ringkv*")), [].into());
    flip_byte(&all, late, 0xff);
    ringkv(&target, 0, &["load", text(&all), "--resume"]);
    databases.iter_mut().zip(&expected).for_each(|(client, expected)| assert_contents(client, expected));
    let calls = ["FCALL answer 0".to_owned(), format!("EVALSHA {} 0", String::from_utf8_lossy(sha))];
    assert_eq!(run(&mut databases[1], calls), [Value::Integer(42), Value::Integer(7)]);

    has(&ringkv(&target, 2, &["load", text(&one), "--namespace", "16"]), "there is no Redis database 16");
    has(&ringkv(&target, 0, &["load", text(&one), "--sharded"]), "13 keys loaded");
    assert_contents(&mut Redis::when_serving(target.node(1).resp, 9), &expected[2]);
    has(&ringkv(&target, 3, &["load", "--rdb", text(&one)]), "without --rdb");
}

#[test]
fn load_selects_a_database_a_prefix_or_keys() {
    let (folder, cluster) = (scratch(), start(1, 1 << 20));
    let (path, node) = (folder.path().join("dump"), cluster.node(1));
    let mut databases = [
        Redis::when_serving(node.resp, 0),
        Redis::when_serving(node.resp, 3),
        Redis::when_serving(node.resp_one_shard, 0),
    ];
    for client in &mut databases {
        run(client, ["SET user:1 a", "RPUSH user:2 a", "RPUSH other a", "SET others a"]);
    }
    run(&mut databases[0], [format!("FUNCTION LOAD {LIBRARY}")]);
    ringkv(&cluster, 0, &["dump", text(&path), "--all"]);
    run(&mut databases[0], ["FUNCTION FLUSH"]);
    let load = |code: i32, options: &str| {
        ringkv(&cluster, code, &Vec::from_iter(["load", text(&path)].into_iter().chain(options.split(' '))))
    };
    let cases = [
        ("--from-namespace 0 --prefix user:", ["user:1 user:2", "", ""]),
        ("--from-one-shard --key other --key user:1", ["", "", "other user:1"]),
        ("--from-namespace 3 --prefix other --key user:2 --namespace 0", ["other others user:2", "", ""]),
        ("--key other", ["other"; 3]),
    ];
    for (options, expected) in cases {
        for client in &mut databases {
            run(client, ["FLUSHDB"]);
        }
        let loaded: usize = expected.iter().map(|keys| keys.split_whitespace().count()).sum();
        let summary =
            format!("{loaded} keys loaded, 0 expired keys skipped, {} keys not selected\n", 12 - loaded);
        assert_eq!(load(0, options), summary);
        let found =
            databases.each_mut().map(|client| Vec::from_iter(keys_of(&client.ask("KEYS *"))).join(" "));
        assert_eq!(found, expected, "{options}");
    }
    assert_eq!(databases[0].ask("FUNCTION LIST"), Value::Array(Vec::new()));
    has(&load(1, "--from-namespace 3 --from-one-shard"), "no key is selected");

    let last = fs::metadata(&path).expect("a dump").len() - 1;
    flip_byte(&path, last, 0xff);
    begin_load(&path);
    has(&load(3, "--resume --prefix user:"), "checksum");
    flip_byte(&path, last, 0xff);
    has(&load(3, "--resume --prefix other"), "began with --prefix \"user:\"");
    load(0, "--resume --prefix user:");
}

#[test]
fn load_keeps_existing_keys_of_all_sizes() {
    let (folder, cluster) = (scratch(), start(1, 1 << 20));
    let path = folder.path().join("dump");
    let mut databases =
        [cluster.node(1).resp, cluster.node(1).resp_one_shard].map(|address| Redis::when_serving(address, 0));
    for client in &mut databases {
        for name in ["kept", "lost"] {
            run(client, [format!("SET {name}:text a"), format!("SET {name}:lease a PXAT {LATER}")]);
            run(client, [format!("RPUSH {name}:small a")]);
            grow(client, &format!("RPUSH {name}:large"), &"v".repeat(1000), 4);
            run(client, [format!("PEXPIREAT {name}:large {LATER}")]);
        }
    }
    ringkv(&cluster, 0, &["dump", text(&path), "--all"]);
    let expected = databases.each_mut().map(|client| {
        let names = ["text", "lease", "small", "large"];
        run(client, names.map(|name| format!("SET kept:{name} newer")));
        let expected = contents(client);
        run(client, names.map(|name| format!("DEL lost:{name}")));
        expected
    });
    let said = ringkv(&cluster, 0, &["load", text(&path), "--keep-existing"]);
    assert_eq!(said, "8 keys loaded, 0 expired keys skipped, 8 existing keys kept\n");
    databases.iter_mut().zip(&expected).for_each(|(client, expected)| assert_contents(client, expected));
}

/// A Redis server on this machine.
struct RedisServer(Child, SocketAddr);

impl RedisServer {
    fn start(folder: &Path) -> RedisServer {
        let address = TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr()).expect("a free port");
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--save", "", "--databases", "20", "--dir", text(folder)]);
        command.args(["--port", &address.port().to_string()]).stdout(Stdio::null());
        RedisServer(command.spawn().expect("redis-server is installed"), address)
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn a_snapshot_of_redis_is_imported_whole_or_not_at_all() {
    let folder = scratch();
    let (redis, path) = (RedisServer::start(folder.path()), folder.path().join("dump.rdb"));
    let (file, mut sources) =
        (text(&path), [Redis::when_serving(redis.1, 0), Redis::when_serving(redis.1, 9)]);
    sources.iter_mut().for_each(fill_small);
    fill_large(&mut sources[1]);
    let expected = sources.each_mut().map(contents);
    run(&mut sources[0], [&format!("FUNCTION LOAD {LIBRARY}"), "SET brief x PX 300", "SAVE"]);
    let cluster = start(1, 600 << 10);
    let mut targets = [0, 9].map(|database| Redis::when_serving(cluster.node(1).resp_one_shard, database));
    until("the key to expire", SOON, || {
        (sources[0].ask("GET brief") == Value::Null).then_some(()).ok_or_else(String::new)
    });
    let (whole, other) = (fs::read(&path).expect("a snapshot"), folder.path().join("other.rdb"));

    has(&ringkv(&cluster, 3, &["load", file]), "ringkv load --rdb FILE");
    has(&ringkv(&cluster, 3, &["load", "--rdb", text(folder.path())]), "is a directory");
    fs::write(&other, &whole[..whole.len() - 20]).expect("a folder");
    has(&ringkv(&cluster, 3, &["load", "--rdb", text(&other)]), "end too early");
    fs::write(&other, &whole).expect("a folder");
    flip_byte(&other, whole.len() as u64 - 1, 0xff);
    has(&ringkv(&cluster, 3, &["load", "--rdb", text(&other)]), "the checksum is wrong");
    fs::write(&other, &whole).expect("a folder");
    grow(&mut sources[0], "RPUSH huge", &"#".repeat(100), 20);
    run(
        &mut sources[0],
        [&format!("RPUSH huge {}", "x".repeat(700_000)), "SELECT 17", "SET far away", "SAVE"],
    );
    let listed = ringkv(&cluster, 1, &["load", "--rdb", file]);
    for words in ["the key \"huge\" of database 0", "database 17", "nothing was written"] {
        has(&listed, words);
    }
    for target in &mut targets {
        assert_eq!(run(target, ["DBSIZE", "FUNCTION LIST"]), [Value::Integer(0), Value::Array(Vec::new())]);
    }

    let said = ringkv(&cluster, 0, &["load", "--rdb", file, "--skip-unsupported"]);
    has(&said, "21 keys loaded, 0 expired keys skipped, 1 library loaded, 2 parts left out");
    targets.iter_mut().zip(&expected).for_each(|(client, expected)| assert_contents(client, expected));
    assert_eq!(targets[0].ask("FCALL answer 0"), Value::Integer(42));
    has(&ringkv(&cluster, 0, &["load", "--rdb", text(&other), "--sharded"]), "21 keys loaded, 1 expired");
    assert_contents(&mut Redis::when_serving(cluster.node(1).resp, 9), &expected[1]);
}

#[test]
fn a_long_field_with_the_longest_value_and_a_longer_bitmap_are_imported_and_loaded() {
    let folder = scratch();
    let (redis, snapshot) = (RedisServer::start(folder.path()), folder.path().join("dump.rdb"));
    let (field, value) = ("f".repeat(2 << 10), "v".repeat(600 << 10));
    run(
        &mut Redis::when_serving(redis.1, 0),
        [&format!("HSET k {field} {value}"), "SETBIT b 77 1", "SETBIT b 99999999 1", "SAVE"],
    );
    let (cluster, dump) = (start(1, 600 << 10), folder.path().join("all.dump"));
    let mut target = Redis::when_serving(cluster.node(1).resp_one_shard, 0);
    ringkv(&cluster, 0, &["load", "--rdb", text(&snapshot)]);
    ringkv(&cluster, 0, &["dump", text(&dump), "--all"]);
    assert_eq!(target.ask("DEL k b"), Value::Integer(2));
    ringkv(&cluster, 0, &["load", text(&dump)]);
    assert_eq!(
        run(&mut target, ["BITPOS b 1", "BITPOS b 1 10", "BITCOUNT b"]),
        [77, 99_999_999, 2].map(Value::Integer)
    );
    assert_eq!(target.ask(&format!("HSTRLEN k {field}")), Value::Integer(600 << 10));
}

#[test]
fn a_recovery_keeps_all_spaces_and_marks_an_incomplete_collection() {
    let mut cluster = start(1, 1 << 20);
    let (address, config) = (cluster.node(1).resp_one_shard, cluster.node(1).config_path());
    let recover = ["recover", "--yes", "--config", text(&config)];
    let mut databases = [0, 5, 9].map(|database| Redis::when_serving(address, database));
    databases.iter_mut().for_each(fill_small);
    run(&mut databases[0], [format!("FUNCTION LOAD {LIBRARY}")]);
    let expected = databases.each_mut().map(contents);
    // Database 5 moves to a new shard.
    cut_at(&cluster, 5 * 1024);
    // The elements must not be compressed to less than the other keys.
    let scattered = |number: u64| format!("{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let push = |from: u64| {
        format!("RPUSH queue {}", (from..from + 1000).map(scattered).collect::<Vec<_>>().join(" "))
    };
    run(&mut databases[2], (0..30).map(|thousand| push(1000 * thousand)));
    // After a recovery, the logs do not have the data any more.
    cluster.kill_all();
    fs::write(cluster.node(1).data_dir().join("IDENTITY"), "damaged").expect("a file");
    assert!(!ringkv(&cluster, 0, &recover).contains("is lost"));
    cluster.start_until_led();
    ringkv(&cluster, 0, &[&recover[..], &["--delete-former"]].concat());
    // The replay of this entry reads all rows.
    assert_eq!(Redis::when_serving(address, 9).ask("LREM queue 0 absent"), Value::Integer(0));
    cluster.kill_all();
    let tables = files_below(&cluster.node(1).data_dir()).into_iter();
    let tables =
        tables.filter(|(path, _)| path.extension().is_some_and(|found| found == "sst" || found == "blob"));
    let largest = tables.map(|(path, about)| (about.len(), path)).max();
    let (bytes, table) = largest.expect("there are tables");
    flip_byte(&table, bytes / 2, 0xff);

    has(&ringkv(&cluster, 1, &recover), "the value of \"queue\" in one-shard database 9 is lost");
    cluster.start_until_led();
    assert!(format!("{:?}", Redis::when_serving(address, 9).ask("RPUSH queue next")).contains("is lost"));
    assert_eq!(Redis::when_serving(address, 9).ask("DEL queue"), Value::Integer(1));
    for (database, expected) in [0, 5, 9].into_iter().zip(&expected) {
        assert_contents(&mut Redis::when_serving(address, database), expected);
    }
    assert_eq!(Redis::when_serving(address, 0).ask("FCALL answer 0"), Value::Integer(42));
}

#[test]
fn http_and_the_command_line_know_collections_and_one_shard_databases() {
    let cluster = start(3, 1 << 20);
    let node = cluster.node(2);
    let mut http = Http::connect(node.http, SOON);
    let mut checked = Checked::new(&http.get("/openapi.json").json());
    for (address, is_one_shard) in [(node.resp, false), (node.resp_one_shard, true)] {
        let mut redis = Redis::when_serving(address, 9);
        run(&mut redis, ["RPUSH list a", "HSET hash a b", "SADD set a"]);
        run(&mut redis, (0..40).map(|number| format!("SET {{tag}}{number} v{number}")));
        let mut ask = |method: &str, target: &str, condition: &[(&str, &str)]| {
            let target = format!("{target}namespace=9&one_shard={is_one_shard}");
            checked.request(&mut http, method, &target, condition, if method == "PUT" { b"new" } else { b"" })
        };
        let (mut items, mut cursor) = (BTreeMap::new(), String::new());
        loop {
            let page = ask("GET", &format!("/v1/scan?limit=7&{cursor}"), &[]).json();
            let found = page["items"].as_array().expect("items");
            assert!(
                found.len() <= 7
                    && found.iter().all(|it| items.insert(it["key"].to_string(), it.clone()).is_none())
            );
            let Some(next) = page["cursor"].as_str() else { break };
            cursor = format!("cursor={next}&");
        }
        assert_eq!((items.len(), &items["\"{tag}7\""]["value"]), (43, &json!("v7")));
        assert!(items["\"list\""]["type"] == "list" && items["\"list\""].get("value").is_none());

        let refused = ask("GET", "/get?key=list&", &[]);
        assert_eq!((refused.status, &refused.json()["error"]), (409, &json!("wrong_type")));
        assert_eq!(ask("PUT", "/v1/kv/list?", &[("if-none-match", "*")]).status, 412);
        assert_eq!(ask("PUT", "/v1/kv/absent?", &[("if-match", "\"0\"")]).status, 412);
        let stored = ask("PUT", "/v1/kv/list?ttl=500&", &[("if-match", "*")]);
        let tag = stored.header("etag").expect("it was stored");
        assert_eq!(ask("GET", "/v1/kv/list?", &[("if-none-match", tag)]).status, 304);
        assert!(
            matches!(&run(&mut redis, ["GET list", "TTL list"])[..], [new, Value::Integer(1..)] if *new == Value::bulk("new"))
        );
        assert_eq!(ask("DELETE", "/v1/kv/list?", &[("if-match", tag)]).status, 204);
        assert_eq!([(); 2].map(|()| ask("DELETE", "/v1/kv/set?", &[]).status), [204, 404]);

        let space = ["--namespace", "9", "--one-shard"];
        let cli = |code, arguments: &[&str]| {
            ringkv(&cluster, code, &[arguments, &space[..2 + usize::from(is_one_shard)]].concat())
        };
        let listed = cli(0, &["scan", "--values"]);
        assert!(
            listed.lines().count() == 41
                && listed.contains("hash\t(hash)\n")
                && listed.contains("{tag}7\tv7\n"),
            "{listed}"
        );
        has(&cli(0, &["scan", "hash", "--output", "json"]), "\"type\":\"hash\"");
        has(&cli(3, &["get", "hash"]), "holds a Redis collection");
        cli(0, &["set", "hash", "5"]);
        assert_eq!([cli(0, &["incr", "hash"]), cli(0, &["get", "hash"])], ["6\n", "6\n"]);
        assert_eq!(redis.ask("GET hash"), Value::bulk("6"));
        cli(0, &["del", "hash"]);
        cli(1, &["get", "hash"]);
    }
}

#[test]
fn load_merges_databases_only_with_consent() {
    let (folder, cluster) = (scratch(), start(1, 1 << 20));
    let [snapshot, dump] = ["dump.rdb", "dump"].map(|name| folder.path().join(name));
    let [snapshot, dump] = [text(&snapshot), text(&dump)];
    let [mut sharded, mut one_shard] =
        [cluster.node(1).resp, cluster.node(1).resp_one_shard].map(|address| Redis::when_serving(address, 0));

    // The databases 0 and 9 each have a key `k`.
    fs::write(snapshot, b"REDIS0004\0\x01k\x01a\xfe\x09\0\x01k\x01b\xff").expect("a folder");
    has(&ringkv(&cluster, 1, &["load", "--rdb", snapshot, "--namespace", "0"]), "merge the databases 0, 9");
    assert_eq!(one_shard.ask("DBSIZE"), Value::Integer(0));
    ringkv(&cluster, 0, &["load", "--rdb", snapshot, "--namespace", "0", "--merge"]);

    run(&mut sharded, ["SET k dumped"]);
    has(&ringkv(&cluster, 0, &["dump", dump]), "2 keys dumped");
    run(&mut sharded, ["SET k later"]);
    has(&ringkv(&cluster, 2, &["load", dump, "--namespace", "20"]), "there is no Redis database 20");
    assert_eq!(ringkv(&cluster, 0, &["scan", "--namespace", "20"]), "");
    for option in ["--sharded", "--one-shard"] {
        has(&ringkv(&cluster, 1, &["load", dump, option]), "would both go into");
    }
    assert_eq!([sharded.ask("GET k"), one_shard.ask("GET k")], ["later", "b"].map(Value::bulk));
    has(&ringkv(&cluster, 0, &["load", dump, "--sharded", "--merge"]), "2 keys loaded");
}

#[test]
fn dump_has_all_databases_unless_one_is_named() {
    let (folder, cluster) = (scratch(), start(1, 1 << 20));
    let (dump, node) = (folder.path().join("dump"), cluster.node(1));
    run(
        &mut Redis::when_serving(node.resp_one_shard, 0),
        (0..1000).map(|number| format!("SET key{number} v")),
    );
    run(&mut Redis::when_serving(node.resp_one_shard, 9), ["MSET a 1 b 2"]);
    run(&mut Redis::when_serving(node.resp, 3), ["SET a 1"]);
    for (options, keys) in [
        ("", 1003),
        ("--all", 1003),
        ("--shard-by-shard", 1003),
        ("--one-shard", 1002),
        ("--one-shard --namespace 9", 2),
        ("--namespace 3", 1),
        ("--namespace 0", 0),
    ] {
        let line =
            Vec::from_iter(["dump", text(&dump), "--force"].into_iter().chain(options.split_whitespace()));
        let said = ringkv(&cluster, 0, &line);
        assert!(said.starts_with(&format!("{keys} keys dumped")), "{options}: {said}");
    }
}

#[test]
fn load_replaces_another_library_only_if_it_puts_everything_back() {
    let (folder, cluster) = (scratch(), start(1, 1 << 20));
    let (dump, mut redis) = (folder.path().join("dump"), Redis::when_serving(cluster.node(1).resp, 0));
    run(&mut redis, [format!("FUNCTION LOAD {LIBRARY}")]);
    ringkv(&cluster, 0, &["dump", text(&dump)]);
    has(&ringkv(&cluster, 0, &["load", text(&dump), "--namespace", "5"]), "1 library loaded");
    for (options, code, answer) in [
        ("--keep-existing", 0, 43),
        ("--namespace 5", 1, 43),
        ("--namespace 5 --replace-libraries", 0, 42),
        ("", 0, 42),
    ] {
        run(&mut redis, [format!("FUNCTION LOAD REPLACE {}", LIBRARY.replace("42", "43"))]);
        ringkv(
            &cluster,
            code,
            &Vec::from_iter(["load", text(&dump)].into_iter().chain(options.split_whitespace())),
        );
        assert_eq!(redis.ask("FCALL answer 0"), Value::Integer(answer), "{options}");
    }
}

#[test]
fn a_new_load_drops_the_progress_of_an_earlier_one() {
    let (folder, cluster) = (scratch(), start(1, 1 << 20));
    let [dump, progress] = ["dump", "dump.progress"].map(|name| folder.path().join(name));
    ringkv(&cluster, 0, &["dump", text(&dump)]);
    // The first block is damaged, so the load saves no progress of its own.
    flip_byte(&dump, 30, 0xff);
    fs::write(&progress, "{}").expect("a folder");
    has(&ringkv(&cluster, 3, &["load", text(&dump)]), "checksum");
    assert!(!progress.exists());
}

#[test]
fn scan_of_a_one_shard_database_needs_only_the_keys_of_its_prefix() {
    let cluster = start(1, 1 << 20);
    let mut redis = Redis::when_serving(cluster.node(1).resp_one_shard, 0);
    run(&mut redis, ["MSET app:a 1 other 2", "ACL SETUSER app on >secret ~app:* +@all"]);
    let app = [("RINGKV_USER", "app"), ("RINGKV_PASSWORD", "secret")];
    assert_eq!(ringkv_with(&cluster, &app, 0, &["scan", "app:", "--one-shard", "--values"]), "app:a\t1\n");
    has(&ringkv_with(&cluster, &app, 3, &["scan", "--one-shard", "--values"]), "access all keys");
}

#[test]
fn fields_keep_their_expiry_unless_the_dump_leaves_it_out() {
    let (folder, cluster) = (scratch(), start(1, 1 << 20));
    let mut redis = Redis::when_serving(cluster.node(1).resp, 0);
    let times = |times: [i64; 2]| Value::Array(times.map(Value::Integer).into());
    for (options, expected) in [(&[][..], 4_102_444_800), (&["--without-expiry"], -1)] {
        run(&mut redis, ["DEL h", "HSETEX h EXAT 4102444800 FIELDS 1 a 1", "HSET h b 2"]);
        let dump = folder.path().join(expected.to_string());
        ringkv(&cluster, 0, &[&["dump", text(&dump)], options].concat());
        run(&mut redis, ["DEL h"]);
        ringkv(&cluster, 0, &["load", text(&dump)]);
        assert_eq!(redis.ask("HEXPIRETIME h FIELDS 2 a b"), times([expected, -1]));
    }
}
