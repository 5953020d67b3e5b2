//! Receiving data, either into a buffer that all connections of a core share, or into one that grows with a
//! long request.

use std::io;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use bytes::BytesMut;
use net::credentials::tls;
use net::resp::Value;

use super::{Connection, Entry, Phase, READ_BYTES_MIN, Work};
use crate::frontends::redis::Node;
use crate::frontends::redis::socket::UNFINISHED_BYTES_MAX;
use crate::width::u64_of;

/// Size of the shared buffer.
const POOL_BYTES: usize = 64 << 10;
/// Number of bytes of a long request that are received at once.
const READ_BYTES_MAX: usize = 1 << 20;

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
                self.server.registry().bytes_in.fetch_add(count, Ordering::Relaxed);
            }
            Poll::Ready(Err(error)) => {
                if was_handshaking && tls::describe_error(&error).is_some() {
                    self.session.note_failed_handshake();
                }
                return Poll::Ready(Err(error));
            }
            Poll::Pending => {
                if self.pooled {
                    // A few bytes must not keep a whole buffer in memory.
                    self.input = BytesMut::from(&self.input[..]);
                    self.pooled = false;
                }
                self.count_unfinished();
                return Poll::Pending;
            }
        }
        self.count_unfinished();
        Poll::Ready(Ok(()))
    }

    /// Receives into the shared buffer. This is the usual case, because most requests arrive whole. The start
    /// of an incomplete request is copied in front of the new data.
    fn receive_into_pool(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let held = self.input.len();
        let mut pool = self.server.pool.borrow_mut();
        if pool.len() < held + READ_BYTES_MIN {
            *pool = BytesMut::zeroed(POOL_BYTES);
        }
        let received = self.stream.poll_read(cx, &mut pool[held..]);
        if let Poll::Ready(Ok(count)) = received
            && count > 0
        {
            pool[..held].copy_from_slice(&self.input);
            self.input = pool.split_to(held + count);
            self.pooled = true;
        }
        received
    }

    /// Receives a long request into a buffer of its own, which doubles with the data that have arrived,
    /// whatever length was announced.
    fn receive_into_own(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let held = self.input.len();
        let missing = self.decoder.missing_bytes(&self.input).max(READ_BYTES_MIN);
        let more = held.min(READ_BYTES_MAX).min(missing);
        if self.pooled || self.input.capacity() < held + more {
            let mut own = BytesMut::with_capacity(held + more.max(held.min(missing)));
            own.extend_from_slice(&self.input);
            self.input = own;
            self.pooled = false;
        }
        self.input.resize(held + more, 0);
        let received = self.stream.poll_read(cx, &mut self.input[held..]);
        let count = if let Poll::Ready(Ok(count)) = received { count } else { 0 };
        self.input.truncate(held + count);
        received
    }

    /// Updates this connection's share of the bytes of incomplete requests. Closes the connection if the
    /// limit is exceeded.
    fn count_unfinished(&mut self) {
        // Clients that have not logged in have limits of their own, and must not use up the shared limit.
        let counts = self.input.len() > READ_BYTES_MIN && self.session.is_authenticated();
        let now = if counts { self.input.capacity() } else { 0 };
        let all = &self.server.unfinished_bytes;
        all.set(all.get() - self.counted_bytes + now);
        let more = now > self.counted_bytes;
        self.counted_bytes = now;
        if more && all.get() > UNFINISHED_BYTES_MAX && self.phase == Phase::Open {
            self.phase = Phase::Closing;
            let error = Value::error("ERR Protocol error: too many unfinished requests on this server");
            let version = self.session.version();
            let work = Work::Reply(error);
            self.under_way.push_back(Entry { work, touches: Vec::new(), silent: false, version, bytes: 0 });
            self.input = BytesMut::new();
        }
    }
}
