//! The open parts of transactions across shards in a recovered shard. Their homes decide them after the start.

use bytes::Bytes;
use net::map::ClusterMap;

use crate::machine::Machine;
use crate::machine::transaction::Open;

/// A part of a transaction that is prepared, but not finished.
#[derive(Clone, Debug)]
pub struct OpenPart {
    pub shard: u32,
    /// The shard that decides the transaction.
    pub home: u32,
    pub keys: Vec<Bytes>,
    /// True if the recovery has dropped it.
    pub is_dropped: bool,
}

/// Lists the parts of a shard. Drops those of a state from before a split whose finish would go to another shard, or would
/// write to one: their keys could stay locked forever.
pub(super) fn settle(machine: &mut Machine, shard: u32, map: &ClusterMap) -> Result<Vec<OpenPart>, String> {
    let shard_of = |slot| {
        map.shards
            .iter()
            .find(|it| it.slots.is_some_and(|slots| slots.contains(slot)))
            .map_or(shard, |it| it.id)
    };
    let mut listed = Vec::new();
    for part in Open::load(machine.engine().as_ref()).map_err(|error| error.to_string())?.parts.values() {
        let mut slots = part.keys.iter().map(|key| net::slot::slot_of(key)).chain([part.prepared.slot]);
        let is_dropped = slots.any(|slot| shard_of(slot) != shard);
        if is_dropped {
            machine.end_part(part, false).map_err(|error| error.to_string())?;
        }
        listed.push(OpenPart {
            shard,
            home: shard_of(part.attempt.home),
            keys: part.keys.clone(),
            is_dropped,
        });
    }
    Ok(listed)
}
