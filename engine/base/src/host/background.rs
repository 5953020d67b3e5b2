//! Threads for background work: they may run on any CPU of the process, and at a lower priority than the
//! threads that answer clients.

use std::io;
use std::mem::size_of;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

/// Increase of the nice value for background threads: they get about a tenth of the CPU time of a normal
/// thread.
const BULK_NICER: libc::c_int = 10;
/// The same for compaction, which must keep up with the writes: about a third.
pub const COMPACTION_NICER: libc::c_int = 5;

/// The pause after a step of background work: a multiple of the time that the step took, up to a limit. The limit is needed
/// because that time may include a suspension of the process or its host, or a stall of the disk.
#[derive(Clone, Copy, Debug)]
pub struct Rest {
    factor: u32,
    max: Duration,
}

impl Rest {
    /// Returns a pause of `factor` times the step, and at most `max`.
    pub const fn new(factor: u32, max: Duration) -> Rest {
        Rest { factor, max }
    }

    /// Returns the length of the pause after a step.
    pub fn after(self, took: Duration) -> Duration {
        took.saturating_mul(self.factor).min(self.max)
    }
}

/// The time of a job with many steps, for the pause after it. That pause grows with the data, so it cannot have the limit of
/// a [`Rest`]. Each step has one instead.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    total: Duration,
    step_max: Duration,
}

impl Work {
    /// Begins a job whose steps count as at most `step_max` each.
    pub fn new(step_max: Duration) -> Work {
        Work { total: Duration::ZERO, step_max }
    }

    /// Adds a step, and returns the time that it counts as.
    pub fn count(&mut self, took: Duration) -> Duration {
        let took = took.min(self.step_max);
        self.total += took;
        took
    }

    /// Returns the time of all steps.
    pub fn total(self) -> Duration {
        self.total
    }
}

/// Starts a thread for background work. It does not inherit the CPU pinning of its parent.
pub fn spawn(name: String, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let body = move || {
        give_way(BULK_NICER);
        run();
    };
    thread::Builder::new().name(name).spawn(body).map(drop)
}

/// Works on all `items`, beginning them in their order, on the calling thread and up to `threads - 1` temporary ones. These
/// inherit its name, CPUs and priority.
pub fn for_each<T: Send>(threads: usize, items: Vec<T>, work: impl Fn(T) + Sync) {
    let more = threads.min(items.len()).saturating_sub(1);
    let items = Mutex::new(items.into_iter());
    let next = || items.lock().expect("taking an item does not panic").next();
    let drain = || std::iter::from_fn(next).for_each(&work);
    thread::scope(|scope| {
        for _ in 0..more {
            // If a thread cannot start, the others do its work.
            let _ = thread::Builder::new().spawn_scoped(scope, drain);
        }
        drain();
    });
}

/// Lets the calling thread, and the threads it starts later, run on every CPU of the process that is not isolated, and raises their
/// nice value by `nicer`. Errors are ignored: they only cost speed.
pub fn give_way(nicer: libc::c_int) {
    // SAFETY: the system calls use only values of this stack frame. The process id refers to the first
    // thread, which is never pinned; 0 refers to the calling thread, which on Linux has its own nice value
    // (setpriority(2)).
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        if libc::sched_getaffinity(libc::getpid(), size_of::<libc::cpu_set_t>(), &raw mut cpus) == 0 {
            // The scheduler would never move the thread away from an isolated CPU, which is that of its executor.
            let mut balanced = cpus;
            let isolated =
                super::pinning::isolated_cpus().iter().filter(|cpu| **cpu < 8 * size_of_val(&cpus));
            isolated.for_each(|cpu| libc::CPU_CLR(*cpu, &mut balanced));
            let cpus = if libc::CPU_COUNT(&balanced) > 0 { balanced } else { cpus };
            libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const cpus);
        }
        let nice = libc::getpriority(libc::PRIO_PROCESS, 0);
        libc::setpriority(libc::PRIO_PROCESS, 0, nice.saturating_add(nicer).min(19));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn rest_follows_the_work_but_not_a_suspension() {
        let rest = Rest::new(10, Duration::from_secs(60));
        let after = |seconds| rest.after(Duration::from_secs(seconds)).as_secs();
        assert_eq!([0, 2, 3600, u64::MAX].map(after), [0, 20, 60, 60]);
    }

    #[test]
    fn work_grows_with_the_steps_but_not_with_a_suspension() {
        let mut work = Work::new(Duration::from_secs(5));
        let counted = [4, 3600, 4].map(|seconds| work.count(Duration::from_secs(seconds)).as_secs());
        assert_eq!((counted, work.total().as_secs()), ([4, 5, 4], 13));
    }

    #[test]
    fn for_each_uses_the_given_threads() {
        for threads in [1, 3] {
            let (together, seen) = (Barrier::new(threads), Mutex::new(Vec::new()));
            for_each(threads, (0..6).collect(), |item| {
                together.wait();
                seen.lock().unwrap().push((item, thread::current().id()));
            });
            let (mut items, ids): (Vec<_>, HashSet<_>) = seen.into_inner().unwrap().into_iter().unzip();
            items.sort_unstable();
            assert_eq!((items, ids.len()), (vec![0, 1, 2, 3, 4, 5], threads));
            assert!(ids.contains(&thread::current().id()));
        }
    }

    #[test]
    fn background_threads_have_a_lower_priority_and_are_not_pinned() {
        let (sender, receiver) = channel();
        let pinned = thread::spawn(move || {
            let own = core_affinity::get_core_ids().unwrap();
            core_affinity::set_for_current(own[0]);
            // SAFETY: a system call without pointers.
            let before = unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
            spawn("waits".to_owned(), move || {
                let cpus = core_affinity::get_core_ids().unwrap().len();
                // SAFETY: as above.
                let nice = unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
                sender.send((cpus, nice)).unwrap();
            })
            .unwrap();
            (own.len(), (before + BULK_NICER).min(19))
        });
        let expected = pinned.join().unwrap();
        assert_eq!(receiver.recv().unwrap(), expected);
    }
}
