//! The reads of a core that need the disk.
//!
//! ```text
//!                                       ┌──it needs another read──┐
//!                                       ▼                         │
//! task ──it knows what to read──────▶ waits ──▶ the executor's ring ──▶ answer
//!   │                                                 │ a read fails, or a checksum differs
//!   └──all others──▶ waits ◀──────────────────────────┘
//!                      └──▶ reader threads ──▶ answer
//! ```
//!
//! A turn begins by reaping the ring, and ends by submitting all new reads at once. In between, an eventfd wakes the
//! core. Answers are held in memory, so the tasks in progress are limited in number and in bytes. A task that waits has no
//! buffer, and is refused as busy after half of the request timeout.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use net::protocol::Reply;
use net::transport::readiness::Notifier;
use smallvec::SmallVec;

use super::Driver;
use super::gateway::OVERLOADED;
use super::reader_threads::{Outcome, ReaderThreads, Weight};
use crate::core::{Busy, Effect, End, Event, ReadDone, ReadTask};
use crate::host::ring::{self, CORE_MEMORY_BYTES, Ring, Waiting};
use crate::store::Lookup;
use crate::store::values::{Located, ValueRead};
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
/// What a long task counts for while it is tried as a short one: the largest page of a scan.
const TRIAL_BYTES: usize = 4 << 20;

/// The result of a read that has failed, or not ended yet.
const UNREAD: Located = Located::Known(Lookup::NotInMemory);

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
    /// The short tasks, and those that may take long.
    for_threads: [Class; 2],
    /// Limit on the memory of `for_threads`. Further tasks are refused.
    waiting_bytes_max: usize,
    /// Limit on the time that a task spends in one queue.
    wait_max: Duration,
    thread_bytes: usize,
}

struct InRing {
    task: ReadTask,
    bytes: usize,
    values: SmallVec<[Located; 1]>,
    reads_left: usize,
}

/// Tasks that wait, and the memory that they keep.
#[derive(Default)]
struct Queue {
    /// Each with the size of its values, and the time at which `expire` first saw it.
    tasks: VecDeque<(ReadTask, usize, Option<Instant>)>,
    held_bytes: usize,
}

impl Queue {
    fn push(&mut self, task: ReadTask, bytes: usize) {
        self.held_bytes += task.held_bytes();
        self.tasks.push_back((task, bytes, None));
    }

    /// Adds a task that has had its turn before. It goes first, while the cache still has the blocks of its earlier reads.
    fn push_begun(&mut self, task: ReadTask, bytes: usize) {
        self.held_bytes += task.held_bytes();
        self.tasks.push_front((task, bytes, Some(Instant::now())));
    }

    /// Removes the first task if it `fits`.
    fn pop_if(&mut self, fits: impl FnOnce(&ReadTask, usize) -> bool) -> Option<(ReadTask, usize)> {
        let (task, bytes, _) = self.tasks.pop_front_if(|(task, bytes, _)| fits(task, *bytes))?;
        self.held_bytes -= task.held_bytes();
        Some((task, bytes))
    }

    /// Refuses the tasks that have waited for `wait_max`. The core's own tasks are dropped.
    fn expire(&mut self, now: Instant, wait_max: Duration, on_done: &mut impl FnMut(ReadDone)) {
        self.tasks.iter_mut().rev().take_while(|it| it.2.is_none()).for_each(|it| it.2 = Some(now));
        while self.tasks.front().and_then(|it| it.2).is_some_and(|since| now - since >= wait_max)
            && let Some((task, _)) = self.pop_if(|_, _| true)
        {
            if task.has_client() {
                let reply = Reply { id: task.request, result: Err(OVERLOADED) };
                on_done(ReadDone(End::Answered { origin: task.origin, reply }));
            }
        }
    }
}

/// The tasks for the threads of one kind: those that may take long, or the others. Neither kind can keep the other from
/// the threads: the long ones leave a thread free.
struct Class {
    waiting: Queue,
    /// Number of tasks that the threads have.
    started: usize,
    started_max: usize,
}

impl ValueReads {
    pub fn new(threads: ReaderThreads, waiting_bytes_max: usize, wait_max: Duration) -> ValueReads {
        let class = |started_max| Class { waiting: Queue::default(), started: 0, started_max };
        let for_threads = [THREAD_TASKS_MAX, threads.count - 1].map(class);
        ValueReads {
            ring: None,
            for_ring: Queue::default(),
            in_ring: (0..RING_READS_MAX).map(|_| None).collect(),
            vacant: (0..RING_READS_MAX).collect(),
            ring_bytes: 0,
            threads,
            for_threads,
            waiting_bytes_max,
            wait_max,
            thread_bytes: 0,
        }
    }

    /// Creates the ring, and returns its eventfd.
    fn open_ring(&mut self) -> io::Result<OwnedFd> {
        let queue =
            ring::Queue::for_reads(u32::try_from(RING_READS_MAX).expect("a few hundred"), Waiting::Never)?;
        self.ring.insert(Ring::new(queue)).queue.notifier()
    }

