//! The cluster that a restore makes. Each of its nodes builds its replicas from the same plan, so all replicas of a shard begin
//! with the same state at the same index, like those of the child of a split.
//!
//! Invariants:
//! - the cluster has an identity of its own, so no client or node of the original takes it for that;
//! - its versions lie above all that the original can have reached, and above those of earlier restores and recoveries: see
//!   [`first_index`].

use std::sync::Arc;

use engine_base::config::Config;
use engine_machine::cluster::recovery::{first_index, first_index_without_clock};
use engine_machine::cluster::timeline::Timeline;
use engine_machine::cluster::{placement, replicas};
use net::map::{ClusterMap, Settings};
use serde::{Deserialize, Serialize};

use crate::header::{Cut, Header};
use crate::names::LogName;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// `None` for a cluster without data.
    pub source: Option<Source>,
    /// `cluster.id` of the new nodes.
    pub cluster: String,
    pub timeline: Timeline,
    /// The index after which all logs begin.
    pub start: u64,
    pub map: ClusterMap,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// The id of the backup.
    pub backup: u64,
    /// The log object that has the cut.
    pub log: LogName,
    pub cut: Cut,
    /// The shards that stay empty, because the backup has lost their state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<u32>,
}

/// What the plan takes from the end of the backup. A user who was removed after the cut must not return.
pub struct Newest<'a> {
    pub header: &'a Header,
    pub keeps_users: bool,
}

impl Plan {
    /// Plans a cluster without data, on the nodes of a configuration.
    pub fn empty(config: &Config, now_us: u64, random: u64) -> Plan {
        let (cluster, timeline) = (config.cluster.id.clone(), Timeline::FIRST.next(random));
        Plan {
            source: None,
            cluster,
            timeline,
            start: first_index(now_us),
            map: placement::cluster_map(config),
        }
    }

    pub fn of(config: &Config, source: Source, newest: &Newest<'_>, now_us: u64, random: u64) -> Plan {
        let Newest { header, keeps_users } = *newest;
        let mut config = config.clone();
        config.cluster.shards = u32::try_from(source.cut.shards.len()).expect("each shard has a slot");
        let mut plan = Plan::empty(&config, now_us, random);
        let last = header.cuts.last().unwrap_or(&source.cut);
        let highest = last.indexes().map(|(_, index)| index).max().unwrap_or(0);
        let written_us = last.wall_ms.saturating_mul(1000);
        plan.start = match now_us.checked_sub(written_us) {
            Some(since_us) => plan.start.max(highest.saturating_add(since_us).saturating_add(1)),
            None => first_index_without_clock(highest, written_us),
        };
        let (mut users, mut settings) = Settings::split((*header.users).clone());
        settings.backup = None;
        if !keeps_users {
            users.clear();
            settings.removed_nodes.clear();
        }
        (plan.map.users, plan.map.settings) = (Arc::new(users), Arc::new(settings));
        (plan.map.epoch, plan.map.level) = (header.epoch.saturating_add(1), header.level);
        // The number of replicas belongs to the new nodes, like the placement.
        let chosen = Some(config.cluster.replicas).filter(|count| *count > 0);
        replicas::choose(&mut plan.map, chosen);
        for (shard, (_, slots)) in plan.map.shards[1..].iter_mut().zip(&source.cut.shards) {
            shard.slots = Some(*slots);
        }
        Plan { source: Some(source), ..plan }
    }
}
