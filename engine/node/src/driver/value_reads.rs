//! The reads of a core that need the disk.
//!
//! ```text
//! task ──it has located its values──▶ waits ──▶ the executor's ring ──▶ answer
//!   │                                                 │ a read fails, or a checksum differs
//!   └──all others──▶ waits ◀──────────────────────────┘
//!                      └──▶ reader threads ──▶ answer
//! ```
//!
//! A turn begins by reaping the ring, and ends by submitting to it, with one system call. In between, an eventfd wakes the
//! core. Answers are held in memory, so the tasks in progress are limited in number and in bytes. A task that waits has no
//! buffer.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use bytes::Bytes;
use net::protocol::{Refusal, Reply};
use net::transport::readiness::Notifier;
use smallvec::SmallVec;

use super::Driver;
use super::reader_threads::{ReaderThreads, Weighed};
use crate::core::{Effect, Event, ReadDone, ReadTask};
use crate::host::ring::{CORE_MEMORY_BYTES, Ring};
use crate::store::values::ValueRead;
use crate::width::usize_of;

/// Limits on the reads in the ring, and on the values of their tasks: enough to keep a disk busy. Further tasks wait.
const RING_READS_MAX: usize = 256;
const RING_BYTES_MAX: usize = 4 << 20;
/// Limit on the memory of the tasks that wait for the ring. Further ones forget their values, and wait for the threads.
const RING_WAITING_BYTES_MAX: usize = 8 << 20;
/// Limits on one value in the ring, and on all values of a task. Larger ones go to the threads: pinning, verifying and
/// copying them would keep the executor from its other work, and costs more than waking a thread.
const VALUE_BYTES_MAX: usize = 256 << 10;
const TASK_BYTES_MAX: usize = 2 << 20;
/// Limits on the tasks that the threads have, and on their values as far as those are known. A larger task runs alone.
const THREAD_TASKS_MAX: usize = 64;
const THREAD_BYTES_MAX: usize = 32 << 20;

const _: () = assert!(TASK_BYTES_MAX <= RING_BYTES_MAX);
// The values in flight, their padding and spare buffers, and their answers.
const _: () = assert!(3 * RING_BYTES_MAX + RING_WAITING_BYTES_MAX <= CORE_MEMORY_BYTES);

/// See the module's documentation.
pub(super) struct ValueReads {
    /// Without a ring, the threads read everything.
    ring: Option<Ring>,
    for_ring: Queue,
    /// The tasks with reads in the ring. The token of a read is the position here and its position in the task.
    in_ring: Vec<Option<InRing>>,
    vacant: Vec<usize>,
    ring_bytes: usize,
    threads: ReaderThreads,
    for_threads: Queue,
    /// Limit on the memory of `for_threads`. Further tasks are refused.
    waiting_bytes_max: usize,
    thread_tasks: usize,
    thread_bytes: usize,
}

struct InRing {
    task: ReadTask,
    bytes: usize,
    values: SmallVec<[Option<Bytes>; 1]>,
    reads_left: usize,
}

/// Tasks that wait, and the memory that they keep.
#[derive(Default)]
struct Queue {
    tasks: VecDeque<Weighed<ReadTask>>,
    held_bytes: usize,
}

impl Queue {
    fn push(&mut self, task: ReadTask, bytes: usize) {
        self.held_bytes += task.held_bytes();
        self.tasks.push_back((task, bytes));
    }

    /// Adds a task for the threads, which look its keys up again.
    fn push_plain(&mut self, mut task: ReadTask, bytes: usize) {
        task.forget_values();
        self.push(task, bytes);
    }

    /// Removes the first task if it `fits`.
    fn pop_if(&mut self, fits: impl FnOnce(&ReadTask, usize) -> bool) -> Option<Weighed<ReadTask>> {
        let (task, bytes) = self.tasks.pop_front_if(|(task, bytes)| fits(task, *bytes))?;
        self.held_bytes -= task.held_bytes();
        Some((task, bytes))
    }
}

