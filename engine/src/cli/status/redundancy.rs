//! How many node failures the cluster survives now, and what an operator should do about it.

use std::collections::BTreeSet;

use engine_node::cluster::backlog::Backlog;
use engine_node::cluster::controller::splits::has_room;
use engine_node::cluster::placement::{copies, is_placed};
use engine_node::cluster::replicas::staying;
use engine_node::cluster::routes::find_broken;
use engine_node::frontends::redis::CROSS_SLOT_REMEDY;
use engine_node::width::usize_of;
use net::map::ShardInfo;
use serde_json::Value;

use super::{Report, cores, field, replicas_of};

const AWAIT_REPLICAS: &str = "wait until the replicas";

impl Report {
    /// Returns the number of further nodes that may fail, whichever they are, while every shard keeps a majority of voters
    /// that are running, have caught up, and reach each other without a relay, which may be among the nodes that fail.
    pub(super) fn survived_failures(&self) -> usize {
        let broken = self.broken_pairs();
        let spare = |shard: &u32| {
            let voters = self.voters(*shard);
            let mut fit = Vec::from_iter(voters.iter().copied().filter(|node| self.is_fit(*node, *shard)));
            // The nodes with the fewest broken links are counted first.
            fit.sort_by_key(|node| broken.iter().filter(|(from, _)| from == node).count());
            let mut linked: Vec<u64> = Vec::new();
            for node in fit {
                if linked.iter().all(|other| !broken.contains(&(node, *other))) {
                    linked.push(node);
                }
            }
            linked.len().saturating_sub(voters.len() / 2 + 1)
        };
        self.shards.iter().map(spare).min().unwrap_or(0)
    }

    /// Returns the ends of the broken links, in both orders.
    fn broken_pairs(&self) -> BTreeSet<(u64, u64)> {
        let broken = find_broken(&self.statuses().collect());
        broken.into_iter().flat_map(|(id, link)| [(id, link.node), (link.node, id)]).collect()
    }

    /// True if nothing is wrong, and no replica is on its way that the cluster needs to survive a failure.
    pub(super) fn is_settled(&self) -> bool {
        self.is_well() && !self.advice().iter().any(|it| it.starts_with(AWAIT_REPLICAS))
    }

    /// Describes the shards with fewer voters than they should have, although the cluster has enough nodes.
    pub(super) fn missing_replicas(&self) -> Option<String> {
        let nodes = usize_of(staying(&self.map));
        let lacks = |shard: &&ShardInfo| {
            self.leaders.contains_key(&shard.id)
                && self.voters(shard.id).len() < copies(&shard.plan).min(nodes)
        };
        let shards = Vec::from_iter(self.map.shards.iter().filter(lacks).map(|shard| shard.id.to_string()));
        (!shards.is_empty()).then(|| {
            format!(
                "these shards have fewer replicas than they should: {}; `ringkv admin map` shows the progress of the copies",
                shards.join(", ")
            )
        })
    }

    /// Describes the result of [`Self::survived_failures`].
    pub(super) fn redundancy(&self) -> String {
        match self.survived_failures() {
            0 => "the cluster survives no node failure now".to_owned(),
            1 => "the cluster survives the failure of 1 node now".to_owned(),
            count => format!("the cluster survives the failure of {count} nodes now"),
        }
    }

