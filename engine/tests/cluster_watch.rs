//! Listings, watches and locks on real nodes, with the Rust client, the command line and HTTP.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use net::resp::Value;
use net::slot::slot_of;
use ringkv::{Bytes, Client, Config, Error, Event, PutOptions, Watch};
use tokio::runtime::Runtime;

use crate::client::Http;
use crate::harness::{Cluster, Redis, Said, Settings, Signal, cut_at, keys_of, until};

pub(crate) const SOON: Duration = Duration::from_secs(40);

pub(crate) fn connect(cluster: &Cluster) -> (Runtime, Client) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let config = Config::from(cluster.endpoints().join(",").as_str()).timeout(Duration::from_secs(20));
    let client = runtime.block_on(Client::connect(config)).unwrap();
    (runtime, client)
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the next events as text.
pub(crate) fn next(runtime: &Runtime, watch: &mut Watch, count: usize) -> Vec<String> {
    let show = |event: Event| {
        let content = |item: &ringkv::Item| item.value.as_deref().map(text).or(item.collection.clone());
        let item =
            event.item().map(|item| format!(" {} {}", text(&item.key), content(item).unwrap_or_default()));
        format!("{}{}", event.name(), item.unwrap_or_default()).trim_end().to_owned()
    };
    let mut next = || runtime.block_on(async { tokio::time::timeout(SOON, watch.next()).await });
    (0..count).map(|_| show(next().expect("an event in time").unwrap())).collect()
}

/// Returns the exit code, the output and the errors of a command.
pub(crate) fn run(cluster: &Cluster, line: &str) -> (i32, String, String) {
    let said = Said::run(&mut cluster.command(line.split(' ')));
    (said.code.unwrap(), said.out, said.error)
}

/// Returns the keys of all pages of an HTTP scan.
fn pages(http: &mut Http, query: &str) -> Vec<String> {
    let (mut keys, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = http.get(&format!("/v1/scan?{query}{cursor}")).json();
        keys.extend(
            page["items"].as_array().unwrap().iter().map(|it| it["key"].as_str().unwrap().to_owned()),
        );
        let Some(next) = page["cursor"].as_str() else { return keys };
        cursor = format!("&cursor={next}");
    }
}

/// Writes 300 keys `a:`, with a hash among them, 300 in one slot, and others. Returns the first ones in order.
fn fill(address: SocketAddr) -> Vec<String> {
    let names = |prefix: &'static str| (0..300).map(move |number| format!("{prefix}{number:03}"));
    let sets = names("a:")
        .chain(names("{t}:"))
        .chain(names("a"))
        .chain(names("b:"))
        .map(|key| format!("SET {key} v"));
    let sets = Vec::from_iter(sets.chain(["DEL a:150".to_owned(), "HSET a:150 f v".to_owned()]));
    Redis::connect(address).ask_each(sets.iter());
    names("a:").collect()
}

pub(crate) fn sorted(mut keys: Vec<String>) -> Vec<String> {
    keys.sort();
    keys
}

