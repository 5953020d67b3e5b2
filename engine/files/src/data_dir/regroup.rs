//! **Regrouping** gives a stopped node another number of cores. Each replica moves to the core that its shard has then.
//!
//! A log belongs to one core, so each new core gets a new log, into which the streams of its replicas are copied. Replicas keep
//! their ids and their directories. Value files that were segments of the former logs keep their names: the id of such a file
//! contains the random seed of its segment.
//!
//! This module decides and copies, without I/O of its own. [`swap`] puts the new logs in place.
//!
//! Invariant: a new log has the vote, the base and all entries of each of its streams.

pub mod swap;

use std::io;
use std::path::PathBuf;

use raft::mutation::Mutation;
use thiserror::Error;
use wal::{Entry, ReadPlan, StreamState, Wal};

use super::identity::Stage;
use super::start_plan::{Found, Held};
use crate::cluster::level::{self, Level};
use crate::cluster::placement::core_of;
use crate::cluster::replica_id;

/// Limit on the bytes of entries that are copied at once.
const STEP_BYTES: u64 = 4 << 20;

/// Reasons why a node keeps its number of cores. Its data is unchanged.
#[derive(Debug, Error)]
pub enum Obstacle {
    #[error(
        "not all nodes of its cluster are upgraded, or cluster.level_max is set; restart the node after the upgrade"
    )]
    Level,
    #[error("it has not served on this data yet; restart the node when it serves")]
    Unstarted,
    #[error(
        "a log or a replica is damaged, missing or set aside; restart the node when it is repaired, and `ringkv data list` shows nothing"
    )]
    Damage,
    #[error("one of its logs is a copy that may be old; restart the node when it has caught up")]
    Copy,
    #[error("{0} is on another file system than the data directory; move it there")]
    Apart(PathBuf),
    #[error("{0} has no place on the new cores; move it away, or delete it if it is no longer needed")]
    Kept(PathBuf),
    #[error("the new logs need {0} MiB more than the disk has free")]
    Space(u64),
    #[error("its log has an entry that is too large for wal.segment_bytes; raise that setting")]
    LargeEntry,
    #[error("the logs cannot be copied: {0}")]
    Io(#[from] io::Error),
}

/// Checks what the node as a whole needs. `level` is that of its saved map.
pub fn check_node(stage: Stage, level: Option<Level>) -> Result<(), Obstacle> {
    match level {
        Some(level) if stage == Stage::Running && level >= level::REGROUPING => Ok(()),
        Some(_) if stage == Stage::Running => Err(Obstacle::Level),
        _ => Err(Obstacle::Unstarted),
    }
}

/// Checks that a core is whole. A repair needs the damaged log itself, and a missing directory may return to its former place.
pub fn check_core(found: &Found) -> Result<(), Obstacle> {
    // The stream of a child shard is blank until the split has made its directory.
    let is_whole = |held: &Held| found.folders.contains(held) || found.blank.contains(held);
    let is_intact = found.damaged.is_empty() && !found.hidden && found.sealed.is_empty();
    if is_intact && found.streams.iter().all(is_whole) { Ok(()) } else { Err(Obstacle::Damage) }
}

/// Fills the new log of one of `cores` cores from the `former` logs. `fetch` reads the former log with the given position, and `flush`
/// makes a log durable.
pub fn fill(
    (new, core, cores): (&mut Wal, u32, u32),
    former: &[&Wal],
    fetch: impl Fn(usize, &ReadPlan) -> Option<Vec<Entry>>,
    mut flush: impl FnMut(&mut Wal) -> io::Result<()>,
) -> Result<(), Obstacle> {
    for (position, log) in former.iter().enumerate() {
        for stream in log.streams().filter(|it| core_of(replica_id::of_stream(it.0).0, cores) == core) {
            let base = log.first_index(stream) - 1;
            if new.contains(stream) {
                return Err(Obstacle::Damage);
            }
            new.reset(stream, base, log.term(stream, base).expect("a log knows the term of its base"));
            while new.last_index(stream) < log.last_index(stream) {
                let next = new.last_index(stream) + 1;
                let entries = log.read_with(stream, next, STEP_BYTES, |plan| fetch(position, plan));
                let entries = entries.ok_or(Obstacle::Damage)?;
                if entries.iter().any(|entry| entry.payload.len() > new.config().payload_bytes_max) {
                    return Err(Obstacle::LargeEntry);
                }
                new.append(stream, &entries);
                flush(new)?;
            }
            if let Some(state) = log.state(stream) {
                let vote = if Mutation::RegroupingDropsVote.is_active() { 0 } else { state.vote };
                new.set_state(stream, StreamState { vote, ..state });
            }
        }
    }
    Ok(flush(new)?)
}
