//! The spare segments: made before they are needed, recycled where possible, never used up in normal
//! operation.
//!
//! One task runs at a time, so filling a new segment with zeros never takes more than one write's share of
//! the disk. Ids are assigned in the order in which segments become ready, which is the order in which they
//! are used.
//!
//! Only the disk knows whether a free file has another name. If it has, its `Recycle` ends as a `Delete`: the id that was
//! meant for it stays unused, and the pool creates a file if it is short of spares.

use std::collections::{BTreeSet, VecDeque};

use crate::segment::SegmentHeader;
use crate::types::SegmentId;
use crate::width::to_u64;

/// Number of free files in a row that may turn out to have another name, while spares are short, before a file is created. The
/// end of a history may free thousands.
const LINKED_MAX: usize = 8;

/// Work on segment files for the driver. Each task must be durable before the driver calls
/// [`Wal::on_segment_task_done`](crate::Wal::on_segment_task_done), and may be repeated after a failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SegmentTask {
    /// Create a file of `header.segment_bytes` with this header. The rest may be zeros or stale bytes.
    Create {
        /// Name and first block of the new file.
        header: SegmentHeader,
    },
    /// Reuse the file of `old` with a new name and a new header; the rest of its bytes may stay. If the file has
    /// another name, the driver must not overwrite it: it deletes `old`, and reports that `Delete` or creates a file.
    Recycle {
        /// The segment to reuse.
        old: SegmentId,
        /// The new name and first block of the file.
        header: SegmentHeader,
    },
    /// Remove the file.
    Delete {
        /// The segment to remove.
        id: SegmentId,
    },
}

impl SegmentTask {
    /// Returns the `Create` that completes this task, if it is a `Recycle` and only a `Delete` was `done`.
    pub(crate) fn remainder(&self, done: &SegmentTask) -> Option<SegmentTask> {
        match (self, done) {
            (Self::Recycle { old, header }, Self::Delete { id }) if old == id => {
                Some(Self::Create { header: *header })
            }
            _ => None,
        }
    }
}

/// A file that no stream needs any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FreeSegment {
    pub(crate) id: SegmentId,
    pub(crate) bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Pool {
    node_id: u64,
    core: u16,
    segment_bytes: u64,
    min: usize,
    max: usize,
    /// Spares that a rewrite needs, even beyond `max`.
    pub(crate) reserved: usize,
    nonce: u64,
    next_id: u64,
    ready: VecDeque<SegmentHeader>,
    free: VecDeque<FreeSegment>,
    /// Spares to be deleted.
    surplus: Vec<FreeSegment>,
    /// The damaged segments, also those in use. Their files are recycled only on a full disk.
    damaged: BTreeSet<SegmentId>,
    /// True if a spare was taken since [`Pool::shrink`] was last called.
    was_used: bool,
    /// Number of `Recycle` tasks in a row that have ended as a `Delete`.
    linked: usize,
    running: Option<(SegmentTask, FreeSegment)>,
    failed: Option<(SegmentTask, FreeSegment)>,
}

impl Pool {
    pub(crate) fn new(
        config: &crate::config::WalConfig,
        nonce: u64,
        next_id: SegmentId,
        free: VecDeque<FreeSegment>,
        damaged: BTreeSet<SegmentId>,
    ) -> Self {
        Self {
            node_id: config.node_id,
            core: config.core,
            segment_bytes: config.segment_bytes,
            min: config.pool_min,
            max: config.pool_max,
            reserved: 0,
            nonce,
            next_id: next_id.0,
            ready: VecDeque::new(),
            free,
            surplus: Vec::new(),
            damaged,
            was_used: false,
            linked: 0,
            running: None,
            failed: None,
        }
    }

    pub(crate) fn ready(&self) -> usize {
        self.ready.len()
    }

    pub(crate) fn spares(&self) -> impl DoubleEndedIterator<Item = &SegmentHeader> {
        self.ready.iter()
    }

    /// Notes that a segment is damaged. A spare is replaced.
    pub(crate) fn note_damaged(&mut self, id: SegmentId) {
        self.damaged.insert(id);
        if let Some(at) = self.ready.iter().position(|header| header.id == id) {
            self.ready.remove(at);
            self.free(FreeSegment { id, bytes: self.segment_bytes });
        }
    }

    pub(crate) fn is_damaged(&self, id: SegmentId) -> bool {
        self.damaged.contains(&id)
    }

    pub(crate) fn take(&mut self) -> Option<SegmentHeader> {
        self.was_used = true;
        self.ready.pop_front()
    }

    /// Marks the spares beyond the minimum for deletion, if none was taken since the last call.
    pub(crate) fn shrink(&mut self) {
        if std::mem::take(&mut self.was_used) {
            return;
        }
        let unused = self.ready.drain(self.min.max(self.reserved).min(self.ready.len())..);
        self.surplus.extend(unused.map(|header| FreeSegment { id: header.id, bytes: header.segment_bytes }));
    }

