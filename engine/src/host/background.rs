//! Threads for background work: they may run on any CPU of the process, and at a lower priority than the
//! threads that answer clients.

use std::io;
use std::mem::size_of;
use std::thread;

/// Increase of the nice value for background threads: they get about a tenth of the CPU time of a normal
/// thread.
const BULK_NICER: libc::c_int = 10;
/// The same for compaction, which must keep up with the writes: about a third.
pub const COMPACTION_NICER: libc::c_int = 5;

/// Starts a thread for background work. It does not inherit the CPU pinning of its parent.
pub fn spawn(name: String, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let body = move || {
        give_way(BULK_NICER);
        run();
    };
    thread::Builder::new().name(name).spawn(body).map(drop)
}

/// Lets the calling thread, and the threads it starts later, run on every CPU of the process and raises their
/// nice value by `nicer`. Errors are ignored: they only cost speed.
pub fn give_way(nicer: libc::c_int) {
    // SAFETY: the system calls use only values of this stack frame. The process id refers to the first
    // thread, which is never pinned; 0 refers to the calling thread, which on Linux has its own nice value
    // (setpriority(2)).
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        if libc::sched_getaffinity(libc::getpid(), size_of::<libc::cpu_set_t>(), &raw mut cpus) == 0 {
            libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const cpus);
        }
        let nice = libc::getpriority(libc::PRIO_PROCESS, 0);
        libc::setpriority(libc::PRIO_PROCESS, 0, nice.saturating_add(nicer).min(19));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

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
