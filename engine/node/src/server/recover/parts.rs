//! The open parts of transactions across shards in a recovered shard. A part is executed if a surviving log shows its commit.
//! Otherwise its home decides it after the start.

use bytes::Bytes;
use raft::{Entry, EntryKind};

use super::salvage::WorkingCopy;
use crate::cluster::recovery::{Commits, Plan};
use crate::machine::Machine;
use crate::machine::command::{decode, is_step};
use crate::machine::transaction::{Kind, Open, Prepared, Step};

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

fn pairs(parts: &[Prepared]) -> Vec<(u16, u64)> {
    parts.iter().map(|part| (part.slot, part.index)).collect()
}

/// Adds the decisions that a state has stored.
pub(super) fn note_stored(commits: &mut Commits, machine: &Machine) {
    // A machine has read these records when it was opened.
    for (id, decision) in Open::load(machine.engine().as_ref()).unwrap_or_default().decisions {
        commits.committed.insert(Commits::key(id), pairs(&decision.parts));
    }
}

/// Adds what the next entry of a log shows. A finish names parts, and a decision is deleted, only after a commit.
pub(super) fn note_entry(commits: &mut Commits, entry: &Entry) {
    let command = (entry.kind == EntryKind::Normal && is_step(&entry.data)).then(|| decode(&entry.data).ok());
    let Some(step) = command.flatten().and_then(|command| Step::logged(&command.program?)) else { return };
    let key = Commits::key(step.attempt.id);
    match step.kind {
        Kind::Decide if !step.parts.is_empty() => drop(commits.decided.insert(key, pairs(&step.parts))),
        Kind::Finish if !step.parts.is_empty() => drop(commits.committed.insert(key, pairs(&step.parts))),
        Kind::Forget => {
            let others = step.note.as_chunks().0.iter().map(|id| Commits::key(u128::from_le_bytes(*id)));
            for key in others.chain([key]) {
                commits.committed.extend(commits.decided.remove_entry(&key));
            }
        }
        _ => {}
    }
}

/// Ends the parts of a shard whose outcome is known, and lists the others. Drops those of a state from before a split whose finish
/// would go to another shard, or would write to one: their keys could stay locked forever.
pub(super) fn settle(copy: &mut WorkingCopy, shard: u32, plan: &Plan) -> Result<Vec<OpenPart>, String> {
    let shard_of = |slot| {
        let mut shards = plan.map.shards.iter();
        shards.find(|it| it.slots.is_some_and(|slots| slots.contains(slot))).map_or(shard, |it| it.id)
    };
    let mut listed = Vec::new();
    for part in Open::load(copy.machine.engine().as_ref()).map_err(|error| error.to_string())?.parts.values()
    {
        let mut slots = part.keys.iter().map(|key| net::slot::slot_of(key)).chain([part.prepared.slot]);
        let is_committed = plan.commits.names(part.attempt.id, (part.prepared.slot, part.prepared.index));
        let is_dropped = slots.any(|slot| shard_of(slot) != shard);
        if is_committed || is_dropped {
            let entry = copy.machine.ending(part, is_committed);
            copy.apply(&entry).map_err(|error| error.to_string())?;
        }
        if !is_committed {
            let (home, keys) = (shard_of(part.attempt.home), part.keys.clone());
            listed.push(OpenPart { shard, home, keys, is_dropped });
        }
    }
    Ok(listed)
}
