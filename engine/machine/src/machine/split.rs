//! Splitting a shard, from the state machine's side, and the record of a shard's slots.
//!
//! ```text
//! record = format u8 | first u16 | last u16 | is trimmed u8                           little-endian
//! ```
//!
//! A machine without this record accepts every key: its shard was never split, and the leader checks the
//! slots. From the split entry on, the machine itself refuses keys outside of its slots, because a leader
//! that has not applied the split yet may still propose them.
//!
//! Each replica executes the split entry twice. On a copy of the state before the entry it creates the child
//! shard's state ([`found`]); on the parent's machine it narrows the slots. Both are then at the position of
//! the entry, and the child's log continues from there. Both keep all sessions, so a write that was executed
//! before the split is recognized wherever its retry goes.
//!
//! Invariants:
//! - The effect of an entry on the slots is a function of the log alone, whatever the cluster map says
//!   meanwhile.
//! - A split removes no data, so reads that began before it still find their keys. A trim entry removes the
//!   keys outside of the shard's slots. The leader proposes it when no such read can be left.

use bumpalo::Bump;
use net::map::SlotRange;
use raft::mutation::Mutation;
use raft::{ConfState, NodeId};
use thiserror::Error;

use super::changes::Effect;
use super::command::{
    META_TAG, OWNER_TAG, SLOT_LAST, SplitEntry, namespace_range, slot_range_end, slot_range_start,
};
use super::directive::Space;
use super::garbage::stored;
use super::overlay::Overlay;
use super::redis::NAMESPACES;
use super::{ApplyError, Machine, Outcome, membership};
use crate::cluster::placement::voter_nodes;
use crate::cluster::replica_id::{FOUNDING, raft_id};
use crate::store::{
    Applied, Lookup, ROW_TAG, ReadTier, StorageEngine, StoreError, VERSION_LEAD_KEY, Write, WriteSet,
    lead_record, version_lead,
};

/// The slot record of a shard that was split or that is the child of a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Domain {
    /// The slots of the shard.
    pub slots: SlotRange,
    /// True if all keys outside of `slots` were removed.
    pub is_trimmed: bool,
}

/// Key of the record, which is written together with the applied position.
pub(super) const KEY: [u8; 2] = [META_TAG, b'h'];
const FORMAT: u8 = 1;
const RECORD_BYTES: usize = 6;

/// The slot record cannot be read. Rebuild the replica from its peers by snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the record of the shard's slots is damaged")]
pub struct SlotsCorrupt;

/// The effect of a split entry on a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitPlan {
    /// The child shard's number.
    pub into: u32,
    /// The slots that the parent keeps.
    pub kept: SlotRange,
    /// The slots of the child.
    pub given: SlotRange,
    /// The first members of the child: founding replicas on the nodes of the parent's voters.
    pub founders: ConfState,
}

impl SplitPlan {
    /// Computes the split from the entry, the recorded slots and the members of the parent. Returns `None`
    /// during a membership change, because the nodes that found the child must be unambiguous.
    pub fn of(entry: SplitEntry, recorded: Option<Domain>, members: &ConfState) -> Option<SplitPlan> {
        let SplitEntry::Split { at, into, slots } = entry else { return None };
        let SlotRange { first, last } = recorded.map_or(slots, |domain| domain.slots);
        if at <= first || at > last || !members.voters_outgoing.is_empty() || members.voters.is_empty() {
            return None;
        }
        let voters = voter_nodes(members).into_iter().map(|node| NodeId(raft_id(node, FOUNDING))).collect();
        let founders = ConfState { voters, ..ConfState::default() };
        Some(SplitPlan {
            into,
            kept: SlotRange { first, last: at - 1 },
            given: SlotRange { first: at, last },
            founders,
        })
    }
}

