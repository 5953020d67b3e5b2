//! Blocking commands and publish/subscribe in a real cluster.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use net::map::META_SHARD;
use net::resp::Value;
use net::slot::slot_of;

use crate::harness::{Cluster, Redis, SOON, Settings, Signal, Topology, cut_at, shard_of, until};

fn settings() -> Settings {
    // On a busy machine, short timeouts would cause elections.
    let raft = "election_timeout_ms = 1500\nslow_write_ms = 0";
    Settings { shards: 2, cores: 2, one_shard: true, raft, request_timeout_ms: 15_000, ..Settings::default() }
}

/// Returns the strings and numbers of a reply, separated by spaces.
fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) | Value::Verbatim { text: bytes, .. } => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        Value::Simple(text) => text.to_string(),
        Value::Error(text) => text.clone(),
        Value::Integer(number) => number.to_string(),
        Value::Array(values) | Value::Push(values) => values.iter().map(text).collect::<Vec<_>>().join(" "),
        other => format!("{other:?}"),
    }
}

fn ask(client: &mut Redis, command: &str) -> String {
    text(&client.ask(command))
}

fn read(client: &mut Redis) -> String {
    client.read().as_ref().map_or_else(|| "closed".to_owned(), text)
}

#[track_caller]
fn wait_for(client: &mut Redis, command: &str, part: &str) {
    until(&format!("{command} to show {part}"), SOON, || match ask(client, command) {
        reply if reply.contains(part) => Ok(()),
        reply => Err(reply),
    });
}

/// Sends a command on a new connection, and waits until it has blocked. Returns the connection and its id.
fn blocked(address: SocketAddr, command: &str) -> (Redis, String) {
    let mut client = Redis::connect(address);
    let id = ask(&mut client, "CLIENT ID");
    client.send(&[command]);
    wait_for(&mut Redis::connect(address), &format!("CLIENT LIST ID {id}"), "flags=b");
    (client, id)
}

fn subscriber(address: SocketAddr, command: &str) -> Redis {
    let mut client = Redis::connect(address);
    assert_eq!(ask(&mut client, command), format!("{} 1", command.to_lowercase()));
    client
}

/// Returns the leader of a key's shard, and then the other nodes.
fn leader_first(cluster: &Cluster, key: &str) -> Vec<u64> {
    let leader = cluster.wait_for_preferred_leaders()[&shard_of(&cluster.map(), key.as_bytes())];
    let others = cluster.nodes().iter().map(|node| node.id).filter(|id| *id != leader);
    std::iter::once(leader).chain(others).collect()
}

