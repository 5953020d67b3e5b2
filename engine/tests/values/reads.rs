//! Reads of values need no other thread, and a restart reads only the end of the log.

use std::fs;

use net::resp::Value;

use super::data::{
    VALUE_BYTES, alone, crash, inodes, pipeline, reopen, resume, start, stop, value_file_bytes, wait_for,
};
use crate::client::Http;
use crate::harness::{MIB, Node, Redis, SOON, Settings, noise};

/// Returns the number that follows `field` in a file of /proc.
fn number_in(path: &str, field: &str) -> u64 {
    let text = fs::read_to_string(path).expect("the node runs");
    let number = text.lines().find_map(|line| line.strip_prefix(field)?.trim().parse().ok());
    number.unwrap_or_else(|| panic!("{path} has no {field}"))
}

/// Returns the bytes that a node has read from the disk since its start.
fn read_bytes(node: &Node) -> u64 {
    number_in(&format!("/proc/{}/io", node.pid()), "read_bytes:")
}

/// Returns how often the reader threads of a node have gone to sleep.
fn reader_wakeups(node: &Node) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).expect("the node runs").flatten();
    let readers = threads.map(|thread| thread.path().display().to_string()).filter(|thread| {
        fs::read_to_string(format!("{thread}/comm")).is_ok_and(|name| name.starts_with("read-"))
    });
    let counts = readers.map(|thread| number_in(&format!("{thread}/status"), "voluntary_ctxt_switches:"));
    counts.reduce(|sum, count| sum + count).expect("the node has reader threads")
}

#[test]
fn reads_that_miss_the_cache_wake_no_thread() {
    read_without_threads(alone());
}

#[test]
fn reads_from_disk_need_no_thread_without_io_uring() {
    read_without_threads(Settings { io_uring_error: Some(libc::EPERM), ..alone() });
}

fn read_without_threads(settings: Settings) {
    const KEYS: u64 = 2000;
    let (mut cluster, mut data) = start(settings);
    data.put(0..KEYS);
    reopen(&mut cluster);
    // The pointers are in the block cache afterwards.
    data.check();
    let node = cluster.node(1);
    let reads_alone = |name: &str, read: &mut dyn FnMut()| {
        let before = (reader_wakeups(node), read_bytes(node));
        read();
        let (wakeups, bytes) = (reader_wakeups(node) - before.0, read_bytes(node) - before.1);
        assert!(bytes > data.bytes() / 2, "{name} read only {bytes} bytes from the disk");
        // Even one wakeup for each pipeline would be twice as many.
        assert!(wakeups < KEYS / 16, "{name} woke the reader threads {wakeups} times");
    };
    reads_alone("get", &mut || data.check());
    let mut redis = Redis::connect(node.resp);
    let keys: Vec<&[u8]> = data.expected.keys().map(String::as_bytes).collect();
    let values: Vec<Value> = data.expected.values().flatten().cloned().map(Value::Bulk).collect();
    reads_alone("a pipeline of GET", &mut || {
        for (keys, values) in keys.chunks(8).zip(values.chunks(8)) {
            let gets: Vec<_> = keys.iter().map(|key| vec![&b"GET"[..], key]).collect();
            assert!(pipeline(&mut redis, &gets) == values, "a value is wrong");
        }
    });
    reads_alone("MGET", &mut || {
        for (keys, values) in keys.chunks(8).zip(values.chunks(8)) {
            let replies = pipeline(&mut redis, &[[&[&b"MGET"[..]], keys].concat()]);
            assert!(replies == [Value::Array(values.to_vec())], "a value is wrong");
        }
    });
}

