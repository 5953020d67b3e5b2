//! Watches, notifications and deletions by prefix under strain: pipelines, slow readers, changed flags, missing permissions.

use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::process::Command;

use net::resp::Value;
use ringkv::{Client, Config, Error};

use crate::cluster_watch::{SOON, connect, messages, next, run, sorted, text};
use crate::harness::{Cluster, Redis, Settings, until};

#[test]
fn watch_reports_each_write_of_a_pipeline() {
    let cluster = Cluster::start(Settings { nodes: 1, ..Settings::default() });
    let (runtime, client) = connect(&cluster);
    let mut redis = Redis::connect(cluster.node(1).resp);
    let mut watch = runtime.block_on(client.watch("n").keys_only().start()).unwrap();
    redis.ask_all(&["INCR n"; 100]);
    redis.ask_all(&["SET n 1", "INCR n", "GET n", "INCR n", "MULTI", "INCR n", "INCR n", "EXEC", "DEL n"]);
    assert_eq!(next(&runtime, &mut watch, 105), [vec!["put n"; 104], vec!["delete n"]].concat());
    redis.ask_all(&["EVAL redis.call('INCR',KEYS[1]);redis.call('INCR',KEYS[1]) 1 n"; 100]);
    redis.ask_all(&["EVAL redis.call('SET',KEYS[1],1) 1 n", "EVAL redis.call('DEL',KEYS[1]) 1 n"]);
    assert_eq!(next(&runtime, &mut watch, 102), [vec!["put n"; 101], vec!["delete n"]].concat());
}

#[test]
fn slow_reader_gets_one_listing_despite_writes_of_other_keys() {
    let small = Settings { value_bytes_max: 16 << 10, inflight_bytes_max: 1 << 20, ..Settings::default() };
    let cluster = Cluster::start(Settings { nodes: 1, shards: 2, ..small });
    let (runtime, client) = connect(&cluster);
    let mut redis = Redis::connect(cluster.node(1).resp);
    redis.ask_all(&["SET cfg/{t}a 1", "SET cfg/{t}b 2"]);
    let mut watch = runtime.block_on(client.watch_prefix("cfg/").initial().start()).unwrap();
    assert_eq!(next(&runtime, &mut watch, 2), ["reset", "put cfg/{t}a 1"]);
    redis.ask("DEL cfg/{t}a");
    let others = Vec::from_iter((0..3000).map(|number| format!("SET {number:0500} v")));
    redis.ask_each(others.iter());
    assert_eq!(next(&runtime, &mut watch, 3), ["put cfg/{t}b 2", "synced", "delete cfg/{t}a"]);
}

#[test]
fn change_of_the_notified_classes_loses_and_repeats_nothing() {
    let cluster = Cluster::start(Settings::single(3));
    let [mut subscriber, mut writer, mut admin] = [(); 3].map(|()| Redis::connect(cluster.node(1).resp));
    subscriber.ask("PSUBSCRIBE __keyevent@0__:*");
    assert_eq!(admin.ask("CONFIG SET notify-keyspace-events E$"), Value::OK);
    let mut expected = Vec::new();
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for flags in ["E$x", "E$"].repeat(10) {
                assert_eq!(admin.ask(&format!("CONFIG SET notify-keyspace-events {flags}")), Value::OK);
            }
        });
        while !changes.is_finished() {
            let keys = expected.len()..expected.len() + 10;
            let sets = Vec::from_iter(keys.clone().map(|key| format!("SET {key} v")));
            writer.ask_each(sets.iter());
            expected.extend(keys.map(|key| format!("__keyevent@0__:set {key}")));
        }
    });
    assert_eq!(sorted(messages(&mut subscriber, expected.len())), sorted(expected));

    // The flags at the time of a write decide.
    for (flags, key) in [("E$", "{t}1"), ("Eg", "{t}2"), ("g", "{t}3"), ("E$g", "{t}4")] {
        assert_eq!(admin.ask(&format!("CONFIG SET notify-keyspace-events {flags}")), Value::OK);
        writer.ask_all(&[&format!("SET {key} v"), &format!("DEL {key}")]);
    }
    let expected = ["set {t}1", "del {t}2", "set {t}4", "del {t}4"].map(|it| format!("__keyevent@0__:{it}"));
    assert_eq!(messages(&mut subscriber, 4), expected);
}