#[test]
fn blocked_clients_are_served_in_order_and_can_be_interrupted() {
    let cluster = Cluster::start(settings());
    let nodes = leader_first(&cluster, "q");
    let (home, away) = (cluster.node(nodes[0]), cluster.node(nodes[1]));
    let (mut producer, mut admin) = (Redis::connect(home.resp), Redis::connect(away.resp));
    let shard = shard_of(&cluster.map(), b"q");
    let committed = || home.status().unwrap().shard(shard).unwrap().committed;

    let before = committed();
    for _ in 0..20 {
        assert_eq!(admin.ask("BLPOP q 0.01"), Value::NullArray);
    }
    assert!(committed() < before + 10, "an empty queue costs no log entry");

    // On a busy machine, a forwarded pop may be so slow that the leader wakes the next worker too. So that one is last.
    let ports = [away.resp, home.resp_cluster, home.resp, away.resp];
    let mut workers: Vec<Redis> = ports.iter().map(|port| blocked(*port, "BLPOP {q}other q 0").0).collect();
    wait_for(&mut admin, "INFO clients", "blocked_clients:2");
    drop(workers.remove(0));
    wait_for(&mut admin, "INFO clients", "blocked_clients:1");
    for (number, worker) in workers.iter_mut().enumerate() {
        producer.ask(&format!("RPUSH q {number}"));
        assert_eq!(read(worker), format!("q {number}"));
    }
    let mut workers = [(); 4].map(|()| blocked(home.resp, "BLMPOP 0 1 q LEFT COUNT 2").0);
    producer.ask("RPUSH q 1 2 3 4 5 6 7");
    assert_eq!(workers.each_mut().map(read), ["q 1 2", "q 3 4", "q 5 6", "q 7"]);
    assert!(ask(&mut Redis::connect(away.resp_cluster), "BLPOP q 0").starts_with("MOVED"));

    for (command, expected) in
        [("UNBLOCK {}", "NullArray"), ("UNBLOCK {} ERROR", "UNBLOCKED"), ("KILL ID {}", "closed")]
    {
        let (mut worker, id) = blocked(away.resp, "BZPOPMIN q 0");
        assert_eq!(ask(&mut admin, &format!("CLIENT {}", command.replace("{}", &id))), "1");
        assert!(read(&mut worker).starts_with(expected), "{command}");
    }

    let mut producer = Redis::connect(home.resp_one_shard);
    producer.ask("XGROUP CREATE s g $ MKSTREAM");
    let commands = [
        "XREAD BLOCK 0 STREAMS t s $ $",
        "XREADGROUP GROUP g c BLOCK 0 STREAMS s >",
        "BLMOVE a b LEFT LEFT 0",
    ];
    let mut workers = commands.map(|command| blocked(away.resp_one_shard, command).0);
    workers[2].send(&["LRANGE b 0 -1"]);
    producer.ask_all(&["XADD s 5 f v", "RPUSH a x"]);
    assert_eq!(workers.each_mut().map(read), ["s 5-0 f v", "s 5-0 f v", "x"]);
    assert_eq!(read(&mut workers[2]), "x");
}

#[test]
fn idle_consumers_cost_no_log_entries() {
    let cluster = Cluster::start(Settings { nodes: 1, ..settings() });
    let (node, shard) = (cluster.node(1), shard_of(&cluster.map(), b"s"));
    let mut producer = Redis::connect(node.resp);
    producer.ask("XGROUP CREATE s g $ MKSTREAM");
    let consume =
        |name| blocked(node.resp, &format!("XREADGROUP GROUP g {name} COUNT 1 BLOCK 0 STREAMS s >")).0;
    let mut consumers: Vec<Redis> = (0..40).map(consume).collect();
    let committed = || node.status().unwrap().shard(shard).unwrap().committed;
    let before = committed();
    for id in 1..=5 {
        producer.ask(&format!("XADD s {id} f v"));
        wait_for(&mut producer, "INFO clients", &format!("blocked_clients:{}\r", 40 - id));
    }
    // A consumer that renews its wait may try for an entry too.
    assert!(committed() < before + 80, "{} entries", committed() - before);
    producer.ask("XGROUP DESTROY s g");
    let errors = consumers.iter_mut().map(read).filter(|reply| reply.starts_with("NOGROUP"));
    assert_eq!(errors.count(), 35);
}

#[test]
fn wait_that_times_out_shows_that_its_consumer_lives() {
    let cluster = Cluster::start(Settings { nodes: 1, ..settings() });
    for address in [cluster.node(1).resp, cluster.node(1).resp_one_shard] {
        let mut client = Redis::connect(address);
        client.ask_all(&["XGROUP CREATE s g $ MKSTREAM", "XADD s 1 f v"]);
        assert_eq!(ask(&mut client, "XREADGROUP GROUP g a STREAMS s >"), "s 1-0 f v");
        let seen = |client: &mut Redis| ask(client, "XINFO STREAM s FULL");
        for consumer in ["a", "new"] {
            let before = seen(&mut client);
            let wait = format!("XREADGROUP GROUP g {consumer} BLOCK 20 STREAMS s >");
            assert_eq!(client.ask(&wait), Value::NullArray);
            until("a later time", SOON, || {
                (seen(&mut client) != before).then_some(()).ok_or_else(String::new)
            });
        }
        assert!(ask(&mut client, "XINFO CONSUMERS s g").contains("name new pending 0"));
        assert!(ask(&mut client, "XPENDING s g - + 9").ends_with(" 1"), "nothing was delivered again");
    }
}

