//! Decides whether this process uses io_uring. Without it, executors run on tokio and epoll, read values through Linux AIO, and
//! have a thread write the log.

use std::fmt;
use std::io;
use std::sync::{Once, OnceLock};

use net::transport::runtime::check_io_uring;

use crate::config::Config;

static OBSTACLE: OnceLock<Obstacle> = OnceLock::new();

/// The reason why a process does without io_uring.
#[derive(Debug)]
pub struct Obstacle {
    pub cause: String,
    pub remedy: &'static str,
}

impl Obstacle {
    /// Returns the obstacle of a node with this configuration, if it has one.
    pub(super) fn find(config: &Config) -> Option<Obstacle> {
        match config.node.io_uring {
            true => check_io_uring().err().map(Obstacle::from),
            false => {
                Some(Obstacle { cause: "node.io_uring is false".to_owned(), remedy: "remove that setting" })
            }
        }
    }
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Obstacle {
        let remedy = match error.kind() {
            io::ErrorKind::OutOfMemory => {
                "raise the limit on locked memory, with `ulimit -l unlimited` or LimitMEMLOCK=infinity in the systemd unit"
            }
            io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported => {
                match std::fs::read("/proc/sys/kernel/io_uring_disabled") {
                    Ok(setting) if setting != b"0\n" => "set `sysctl kernel.io_uring_disabled=0`",
                    _ => "allow it with the seccomp profile of docs/install.md#containers",
                }
            }
            _ => "see docs/install.md#requirements",
        };
        Obstacle { cause: error.to_string(), remedy }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "runs without io_uring ({}); to use it, {}", self.cause, self.remedy)
    }
}

/// Raises the limits of a node, and then decides for it. Call this before its first executor starts.
pub fn choose(config: &Config) {
    super::raise_limits();
    Obstacle::find(config).into_iter().for_each(give_up);
}

/// True if a new executor should use io_uring. A process that is no node finds that out at the first call.
pub fn is_usable() -> bool {
    static CHECK: Once = Once::new();
    CHECK.call_once(|| {
        super::raise_limits();
        obstacle().is_none().then(check_io_uring).and_then(Result::err).into_iter().for_each(give_up);
    });
    obstacle().is_none()
}

/// Creates no further rings. Whether the limit on locked memory suffices depends on the kernel and on the user's other processes, so
/// an executor may be the first to find an obstacle.
pub fn give_up(obstacle: impl Into<Obstacle>) {
    OBSTACLE.get_or_init(|| obstacle.into());
}

/// Returns the reason why this process has given up io_uring, if it has.
pub fn obstacle() -> Option<&'static Obstacle> {
    OBSTACLE.get()
}

/// Returns the name of the interface through which this process waits for I/O.
pub fn interface() -> &'static str {
    obstacle().map_or("io_uring", |_| "epoll")
}
