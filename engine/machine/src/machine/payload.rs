//! The kinds of log entries, the feature level that each needs, and the code that applies it.
//!
//! ```text
//! compaction = 0xC0 | index u64                           little-endian
//! digest     = 0xC4 | first stored key of the part
//! ```
//!
//! The layouts of the other kinds are in `command`, and in `cluster::topology`.

use bumpalo::Bump;
use bytes::Bytes;
use raft::EntryKind;
use raft::confchange::changed;

use super::command::{self, ClockOffset, SplitEntry};
use super::overlay::Overlay;
use super::redis::BodyId;
use super::{ApplyError, Machine, MachineEntry, Outcome, topology};
use crate::cluster::level::Level;
use crate::cluster::tag;
use crate::cluster::topology::Change;

/// The payload of an entry that does not change the members of its group.
enum Payload {
    Empty,
    /// Mutations, a bundle or a program. Only the code that applies them decodes the rest.
    Command,
    /// A part of a large script.
    Part,
    /// A [`SplitEntry`], which is applied alone.
    Split,
    Bare,
    ClockOffset(ClockOffset),
    Collect(Vec<BodyId>),
    MapChange(Change),
}

impl Payload {
    /// Returns `None` for a payload that this version does not write.
    #[inline]
    fn decode(payload: &[u8]) -> Option<Payload> {
        let Some(&first) = payload.first() else { return Some(Payload::Empty) };
        match first {
            tag::COMMAND => Some(Payload::Command),
            tag::PART => command::decode_part(payload).map(|_| Payload::Part),
            tag::SPLIT | tag::TRIM => SplitEntry::decode(payload).map(|_| Payload::Split),
            tag::COMPACTION | tag::DIGEST => Bare::decode(payload).map(|_| Payload::Bare),
            tag::CLOCK_OFFSET => ClockOffset::decode(payload).map(Payload::ClockOffset),
            tag::COLLECT => command::decode_collect(payload).map(Payload::Collect),
            tag::MAP_CHANGE => Change::decode(payload).map(Payload::MapChange),
            _ => None,
        }
    }
}

/// An entry for the replica itself. The state machine gets it without its payload, and changes only its applied position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bare<'a> {
    /// All replicas may drop their log up to this index, which every replica has, once their own state machine is durable up
    /// to there. The leader decides this through the log, so all replicas keep the entries that any of them may still need.
    Compaction(u64),
    /// The replicas compare the part of their data that begins with this stored key.
    Digest(&'a [u8]),
}

impl Bare<'_> {
    pub fn encode(self) -> Bytes {
        match self {
            Bare::Compaction(index) => [&[tag::COMPACTION][..], &index.to_le_bytes()].concat().into(),
            Bare::Digest(first) => [&[tag::DIGEST], first].concat().into(),
        }
    }

    /// Returns `None` for payloads of other entries.
    #[inline]
    pub fn decode(payload: &[u8]) -> Option<Bare<'_>> {
        match payload {
            [tag::COMPACTION, index @ ..] => {
                Some(Bare::Compaction(u64::from_le_bytes(index.try_into().ok()?)))
            }
            [tag::DIGEST, first @ ..] => Some(Bare::Digest(first)),
            _ => None,
        }
    }
}

/// True if a node that supports the levels up to `supported` can apply an entry with this payload. Decodes only as much
/// as necessary: any other error in a payload is a bug.
pub fn is_known(payload: &[u8], supported: Level) -> bool {
    Payload::decode(payload).is_some_and(|decoded| match decoded {
        Payload::Command => command::level_of(payload).flatten().is_some_and(|level| level <= supported),
        Payload::MapChange(change) => change.level() <= supported,
        Payload::Empty
        | Payload::Split
        | Payload::ClockOffset(_)
        | Payload::Bare
        | Payload::Collect(_)
        | Payload::Part => true,
    })
}

