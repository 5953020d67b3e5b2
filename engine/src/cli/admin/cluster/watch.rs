//! Shows the progress of moving shards until all moves are complete: as a progress bar on a terminal,
//! otherwise as lines.

use std::time::{Duration, Instant};

use engine_node::cluster::removed;
use engine_node::cluster::settings::REPLICAS;
use net::map::ClusterMap;
use net::protocol::{Assignment, ClusterAccount, ClusterOp};

use super::super::super::progress::{Unit, bar};
use super::super::{GivenUp, LOOK_EVERY, Patience};
use super::account::{shards_to_move, stuck_for};
use super::look;
use crate::cli::{Client, executor};

/// If nothing changes for this long, the obstacles are printed, and then again at this interval.
const REMIND_EVERY: Duration = Duration::from_secs(60);

/// The state that a change leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// No move is in progress or waiting.
    Settled,
    /// The node is no longer in the map.
    Gone { node: u64 },
    /// The shard was split. `into` is the number of the child, if known.
    Split { shard: u32, into: Option<u32> },
}

impl Goal {
    /// Returns the goal of an accepted operation.
    pub fn of(op: &ClusterOp, account: &ClusterAccount) -> Goal {
        match op {
            ClusterOp::Leave { node, stay: false, .. } => Goal::Gone { node: *node },
            ClusterOp::Split { shard, .. } => {
                let planned = account.map.as_ref().and_then(|map| map.shard(*shard)?.plan.split);
                Goal::Split { shard: *shard, into: planned.map(|split| split.into) }
            }
            _ => Goal::Settled,
        }
    }

    pub fn is_reached(&self, account: &ClusterAccount) -> bool {
        let settled = account.moving.is_empty() && account.waiting.is_empty() && account.unheard.is_empty();
        let Some(map) = &account.map else { return false };
        match *self {
            Goal::Settled => settled,
            Goal::Gone { node } => map.node(node).is_none(),
            Goal::Split { shard, into } => {
                let cut = map.shard(shard).is_some_and(|shard| shard.plan.split.is_none());
                cut && into.is_none_or(|into| map.shard(into).is_some_and(|shard| shard.slots.is_some()))
            }
        }
    }

    /// Describes the completed change.
    pub fn done(&self) -> String {
        match *self {
            Goal::Settled => "all shards are in place".to_owned(),
            Goal::Gone { node } => format!("node {node} has left the cluster; its process can be stopped"),
            Goal::Split { shard, into: Some(into) } => {
                format!("shard {shard} was split into shards {shard} and {into}")
            }
            Goal::Split { shard, into: None } => format!("shard {shard} was split"),
        }
    }

    /// Describes for the user what is still missing.
    pub fn distance(&self, account: &ClusterAccount) -> String {
        let mut told = vec![format!("{} moving, {} waiting", account.moving.len(), account.waiting.len())];
        let silent: Vec<String> = account.silent_ms.keys().map(u64::to_string).collect();
        if !silent.is_empty() {
            told.push(format!("no contact with node {}", silent.join(", ")));
        }
        let unheard: Vec<String> = account.unheard.iter().map(u32::to_string).collect();
        if !unheard.is_empty() {
            told.push(format!("no known leader of shard {}", unheard.join(", ")));
        }
        if !account.stuck.is_empty() {
            told.push(format!("{} stuck", account.stuck.len()));
        }
        told.join("; ")
    }

    /// Returns the reason why the goal can no longer be reached, if there is one.
    fn is_void(&self, account: &ClusterAccount) -> Option<String> {
        let Goal::Gone { node } = *self else { return None };
        let stays = account.map.as_ref()?.node(node).is_some_and(|node| !node.leaving);
        stays.then(|| format!("node {node} is not leaving any more: its `leave` was cancelled"))
    }
}

/// Describes what a map without moves lacks of the change: another operator or a lost node may have interfered.
pub fn unmet(op: &ClusterOp, map: &ClusterMap) -> Option<String> {
    let shard = if let ClusterOp::Move { shard, nodes, .. } = op {
        let is_there =
            |placed: &[u64]| placed.len() == nodes.len() && placed.iter().all(|it| nodes.contains(it));
        map.shard(*shard).filter(|it| !is_there(&it.plan.placed))?
    } else {
        let ClusterOp::Set(Assignment { name, value, .. }) = op else { return None };
        let count = (name == REPLICAS).then(|| value.trim())?;
        map.shards.iter().find(|it| it.plan.placed.len().to_string() != count)?
    };
    Some(format!(
        "the moves have ended, but shard {} is on the nodes {:?}, because the cluster has changed meanwhile; see `ringkv admin map`",
        shard.id, shard.plan.placed
    ))
}