#[test]
fn blocks_and_pages_that_are_not_cached_wake_no_thread() {
    const KEYS: u64 = 8000;
    let (mut cluster, _data) = start(Settings { cache_bytes: 128 * MIB, ..alone() });
    let items = Vec::from_iter((0..KEYS).map(|number| (number.to_string(), noise(number + 1, 400))));
    let mut redis = Redis::connect(cluster.node(1).resp);
    for items in items.chunks(500) {
        let writes = items.iter().flat_map(|(key, value)| {
            let (key, value) = (key.as_bytes(), &value[..]);
            [vec![&b"SET"[..], key, value], vec![&b"HSET"[..], b"hash", key, value]]
        });
        pipeline(&mut redis, &Vec::from_iter(writes));
    }
    reopen(&mut cluster);
    let node = cluster.node(1);
    let mut redis = Redis::connect(node.resp);
    for command in ["GET", "HGET hash"] {
        let (before, words) = (reader_wakeups(node), Vec::from_iter(command.split(' ').map(str::as_bytes)));
        for items in items.chunks(8) {
            let reads = Vec::from_iter(items.iter().map(|(key, _)| [&words[..], &[key.as_bytes()]].concat()));
            let values = Vec::from_iter(items.iter().map(|(_, value)| Value::Bulk(value.clone())));
            assert!(pipeline(&mut redis, &reads) == values, "{command} returns a wrong value");
        }
        // Each command needs some hundred blocks or pages.
        let wakeups = reader_wakeups(node) - before;
        assert!(wakeups < KEYS / 64, "{command} woke the reader threads {wakeups} times");
    }
}

#[test]
fn commands_on_headers_read_no_values() {
    const KEYS: u64 = 500;
    const LENGTH: Value = Value::Integer(VALUE_BYTES.cast_signed());
    let (mut cluster, mut data) = start(Settings { one_shard: true, ..alone() });
    let ports = [cluster.node(1).resp, cluster.node(1).addresses().resp_one_shard];
    let keys = Vec::from_iter((0..KEYS).map(|number| format!("{{k}}{number}")));
    for port in ports {
        let mut redis = Redis::connect(port);
        for (key, (_, value)) in keys.iter().zip(data.draw(0..KEYS)) {
            // With an expiry, a scan must look at each key.
            let set = vec![&b"SET"[..], key.as_bytes(), &value, b"EX", b"100000"];
            assert_eq!(pipeline(&mut redis, &[set]), [Value::OK]);
        }
    }
    reopen(&mut cluster);
    for port in ports {
        let mut redis = Redis::connect(port);
        let mut ask = |commands: Vec<String>| {
            let before = read_bytes(cluster.node(1));
            let replies = redis.ask_each(commands.iter());
            let bytes = read_bytes(cluster.node(1)) - before;
            assert!(bytes < KEYS * VALUE_BYTES / 4, "{:.30} read {bytes} bytes", commands[0]);
            assert_eq!(replies.iter().find(|reply| matches!(reply, Value::Error(_))), None);
            replies
        };
        let each = |command: &str| Vec::from_iter(keys.iter().map(|key| command.replace('#', key)));
        let transaction =
            |commands: Vec<String>| [vec!["MULTI".into()], commands, vec!["EXEC".into()]].concat();
        for command in ["STRLEN #", "EVAL return(redis.call('STRLEN',KEYS[1])) 1 #"] {
            assert!(ask(each(command)).iter().all(|reply| *reply == LENGTH), "{command}");
        }
        for command in ["EXISTS # #", "TTL #", "TYPE #", "SET # other NX", "PERSIST #", "EXPIRE # 200000"] {
            ask(each(command));
        }
        ask(each("MEMORY USAGE #"));
        assert!(ask(each("OBJECT ENCODING #")).iter().all(|reply| *reply == Value::bulk("raw")));
        // A renamed key may get another header and another name before its flush.
        for command in ["RENAME # #x", "STRLEN #x", "EXPIRE #x 300000", "RENAMENX #x #"] {
            ask(each(command));
        }
        // The first transaction is a read, and the second one a log entry.
        for last in ["PTTL {k}0", "DEL {k}none"] {
            let replies =
                ask([each("WATCH #"), transaction([each("STRLEN #"), vec![last.into()]].concat())].concat());
            assert!(matches!(replies.last(), Some(Value::Array(all)) if all[0] == LENGTH), "{last}");
        }
        ask(vec!["KEYS *".into()]);
        ask(vec!["SCAN 0 COUNT 100000 TYPE string".into()]);
        let (before, mut other) = (read_bytes(cluster.node(1)), Redis::connect(port));
        keys[250..].iter().for_each(|key| drop(other.ask(&format!("GET {key}"))));
        assert!(
            read_bytes(cluster.node(1)) - before >= KEYS * VALUE_BYTES / 4,
            "reads of values are counted"
        );
        assert_eq!(ask(vec![format!("DEL {}", keys[..250].join(" "))]), [Value::Integer(250)]);
        ask(vec!["FLUSHDB".into()]);
    }
}

