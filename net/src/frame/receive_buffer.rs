//! Memory that sockets read into. It is zeroed once, and used again when all frames from it are dropped.
//!
//! A connection usually needs room while its last frames still wait for their turn. It then retires its buffer to a
//! short list of its thread, and takes one from there that has become free. A connection that waits for data retires
//! a free buffer too.
//!
//! **Invariant**: every byte of a buffer's allocation is initialised. It starts as zeros and never grows.

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

/// Limit on the memory of a thread's retired buffers. Beyond it, the oldest ones are freed with their last frame.
const RETIRED_BYTES_MAX: usize = 2 << 20;

thread_local! {
    static RETIRED: RefCell<Retired> = const { RefCell::new(Retired { buffers: VecDeque::new(), bytes: 0 }) };
}

/// Received bytes, followed by room for more.
#[derive(Debug, Default)]
pub(super) struct ReceiveBuffer {
    received: BytesMut,
    /// Size of the allocation that `received` is a part of.
    memory_bytes: usize,
}

impl ReceiveBuffer {
    pub fn received(&self) -> &[u8] {
        &self.received
    }

    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub fn room_bytes(&self) -> usize {
        self.received.capacity() - self.received.len()
    }

    /// Returns the room behind the received bytes. It may hold old data.
    pub fn room(&mut self) -> &mut [u8] {
        let room = self.received.spare_capacity_mut();
        // SAFETY: the slice is borrowed exclusively, and the whole allocation is initialised.
        unsafe { std::slice::from_raw_parts_mut(room.as_mut_ptr().cast(), room.len()) }
    }

    /// Adds the first `count` bytes of the room to the received ones.
    pub fn advance(&mut self, count: usize) {
        assert!(count <= self.room_bytes(), "more bytes received than room given");
        // SAFETY: the length is within the capacity, and the whole allocation is initialised.
        unsafe { self.received.set_len(self.received.len() + count) };
    }

    /// Removes the first `count` received bytes.
    pub fn skip(&mut self, count: usize) {
        self.received.advance(count);
    }

    /// Takes the first `count` received bytes, without copying them.
    pub fn take(&mut self, count: usize) -> Bytes {
        if count == 0 { Bytes::new() } else { self.received.split_to(count).freeze() }
    }

    /// Moves the received bytes to the start of the allocation. Returns false if frames still refer to it.
    pub fn rewind(&mut self) -> bool {
        self.received.try_reclaim(self.memory_bytes - self.received.len())
    }

    /// Moves the received bytes to the start of an allocation of at least `length` bytes.
    pub fn renew(&mut self, length: usize) {
        if self.memory_bytes >= length && self.rewind() {
            return;
        }
        let fresh = || {
            let mut received = BytesMut::zeroed(length);
            received.clear();
            ReceiveBuffer { received, memory_bytes: length }
        };
        // The list is gone while the thread ends.
        let mut next =
            RETIRED.try_with(|it| it.borrow_mut().take(length)).ok().flatten().unwrap_or_else(fresh);
        next.room()[..self.received.len()].copy_from_slice(&self.received);
        next.advance(self.received.len());
        std::mem::replace(self, next).retire();
    }

    /// Lets any connection of this thread use the memory, once no frame refers to it.
    pub fn retire(self) {
        let _ = RETIRED.try_with(|it| it.borrow_mut().add(self));
    }
}

/// Buffers that no connection reads into, the oldest first. Frames may still refer to them.
struct Retired {
    buffers: VecDeque<ReceiveBuffer>,
    bytes: usize,
}

impl Retired {
    /// Takes a free buffer of at least `length` bytes, and less than twice as many. The newest one is the most likely
    /// to be in the CPU's cache.
    fn take(&mut self, length: usize) -> Option<ReceiveBuffer> {
        let fits = |it: &mut ReceiveBuffer| (length..2 * length).contains(&it.memory_bytes) && it.rewind();
        let at = self.buffers.iter_mut().rposition(fits)?;
        self.buffers.remove(at).inspect(|it| self.bytes -= it.memory_bytes)
    }

    fn add(&mut self, mut buffer: ReceiveBuffer) {
        if !(1..=RETIRED_BYTES_MAX / 2).contains(&buffer.memory_bytes) {
            return;
        }
        buffer.received.clear();
        self.bytes += buffer.memory_bytes;
        self.buffers.push_back(buffer);
        while self.bytes > RETIRED_BYTES_MAX
            && let Some(oldest) = self.buffers.pop_front()
        {
            self.bytes -= oldest.memory_bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: usize = 64 << 10;

    /// Renews the buffer, and returns all of it as a frame of `byte`s. Also returns the byte that it held before.
    fn frame_of(buffer: &mut ReceiveBuffer, byte: u8) -> (Bytes, u8) {
        buffer.renew(LENGTH);
        let before = buffer.room()[0];
        buffer.room().fill(byte);
        buffer.advance(LENGTH);
        (buffer.take(LENGTH), before)
    }

    #[test]
    fn buffer_is_reused_only_after_its_frames() {
        let mut buffer = ReceiveBuffer::default();
        let (first, _) = frame_of(&mut buffer, 1);
        let (second, before) = frame_of(&mut buffer, 2);
        assert_eq!((before, &first[..]), (0, &[1; LENGTH][..]));
        drop(first);
        let (third, before) = frame_of(&mut buffer, 3);
        assert_eq!((before, &second[..]), (1, &[2; LENGTH][..]));
        drop(third);
        assert_eq!(frame_of(&mut buffer, 4).1, 3);
    }

    #[test]
    fn retired_buffers_are_bounded() {
        let mut buffer = ReceiveBuffer::default();
        let frames: Vec<Bytes> = (0..100).map(|byte| frame_of(&mut buffer, byte).0).collect();
        let kept = frames.iter().filter(|frame| !frame.is_unique()).count();
        assert_eq!(kept, 1 + RETIRED_BYTES_MAX / LENGTH);
    }
}
