//! The Redis ports of real nodes: order within a pipeline, transactions, redirections, scans over all keys,
//! and misbehaving clients.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use net::resp::Value;
use net::slot::slot_of;

use crate::harness::{Cluster, Groups, Redis, Settings, Signal, cut_at, error_of, keys_of, until};

fn bulk(text: &str) -> Value {
    Value::bulk(text.to_owned())
}

#[test]
fn redis_clients_are_served_by_every_node() {
    // A hand-over that stalls costs an election, which takes up to 4 s with these settings.
    let cluster = Cluster::start(Settings { request_timeout_ms: 15_000, ..Settings::steady() });
    let mut clients: Vec<Redis> = cluster.nodes().iter().map(|node| Redis::connect(node.resp)).collect();
    for client in &mut clients {
        a_pipeline_is_a_sequence(client);
        nobody_notices_that_commands_are_asked_together(client);
    }
    many_keys_are_walked(&mut clients);
    transactions_are_one_step(&mut clients);
    namespaces_are_apart(&mut clients[0]);
    what_expires_is_counted_no_more(&mut clients);
    http_ends_the_connection(&cluster);
    redirections_lead_to_the_leader(&cluster);
    a_hand_over_is_waited_out(&cluster);
}

/// Each command sees the effects of those before it, wherever the shards are led.
fn a_pipeline_is_a_sequence(client: &mut Redis) {
    for key in ["a", "b", "c", "d", "e", "f"] {
        let commands = [
            &format!("SET {key} 1")[..],
            &format!("GET {key}"),
            &format!("SET {key} 2"),
            &format!("INCR {key}"),
            &format!("GET {key}"),
            &format!("DEL {key}"),
            &format!("EXISTS {key}"),
            "PING",
        ];
        let expected = [
            Value::OK,
            bulk("1"),
            Value::OK,
            Value::Integer(3),
            bulk("3"),
            Value::Integer(1),
            Value::Integer(0),
            Value::Simple("PONG".into()),
        ];
        assert_eq!(client.ask_all(&commands), expected, "{key}");
    }
    let sets: Vec<String> = (0..3000).map(|number| format!("SET key:{} {number}", number % 7)).collect();
    let sets: Vec<&str> = sets.iter().map(String::as_str).collect();
    assert!(client.ask_all(&sets).iter().all(|reply| *reply == Value::OK));
    let gets: Vec<String> = (0..7).map(|key| format!("GET key:{key}")).collect();
    let gets: Vec<&str> = gets.iter().map(String::as_str).collect();
    let last: Vec<Value> = (0..7).map(|key| bulk(&(2999 - (2999 - key) % 7).to_string())).collect();
    assert_eq!(client.ask_all(&gets), last, "the last of several writes stays");
    assert_eq!(client.ask("FLUSHALL"), Value::OK);
}

/// Commands on the same key that arrive together are executed as one program. An error or a long value in one
/// of them must not affect the others.
fn nobody_notices_that_commands_are_asked_together(client: &mut Redis) {
    let commands = [
        "SET k x",
        "INCR k",
        "SET k 4",
        "SELECT 1",
        "INCR k",
        "SELECT 0",
        "INCR k",
        "PING",
        "SETRANGE k x y",
        "GETSET k 9",
        "EXPIRE k 100",
        "SET k 1 NX",
        "PERSIST k",
        "TTL k",
        "DEL k k",
        "EXISTS k",
        "INCR k",
        "GETDEL k",
    ];
    let wrong = Value::error("ERR value is not an integer or out of range");
    let expected = [
        Value::OK,
        wrong.clone(),
        Value::OK,
        Value::OK,
        Value::Integer(1),
        Value::OK,
        Value::Integer(5),
        Value::Simple("PONG".into()),
        wrong,
        bulk("5"),
        Value::Integer(1),
        Value::Null,
        Value::Integer(1),
        Value::Integer(-1),
        Value::Integer(1),
        Value::Integer(0),
        Value::Integer(1),
        bulk("1"),
    ];
    assert_eq!(client.ask_all(&commands), expected);
    let counted: Vec<Value> = client.ask_all(&["INCR n"; 1000]);
    assert_eq!(counted, (1..=1000).map(Value::Integer).collect::<Vec<_>>());

    // More data than one program may read, write and return.
    let value = "v".repeat(900 << 10);
    let set = format!("SET long {value}");
    let mut commands = vec![&set[..]];
    commands.extend(["APPEND long x"; 20]);
    commands.extend(["GET long", "APPEND long y", "GET long", "APPEND long z", "GET long", "DEL long"]);
    let replies = client.ask_all(&commands);
    let length = |more: usize| i64::try_from(value.len() + more).expect("few");
    assert_eq!(replies[1..21], (1..=20).map(|more| Value::Integer(length(more))).collect::<Vec<_>>());
    let grown = format!("{value}{}", "x".repeat(20));
    assert!(replies[21] == bulk(&grown) && replies[23] == bulk(&format!("{grown}y")));
    assert!(replies[25] == bulk(&format!("{grown}yz")) && replies[26] == Value::Integer(1));
    assert_eq!(client.ask("FLUSHALL"), Value::OK);
}