#[test]
fn read_that_finds_nothing_shows_that_its_consumer_lives() {
    let cluster = Cluster::start(Settings { nodes: 1, ..settings() });
    for address in [cluster.node(1).resp, cluster.node(1).resp_one_shard] {
        let [mut client, mut worker] = [(); 2].map(|()| Redis::connect(address));
        client.ask_all(&["XGROUP CREATE s g $ MKSTREAM", "XGROUP CREATE s h $"]);
        let seen = |client: &mut Redis| ask(client, "XINFO STREAM s FULL");
        let poll = "XREADGROUP GROUP g a STREAMS s >";
        for lines in [&[poll][..], &["MULTI", poll, "EXEC"], &["XAUTOCLAIM s g a 0 0"], &["XCLAIM s g c 0 1"]]
        {
            let before = seen(&mut client);
            until("a later time", SOON, || {
                client.ask_all(lines);
                (seen(&mut client) != before).then_some(()).ok_or_else(String::new)
            });
        }
        assert!(ask(&mut client, "XINFO CONSUMERS s g").contains("name a pending 0"));

        // A wait without a timeout counts from its start, also after a long job.
        let wait = "XREADGROUP GROUP h b BLOCK 0 STREAMS s >";
        for id in 1..=2 {
            let before = seen(&mut client);
            worker.send(&[wait]);
            wait_for(&mut client, "INFO clients", "blocked_clients:1\r");
            assert_ne!(seen(&mut client), before);
            client.ask(&format!("XADD s {id} f v"));
            assert_eq!(read(&mut worker), format!("s {id}-0 f v"));
            // A consumer's time is written at most once a second, so the job must take longer.
            std::thread::sleep(Duration::from_millis(1100));
        }
    }
}

#[test]
fn workers_and_subscribers_outlive_a_leader_and_a_split() {
    const JOBS: usize = 60;
    let mut cluster = Cluster::start(settings());
    let nodes = leader_first(&cluster, "a");
    let (near, far) = (cluster.node(nodes[1]).resp, cluster.node(nodes[2]).resp);
    let mut listeners = [subscriber(near, "SUBSCRIBE a"), subscriber(far, "SUBSCRIBE a")];
    let work = |address| {
        let (mut client, _) = blocked(address, "BLPOP a 0");
        std::thread::spawn(move || {
            let mut jobs = vec![read(&mut client)];
            while jobs.last().is_some_and(|job| job.starts_with("a ") && job != "a end") {
                jobs.push(ask(&mut client, "BLPOP a 0"));
            }
            jobs
        })
    };
    let workers = [near, near, far].map(work);
    let mut producer = Redis::connect(near);
    for job in 0..JOBS {
        producer.send(&["MULTI", &format!("RPUSH a {job}"), &format!("PUBLISH a {job}"), "EXEC"]);
        match job {
            // The slot of the key is in the upper half of its shard.
            20 => cut_at(&cluster, slot_of(b"a")),
            39 => lead(&cluster, shard_of(&cluster.map(), b"a"), nodes[0]),
            40 => cluster.node_mut(nodes[0]).kill(),
            _ => {}
        }
        let replies = [(); 4].map(|()| read(&mut producer));
        assert!(replies[3].split(' ').all(|word| word.parse::<u64>().is_ok()), "{job}: {replies:?}");
    }
    producer.ask("RPUSH a end end end");
    let mut jobs: Vec<String> = workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect();
    let mut expected: Vec<String> =
        (0..JOBS).map(|job| format!("a {job}")).chain(["a end"; 3].map(str::to_owned)).collect();
    jobs.sort();
    expected.sort();
    assert_eq!(jobs, expected);
    producer.ask("PUBLISH a end");
    for listener in &mut listeners {
        (0..JOBS).for_each(|job| assert_eq!(read(listener), format!("message a {job}")));
        assert_eq!(read(listener), "message a end");
    }
}

