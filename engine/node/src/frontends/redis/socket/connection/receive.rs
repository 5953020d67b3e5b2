//! Sending and receiving. Data are received either into a buffer that all connections of a core share, or into one that grows with a
//! long request.
//!
//! Most client libraries send a whole pipeline before they read the first reply. If the node only stopped
//! reading at its limit on unread replies, both ends would wait forever. So it reads ahead while a client takes
//! no replies at all. A client that reads slowly is still slowed down by TCP.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use net::credentials::tls;
use net::resp::RequestDecoder;
use net::transport::Socket;
use net::transport::runtime::Timer;

use super::{Connection, Phase, Queue, READ_BYTES_MIN, ROUNDS_MAX};
use crate::frontends::redis::Node;
use crate::width::u64_of;

/// Size of the shared buffer.
const POOL_BYTES: usize = 64 << 10;
/// Number of bytes of a long request that are received at once.
const READ_BYTES_MAX: usize = 256 << 10;
/// Time without a reply taken after which the node reads ahead.
const STALL: Duration = Duration::from_millis(200);

/// The progress of a client that has too many unread replies.
pub(super) enum Reader {
    Reading,
    /// The client has taken nothing since the timer started.
    Pausing(Timer),
    Stalled,
}

impl Connection {
    /// Receives once, and appends the data to `input`.
    pub(super) fn receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let held = self.input.len();
        let was_handshaking = self.stream.is_handshaking();
        let received = match held {
            0..=READ_BYTES_MIN => self.receive_into_pool(cx),
            _ => self.receive_into_own(cx),
        };
        if was_handshaking && !self.stream.is_handshaking() {
            self.session.use_certificate(self.stream.subject());
            self.decoder.set_authenticated(self.session.is_authenticated());
        }
        match received {
            Poll::Ready(Ok(0)) => self.phase = Phase::Ended,
            Poll::Ready(Ok(count)) => {
                self.drained = false;
                let count = u64_of(count);
                self.server.registry().traffic.own().bytes_in.fetch_add(count, Ordering::Relaxed);
            }
            Poll::Ready(Err(error)) => {
                if was_handshaking && tls::describe_error(&error).is_some() {
                    self.session.note_failed_handshake();
                }
                return Poll::Ready(Err(error));
            }
            Poll::Pending => return Poll::Pending,
        }
        Poll::Ready(Ok(()))
    }

    /// Receives into `ahead` if the client has stopped taking replies. Call this while replies wait for it.
    pub(super) fn read_ahead(&mut self, cx: &mut Context<'_>) {
        if matches!(self.reader, Reader::Reading) {
            self.reader = Reader::Pausing(Timer::new(STALL));
        }
        if let Reader::Pausing(timer) = &mut self.reader {
            if Pin::new(timer).poll(cx).is_pending() {
                return;
            }
            self.reader = Reader::Stalled;
        }
        self.fill_ahead(cx);
    }

    /// Receives into `ahead`. Returns true at the end of the stream.
    pub(super) fn fill_ahead(&mut self, cx: &mut Context<'_>) -> bool {
        let mut pool = self.server.pool.borrow_mut();
        if pool.len() < READ_BYTES_MIN {
            *pool = BytesMut::zeroed(POOL_BYTES);
        }
        for _ in 0..ROUNDS_MAX {
            match self.stream.poll_read(cx, &mut pool[..]) {
                Poll::Pending => break,
                // `receive` finds the end of the stream again, behind these data.
                Poll::Ready(Ok(0)) => return true,
                // Nothing more is executed, but the client reads its replies only when it has sent everything.
                Poll::Ready(Ok(_)) if self.phase == Phase::Closing => {}
                Poll::Ready(Ok(count)) => self.ahead.append(count, |it| it.extend_from_slice(&pool[..count])),
                Poll::Ready(Err(_)) => {
                    self.phase = Phase::Broken;
                    return true;
                }
            }
            cx.waker().wake_by_ref();
        }
        false
    }

    /// Sends as much of the output as the kernel accepts. Returns true if it accepted any.
    pub(super) fn flush(&mut self, cx: &mut Context<'_>) -> bool {
        let before = self.output.len();
        while !self.output.is_empty() && self.phase != Phase::Broken {
            match self.stream.poll_write(cx, self.output.front()) {
                Poll::Ready(Ok(count)) if count > 0 => self.output.advance(count),
                Poll::Ready(_) => self.phase = Phase::Broken,
                Poll::Pending => break,
            }
        }
        let sent = before - self.output.len();
        if sent > 0 {
            self.reader = Reader::Reading;
            self.server.registry().traffic.own().bytes_out.fetch_add(u64_of(sent), Ordering::Relaxed);
        }
        sent > 0
    }

    /// Moves a short rest of the input out of its buffer. A few bytes must not keep a whole buffer in memory.
    pub(super) fn release_input(&mut self) {
        if self.input.len() <= READ_BYTES_MIN && self.input_bytes > READ_BYTES_MIN {
            self.input = BytesMut::from(&self.input[..]);
            self.input_bytes = self.input.len();
        }
    }

    /// Receives into the shared buffer. This is the usual case, because most requests arrive whole. The start
    /// of an incomplete request is copied in front of the new data. Short data are copied out again.
    fn receive_into_pool(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let held = self.input.len();
        let mut pool = self.server.pool.borrow_mut();
        if pool.len() < held + READ_BYTES_MIN {
            *pool = BytesMut::zeroed(POOL_BYTES);
        }
        let received = read(&mut self.ahead, &mut self.stream, cx, &mut pool[held..]);
        if let Poll::Ready(Ok(count)) = received
            && count > 0
        {
            pool[..held].copy_from_slice(&self.input);
            // Commands refer to their buffer, so each short one that waits could keep a whole buffer in memory.
            if held + count < READ_BYTES_MIN {
                self.input = BytesMut::from(&pool[..held + count]);
                self.input_bytes = held + count;
            } else {
                self.input = pool.split_to(held + count);
                self.input_bytes = POOL_BYTES;
            }
        }
        received
    }

    /// Receives a long request into buffers of its own.
    fn receive_into_own(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.input.capacity() == self.input.len() {
            self.input = next_buffer(&mut self.decoder, &mut self.input, self.input_bytes);
            self.input_bytes = self.input.capacity();
        }
        let held = self.input.len();
        self.input.resize(self.input.capacity().min(held + READ_BYTES_MAX), 0);
        let received = read(&mut self.ahead, &mut self.stream, cx, &mut self.input[held..]);
        let count = if let Poll::Ready(Ok(count)) = received { count } else { 0 };
        self.input.truncate(held + count);
        received
    }
}

