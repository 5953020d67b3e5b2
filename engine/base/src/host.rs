//! The process of a node, and the host that it runs on.
//!
//! This module itself checks the host before anything is opened, so that an error names the missing piece and its remedy.
//!
//! ```text
//!   examine      a detailed examination, for `ringkv doctor`
//!   cpu          refuses a CPU that lacks instructions of this build
//!   cgroup       the limits of the container or service
//!   cores        the number of cores that suits the machine
//!   pinning      chooses the CPUs of the executors
//!   ports        binds the addresses of a host name
//!   descriptors  divides the open files between the engine and clients
//!   space        free disk space, and how much of it must stay free
//!   files        durable operations on files; tests can stop at each of them
//!   uring        decides whether the process uses io_uring
//!   ring         reads of files through io_uring or Linux AIO, many at a time
//!   background   threads that may take long
//!   allocator    arenas for the cores
//!   striped      counters and locks with a part for each thread
//!   command_memory   shares the memory for Redis commands between threads
//!   logging      the log lines of the process
//!   signals      blocks signals, and waits for them
//!   notify       reports the state of the service to systemd
//!   fatal        everything that ends the process on purpose
//! ```

pub mod allocator;
pub mod background;
pub mod certificates;
mod cgroup;
pub mod command_memory;
pub mod cores;
#[cfg(target_arch = "x86_64")]
pub mod cpu;
pub mod descriptors;
pub mod examine;
pub mod fatal;
pub mod files;
pub mod logging;
pub mod notify;
pub mod pinning;
pub mod ports;
pub mod ring;
pub mod signals;
pub mod space;
pub mod striped;
pub mod uring;

use std::sync::OnceLock;

use net::transport::runtime::{LOCKED_BYTES_MIN, check_io_uring};
use rlimit::Resource;
use thiserror::Error;

pub use cgroup::throttled_us;

/// The commit of the program's source. `main` sets it, so that a commit does not make cargo compile the libraries again.
pub static COMMIT: OnceLock<&str> = OnceLock::new();

/// Returns the commit in the words of `--version`.
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or("unknown commit")
}

/// Reasons why a node cannot run on this host.
#[derive(Debug, Error)]
pub enum HostError {
    /// A CPU in `node.cpus` does not exist, or this process may not use it.
    #[error(
        "node.cpus contains CPU {cpu}, but this process may only use the CPUs {allowed:?}; correct node.cpus"
    )]
    NoSuchCpu {
        /// The CPU.
        cpu: usize,
        /// CPUs that the process may use.
        allowed: Vec<usize>,
    },
}

/// Locked memory for the rings of one executor; the runtime refuses to start with less.
const LOCKED_KIB_PER_CORE: u64 = LOCKED_BYTES_MIN / 1024;

/// Memory that a core's executor registers with the kernel for direct I/O.
pub const IO_MEMORY_BYTES: usize = 32 << 20;
/// Number of apply threads with which a core starts. All but the first work only beside a long job.
pub const APPLY_THREADS: usize = 3;
/// Limit on the scripts that a core runs at the same time.
pub const SCRIPTS_RUNNING_MAX: usize = 2;
/// Limit on the script threads of a core, including the stuck ones, without that for trials.
pub const SCRIPT_THREADS_MAX: usize = 4;
/// Number of the collector's passes that run at the same time, for each store thread. A pass mostly waits for the disk,
/// behind the writes of the log. One at a time would hardly keep up with them.
pub const PASSES_PER_STORE_THREAD: usize = 2;

/// Checks that the process may use these CPUs.
pub fn check(cpus: &[usize]) -> Result<(), HostError> {
    let allowed = pinning::allowed_cpus();
    match cpus.iter().find(|cpu| !allowed.contains(cpu)) {
        Some(&cpu) => Err(HostError::NoSuchCpu { cpu, allowed }),
        None => Ok(()),
    }
}

/// Returns the number of cores that the limit on locked memory allows. Half of it is left to the rings of other threads.
#[must_use]
pub fn lockable_cores() -> u32 {
    let cores = u32::try_from(locked_limit_kib() / (2 * LOCKED_KIB_PER_CORE)).ok();
    cores.filter(|_| !may_lock_memory() && check_io_uring().is_ok()).unwrap_or(u32::MAX)
}

/// Returns the locked memory that cores need to register their buffers. glommio does so with three rings, and the kernel
/// counts them each time. The rest is for the rings themselves, and for the buffers of the log's ring.
fn registered_kib(cores: u64) -> u64 {
    cores * (3 * crate::width::u64_of(IO_MEMORY_BYTES) / 1024 + 4096)
}

/// True if the limit on locked memory has room for the registered buffers of all cores.
pub fn may_register_buffers(cores: u32) -> bool {
    locked_limit_kib() >= registered_kib(cores.into()) || may_lock_memory()
}

/// True if the control group of this process limits it to less memory than the host has.
#[must_use]
pub fn has_memory_limit() -> bool {
    cgroup::Limits::read().memory_bytes.is_some_and(|limit| examine::usable_memory_bytes() == Some(limit))
}

fn locked_limit_kib() -> u64 {
    Resource::MEMLOCK.get().map_or(0, |(soft, _)| soft / 1024)
}

/// True if the process has the capability `CAP_IPC_LOCK`, so that the kernel ignores its limit on locked memory.
fn may_lock_memory() -> bool {
    const CAP_IPC_LOCK: u64 = 1 << 14;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    capabilities
        .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .is_some_and(|set| set & CAP_IPC_LOCK != 0)
}

/// Raises the soft limits on open files and locked memory as far as the hard limits allow: a node has many
/// connections and many table files.
pub fn raise_limits() {
    for resource in [Resource::NOFILE, Resource::MEMLOCK] {
        // A refusal changes nothing.
        let _ = resource.get().and_then(|(_, hard)| resource.set(hard, hard));
    }
}

/// Returns the resident memory of this process; 0 if it is unknown.
pub fn resident_bytes() -> u64 {
    // Does not block: the kernel has this file in memory.
    let text = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = text.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    // SAFETY: it only returns a number.
    pages * unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.cast_unsigned()
}

/// Returns the CPU time of this process in user mode and in the kernel, in microseconds.
pub fn cpu_us() -> (u64, u64) {
    usage_us(libc::RUSAGE_SELF)
}

/// Like [`cpu_us`], for the calling thread.
pub fn thread_cpu_us() -> (u64, u64) {
    usage_us(libc::RUSAGE_THREAD)
}

fn usage_us(of: libc::c_int) -> (u64, u64) {
    // SAFETY: getrusage(2) fills the given structure, for which zeroes are valid initial values.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(of, &raw mut usage);
        usage
    };
    let us = |time: libc::timeval| {
        u64::try_from(time.tv_sec).unwrap_or(0) * 1_000_000 + u64::try_from(time.tv_usec).unwrap_or(0)
    };
    (us(usage.ru_utime), us(usage.ru_stime))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_that_is_not_there_is_named() {
        let error = check(&[100_000]).unwrap_err().to_string();
        assert!(error.contains("CPU 100000"), "{error}");
    }
}