#[test]
fn ranges_are_listed_in_order_and_deleted() {
    let mut cluster = Cluster::start(Settings { one_shard: true, ..Settings::single(3) });
    let ports = [cluster.node(1).resp, cluster.node(1).addresses().resp_one_shard];
    let [all, _] = ports.map(fill);
    // The restart moves the keys to tables; some of them get a young state on top.
    cluster.node_mut(1).stop(SOON);
    cluster.start_until_led();
    for port in ports {
        Redis::connect(port).ask_all(&["DEL a:007", "SET a:007 v", "SET a:3 gone", "DEL a:3", "DEL b:299"]);
    }
    let mut http = Http::connect(cluster.node(1).http, SOON);
    for (port, option, parameter) in [(ports[0], "", ""), (ports[1], " --one-shard", "&one_shard=true")] {
        let lines = |line: &str| {
            Vec::from_iter(run(&cluster, &format!("{line}{option}")).1.lines().map(str::to_owned))
        };
        assert_eq!(lines("scan a: --sorted"), all);
        assert_eq!(
            lines("scan --sorted --from a:149 --to a:152 --values"),
            ["a:149\tv", "a:150\t(hash)", "a:151\tv"]
        );
        assert_eq!(lines("scan {t}: --sorted --limit 2 --from {t}:1"), ["{t}:100", "{t}:101"]);
        assert_eq!(pages(&mut http, &format!("prefix=a:&sorted=true&limit=7{parameter}")), all);
        assert_eq!(sorted(pages(&mut http, &format!("prefix=a:&limit=70&values=false{parameter}"))), all);

        let mut redis = Redis::connect(port);
        assert_eq!(Vec::from_iter(keys_of(&redis.ask("KEYS a:*"))), all);
        for (pattern, count) in
            [("a:*", 300), ("a:1?0", 10), ("{t}:*", 300), ("{t*", 300), ("a:* TYPE hash", 1)]
        {
            let (mut cursor, mut found) = (Bytes::from("0"), Vec::new());
            while cursor != "0" || found.is_empty() {
                let reply = redis.ask(&format!("SCAN {} MATCH {pattern}", text(&cursor)));
                let Value::Array(page) = reply else { panic!("{reply:?}") };
                let Value::Bulk(next) = &page[0] else { panic!("{page:?}") };
                cursor = next.clone();
                found.extend(keys_of(&page[1]));
            }
            assert_eq!(
                (found.len(), std::collections::BTreeSet::from_iter(found).len()),
                (count, count),
                "{pattern}"
            );
        }

        assert_eq!(lines("del a: --prefix"), ["deleted 300 keys"]);
        let deleted = http.request("DELETE", &format!("/v1/keys?prefix=b:&from=b:100{parameter}"), &[], b"");
        assert_eq!(deleted.json()["deleted"], 199);
        assert_eq!(redis.ask("DBSIZE"), Value::Integer(700));
    }
    assert_eq!(
        (run(&cluster, "del  --prefix").0, http.request("DELETE", "/v1/keys", &[], b"").status),
        (2, 400)
    );
    assert!(run(&cluster, "scan b:*").2.contains("`*` is an ordinary character"));
    let (runtime, client) = connect(&cluster);
    let items = runtime.block_on(client.scan_prefix("b:").sorted().start_at("b:050").limit(2).try_collect());
    assert_eq!(Vec::from_iter(items.unwrap().iter().map(|item| text(&item.key))), ["b:050", "b:051"]);
    assert!(matches!(runtime.block_on(client.delete_prefix("")), Err(Error::Refused(_))));
    assert_eq!(runtime.block_on(client.delete_prefix("{t}")), Ok(300));
}