#[test]
fn watch_command_ends_at_a_signal_while_its_output_blocks() {
    let cluster = Cluster::start(Settings::single(1));
    let (runtime, client) = connect(&cluster);
    let first = runtime.block_on(client.watch_prefix("k").start()).unwrap().position();
    let keys = Vec::from_iter((0..300).map(|number| format!("k{number:0500}")));
    let sets = Vec::from_iter(keys.iter().map(|key| format!("SET {key} v")));
    Redis::connect(cluster.node(1).resp).ask_each(sets.iter());
    for are_errors_blocked in [false, true] {
        let ((mut reader, writer), (errors, own)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let probe = writer.try_clone().unwrap();
        let own = if are_errors_blocked { writer.try_clone().unwrap() } else { own };
        let mut child = cluster
            .command(["watch", "k", "--prefix", "--from", &first])
            .stdout(writer)
            .stderr(own)
            .spawn()
            .unwrap();
        until("a full pipe", SOON, || {
            let mut wanted = libc::pollfd { fd: probe.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
            // SAFETY: the pointer is that of one structure, which lives through the call.
            (unsafe { libc::poll(&raw mut wanted, 1, 0) } == 0).then_some(()).ok_or_else(String::new)
        });
        if are_errors_blocked {
            // A short message would still fit into the last page of the pipe.
            // The pipe is opened again, so that only these writes do not block.
            let mut options = std::fs::OpenOptions::new();
            std::os::unix::fs::OpenOptionsExt::custom_flags(options.write(true), libc::O_NONBLOCK);
            let mut filler = options.open(format!("/proc/self/fd/{}", probe.as_raw_fd())).unwrap();
            while filler.write_all(b".").is_ok() {}
        }
        assert!(Command::new("kill").arg(child.id().to_string()).status().unwrap().success());
        until("its end", SOON, || child.try_wait().unwrap().ok_or_else(String::new));
        drop(probe);
        if !are_errors_blocked {
            let (mut printed, errors) = (String::new(), std::io::read_to_string(errors).unwrap());
            reader.read_to_string(&mut printed).unwrap();
            let (left, position) =
                (keys.len() - printed.lines().count(), errors.split(' ').next_back().unwrap());
            printed += &run(&cluster, &format!("watch k --prefix --limit {left} --from {position}")).1;
            assert!(printed == String::from_iter(keys.iter().map(|key| format!("put\t{key}\n"))), "{errors}");
        }
    }
}

#[test]
fn deletion_that_is_partly_denied_deletes_nothing() {
    let cluster = Cluster::start(Settings { nodes: 1, ..Settings::default() });
    let mut redis = Redis::connect(cluster.node(1).resp);
    assert_eq!(redis.ask("ACL SETUSER app on >a-long-enough-password ~app:* +del +scan"), Value::OK);
    redis.ask_all(&["SET app:1 v", "SET app:2 v", "SET app:3 v", "SET apple v"]);
    let delete = |prefixes: &[&str]| {
        let mut command = cluster.command([&["del", "--prefix"], prefixes].concat());
        command.env("RINGKV_USER", "app").env("RINGKV_PASSWORD", "a-long-enough-password").output().unwrap()
    };
    for prefixes in [&["app"][..], &["app:", "other"]] {
        let errors = text(&delete(prefixes).stderr);
        assert!(errors.contains("no permissions to access all keys"), "{errors}");
    }
    let (runtime, _) = connect(&cluster);
    let config = Config::from(cluster.endpoints().join(",").as_str()).login("app", "a-long-enough-password");
    let client = runtime.block_on(Client::connect(config)).unwrap();
    assert!(matches!(runtime.block_on(client.delete_prefix("app")), Err(Error::Denied(_))));
    assert_eq!(text(&delete(&["app:"]).stdout), "deleted 3 keys\n");
}