impl ValueReads {
    pub fn new(threads: ReaderThreads, waiting_bytes_max: usize) -> ValueReads {
        ValueReads {
            ring: None,
            for_ring: Queue::default(),
            in_ring: (0..RING_READS_MAX).map(|_| None).collect(),
            vacant: (0..RING_READS_MAX).collect(),
            ring_bytes: 0,
            threads,
            for_threads: Queue::default(),
            waiting_bytes_max,
            thread_tasks: 0,
            thread_bytes: 0,
        }
    }

    /// Creates the ring, and returns its eventfd.
    fn open_ring(&mut self) -> io::Result<OwnedFd> {
        let ring = Ring::new(u32::try_from(RING_READS_MAX).expect("a few hundred"))?;
        self.ring.insert(ring).queue.notifier()
    }

    /// Queues a task until the next [`Self::submit`]. Returns its refusal if too many wait. The core's own tasks are
    /// dropped then; it repeats them later.
    pub fn push(&mut self, task: ReadTask) -> Option<Effect> {
        let bytes = task.value_bytes();
        let fits =
            |read: &dyn ValueRead| read.file().is_some() && usize_of(read.extent().bytes) <= VALUE_BYTES_MAX;
        let is_small = bytes <= TASK_BYTES_MAX
            && (1..=RING_READS_MAX).contains(&task.reads().count())
            && task.reads().all(fits);
        if is_small
            && self.ring.is_some()
            && self.for_ring.held_bytes + task.held_bytes() <= RING_WAITING_BYTES_MAX
        {
            self.for_ring.push(task, bytes);
        } else if self.for_threads.held_bytes < self.waiting_bytes_max {
            self.for_threads.push_plain(task, bytes);
        } else if task.has_client() {
            let reply = Reply { id: task.request, result: Err(Refusal::Busy { retry_after_ms: 5 }) };
            return Some(Effect::Reply { origin: task.origin, reply });
        }
        None
    }

    /// Starts the waiting tasks for which there is room.
    pub fn submit(&mut self) {
        if let Err(error) = self.feed_ring() {
            tracing::warn!(%error, "cannot read values through io_uring; the reader threads take over, which is slower");
            self.ring = None;
            let begun = self.in_ring.drain(..).flatten().map(|it| (it.task, it.bytes));
            for (task, bytes) in begun.chain(std::mem::take(&mut self.for_ring).tasks) {
                self.for_threads.push_plain(task, bytes);
            }
        }
        let mut tasks = Vec::new();
        while let Some((task, bytes)) = self.for_threads.pop_if(|_, bytes| {
            let fits = self.thread_bytes == 0 || self.thread_bytes + bytes <= THREAD_BYTES_MAX;
            fits && self.thread_tasks < THREAD_TASKS_MAX
        }) {
            self.thread_tasks += 1;
            self.thread_bytes += bytes;
            tasks.push((task, bytes));
        }
        if !tasks.is_empty() {
            self.threads.read(tasks.into_iter());
        }
    }

    fn feed_ring(&mut self) -> io::Result<()> {
        let Some(ring) = &mut self.ring else { return Ok(()) };
        while let Some((task, bytes)) = (self.for_ring).pop_if(|task, bytes| {
            task.reads().count() <= ring.queue.room() && self.ring_bytes + bytes <= RING_BYTES_MAX
        }) {
            let place = self.vacant.pop().expect("each task in the ring has a read in flight");
            let mut values = SmallVec::new();
            for read in task.reads() {
                let (file, extent) = (read.file().expect("checked in `push`"), read.extent());
                ring.push(
                    file,
                    extent.offset.into(),
                    usize_of(extent.bytes),
                    place * RING_READS_MAX + values.len(),
                );
                values.push(None);
            }
            self.ring_bytes += bytes;
            self.in_ring[place] = Some(InRing { task, bytes, reads_left: values.len(), values });
        }
        ring.queue.submit().map(drop)
    }

