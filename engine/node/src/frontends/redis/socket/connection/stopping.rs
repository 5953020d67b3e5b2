//! Ends a connection after a command has [failed](crate::pipeline::stops_pipeline) in a way that a single Redis does not have.
//!
//! The client has sent its later commands in the belief that this one comes first. So they are refused, and the connection is
//! closed: as when Redis crashes, only a prefix takes effect. If no later command has arrived, the client sees the error before
//! it sends the next one, and the connection goes on.
//!
//! Every command of a pipeline must get its refusal before the end. Libraries such as go-redis send the whole pipeline again if
//! a reply is missing, also its executed prefix. So the node reads on until the client pauses. It keeps the replies until then,
//! so that a client does not send its retry into the closing connection.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use net::resp::Value;
use net::transport::runtime::Timer;

use super::{Action, Connection, Decided, Phase};
use crate::frontends::redis::socket::answers::NOT_EXECUTED;

/// A client has paused if it sends fewer bytes in this time. One that shares its connection among threads never stops.
const PERIOD: Duration = Duration::from_millis(50);
const PAUSE_BYTES_MAX: usize = 8 << 10;
/// Limit on the periods until the end, without those in which the node waits for the client to read.
const PERIODS_MAX: u32 = 40;

/// The time between a failure and the end of its connection.
pub(super) struct Stopping {
    period: Timer,
    periods: u32,
    /// Size of the commands that were refused in this period.
    refused_bytes: usize,
}

impl Connection {
    /// True if no further command may take effect.
    #[inline]
    pub(super) fn is_stopped(&self) -> bool {
        self.stopping.is_some() || self.lane.pipeline.is_stopped()
    }

    /// Returns the refusal of a command with so many bytes.
    #[cold]
    pub(super) fn refuse(&mut self, bytes: usize, silent: bool) -> Decided {
        self.stopping.iter_mut().for_each(|stopping| stopping.refused_bytes += bytes);
        let action = Action::Reply(Value::error(NOT_EXECUTED));
        Decided { action, silent, version: self.session.version(), bytes }
    }

    /// Handles a failure before its reply is sent. `is_followed`: the client has not waited for that reply.
    #[cold]
    pub(super) fn on_failure(&mut self, cx: &mut Context<'_>, is_followed: bool) {
        if self.stopping.is_some() {
            return;
        }
        let has_more = |it: &Self| it.waiting.is_some() || !it.input.is_empty() || !it.ahead.is_empty();
        if !has_more(self) && self.phase == Phase::Open {
            self.fill_ahead(cx);
        }
        if !is_followed && !has_more(self) {
            return self.lane.pipeline.resume();
        }
        self.stopping = Some(Box::new(Stopping { period: Timer::new(PERIOD), periods: 0, refused_bytes: 0 }));
        self.affinity.is_leaving = false;
        cx.waker().wake_by_ref();
    }

    /// Closes a stopping connection when its client pauses. Returns true while its replies must wait for that.
    #[cold]
    pub(super) fn poll_stopping(&mut self, cx: &mut Context<'_>) -> bool {
        let has_room = self.output_room() > 0;
        let Some(stopping) = self.stopping.as_mut().filter(|_| self.phase == Phase::Open) else {
            return false;
        };
        while Pin::new(&mut stopping.period).poll(cx).is_ready() {
            let has_paused = std::mem::take(&mut stopping.refused_bytes) < PAUSE_BYTES_MAX
                && self.input.is_empty()
                && self.ahead.is_empty();
            stopping.periods += u32::from(has_room);
            if has_room && (has_paused || stopping.periods >= PERIODS_MAX) {
                (self.phase, self.waiting) = (Phase::Closing, None);
                self.has_quit = self.session.is_authenticated();
                return false;
            }
            stopping.period = Timer::new(PERIOD);
        }
        has_room
    }
}
