//! Reports the memory of a connection's buffers to its owner, and passes the owner's request to shrink them to the
//! reader and the writer.

use std::cell::Cell;
use std::task::Waker;

use crate::frame::FrameDecoder;
use crate::transport::signal::Signal;

pub(super) struct Meter {
    report: Box<dyn Fn(usize)>,
    /// Memory of the reader's buffer, and of the batch that the writer sends.
    pub receiving: Cell<usize>,
    pub sending: Cell<usize>,
    shrinks_reader: Cell<bool>,
    shrinks_writer: Cell<bool>,
    /// Wakes the reader.
    reader: Signal,
}

impl Meter {
    pub fn new(report: Box<dyn Fn(usize)>) -> Meter {
        Meter {
            report,
            receiving: Cell::new(0),
            sending: Cell::new(0),
            shrinks_reader: Cell::new(false),
            shrinks_writer: Cell::new(false),
            reader: Signal::default(),
        }
    }

    /// Reports the buffers of the reader and the writer, and `other_bytes`.
    pub fn report(&self, other_bytes: usize) {
        (self.report)(self.receiving.get() + self.sending.get() + other_bytes);
    }

    pub fn ask_to_shrink(&self) {
        self.shrinks_writer.set(true);
        self.shrinks_reader.set(true);
        self.reader.notify();
    }

    /// Shrinks the reader's buffer if the owner has asked for it, and lets the next such request wake the reader.
    pub fn before_read(&self, decoder: &mut FrameDecoder, waker: &Waker) {
        if self.shrinks_reader.take() {
            decoder.shrink();
        }
        self.reader.register(waker);
    }

    /// True, once, if the writer must free its empty buffers.
    pub fn shrinks_writer(&self) -> bool {
        self.shrinks_writer.take()
    }
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Meter").finish_non_exhaustive()
    }
}
