//! Formats the state of a cluster as text and as JSON.

use std::collections::BTreeSet;

use engine_node::cluster::topology::{Change, ChangeKind};
use net::map::{ClusterMap, NodeInfo, ShardInfo};
use net::protocol::{Assignment, ClusterAccount, ClusterOp, PlannedMove, StuckShard};
use serde_json::{Value, json};

use super::load::{Load, Loads};
use crate::cli::text::span;

/// Formats the map as two tables. For the current epoch, includes the load and the moves in progress.
pub fn text(account: &ClusterAccount, present: bool, loads: &Loads) -> String {
    let Some(map) = &account.map else { return format!("epoch {}\n", account.epoch) };
    node_table(account, map, present) + &shard_table(account, map, present, loads)
}

fn node_table(account: &ClusterAccount, map: &ClusterMap, present: bool) -> String {
    let user_shards = map.shards.iter().filter(|shard| shard.slots.is_some()).count();
    let mut out = format!("epoch {}: {} nodes, {user_shards} shards\n", map.epoch, map.nodes.len());
    out += &format!(
        "{:>5}  {:<22} {:>6} {:>9} {:>7}  {:<8}\n",
        "node", "address", "leads", "replicas", "weight", "zone"
    );
    for node in &map.nodes {
        let count = |counts: &std::collections::BTreeMap<u64, u32>| match present {
            true => counts.get(&node.id).copied().unwrap_or(0).to_string(),
            false => "-".to_owned(),
        };
        let mut notes = Vec::new();
        if node.leaving {
            notes.push("leaving".to_owned());
        }
        if let Some(silent) = account.silent_ms.get(&node.id).filter(|_| present) {
            notes.push(format!("no contact for {}", span(*silent)));
        }
        let line = format!(
            "{:>5}  {:<22} {:>6} {:>9} {:>7}  {:<8}  {}",
            node.id,
            node.binary_addr,
            count(&account.leaders),
            count(&account.replicas),
            node.weight.max(1),
            node.zone.as_deref().unwrap_or("-"),
            notes.join("; ")
        );
        out += &format!("{}\n", line.trim_end());
    }
    out
}

fn shard_table(account: &ClusterAccount, map: &ClusterMap, present: bool, loads: &Loads) -> String {
    let columns = |[keys, size, rate]: [String; 3]| match present {
        true => format!("{keys:>10} {size:>11} {rate:>11} "),
        false => String::new(),
    };
    let head = format!(
        "{:>5}  {:<13} {:>6}  {:<14} {:<14}{}",
        "shard",
        "slots",
        "leader",
        "replicas on",
        "placed on",
        columns(["keys", "size", "requests/s"].map(str::to_owned))
    );
    let mut out = format!("{}\n", head.trim_end());
    for shard in &map.shards {
        let slots = match shard.slots {
            Some(range) => format!("{}-{}", range.first, range.last),
            None => "meta".to_owned(),
        };
        let line = format!(
            "{:>5}  {slots:<13} {:>6}  {:<14} {:<14}{} {}",
            shard.id,
            shard.leader.map_or("-".to_owned(), |node| node.to_string()),
            nodes(shard.replicas.iter().map(|replica| replica.node).collect()),
            nodes(shard.plan.placed.clone()),
            columns(loads.get(&shard.id).map_or_else(|| ["-"; 3].map(str::to_owned), Load::cells)),
            notes(account, shard, present).join("; ")
        );
        out += &format!("{}\n", line.trim_end());
    }
    if present && !loads.is_empty() {
        out += "keys and sizes may be 5 s old; the keys of large shards are estimated\n";
    }
    if present {
        match account.moving.len() + account.waiting.len() {
            0 => out += "no shard is moving\n",
            _ => out += &format!("{} moving, {} waiting\n", account.moving.len(), account.waiting.len()),
        }
    }
    out
}