fn many_keys_are_walked(clients: &mut [Redis]) {
    let pairs: Vec<String> = (0..500).map(|number| format!("walk:{number} {number}")).collect();
    assert_eq!(clients[0].ask(&format!("MSET {}", pairs.join(" "))), Value::OK);
    let names: BTreeSet<String> = (0..500).map(|number| format!("walk:{number}")).collect();
    for client in clients.iter_mut() {
        assert_eq!(keys_of(&client.ask("KEYS *")), names);
        assert_eq!(keys_of(&client.ask("KEYS walk:4[0-4]?")).len(), 50);
        assert_eq!(client.ask("DBSIZE"), Value::Integer(500));
    }
    let mut cursor = "0".to_owned();
    let mut seen = BTreeSet::new();
    loop {
        let Value::Array(page) = clients[1].ask(&format!("SCAN {cursor} COUNT 37")) else { panic!() };
        seen.extend(keys_of(&page[1]));
        let Value::Bulk(next) = &page[0] else { panic!() };
        cursor = String::from_utf8(next.to_vec()).expect("digits");
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(seen, names, "a scan leaves nothing out");
    let Value::Bulk(random) = clients[2].ask("RANDOMKEY") else { panic!() };
    assert!(names.contains(std::str::from_utf8(&random).expect("a text")));
    let Value::Array(values) = clients[2].ask("MGET walk:7 none walk:499") else { panic!() };
    assert_eq!(values, [bulk("7"), Value::Null, bulk("499")]);
    assert_eq!(clients[0].ask("DEL walk:1 walk:2 none"), Value::Integer(2));
    assert_eq!(clients[0].ask("FLUSHDB"), Value::OK);
    assert_eq!(clients[1].ask("DBSIZE"), Value::Integer(0));
    let tagged: Vec<String> = (100..400).map(|number| format!("{{tag}}{number} v")).collect();
    assert_eq!(clients[0].ask(&format!("MSET {}", tagged.join(" "))), Value::OK);
    let drawn = keys_of(&Value::Array(clients[0].ask_all(&["RANDOMKEY"; 300])));
    assert!(drawn.len() > 60, "RANDOMKEY reaches beyond the first keys of a slot: {drawn:?}");
    assert_eq!(clients[0].ask("FLUSHDB"), Value::OK);
}

fn transactions_are_one_step(clients: &mut [Redis]) {
    let [one, other, ..] = clients else { panic!() };
    one.ask_all(&["SET {t}a 1", "WATCH {t}a {t}b", "MULTI", "INCR {t}a", "GET {t}b", "PING"]);
    let Value::Array(replies) = one.ask("EXEC") else { panic!() };
    assert_eq!(replies, [Value::Integer(2), Value::Null, Value::Simple("PONG".into())]);
    one.ask_all(&["WATCH {t}b", "MULTI", "SET {t}a 9"]);
    assert_eq!(other.ask("SET {t}b x"), Value::OK);
    assert_eq!(one.ask("EXEC"), Value::NullArray, "a watched key has changed");
    assert_eq!(one.ask("GET {t}a"), bulk("2"));
    let damaged = one.ask_all(&["MULTI", "NOSUCH", "SET {t}a 9", "EXEC"]);
    assert!(error_of(damaged[3].clone()).starts_with("EXECABORT "));
    let across = one.ask_all(&["MULTI", "SET {t}a 2", "SET {u}a 9", "EXEC"]);
    assert_eq!(across[3], Value::Array(vec![Value::OK, Value::OK]));
    let pipelined = one.ask_all(&["WATCH {t}a", "MULTI", "INCR {t}a", "EXEC", "GET {t}a"]);
    assert_eq!(pipelined[3..], [Value::Array(vec![Value::Integer(3)]), bulk("3")]);
}

fn namespaces_are_apart(client: &mut Redis) {
    client.ask_all(&["SET n 0", "SELECT 1", "SET n 1", "SELECT 0"]);
    assert_eq!(client.ask("GET n"), bulk("0"));
    assert_eq!(
        client.ask_all(&["SELECT 1", "FLUSHDB", "GET n", "SELECT 0", "GET n"])[2..],
        [Value::Null, Value::OK, bulk("0")]
    );
}

/// Expired keys are no longer counted, even if there are no writes.
fn what_expires_is_counted_no_more(clients: &mut [Redis]) {
    assert_eq!(clients[0].ask("FLUSHALL"), Value::OK);
    let sets: Vec<String> = (0..300).map(|number| format!("SET passing:{number} v PX 300")).collect();
    let sets: Vec<&str> = sets.iter().map(String::as_str).collect();
    assert!(clients[0].ask_all(&sets).iter().all(|reply| *reply == Value::OK));
    assert_eq!(clients[0].ask("SET staying v"), Value::OK);
    clients[1].ask_until("DBSIZE", Duration::from_secs(20), |it| *it == Value::Integer(1));
    assert_eq!(clients[2].ask("DEL staying"), Value::Integer(1));
}

/// HTTP requests, which a malicious web page could send to this port, are not executed.
fn http_ends_the_connection(cluster: &Cluster) {
    let page = b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET planted 1\r\n";
    for request in [&page[..], b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\nSET planted 1\r\n"] {
        let mut browser = Redis::connect(cluster.node(1).resp);
        browser.stream.write_all(request).expect("sent");
        let replies: Vec<Value> = std::iter::from_fn(|| browser.read()).collect();
        let errors = usize::from(request.starts_with(b"GET"));
        assert_eq!(replies.len(), errors, "closed at the first line that no Redis client sends: {replies:?}");
    }
    assert_eq!(Redis::connect(cluster.node(1).resp).ask("EXISTS planted"), Value::Integer(0));
}

fn redirections_lead_to_the_leader(cluster: &Cluster) {
    // A leadership that moves between two commands would cause a second redirection.
    cluster.wait_for_preferred_leaders();
    let mut redirected = 0;
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let mut client = Redis::connect(cluster.node(1).resp_cluster);
        let mut reply = client.ask(&format!("SET {key} {key}"));
        if let Value::Error(moved) = &reply {
            let words: Vec<&str> = moved.split(' ').collect();
            assert_eq!(words[..2], ["MOVED", &slot_of(key.as_bytes()).to_string()], "{moved}");
            client = Redis::connect(words[2].parse().expect("an address"));
            reply = client.ask(&format!("SET {key} {key}"));
            redirected += 1;
        }
        assert_eq!(reply, Value::OK);
        assert_eq!(client.ask(&format!("GET {key}")), bulk(key));
        // Followers answer clients that have sent `READONLY`.
        for node in cluster.nodes() {
            let mut reader = Redis::connect(node.resp_cluster);
            assert_eq!(reader.ask_all(&["READONLY", &format!("GET {key}")]), [Value::OK, bulk(key)]);
        }
    }
    assert!(redirected > 0, "no node leads all shards");
    let mut client = Redis::connect(cluster.node(1).resp_cluster);
    assert!(error_of(client.ask("MGET a b c")).starts_with("CROSSSLOT "));
    let Value::Array(slots) = client.ask("CLUSTER SLOTS") else { panic!() };
    assert_eq!(slots.len(), usize::try_from(cluster.settings.shards).expect("few"));
}