    /// Passes on the results of the tasks whose reads in the ring have ended.
    pub fn reap(&mut self, mut on_done: impl FnMut(ReadDone)) {
        let Some(ring) = self.ring.as_mut().filter(|ring| !ring.queue.is_idle()) else { return };
        ring.reap(|token, data| {
            let (place, position) = (token / RING_READS_MAX, token % RING_READS_MAX);
            let it = self.in_ring[place].as_mut().expect("a task stays until its reads have ended");
            it.values[position] = data.ok().and_then(|data| it.task.reads().nth(position)?.finish(data));
            it.reads_left -= 1;
            let Some(InRing { mut task, bytes, values, .. }) =
                self.in_ring[place].take_if(|it| it.reads_left == 0)
            else {
                return;
            };
            self.vacant.push(place);
            self.ring_bytes -= bytes;
            match task.complete(values) {
                Some(done) => on_done(done),
                // The thread's lookup finds out whether a file is damaged, and reports that.
                None => self.for_threads.push_plain(task, bytes),
            }
        });
    }

    /// Notes that a thread has finished a task.
    fn on_thread_done(&mut self, bytes: usize) {
        self.thread_tasks -= 1;
        self.thread_bytes -= bytes;
    }
}

impl Driver {
    /// Creates the ring, and starts a turn whenever it has completions.
    pub(super) async fn watch_ring(self: Rc<Self>) {
        let opened = self.reads.borrow_mut().open_ring();
        let Ok(mut notifier) = opened.and_then(Notifier::watch).inspect_err(|error| {
            self.reads.borrow_mut().ring = None;
            tracing::warn!(core = self.mesh.core, %error,
                "cannot create an io_uring for reads of values; the reader threads read them, which is slower; \
                 check the limits on locked memory and open files");
        }) else {
            return;
        };
        loop {
            notifier.wait().await;
            // A turn may have reaped them already.
            if self.reads.borrow_mut().ring.as_mut().is_some_and(|ring| ring.queue.has_completions()) {
                self.inbox.tick();
            }
        }
    }

