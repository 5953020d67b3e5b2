//! The memory of an HTTP connection, for the limit of the node. hyper does not report the size of its buffers, so
//! this follows from the bytes that pass through them.

use std::cell::Cell;

use super::HEAD_BYTES_MAX;
use crate::driver::client_memory::{Account, Budget};
use crate::driver::gateway::Gateway;

/// Initial size of hyper's two buffers.
const BUFFER_BYTES_MIN: usize = 8 << 10;

pub(super) struct Memory {
    pub account: Account,
    /// Bytes received since the last answer, and the body of the answer that is being sent.
    request_bytes: Cell<usize>,
    reply_bytes: Cell<usize>,
    /// The sizes that hyper's buffers have reached. They do not shrink on an idle connection.
    read_buffer_bytes: Cell<usize>,
    write_buffer_bytes: Cell<usize>,
}

impl Memory {
    pub fn new(gateway: &Gateway, address: String) -> Memory {
        Memory {
            account: Budget::new(gateway.node_state(), gateway.config()).open("http", address),
            request_bytes: Cell::new(0),
            reply_bytes: Cell::new(0),
            read_buffer_bytes: Cell::new(BUFFER_BYTES_MIN),
            write_buffer_bytes: Cell::new(BUFFER_BYTES_MIN),
        }
    }

    /// Notes received bytes of a request.
    pub fn received(&self, bytes: usize) {
        self.request_bytes.update(|known| known + bytes);
        self.read_buffer_bytes.update(|known| known.max(self.request_bytes.get().min(HEAD_BYTES_MAX)));
        self.report();
    }

    /// Notes that a request is no longer in memory.
    pub(crate) fn request_ended(&self) {
        self.request_bytes.set(0);
        self.report();
    }

    /// Notes the size of the answer's body; 0 when it is sent.
    pub(crate) fn replying(&self, bytes: usize) {
        self.reply_bytes.set(bytes);
        self.report();
    }

    /// Notes the bytes that wait for the socket.
    pub fn sending(&self, bytes: usize) {
        self.write_buffer_bytes.update(|known| known.max(bytes));
        self.report();
    }

    fn report(&self) {
        let buffers = self.read_buffer_bytes.get() + self.write_buffer_bytes.get();
        self.account.set(buffers + self.request_bytes.get() + self.reply_bytes.get());
    }
}
