//! The **roster** of a replica: the members of its group, recorded outside of its database. With it and its log, a replica whose
//! database cannot be opened still takes part in its group (`core::replica::absent`).
//!
//! ```text
//! crc32c of the rest u32 | index u64 | term u64 | voters | learners | outgoing voters      each: count u64 | raft id u64 *
//! ```
//!
//! Invariant: the log drops no change of the members, and no split, after the roster's entry. So the driver records a roster
//! before it reports that such an entry is applied, or that a snapshot is installed.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use bytes::{Buf, BufMut};
use raft::{ConfState, NodeId};

use super::listing;
use crate::cluster::replica_id;
use crate::host::files;
use crate::machine::Machine;
use crate::store::Applied;
use crate::width::u64_of;

/// The two copies of a roster. The first is written first, so it is never the older one.
pub const ROSTERS: [&str; 2] = ["MEMBERS", "MEMBERS.twin"];

/// The members of a group as of a committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    pub applied: Applied,
    pub members: ConfState,
}

impl Roster {
    pub fn of(machine: &Machine) -> Roster {
        Roster { applied: machine.applied(), members: machine.conf_state().clone() }
    }

    /// True if another node than this one has a member, from which a copy of the data could come.
    pub fn has_others(&self, node: u64) -> bool {
        let ConfState { voters, learners, voters_outgoing } = &self.members;
        voters.iter().chain(learners).chain(voters_outgoing).any(|id| replica_id::node_of(id.0) != node)
    }

    fn voters(&self) -> impl Iterator<Item = u64> {
        self.members.voters.iter().chain(&self.members.voters_outgoing).map(|id| id.0)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut body = [self.applied.index, self.applied.term].map(u64::to_le_bytes).concat();
        for ids in [&self.members.voters, &self.members.learners, &self.members.voters_outgoing] {
            body.put_u64_le(u64_of(ids.len()));
            ids.iter().for_each(|id| body.put_u64_le(id.0));
        }
        [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat()
    }

    /// Returns `None` for damaged bytes.
    pub fn decode(mut bytes: &[u8]) -> Option<Roster> {
        if bytes.try_get_u32_le().ok()? != crc32c::crc32c(bytes) {
            return None;
        }
        let mut word = || bytes.try_get_u64_le().ok();
        let applied = Applied { index: word()?, term: word()? };
        let mut ids = || (0..word()?).map(|_| word().map(NodeId)).collect::<Option<Vec<_>>>();
        Some(Roster {
            applied,
            members: ConfState { voters: ids()?, learners: ids()?, voters_outgoing: ids()? },
        })
    }
}

/// The intact rosters of a data directory, each with its shard and generation.
#[derive(Clone, Debug, Default)]
pub struct Rosters(Vec<(u32, u64, Roster)>);

impl Rosters {
    /// Blocks.
    pub fn read(data_dir: &Path) -> Rosters {
        let (mut all, names) = (Vec::new(), files::names(data_dir).unwrap_or_default());
        for core in names.iter().filter(|name| name.starts_with("core-")).map(|name| data_dir.join(name)) {
            for (shard, generation) in listing::replicas(&core).unwrap_or_default() {
                let dir = core.join(replica_id::folder(shard, generation));
                let roster = ROSTERS.iter().find_map(|name| Roster::decode(&fs::read(dir.join(name)).ok()?));
                all.extend(roster.map(|roster| (shard, generation, roster)));
            }
        }
        Rosters(all)
    }

    /// Returns the shards in which the replica of this node is the only voter, each with the index of its roster.
    pub fn sole_votes(&self, node: u64) -> BTreeMap<u32, u64> {
        let sole = self.0.iter().filter(|(_, own, it)| it.voters().eq([replica_id::raft_id(node, *own)]));
        sole.map(|(shard, _, roster)| (*shard, roster.applied.index)).collect()
    }

    /// True if a shard among the sole votes of `node` has a later roster here, with a voter on another node.
    pub fn have_later_voters(&self, node: u64, sole: &BTreeMap<u32, u64>) -> bool {
        self.0.iter().any(|(shard, _, roster)| {
            sole.get(shard).is_some_and(|index| *index < roster.applied.index)
                && roster.voters().any(|id| replica_id::node_of(id) != node)
        })
    }
}