#[test]
fn watch_reports_each_kind_of_change_and_resumes() {
    let cluster = Cluster::start(Settings::default());
    let (runtime, client) = connect(&cluster);
    let mut redis = Redis::connect(cluster.node(2).resp);
    redis.ask("SET {w}old 0");
    let mut watch = runtime.block_on(client.watch_prefix("{w}").start()).unwrap();
    let mut of_key = runtime.block_on(client.watch("{w}a").keys_only().start()).unwrap();
    let first = watch.position();
    for (command, events) in [
        ("SET {w}a 1", &["put {w}a 1"][..]),
        ("INCR {w}a", &["put {w}a 2"]),
        ("SET other 1", &[]),
        ("SETNX {w}a 3", &[]),
        ("DEL {w}none", &[]),
        ("HSET {w}h f v", &["put {w}h hash"]),
        ("RENAME {w}a {w}b", &["delete {w}a", "put {w}b 2"]),
        ("HDEL {w}h f", &["delete {w}h"]),
        ("DEL {w}b", &["delete {w}b"]),
    ] {
        redis.ask(command);
        assert_eq!(next(&runtime, &mut watch, events.len()), events, "{command}");
    }
    assert_eq!(next(&runtime, &mut of_key, 3), ["put {w}a", "put {w}a", "delete {w}a"]);
    let brief = PutOptions { ttl: Some(Duration::from_millis(300)), ..PutOptions::default() };
    runtime.block_on(client.put_with("{w}t", "x", brief)).unwrap();
    assert_eq!(next(&runtime, &mut watch, 2)[1], "expired {w}t");

    let mut resumed = runtime.block_on(client.watch_prefix("{w}").resume(&first).start()).unwrap();
    assert_eq!(next(&runtime, &mut resumed, 3), ["superseded {w}a", "superseded {w}a", "put {w}h hash"]);
    let printed = run(&cluster, &format!("watch {{w}} --prefix --limit 2 --from {}", resumed.position()));
    assert_eq!((printed.0, printed.1.as_str()), (0, "delete\t{w}a\nput\t{w}b\n"), "{}", printed.2);
    assert!(matches!(runtime.block_on(client.watch("{w}").resume(&first).start()), Err(Error::Refused(_))));
    assert_eq!(run(&cluster, "watch a --from 1-2-3").0, 2);

    let mut initial = runtime.block_on(client.watch_prefix("{w}").initial().start()).unwrap();
    assert_eq!(next(&runtime, &mut initial, 1), ["reset"]);
    let mut again = runtime.block_on(client.watch_prefix("{w}").resume(initial.position()).start()).unwrap();
    assert_eq!(next(&runtime, &mut again, 3), ["reset", "put {w}old 0", "synced"]);
}

