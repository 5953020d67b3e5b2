//! A queue of bytes in chunks. Each chunk is freed as soon as it is taken, and a long queue is never copied.

use std::collections::VecDeque;

use bytes::BytesMut;

/// Size of a chunk, unless one append needs more.
const CHUNK_BYTES: usize = 128 << 10;
/// The last chunk is kept for further appends if it is not larger than this.
const KEPT_BYTES_MAX: usize = 16 << 10;

#[derive(Default)]
pub(super) struct Queue {
    chunks: VecDeque<BytesMut>,
    /// Number of bytes that are taken from the first chunk.
    taken: usize,
    len: usize,
    memory_bytes: usize,
}

impl Queue {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the first bytes; some, unless the queue is empty.
    pub fn front(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| &chunk[self.taken..])
    }

    /// Lets `write` append about `bytes` bytes.
    pub fn append(&mut self, bytes: usize, write: impl FnOnce(&mut BytesMut)) {
        let fits =
            |last: &BytesMut| last.is_empty() || last.len() + bytes <= last.capacity().max(CHUNK_BYTES);
        if !self.chunks.back().is_some_and(fits) {
            let least = if self.chunks.is_empty() { 0 } else { CHUNK_BYTES };
            let chunk = BytesMut::with_capacity(bytes.max(least));
            self.memory_bytes += chunk.capacity();
            self.chunks.push_back(chunk);
        }
        let last = self.chunks.back_mut().expect("just added");
        let (len, capacity) = (last.len(), last.capacity());
        last.reserve(bytes);
        write(last);
        self.len += last.len() - len;
        self.memory_bytes += last.capacity() - capacity;
    }

    /// Removes the first `count` bytes of [`Queue::front`].
    pub fn advance(&mut self, count: usize) {
        self.len -= count;
        self.taken += count;
        let Some(first) = self.chunks.front_mut().filter(|first| first.len() == self.taken) else { return };
        self.taken = 0;
        if self.len == 0 && first.capacity() <= KEPT_BYTES_MAX {
            return first.clear();
        }
        self.memory_bytes -= first.capacity();
        self.chunks.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_leave_in_order_and_are_freed_while_the_rest_waits() {
        let (mut queue, mut appended, mut taken) = (Queue::default(), Vec::new(), Vec::new());
        for (round, length) in (0..=u8::MAX).zip([5, 300_000, 40_000, 700].into_iter().cycle()) {
            let piece = vec![round; length];
            queue.append(length / 2, |chunk| chunk.extend_from_slice(&piece));
            appended.extend(piece);
            // The queue never becomes empty, like that of a slow reader.
            while queue.len() > 200_000 {
                let count = queue.front().len().min(10_000);
                taken.extend_from_slice(&queue.front()[..count]);
                queue.advance(count);
            }
            assert!((queue.len()..1 << 20).contains(&queue.memory_bytes()), "{}", queue.memory_bytes());
        }
        while !queue.is_empty() {
            taken.extend_from_slice(queue.front());
            queue.advance(queue.front().len());
        }
        assert!(taken == appended);
        assert!(queue.memory_bytes() <= KEPT_BYTES_MAX);
    }
}