#[test]
fn pops_across_shards_keep_the_order_of_keys_and_can_be_interrupted() {
    let cluster = Cluster::start(settings());
    assert_ne!(shard_of(&cluster.map(), b"a"), shard_of(&cluster.map(), b"b"));
    let (node, other) = (cluster.node(1), cluster.node(2));
    let (mut client, mut producer) = (Redis::connect(node.resp), Redis::connect(other.resp));
    assert!(ask(&mut Redis::connect(node.resp_cluster), "BLPOP a b 0").starts_with("CROSSSLOT"));
    assert!(ask(&mut client, "BLMOVE a b LEFT LEFT 0").starts_with("CROSSSLOT"));
    producer.ask_all(&["RPUSH a 1 2 3", "RPUSH b 4", "ZADD z 1.5 x 2 y"]);
    for (command, expected) in [
        ("BLPOP c b a 0", "b 4"),
        ("BRPOP c b a z 0", "a 3"),
        ("BLMPOP 0 2 b a LEFT COUNT 5", "a 1 2"),
        ("BLPOP a z 0", "WRONGTYPE"),
        ("BZPOPMIN a z 0", "z x 1.5"),
        ("BZMPOP 0 2 b z MAX", "z y 2"),
        ("BZPOPMAX a b z 0.05", "NullArray"),
    ] {
        let reply = ask(&mut client, command);
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
    for (command, expected) in
        [("UNBLOCK {}", "NullArray"), ("UNBLOCK {} ERROR", "UNBLOCKED"), ("KILL ID {}", "closed")]
    {
        let (mut worker, id) = blocked(node.resp, "BLPOP a b 0");
        assert_eq!(ask(&mut client, &format!("CLIENT {}", command.replace("{}", &id))), "1");
        assert!(read(&mut worker).starts_with(expected), "{command}");
    }
    drop(blocked(node.resp, "BLPOP a b 0"));
    wait_for(&mut client, "INFO clients", "blocked_clients:0");

    // Both leaders may wake the first worker, which takes only one element.
    for _ in 0..5 {
        let mut workers = [(); 2].map(|()| blocked(node.resp, "BLPOP a b 0").0);
        producer.ask_all(&["RPUSH a 1", "RPUSH b 2"]);
        let mut jobs = workers.each_mut().map(read);
        jobs.sort();
        assert_eq!(jobs, ["a 1", "b 2"]);
    }
    let mut workers = [(); 3].map(|()| blocked(node.resp, "BLMPOP 0 2 a b LEFT COUNT 2").0);
    producer.ask("RPUSH b 1 2 3 4 5");
    assert_eq!(workers.each_mut().map(read), ["b 1 2", "b 3 4", "b 5"]);

    let keys = Vec::from_iter((0..1024).map(|number| format!("k{number}"))).join(" ");
    let (mut worker, _) = blocked(node.resp, &format!("BLPOP {keys} 0"));
    producer.ask("RPUSH k1023 x");
    assert_eq!(read(&mut worker), "k1023 x");
    assert!(ask(&mut client, &format!("BLPOP {keys} a 0")).contains("at most 1024 keys"));
}

#[test]
fn pops_across_shards_outlive_a_leader_and_a_split() {
    let mut cluster = Cluster::start(settings());
    let nodes = leader_first(&cluster, "a");
    let (near, far) = (cluster.node(nodes[1]).resp, cluster.node(nodes[2]).resp);
    let work = |(address, command): (SocketAddr, &'static str)| {
        let (mut client, _) = blocked(address, command);
        std::thread::spawn(move || {
            let mut jobs = vec![read(&mut client)];
            while jobs.last().is_some_and(|job| job.contains(" job")) {
                jobs.push(ask(&mut client, command));
            }
            jobs
        })
    };
    let workers =
        [(near, "BLPOP a b d 0"), (near, "BLMPOP 0 3 d b a LEFT"), (far, "BLPOP b d a 0")].map(work);
    let (mut producer, mut expected) = (Redis::connect(near), vec!["b end".to_owned(); 3]);
    for number in 0..60 {
        let jobs = ["a", "b", "d"].map(|key| format!("{key} job{number}"));
        jobs.iter().for_each(|job| producer.send(&[&format!("RPUSH {job}")]));
        match number {
            // This separates `a` from `d`.
            20 => cut_at(&cluster, slot_of(b"a")),
            39 => lead(&cluster, shard_of(&cluster.map(), b"a"), nodes[0]),
            40 => cluster.node_mut(nodes[0]).kill(),
            _ => {}
        }
        let replies = [(); 3].map(|()| read(&mut producer));
        assert!(replies.iter().all(|reply| reply.parse::<u64>().is_ok()), "{number}: {replies:?}");
        expected.extend(jobs);
    }
    wait_for(&mut producer, "EXISTS a b d", "0");
    producer.ask("RPUSH b end end end");
    let mut jobs: Vec<String> = workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect();
    jobs.sort();
    expected.sort();
    assert_eq!(jobs, expected);
}

/// Moves the leadership of a shard to a node.
fn lead(cluster: &Cluster, shard: u32, node: u64) {
    let topology = Topology::at(cluster.endpoints());
    until("the leadership to move", SOON, || {
        let _ = topology.groups().ask(async move |client| client.transfer_leader(shard, Some(node)).await);
        let members = topology.groups().describe(shard)?.members;
        members.iter().any(|it| it.is_leader && it.node == node).then_some(()).ok_or_else(String::new)
    });
}

#[test]
fn messages_and_counts_reach_all_nodes() {
    let mut cluster = Cluster::start(Settings { replicas: 1, ..settings() });
    let holders = cluster.map().shard(shard_of(&cluster.map(), b"news")).unwrap().plan.placed.clone();
    let away = cluster.nodes().iter().find(|node| !holders.contains(&node.id)).unwrap();
    let home = cluster.node(*holders.first().unwrap());
    let mut publisher = Redis::connect(home.resp);
    assert_eq!(ask(&mut publisher, "PUBLISH news early"), "0");
    let mut plain =
        [away.resp, away.resp_one_shard, home.resp].map(|port| subscriber(port, "SUBSCRIBE news"));
    let mut pattern = subscriber(away.resp, "PSUBSCRIBE n*");
    let mut sharded = subscriber(away.resp_cluster, "SSUBSCRIBE news");
    publisher.ask_all(&["PUBLISH news 1", "SPUBLISH news 2"]);
    assert_eq!(plain.each_mut().map(read), ["message news 1"; 3]);
    assert_eq!([read(&mut pattern), read(&mut sharded)], ["pmessage n* news 1", "smessage news 2"]);
    wait_for(&mut publisher, "PUBSUB SHARDNUMSUB news", "news 1");
    let counts =
        publisher.ask_all(&["PUBSUB NUMSUB news x", "PUBSUB NUMPAT", "PUBSUB CHANNELS", "PUBLISH news 3"]);
    assert_eq!(counts.iter().map(text).collect::<Vec<_>>(), ["news 3 x 0", "1", "news", "4"]);

    assert_eq!([read(&mut pattern), ask(&mut pattern, "PING")], ["pmessage n* news 3", "pong "]);
    assert!(ask(&mut pattern, "GET a").starts_with("ERR Can't execute 'get'"));
    assert_eq!([ask(&mut pattern, "RESET"), ask(&mut pattern, "PING")], ["RESET", "PONG"]);
    pattern.ask_all(&["HELLO 3", "SUBSCRIBE own"]);
    publisher.ask("PUBLISH own 4");
    assert!(matches!(pattern.read(), Some(Value::Push(_))));
    assert_eq!(pattern.ask("GET a"), Value::Null);
    drop(plain);
    wait_for(&mut publisher, "PUBSUB NUMSUB news", "news 0");

    let (mut worker, _) = blocked(away.resp, "BLPOP q 0");
    let (away, begun) = (away.id, Instant::now());
    cluster.node(away).signal(Signal::Terminate);
    assert_eq!([read(&mut worker), read(&mut sharded)], ["closed"; 2]);
    assert!(cluster.node_mut(away).wait_exit(SOON).success() && begun.elapsed() < Duration::from_secs(15));
    wait_for(&mut publisher, "PUBSUB NUMSUB own", "own 0");
}

#[test]
fn pipelined_subscriptions_take_effect_together() {
    let cluster = Cluster::start(settings());
    let (mut client, mut publisher) =
        (Redis::connect(cluster.node(1).resp), Redis::connect(cluster.node(2).resp));
    let mut lines: Vec<String> = (0..400).map(|number| format!("SUBSCRIBE c{number}")).collect();
    lines.extend(["UNSUBSCRIBE c0", "SUBSCRIBE last", "PING"].map(str::to_owned));
    client.send(&lines.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(read(&mut client), "subscribe c0 1");
    publisher.ask_all(&["PUBLISH c0 no", "PUBLISH last yes"]);
    for number in 1..400 {
        assert_eq!(read(&mut client), format!("subscribe c{number} {}", number + 1));
    }
    assert_eq!([read(&mut client), read(&mut client)], ["unsubscribe c0 399", "subscribe last 400"]);
    let mut rest = [read(&mut client), read(&mut client)];
    rest.sort();
    assert_eq!(rest, ["message last yes", "pong "]);
}

#[test]
fn slow_subscriber_and_user_without_permission_are_cut_off() {
    let cluster = Cluster::start(Settings { nodes: 1, ..settings() });
    let address = cluster.node(1).resp;
    let mut admin = Redis::connect(address);
    let (slow, mut fast) = (subscriber(address, "SUBSCRIBE big"), subscriber(address, "SUBSCRIBE big"));
    let publish = format!("PUBLISH big {}", "x".repeat(512 << 10));
    let mut sent = 0;
    while ask(&mut admin, &publish) == "2" {
        assert!(read(&mut fast).len() > 512 << 10);
        sent += 1;
        assert!(sent < 128, "64 MiB are unread");
        if sent == 60 {
            let list = ask(&mut admin, "CLIENT LIST TYPE pubsub");
            let sizes = list.split(' ').filter_map(|field| field.strip_prefix("omem=")?.parse::<u64>().ok());
            assert!(sizes.max() > Some(16 << 20), "{list}");
        }
    }
    assert!(sent >= 64 && read(&mut fast).starts_with("message"), "closed after {sent} messages");
    assert_eq!(cluster.node(1).metric("ringkv_client_memory_closed_total").unwrap(), 1);
    assert!(ask(&mut admin, "INFO stats").contains("evicted_clients:1"));
    let named = format!("client={}", slow.stream.local_addr().unwrap());
    until("the warning", SOON, || (cluster.node(1).says(&named) == 1).then_some(()).ok_or_else(String::new));

    assert_eq!(ask(&mut admin, "ACL SETUSER app on >secret ~q &a &b +@all"), "OK");
    let [mut first, mut second, mut worker] = [(); 3].map(|()| Redis::connect(address));
    for client in [&mut first, &mut second, &mut worker] {
        assert_eq!(ask(client, "AUTH app secret"), "OK");
    }
    assert!(ask(&mut first, "SUBSCRIBE c").starts_with("NOPERM"));
    assert_eq!(
        [ask(&mut first, "SUBSCRIBE a"), ask(&mut second, "SUBSCRIBE b")],
        ["subscribe a 1", "subscribe b 1"]
    );
    worker.send(&["BLPOP q 0"]);
    wait_for(&mut admin, "INFO clients", "blocked_clients:1");
    admin.ask_all(&["ACL SETUSER app resetkeys resetchannels &b", "PUBLISH a 1", "PUBLISH b 2", "RPUSH q x"]);
    assert_eq!([read(&mut first), read(&mut second)], ["closed", "message b 2"]);
    assert!(read(&mut worker).starts_with("NOPERM"));
    admin.ask("ACL DELUSER app");
    assert_eq!([read(&mut second), ask(&mut admin, "LLEN q")], ["closed", "1"]);
}

#[test]
fn new_command_without_a_majority_gets_the_reason() {
    let mut cluster = Cluster::start(Settings { request_timeout_ms: 4_000, ..settings() });
    let mut client = Redis::connect(cluster.node(1).resp);
    wait_for(&mut client, "ACL SETUSER app on >secret", "OK");
    wait_for(&mut client, "ACL USERS", "app");
    cluster.node_mut(2).kill();
    cluster.node_mut(3).kill();
    wait_for(&mut client, "PING", "no majority");
    for command in ["BLPOP q 0.1", "LPUSH q a"] {
        let reply = ask(&mut client, command);
        let reason = "no majority; no contact with node 2, 3";
        assert!(reply.starts_with("CLUSTERDOWN") && reply.contains(reason), "{reply}");
    }
}

#[test]
fn pop_that_no_leader_has_got_ends_at_the_request_timeout() {
    let mut cluster = Cluster::start(Settings { request_timeout_ms: 4_000, ..settings() });
    let mut client = Redis::connect(cluster.node(1).resp);
    cluster.node_mut(2).kill();
    cluster.node_mut(3).kill();
    // If the node leads the shard, it steps down during these reads.
    wait_for(&mut client, "LLEN q", "CLUSTERDOWN");
    let begun = Instant::now();
    let reply = ask(&mut client, "LPOP q");
    assert!(reply.starts_with("CLUSTERDOWN") && begun.elapsed() < Duration::from_secs(20), "{reply}");
}

#[test]
fn pop_in_doubt_outlasts_unconfirmed_users() {
    let mut cluster = Cluster::start(Settings { request_timeout_ms: 4_000, ..settings() });
    // The leader of the meta shard would trust its users until it steps down.
    let leaders = cluster.wait_for_preferred_leaders();
    let map = cluster.map();
    let is_apart = |key: &&str| leaders[&shard_of(&map, key.as_bytes())] != leaders[&META_SHARD];
    let key = ["a", "b"].into_iter().find(is_apart).expect("the leaders are spread");
    let (nodes, shard) = (leader_first(&cluster, key), shard_of(&map, key.as_bytes()));
    let [mut worker, mut other] = [(); 2].map(|()| Redis::connect(cluster.node(nodes[0]).resp));
    wait_for(&mut other, "ACL SETUSER app on >secret", "OK");
    wait_for(&mut other, "ACL USERS", "app");
    assert_eq!(ask(&mut worker, &format!("RPUSH {key} v w x y")), "4");
    // After two pops with an effect, the next one is not tried as a read first, which would need a majority.
    assert_eq!([(); 2].map(|()| ask(&mut worker, &format!("LPOP {key}"))), ["v", "w"]);

    let flushed = || cluster.node(nodes[0]).status().unwrap().shard(shard).unwrap().flushed;
    // The followers alone may have committed the last entry.
    let committed = cluster.node(nodes[0]).status().unwrap().shard(shard).unwrap().committed;
    nodes[1..].iter().for_each(|id| cluster.node(*id).signal(Signal::Stop));
    let before = flushed().max(committed);
    worker.send(&[&format!("LPOP {key}")]);
    until("the pop to be in the log", SOON, || (flushed() > before).then_some(()).ok_or_else(String::new));
    nodes[1..].iter().for_each(|id| cluster.node_mut(*id).kill());
    // Each read takes a request timeout. The pop needs one for its first attempt, and one to give up on the users.
    for _ in 0..3 {
        wait_for(&mut other, &format!("LLEN {key}"), "CLUSTERDOWN");
    }
    nodes[1..].iter().for_each(|id| cluster.node_mut(*id).start());
    assert_eq!(read(&mut worker), "x");
    assert_eq!(ask(&mut worker, &format!("LRANGE {key} 0 -1")), "y");
}
