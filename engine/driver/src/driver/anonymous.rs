//! The client connections that still have to log in, across all ports and cores.
//!
//! If the node has too many connections, it closes the oldest of these. Clients log in as soon as they are connected, so
//! those with credentials get in, however many connections other clients open.

use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex};

use crate::lock;

/// Limit on their number, which limits the memory for their handshakes and first requests.
const CONNECTIONS_MAX: usize = 2048;

/// The connections. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Anonymous(Arc<Mutex<Sockets>>);

#[derive(Debug, Default)]
struct Sockets {
    by_age: BTreeMap<u64, RawFd>,
    next: u64,
}

/// The entry of one connection. Drop it when the client has logged in, and always before the socket is closed: the
/// descriptor may then be reused by another connection.
pub struct AwaitedLogin {
    all: Anonymous,
    number: u64,
}

impl Anonymous {
    /// Adds a connection.
    pub fn enter(&self, socket: &impl AsRawFd) -> AwaitedLogin {
        let mut sockets = lock(&self.0);
        if sockets.by_age.len() >= CONNECTIONS_MAX {
            sockets.close_oldest();
        }
        sockets.next += 1;
        let number = sockets.next;
        sockets.by_age.insert(number, socket.as_raw_fd());
        AwaitedLogin { all: self.clone(), number }
    }

    /// Closes the connection that has waited longest. Returns false if there is none.
    pub fn close_oldest(&self) -> bool {
        lock(&self.0).close_oldest()
    }
}

impl Sockets {
    fn close_oldest(&mut self) -> bool {
        let Some((_, fd)) = self.by_age.pop_first() else { return false };
        // SAFETY: shutdown(2) accesses no memory. The descriptor is open, because its owner removes the entry first, and
        // needs the lock for that.
        unsafe { libc::shutdown(fd, libc::SHUT_RDWR) };
        true
    }
}

impl Drop for AwaitedLogin {
    fn drop(&mut self) {
        lock(&self.all.0).by_age.remove(&self.number);
    }
}
