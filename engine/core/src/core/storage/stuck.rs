//! Keeps stuck streams from growing the log of their core.
//!
//! The stream of a sealed or halted replica is **stuck**: its entries cannot be dropped, and `ringkv recover` may need them. The log
//! frees only its oldest segments, so they would keep all that the other shards write. When the log exceeds its limit, such a
//! stream is therefore read, and written again at its end.
//!
//! A log with unresolved damage frees nothing at all. `core::damage::lost` ends that.

use raft::{Entry, FetchId, LogReadError, Nanos};
use wal::{ReadError, StreamId, Wal};

use super::compaction::query_durable;
use super::log::Log;
use crate::convert;
use crate::core::cluster::clocks::Clocks;
use crate::core::damage::lost::Lost;
use crate::core::replica::Replica;
use crate::core::shards::Shards;
use crate::core::{Effect, ReplicaId};

/// The id in these reads of the log. No replica has it.
pub(crate) const READER: ReplicaId = ReplicaId { shard: 0, incarnation: 0 };

/// Ticks between two rounds.
const ROUND_TICKS: u32 = 5;
/// Rounds that are left out after a failed read or rewrite.
const PAUSE_ROUNDS: u32 = 240;
/// A larger stream stays where it is. A rewrite holds all of it in memory, and the other shards wait until it is written.
const STREAM_BYTES_MAX: u64 = 256 << 20;
/// What an entry counts for that limit besides its record: its slots in the read, the queue and the cache.
const ENTRY_OVERHEAD_BYTES: u64 = 300;
/// The log may grow to this multiple of a segment and the stuck streams, so that a rewrite frees much more than it writes.
const GROWTH_FACTOR: u64 = 4;
/// Limits on one read. Each small entry may need a block of its own.
const READ_ENTRIES_MAX: u64 = 256;
const READ_BYTES_MAX: u64 = 4 << 20;

/// The progress of the rewrites.
#[derive(Default)]
pub(crate) struct Stuck {
    /// The stream for which a read is in flight, and its entries before that read.
    reading: Option<(StreamId, Vec<wal::Entry>)>,
    pause_rounds: u32,
}

impl Stuck {
    /// Returns a stuck stream to rewrite, if one keeps the log from being smaller than `bytes_max`, and the log has room for its
    /// copy. `None` stands for a full disk: the log should be as small as possible, and can get no more spare segments.
    pub fn choose(
        &mut self,
        clocks: &Clocks,
        bytes_max: Option<u64>,
        lost: &Lost,
        shards: &Shards,
        log: &Log,
    ) -> Option<StreamId> {
        if !clocks.every(ROUND_TICKS) || self.reading.is_some() {
            return None;
        }
        self.pause_rounds = self.pause_rounds.saturating_sub(1);
        let stream = pinning(bytes_max.unwrap_or(0), lost, shards, log).filter(|_| self.pause_rounds == 0);
        let mut wal = log.wal.borrow_mut();
        let bytes = stream.map_or(0, |stream| copy_bytes(stream, &wal));
        wal.reserve_spares(if bytes_max.is_some() { bytes } else { 0 });
        stream.filter(|_| wal.has_room_for(bytes))
    }

    /// Begins to rewrite a stream. If its replica needs a flush first, a later round chooses it again.
    pub fn begin(
        &mut self,
        stream: StreamId,
        now: Nanos,
        shards: &mut Shards,
        log: &Log,
        effects: &mut Vec<Effect>,
    ) {
        let unflushed = shards.hosted_mut().find(|replica| may_point_into(replica, stream));
        match unflushed {
            Some(replica) => query_durable(replica, true, now, effects),
            None => self.advance(stream, Vec::new(), shards, log, effects),
        }
    }

    /// Handles the result of a read for [`READER`].
    pub fn on_read(
        &mut self,
        result: Result<Vec<Entry>, LogReadError>,
        shards: &Shards,
        log: &Log,
        effects: &mut Vec<Effect>,
    ) {
        let Some((stream, mut entries)) = self.reading.take() else { return };
        let Ok(read) = result else {
            self.pause_rounds = PAUSE_ROUNDS;
            return;
        };
        entries.extend(read.into_iter().map(convert::wal_entry));
        self.advance(stream, entries, shards, log, effects);
    }

