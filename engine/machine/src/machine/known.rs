//! Recognizes entries that this version cannot apply, because a newer one wrote them.

use super::command::{self, ClockOffset, SplitEntry};
use crate::cluster::level::{self, Level};
use crate::cluster::topology::Change;

/// True if a node that supports the levels up to `supported` can apply an entry with this payload. Decodes only as much
/// as necessary: any other error in a payload is a bug.
pub fn is_known(payload: &[u8], supported: Level) -> bool {
    match command::level_of(payload) {
        _ if payload.is_empty() => true,
        Some(level) => level.is_some_and(|level| level <= supported),
        None => {
            SplitEntry::decode(payload).is_some()
                || ClockOffset::decode(payload).is_some()
                || (supported >= level::REDIS_TYPES && command::decode_collect(payload).is_some())
                || (supported >= level::REDIS_LIMITS && command::decode_part(payload).is_some())
                || Change::decode(payload).is_some_and(|change| change.level() <= supported)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::topology::ChangeKind;
    use crate::machine::command::{encode, encode_program};
    use net::map::SlotRange;

    #[test]
    fn entries_of_newer_versions_are_recognized() {
        let program = |level| encode_program(1, 2, level, 9, [].into_iter(), [].into_iter());
        let change = |what| Change { epoch: 2, what }.encode();
        let raise = |level| change(ChangeKind::RaiseLevel { level: Level(level) });
        let slots = SlotRange { first: 0, last: 9 };
        let known = [
            bytes::Bytes::new(),
            encode(1, 2, None, &[]),
            program(Level(0)),
            program(Level(1)),
            change(ChangeKind::Unpin),
            raise(1),
            SplitEntry::Trim.encode(),
            SplitEntry::Split { at: 3, into: 2, slots }.encode(),
            ClockOffset { ahead_ms: -1 }.encode(),
        ];
        for payload in known {
            assert!(is_known(&payload, Level(1)), "{payload:?}");
        }
        let tag = change(ChangeKind::Unpin)[0];
        let newer_field = br#"{"epoch":2,"what":{"set_leaving":{"node":1,"leaving":true,"why":"x"}}}"#;
        let unknown = [
            program(Level(2)),
            raise(2),
            command::encode_collect(&[]),
            command::DISCARD_PARTS.into(),
            [&[tag][..], &br#"{"epoch":2,"what":"merge"}"#[..]].concat().into(),
            [&[tag][..], &newer_field[..]].concat().into(),
            [&[1, 0x40, 0, 0][..], &[0; 20]].concat().into(),
            vec![2; 24].into(),
            vec![0xcf, 1].into(),
        ];
        for payload in unknown {
            assert!(!is_known(&payload, Level(1)), "{payload:?}");
        }
    }
}
