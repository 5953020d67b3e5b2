//! The group's members, as a record stored with the data.
//!
//! ```text
//! record = format u8 | voters | learners | outgoing voters   each: count u32 | raft id u64 *   little-endian
//! ```

use std::path::Path;

use bytes::{Buf, BufMut};
use raft::{ConfState, NodeId};
use thiserror::Error;

use super::command::META_TAG;
use super::garbage::stored;
use crate::store::{Applied, OpenError, StorageEngine, StoreError};

/// Key of the record, which is written together with the applied position.
pub(super) const KEY: [u8; 2] = [META_TAG, b'm'];
const FORMAT: u8 = 1;

/// The membership record cannot be read. Rebuild the replica from its peers by snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the membership record is damaged: {what}")]
pub struct ConfStateCorrupt {
    /// Description of the damage.
    pub what: &'static str,
}

/// Reads the membership record of `engine`, if there is one.
pub(super) fn read(
    engine: &dyn StorageEngine,
) -> Result<Result<Option<ConfState>, ConfStateCorrupt>, StoreError> {
    Ok(stored(engine, &KEY)?.as_deref().map(decode).transpose())
}

/// Reads the applied position and the membership record, if any, of the checkpoint at `path`.
pub fn of_checkpoint(
    engine: &dyn StorageEngine,
    path: &Path,
) -> Result<(Applied, Result<Option<ConfState>, ConfStateCorrupt>), OpenError> {
    let (applied, record) = engine.read_checkpoint(path, &KEY)?;
    Ok((applied, record.map(|record| decode(&record)).transpose()))
}

/// Encodes a membership record.
pub(super) fn encode(state: &ConfState) -> Vec<u8> {
    let mut record = vec![FORMAT];
    for nodes in [&state.voters, &state.learners, &state.voters_outgoing] {
        record.put_u32_le(u32::try_from(nodes.len()).expect("a group has few members"));
        nodes.iter().for_each(|node| record.put_u64_le(node.0));
    }
    record
}

/// Decodes a membership record.
pub(super) fn decode(mut record: &[u8]) -> Result<ConfState, ConfStateCorrupt> {
    let corrupt = |what| ConfStateCorrupt { what };
    match record.try_get_u8() {
        Ok(FORMAT) => {}
        Ok(_) => return Err(corrupt("unknown format")),
        Err(_) => return Err(corrupt("it is empty")),
    }
    let mut nodes = || -> Result<Vec<NodeId>, ConfStateCorrupt> {
        let short = |_| corrupt("it is truncated");
        let count = record.try_get_u32_le().map_err(short)?;
        (0..count).map(|_| record.try_get_u64_le().map(NodeId).map_err(short)).collect()
    };
    let state = ConfState { voters: nodes()?, learners: nodes()?, voters_outgoing: nodes()? };
    if record.is_empty() { Ok(state) } else { Err(corrupt("unexpected bytes at the end")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_and_a_damaged_one_is_refused() {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let state = ConfState {
            voters: nodes(&[1, 2, (7 << 20) | 3]),
            learners: nodes(&[u64::MAX]),
            voters_outgoing: nodes(&[]),
        };
        let record = encode(&state);
        assert_eq!(decode(&record), Ok(state));
        for cut in 0..record.len() {
            assert!(decode(&record[..cut]).is_err(), "cut at {cut}");
        }
        assert!(decode(&[&record[..], &[0]].concat()).is_err());
        assert!(decode(&[&[9], &record[1..]].concat()).is_err());
        assert_eq!(decode(&encode(&ConfState::default())), Ok(ConfState::default()));
    }
}