    pub(crate) fn free(&mut self, segment: FreeSegment) {
        self.free.push_back(segment);
    }

    /// Returns the bytes of all files that are not in use, including the one that a task works on.
    pub(crate) fn bytes(&self) -> u64 {
        let free: u64 = self.free.iter().chain(&self.surplus).map(|segment| segment.bytes).sum();
        let working = self.running.iter().chain(&self.failed).map(|(_, segment)| segment.bytes).sum::<u64>();
        to_u64(self.ready.len()) * self.segment_bytes + free + working
    }

    /// Returns the next task. With `wants_more`, it also creates spares beyond the minimum.
    pub(crate) fn poll_task(&mut self, wants_more: bool) -> Option<SegmentTask> {
        let has_files = self.failed.is_some() || !self.surplus.is_empty() || !self.free.is_empty();
        let has_work = has_files || self.ready.len() < self.wanted(wants_more);
        if self.running.is_none() && has_work { self.begin_task(wants_more) } else { None }
    }

    /// Returns the number of segments that should be ready.
    fn wanted(&self, wants_more: bool) -> usize {
        self.reserved.max(if wants_more { self.max } else { self.min })
    }

    #[cold]
    fn begin_task(&mut self, wants_more: bool) -> Option<SegmentTask> {
        let (task, segment) = self.failed_task().or_else(|| self.next_task(wants_more))?;
        self.running = Some((task.clone(), segment));
        Some(task)
    }

    /// Returns the failed task, to be tried again. On a full disk no file can be created, perhaps forever. If
    /// a file was freed meanwhile, it is recycled instead, so that the log continues with the files it has.
    fn failed_task(&mut self) -> Option<(SegmentTask, FreeSegment)> {
        let (task, segment) = self.failed.take()?;
        let SegmentTask::Create { header } = &task else { return Some((task, segment)) };
        // Files of another size cannot be recycled, but deleting them gives back their space. They go first, so that a
        // `Recycle` that keeps failing does not hold them up.
        let other_size = self.free.iter().position(|free| free.bytes != header.segment_bytes);
        if other_size.is_none()
            && let Some(free) = self.free.pop_front()
        {
            return Some((SegmentTask::Recycle { old: free.id, header: *header }, free));
        }
        let Some(other) = other_size.and_then(|at| self.free.remove(at)).or_else(|| self.surplus.pop())
        else {
            return Some((task, segment));
        };
        self.failed = Some((task, segment));
        Some((SegmentTask::Delete { id: other.id }, other))
    }

    fn next_task(&mut self, wants_more: bool) -> Option<(SegmentTask, FreeSegment)> {
        if let Some(segment) = self.surplus.pop() {
            return Some((SegmentTask::Delete { id: segment.id }, segment));
        }
        if self.linked >= LINKED_MAX && self.ready.len() < self.min {
            self.linked = 0;
        } else if let Some(segment) = self.free.pop_front() {
            let is_intact = !self.damaged.remove(&segment.id);
            let fits = is_intact && segment.bytes == self.segment_bytes && self.ready.len() < self.max;
            let task = if fits {
                SegmentTask::Recycle { old: segment.id, header: self.next_header() }
            } else {
                SegmentTask::Delete { id: segment.id }
            };
            return Some((task, segment));
        }
        if self.ready.len() >= self.wanted(wants_more) {
            return None;
        }
        let header = self.next_header();
        Some((SegmentTask::Create { header }, FreeSegment { id: header.id, bytes: header.segment_bytes }))
    }

    fn next_header(&mut self) -> SegmentHeader {
        let id = SegmentId(self.next_id);
        self.next_id += 1;
        SegmentHeader {
            id,
            node_id: self.node_id,
            core: self.core,
            segment_bytes: self.segment_bytes,
            nonce: self.nonce,
        }
    }

    pub(crate) fn on_done(&mut self, task: &SegmentTask) {
        let (running, _) = self.running.take().expect("a task was handed out");
        assert!(running == *task || running.remainder(task).is_some(), "{task:?} was not handed out");
        match *task {
            SegmentTask::Create { header } | SegmentTask::Recycle { header, .. } => {
                self.linked = 0;
                self.ready.push_back(header);
            }
            SegmentTask::Delete { .. } => self.linked += usize::from(running != *task),
        }
    }

    pub(crate) fn on_failed(&mut self, task: &SegmentTask) {
        let (running, segment) = self.running.take().expect("a task was handed out");
        assert_eq!(running, *task, "the task that was handed out");
        self.failed = Some(match running {
            // The old file may be gone, so the other free files get their turn first.
            SegmentTask::Recycle { header, .. } => {
                self.free.push_back(segment);
                (SegmentTask::Create { header }, FreeSegment { id: header.id, bytes: 0 })
            }
            SegmentTask::Create { .. } | SegmentTask::Delete { .. } => (running, segment),
        });
    }
}
