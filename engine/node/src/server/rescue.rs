//! Saves what a damaged log has left: the replicas whose state machines do not need the damaged records, those that can fetch
//! them, and the records of the others ([`kept_log`]).

use std::collections::BTreeMap;
use std::io;

use wal::disk::{RealDisk, files};
use wal::{Entry, ReadPlan, Recovered, Remains, StreamId, Wal};

use super::open::flush;
use super::recover::logs::Log;
use super::{CoreSetup, ServeError};
use crate::cluster::{placement, replica_id};
use crate::data_dir::damage::stream_of;
use crate::data_dir::kept_log::{self, KeptLog, Segments};
use crate::data_dir::offline;
use crate::data_dir::replica_dirs::ReplicaDirError;
use crate::data_dir::start_plan::{self, Found, Held};
use crate::host::space;

/// Only `ringkv recover` uses a larger stream of a kept log. A start would hold all of it in memory.
const ADOPTED_BYTES_MAX: u64 = 1 << 30;

impl CoreSetup {
    /// Takes these replicas off the list of damaged ones. Fails if records are still lost, and the node has nothing left to serve.
    pub(super) fn rescue(&self, recovered: &mut Recovered) -> Result<(), ServeError> {
        let core = self.mesh.core;
        for stream in recovered.rescuable() {
            let (shard, generation) = replica_id::of_stream(stream.0);
            // A replica that is sealed has a successor.
            if !self.replica_dirs.replica(shard, generation).exists() {
                continue;
            }
            let founders = placement::founders(&self.map, shard);
            let open = || self.replica_dirs.open_without_log(shard, generation, founders.clone());
            let machine = match space::wait_for_room("opening a state machine", open) {
                Ok(machine) => machine,
                Err(ReplicaDirError::Damaged(_)) => continue,
                Err(ReplicaDirError::Refused(detail)) => return Err(ServeError::Store { shard, detail }),
            };
            // During a split, it could lead without the entries from which the others make the child (`core/groups/split.rs`).
            if self.map.nodes.len() > 1 && machine.domain().is_some_and(|domain| !domain.is_trimmed) {
                continue;
            }
            let applied = machine.applied();
            if recovered.rescue(stream, applied.index, applied.term) {
                tracing::error!(
                    core,
                    shard,
                    index = applied.index,
                    "the log has damaged records that this replica no longer needs; continuing without them; check the disk"
                );
            }
        }
        // The damage does not name the streams that it hides completely.
        let used = recovered.streams().filter(|stream| recovered.extent(*stream).1 > 0);
        let left: Vec<u32> = used.map(|stream| replica_id::of_stream(stream.0).0).collect();
        let mut lost: Vec<u32> = self.map.shards.iter().map(|info| info.id).collect();
        lost.retain(|shard| placement::core_of(*shard, self.config.cores()) == core && !left.contains(shard));
        match recovered.refusal().filter(|_| self.triage().has_nothing_but(&lost)) {
            Some(error) => Err(ServeError::Wal { core, source: error.into() }),
            None => Ok(()),
        }
    }

    /// Returns the remains of the damaged logs that their replicas can refill, and counts these replicas as held.
    pub(super) fn remains(&self, found: &mut Found, recovered: &Recovered) -> BTreeMap<Held, Remains> {
        let dir = self.data.wal(self.mesh.core);
        let read = |plan: &ReadPlan| {
            let extents = plan.extents().iter();
            let read = extents.map(|it| files::read(&dir, it.segment, it.offset_bytes, it.len_bytes));
            plan.decode(&read.collect::<Result<Vec<_>, _>>().ok()?).ok()
        };
        let mut all = BTreeMap::new();
        for held in found.refillable() {
            // Whatever the error is, the replica is sealed and loses nothing.
            let founders = placement::founders(&self.map, held.0);
            let Ok(machine) = self.replica_dirs.open_without_log(held.0, held.1, founders) else { continue };
            if let Some(remains) = start_plan::remains(recovered, (self.config.node.id, held), &machine, read)
            {
                tracing::warn!(
                    shard = held.0,
                    "the replica keeps its vote, and fetches the entries that its log has lost"
                );
                found.refill(held);
                all.insert(held, remains);
            }
        }
        all
    }

    /// Keeps the `segments` of a damaged log for the sealed replicas that it has lost, and allows it to give these up.
    pub(super) fn keep_log(&self, segments: &Segments, found: &Found, wal: &mut Wal) {
        if !wal.is_damaged() {
            return;
        }
        let kept = self.replica_dirs.sealed().and_then(|sealed| {
            // Other directories, such as those of removed replicas, may stay forever.
            let affected = sealed.into_iter().filter(|held| found.hidden || found.damaged.contains(held));
            let streams = affected.map(stream_of);
            let lost: Vec<StreamId> = streams.filter(|stream| !wal.contains(*stream)).collect();
            lost.iter().try_for_each(|stream| segments.keep_for(*stream))?;
            Ok(lost)
        });
        match kept {
            Ok(lost) => wal.note_copied(lost),
            Err(error) => tracing::warn!(core = self.mesh.core, %error,
                "cannot link the damaged segments; the log grows until its lost replicas are replaced, or the node restarts"),
        }
    }

    /// Copies the streams of sealed replicas back into the log, for a second look, if their kept logs have all their records
    /// after all: the program or the host was at fault.
    pub(super) async fn adopt_kept(
        &self,
        found: &mut Found,
        wal: &mut Wal,
        disk: &RealDisk,
    ) -> io::Result<()> {
        let is_wanted = |stream: StreamId| {
            let held = replica_id::of_stream(stream.0);
            let mut successors = found.active().filter(|other| other.0 == held.0);
            found.sealed.contains(&held)
                && !wal.contains(stream)
                && successors.all(|it| found.empty.contains(&it))
        };
        let listed = kept_log::list(&self.data.wal(self.mesh.core), is_wanted)?;
        let config = offline::wal_config(&self.config, self.mesh.core);
        for KeptLog { dir, end_lsn, streams, .. } in listed {
            // Whatever the error is, the replicas stay sealed and lose nothing.
            let recovered = files::recover(&dir, &config).ok();
            let Some(recovered) = recovered.filter(|it| it.end_lsn() >= end_lsn) else { continue };
            let kept = Log { dir, wal: Wal::new(config.clone(), recovered) };
            for stream in streams {
                if all_entries(&kept, stream).is_some_and(|entries| wal.adopt(stream, &kept.wal, &entries)) {
                    flush(wal, disk).await?;
                    let held = replica_id::of_stream(stream.0);
                    found.damaged.retain(|other| *other != held);
                    found.streams.push(held);
                }
            }
        }
        Ok(())
    }
}

/// Reads a stream that is intact and has had entries.
fn all_entries(log: &Log, stream: StreamId) -> Option<Vec<Entry>> {
    let (first, last) = (log.wal.first_index(stream), log.wal.last_index(stream));
    if last == 0 || log.wal.stream_bytes(stream) > ADOPTED_BYTES_MAX {
        return None;
    }
    let mut entries: Vec<Entry> = Vec::new();
    loop {
        let read = log.read(stream, entries.last().map_or(first, |entry| entry.index + 1))?;
        if read.is_empty() {
            return Some(entries);
        }
        entries.extend(read);
    }
}