impl Machine {
    /// Applies one entry to the overlay. Returns `None` if the outcome was not computed because no client
    /// waits for it.
    pub(super) fn apply_entry<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        entry: &'a MachineEntry,
    ) -> Result<Option<Outcome>, ApplyError> {
        let index = entry.index;
        if entry.kind == EntryKind::ConfChange {
            self.conf_state = changed(&self.conf_state, &entry.payload)
                .map_err(|source| ApplyError::ConfChange { index, source })?;
            self.conf_state_stored = false;
            return Ok(Some(Outcome::empty()));
        }
        match Payload::decode(&entry.payload) {
            Some(Payload::Empty | Payload::Part) => self.stage(overlay, arena, entry),
            Some(Payload::MapChange(change)) => {
                if topology::apply(&mut self.topology, &change, &mut self.topology_records) {
                    self.topology_changes.push(change);
                }
            }
            Some(Payload::ClockOffset(ClockOffset { ahead_ms })) => {
                self.clock_stored &= self.clock.ahead_ms == ahead_ms;
                self.clock.ahead_ms = ahead_ms;
            }
            Some(Payload::Collect(bodies)) => {
                self.collect(overlay, &bodies).map_err(|error| ApplyError::of_read(index, error))?;
            }
            // Only commands belong here. For the others, the decoder of commands returns the error.
            Some(Payload::Command | Payload::Split | Payload::Bare) | None => {
                return self.apply_command(overlay, arena, entry);
            }
        }
        Ok(Some(Outcome::empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::topology::ChangeKind;
    use crate::machine::command::{encode, encode_program};
    use net::map::SlotRange;

    #[test]
    fn bare_entries_keep_their_bytes() {
        let released: [(Bare<'_>, &[u8]); 3] = [
            (Bare::Compaction(77), &[0xC0, 77, 0, 0, 0, 0, 0, 0, 0]),
            (Bare::Digest(b"key"), b"\xC4key"),
            (Bare::Digest(b""), b"\xC4"),
        ];
        for (bare, bytes) in released {
            assert_eq!((&bare.encode()[..], Bare::decode(bytes)), (bytes, Some(bare)));
        }
        for other in [Bytes::new(), vec![0xC0, 1].into(), encode(1, 2, None, &[])] {
            assert_eq!(Bare::decode(&other), None);
        }
    }

    #[test]
    fn entries_of_newer_versions_are_recognized() {
        let program = |level| encode_program(1, 2, level, 9, [].into_iter(), [].into_iter());
        let change = |what| Change { epoch: 2, what }.encode();
        let raise = |level| change(ChangeKind::RaiseLevel { level: Level(level), replicas: None });
        let slots = SlotRange { first: 0, last: 9 };
        let known = [
            Bytes::new(),
            Bare::Compaction(7).encode(),
            Bare::Digest(b"k").encode(),
            encode(1, 2, None, &[]),
            program(Level(0)),
            program(Level(8)),
            change(ChangeKind::Unpin),
            raise(8),
            command::encode_collect(&[]),
            command::DISCARD_PARTS.into(),
            SplitEntry::Trim.encode(),
            SplitEntry::Split { at: 3, into: 2, slots }.encode(),
            ClockOffset { ahead_ms: -1 }.encode(),
        ];
        for payload in known {
            assert!(is_known(&payload, Level(8)), "{payload:?}");
        }
        let tag = change(ChangeKind::Unpin)[0];
        let newer_field = br#"{"epoch":2,"what":{"set_leaving":{"node":1,"leaving":true,"why":"x"}}}"#;
        let unknown = [
            program(Level(9)),
            raise(9),
            [&[tag][..], &br#"{"epoch":2,"what":"merge"}"#[..]].concat().into(),
            [&[tag][..], &newer_field[..]].concat().into(),
            [&[1, 0x40, 0, 0][..], &[0; 20]].concat().into(),
            vec![tag::COMMAND; 23].into(),
            vec![tag::COMPACTION, 1].into(),
            vec![2; 24].into(),
            vec![0xcf, 1].into(),
        ];
        for payload in unknown {
            assert!(!is_known(&payload, Level(8)), "{payload:?}");
        }
    }
}
