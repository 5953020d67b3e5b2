//! Decides which apply thread of a core runs which job.
//!
//! The first thread does all the work while its jobs are short, so that one wake-up serves a whole task. A further thread steps
//! in when the jobs of all threads before it have become long, or when a job has waited for long. So a long command
//! delays only its own shard, and under a backlog several reads of the disk are in flight.
//!
//! Threads beyond [`APPLY_THREADS`] are added when all others have a job, so there is at most one more than there are shards.
//! They step in only beside long commands: under a mere backlog they would take the CPU from the executor.
//!
//! Invariant: the jobs of a shard run one at a time, in their order.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::core::{APPLY_LONG, APPLY_PATIENCE};
use crate::host::APPLY_THREADS;

const PATIENCE: Duration = Duration::from_nanos(APPLY_PATIENCE.0);
/// Wait of a job after which the first [`APPLY_THREADS`] all work.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// Time for which each of their jobs must have run until an added thread steps in. A slice of a backlog is shorter.
const ADDED_PATIENCE: Duration = Duration::from_millis(100);

/// The jobs `J` of a core's apply threads, and the results `R` that are not reported yet.
pub(super) struct Schedule<J, R> {
    waiting: VecDeque<Waiting<J>>,
    /// The shard and the start of each thread's job.
    running: Vec<Option<(u32, Instant)>>,
    results: Vec<R>,
    /// The start of the job that has the first of `results`.
    results_since: Option<Instant>,
}

struct Waiting<J> {
    shard: u32,
    job: J,
    /// True if the job is not the first of its task.
    continues: bool,
    since: Instant,
}

/// The next step of a thread.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<J, R> {
    /// Run a job of this shard, then call [`Schedule::finish`].
    Run(u32, J),
    /// Pass results to the core.
    Report(Vec<R>),
    /// Ask again at this time, or when woken.
    Wait(Option<Instant>),
}

impl<J, R> Schedule<J, R> {
    pub fn new() -> Self {
        Schedule {
            waiting: VecDeque::new(),
            running: vec![None; APPLY_THREADS],
            results: Vec::new(),
            results_since: None,
        }
    }

    /// Returns the shards with a job that waits or runs.
    pub fn shards(&self) -> impl Iterator<Item = u32> {
        let running = self.running.iter().flatten().map(|(shard, _)| *shard);
        self.waiting.iter().map(|waiting| waiting.shard).chain(running)
    }

    /// Returns the shards whose job has been running for [`APPLY_LONG`].
    pub(crate) fn long_jobs(&self, now: Instant) -> Vec<u32> {
        let running = self.running.iter().flatten();
        let long = running.filter(|(_, begun)| *begun + Duration::from_nanos(APPLY_LONG.0) <= now);
        long.map(|(shard, _)| *shard).collect()
    }

    /// Adds a thread if all have a job and `start` succeeds with its number.
    pub(crate) fn add_thread(&mut self, start: impl FnOnce(usize) -> bool) {
        if self.running.iter().all(Option::is_some) && start(self.running.len()) {
            self.running.push(None);
        }
    }

    /// Returns the number of tasks that have not begun.
    pub(crate) fn waiting_tasks(&self) -> usize {
        self.waiting.iter().filter(|waiting| !waiting.continues).count()
    }

    /// Returns the thread that must be awake, if jobs or results wait.
    pub(crate) fn thread_needed(&self) -> Option<usize> {
        let has_work = !self.waiting.is_empty() || !self.results.is_empty();
        self.running.iter().position(Option::is_none).filter(|_| has_work)
    }

    /// Adds a task: jobs whose results are reported together, unless that takes long.
    pub fn push(&mut self, task: impl IntoIterator<Item = (u32, J)>, since: Instant) {
        let jobs = task.into_iter().enumerate();
        self.waiting.extend(jobs.map(|(place, (shard, job))| Waiting {
            shard,
            job,
            continues: place > 0,
            since,
        }));
    }

    /// Returns the next step of a thread that runs no job.
    pub fn next(&mut self, thread: usize, now: Instant) -> Step<J, R> {
        if self.thread_needed() != Some(thread) {
            return Step::Wait(None);
        }
        let due = self.due(thread);
        if due.is_some_and(|due| due > now) {
            return Step::Wait(due);
        }
        let is_running = |shard: u32| self.running.iter().flatten().any(|(running, _)| *running == shard);
        let place = self.waiting.iter().position(|waiting| !is_running(waiting.shard));
        let continues = place.is_some_and(|place| self.waiting[place].continues);
        if self.results_since.take_if(|since| !continues || *since + PATIENCE <= now).is_some() {
            return Step::Report(std::mem::take(&mut self.results));
        }
        let Some(Waiting { shard, job, .. }) = place.and_then(|place| self.waiting.remove(place)) else {
            return Step::Wait(None);
        };
        self.running[thread] = Some((shard, now));
        Step::Run(shard, job)
    }

    /// Returns the time from which a thread steps in, while all before it have a job.
    fn due(&self, thread: usize) -> Option<Instant> {
        let last_start =
            |threads: usize| self.running[..threads].iter().flatten().map(|(_, begun)| *begun).max();
        let due = last_start(thread)? + PATIENCE;
        Some(match self.waiting.front() {
            _ if thread >= APPLY_THREADS => due.max(last_start(APPLY_THREADS)? + ADDED_PATIENCE),
            Some(first) => due.min(first.since + WAIT_MAX),
            None => due,
        })
    }