    /// Returns what to do if the cluster survives no failure, has dead nodes without replicas, or shards that cannot be split.
    pub(super) fn advice(&self) -> Vec<String> {
        let mut advice = if self.survived_failures() == 0 { self.remedies() } else { Vec::new() };
        for (id, (_, status)) in &self.nodes {
            if status.is_err() && !self.map.shards.iter().any(|shard| is_placed(shard, *id)) {
                advice.push(format!(
                    "node {id} is down and has no replicas; if it does not return, run `ringkv admin leave {id}`"
                ));
            }
            if let Some(errors @ 1..) = status.as_ref().ok().map(|status| field(status, "cross_slot_errors"))
            {
                advice.push(format!(
                    "node {id} has answered {errors} Redis commands with CROSSSLOT; {CROSS_SLOT_REMEDY}"
                ));
            }
            let io_advice = status.iter().filter_map(|status| status["io_advice"].as_str());
            advice.extend(io_advice.map(|text| format!("node {id} {text}")));
            let oversized = status.iter().filter_map(|status| status["oversized"].as_array()).flatten();
            advice.extend(oversized.filter_map(|shard| {
                let (id, why) = (field(shard, "shard"), self.split_obstacle(shard)?);
                Some(format!("shard {id} exceeds split-bytes, but is not split, because {why}; see docs/sizing.md#shards"))
            }));
        }
        advice
    }

    /// Returns the lasting reason why a shard above the limit is not split, if there is one.
    fn split_obstacle(&self, oversized: &Value) -> Option<String> {
        if oversized["split_at"].is_null() {
            return Some(format!("slot {} has most of its data", oversized["middle_slot"]));
        }
        let shard = self.map.shard(u32::try_from(field(oversized, "shard")).ok()?)?;
        let child = u32::try_from(self.map.shards.len()).ok()?;
        let node = shard.plan.placed.iter().find(|node| !has_room(&self.map, **node, child))?;
        Some(format!("a core of node {node} has too many replicas, until you add nodes"))
    }

