//! Decides whether a node may stop: every shard must keep a majority of caught-up voters without it.
//!
//! The evidence is the leaders' descriptions of their groups. One description is not enough. A hibernating leader does not
//! know which members are alive until the request has woken it, and under load every follower lacks the newest entries. So
//! a voter counts if it has the entries that were committed one look earlier. Leaders do not know what a voter has applied, so
//! the status of its node must not say that it is behind, or that its replica is damaged or halted.
//! A node that relays the connections of two others must keep running too.

use std::collections::BTreeMap;
use std::time::Duration;

use net::protocol::{MemberDescription, MemberProgress, MemberRole, ShardDescription};

use super::backlog::Backlog;
use super::routes::Link;

/// Time between two looks.
pub const PAUSE: Duration = Duration::from_millis(250);
/// Time limit for the status of a node. Without one, the descriptions of the leaders decide.
pub const STATUS_MAX: Duration = Duration::from_secs(2);
/// Number of looks before the answer is no. A group may begin to hibernate between the first two.
const LOOKS_MAX: u32 = 3;

/// The check for one node. Call [`StopCheck::look`] every [`PAUSE`] until it returns the result.
#[derive(Debug)]
pub struct StopCheck {
    node: u64,
    looks: u32,
    /// By shard: the commit index at the previous look.
    committed: BTreeMap<u32, u64>,
    /// By shard: why it needs the node, or `None` once a look has shown that it does not.
    verdicts: BTreeMap<u32, Option<String>>,
    /// The nodes that are behind, and how far.
    behind: BTreeMap<u64, String>,
    /// Describes the broken links that the node bridges.
    relayed: Vec<String>,
    /// By shard and node: what is wrong with a replica.
    unfit: BTreeMap<(u32, u64), &'static str>,
}

impl StopCheck {
    /// Begins the check for a node.
    pub fn new(node: u64) -> StopCheck {
        StopCheck {
            node,
            looks: 0,
            committed: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            behind: BTreeMap::new(),
            relayed: Vec::new(),
            unfit: BTreeMap::new(),
        }
    }

    /// Takes the status of another node, before the first look.
    pub fn note_status(&mut self, node: u64, status: &serde_json::Value) {
        self.behind.extend(Backlog::of(status).and_then(|backlog| Some((node, backlog.behind()?))));
        for link in Link::all_of(status).iter().filter(|link| link.working_relay() == Some(self.node)) {
            self.relayed.push(format!("node {node} reaches node {} through node {}", link.node, self.node));
        }
        for (shard, replica) in replicas_in(status) {
            let fault = ["damaged", "halted"].into_iter().find(|fault| replica[*fault] == true);
            self.unfit.extend(fault.map(|fault| ((shard, node), fault)));
        }
    }

    /// Takes the description of every shard, or the reason why there is none. Returns `None` if another look is
    /// needed, and otherwise the reasons why the node must keep running: none if it may stop.
    pub fn look(&mut self, shards: &[(u32, Result<ShardDescription, String>)]) -> Option<Vec<String>> {
        let unknown = shards.iter().filter_map(|(shard, described)| {
            Some(format!("shard {shard}: no leader answers ({})", described.as_ref().err()?))
        });
        let certain: Vec<String> = unknown.chain(self.relayed.iter().cloned()).collect();
        if !certain.is_empty() {
            return Some(certain);
        }
        for described in shards.iter().filter_map(|(_, described)| described.as_ref().ok()) {
            let earlier = self.committed.insert(described.shard, described.committed);
            let unfit = self.unfit.range((described.shard, 0)..=(described.shard, u64::MAX));
            let mut late = self.behind.clone();
            late.extend(unfit.map(|((_, node), fault)| (*node, (*fault).to_owned())));
            let verdict = obstacle(described, self.node, earlier.unwrap_or(u64::MAX), &late);
            if self.verdicts.get(&described.shard) != Some(&None) {
                self.verdicts.insert(described.shard, verdict);
            }
        }
        self.looks += 1;
        let obstacles: Vec<String> = self.verdicts.values().flatten().cloned().collect();
        (obstacles.is_empty() || self.looks >= LOOKS_MAX).then_some(obstacles)
    }
}

/// Returns the replicas in the status of a node, each with its shard.
pub fn replicas_in(status: &serde_json::Value) -> impl Iterator<Item = (u32, &serde_json::Value)> {
    let cores = status["cores"].as_array().into_iter().flatten();
    let replicas = cores.flat_map(|core| core["shards"].as_array().into_iter().flatten());
    replicas.filter_map(|replica| Some((u32::try_from(replica["shard"].as_u64()?).ok()?, replica)))
}