/// While a shard has no leader, there is no node to redirect to: the answer is delayed instead of an error.
fn a_hand_over_is_waited_out(cluster: &Cluster) {
    // The keys must exist: a node may redirect the first `SET`, become the leader, and answer the `GET`.
    let pairs: Vec<String> = (0..16).map(|number| format!("hand:{number} v")).collect();
    assert_eq!(Redis::connect(cluster.node(1).resp).ask(&format!("MSET {}", pairs.join(" "))), Value::OK);
    let nodes: Vec<SocketAddr> = cluster.nodes().iter().map(|node| node.resp_cluster).collect();
    let groups = Groups::at(cluster.endpoints());
    let shards = cluster.settings.shards;
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopAtEnd(&over);
        let asking: Vec<_> = (nodes.iter())
            .map(|node| {
                scope.spawn(|| {
                    let mut client = Redis::connect(*node);
                    let mut answered = 0;
                    while !over.load(Ordering::Relaxed) {
                        let keys = (0..16).map(|number| format!("hand:{number}"));
                        let commands: Vec<String> =
                            keys.flat_map(|key| [format!("SET {key} v"), format!("GET {key}")]).collect();
                        let commands: Vec<&str> = commands.iter().map(String::as_str).collect();
                        for reply in client.ask_all(&commands) {
                            // A write in flight when its leader resigns has an unknown outcome.
                            let other = matches!(&reply, Value::Error(text)
                                if text.starts_with("MOVED ") || text.starts_with("INDETERMINATE "));
                            answered += usize::from(!other);
                            assert!(other || reply == Value::OK || reply == bulk("v"), "{reply:?}");
                        }
                    }
                    answered
                })
            })
            .collect();
        for _ in 0..4 {
            for shard in 1..=shards {
                // A new leader first has to hear from the others.
                until("the leader to hand over", Duration::from_secs(10), || {
                    groups
                        .ask(async move |client| client.transfer_leader(shard, None).await)
                        .map_err(|error| error.to_string())
                });
            }
        }
        over.store(true, Ordering::Relaxed);
        for client in asking {
            assert!(client.join().expect("no answer but the right ones") > 0);
        }
    });
}