/// Watches until the goal is reached in two consecutive maps, because there may be no move in progress
/// between two steps of the controller.
pub async fn until(
    client: &Client,
    goal: &Goal,
    begun: ClusterAccount,
    mut patience: Patience,
) -> Result<ClusterAccount, GivenUp> {
    let mut total = left(&begun);
    let bar = bar("shards", Some(total), Unit::Shards);
    let (mut reached, mut told) = (false, String::new());
    let mut changed = Instant::now();
    loop {
        executor::pause(LOOK_EVERY).await;
        match look(client).await {
            // A leader that does not know of the change yet returns an older map.
            Ok(account) if account.epoch >= begun.epoch => {
                patience.note_answer();
                if let Some(why) = goal.is_void(&account) {
                    bar.finish_and_clear();
                    return Err(GivenUp::Void(why));
                }
                if goal.is_reached(&account) && reached {
                    bar.finish_and_clear();
                    return Ok(account);
                }
                reached = goal.is_reached(&account);
                total = total.max(left(&account));
                bar.set_length(total);
                bar.set_position(total - left(&account));
                let distance = goal.distance(&account);
                if distance != told || changed.elapsed() >= REMIND_EVERY {
                    let all = if distance == told { obstacles(&account) } else { Vec::new() };
                    let line = match total {
                        0 => format!("waiting for the cluster: {distance}"),
                        _ => format!("{} of {total} shards are done: {distance}", total - left(&account)),
                    };
                    tell(&bar, &line, &distance, &all);
                    (told, changed) = (distance, Instant::now());
                }
            }
            Ok(account) => patience.check(format!(
                "the cluster answered with map epoch {}, expected {}",
                account.epoch, begun.epoch
            ))?,
            // The command runs with the certificate of the node that has just left.
            Err(error) if matches!(goal, Goal::Gone { node } if error.to_string().contains(&removed::refusal(*node))) =>
            {
                bar.finish_and_clear();
                return Ok(ClusterAccount { epoch: begun.epoch, ..ClusterAccount::default() });
            }
            Err(error) => patience.check_error(&error)?,
        }
    }
}

/// Shows the progress: on the bar, or as a line if there is no bar. Obstacles are always printed, above the
/// bar.
fn tell(bar: &indicatif::ProgressBar, line: &str, distance: &str, obstacles: &[String]) {
    match bar.is_hidden() {
        true => eprintln!("{line}"),
        false => bar.set_message(distance.to_owned()),
    }
    for obstacle in obstacles {
        bar.suspend(|| eprintln!("  {obstacle}"));
    }
}

/// Describes shards that make no progress, one per line.
fn obstacles(account: &ClusterAccount) -> Vec<String> {
    let stuck = account.stuck.iter().map(|it| format!("shard {}: {}", it.shard, stuck_for(it)));
    let unheard = account.unheard.iter().map(|shard| format!("shard {shard}: no known leader"));
    let map = account.map.iter().flat_map(|map| &map.shards);
    let split = map.filter_map(|shard| {
        let (id, split) = (shard.id, shard.plan.split?);
        let late: Vec<String> = (shard.replicas.iter())
            .filter(|replica| account.silent_ms.contains_key(&replica.node))
            .map(|replica| replica.node.to_string())
            .collect();
        let waits = if late.is_empty() {
            "its replicas to catch up".to_owned()
        } else {
            format!("node {}", late.join(", "))
        };
        Some(format!("shard {id}: the split at slot {} is waiting for {waits}", split.at))
    });
    stuck.chain(unheard).chain(split).collect()
}

