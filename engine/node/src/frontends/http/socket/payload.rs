//! Bodies of requests and answers. The memory for long ones is limited for all connections of a core together, so
//! that clients get status 503 before the limit of the node closes connections. Announced data that have not arrived
//! use no memory.

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_lite::StreamExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use net::transport::runtime;

use super::events::Events;
use super::memory::Memory;
use crate::driver::executor::within;
use crate::frontends::http::reply::Problem;
use crate::width::{u64_of, usize_of};

/// Time limit for a request body, counted from the end of the head.
const BODY_MAX: Duration = Duration::from_secs(60);
/// Bytes of an answer given to hyper at a time, because hyper copies them.
const PIECE_BYTES: usize = 64 << 10;
/// Bodies up to this size are never refused, so that slow clients cannot lock out the others.
const SHORT_BYTES_MAX: usize = 64 << 10;

/// A reservation of memory, released when it is dropped.
pub(super) struct Held {
    bytes: usize,
    all: Rc<Cell<usize>>,
}

impl Held {
    pub fn nothing(all: &Rc<Cell<usize>>) -> Held {
        Held { bytes: 0, all: all.clone() }
    }

    /// Reserves `bytes`, if they are within the limit.
    pub fn all(all: &Rc<Cell<usize>>, bytes: usize, limit: usize) -> Option<Held> {
        let mut held = Held::nothing(all);
        held.grow(bytes, limit).then_some(held)
    }

    /// Reserves more bytes. Returns false if that would exceed the limit.
    fn grow(&mut self, bytes: usize, limit: usize) -> bool {
        let total = self.all.get() + bytes;
        // A single reservation always succeeds: limits on values are checked elsewhere.
        if total > limit && self.all.get() > self.bytes && self.bytes + bytes > SHORT_BYTES_MAX {
            return false;
        }
        self.bytes += bytes;
        self.all.set(total);
        true
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.all.set(self.all.get() - self.bytes);
    }
}

/// Reads a body of at most `bytes_max` bytes, as long as all bodies of the core use at most `held_max`.
pub(super) async fn read(
    body: Incoming,
    bytes_max: u64,
    held: &Rc<Cell<usize>>,
    held_max: usize,
) -> Result<(Bytes, Held), Problem> {
    if body.size_hint().lower() > bytes_max {
        return Err(Problem::body_too_long(bytes_max));
    }
    let mut held = Held::nothing(held);
    let Some(read) = within(BODY_MAX, read_pieces(body, bytes_max, &mut held, held_max)).await else {
        let message = format!("the request body did not arrive within {} s", BODY_MAX.as_secs());
        return Err(Problem::new(408, "too_slow", message));
    };
    Ok((read?, held))
}

async fn read_pieces(
    mut body: Incoming,
    bytes_max: u64,
    held: &mut Held,
    held_max: usize,
) -> Result<Bytes, Problem> {
    let limit = usize_of(bytes_max);
    let mut whole = BytesMut::new();
    while let Some(frame) = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let frame =
            frame.map_err(|error| Problem::invalid(format!("cannot read the request body: {error}")))?;
        let Ok(piece) = frame.into_data() else { continue };
        if whole.len() + piece.len() > limit {
            return Err(Problem::body_too_long(bytes_max));
        }
        if !held.grow(piece.len(), held_max) {
            return Err(Problem::busy());
        }
        whole.extend_from_slice(&piece);
    }
    Ok(whole.freeze())
}

/// Discards a body that is not for this node. Returns true if it was read to its end, so that another request
/// may follow. If the client waits for permission to send the body (`Expect: 100-continue`), it does not get
/// it.
pub(super) async fn pass_over(mut body: Incoming, is_expected: bool, bytes_max: u64) -> bool {
    if body.is_end_stream() {
        return true;
    }
    if is_expected || body.size_hint().lower() > bytes_max {
        return false;
    }
    let mut left = bytes_max;
    let whole = async {
        while let Some(frame) = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
        {
            let length = frame.ok().map(|frame| frame.data_ref().map_or(0, Bytes::len));
            let length = length.and_then(|length| u64::try_from(length).ok());
            match length.and_then(|length| left.checked_sub(length)) {
                Some(rest) => left = rest,
                None => return false,
            }
        }
        true
    };
    runtime::within(BODY_MAX, whole).await.unwrap_or(false)
}

/// The body of an answer.
pub(super) struct ReplyBody {
    rest: Bytes,
    /// The pieces after `rest`, for a watch.
    pub events: Option<Events>,
    _held: Held,
    memory: Rc<Memory>,
}

impl ReplyBody {
    pub fn new(rest: Bytes, held: Held, memory: Rc<Memory>) -> ReplyBody {
        memory.replying(rest.len());
        ReplyBody { rest, events: None, _held: held, memory }
    }
}

impl Drop for ReplyBody {
    fn drop(&mut self) {
        self.memory.replying(0);
    }
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.rest.is_empty() {
            let Some(events) = &mut self.events else { return Poll::Ready(None) };
            return events.pieces.poll_next(context).map(|piece| piece.map(|piece| Ok(Frame::data(piece))));
        }
        let length = self.rest.len().min(PIECE_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.events.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        if self.events.is_some() { SizeHint::new() } else { SizeHint::with_exact(u64_of(self.rest.len())) }
    }
}