    /// Queues a task until the next [`Self::submit`]. Returns its refusal if too many wait. The core's own tasks are
    /// dropped then; it repeats them later.
    pub fn push(&mut self, task: ReadTask) -> Option<Effect> {
        let bytes = task.value_bytes();
        if self.ring.is_some() && fits_ring(&self.for_ring, &task, bytes) {
            self.for_ring.push(task, bytes);
        } else if self.for_threads.iter().map(|it| it.waiting.held_bytes).sum::<usize>()
            < self.waiting_bytes_max
        {
            push_plain(&mut self.for_threads, task, bytes);
        } else if task.has_client() {
            let reply = Reply { id: task.request, result: Err(Busy::Queue.refusal()) };
            return Some(Effect::Reply { origin: task.origin, reply });
        }
        None
    }

    /// Starts the waiting tasks for which there is room.
    pub fn submit(&mut self) {
        if let Err(error) = self.feed_ring() {
            tracing::warn!(%error, "cannot read values asynchronously; the reader threads take over, which is slower");
            self.ring = None;
            let begun = self.in_ring.drain(..).flatten().map(|it| (it.task, it.bytes));
            for (task, bytes) in begun.chain(std::iter::from_fn(|| self.for_ring.pop_if(|_, _| true))) {
                push_plain(&mut self.for_threads, task, bytes);
            }
        }
        let mut tasks = Vec::new();
        for (class, may_take_long) in self.for_threads.iter_mut().zip([false, true]) {
            while let Some((task, bytes)) = class.waiting.pop_if(|_, bytes| {
                let fits = self.thread_bytes == 0 || self.thread_bytes + bytes <= THREAD_BYTES_MAX;
                fits && class.started < class.started_max
            }) {
                class.started += 1;
                self.thread_bytes += bytes;
                tasks.push((task, Weight { bytes, may_take_long }));
            }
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
                values.push(UNREAD);
            }
            self.ring_bytes += bytes;
            self.in_ring[place] = Some(InRing { task, bytes, reads_left: values.len(), values });
        }
        ring.queue.submit().map(drop)
    }

    /// Passes on the results of the tasks whose reads in the ring have ended, and the refusals of those that have waited too long.
    pub fn reap(&mut self, mut on_done: impl FnMut(ReadDone)) {
        let [short, long] = &mut self.for_threads;
        for queue in [&mut self.for_ring, &mut short.waiting, &mut long.waiting] {
            if !queue.tasks.is_empty() {
                queue.expire(Instant::now(), self.wait_max, &mut on_done);
            }
        }
        let Some(ring) = self.ring.as_mut().filter(|ring| !ring.queue.is_idle()) else { return };
        ring.reap(|token, data| {
            let (place, position) = (token / RING_READS_MAX, token % RING_READS_MAX);
            let it = self.in_ring[place].as_mut().expect("a task stays until its reads have ended");
            if let (Ok(data), Some(read)) = (data, it.task.reads().nth(position)) {
                it.values[position] = read.resume(data);
            }
            it.reads_left -= 1;
            let Some(InRing { mut task, bytes, values, .. }) =
                self.in_ring[place].take_if(|it| it.reads_left == 0)
            else {
                return;
            };
            self.vacant.push(place);
            self.ring_bytes -= bytes;
            if let Some(done) = task.resume(values) {
                return on_done(done);
            }
            let next_bytes = task.value_bytes();
            match fits_ring(&self.for_ring, &task, next_bytes) {
                true => self.for_ring.push_begun(task, next_bytes),
                // The thread's lookup finds out whether a file is damaged, and reports that.
                false => push_plain(&mut self.for_threads, task, bytes.max(next_bytes)),
            }
        });
    }

    /// Notes that a thread has finished a task. Returns its result, unless it must run again as a long one.
    fn on_thread_done(&mut self, outcome: Outcome, weight: Weight) -> Option<ReadDone> {
        self.for_threads[usize::from(weight.may_take_long)].started -= 1;
        self.thread_bytes -= weight.bytes;
        outcome.map_err(|task| self.for_threads[1].waiting.push(*task, 0)).ok()
    }
}

/// True if a task, whose values have these `bytes`, has reads for the ring, and may wait for it.
fn fits_ring(waiting: &Queue, task: &ReadTask, bytes: usize) -> bool {
    let fits =
        |read: &dyn ValueRead| read.file().is_some() && usize_of(read.extent().bytes) <= VALUE_BYTES_MAX;
    bytes <= TASK_BYTES_MAX
        && (1..=RING_READS_MAX).contains(&task.reads().count())
        && task.reads().all(fits)
        && waiting.held_bytes + task.held_bytes() <= RING_WAITING_BYTES_MAX
}