fn left(account: &ClusterAccount) -> u64 {
    u64::try_from(shards_to_move(account)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::account::tests::account;
    use super::*;
    use net::map::Split;
    use net::protocol::StuckShard;

    #[test]
    fn a_move_is_over_when_nothing_is_on_its_way() {
        let mut now = account();
        let goal = Goal::of(&ClusterOp::Rebalance { dry_run: false }, &now);
        assert!(!goal.is_reached(&now));
        assert_eq!(goal.distance(&now), "1 moving, 1 waiting; no contact with node 4");
        now.moving.clear();
        assert!(!goal.is_reached(&now));
        now.waiting.clear();
        assert!(goal.is_reached(&now));
        assert!(!goal.is_reached(&ClusterAccount { map: None, ..now }), "nothing is known");
    }

    #[test]
    fn change_that_was_undone_is_unmet() {
        let map = account().map.unwrap();
        let to = |nodes| unmet(&ClusterOp::Move { shard: 1, nodes, dry_run: false }, &map);
        assert_eq!(to(vec![1, 3, 4]), None);
        assert!(to(vec![1, 2, 3]).unwrap().contains("shard 1 is on the nodes [4, 3, 1]"));
        assert!(unmet(&Assignment::new(REPLICAS, 5).op(), &map).is_some());
        assert_eq!(unmet(&Assignment::new("split-bytes", "1GiB").op(), &map), None);
    }

    #[test]
    fn a_shard_with_two_moves_counts_once() {
        let mut now = account();
        assert_eq!(left(&now), 2);
        now.waiting.push(now.moving[0].clone());
        assert_eq!(left(&now), 2);
    }

    #[test]
    fn a_node_has_left_when_the_map_forgets_it() {
        let mut now = account();
        let goal = Goal::of(&ClusterOp::Leave { node: 2, stay: false, dry_run: false }, &now);
        assert_eq!(goal, Goal::Gone { node: 2 });
        now.moving.clear();
        now.waiting.clear();
        assert!(!goal.is_reached(&now));
        now.map.as_mut().unwrap().nodes.retain(|node| node.id != 2);
        assert!(goal.is_reached(&now));
        let stays = Goal::of(&ClusterOp::Leave { node: 2, stay: true, dry_run: false }, &now);
        assert_eq!(stays, Goal::Settled);
    }

    #[test]
    fn a_node_that_is_told_to_stay_is_not_waited_for() {
        let mut now = account();
        let goal = Goal::Gone { node: 2 };
        assert_eq!(goal.is_void(&now), None);
        now.map.as_mut().unwrap().nodes[1].leaving = false;
        assert!(goal.is_void(&now).unwrap().contains("node 2 is not leaving any more"));
        assert_eq!(Goal::Settled.is_void(&now), None);
        now.map.as_mut().unwrap().nodes.remove(1);
        assert_eq!(goal.is_void(&now), None, "it has left");
    }

    #[test]
    fn what_holds_things_up_is_told() {
        let mut now = account();
        assert_eq!(obstacles(&now), Vec::<String>::new());
        let why = "waiting for node 4 (no contact)".to_owned();
        now.stuck = vec![StuckShard { shard: 1, for_ms: 130_000, why }];
        now.unheard = vec![2];
        let shard = &mut now.map.as_mut().unwrap().shards[1];
        shard.plan.split = Some(Split { at: 4096, into: 3 });
        now.silent_ms = [(3, 5_000)].into();
        let told = [
            "shard 1: stuck for 2 min: waiting for node 4 (no contact)",
            "shard 2: no known leader",
            "shard 1: the split at slot 4096 is waiting for node 3",
        ];
        assert_eq!(obstacles(&now), told);
        let settled = ClusterAccount { moving: Vec::new(), waiting: Vec::new(), ..now.clone() };
        assert!(!Goal::Settled.is_reached(&settled), "nobody knows where shard 2 is");
        let distance = Goal::Settled.distance(&now);
        assert_eq!(
            distance,
            "1 moving, 1 waiting; no contact with node 3; no known leader of shard 2; 1 stuck"
        );
    }

    #[test]
    fn a_shard_is_two_when_the_map_has_both() {
        let mut now = account();
        let split = ClusterOp::Split { shard: 1, at: None, dry_run: false };
        now.map.as_mut().unwrap().shards[1].plan.split = Some(Split { at: 4096, into: 3 });
        let goal = Goal::of(&split, &now);
        assert_eq!(goal, Goal::Split { shard: 1, into: Some(3) });
        assert!(!goal.is_reached(&now));
        let map = now.map.as_mut().unwrap();
        map.shards[1].plan.split = None;
        assert!(!goal.is_reached(&now), "the other half is not there");
        let mut half = now.map.as_ref().unwrap().shards[1].clone();
        half.id = 3;
        now.map.as_mut().unwrap().shards.push(half);
        assert!(goal.is_reached(&now));
    }
}
