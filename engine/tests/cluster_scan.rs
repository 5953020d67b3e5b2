//! `SCAN` on real nodes: a cursor works on every node, whatever happens between two pages, and the scan ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use net::protocol::{AdminOp, Op};
use net::resp::Value;
use net::slot::slot_of;

use crate::harness::{
    Cluster, LEADERS_STAY, MIB, Redis, SOON, Settings, bytes_below, cut_at, keys_of, text_of, until,
};

/// Hash tag of many keys. Its slot is in the upper half of its shard, so a split moves it to the child.
const TAG: &[u8] = b"many";
/// Number of keys in one slot: more than fit into a page.
const TAGGED: usize = 1500;
const OTHERS: usize = 1500;
/// Number of open scans.
const OPEN: usize = 5000;
/// Larger cursors lose precision in clients that store them as floating-point numbers.
const EXACT_MAX: u64 = 1 << 53;

fn fill(client: &mut Redis) -> Vec<String> {
    let tagged = (0..TAGGED).map(|number| format!("{{many}}{number}"));
    let names: Vec<String> = tagged.chain((0..OTHERS).map(|number| format!("key:{number}"))).collect();
    for part in names.chunks(500) {
        let pairs: Vec<String> = part.iter().map(|name| format!("{name} v")).collect();
        assert_eq!(client.ask(&format!("MSET {}", pairs.join(" "))), Value::OK);
    }
    names
}

fn page_of(reply: &Value) -> (u64, Vec<String>) {
    let Value::Array(page) = reply else { panic!("{reply:?}") };
    let Value::Bulk(cursor) = &page[0] else { panic!("{page:?}") };
    let cursor = std::str::from_utf8(cursor).expect("digits").parse().expect("a number");
    assert!(cursor < EXACT_MAX, "{cursor}");
    (cursor, keys_of(&page[1]).into_iter().collect())
}

/// Progress of a scan: the number of pages, and how often each key was returned.
#[derive(Default)]
struct Scan {
    cursor: u64,
    pages: usize,
    seen: BTreeMap<String, usize>,
}

impl Scan {
    /// Reads a page and returns its keys; `None` after the last one.
    fn step(&mut self, client: &mut Redis) -> Option<Vec<String>> {
        if self.pages > 0 && self.cursor == 0 {
            return None;
        }
        let (cursor, keys) = page_of(&client.ask(&format!("SCAN {} COUNT 10", self.cursor)));
        self.cursor = cursor;
        self.pages += 1;
        assert!(self.pages <= TAGGED + OTHERS, "a scan ends");
        keys.iter().for_each(|key| *self.seen.entry(key.clone()).or_default() += 1);
        Some(keys)
    }

    fn assert_once_each(&self, names: &[String]) {
        let missing: Vec<&String> = names.iter().filter(|name| !self.seen.contains_key(*name)).collect();
        assert!(missing.is_empty(), "left out: {missing:?}");
        let twice: Vec<&String> = self.seen.iter().filter(|(_, count)| **count > 1).map(|it| it.0).collect();
        assert!(twice.is_empty(), "returned again: {twice:?}");
    }
}

#[test]
fn a_cursor_is_valid_on_every_node() {
    let mut cluster = Cluster::start(Settings { cores: 2, ..Settings::default() });
    let connect = |cluster: &Cluster| -> Vec<Redis> {
        // Consecutive connections go to different cores, so these reach all of them.
        let nodes = cluster.nodes().iter().chain(cluster.nodes());
        nodes.map(|node| Redis::connect(node.resp)).collect()
    };
    let mut clients = connect(&cluster);
    let names = fill(&mut clients[0]);

    // Read each page from another core or node, with many other scans open.
    let mut scan = Scan::default();
    scan.step(&mut clients[0]);
    let others = vec!["SCAN 0 COUNT 10"; OPEN];
    clients[0].ask_all(&others).iter().for_each(|page| assert_ne!(page_of(page).0, 0));
    for turn in 0.. {
        let client = turn % clients.len();
        if scan.step(&mut clients[client]).is_none() {
            break;
        }
    }
    scan.assert_once_each(&names);

    // Delete the last key of each page, split a shard, and restart all nodes during the scan.
    let mut scan = Scan::default();
    let slot = slot_of(TAG);
    for turn in 0.. {
        let client = turn % clients.len();
        let Some(keys) = scan.step(&mut clients[client]) else { break };
        if let Some(last) = keys.last() {
            clients[client].ask(&format!("DEL {last}"));
        }
        if turn == 20 {
            cut_at(&cluster, slot);
        }
        if turn == 40 {
            cluster.kill_all();
            cluster.start_until_led();
            clients = connect(&cluster);
        }
    }
    scan.assert_once_each(&names);
}

#[test]
fn a_scan_ends_while_keys_are_added() {
    let cluster = Cluster::start(Settings::default());
    let address = cluster.node(1).resp;
    let names = fill(&mut Redis::connect(address));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = Redis::connect(address);
            for round in 0.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let sets: Vec<String> = (0..50).map(|at| format!("SET {{many}}new:{round}:{at} v")).collect();
                client.ask_each(sets.iter());
            }
        });
        let mut scan = Scan::default();
        let mut client = Redis::connect(cluster.node(2).resp);
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            while scan.step(&mut client).is_some() {}
            scan.assert_once_each(&names);
        }));
        stop.store(true, Ordering::Relaxed);
        ended.expect("the scan ends and leaves nothing out");
    });
}