impl Machine {
    /// Splits the shard, or removes the keys outside of its slots.
    pub(super) fn split<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        split: SplitEntry,
    ) -> Result<Outcome, ApplyError> {
        let domain = match (split, self.domain) {
            (SplitEntry::Trim, Some(own)) => {
                self.transactions.trim(own.slots, overlay, arena);
                trim(self.engine.as_ref(), own.slots, overlay, arena)?;
                Some(Domain { is_trimmed: true, ..own })
            }
            (SplitEntry::Trim, None) => None,
            (SplitEntry::Split { .. }, _) => SplitPlan::of(split, self.domain, &self.conf_state)
                .map(|plan| Domain { slots: plan.kept, is_trimmed: false }),
        };
        if let Some(Domain { slots: new, .. }) = domain {
            let is_within = |old: SlotRange| old.first == new.first && new.last <= old.last;
            assert!(self.slots().is_none_or(is_within), "a shard keeps the first part of its slots");
            if split != SplitEntry::Trim {
                self.report.changes.add(Effect::Split, None, &(new.last + 1).to_be_bytes());
            }
            self.domain = domain;
            self.domain_stored = false;
        }
        Ok(Outcome::empty())
    }
}

/// Reads the slot record of `engine`.
pub fn read(engine: &dyn StorageEngine) -> Result<Result<Option<Domain>, SlotsCorrupt>, StoreError> {
    Ok(stored(engine, &KEY)?.as_deref().map(decode).transpose())
}

/// Like [`read`], from memory alone; `None` if that gives no valid result.
pub fn read_in_memory(engine: &dyn StorageEngine) -> Option<Option<Domain>> {
    match engine.get(&KEY, ReadTier::Memory).ok()? {
        Lookup::Found(record) => decode(&record).ok().map(Some),
        Lookup::Missing => Some(None),
        Lookup::NotInMemory => None,
    }
}

/// Turns a copy of the parent's state from before the split into the child's state, at the position of the
/// split entry. Durable when it returns.
pub fn found(engine: &dyn StorageEngine, plan: &SplitPlan, applied: Applied) -> Result<(), StoreError> {
    let bug = Mutation::SplitForgetsLead.is_active().then_some(Write::Delete { key: &VERSION_LEAD_KEY });
    begin_group(engine, &plan.founders, Some(plan.given), applied, bug)
}

/// Makes the state in `engine` that of a new group with the members `founders` and these slots, at the position
/// `applied`. Durable when it returns.
pub fn refound(
    engine: &dyn StorageEngine,
    founders: &ConfState,
    slots: Option<SlotRange>,
    applied: Applied,
) -> Result<(), StoreError> {
    // The new log begins at about the present time, and versions must not get ahead of that. A lost record does no harm.
    let lead = version_lead(stored(engine, &VERSION_LEAD_KEY).unwrap_or(None));
    let rest = lead_record((engine.applied()?.index + lead).saturating_sub(applied.index), applied.index);
    let write = (lead > 0).then_some(Write::Put { key: &VERSION_LEAD_KEY, value: &rest });
    begin_group(engine, founders, slots, applied, write)
}

fn begin_group(
    engine: &dyn StorageEngine,
    founders: &ConfState,
    slots: Option<SlotRange>,
    applied: Applied,
    further: Option<Write<'_>>,
) -> Result<(), StoreError> {
    let members = membership::encode(founders);
    let slots = slots.map(|slots| encode(Domain { slots, is_trimmed: false }));
    let mut writes = vec![Write::Put { key: &membership::KEY, value: &members }];
    writes.extend(further);
    writes.extend(slots.iter().map(|slots| Write::Put { key: &KEY, value: slots }));
    engine.apply(&WriteSet { shared: &[], applied, writes: &writes })?;
    engine.flush()
}