/// Keeps a copy of the keys of a watch, and counts its resets.
async fn mirror(mut watch: Watch, copy: Arc<Mutex<(BTreeMap<Bytes, ringkv::Value>, usize)>>) {
    loop {
        let event = watch.next().await;
        let (keys, resets) = &mut *copy.lock().unwrap();
        match event {
            Ok(Event::Put(item)) => {
                let old =
                    keys.insert(item.key, ringkv::Value { data: item.value.unwrap(), version: item.version });
                assert!(old.is_none_or(|old| old.version < item.version));
            }
            Ok(Event::Delete(item)) => drop(keys.remove(&item.key)),
            Ok(Event::Reset) => (*keys, *resets) = (BTreeMap::new(), *resets + 1),
            Ok(_) | Err(Error::TimedOut(_)) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn mirror_follows_through_failures_and_is_reset_only_after_a_gap() {
    let mut cluster = Cluster::start(Settings { cores: 2, ..Settings::default() });
    let (runtime, client) = connect(&cluster);
    let copy = Arc::new(Mutex::default());
    let watch = runtime.block_on(client.watch_prefix("m").start()).unwrap();
    let task = runtime.spawn(mirror(watch, Arc::clone(&copy)));
    let write = |round: usize| {
        for number in 0..40 {
            let key = format!("m{}", (7 * round + number) % 50);
            match number % 5 {
                0 => drop(runtime.block_on(client.delete(key)).unwrap()),
                _ => drop(runtime.block_on(client.put(key, format!("{round}"))).unwrap()),
            }
        }
    };
    let check = |resets: usize| {
        let stored = runtime.block_on(client.scan_prefix("m").try_collect()).unwrap();
        let stored = BTreeMap::from_iter(stored.into_iter().map(|item| (item.key, item.value)));
        until("the mirror to equal the store", SOON, || match &*copy.lock().unwrap() {
            (keys, seen) if (keys, *seen) == (&stored, resets) => Ok(()),
            (keys, seen) => Err(format!("{seen} resets, {} keys of {}", keys.len(), stored.len())),
        });
    };
    write(0);
    cut_at(&cluster, slot_of(b"m1"));
    write(1);
    check(0);
    let leader = cluster.wait_until_all_shards_have_leaders()[&1];
    cluster.node(leader).signal(Signal::Stop);
    write(2);
    check(0);
    cluster.node(leader).signal(Signal::Continue);
    write(3);
    check(0);
    // A flush of few keys deletes them one by one.
    let mut redis = Redis::connect(cluster.node(1).resp);
    let many = Vec::from_iter((0..3000).map(|number| format!("{{m1}}{number} v"))).join(" ");
    assert_eq!(redis.ask_all(&[&format!("MSET {many}"), "FLUSHDB"]), [Value::OK, Value::OK]);
    until("a reset", SOON, || (copy.lock().unwrap().1 > 0).then_some(()).ok_or_else(String::new));
    cluster.kill_all();
    cluster.start_all();
    write(4);
    let stored = runtime.block_on(client.scan_prefix("m").try_collect()).unwrap().len();
    until("the keys", SOON, || {
        (copy.lock().unwrap().0.len() == stored).then_some(()).ok_or_else(String::new)
    });
    let resets = copy.lock().unwrap().1;
    check(resets);
    assert!(!task.is_finished());
}

/// A client of server-sent events.
struct Events(BufReader<TcpStream>);

impl Events {
    /// HTTP/1.0 gets the body without chunks.
    fn open(address: SocketAddr, query: &str, headers: &str) -> Events {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        write!(stream, "GET /v1/watch?{query} HTTP/1.0\r\n{headers}\r\n").unwrap();
        let mut events = Events(BufReader::new(stream));
        assert_eq!(events.field("content-type"), "text/event-stream");
        events
    }

    /// Returns the value of the next line with this field.
    fn field(&mut self, name: &str) -> String {
        let mut lines = self.0.by_ref().lines().map(|line| line.expect("a line in time"));
        lines
            .find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(": ")?.to_owned()))
            .expect("it is open")
    }

    fn next(&mut self) -> (String, serde_json::Value) {
        (self.field("event"), serde_json::from_str(&self.field("data")).unwrap())
    }
}

#[test]
fn server_sent_events_resume_on_another_node_and_follow_permissions() {
    let cluster = Cluster::start(Settings::default());
    let mut redis = Redis::connect(cluster.node(1).resp);
    assert_eq!(redis.ask("ACL SETUSER app on >a-long-enough-password ~cfg/* +get +scan"), Value::OK);
    let login = "authorization: Bearer app:a-long-enough-password\r\n";
    let mut events = Events::open(cluster.node(1).http, "prefix=cfg/", login);
    redis.ask("SET cfg/a line\nevent:forged");
    let (name, data) = events.next();
    assert_eq!(
        (name.as_str(), &data["key"], &data["value"]),
        ("put", &"cfg/a".into(), &"line\nevent:forged".into())
    );
    let position = format!("last-event-id: {}\r\n", events.field("id"));
    redis.ask("DEL cfg/a");
    assert_eq!(events.next().0, "delete");
    // The second one is that of an idle watch.
    assert!((0..2).all(|_| !events.field("id").is_empty()));
    assert_eq!(Events::open(cluster.node(2).http, "prefix=cfg/&initial=true", &position).next().0, "delete");

    let mut http = Http::connect(cluster.node(1).http, SOON);
    let bearer = [("authorization", "Bearer app:a-long-enough-password")];
    for (target, status) in
        [("prefix=cfg", 403), ("key=other", 403), ("", 400), ("key=cfg/a&position=x", 400)]
    {
        assert_eq!(
            http.request("GET", &format!("/v1/watch?{target}"), &bearer, b"").status,
            status,
            "{target}"
        );
    }
    let (runtime, _) = connect(&cluster);
    let config = Config::from(cluster.endpoints().join(",").as_str()).login("app", "a-long-enough-password");
    let client = runtime.block_on(Client::connect(config)).unwrap();
    let mut watch = runtime.block_on(client.watch_prefix("cfg/").start()).unwrap();
    let held = runtime.spawn(async move { watch.next().await });
    assert_eq!(redis.ask("ACL SETUSER app resetkeys"), Value::OK);
    for node in cluster.nodes() {
        let mut redis = Redis::connect(node.resp);
        until("the change", SOON, || match redis.ask("ACL DRYRUN app get cfg/a") {
            reply if reply == Value::OK => Err(String::new()),
            _ => Ok(()),
        });
    }
    redis.ask("SET cfg/a secret");
    let (name, data) = events.next();
    assert_eq!((name.as_str(), &data["error"]), ("failed", &"denied".into()));
    assert!(matches!(runtime.block_on(held).unwrap(), Err(Error::Denied(_))));
}

#[test]
fn each_event_of_a_watch_over_many_shards_has_its_position() {
    let cluster = Cluster::start(Settings::single(65));
    let mut events = Events::open(cluster.node(1).http, "prefix=k", "");
    assert_eq!(Redis::connect(cluster.node(1).resp).ask("MSET k{a}1 1 k{a}2 2 k{a}3 3"), Value::OK);
    events.next();
    let position = format!("last-event-id: {}\r\n", events.field("id"));
    let second = events.next();
    assert_eq!(Events::open(cluster.node(1).http, "prefix=k", &position).next(), second);
}

#[test]
fn browser_gets_a_passing_refusal_as_an_event() {
    let mut cluster = Cluster::start(Settings { request_timeout_ms: 500, ..Settings::default() });
    let mut http = Http::connect(cluster.node(1).http, SOON);
    let accept = [("accept", "text/event-stream")];
    assert_eq!(http.request("GET", "/v1/watch?key=a&position=x", &accept, b"").status, 400);
    (2..=3).for_each(|id| cluster.node_mut(id).kill());
    until("the node to miss the others", SOON, || {
        (http.get("/ready").status == 503).then_some(()).ok_or_else(String::new)
    });
    let refused = http.request("GET", "/v1/watch?prefix=", &accept, b"");
    assert_eq!((refused.status, refused.header("content-type")), (200, Some("text/event-stream")));
    assert!(text(&refused.body).starts_with("retry: 1000\nevent: failed\n"), "{}", text(&refused.body));
    assert!(matches!(http.get("/v1/watch?prefix=").status, 503 | 504));
}

#[test]
fn holders_of_a_lock_take_turns_with_growing_tokens() {
    let mut cluster = Cluster::start(Settings::default());
    let (runtime, client) = connect(&cluster);
    let (tokens, ttl) = (Arc::new(Mutex::new(Vec::new())), Duration::from_secs(60));
    let holder = |_| {
        let (client, tokens) = (client.clone(), Arc::clone(&tokens));
        runtime.spawn(async move {
            for _ in 0..15 {
                let lock = client.lock("job", ttl).await.unwrap();
                tokens.lock().unwrap().push(lock.token());
                client.put("work", "done").await.unwrap();
                tokens.lock().unwrap().push(lock.token());
                assert_eq!(lock.release().await, Ok(true));
            }
        })
    };
    let holders = Vec::from_iter((0..4).map(holder));
    until("some turns", SOON, || (tokens.lock().unwrap().len() > 10).then_some(()).ok_or_else(String::new));
    let leaders = cluster.wait_until_all_shards_have_leaders();
    let shard =
        cluster.map().shards.into_iter().find(|it| it.slots.is_some_and(|it| it.contains(slot_of(b"job"))));
    cluster.node_mut(leaders[&shard.unwrap().id]).kill();
    holders.into_iter().for_each(|holder| runtime.block_on(holder).unwrap());
    let tokens = tokens.lock().unwrap();
    assert!(
        tokens.is_sorted() && tokens.chunk_by(|one, other| one == other).all(|turn| turn.len() == 2),
        "{tokens:?}"
    );
}

#[test]
fn lock_command_renews_passes_its_token_and_stops_when_the_lock_is_lost() {
    let cluster = Cluster::start(Settings { nodes: 1, ..Settings::default() });
    let mut redis = Redis::connect(cluster.node(1).resp);
    let script = "echo $RINGKV_LOCK_TOKEN; sleep 100; echo late";
    let mut first = cluster
        .command(["lock", "--ttl", "8", "job", "sh", "-c", script])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(first.stdout.take().unwrap()).lines();
    let token: u64 = lines.next().unwrap().unwrap().parse().unwrap();
    let (runtime, client) = connect(&cluster);
    let version = || runtime.block_on(client.get("job")).unwrap().unwrap().version;
    until("a renewal", SOON, || (version() > token).then_some(()).ok_or_else(String::new));
    assert_eq!(run(&cluster, "lock --wait 0 job true").0, 1);

    let second = ["lock", "job", "sh", "-c", "echo $RINGKV_LOCK_TOKEN; exit 7"];
    let second = cluster.command(second).stdout(Stdio::piped()).spawn().unwrap();
    redis.ask("DEL job");
    let second = second.wait_with_output().unwrap();
    assert_eq!(second.status.code(), Some(7));
    assert!(text(&second.stdout).trim().parse::<u64>().unwrap() > token);
    assert_eq!((first.wait().unwrap().code(), lines.count()), (Some(4), 0));
    assert_eq!(run(&cluster, "lock job /no/such/command").0, 3);
    assert_eq!(redis.ask("EXISTS job"), Value::Integer(0));
}

/// Returns the channels and contents of the next messages of a pattern.
pub(crate) fn messages(subscriber: &mut Redis, count: usize) -> Vec<String> {
    let show = |message| match message {
        Some(Value::Array(parts)) => match &parts[..] {
            [_, _, Value::Bulk(channel), Value::Bulk(payload)] => {
                format!("{} {}", text(channel), text(payload))
            }
            _ => panic!("{parts:?}"),
        },
        other => panic!("{other:?}"),
    };
    (0..count).map(|_| show(subscriber.read())).collect()
}

#[test]
fn keyspace_notifications_reach_the_subscribers_of_their_port() {
    let cluster = Cluster::start(Settings { one_shard: true, ..Settings::default() });
    let ports =
        |node| [cluster.node(node).resp, cluster.node(node).addresses().resp_one_shard].map(Redis::connect);
    let (mut subscribers, [mut plain, mut one_shard]) = (ports(1), ports(1));
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.ask("PSUBSCRIBE __key*")));
    assert!(
        matches!(plain.ask("CONFIG SET notify-keyspace-events Kn"), Value::Error(why) if why.contains("(n)"))
    );
    assert_eq!(plain.ask("CONFIG SET notify-keyspace-events Egxh"), Value::OK);
    assert_eq!(keys_of(&plain.ask("CONFIG GET notify-keyspace-events")).first().unwrap(), "ghxE");
    one_shard.ask_all(&["SELECT 3", "HSET h a 1 b 2", "HPEXPIRE h 200 FIELDS 1 a"]);
    let expected = ["hset", "hexpire", "hexpired"].map(|name| format!("__keyevent@3__:{name} h"));
    assert_eq!(messages(&mut subscribers[1], 3), expected);
    plain.ask_all(&["SET s 1", "SET s 2 PX 200"]);
    assert_eq!(messages(&mut subscribers[0], 2), ["__keyevent@0__:expire s", "__keyevent@0__:expired s"]);
    // As in Redis, a flush has no events, whatever its size.
    for (client, subscriber) in [&mut plain, &mut one_shard].into_iter().zip(&mut subscribers) {
        for count in [1, 1500] {
            let keys = Vec::from_iter((0..count).map(|number| format!("{{f}}{number} v"))).join(" ");
            for line in ["SELECT 0", &format!("MSET {keys}"), "FLUSHDB", "SET f 1", "DEL f"] {
                assert!(!matches!(client.ask(line), Value::Error(_)), "{line}");
            }
            assert_eq!(messages(subscriber, 1), ["__keyevent@0__:del f"]);
        }
    }

    assert_eq!(plain.ask("CONFIG SET notify-keyspace-events K$"), Value::OK);
    ports(2)[0].ask_all(&["INCR n", "INCR n"]);
    assert_eq!(messages(&mut subscribers[0], 2), ["__keyspace@0__:n incrby"; 2]);
}
