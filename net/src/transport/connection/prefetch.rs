//! Brings a sender into the CPU's cache in two steps, because the address of its queue is a part of its state.

use super::{FrameSender, Shared};

impl FrameSender {
    /// Starts to load the state.
    pub(in crate::transport) fn prefetch(&self) {
        cpu_cache::load::<Shared>(&self.handle.shared);
    }

    /// Starts to load the room for the next request.
    pub(in crate::transport) fn prefetch_queue(&self) {
        self.handle.shared.pending.borrow().prefetch_room();
    }
}