    pub(super) async fn receive_from_readers(self: Rc<Self>) {
        let threads = self.reads.borrow().threads.clone();
        loop {
            for (done, bytes) in threads.results().await {
                self.reads.borrow_mut().on_thread_done(bytes);
                self.inbox.push(Event::Read(done));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Read;
    use std::sync::Arc;

    use net::protocol::Answer;

    use super::*;
    use crate::core::End;
    use crate::host::ring::OpenFile;
    use crate::machine::command::Record;
    use crate::store::MemEngine;
    use crate::store::values::{Extent, FileId};

    const FILE_BYTES: usize = 1 << 20;

    /// The first bytes of a file. Its value is their number, or damaged.
    struct Prefix {
        file: Arc<OpenFile>,
        bytes: usize,
        is_intact: bool,
    }

    impl ValueRead for Prefix {
        fn extent(&self) -> Extent {
            Extent {
                file: FileId::from_random(1),
                offset: 0,
                bytes: self.bytes.try_into().unwrap(),
                crc32c: 0,
            }
        }

        fn file(&self) -> Option<&OpenFile> {
            Some(&self.file)
        }

        fn finish(&self, data: &[u8]) -> Option<Bytes> {
            self.is_intact.then(|| [&Record::header(0, 0, 1)[..], &data.len().to_le_bytes()].concat().into())
        }
    }

    struct Fixture {
        reads: ValueReads,
        notifier: File,
        file: Arc<OpenFile>,
        engine: Arc<MemEngine>,
        _folder: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Fixture {
            let folder = tempfile::tempdir().unwrap();
            std::fs::write(folder.path().join("values"), vec![7; FILE_BYTES]).unwrap();
            let file = Arc::new(OpenFile::open(&folder.path().join("values"), true).unwrap());
            let engine = Arc::new(MemEngine::open(&folder.path().join("store")).unwrap());
            let mut reads = ValueReads::new(ReaderThreads::start(0, None, 2).unwrap(), 64 << 10);
            let notifier = reads.open_ring().unwrap().into();
            Fixture { reads, notifier, file, engine, _folder: folder }
        }

        /// Returns false if the read is refused.
        fn push(&mut self, request: usize, bytes: usize, is_intact: bool) -> bool {
            let read = Box::new(Prefix { file: self.file.clone(), bytes, is_intact });
            self.reads
                .push(ReadTask::of_value(request.try_into().unwrap(), read, self.engine.clone()))
                .is_none()
        }

        /// Runs all tasks. Returns the value of each, by request; a thread finds none.
        fn finish(&mut self) -> Vec<Option<usize>> {
            let (reads, mut results) = (&mut self.reads, Vec::new());
            loop {
                reads.submit();
                assert!(reads.ring_bytes <= RING_BYTES_MAX && reads.thread_tasks <= THREAD_TASKS_MAX);
                if reads.ring_bytes > 0 {
                    self.notifier.read_exact(&mut [0; 8]).unwrap();
                    reads.reap(|done| results.push(done));
                } else if reads.thread_tasks > 0 {
                    for (done, bytes) in futures_lite::future::block_on(reads.threads.results()) {
                        reads.on_thread_done(bytes);
                        results.push(done);
                    }
                } else {
                    break;
                }
            }
            assert_eq!(
                (reads.for_ring.held_bytes, reads.for_threads.held_bytes, reads.thread_bytes),
                (0, 0, 0)
            );
            assert_eq!(Arc::strong_count(&self.file), 1, "no read is left");
            let mut values: Vec<_> = results.into_iter().map(value).collect();
            values.sort_unstable();
            values.into_iter().map(|(_, value)| value).collect()
        }
    }

    fn value(done: ReadDone) -> (u64, Option<usize>) {
        let End::Answered { reply: Reply { id, result: Ok(Answer::Value { value, .. }) }, .. } = done.0
        else {
            panic!("{done:?}")
        };
        (id.0, value.map(|value| usize::from_le_bytes(value.data[..].try_into().unwrap())))
    }

    #[test]
    fn reads_beyond_the_limits_of_the_ring_wait() {
        let mut it = Fixture::new();
        let sizes: Vec<_> = (4000..4600).chain([VALUE_BYTES_MAX; 40]).collect();
        sizes.iter().enumerate().for_each(|(request, bytes)| assert!(it.push(request, *bytes, true)));
        it.reads.submit();
        assert_eq!(it.reads.for_ring.tasks.len(), sizes.len() - RING_READS_MAX);
        assert_eq!(it.finish(), sizes.into_iter().map(Some).collect::<Vec<_>>());
    }

    #[test]
    fn threads_take_damaged_and_large_values() {
        let mut it = Fixture::new();
        assert!(it.push(0, 100, true) && it.push(1, 100, false) && it.push(2, VALUE_BYTES_MAX + 1, true));
        assert_eq!(it.finish(), [Some(100), None, None]);
        (0..20).for_each(|request| assert!(it.push(request, 8 << 20, true)));
        it.reads.submit();
        assert_eq!(it.reads.thread_tasks, 4);
        assert!(it.push(20, 64 << 20, true));
        assert_eq!(it.finish(), [None; 21]);
    }

    #[test]
    fn waiting_reads_are_bounded_and_need_no_ring() {
        let mut it = Fixture::new();
        let accepted = (0..100_000).take_while(|request| it.push(*request, 100, true)).count();
        assert_eq!(accepted, (RING_WAITING_BYTES_MAX + (64 << 10)) / 256);
        let mut it = Fixture::new();
        it.reads.ring = None;
        let accepted = (0..1000).take_while(|request| it.push(*request, 100, true)).count();
        assert_eq!((accepted, it.finish()), (256, vec![None; 256]));
    }
}
