//! Finds an entry that ends the process at every start, by a panic or by exhausting the memory, and halts its replica.
//!
//! Only the entries that a replica's log had at the start are guarded, so a running node pays nothing. Before the machine
//! applies a run of them, the file `REPLAYING` in the replica's directory gets a record, which is erased afterwards. So each
//! record that a start finds stands for one death:
//!
//! ```text
//! first index u64 | last index u64      little-endian; zeros end the file
//! ```
//!
//! The entries of these records are **suspects**. They are applied one by one, and one at a time in the whole process, so
//! that a further death counts for only one of them. The file is not synced, because it must only outlive the process.
//!
//! A kill looks like a lack of memory. But to halt a replica, kills at two starts must hit the very same entry, after a third
//! has hit its run. And no halt is final: a snapshot ends it, and an orderly stop allows one more attempt.

use std::fs::{self, OpenOptions};
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::machine::{ApplyError, ApplyRun, MachineEntry, ReplayGuard};
use crate::store::StoreError;
use crate::width::u64_of;

const NAME: &str = "REPLAYING";
const RECORD_BYTES: usize = 16;
/// An entry with this many records is not applied. With the first death, which leaves none, a supervisor needs four restarts.
const DEATHS_MAX: usize = 3;

/// Held while a suspect is applied.
static SUSPECT: Mutex<()> = Mutex::new(());

/// The guard of one replica. If its file cannot be read or written, entries are applied unguarded.
pub struct ReplayFile {
    shard: u32,
    path: PathBuf,
    /// The last entry of the log at the start.
    last_index: u64,
    /// The records of earlier processes.
    deaths: Vec<RangeInclusive<u64>>,
    /// The entry that was refused.
    refused: Option<u64>,
}

impl ReplayFile {
    /// Reads the file in a replica's directory.
    pub fn open(folder: &Path, shard: u32, last_index: u64) -> ReplayFile {
        let path = folder.join(NAME);
        let bytes = fs::read(&path).unwrap_or_default();
        let (indexes, _) = bytes.as_chunks::<8>();
        let (records, _) = indexes.as_chunks::<2>();
        let deaths =
            records.iter().map(|[first, last]| u64::from_le_bytes(*first)..=u64::from_le_bytes(*last));
        let deaths = deaths.take_while(|run| *run.start() > 0).collect();
        ReplayFile { shard, path, last_index, deaths, refused: None }
    }

    fn refuse(&mut self, index: u64) -> ApplyError {
        if self.refused.replace(index) != Some(index) {
            tracing::error!(
                shard = self.shard,
                index,
                "the process has ended repeatedly while it applied this entry, so the replica halts; see docs/recovery.md"
            );
        }
        let detail = format!("entry {index} has ended the process repeatedly");
        StoreError::corrupt(&self.path, detail).into()
    }
}

impl ReplayGuard for ReplayFile {
    fn run(&mut self, entries: &[MachineEntry], apply: &mut ApplyRun<'_>) -> Result<usize, ApplyError> {
        let first = entries[0].index;
        let deaths = self.deaths.iter().filter(|run| run.contains(&first)).count();
        if deaths >= DEATHS_MAX {
            return Err(self.refuse(first));
        }
        let _alone = (deaths > 0).then(|| crate::lock(&SUSPECT));
        let next_suspect = self.deaths.iter().map(|run| *run.start()).filter(|start| *start > first).min();
        let end = if deaths > 0 { first + 1 } else { next_suspect.unwrap_or(u64::MAX) };
        let run = &entries[..entries.partition_point(|entry| entry.index < end)];
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&self.path);
        let offset = u64_of(self.deaths.len() * RECORD_BYTES);
        let write = |bytes: &[u8]| file.iter().for_each(|file| drop(file.write_all_at(bytes, offset)));
        write(&record(first, run[run.len() - 1].index));
        let result = apply(run);
        write(&[0; RECORD_BYTES]);
        result
    }

    fn ends_at(&mut self, applied: u64) -> bool {
        let ends = applied >= self.last_index;
        if ends {
            // If the file stays, the next start only applies some entries one by one.
            let _ = fs::remove_file(&self.path);
        }
        ends
    }

    fn on_stop(&mut self) {
        if let Some(index) = self.refused {
            // The next start may have more memory, or be of another version.
            let _ = fs::write(&self.path, record(index, index).repeat(DEATHS_MAX - 1));
        }
    }
}

fn record(first: u64, last: u64) -> Vec<u8> {
    [first.to_le_bytes(), last.to_le_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use bytes::Bytes;
    use raft::EntryKind;

    use super::*;

    const LAST: u64 = 20;

    #[derive(Debug, PartialEq, Eq)]
    enum End {
        Died,
        Halted(u64),
        Replayed,
    }

    /// Replays a log from its start, like a process that dies at the entry `fatal`. If it halts and `stops`, it does so in
    /// an orderly way.
    fn start(folder: &Path, fatal: u64, stops: bool) -> End {
        let (kind, payload) = (EntryKind::Normal, Bytes::new());
        let entry =
            |index| MachineEntry { index, term: 1, kind, payload: payload.clone(), want_outcome: false };
        let entries = Vec::from_iter((1..=LAST).map(entry));
        let mut apply = |run: &[MachineEntry]| -> Result<usize, ApplyError> {
            assert!(run.iter().all(|entry| entry.index != fatal), "the process dies");
            Ok(run.len())
        };
        let (mut guard, mut applied) = (ReplayFile::open(folder, 1, LAST), 0);
        while !guard.ends_at(u64_of(applied)) {
            let batch = &entries[applied..entries.len().min(applied + 8)];
            match catch_unwind(AssertUnwindSafe(|| guard.run(batch, &mut apply))) {
                Ok(Ok(count)) => applied += count,
                Ok(Err(error)) => {
                    assert!(error.halts());
                    if stops {
                        guard.on_stop();
                    }
                    return End::Halted(batch[0].index);
                }
                Err(_) => return End::Died,
            }
        }
        End::Replayed
    }

    #[test]
    fn fatal_entry_halts_its_replica_until_an_orderly_stop() {
        let folder = tempfile::tempdir().expect("a folder");
        let run = |fatal, stops| start(folder.path(), fatal, stops);
        assert_eq!([(); 3].map(|()| run(12, false)), [End::Died, End::Died, End::Died]);
        assert_eq!([run(12, false), run(12, true)], [End::Halted(12), End::Halted(12)]);
        assert_eq!([run(12, true), run(12, true)], [End::Died, End::Halted(12)]);
        assert_eq!(run(0, true), End::Replayed);
        assert!(!folder.path().join(NAME).exists());
    }

    #[test]
    fn kills_at_different_entries_halt_nothing() {
        let folder = tempfile::tempdir().expect("a folder");
        for killed_at in (1..=LAST).rev() {
            assert_eq!(start(folder.path(), killed_at, false), End::Died);
        }
        assert_eq!(start(folder.path(), 0, false), End::Replayed);
    }

    #[test]
    fn kill_before_a_fatal_entry_keeps_its_count() {
        let folder = tempfile::tempdir().expect("a folder");
        for fatal in [12, 2, 12, 3, 12] {
            assert_eq!(start(folder.path(), fatal, false), End::Died);
        }
        assert_eq!(start(folder.path(), 12, false), End::Halted(12));
    }
}