    fn remedies(&self) -> Vec<String> {
        let mut remedies = Vec::from_iter(self.shards.iter().filter(|shard| self.is_lost(**shard)).map(|shard| {
            format!(
                "shard {shard} has lost all its replicas; the logs of its nodes say why; correct that and restart them, or \
                 run `ringkv recover`; see docs/recovery.md#damage-that-stays"
            )
        }));
        remedies.extend(self.shards.iter().filter(|shard| self.has_lost_majority(**shard)).map(|shard| {
            format!(
                "shard {shard} has no majority, because nodes have started without its data; if that stays, check that their \
                 disks are mounted, and otherwise see docs/recovery.md#a-majority-of-the-disks-is-lost"
            )
        }));
        if !remedies.is_empty() {
            return remedies;
        }
        let running = self.map.nodes.iter().filter(|it| !it.leaving && self.status(it.id).is_some()).count();
        let wanted = || self.map.shards.iter().map(|shard| copies(&shard.plan));
        if wanted().any(|copies| copies < 3) {
            let first = match 3u32.saturating_sub(staying(&self.map)) {
                0 => "",
                1 => "add a node (docs/operations.md#add-a-node); if you have chosen their number, also ",
                _ => "add two nodes (docs/operations.md#add-a-node); if you have chosen their number, also ",
            };
            let count = self.map.shards.iter().map(|shard| shard.plan.copies).fold(3, u32::max);
            remedies.push(format!(
                "shards have fewer than three replicas; {first}run `ringkv admin replicas {count}`"
            ));
        }
        let (lost, others): (Vec<_>, Vec<_>) =
            self.map.shards.iter().partition(|shard| self.may_have_lost_values(shard.id));
        remedies.extend(lost.iter().map(|shard| {
            format!(
                "shard {} has damaged values on all replicas; if that stays, they are lost: overwrite the keys that the \
                 nodes' logs name with a put or SET; see docs/recovery.md#damage-that-stays",
                shard.id
            )
        }));
        let (stuck, others): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|shard| self.has_only_damaged_tables(shard.id));
        remedies.extend(stuck.iter().map(|shard| self.remedy_for_tables(shard.id)));
        let holders = others.iter().flat_map(|shard| {
            let nodes = self.voters(shard.id).into_iter().chain(shard.plan.placed.iter().copied());
            nodes.filter(|node| !self.is_fit(*node, shard.id))
        });
        for node in holders.collect::<BTreeSet<u64>>() {
            remedies.push(match self.status(node) {
                Some(status) if replicas_of(status).any(|it| it["damaged"] == true) => {
                    format!("wait until the damaged data of node {node} is repaired")
                }
                Some(_) => format!("{AWAIT_REPLICAS} of node {node} have caught up"),
                None if !self.has_leaders() => {
                    format!("start node {node}; if half of a shard's disks are lost, see docs/recovery.md#a-majority-of-the-disks-is-lost")
                }
                None if wanted().any(|copies| copies > running) => {
                    format!("start node {node}, with an empty data directory if its disk is lost; or add a node, because none is spare, and run `ringkv admin leave {node}`")
                }
                None => format!("start node {node}, or move its replicas with `ringkv admin leave {node}`"),
            });
        }
        if !self.broken_pairs().is_empty() {
            remedies.push("repair the broken links between the nodes".to_owned());
        }
        if remedies.is_empty() {
            remedies.push("wait until all shards have leaders and have finished their moves".to_owned());
        }
        remedies
    }

    fn remedy_for_tables(&self, shard: u32) -> String {
        let state = match self.voters(shard).len() {
            1 => format!("the only replica of shard {shard} has damaged tables; it serves its other keys"),
            _ => format!("all replicas of shard {shard} have damaged tables or are halted"),
        };
        format!(
            "{state}; if that stays, run `ringkv recover`, which leaves the lost keys out; see \
             docs/recovery.md#damage-that-stays"
        )
    }

    /// True if all nodes answer, and have only empty replicas of a shard, which no group has added.
    fn is_lost(&self, shard: u32) -> bool {
        self.has_all_nodes() && matches!(self.empty_and_others(shard), (1.., 0))
    }

    /// True if all nodes answer, but a shard has no leader, and at least half of its replicas are empty. One of two is enough.
    fn has_lost_majority(&self, shard: u32) -> bool {
        let (empty, others) = self.empty_and_others(shard);
        self.has_all_nodes() && !self.leaders.contains_key(&shard) && (1..=empty).contains(&others)
    }

    /// Counts the empty replicas of a shard, and its others.
    fn empty_and_others(&self, shard: u32) -> (usize, usize) {
        let empty =
            self.copies_of(shard).filter(|(_, it)| it["voter"] == false && it["last_index"] == 0).count();
        (empty, self.copies_of(shard).count() - empty)
    }

    /// True if all voters of a shard have damaged values. The statuses do not say whether they are the same.
    fn may_have_lost_values(&self, shard: u32) -> bool {
        let has_damage = |node: &u64| {
            self.replica(*node, shard).is_some_and(|it| field(&it["soundness"], "damaged_values") > 0)
        };
        let voters = self.voters(shard);
        !voters.is_empty() && voters.iter().all(has_damage)
    }

    /// True if a voter of a shard has damaged tables, and no other can send it a copy.
    fn has_only_damaged_tables(&self, shard: u32) -> bool {
        let voters: Option<Vec<&Value>> =
            self.voters(shard).into_iter().map(|node| self.replica(node, shard)).collect();
        let needs_copy = |it: &&Value| it["soundness"]["needs_copy"] == true;
        voters.is_some_and(|all| {
            all.iter().any(needs_copy) && all.iter().all(|it| needs_copy(it) || it["halted"] == true)
        })
    }

    fn status(&self, node: u64) -> Option<&Value> {
        self.nodes.get(&node)?.1.as_ref().ok()
    }

    /// Returns the nodes of a shard's voters according to its leader. Earlier releases do not tell them from learners.
    fn voters(&self, shard: u32) -> Vec<u64> {
        let leader = self.leaders.get(&shard).and_then(|(node, _)| self.status(*node));
        match leader.and_then(|status| status["voters"][shard.to_string()].as_array()) {
            Some(voters) => voters.iter().filter_map(Value::as_u64).collect(),
            None => self.members(shard),
        }
    }

    /// True if a node has caught up, and has a working voter of a shard.
    fn is_fit(&self, node: u64, shard: u32) -> bool {
        let Some(status) = self.status(node) else { return false };
        let works = |it: &Value| it["voter"] != false && it["halted"] != true && it["damaged"] != true;
        cores(status).all(|core| core["catching_up"].is_null())
            && Backlog::of(status).is_none_or(|backlog| backlog.behind().is_none())
            && replicas_of(status)
                .any(|replica| field(replica, "shard") == u64::from(shard) && works(replica))
    }
}