#[test]
fn cluster_port_misses_no_keys_while_a_leader_moves() {
    let cluster = Cluster::start(Settings { shards: 3, raft: LEADERS_STAY, ..Settings::default() });
    let mut plain = Redis::connect(cluster.node(1).resp);
    let names = BTreeSet::from_iter(fill(&mut plain));
    for command in ["KEYS *", "SCAN 0 COUNT 10000", "SCAN 0 MATCH key:* COUNT 10000", "FLUSHALL"] {
        let leader = cluster.wait_for_preferred_leaders()[&1];
        let (turns, mut found) = ([leader % 3 + 1, leader, (leader + 1) % 3 + 1], BTreeSet::new());
        for node in turns {
            let mut client = Redis::connect(cluster.node(node).resp_cluster);
            // The first node has had its turn.
            until("the leadership to move", SOON, || {
                if node != leader || cluster.leaders()?[&1] == turns[0] {
                    return Ok(());
                }
                let transfer = Op::Admin(AdminOp::TransferLeader { node: Some(turns[0]) });
                Err(format!("{:?}", cluster.node(leader).wire().call(1, transfer)))
            });
            let mut reply = client.ask(command);
            while let Some(options) = command.strip_prefix("SCAN 0") {
                let (cursor, keys) = page_of(&reply);
                found.extend(keys);
                if cursor == 0 {
                    break;
                }
                reply = client.ask(&format!("SCAN {cursor}{options}"));
            }
            found.extend(if command == "KEYS *" { keys_of(&reply) } else { BTreeSet::new() });
        }
        match command {
            "FLUSHALL" => assert_eq!(plain.ask("DBSIZE"), Value::Integer(0)),
            _ if command.contains("MATCH") => assert_eq!(found.len(), OTHERS),
            _ => assert!(found == names, "{command} has found {} keys", found.len()),
        }
    }
}

#[test]
fn randomkey_reaches_all_parts_of_a_crowded_slot() {
    let cluster = Cluster::start(Settings::single(1));
    let mut client = Redis::connect(cluster.node(1).resp);
    let pairs = String::from_iter((0..3000).map(|number| format!(" {{many}}{number:04} v")));
    assert_eq!(client.ask(&format!("MSET{pairs}")), Value::OK);
    let thousands = (0..200).map(|_| text_of(client.ask("RANDOMKEY"))[..7].to_owned());
    assert_eq!(BTreeSet::from_iter(thousands).len(), 3);
}

/// Returns the size of each node's state machines. The log has its own limit, `wal.retain_bytes`.
fn state_bytes(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes().iter().map(|node| bytes_below(&node.replica_folders(0))).collect()
}

#[test]
fn an_emptied_store_gives_its_disk_space_back_without_writes() {
    let cluster = Cluster::start(Settings::default());
    let mut client = Redis::connect(cluster.node(1).resp);
    let value = "v".repeat(64 << 10);
    let sets: Vec<String> = (0..1600).map(|number| format!("SET key:{number} {value}")).collect();
    for part in sets.chunks(40) {
        client.ask_each(part.iter());
    }
    until("most values to be in files", Duration::from_secs(30), || {
        let full = state_bytes(&cluster);
        if full.iter().all(|bytes| *bytes > 50 * MIB) { Ok(()) } else { Err(format!("{full:?} bytes")) }
    });
    // A node refuses writes while it has too much left to apply.
    cluster.wait_until_all_caught_up(Duration::from_secs(30));
    assert_eq!(client.ask("FLUSHALL"), Value::OK);
    until("the state machines to give their space back", Duration::from_secs(90), || {
        let left = state_bytes(&cluster);
        if left.iter().all(|bytes| *bytes < 8 * MIB) {
            Ok(())
        } else {
            Err(format!("{left:?} bytes are left"))
        }
    });
}

#[test]
fn a_flush_deletes_pages_that_exceed_the_limit_of_an_entry() {
    let cluster = Cluster::start(Settings { value_bytes_max: 64 << 10, ..Settings::default() });
    let mut client = Redis::connect(cluster.node(1).resp);
    // More keys would be removed as a range.
    let sets: Vec<String> = (0..900).map(|number| format!("SET {{many}}{number:0900} v")).collect();
    for part in sets.chunks(40) {
        client.ask_each(part.iter());
    }
    assert_eq!(client.ask("DBSIZE"), Value::Integer(900));
    assert_eq!(client.ask("FLUSHALL"), Value::OK);
    assert_eq!(client.ask("DBSIZE"), Value::Integer(0));
}

#[test]
fn a_flush_of_many_keys_takes_few_entries() {
    let cluster = Cluster::start(Settings { one_shard: true, ..Settings::single(1) });
    let node = cluster.node(1);
    let committed = || node.status().expect("a status").shard(1).expect("a replica").committed;
    let mut clients = [node.resp, node.addresses().resp_one_shard].map(Redis::connect);
    let keys = clients.each_mut().map(|client| fill(client).len());
    for (client, keys) in clients.iter_mut().zip(keys) {
        assert_eq!(client.ask("DBSIZE"), Value::Integer(i64::try_from(keys).expect("few")));
        let before = committed();
        assert_eq!(client.ask_all(&["FLUSHALL", "DBSIZE"]), [Value::OK, Value::Integer(0)]);
        // Pages would take at least eight.
        assert!(committed() - before < 6, "{} entries", committed() - before);
    }
}