/// Removes all keys and rows whose owner slot lies outside of `own`.
fn trim<'a>(
    engine: &dyn StorageEngine,
    own: SlotRange,
    overlay: &mut Overlay<'a>,
    arena: &'a Bump,
) -> Result<(), StoreError> {
    let mut remove = |start: &[u8], end: &[u8]| -> Result<(), StoreError> {
        // The damage of keys that are about to go must not halt the shard.
        let has_keys = || match engine.scan_headers(start, end, 1, 1) {
            Err(StoreError::Corrupt { .. }) => Ok(true),
            page => page.map(|page| !page.items.is_empty()),
        };
        if start < end && has_keys()? {
            overlay.push_range(arena.alloc_slice_copy(start), arena.alloc_slice_copy(end));
        }
        Ok(())
    };
    for namespace in 0..=u8::MAX {
        remove(&slot_range_start(namespace, 0), &slot_range_start(namespace, own.first))?;
        remove(&slot_range_end(namespace, own.last), &slot_range_end(namespace, SLOT_LAST))?;
    }
    for space in [Space::OneShard, Space::Library] {
        for namespace in (0..NAMESPACES).filter(|namespace| !own.contains(space.owner_slot(*namespace, &[])))
        {
            let (start, end) = namespace_range(space, namespace);
            remove(&start, &end)?;
        }
    }
    for tag in [ROW_TAG, OWNER_TAG] {
        let start_of = |slot: u16| [&[tag][..], &slot.to_be_bytes()].concat();
        remove(&start_of(0), &start_of(own.first))?;
        remove(&start_of(own.last + 1), &[tag + 1])?;
    }
    Ok(())
}

/// Encodes the record.
pub(super) fn encode(Domain { slots, is_trimmed }: Domain) -> [u8; RECORD_BYTES] {
    let ([a, b], [c, d]) = (slots.first.to_le_bytes(), slots.last.to_le_bytes());
    [FORMAT, a, b, c, d, u8::from(is_trimmed)]
}

fn decode(record: &[u8]) -> Result<Domain, SlotsCorrupt> {
    match *record {
        [FORMAT, a, b, c, d, is_trimmed @ (0 | 1)] => {
            let slots = SlotRange { first: u16::from_le_bytes([a, b]), last: u16::from_le_bytes([c, d]) };
            Ok(Domain { slots, is_trimmed: is_trimmed == 1 })
        }
        _ => Err(SlotsCorrupt),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(voters: &[u64], outgoing: &[u64]) -> ConfState {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        ConfState { voters: ids(voters), learners: ids(&[9]), voters_outgoing: ids(outgoing) }
    }

    #[test]
    fn a_record_is_read_back_and_a_damaged_one_is_refused() {
        let domain = |is_trimmed| Domain { slots: SlotRange { first: 513, last: 16383 }, is_trimmed };
        assert_eq!(decode(&encode(domain(true))), Ok(domain(true)));
        let record = encode(domain(false));
        assert_eq!(decode(&record), Ok(domain(false)));
        for bad in [&record[..5], &[2, 0, 0, 0, 0, 0], &[], &[1, 0, 0, 0, 0, 2], &[1; 7]] {
            assert_eq!(decode(bad), Err(SlotsCorrupt));
        }
    }

    #[test]
    fn a_split_must_match_the_recorded_slots_and_a_simple_configuration() {
        let range = |first, last| SlotRange { first, last };
        let split = SplitEntry::Split { at: 100, into: 7, slots: range(0, 199) };
        let voters = [raft_id(3, 77), raft_id(1, FOUNDING)];
        let plan = SplitPlan::of(split, None, &members(&voters, &[])).unwrap();
        assert_eq!((plan.into, plan.kept, plan.given), (7, range(0, 99), range(100, 199)));
        assert_eq!(plan.founders, ConfState { voters: vec![NodeId(1), NodeId(3)], ..ConfState::default() });
        let on_record = |slots| Some(Domain { slots, is_trimmed: true });
        assert_eq!(
            SplitPlan::of(split, on_record(range(50, 120)), &members(&voters, &[])).unwrap().given,
            range(100, 120)
        );
        for recorded in [range(0, 99), range(100, 199), range(200, 300)] {
            assert_eq!(
                SplitPlan::of(split, on_record(recorded), &members(&voters, &[])),
                None,
                "{recorded:?}"
            );
        }
        assert_eq!(SplitPlan::of(split, None, &members(&voters, &[1])), None);
        assert_eq!(SplitPlan::of(SplitEntry::Trim, None, &members(&voters, &[])), None);
    }
}