#[cfg(test)]
mod tests {
    use net::map::{ClusterMap, NodeInfo, ShardInfo, ShardPlan};
    use serde_json::json;

    use super::*;

    /// Returns the report of a shard that is placed on the first `copies` nodes, of which the first `voters` vote. Node 1 leads.
    fn report(nodes: u64, copies: u32, voters: u64, down: &[u64]) -> Report {
        let placed: Vec<u64> = (1..=copies.into()).collect();
        let status = |id: u64| {
            let role = if id == 1 { "leader" } else { "follower" };
            let replica =
                json!({"shard": 0, "role": role, "term": 1, "members": placed, "voter": id <= voters});
            let shards = Vec::from_iter(placed.contains(&id).then_some(replica));
            let status = json!({"cores": [{"shards": shards}], "voters": {"0": Vec::from_iter(1..=voters)}});
            (id, (String::new(), if down.contains(&id) { Err("down".to_owned()) } else { Ok(status) }))
        };
        let report = Report::new(vec![0], (1..=nodes).map(status).collect());
        let plan = ShardPlan { placed, copies, ..ShardPlan::default() };
        let nodes = (1..=nodes).map(|id| NodeInfo { id, ..NodeInfo::default() }).collect();
        let shards = vec![ShardInfo { plan, ..ShardInfo::default() }];
        Report { map: ClusterMap { nodes, shards, ..ClusterMap::default() }, ..report }
    }

    #[test]
    fn only_running_voters_count() {
        for (report, failures, advice) in [
            (report(1, 1, 1, &[]), 0, "add two nodes"),
            (report(3, 1, 1, &[]), 0, "replicas; run `ringkv admin replicas 3`"),
            (report(3, 3, 1, &[]), 0, "wait until the replicas of node 2"),
            (report(3, 3, 3, &[]), 1, ""),
            (
                report(3, 3, 3, &[3]),
                0,
                "start node 3, with an empty data directory if its disk is lost; or add a node",
            ),
            (report(4, 3, 3, &[3]), 0, "start node 3, or move its replicas"),
            (report(3, 3, 3, &[1, 2]), 0, "start node 1"),
            (report(4, 3, 3, &[4]), 1, "node 4 is down and has no replicas"),
            (report(5, 5, 3, &[]), 1, ""),
            (report(5, 5, 5, &[]), 2, ""),
            (report(5, 5, 5, &[2]), 1, ""),
        ] {
            let (json, found) = (report.json(), report.advice().join("\n"));
            assert_eq!(json["survives_failures"], failures, "{json}");
            assert!(found.contains(advice) && found.is_empty() == advice.is_empty(), "{found}: {json}");
        }
    }

    #[test]
    fn shard_that_lacks_voters_is_a_fault() {
        for (nodes, copies, voters, is_well) in [
            (1, 1, 1, true),
            (3, 1, 1, true),
            (2, 2, 1, false),
            (3, 3, 2, false),
            (5, 5, 3, false),
            (4, 3, 3, true),
        ] {
            let report = report(nodes, copies, voters, &[]);
            assert_eq!([report.is_well(), report.is_settled()], [is_well; 2], "{}", report.json());
        }
    }

    #[test]
    fn node_that_catches_up_does_not_count_and_a_large_slot_is_named() {
        let mut report = report(3, 3, 3, &[]);
        let status = report.nodes.get_mut(&2).unwrap().1.as_mut().unwrap();
        status["cores"][0]["catching_up"] = "it waits".into();
        status["oversized"] =
            json!([{"shard": 4, "middle_slot": 9, "split_at": null}, {"shard": 5, "split_at": 7}]);
        assert_eq!(report.redundancy(), "the cluster survives no node failure now");
        assert!(!report.is_settled());
        let [wait, slot] = &report.advice()[..] else { panic!("{:?}", report.advice()) };
        assert!(
            wait.contains("node 2") && slot.starts_with("shard 4 ") && slot.contains("slot 9 "),
            "{slot}"
        );
    }

