//! The core's log on real files. Each batch, segment task or read is a task of its own, so that several are
//! in flight.

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use raft::{Entry, FetchId, LogReadError};
use wal::disk::RealDisk;
use wal::{ReadPlan, SegmentTask, WriteBatch};

use super::inbox::Inbox;
use crate::convert;
use crate::core::{Event, ReplicaId};
use crate::host::fatal::{self, Reason};

/// The files of the log, and the inbox for completions.
#[derive(Clone)]
pub(super) struct Disk {
    disk: RealDisk,
    dir: PathBuf,
    inbox: Rc<Inbox>,
    writing: Rc<Cell<usize>>,
    /// Time at which the last failure of a segment task was logged.
    logged_at: Rc<Cell<Option<Instant>>>,
}

/// Time between two log messages about failed segment tasks.
const LOG_PAUSE: Duration = Duration::from_secs(30);

impl Disk {
    pub fn new(disk: RealDisk, dir: PathBuf, inbox: Rc<Inbox>) -> Disk {
        Disk { disk, dir, inbox, writing: Rc::default(), logged_at: Rc::default() }
    }

    /// True if log writes are in flight.
    pub fn is_writing(&self) -> bool {
        self.writing.get() > 0
    }

    /// Writes a batch. A failure ends the process, because the content of the disk is then unknown:
    /// acknowledging later writes would lose data.
    pub fn write(&self, batch: WriteBatch) {
        let this = self.clone();
        self.writing.set(self.writing.get() + 1);
        glommio::spawn_local(async move {
            let id = batch.id;
            let written = this.disk.write(batch).await;
            this.writing.set(this.writing.get() - 1);
            match written {
                Ok(()) => this.inbox.push(Event::WalWritten { batch: id }),
                Err(source) => fatal::abort(Reason::WalWrite { dir: this.dir, source }),
            }
        })
        .detach();
    }

    /// Creates, recycles or deletes a segment. Creating a segment in advance may fail on a full disk. No
    /// acknowledged write depends on it, and the core decides what to try next.
    pub fn segment(&self, task: SegmentTask) {
        let this = self.clone();
        glommio::spawn_local(async move {
            let Err(error) = this.disk.run_segment_task(&task).await else {
                return this.inbox.push(Event::SegmentDone { task });
            };
            if this.logged_at.get().is_none_or(|at| at.elapsed() >= LOG_PAUSE) {
                this.logged_at.set(Some(Instant::now()));
                tracing::error!(dir = %this.dir.display(), %error,
                    "cannot create a log segment, trying again; free space on the disk of the log, or writes stop when \
                     the existing segments are full");
            }
            this.inbox.push(Event::SegmentFailed { task });
        })
        .detach();
    }

    /// Reads entries from the log.
    pub fn read(&self, replica: ReplicaId, fetch: FetchId, plan: ReadPlan) {
        let this = self.clone();
        glommio::spawn_local(async move {
            let result = this.fetch(&plan).await;
            this.inbox.push(Event::EntriesRead { replica, fetch, result });
        })
        .detach();
    }

    async fn fetch(&self, plan: &ReadPlan) -> Result<Vec<Entry>, LogReadError> {
        let buffers = self.disk.read(plan).await.map_err(|error| {
            // The segment may have been deleted in the meantime. Raft asks again, or sends a snapshot
            // instead.
            tracing::warn!(dir = %self.dir.display(), %error, "cannot read log entries from disk");
            LogReadError::Unavailable
        })?;
        match plan.decode(&buffers) {
            Ok(entries) => Ok(entries.into_iter().map(convert::raft_entry).collect()),
            Err(corrupt) => fatal::abort(Reason::WalCorrupt { detail: corrupt.to_string() }),
        }
    }
}