#[test]
fn http_replies_without_a_body_read_no_values() {
    const KEYS: u64 = 200;
    let (mut cluster, mut data) = start(Settings { one_shard: true, ..alone() });
    let mut http = Http::connect(cluster.node(1).http, SOON);
    let mut stored = Vec::new();
    for (number, (_, value)) in data.draw(0..KEYS).into_iter().enumerate() {
        let target = format!("/v1/kv/{number}?one_shard={}", number.is_multiple_of(2));
        let tag = http.request("PUT", &target, &[], &value).header("etag").expect("a version").to_owned();
        stored.push((target, tag, value));
    }
    reopen(&mut cluster);
    let node = cluster.node(1);
    let (mut http, before, length) =
        (Http::connect(node.http, SOON), read_bytes(node), VALUE_BYTES.to_string());
    for (target, tag, _) in &stored {
        let head = http.request("HEAD", target, &[], b"");
        let headers =
            ["etag", "content-length", "content-type"].map(|name| head.header(name).unwrap_or("none"));
        assert_eq!(
            (head.status, headers),
            (200, [tag.as_str(), length.as_str(), "application/octet-stream"])
        );
        for method in ["GET", "HEAD"] {
            let known = http.request(method, target, &[("if-none-match", tag.as_str())], b"");
            assert_eq!((known.status, known.header("etag")), (304, Some(tag.as_str())));
        }
    }
    let bytes = read_bytes(node) - before;
    assert!(bytes < KEYS * VALUE_BYTES / 4, "the requests read {bytes} bytes");
    for (target, _, value) in &stored {
        assert!(
            http.request("GET", target, &[("if-none-match", "\"0\"")], b"").body == value[..],
            "{target}"
        );
    }
    assert!(read_bytes(node) - before >= KEYS * VALUE_BYTES / 2, "reads of values are counted");
    assert_eq!(Redis::connect(node.resp).ask("RPUSH list x"), Value::Integer(1));
    for (target, status) in [("/v1/kv/none", 404), ("/v1/kv/list", 409)] {
        assert_eq!(http.request("HEAD", target, &[], b"").status, status);
        assert_eq!(http.request("GET", target, &[("if-none-match", "*")], b"").status, status);
    }
    let stale = http.request("HEAD", "/v1/kv/1?consistency=stale", &[], b"");
    assert!(stale.header("ringkv-applied-index").is_some(), "{stale:?}");
}

#[test]
fn strings_keep_their_data_when_their_expiry_changes() {
    let (mut cluster, mut data) = start(alone());
    let values = data.draw(0..3);
    let mut redis = Redis::connect(cluster.node(1).resp);
    for (key, (_, value)) in ["{k}0", "{k}1", "{k}2"].iter().zip(&values) {
        assert_eq!(pipeline(&mut redis, &[vec![&b"SET"[..], key.as_bytes(), &value[..]]]), [Value::OK]);
    }
    reopen(&mut cluster);
    let mut redis = Redis::connect(cluster.node(1).resp);
    let whole = |number: usize| Value::Bulk(values[number].1.clone());
    let (one, length) = (|| Value::Integer(1), || Value::Integer(VALUE_BYTES.cast_signed()));
    // Later commands of a program need the data that the first one has not read.
    let commands =
        ["MULTI", "EXPIRE {k}0 100", "STRLEN {k}0", "GET {k}0", "EXPIREAT {k}0 4000000000", "EXEC"];
    assert_eq!(redis.ask_all(&commands).pop(), Some(Value::Array(vec![one(), length(), whole(0), one()])));
    let commands = ["MULTI", "EXPIREAT {k}1 4000000001", "RENAME {k}1 {k}other", "EXEC"];
    assert_eq!(redis.ask_all(&commands).pop(), Some(Value::Array(vec![one(), Value::OK])));
    assert_eq!(redis.ask("GETEX {k}2 EXAT 4000000002"), whole(2));
    let check = |node: &Node| {
        let mut redis = Redis::connect(node.resp);
        for (number, key) in ["{k}0", "{k}other", "{k}2"].into_iter().enumerate() {
            let expiry = Value::Integer(4_000_000_000 + i64::try_from(number).expect("small"));
            assert_eq!(redis.ask(&format!("EXPIRETIME {key}")), expiry);
            assert_eq!(redis.ask(&format!("GET {key}")), whole(number));
        }
    };
    check(cluster.node(1));
    crash(&mut cluster);
    check(cluster.node(1));
    reopen(&mut cluster);
    check(cluster.node(1));
}

