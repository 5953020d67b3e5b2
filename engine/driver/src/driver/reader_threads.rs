//! The reader threads of a core, for reads that may block: scans, long programs, keys in closed files, and very large
//! values. Jobs and answers are batches, so one wake-up serves many reads.

use std::io;

use super::storage_threads::{must_be_there, spawn};
use crate::core::{ReadDone, ReadTask};
use crate::host::command_memory;
use crate::store::ReadTier;

/// A task or its result, with its weight.
pub(super) type Weighed<T> = (T, Weight);

/// The result of a task, or the task itself if it was taken for short, but is not.
pub(super) type Outcome = Result<ReadDone, Box<ReadTask>>;

/// What a task counts for while the threads have it.
#[derive(Clone, Copy)]
pub(super) struct Weight {
    /// The expected size of its answer; 0 if that is unknown.
    pub bytes: usize,
    pub may_take_long: bool,
}

/// The executor's access to the threads.
#[derive(Clone)]
pub(super) struct ReaderThreads {
    jobs: flume::Sender<Vec<Weighed<ReadTask>>>,
    results: flume::Receiver<Vec<Weighed<Outcome>>>,
    pub count: usize,
}

impl ReaderThreads {
    pub fn start(core: u32, cpu: Option<usize>, count: usize) -> io::Result<ReaderThreads> {
        // `value_reads` limits the tasks in these channels.
        let ((jobs, queue), (done, results)) = (flume::unbounded(), flume::unbounded());
        // One thread is always free of long tasks.
        let count = count.max(2);
        for reader in 0..count {
            let (queue, done) = (queue.clone(), done.clone());
            spawn(format!("read-{core}-{reader}"), cpu, move || read_loop(&queue, &done))?;
        }
        Ok(ReaderThreads { jobs, results, count })
    }

    /// Distributes tasks evenly over the threads. A task that may take long is a job of its own.
    pub fn read(&self, tasks: impl ExactSizeIterator<Item = Weighed<ReadTask>>) {
        let share = tasks.len().div_ceil(self.count);
        let mut jobs: Vec<Vec<Weighed<ReadTask>>> = Vec::new();
        for task in tasks {
            match jobs
                .last_mut()
                .filter(|job| job.len() < share && !job[0].1.may_take_long && !task.1.may_take_long)
            {
                Some(job) => job.push(task),
                None => jobs.push(vec![task]),
            }
        }
        jobs.into_iter().for_each(|job| must_be_there(self.jobs.send(job).is_ok(), "reader"));
    }

    /// Waits for the next results.
    pub async fn results(&self) -> Vec<Weighed<Outcome>> {
        let results = self.results.recv_async().await;
        must_be_there(results.is_ok(), "reader");
        results.unwrap_or_default()
    }
}

fn read_loop(jobs: &flume::Receiver<Vec<Weighed<ReadTask>>>, done: &flume::Sender<Vec<Weighed<Outcome>>>) {
    let run = |(task, weight): Weighed<ReadTask>| {
        let is_trial = !weight.may_take_long && (task.may_take_long() || command_memory::is_scarce());
        match is_trial {
            true => (task.try_run().ok_or_else(|| Box::new(task)), weight),
            false => (Ok(task.run(ReadTier::All).expect("reading everything always answers")), weight),
        }
    };
    while let Ok(tasks) = jobs.recv() {
        // A long reply does not wait for the rest of its job, because it is counted only when it reaches its connection.
        let (mut results, count) = (Vec::with_capacity(tasks.len()), tasks.len());
        for (position, task) in tasks.into_iter().enumerate() {
            let result = run(task);
            let leaves = result.0.as_ref().is_ok_and(ReadDone::has_long_replies) || position + 1 == count;
            results.push(result);
            if leaves && done.send(std::mem::take(&mut results)).is_err() {
                return;
            }
        }
    }
}