    /// Ends the job of a thread.
    pub fn finish(&mut self, thread: usize, result: Option<R>) {
        let (_, begun) = self.running[thread].take().expect("the thread has a job");
        if let Some(result) = result {
            self.results.push(result);
            self.results_since.get_or_insert(begun);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Step::{Report, Run, Wait};
    use super::*;

    #[test]
    fn first_thread_runs_short_jobs_and_reports_once_per_task() {
        let (mut schedule, now) = (Schedule::new(), Instant::now());
        schedule.push([(1, 'a'), (2, 'b')], now);
        schedule.push([(3, 'c')], now);
        assert_eq!(schedule.next(1, now), Wait(None));
        for (shard, job) in [(1, 'a'), (2, 'b')] {
            assert_eq!(schedule.next(0, now), Run(shard, job));
            assert_eq!(schedule.next(1, now), Wait(Some(now + WAIT_MAX)));
            schedule.finish(0, Some(job));
        }
        assert_eq!(schedule.next(0, now), Report(vec!['a', 'b']));
        assert_eq!(schedule.next(0, now), Run(3, 'c'));
        assert_eq!(schedule.thread_needed(), None);
    }

    #[test]
    fn long_job_delays_only_its_shard() {
        let (mut schedule, now) = (Schedule::new(), Instant::now());
        schedule.push([(1, "before"), (2, "long"), (3, "after")], now);
        schedule.push([(2, "same shard")], now);
        schedule.push([(4, "later")], now);
        assert_eq!(schedule.next(0, now), Run(1, "before"));
        schedule.finish(0, Some(1));
        assert_eq!(schedule.next(0, now), Run(2, "long"));

        let now = now + PATIENCE;
        assert_eq!(schedule.thread_needed(), Some(1));
        assert_eq!(schedule.next(1, now), Report(vec![1]));
        for (shard, job) in [(3, "after"), (4, "later")] {
            assert_eq!(schedule.next(1, now), Run(shard, job));
            schedule.finish(1, Some(shard));
            assert_eq!(schedule.next(1, now), Report(vec![shard]));
        }
        assert_eq!(schedule.next(1, now), Wait(None));

        schedule.finish(0, Some(2));
        assert_eq!(schedule.next(0, now), Report(vec![2]));
        assert_eq!(schedule.next(0, now), Run(2, "same shard"));
    }

    #[test]
    fn all_threads_work_off_a_backlog_of_short_jobs() {
        let (mut schedule, since) = (Schedule::<_, ()>::new(), Instant::now());
        schedule.push([(1, ()), (2, ()), (3, ())], since);
        let steps = [0, 1, 2].map(|thread| schedule.next(thread, since + WAIT_MAX));
        assert_eq!(steps, [1, 2, 3].map(|shard| Run(shard, ())));
    }

    #[test]
    fn first_thread_takes_over_when_it_is_free_again() {
        let (mut schedule, now) = (Schedule::new(), Instant::now());
        schedule.push([(1, ()), (2, ())], now);
        assert_eq!(schedule.next(0, now), Run(1, ()));
        let now = now + PATIENCE;
        assert_eq!(schedule.next(1, now), Run(2, ()));
        schedule.finish(0, None);
        assert_eq!(schedule.next(0, now), Wait(None));
        schedule.finish(1, Some(2));
        assert_eq!((schedule.next(1, now), schedule.thread_needed()), (Wait(None), Some(0)));
        assert_eq!(schedule.next(0, now), Report(vec![2]));
    }

    #[test]
    fn short_job_passes_any_number_of_long_ones() {
        let (mut schedule, mut now) = (Schedule::new(), Instant::now());
        for (thread, shard) in (1..=100).enumerate() {
            schedule.push([(shard, "long")], now);
            now += ADDED_PATIENCE;
            assert_eq!(schedule.next(thread, now), Run(shard, "long"));
            schedule.add_thread(|number| number == thread + 1);
        }
        schedule.add_thread(|_| panic!("a thread is free"));
        schedule.push([(0, "short")], now);
        assert_eq!(schedule.next(100, now), Wait(Some(now + PATIENCE)));
        now += PATIENCE;
        assert_eq!(schedule.next(100, now), Run(0, "short"));
        schedule.finish(100, Some(0));
        assert_eq!(schedule.next(100, now), Report(vec![0]));
        assert_eq!(schedule.long_jobs(now), Vec::from_iter(1..=97));
    }

    #[test]
    fn added_thread_ignores_a_backlog_and_may_fail_to_start() {
        let (mut schedule, since) = (Schedule::<_, ()>::new(), Instant::now());
        schedule.push((0..5).map(|shard| (shard, ())), since);
        let now = since + WAIT_MAX;
        assert_eq!([0, 1, 2].map(|thread| schedule.next(thread, now)), [0, 1, 2].map(|shard| Run(shard, ())));
        schedule.add_thread(|_| false);
        assert_eq!(schedule.thread_needed(), None);
        schedule.add_thread(|_| true);
        assert_eq!(schedule.next(3, now + PATIENCE), Wait(Some(now + ADDED_PATIENCE)));
        schedule.finish(1, None);
        assert_eq!(schedule.next(1, now), Run(3, ()));
    }
}