fn notes(account: &ClusterAccount, shard: &ShardInfo, present: bool) -> Vec<String> {
    let mut notes = Vec::new();
    if present {
        let of = |moves: &[PlannedMove]| moves.iter().find(|it| it.shard == shard.id).cloned();
        if let Some(it) = of(&account.moving) {
            notes.push(format!("moving to {}", nodes(it.to)));
        } else if let Some(it) = of(&account.waiting) {
            notes.push(format!("waiting to move to {}", nodes(it.to)));
        }
        if let Some(stuck) = account.stuck.iter().find(|it| it.shard == shard.id) {
            notes.push(stuck_for(stuck));
        }
        if account.unheard.contains(&shard.id) {
            notes.push("no known leader".to_owned());
        }
    }
    if shard.plan.pinned {
        notes.push("pinned".to_owned());
    }
    if let Some(split) = shard.plan.split {
        notes.push(format!("splitting at slot {} into shard {}", split.at, split.into));
    }
    notes
}

/// Describes why a shard is stuck, and for how long.
pub fn stuck_for(stuck: &StuckShard) -> String {
    format!("stuck for {}: {}", span(stuck.for_ms), stuck.why)
}

fn nodes(ids: Vec<u64>) -> String {
    match ids.is_empty() {
        true => "-".to_owned(),
        false => ids.iter().map(u64::to_string).collect::<Vec<_>>().join(","),
    }
}

/// Formats the cluster's state as JSON. The ids of data directories are strings, because many JSON parsers
/// cannot represent such large numbers.
pub fn json(account: &ClusterAccount) -> Value {
    let mut value = serde_json::to_value(account).expect("plain data can be written");
    for node in value["map"]["nodes"].as_array_mut().into_iter().flatten() {
        let store = node["store"].as_u64().unwrap_or(0);
        node["store"] = store.to_string().into();
    }
    if let Some(users) = value.pointer_mut("/map/users").and_then(Value::as_object_mut) {
        users.retain(|name, _| account.map.as_ref().is_some_and(|map| map.users.contains_key(name)));
    }
    value["settings"] = account.map.as_ref().map(super::settings::json).into();
    value
}

/// Formats the result of a change or a dry run as JSON.
pub fn change_json(account: &ClusterAccount, done: bool) -> Value {
    let mut value = json(account);
    value["done"] = done.into();
    value
}

/// Formats the result of a change or a dry run as text.
pub fn change_text(op: &ClusterOp, account: &ClusterAccount, dry_run: bool) -> String {
    let would = if dry_run { "would " } else { "" };
    let s = if dry_run { "" } else { "s" };
    let split = |shard| account.map.as_ref().and_then(|map| map.shard(shard)?.plan.split);
    let pinned = account.map.iter().flat_map(|map| &map.shards).filter(|shard| shard.plan.pinned).count();
    let what = match op {
        ClusterOp::Users | ClusterOp::SetUser { .. } | ClusterOp::RemoveUser { .. } => "the users".to_owned(),
        ClusterOp::Set(Assignment { name, value, .. }) => {
            format!("{name} {} {}", if dry_run { "would be set to" } else { "set to" }, value.trim())
        }
        ClusterOp::Scrub {} => "the data are verified".to_owned(),
        ClusterOp::Map { .. } => "the cluster map".to_owned(),
        ClusterOp::Join { node } => format!("node {} is in the cluster map", node.id),
        ClusterOp::Leave { node, stay: true, .. } => format!("node {node} {would}stay{s}"),
        ClusterOp::Leave { node, .. } | ClusterOp::ConfirmedLeave { node, .. } => {
            format!("node {node} {would}move{s} its replicas to other nodes and {would}leave{s}")
        }
        ClusterOp::Move { shard, nodes: to, .. } | ClusterOp::ConfirmedMove { shard, nodes: to, .. } => {
            format!("shard {shard} {would}belong{s} on nodes {}", nodes(to.clone()))
        }
        ClusterOp::Rebalance { .. } if pinned > 0 => {
            format!("the shards {would}spread evenly, except pinned ones")
        }
        ClusterOp::Rebalance { .. } => format!("the shards {would}spread evenly"),
        ClusterOp::Split { shard, .. } => match split(*shard) {
            Some(split) => {
                let is = if dry_run { "would be" } else { "is" };
                format!(
                    "shard {shard} {is} split at slot {}; the slots from there on become shard {}",
                    split.at, split.into
                )
            }
            None => format!("shard {shard} {would}split{s} in two"),
        },
    };
    let epoch = if dry_run { String::new() } else { format!("epoch {}: ", account.epoch) };
    let moves: Vec<&PlannedMove> = account.moving.iter().chain(&account.waiting).collect();
    let count = match (shards_to_move(account), dry_run) {
        (0, true) => "no shard would move".to_owned(),
        (0, false) => "no shard is moving".to_owned(),
        (1, true) => "1 shard would move".to_owned(),
        (1, false) => "1 shard will move".to_owned(),
        (count, true) => format!("{count} shards would move"),
        (count, false) => format!("{count} shards will move"),
    };
    let mut out = format!("{epoch}{what}; {count}\n");
    if matches!(op, ClusterOp::Rebalance { .. }) && pinned > 0 {
        out += &format!(
            "  number of shards that stay pinned, so that they keep the replicas that `admin move` has added: {pinned}\n"
        );
    }
    for it in &moves {
        out += &format!("{}\n", planned(it));
    }
    if !moves.is_empty() {
        let placements: usize = moves.iter().map(|it| added(it)).sum();
        out += &format!("  {placements} replicas to copy to other nodes\n");
    }
    out
}

