//! Starts the checkers of a restored cluster, and checks that it keeps the keys of its cut.
//!
//! The references run the shipped state machine, so they would lose a key in the same way as the replicas, for example in the trim
//! that follows a restore. Clients read only some of the keys.

use std::sync::Arc;

use bytes::Bytes;
use engine_backup::plan::Plan;
use net::map::SlotRange;
use raft::{Checksum, Entry, EntryKind, Index, Term};

use super::commitment::Commitment;
use super::same_map::SameMap;
use super::{Oracle, Shard, Verdict, violated};
use crate::machine::command::{KEYS_RANGE, StoredKey};
use crate::machine::directive::Space;
use crate::sim::store::SimEngine;
use crate::store::StorageEngine;
use crate::width::usize_of;

pub const KEYS_OF_CUT: &str = "a restored cluster has the keys of its cut";

/// Stored keys, each with its record.
pub type Records = Vec<(Bytes, Bytes)>;

/// Returns the keys of some slots. An engine has others too between a split and its trim.
pub fn records_in(engine: &SimEngine, slots: SlotRange) -> Records {
    let page = engine.scan(&KEYS_RANGE.0, &KEYS_RANGE.1, usize::MAX, usize::MAX).expect("nothing is damaged");
    page.items.into_iter().filter(|(key, _)| slots.contains(parsed(key).owner_slot())).collect()
}

fn parsed(key: &[u8]) -> StoredKey<'_> {
    StoredKey::parse(key).expect("a stored key")
}

impl Oracle {
    /// Lets the cluster begin with the map and the index of a restore.
    pub fn restore(&mut self, plan: &Plan) {
        (self.maps, self.level, self.start) = (SameMap::starting_with(&plan.map), plan.map.level, plan.start);
    }

    /// Lets the log of a shard begin after the state in `engine`. `records` are its keys in the cut, and `highest` is the last
    /// version that the original cluster can have given.
    pub(crate) fn restore_shard(
        &mut self,
        shard: u32,
        engine: Arc<SimEngine>,
        records: &Records,
        highest: u64,
    ) {
        let own = &mut self.shards[usize_of(shard)];
        let reference = own.reference.restored(engine, records, highest);
        let start = reference.machine.applied();
        // For listings and watches, an empty entry has written all keys.
        let (term, index, data) = (Term(start.term), Index(start.index), Bytes::new());
        let entry = Entry { term, index, kind: EntryKind::Noop, data, checksum: Checksum::UNKNOWN };
        self.shared.key_changes.record(shard, &entry, None, &reference.machine);
        *own = Shard::new(Commitment::after(start.index), reference);
    }

    /// Returns the plain keys among `records`, and demands that they are kept. They have no time to live, and no program writes them.
    pub(crate) fn expect_kept(&mut self, records: &Records) -> &Records {
        let is_plain = |key: StoredKey<'_>| {
            (key.space(), key.namespace()) == (Space::Sharded, 0) && key.user_key().starts_with(b"k")
        };
        self.kept = records.iter().filter(|(key, _)| is_plain(parsed(key))).cloned().collect();
        &self.kept
    }

    /// Checks that each of these keys has the record of the cut, or that of its last write since.
    pub(crate) fn check_kept(&self) -> Verdict {
        for (key, _) in &self.kept {
            let owns = |it: &&Shard| {
                it.reference.machine.domain().is_some_and(|it| it.slots.contains(parsed(key).slot()))
            };
            let reference = &self.shards.iter().find(owns).expect("every slot is some shard's").reference;
            let (found, last) = (reference.present(key), reference.values(key).last());
            if last.is_none_or(|(_, expected)| *expected != found) {
                return violated(
                    KEYS_OF_CUT,
                    format!("{} has {found:?}, but should have {last:?}", key.escape_ascii()),
                );
            }
        }
        Ok(())
    }
}
