//! The cluster map, as records of the meta shard's state machine.
//!
//! ```text
//! META 't' 'b'            the base: the map before the recorded changes
//! META 't' 'c' epoch u64  a change; big-endian, so that changes are stored in order
//! META 't' 'm'            the whole map, written with every change by former versions; no longer read
//! ```
//!
//! So the cost of a change depends on its own size, not on that of the map. A starting replica replays up to
//! some thousand changes.

use std::collections::VecDeque;

use bytes::Bytes;
use net::map::{decode_map, encode_map};
use thiserror::Error;

use super::command::META_TAG;
use super::garbage::stored;
use crate::cluster::topology::{Change, Topology};
use crate::store::{StorageEngine, StoreError};

const MAP_KEY: [u8; 3] = [META_TAG, b't', b'm'];
const BASE_KEY: [u8; 3] = [META_TAG, b't', b'b'];
const CHANGE_KIND: [u8; 3] = [META_TAG, b't', b'c'];
const CHANGES_END: [u8; 3] = [META_TAG, b't', b'd'];
const PAGE_BYTES: usize = 1 << 20;

/// A record of the cluster map cannot be read. Rebuild the replica from its peers by snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the record of {what} is damaged")]
pub struct TopologyCorrupt {
    /// The damaged record.
    pub what: &'static str,
}

/// Records to write: a key, and its value, or `None` to delete it.
pub(super) type Records = Vec<(Vec<u8>, Option<Bytes>)>;

/// Loads the cluster map of `engine`, if there is one.
pub(super) fn load(
    engine: &dyn StorageEngine,
) -> Result<Result<Option<Topology>, TopologyCorrupt>, StoreError> {
    let Some(record) = stored(engine, &BASE_KEY)? else { return Ok(Ok(None)) };
    let Ok(base) = decode_map(&record) else { return Ok(Err(TopologyCorrupt { what: "the cluster map" })) };
    let mut changes = VecDeque::new();
    let mut start = CHANGE_KIND.to_vec();
    loop {
        let page = engine.scan(&start, &CHANGES_END, usize::MAX, PAGE_BYTES)?;
        for (key, record) in &page.items {
            let Some(change) = Change::decode(record) else {
                return Ok(Err(TopologyCorrupt { what: "a change of the cluster map" }));
            };
            changes.push_back(change);
            start = [key, &[0][..]].concat();
        }
        if !page.more {
            break;
        }
    }
    let topology = Topology::new(base, changes);
    Ok(topology.map(Some).map_err(|_| TopologyCorrupt { what: "the changes of the cluster map" }))
}

/// Applies `change` if it is valid, and adds the resulting writes to `records`. Returns whether the change
/// was applied.
pub(super) fn apply(topology: &mut Option<Topology>, change: &Change, records: &mut Records) -> bool {
    let Some(known) = topology else {
        let Some(founded) = Topology::found(change) else { return false };
        records.push((BASE_KEY.to_vec(), Some(encode_map(founded.base()))));
        *topology = Some(founded);
        return true;
    };
    let Ok(accepted) = known.apply(change) else { return false };
    records.push((change_key(change.epoch), Some(change.encode())));
    if !accepted.forgotten.is_empty() {
        records.extend(accepted.forgotten.into_iter().map(|epoch| (change_key(epoch), None)));
        records.push((BASE_KEY.to_vec(), Some(encode_map(known.base()))));
        records.push((MAP_KEY.to_vec(), None));
    }
    true
}

fn change_key(epoch: u64) -> Vec<u8> {
    [&CHANGE_KIND[..], &epoch.to_be_bytes()].concat()
}