/// Queues a task for the threads, which look its keys up again.
fn push_plain(classes: &mut [Class; 2], mut task: ReadTask, bytes: usize) {
    task.forget_values();
    let [short, long] = classes;
    let must_wait = long.started + long.waiting.tasks.len() >= long.started_max;
    if !task.may_take_long() {
        short.waiting.push(task, bytes);
    } else if must_wait && task.may_be_tried() {
        short.waiting.push(task, bytes.max(TRIAL_BYTES));
    } else {
        // A program leases its memory. While it waits for that, it must not hold the room of short tasks.
        long.waiting.push(task, 0);
    }
}

impl Driver {
    /// Creates the ring, and starts a turn whenever it has completions.
    pub(super) async fn watch_ring(self: Rc<Self>) {
        let opened = self.reads.borrow_mut().open_ring();
        let Ok(mut notifier) = opened.and_then(Notifier::watch).inspect_err(|error| {
            self.reads.borrow_mut().ring = None;
            tracing::warn!(core = self.mesh.core, %error,
                "cannot read values asynchronously; the reader threads read them, which is slower; check the limits on \
                 locked memory and open files, and `sysctl fs.aio-max-nr`");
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
            for (done, weight) in threads.results().await {
                let done = self.reads.borrow_mut().on_thread_done(done, weight);
                match done {
                    Some(done) => self.inbox.push(Event::Read(done)),
                    None => self.inbox.tick(),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Read;
    use std::sync::Arc;

    use bytes::Bytes;
    use net::protocol::Answer;

    use super::*;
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
            let mut reads =
                ValueReads::new(ReaderThreads::start(0, None, 2).unwrap(), 64 << 10, Duration::MAX);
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
                assert!(
                    reads.ring_bytes <= RING_BYTES_MAX && reads.for_threads[0].started <= THREAD_TASKS_MAX
                );
                if reads.ring_bytes > 0 {
                    self.notifier.read_exact(&mut [0; 8]).unwrap();
                    reads.reap(|done| results.push(done));
                } else if reads.for_threads[0].started > 0 {
                    for (done, weight) in futures_lite::future::block_on(reads.threads.results()) {
                        results.extend(reads.on_thread_done(done, weight));
                    }
                } else {
                    break;
                }
            }
            assert_eq!(
                (reads.for_ring.held_bytes, reads.for_threads[0].waiting.held_bytes, reads.thread_bytes),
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
        assert_eq!(it.reads.for_threads[0].started, 4);
        assert!(it.push(20, 64 << 20, true));
        assert_eq!(it.finish(), [None; 21]);
    }

    #[test]
    fn reads_that_have_waited_too_long_are_refused() {
        let mut it = Fixture::new();
        (0..2).for_each(|request| assert!(it.push(request, 100, true)));
        let (begun, second, mut refused) = (Instant::now(), Duration::from_secs(1), Vec::new());
        let mut expire = |it: &mut Fixture, seconds: u32| {
            it.reads.for_ring.expire(begun + seconds * second, 2 * second, &mut |done| refused.push(done));
            refused.len()
        };
        assert_eq!(expire(&mut it, 0), 0);
        assert!(it.push(2, 100, true));
        assert_eq!([expire(&mut it, 1), expire(&mut it, 2)], [0, 2]);
        assert_eq!(it.finish(), [Some(100)]);

        assert!(it.push(3, VALUE_BYTES_MAX + 1, true));
        it.reads.wait_max = Duration::ZERO;
        it.reads.reap(|done| refused.push(done));
        let replies = refused.into_iter().map(|done| match done.0 {
            End::Answered { reply, .. } => (reply.id.0, reply.result),
            other => panic!("{other:?}"),
        });
        assert_eq!(replies.collect::<Vec<_>>(), [0, 1, 3].map(|id| (id, Err(OVERLOADED))));
    }

    #[test]
    fn short_and_long_reads_do_not_wait_for_the_room_of_each_other() {
        let mut it = Fixture::new();
        it.reads.ring = None;
        for request in 0..100 {
            let read = Box::new(Prefix { file: it.file.clone(), bytes: 1, is_intact: true });
            it.reads.for_threads[1].waiting.push(ReadTask::of_value(request, read, it.engine.clone()), 0);
        }
        (100..200).for_each(|request| assert!(it.push(request, 100, true)));
        it.reads.submit();
        assert_eq!(
            it.reads.for_threads.each_ref().map(|it| it.started),
            [THREAD_TASKS_MAX, it.reads.threads.count - 1]
        );
        while it.reads.for_threads.iter().any(|it| it.started > 0) {
            let results = futures_lite::future::block_on(it.reads.threads.results());
            assert!(results.len() == 1 || results.iter().all(|(_, weight)| !weight.may_take_long));
            results
                .into_iter()
                .for_each(|(done, weight)| assert!(it.reads.on_thread_done(done, weight).is_some()));
            it.reads.submit();
        }
        assert!(it.reads.for_threads.iter().all(|it| it.waiting.tasks.is_empty()));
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