    /// Reads what follows `entries`, or rewrites the stream if nothing does. Gives up if the stream has changed meanwhile.
    fn advance(
        &mut self,
        stream: StreamId,
        mut entries: Vec<wal::Entry>,
        shards: &Shards,
        log: &Log,
        effects: &mut Vec<Effect>,
    ) {
        assert!(self.reading.is_none(), "one stream at a time is rewritten");
        let mut wal = log.wal.borrow_mut();
        if !fits_in_memory(stream, &wal) {
            return;
        }
        let has_room = wal.has_room_for(copy_bytes(stream, &wal));
        let may_rewrite = has_room && !shards.hosted().any(|it| may_point_into(it, stream));
        let next = entries.last().map_or(wal.first_index(stream), |last| last.index + 1);
        match wal.entries(stream, next, wal.last_index(stream) + 1, u64::MAX) {
            Ok(cached) if may_rewrite => {
                entries.extend(cached);
                if !wal.rewrite(stream, &entries) {
                    self.pause_rounds = PAUSE_ROUNDS;
                }
            }
            Err(ReadError::OnDisk) => {
                let plan = wal.plan_read(stream, next, next + READ_ENTRIES_MAX, READ_BYTES_MAX);
                let plan = plan.expect("the entry is on disk");
                effects.push(Effect::ReadWal { replica: READER, fetch: FetchId::default(), plan });
                self.reading = Some((stream, entries));
            }
            Ok(_) | Err(ReadError::Compacted | ReadError::Unavailable) => {}
        }
    }
}

/// Returns a stuck stream that keeps the log from being smaller than `bytes_max`, if a rewrite would help.
fn pinning(bytes_max: u64, lost: &Lost, shards: &Shards, log: &Log) -> Option<StreamId> {
    let wal = log.wal.borrow();
    if wal.rewriting().is_some() || wal.is_damaged() {
        return None;
    }
    // Each with the last entry that `core::storage::compaction` drops.
    let halted = shards.hosted().filter(|replica| replica.apply.is_halted());
    let droppable = |it: &Replica| if it.apply.lacks_data { 0 } else { it.raft.applied().0 };
    let halted = halted.map(|replica| (replica.log().stream(), droppable(replica)));
    let stuck: Vec<_> = halted.chain(lost.streams(shards, log).map(|stream| (stream, 0))).collect();
    let stuck_bytes: u64 = stuck.iter().map(|(stream, _)| wal.stream_bytes(*stream) + wal::BLOCK).sum();
    let bytes_max = bytes_max.max(GROWTH_FACTOR * (wal.config().segment_bytes + stuck_bytes));
    let (stream, _) = stuck.into_iter().find(|(stream, droppable)| {
        wal.used_bytes() >= bytes_max
            && fits_in_memory(*stream, &wal)
            && wal.last_index_beyond(*stream, bytes_max).is_some_and(|index| index > *droppable)
    })?;
    Some(stream)
}

fn fits_in_memory(stream: StreamId, wal: &Wal) -> bool {
    let entries = wal.last_index(stream) + 1 - wal.first_index(stream);
    wal.stream_bytes(stream) + entries * ENTRY_OVERHEAD_BYTES <= STREAM_BYTES_MAX
}

/// Returns the room that a copy of a stream needs. Large entries may leave half of each segment unused.
fn copy_bytes(stream: StreamId, wal: &Wal) -> u64 {
    2 * wal.stream_bytes(stream)
}

/// True if young values of a replica may point to the present places of a stream's entries.
fn may_point_into(replica: &Replica, stream: StreamId) -> bool {
    replica.log().stream() == stream
        && !replica.apply.lacks_data
        && (replica.apply.is_busy() || replica.retention.durable < replica.raft.applied())
}
