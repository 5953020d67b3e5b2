//! Stops the compactions of a node.

use std::{fs, io, ptr};

use super::Node;

/// The stopped compaction threads of a node.
pub struct Held(Vec<libc::pid_t>);

impl Held {
    /// Unless the node is idle, these threads may hold a lock, which stops other threads too. Drop the result on the same thread.
    pub fn of(node: &Node) -> Held {
        let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap().flatten();
        let compacts = |it: &fs::DirEntry| {
            fs::read_to_string(it.path().join("comm")).is_ok_and(|name| name == "rocksdb:low\n")
        };
        let held = Held(
            threads.filter(compacts).map(|it| it.file_name().to_str().unwrap().parse().unwrap()).collect(),
        );
        assert!(!held.0.is_empty(), "the node has compaction threads");
        for (thread, request) in
            held.0.iter().flat_map(|it| [(*it, libc::PTRACE_SEIZE), (*it, libc::PTRACE_INTERRUPT)])
        {
            assert_eq!(trace(request, thread), 0, "{}", io::Error::last_os_error());
        }
        held
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        for thread in &self.0 {
            // SAFETY: the call writes no memory. It returns when the thread has stopped, which a detach needs, or has ended.
            unsafe { libc::waitpid(*thread, ptr::null_mut(), libc::__WALL) };
            trace(libc::PTRACE_DETACH, *thread);
        }
    }
}

fn trace(request: libc::c_uint, thread: libc::pid_t) -> libc::c_long {
    // SAFETY: these requests touch no memory, and the thread belongs to a child of this test.
    unsafe { libc::ptrace(request, thread, ptr::null_mut::<()>(), ptr::null_mut::<()>()) }
}