/// Describes the loss of replicas, if the operation lists fewer nodes for a shard than it had in the map `before`.
pub fn lost_replicas(op: &ClusterOp, before: &ClusterMap) -> Option<String> {
    let ClusterOp::Move { shard, nodes: to, .. } = op else { return None };
    let (from, to) = (before.shard(*shard)?.plan.placed.len(), to.len());
    (to < from).then(|| {
        format!(
            "this deletes replicas: shard {shard} has {from}, and would keep {to}; to confirm it, add --yes"
        )
    })
}

/// Counts the shards that are not in place. A shard that is moving may also have a waiting move.
pub fn shards_to_move(account: &ClusterAccount) -> usize {
    account.moving.iter().chain(&account.waiting).map(|it| it.shard).collect::<BTreeSet<u32>>().len()
}

/// Formats one planned move as a line.
fn planned(it: &PlannedMove) -> String {
    format!("  shard {:>5}  {} -> {}", it.shard, nodes(it.from.clone()), nodes(it.to.clone()))
}

/// Returns the number of replicas that a move creates on nodes without one.
fn added(it: &PlannedMove) -> usize {
    let from: BTreeSet<&u64> = it.from.iter().collect();
    it.to.iter().filter(|node| !from.contains(node)).count()
}

/// Returns the reason why the cluster map would reject this node, if there is one.
pub fn cannot_join(node: &NodeInfo, map: &ClusterMap) -> Option<String> {
    let change = Change { epoch: map.epoch + 1, what: ChangeKind::PutNode(node.clone()) };
    change.apply(&mut map.clone()).err().map(|error| error.to_string())
}

/// Describes what adding or updating this node would change.
pub fn would_join(node: &NodeInfo, known: Option<&NodeInfo>) -> String {
    let id = node.id;
    match known {
        None => format!("node {id} would be added with the client address {}", node.binary_addr),
        Some(known) if is_news(node, known) => {
            let (old, new) = (&known.binary_addr, &node.binary_addr);
            format!(
                "node {id} is in the cluster; its entry would be updated from the configuration ({old} -> {new})"
            )
        }
        Some(_) => format!("node {id} is in the cluster as configured; nothing would change"),
    }
}

/// Like [`would_join`], as JSON.
pub fn would_join_json(node: &NodeInfo, known: Option<&NodeInfo>) -> Value {
    let changes = known.is_none_or(|known| is_news(node, known));
    json!({"node": node.id, "known": known.is_some(), "would_change": changes})
}