/// Misbehaving clients do not affect the others.
#[test]
fn bad_clients_are_bounded() {
    // On a busy machine, a flood may cause an election, which the commands must outlast.
    let cluster = Cluster::start(Settings { request_timeout_ms: 15_000, ..Settings::default() });
    let address = cluster.node(1).resp;
    let mut well = Redis::connect(address);
    assert_eq!(well.ask("SET well known"), Value::OK);

    let mut wrong = Redis::connect(address);
    wrong
        .stream
        .write_all(b"*2\r\n$3\r\nGET\r\n$4\r\nwell\r\n*2\r\n$3\r\nGET\r\n$1073741824\r\n")
        .expect("sent");
    assert_eq!(wrong.read(), Some(bulk("known")), "what came before is answered");
    assert_eq!(error_of(wrong.read().expect("a reply")), "ERR Protocol error: invalid bulk length");
    assert_eq!(wrong.read(), None, "and then the connection is closed");

    // Many clients announce data that they never send.
    let before = cluster.node(1).resident_bytes();
    let waiting: Vec<Redis> = (0..500)
        .map(|_| {
            let mut client = Redis::connect(address);
            client.stream.write_all(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000000\r\nab").expect("sent");
            client
        })
        .collect();
    assert_eq!(well.ask("GET well"), bulk("known"));
    let grown = cluster.node(1).resident_bytes().saturating_sub(before);
    assert!(grown < 64 << 20, "500 announcements of a megabyte cost {grown} bytes");
    drop(waiting);

    // A half-closed connection still gets its answers.
    let mut half = Redis::connect(address);
    half.send(&["SET half 1", "INCR half", "GET half"]);
    half.stream.shutdown(Shutdown::Write).expect("open");
    let replies: Vec<Value> = std::iter::from_fn(|| half.read()).collect();
    assert_eq!(replies, [Value::OK, Value::Integer(2), bulk("2")]);

    // Sends a hundred thousand commands at once. Most of the replies wait for the client to read.
    let value = "v".repeat(1000);
    assert_eq!(well.ask(&format!("SET big {value}")), Value::OK);
    let mut many = Redis::connect(address);
    let request = b"*2\r\n$3\r\nGET\r\n$3\r\nbig\r\n".repeat(100_000);
    let mut stream = many.stream.try_clone().expect("a socket");
    let sender = std::thread::spawn(move || stream.write_all(&request).expect("the node reads on"));
    until("so many unread replies that no more commands are read", Duration::from_secs(60), || {
        let Value::Bulk(list) = well.ask("CLIENT LIST") else { panic!() };
        let list = String::from_utf8(list.to_vec()).expect("a text");
        let unsent =
            list.split_ascii_whitespace().filter_map(|word| word.strip_prefix("omem=")?.parse().ok());
        let most: u64 = unsent.max().expect("a client");
        if most >= 4 << 20 { Ok(()) } else { Err(format!("the longest queue is of {most} bytes")) }
    });
    assert_eq!(well.ask("GET well"), bulk("known"), "others are served meanwhile");
    let grown = cluster.node(1).resident_bytes().saturating_sub(before);
    assert!(grown < 160 << 20, "100 MB of unread replies cost {grown} bytes");
    let expected = format!("$1000\r\n{value}\r\n").into_bytes();
    let mut reply = vec![0; expected.len()];
    for number in 0..100_000 {
        many.stream.read_exact(&mut reply).expect("every command is answered");
        assert!(reply == expected, "reply {number}");
    }
    sender.join().expect("everything was sent");
}

#[test]
fn wait_returns_the_number_of_replicas_with_the_writes() {
    let cluster = Cluster::start(Settings { shards: 1, ..Settings::steady() });
    let leader = cluster.wait_for_preferred_leaders()[&1];
    let mut client = Redis::connect(cluster.node(leader % 3 + 1).resp);
    let wait = |client: &mut Redis, command: &str| {
        let begun = Instant::now();
        (client.ask(command), begun.elapsed())
    };
    assert_eq!(client.ask("WAIT 2 0"), Value::Integer(2), "nothing is written, which all have");
    assert_eq!(client.ask("WAIT 5 10"), Value::Integer(2));
    assert_eq!(client.ask("SET k v"), Value::OK);
    assert_eq!(client.ask("WAIT 2 20000"), Value::Integer(2));
    // One of the two followers is stopped: a majority has the write, but no further replica will get it.
    let other = cluster.node((leader + 1) % 3 + 1);
    other.signal(Signal::Stop);
    assert_eq!(client.ask("SET k w"), Value::OK);
    assert_eq!(client.ask("WAIT 1 20000"), Value::Integer(1));
    let (count, took) = wait(&mut client, "WAIT 2 300");
    assert!(count == Value::Integer(1) && took >= Duration::from_millis(300), "{count:?} after {took:?}");
    // The node stops waiting if the client is gone.
    until("the running follower to have the whole log", Duration::from_secs(10), || {
        let mut gone = Redis::connect(cluster.node(leader).resp);
        gone.ask("SET k x");
        gone.send(&["WAIT 2 0"]);
        gone.stream.shutdown(Shutdown::Write).expect("an open socket");
        match gone.read() {
            Some(Value::Integer(1)) => Ok(()),
            Some(Value::Integer(0)) => Err("the log's last entry is still on its way".to_owned()),
            other => panic!("{other:?}"),
        }
    });
    other.signal(Signal::Continue);
    assert_eq!(client.ask("WAIT 2 0"), Value::Integer(2));
    let errors = ["WAIT x 0", "WAIT 1 x", "WAIT 1 -1"].map(|command| error_of(client.ask(command)));
    assert!(errors.iter().all(|error| error.starts_with("ERR ")), "{errors:?}");
}

/// Reads from a node's own replica. The node redirects to the leader until it has opened its replica of a child shard.
fn ask_replica(member: &mut Redis, command: &str) -> Value {
    until("the replica to answer", Duration::from_secs(10), || match member.ask(command) {
        Value::Error(text) if text.starts_with("MOVED") => Err(text),
        reply => Ok(reply),
    })
}

/// All keys are in one slot, whose shard is split repeatedly.
#[test]
fn scans_return_all_keys_during_splits() {
    // Commands wait for the split and for the first election of the child.
    let cluster = Cluster::start(Settings { shards: 1, request_timeout_ms: 15_000, ..Settings::default() });
    let (tag, slot) =
        (0..).map(|tag| (tag, slot_of(format!("{tag}").as_bytes()))).find(|it| it.1 > 16_300).unwrap();
    let names: BTreeSet<String> = (0..40).map(|number| format!("{{{tag}}}{number}")).collect();
    let pairs: Vec<String> = names.iter().map(|name| format!("{name} v")).collect();
    assert_eq!(Redis::connect(cluster.node(1).resp).ask(&format!("MSET {}", pairs.join(" "))), Value::OK);
    let stop = AtomicBool::new(false);
    let rounds = [const { AtomicUsize::new(0) }; 3];
    let walk = |node: u64| {
        let mut client = Redis::connect(cluster.node(node).resp);
        let mut member = Redis::connect(cluster.node(node).resp_cluster);
        assert_eq!(member.ask("READONLY"), Value::OK, "every node has a replica");
        while !stop.load(Ordering::Relaxed) {
            let random = client.ask("RANDOMKEY");
            assert!(matches!(&random, Value::Bulk(key) if key.starts_with(b"{")), "node {node}: {random:?}");
            let count = ask_replica(&mut member, &format!("CLUSTER COUNTKEYSINSLOT {slot}"));
            assert_eq!(count, Value::Integer(40), "node {node}");
            assert_eq!(
                keys_of(&ask_replica(&mut member, &format!("CLUSTER GETKEYSINSLOT {slot} 100"))),
                names,
                "node {node}"
            );
            assert_eq!(
                keys_of(&ask_replica(&mut member, &format!("CLUSTER GETKEYSINSLOT {slot} 7"))).len(),
                7
            );
            let none = ask_replica(&mut member, &format!("CLUSTER GETKEYSINSLOT {} 7", slot - 1));
            assert_eq!(none, Value::Array(Vec::new()), "node {node}");
            // Starts within the slot.
            let cursor = u64::from(slot) << 39;
            let page = client.ask(&format!("SCAN {cursor} COUNT 1000"));
            let Value::Array(page) = page else { panic!("node {node}: {page:?}") };
            assert_eq!(keys_of(&page[1]), names, "node {node}");
            assert_eq!(client.ask("DBSIZE"), Value::Integer(40), "node {node}");
            // A separate namespace with keys in many slots.
            let sets: Vec<String> = (0..100).map(|number| format!("SET k{number} v")).collect();
            let sets: Vec<&str> = sets.iter().map(String::as_str).collect();
            assert_eq!(client.ask(&format!("SELECT {node}")), Value::OK);
            assert_eq!(client.ask_all(&sets), vec![Value::OK; 100], "node {node}");
            assert_eq!(
                client.ask_all(&["FLUSHDB", "DBSIZE", "SELECT 0"]),
                [Value::OK, Value::Integer(0), Value::OK]
            );
            rounds[usize::try_from(node - 1).expect("few")].fetch_add(1, Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| {
        let _stop = StopAtEnd(&stop);
        let walk = &walk;
        let walkers = [1, 2, 3].map(|node| scope.spawn(move || walk(node)));
        for cuts in 1..=5 {
            cut_at(&cluster, slot);
            until("all scans to complete", Duration::from_secs(30), || {
                let done = rounds.each_ref().map(|rounds| rounds.load(Ordering::Relaxed));
                let over = walkers.iter().any(|walker| walker.is_finished());
                if over || done.iter().all(|done| *done >= cuts) {
                    Ok(())
                } else {
                    Err(format!("{done:?} rounds"))
                }
            });
        }
        stop.store(true, Ordering::Relaxed);
        walkers.into_iter().for_each(|walker| walker.join().expect("every walk saw all keys"));
    });
}

/// Stops the threads when a test fails; otherwise they would run forever.
struct StopAtEnd<'a>(&'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
