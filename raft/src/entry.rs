//! Log entries, and the state of a node that must survive a crash.

use bytes::Bytes;
use checksum::Checksum;

use crate::error::UnknownEntryKind;
use crate::types::{Index, NodeId, Term};

/// Bytes added to the payload of each entry wherever bytes are limited: about the size of its header on the
/// wire and in the log. Without it, a flood of empty entries would pass every limit.
pub const ENTRY_OVERHEAD_BYTES: u64 = 32;

/// The kinds of entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum EntryKind {
    /// A command of the state machine.
    Normal,
    /// The empty entry that a new leader commits first, and with it everything before (thesis §6.4).
    Noop,
    /// A change of the group's membership.
    ConfChange,
}

impl From<EntryKind> for u8 {
    fn from(kind: EntryKind) -> u8 {
        match kind {
            EntryKind::Normal => 0,
            EntryKind::Noop => 1,
            EntryKind::ConfChange => 2,
        }
    }
}

impl TryFrom<u8> for EntryKind {
    type Error = UnknownEntryKind;

    fn try_from(byte: u8) -> Result<Self, UnknownEntryKind> {
        match byte {
            0 => Ok(EntryKind::Normal),
            1 => Ok(EntryKind::Noop),
            2 => Ok(EntryKind::ConfChange),
            _ => Err(UnknownEntryKind(byte)),
        }
    }
}

/// One entry of the log. Two entries with the same index and term are the same entry (thesis §3.5).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The term of the leader that created it.
    pub term: Term,
    /// The position in the log, from 1.
    pub index: Index,
    /// The kind of entry.
    pub kind: EntryKind,
    /// The payload. A clone shares its memory.
    pub data: Bytes,
    /// The checksum of the payload, for the log and the transport.
    pub checksum: Checksum,
}

impl Entry {
    /// Returns the size that counts against every byte limit of this crate.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        u64::try_from(self.data.len()).expect("a length fits 64 bits") + ENTRY_OVERHEAD_BYTES
    }
}

/// The part of a node's state, beside its log, that must survive a crash (thesis figure 3.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// The newest term the node has seen.
    pub term: Term,
    /// The candidate that this node voted for in that term.
    pub vote: Option<NodeId>,
    /// The newest entry known to be committed. Losing an update of this field alone does no harm.
    pub commit: Index,
    /// The newest entry that the node had acknowledged and has lost, after the term of the leader that said so.
    pub lost: Option<(Term, Index)>,
}

/// The members of the group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfState {
    /// The voters; during a joint change (thesis §4.3) the incoming ones.
    pub voters: Vec<NodeId>,
    /// Nodes that receive the log and do not vote.
    pub learners: Vec<NodeId>,
    /// The voters being replaced; empty except during a joint change.
    pub voters_outgoing: Vec<NodeId>,
}

/// Position and configuration of a snapshot of the state machine.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot contains.
    pub index: Index,
    /// That entry's term.
    pub term: Term,
    /// The members of the group as of that entry.
    pub conf_state: ConfState,
}

/// State that a node starts from: empty, or recovered from disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct InitialState {
    /// The last durable hard state.
    pub hard_state: HardState,
    /// The configuration as of `applied`.
    pub conf_state: ConfState,
    /// The last entry the state machine durably holds. It may lie past `hard_state.commit`, which is
    /// written lazily; it then counts as committed.
    pub applied: Index,
}