/// True if the configuration of a node differs from its entry in the map. The id of the data directory and
/// the leaving state are not part of a configuration.
fn is_news(node: &NodeInfo, known: &NodeInfo) -> bool {
    NodeInfo { store: known.store, leaving: known.leaving, ..node.clone() } != *known
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use net::map::{ReplicaInfo, ShardPlan, SlotRange, Split};

    pub fn account() -> ClusterAccount {
        let node = |id: u64| NodeInfo {
            id,
            binary_addr: format!("127.0.0.1:705{id}"),
            weight: 1,
            ..NodeInfo::default()
        };
        let shard = |id: u32, slots, on: [u64; 3]| ShardInfo {
            id,
            slots,
            replicas: on.map(|node| ReplicaInfo { node, core: 0 }).to_vec(),
            leader: Some(on[0]),
            ..ShardInfo::default()
        };
        let range = |first, last| Some(SlotRange { first, last });
        let mut shards = vec![
            shard(0, None, [1, 2, 3]),
            shard(1, range(0, 8191), [2, 3, 1]),
            shard(2, range(8192, 16383), [3, 1, 2]),
        ];
        shards[1].plan = ShardPlan { placed: vec![4, 3, 1], pinned: true, ..ShardPlan::default() };
        let mut nodes: Vec<NodeInfo> = (1..=4).map(node).collect();
        nodes[1].leaving = true;
        nodes[3].zone = Some("b".to_owned());
        ClusterAccount {
            users: Default::default(),
            epoch: 12,
            map: Some(ClusterMap { epoch: 12, nodes, shards, ..ClusterMap::default() }),
            moving: vec![PlannedMove { shard: 1, from: vec![2, 3, 1], to: vec![4, 3, 1] }],
            waiting: vec![PlannedMove { shard: 2, from: vec![3, 1, 2], to: vec![3, 1, 4] }],
            replicas: [(1, 2), (2, 2), (3, 2)].into(),
            leaders: [(2, 1), (3, 1)].into(),
            silent_ms: [(4, 3_500)].into(),
            stuck: Vec::new(),
            unheard: Vec::new(),
        }
    }

    #[test]
    fn the_map_reads_as_two_tables() {
        let expected = "\
epoch 12: 4 nodes, 2 shards
 node  address                 leads  replicas  weight  zone    
    1  127.0.0.1:7051              0         2       1  -
    2  127.0.0.1:7052              1         2       1  -         leaving
    3  127.0.0.1:7053              1         2       1  -
    4  127.0.0.1:7054              0         0       1  b         no contact for 3 s
shard  slots         leader  replicas on    placed on           keys        size  requests/s
    0  meta               1  1,2,3          -                      -           -           -
    1  0-8191             2  2,3,1          4,3,1               1200    5.00 MiB         340  moving to 4,3,1; pinned
    2  8192-16383         3  3,1,2          -                      -           -           -  waiting to move to 3,1,4
keys and sizes may be 5 s old; the keys of large shards are estimated
1 moving, 1 waiting
";
        let load =
            Load { shard: 1, keys: 1200, bytes: 5 << 20, reads_per_s: Some(300.2), writes_per_s: Some(40.0) };
        assert_eq!(text(&account(), true, &[(1, load)].into()), expected);
        let old = text(&account(), false, &Loads::new());
        assert!(!old.contains("moving to") && !old.contains("no contact"), "{old}");
        assert!(old.contains("pinned") && old.contains("leaving"), "{old}");
    }

    #[test]
    fn shards_that_do_not_get_on_are_told_with_the_reason() {
        let mut told = account();
        let why = "waiting for node 4 (no contact)".to_owned();
        told.stuck = vec![StuckShard { shard: 1, for_ms: 130_000, why }];
        told.unheard = vec![2];
        let now = text(&told, true, &Loads::new());
        let stuck = "moving to 4,3,1; stuck for 2 min: waiting for node 4 (no contact); pinned";
        assert!(now.contains(stuck), "{now}");
        assert!(now.contains("waiting to move to 3,1,4; no known leader"), "{now}");
        let then = text(&told, false, &Loads::new());
        assert!(!then.contains("stuck") && !then.contains("no known"), "{then}");
    }

    #[test]
    fn a_change_names_every_shard_that_moves() {
        let leave = ClusterOp::Leave { node: 2, stay: false, dry_run: true };
        let expected = "\
node 2 would move its replicas to other nodes and would leave; 2 shards would move
  shard     1  2,3,1 -> 4,3,1
  shard     2  3,1,2 -> 3,1,4
  2 replicas to copy to other nodes
";
        assert_eq!(change_text(&leave, &account(), true), expected);
        let mut quiet = account();
        quiet.moving.clear();
        quiet.waiting.clear();
        let said = change_text(&ClusterOp::Rebalance { dry_run: false }, &quiet, false);
        assert!(said.contains("evenly, except pinned ones;") && said.ends_with("has added: 1\n"), "{said}");
        quiet.map.as_mut().unwrap().shards[1].plan.pinned = false;
        let said = change_text(&ClusterOp::Rebalance { dry_run: false }, &quiet, false);
        assert_eq!(said, "epoch 12: the shards spread evenly; no shard is moving\n");
        quiet.map.as_mut().unwrap().shards[2].plan.split = Some(Split { at: 9000, into: 3 });
        let split = ClusterOp::Split { shard: 2, at: None, dry_run: true };
        let said = change_text(&split, &quiet, true);
        assert_eq!(
            said,
            "shard 2 would be split at slot 9000; the slots from there on become shard 3; no shard would move\n"
        );
    }

    #[test]
    fn move_to_fewer_nodes_loses_replicas() {
        let map = account().map.unwrap();
        let warning = |nodes| lost_replicas(&ClusterOp::Move { shard: 1, nodes, dry_run: false }, &map);
        assert!(warning(vec![2]).unwrap().ends_with("has 3, and would keep 1; to confirm it, add --yes"));
        assert_eq!(warning(vec![1, 2, 3]), None);
    }

    #[test]
    fn json_keeps_every_digit_of_a_data_directory() {
        let mut told = account();
        told.map.as_mut().unwrap().nodes[0].store = u64::MAX - 7;
        let value = change_json(&told, true);
        assert_eq!(value["map"]["nodes"][0]["store"], (u64::MAX - 7).to_string());
        assert_eq!(value["moving"][0]["to"][0], 4);
        assert_eq!(value["done"], true);
        assert_eq!(value["epoch"], 12);
    }

    #[test]
    fn a_node_that_is_known_as_it_is_changes_nothing() {
        let map = account().map.unwrap();
        let known = &map.nodes[1];
        let node = NodeInfo { leaving: false, ..known.clone() };
        assert!(would_join(&node, Some(known)).contains("nothing would change"));
        let moved = NodeInfo { binary_addr: "127.0.0.1:9".to_owned(), ..node.clone() };
        assert!(would_join(&moved, Some(known)).contains("127.0.0.1:7052 -> 127.0.0.1:9"));
        assert_eq!(would_join_json(&node, None)["would_change"], true);
    }

    #[test]
    fn a_node_that_would_be_refused_is_told_so_before() {
        let map = account().map.unwrap();
        let node = NodeInfo { cores: 4, ..map.nodes[1].clone() };
        let why = cannot_join(&node, &map).expect("it has other cores");
        assert!(why.contains("the number of cores of a node cannot change"), "{why}");
        let why =
            cannot_join(&NodeInfo { id: 1 << 20, cores: 1, ..node.clone() }, &map).expect("out of range");
        assert!(why.contains("an id from 1 to 1048575"), "{why}");
        assert_eq!(cannot_join(&NodeInfo { id: 7, ..node }, &map), None);
    }
}
