//! The header of a log object: its cuts, the chains that lead to them, and all that another process needs to continue.
//!
//! It is stored as JSON. A new field needs `#[serde(default)]`.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine_base::width::usize_of;
use engine_machine::cluster::backup::Registration;
use engine_machine::cluster::level::Level;
use engine_machine::cluster::tag;
use net::map::{Settings, SlotRange, UserInfo};
use net::slot::SLOT_COUNT;
use raft::{Entry, EntryKind};
use serde::{Deserialize, Serialize};

use crate::Damage;
use crate::names::BaseName;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// These three are from the cluster map. The last are its [entries](net::map::ClusterMap::entries).
    pub epoch: u64,
    pub level: Level,
    pub users: Arc<BTreeMap<String, UserInfo>>,
    /// The size of all entries that the backup has ever stored.
    pub log_bytes: u64,
    /// From shard 1 on.
    pub shards: Vec<Shard>,
    /// The chains of the shards that stored entries have split off, until they are in `shards`.
    pub children: BTreeMap<u32, Chain>,
    /// In the order of their times.
    pub cuts: Vec<Cut>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// The entry after which the next log object continues; `None` if that is unknown.
    pub last: Option<u64>,
    /// `None` until the shard has a base, and after a gap in its entries.
    pub chain: Option<Chain>,
    /// A base that replaces the chain when the cuts have reached it.
    pub newer: Option<Base>,
    /// The index and the CRC32C of the last command up to `last`. A log with another entry there has another history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anchor: Option<(u64, u32)>,
}

/// The way to the states of a shard: a base, and all entries after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    pub base: Base,
    /// If the base is that of another shard: it and its descendants, each with the entry that splits off the next one.
    pub parents: Vec<(u32, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    pub name: BaseName,
    /// It has the state after this entry.
    pub index: u64,
    pub parts: u64,
    pub bytes: u64,
    /// The time at which it was begun, and [`Header::log_bytes`] at that time.
    pub wall_ms: u64,
    pub log_bytes: u64,
}

/// The state of a cluster at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// A time just after that instant, in milliseconds since 1970.
    pub wall_ms: u64,
    /// From shard 1 on: the last committed entry, and the slots.
    pub shards: Vec<(u64, SlotRange)>,
}

impl Header {
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data can be written")
    }

    /// Afterwards, each cut has a chain for each of its shards, and covers all slots.
    pub fn decode(json: &[u8]) -> Result<Header, Damage> {
        let header: Header = serde_json::from_slice(json).map_err(|_| Damage::Malformed)?;
        let mut chains = header.shards.iter().flat_map(|it| &it.chain).chain(header.children.values());
        let is_sound = chains.all(Chain::is_sound)
            && header.cuts.iter().all(|cut| cut.covers_all_slots() && header.reaches(cut));
        is_sound.then_some(header).ok_or(Damage::Malformed)
    }

    pub fn shard(&self, shard: u32) -> Option<&Shard> {
        self.shards.get(usize_of(shard.checked_sub(1)?))
    }

    /// Returns the id of the backup, from the registration of its process.
    pub fn backup(&self) -> Option<u64> {
        self.registration().map(|it| it.backup)
    }

    /// True if its process may have been of release 574f591a, which stores neither anchors nor its retention.
    pub fn may_be_old(&self) -> bool {
        self.registration().is_none_or(|it| it.checked_ms.is_none())
    }

    fn registration(&self) -> Option<Registration> {
        serde_json::from_str(&Settings::split((*self.users).clone()).1.backup?.registration).ok()
    }

    /// Drops the chains that `is_unwanted` selects, so that a process which continues this header copies their shards again.
    /// Returns true if there were any.
    pub fn forget(&mut self, is_unwanted: impl Fn(&Chain) -> bool) -> bool {
        let before = self.clone();
        self.children.retain(|_, chain| !is_unwanted(chain));
        for shard in &mut self.shards {
            shard.newer.take_if(|base| is_unwanted(&Chain { base: *base, parents: Vec::new() }));
            shard.chain.take_if(|chain| is_unwanted(chain));
        }
        *self != before
    }

    /// True if the chains lead to a cut.
    pub fn reaches(&self, cut: &Cut) -> bool {
        cut.indexes().all(|(shard, index)| {
            self.shard(shard).is_some_and(|it| {
                it.last >= Some(index) && it.chain.as_ref().is_some_and(|chain| chain.start() <= index)
            })
        })
    }
}