    #[test]
    fn damaged_voter_waits_for_its_repair() {
        let mut report = report(3, 3, 3, &[]);
        let status = report.nodes.get_mut(&2).unwrap().1.as_mut().unwrap();
        status["cores"][0]["shards"][0]["damaged"] = true.into();
        assert_eq!(report.advice(), ["wait until the damaged data of node 2 is repaired"]);
    }

    #[test]
    fn values_that_are_damaged_on_all_voters_must_be_overwritten() {
        for (nodes, down, is_lost) in [(1, None, true), (3, None, true), (3, Some(3), false)] {
            let mut report = report(nodes.into(), nodes, nodes.into(), down.as_slice());
            for status in report.nodes.values_mut().filter_map(|(_, status)| status.as_mut().ok()) {
                let replica = &mut status["cores"][0]["shards"][0];
                replica["damaged"] = true.into();
                replica["soundness"] = json!({"damaged_values": 1});
            }
            let advice = report.advice().join("\n");
            assert_eq!(
                (advice.contains("overwrite"), advice.contains("wait")),
                (is_lost, !is_lost),
                "{advice}"
            );
        }
    }

    #[test]
    fn shard_without_a_source_for_its_tables_needs_a_recovery() {
        for is_halted in [true, false] {
            let mut report = report(3, 3, 3, &[]);
            for (node, (_, status)) in &mut report.nodes {
                let replica = &mut status.as_mut().unwrap()["cores"][0]["shards"][0];
                replica["damaged"] = (*node < 3).into();
                replica["soundness"] = json!({"needs_copy": *node < 3});
                replica["halted"] = (*node == 3 && is_halted).into();
            }
            let advice = report.advice().join("\n");
            assert_eq!(
                (advice.contains("recover`"), advice.contains("wait")),
                (is_halted, !is_halted),
                "{advice}"
            );
        }
    }

    #[test]
    fn shard_with_only_empty_replicas_needs_a_recovery() {
        for (nodes, voters, down, is_lost) in
            [(1, 0, None, true), (3, 0, None, true), (3, 0, Some(3), false), (3, 1, None, false)]
        {
            let mut report = report(nodes.into(), nodes, voters, down.as_slice());
            report.leaders.clear();
            for status in report.nodes.values_mut().filter_map(|(_, status)| status.as_mut().ok()) {
                status["cores"][0]["shards"][0]["last_index"] = 0.into();
            }
            let advice = report.advice().join("\n");
            assert_eq!(advice.contains("shard 0 has lost all its replicas"), is_lost, "{advice}");
            assert_eq!(advice.contains("shard 0 has no majority"), voters == 1, "{advice}");
        }
    }

    #[test]
    fn voters_behind_broken_links_do_not_count() {
        for (nodes, failures) in [(3, 0), (5, 1)] {
            let mut report = report(nodes.into(), nodes, nodes.into(), &[]);
            let status = report.nodes.get_mut(&2).unwrap().1.as_mut().unwrap();
            status["links"] = json!([{"node": 3, "reachable": true, "relay": 1}]);
            assert_eq!(report.survived_failures(), failures);
            assert_eq!(report.advice().join("").contains("broken links"), failures == 0);
        }
    }

    #[test]
    fn full_core_that_stops_a_split_is_named() {
        let mut report = report(3, 3, 3, &[]);
        let oversized = json!({"shard": 0, "split_at": 7});
        report.map.nodes.iter_mut().for_each(|node| node.cores = 1);
        assert_eq!(report.split_obstacle(&oversized), None);
        report.map.shards = vec![report.map.shards[0].clone(); 32];
        assert!(report.split_obstacle(&oversized).unwrap().contains("node 1 has too many"));
    }
}