/// Returns why a shard needs `node`, if it does. During a joint change, both the old and the new voters need a majority.
fn obstacle(
    described: &ShardDescription,
    node: u64,
    committed: u64,
    late: &BTreeMap<u64, String>,
) -> Option<String> {
    let remains = |member: &&MemberDescription| {
        let follows = member.is_active && member.progress == MemberProgress::Replicate;
        member.node != node && follows && member.match_index >= committed && !late.contains_key(&member.node)
    };
    let name = |member: &MemberDescription| match late.get(&member.node) {
        Some(how_far) => format!("node {} ({how_far})", member.node),
        None => format!("node {}", member.node),
    };
    [MemberRole::Incoming, MemberRole::Outgoing].into_iter().find_map(|changing| {
        // In a joint change, the leader describes the voters of both configurations as `Voter`.
        let voters =
            described.members.iter().filter(|it| it.role == MemberRole::Voter || it.role == changing);
        let (all, left) = (voters.clone().count(), voters.clone().filter(remains).count());
        let behind = voters.filter(|it| it.node != node && !remains(it));
        let behind: Vec<String> = behind.map(name).collect();
        let cause = match behind.is_empty() {
            true => "it needs at least three replicas to do without one".to_owned(),
            false => format!("down or not caught up: {}", behind.join(", ")),
        };
        let shard = described.shard;
        (2 * left <= all).then(|| format!("shard {shard} would keep only {left} of {all} voters; {cause}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u64, role: MemberRole) -> MemberDescription {
        let progress = MemberProgress::Replicate;
        let is_leader = node == 1;
        MemberDescription {
            raft_id: node,
            node,
            role,
            is_leader,
            is_active: true,
            match_index: 100,
            lag: 0,
            progress,
        }
    }

    fn voters(count: u64) -> Vec<MemberDescription> {
        (1..=count).map(|node| member(node, MemberRole::Voter)).collect()
    }

    fn shard(members: &[MemberDescription], committed: u64) -> [(u32, Result<ShardDescription, String>); 1] {
        let described = ShardDescription {
            shard: 7,
            node: 1,
            term: 1,
            members: members.to_vec(),
            joint: false,
            first_index: 1,
            last_index: committed,
            committed,
            applied: committed,
            applied_durable: 0,
            log_bytes: 0,
            snapshot: None,
        };
        [(7, Ok(described))]
    }

    fn obstacles(members: &[MemberDescription], node: u64) -> Vec<String> {
        let mut check = StopCheck::new(node);
        (0..LOOKS_MAX).find_map(|_| check.look(&shard(members, 100))).expect("a result")
    }

    #[test]
    fn a_node_may_stop_if_a_majority_remains() {
        assert!((1..=4).all(|node| obstacles(&voters(3), node).is_empty()));
        assert!(obstacles(&voters(2), 1)[0].contains("only 1 of 2 voters; it needs at least three"));
        assert!(obstacles(&voters(1), 2).is_empty(), "the node has no replica");
        let faults: [fn(&mut MemberDescription); 3] =
            [|it| it.is_active = false, |it| it.match_index = 99, |it| it.progress = MemberProgress::Probe];
        for fault in faults {
            let (mut three, mut five) = (voters(3), voters(5));
            fault(&mut three[2]);
            fault(&mut five[2]);
            // The replacement of a lost replica does not count before it votes.
            three.push(member(3, MemberRole::Learner));
            let expected = "shard 7 would keep only 1 of 3 voters; down or not caught up: node 3";
            assert_eq!(obstacles(&three, 2), [expected]);
            assert!(obstacles(&three, 3).is_empty() && obstacles(&five, 2).is_empty());
        }
    }

    #[test]
    fn voter_that_is_seconds_behind_does_not_count() {
        let obstacles = |count, node, behind_ms| {
            let mut check = StopCheck::new(node);
            let backlog = Backlog { ms: 250, behind_ms, slowed_by: ["apply".into()].into() };
            check.note_status(3, &serde_json::json!({ "backlog": backlog }));
            // A node of an earlier release.
            check.note_status(1, &serde_json::json!({ "node": 1 }));
            (0..LOOKS_MAX).find_map(|_| check.look(&shard(&voters(count), 100))).expect("a result")
        };
        let expected = "shard 7 would keep only 1 of 3 voters; down or not caught up: node 3 (7 s behind)";
        assert_eq!(obstacles(3, 2, Some(7_400)), [expected]);
        assert!(obstacles(3, 2, None).is_empty(), "slowed writes are no obstacle");
        assert!(obstacles(3, 3, Some(7_400)).is_empty() && obstacles(5, 2, Some(7_400)).is_empty());
    }

    #[test]
    fn relay_must_keep_running() {
        let obstacles = |node| {
            let mut check = StopCheck::new(node);
            let links =
                [(2, true), (4, false)].map(|(node, reachable)| Link { node, reachable, relay: Some(3) });
            check.note_status(1, &serde_json::json!({ "links": links }));
            (0..LOOKS_MAX).find_map(|_| check.look(&shard(&voters(3), 100))).expect("a result")
        };
        assert_eq!(obstacles(3), ["node 1 reaches node 2 through node 3"]);
        assert!(obstacles(2).is_empty());
    }

    #[test]
    fn damaged_voter_does_not_count_for_its_shard() {
        let obstacles = |damaged: u32| {
            let mut check = StopCheck::new(2);
            check.note_status(
                3,
                &serde_json::json!({"cores": [{"shards": [{"shard": damaged, "damaged": true}]}]}),
            );
            (0..LOOKS_MAX).find_map(|_| check.look(&shard(&voters(3), 100))).expect("a result")
        };
        assert!(obstacles(7)[0].ends_with("node 3 (damaged)") && obstacles(8).is_empty());
    }

    #[test]
    fn a_joint_change_needs_both_majorities() {
        let mut members = voters(2);
        members.extend([member(3, MemberRole::Outgoing), member(4, MemberRole::Incoming)]);
        assert!(obstacles(&members, 2).is_empty());
        for down in [2, 3] {
            let mut members = members.clone();
            members[down].is_active = false;
            assert_eq!(obstacles(&members, 2).len(), 1);
        }
    }

    #[test]
    fn a_follower_under_load_or_after_hibernation_counts() {
        let mut asleep = voters(3);
        asleep[2].is_active = false;
        let mut check = StopCheck::new(2);
        assert_eq!(check.look(&shard(&asleep, 100)), None);
        assert_eq!(check.look(&shard(&voters(3), 5000)), Some(Vec::new()));
        let unanswered = StopCheck::new(2).look(&[(7, Err("timed out".to_owned()))]);
        assert_eq!(unanswered, Some(vec!["shard 7: no leader answers (timed out)".to_owned()]));
    }
}