/// Returns the [anchor](Shard::anchor) among entries. A command has its time, so no other history has the same one.
pub fn anchor_in(entries: &[Entry]) -> Option<(u64, u32)> {
    let is_command = |it: &&Entry| it.kind == EntryKind::Normal && it.data.first() == Some(&tag::COMMAND);
    entries.iter().rfind(is_command).map(|entry| (entry.index.0, crc32c::crc32c(&entry.data)))
}

impl Chain {
    /// Returns the index of the first state of the shard itself.
    pub fn start(&self) -> u64 {
        self.parents.last().map_or(self.base.index, |(_, index)| *index)
    }

    /// Returns the shards whose entries lead to the state of `shard` at `index`, each with the last of these.
    pub(crate) fn legs(&self, shard: u32, index: u64) -> impl Iterator<Item = (u32, u64)> {
        self.parents.iter().copied().chain([(shard, index)])
    }

    fn is_sound(&self) -> bool {
        let indexes = [0, self.base.index].into_iter().chain(self.parents.iter().map(|(_, index)| *index));
        self.base.parts > 0 && indexes.is_sorted_by(|one, next| one < next)
    }
}

impl Cut {
    /// Returns each shard with its index.
    pub fn indexes(&self) -> impl Iterator<Item = (u32, u64)> {
        (1..).zip(self.shards.iter().map(|(index, _)| *index))
    }

    /// False if a shard was split, and its child is missing.
    pub fn covers_all_slots(&self) -> bool {
        let mut ranges: Vec<SlotRange> = self.shards.iter().map(|(_, slots)| *slots).collect();
        ranges.sort_unstable_by_key(|slots| slots.first);
        let follow = |next: u16, slots: SlotRange| {
            slots.last.checked_add(1).filter(|end| slots.first == next && *end > next)
        };
        ranges.into_iter().try_fold(0, follow) == Some(SLOT_COUNT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = r#"{"epoch":9,"level":7,"users":{"app":{"created":3,"rules":"on"}},"log_bytes":50,"shards":[{"last":30,"chain":{"base":{"name":{"sequence":1,"owner":8,"number":1},"index":5,"parts":1,"bytes":40,"wall_ms":100,"log_bytes":0},"parents":[]},"newer":null},{"last":25,"chain":{"base":{"name":{"sequence":1,"owner":8,"number":1},"index":5,"parts":1,"bytes":40,"wall_ms":100,"log_bytes":0},"parents":[[1,20]]},"newer":null}],"children":{},"cuts":[{"wall_ms":200,"shards":[[28,{"first":0,"last":99}],[21,{"first":100,"last":16383}]]}]}"#;

    #[test]
    fn header_keeps_its_form() {
        assert_eq!(Header::decode(STORED.as_bytes()).unwrap().encode(), STORED.as_bytes());
    }

    #[test]
    fn cut_that_cannot_be_restored_is_refused() {
        for (old, new) in [
            ("[21,", "[19,"),
            ("[28,", "[31,"),
            ("\"first\":100", "\"first\":101"),
            ("16383", "65535"),
            ("[[1,20]]", "[[1,5]]"),
            ("\"parts\":1", "\"parts\":0"),
        ] {
            assert_eq!(Header::decode(STORED.replace(old, new).as_bytes()), Err(Damage::Malformed), "{new}");
        }
    }
}