#[test]
fn renames_read_and_write_no_values() {
    const KEYS: u64 = 200;
    let (mut cluster, mut data) = start(alone());
    let values = Vec::from_iter(data.draw(0..KEYS).into_iter().map(|(_, value)| value));
    let mut redis = Redis::connect(cluster.node(1).resp);
    for (number, value) in values.iter().enumerate() {
        let key = format!("{{k}}{number}");
        assert_eq!(pipeline(&mut redis, &[vec![&b"SET"[..], key.as_bytes(), &value[..]]]), [Value::OK]);
    }
    reopen(&mut cluster);
    let mut redis = Redis::connect(cluster.node(1).resp);
    let whole = |number: usize| Value::Bulk(values[number].clone());
    let before = (read_bytes(cluster.node(1)), value_file_bytes(cluster.node(1)));
    // A swap, whose last command needs the data that the others have not read.
    let swap = ["MULTI", "RENAME {k}0 {k}t", "RENAME {k}1 {k}0", "RENAME {k}t {k}1", "GET {k}1", "EXEC"];
    assert_eq!(
        redis.ask_all(&swap).pop(),
        Some(Value::Array(vec![Value::OK, Value::OK, Value::OK, whole(0)]))
    );
    assert_eq!(redis.ask("RENAMENX {k}2 {k}3"), Value::Integer(0));
    for number in 0..KEYS {
        assert_eq!(redis.ask(&format!("RENAME {{k}}{number} {{k}}new{number}")), Value::OK);
        assert_eq!(redis.ask(&format!("MOVE {{k}}new{number} 1")), Value::Integer(1));
    }
    let read = read_bytes(cluster.node(1)) - before.0;
    assert!(read < KEYS * VALUE_BYTES / 4, "the renames read {read} bytes");
    let check = |node: &Node| {
        let mut redis = Redis::connect(node.resp);
        assert_eq!(redis.ask("EXISTS {k}0 {k}t {k}new0"), Value::Integer(0));
        assert_eq!(redis.ask("SELECT 1"), Value::OK);
        for number in 0..values.len() {
            let expected = whole(if number < 2 { 1 - number } else { number });
            assert!(redis.ask(&format!("GET {{k}}new{number}")) == expected, "{number}");
        }
    };
    check(cluster.node(1));
    crash(&mut cluster);
    check(cluster.node(1));
    stop(&mut cluster, 1);
    let written = value_file_bytes(cluster.node(1)).saturating_sub(before.1);
    assert!(written < KEYS * VALUE_BYTES / 2, "the value files have grown by {written} bytes");
    resume(&mut cluster, 1);
    check(cluster.node(1));
}

#[test]
fn a_restart_reads_only_the_end_of_the_log() {
    // Neither the write buffer nor the limit on the log would cause a flush.
    let (mut cluster, mut data) =
        start(Settings { write_buffer_bytes: 128 * MIB, retained_segments: 256, shards: 4, ..alone() });
    data.put(0..3000);
    wait_for("the log to be short under load", ..=12 * MIB, || {
        data.overwrite_some(300);
        inodes(cluster.node(1), "wal").values().sum()
    });
    crash(&mut cluster);
    let read = read_bytes(cluster.node(1));
    assert!(read < data.bytes() / 3, "the start read {read} bytes");
    data.check();
}