/// Returns the buffer that follows a full one of `memory_bytes`. Buffers grow with the data that have arrived, whatever length
/// was announced. Only an incomplete argument is copied to the next buffer, which then doubles, so the time is linear.
fn next_buffer(decoder: &mut RequestDecoder, full: &mut BytesMut, memory_bytes: usize) -> BytesMut {
    decoder.take_arguments(full, memory_bytes);
    let held = full.len();
    let least = (held + decoder.memory_bytes()).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
    let mut next = BytesMut::with_capacity(held + decoder.missing_bytes(full).min(held).max(least));
    next.extend_from_slice(full);
    next
}

/// Returns the next data of the client: first those that were read ahead.
fn read(
    ahead: &mut Queue,
    stream: &mut Socket,
    cx: &mut Context<'_>,
    room: &mut [u8],
) -> Poll<io::Result<usize>> {
    if ahead.is_empty() {
        return stream.poll_read(cx, room);
    }
    let count = room.len().min(ahead.front().len());
    room[..count].copy_from_slice(&ahead.front()[..count]);
    ahead.advance(count);
    Poll::Ready(Ok(count))
}

#[cfg(test)]
mod tests {
    use net::resp::DecoderLimits;

    use super::*;

    /// Receives a request of `count` arguments, and returns the bytes that were copied from buffer to buffer.
    fn copied_bytes(count: usize, arg_bytes: usize) -> usize {
        let arg = format!("${arg_bytes}\r\n{}\r\n", "v".repeat(arg_bytes));
        let request = format!("*{count}\r\n{}", arg.repeat(count));
        let (mut decoder, mut input) = (RequestDecoder::new(DecoderLimits::default()), BytesMut::new());
        let (mut rest, mut copied) = (request.as_bytes(), 0);
        loop {
            let memory_bytes = input.len();
            input = next_buffer(&mut decoder, &mut input, memory_bytes);
            copied += input.len();
            let (arrived, later) = rest.split_at(rest.len().min(input.capacity() - input.len()));
            input.extend_from_slice(arrived);
            rest = later;
            if let Some(args) = decoder.decode(&mut input).unwrap() {
                assert!(args.len() == count && args.iter().all(|arg| arg.len() == arg_bytes));
                return copied;
            }
        }
    }

    #[test]
    fn a_long_request_is_copied_at_most_twice() {
        for total_bytes in [4 << 20, 40 << 20] {
            for arg_bytes in [100, 1 << 10, 100 << 10, 1 << 20, total_bytes] {
                let copied = copied_bytes(total_bytes / arg_bytes, arg_bytes);
                assert!(
                    copied <= 2 * total_bytes,
                    "{copied} of {total_bytes} bytes in pieces of {arg_bytes}"
                );
            }
        }
    }
}
