//! Unidentified connections: at the peer port those without a hello, at the HTTP port those beyond
//! the limit.
//!
//! If there are too many, the oldest one is closed. A node sends its hello as soon as it is connected, and a
//! supervisor its request, so a connection that waits belongs to neither. Therefore these always get in,
//! however many other connections there are. Refusals are logged at intervals.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use net::protocol::ErrorReport;

use super::executor::within;
use super::transfers::{Slot, Slots};
use crate::lock;

/// Time between two log messages about the same refusal.
const SAME_PAUSE: Duration = Duration::from_secs(60);
/// Time between two log messages about any refusal: there may be many, each with another text.
const ANY_PAUSE: Duration = Duration::from_secs(2);

/// Number of attempts to connect to one node that the cores make together, and the longest wait for one of them. A stalled core
/// must not keep the others from connecting.
const ATTEMPTS_MAX: u32 = 4;
const ATTEMPT_WAIT_MAX: Duration = Duration::from_secs(5);

/// This node's attempts to connect, by the other node. Its first core makes all handshakes. If all cores of a cluster dialled at
/// once, most attempts would time out there, and begin again.
#[derive(Default)]
pub(super) struct Attempts(Mutex<BTreeMap<u64, Slots>>);

impl Attempts {
    /// Waits until another attempt may begin. Keep the result until its end.
    pub async fn begin(&self, node: u64) -> Option<Slot> {
        let slots = lock(&self.0).entry(node).or_insert_with(|| Slots::new(ATTEMPTS_MAX)).clone();
        within(ATTEMPT_WAIT_MAX, slots.take()).await
    }
}

/// The last refusal that was logged, and its time.
#[derive(Default)]
pub struct Refusals(RefCell<Option<(String, Instant)>>);

impl Refusals {
    /// Logs a refused connection. Repeated refusals are logged at intervals only, because refused peers try
    /// again.
    pub fn log(&self, refusal: &ErrorReport) {
        let mut last = self.0.borrow_mut();
        let text = refusal.to_string();
        let pause = |before: &String| if *before == text { SAME_PAUSE } else { ANY_PAUSE };
        if last.as_ref().is_some_and(|(before, at)| at.elapsed() < pause(before)) {
            tracing::debug!(error = text, "refused a connection to the peer port");
            return;
        }
        tracing::warn!(error = text, "refused a connection to the peer port");
        *last = Some((text, Instant::now()));
    }
}

/// The waiting connections, oldest first, and the limit on their number.
pub struct PendingConnections {
    /// Dropping a sender closes its connection.
    waiting: RefCell<VecDeque<flume::Sender<()>>>,
    max: usize,
}

impl PendingConnections {
    pub fn new(max: usize) -> PendingConnections {
        PendingConnections { waiting: RefCell::default(), max }
    }

    /// Waits for the hello of a connection; returns `None` if the connection had to make room for others.
    pub async fn hear<T>(&self, hello: impl Future<Output = T>) -> Option<T> {
        let place = self.enter();
        let lost = async {
            let _ = place.recv_async().await;
            None
        };
        futures_lite::future::or(async { Some(hello.await) }, lost).await
    }

    /// Adds a connection, and closes the one that has waited longest if there are too many.
    fn enter(&self) -> flume::Receiver<()> {
        let (sender, place) = flume::bounded(0);
        let mut waiting = self.waiting.borrow_mut();
        waiting.retain(|other| !other.is_disconnected());
        waiting.push_back(sender);
        if waiting.len() > self.max {
            waiting.pop_front();
        }
        place
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    #[test]
    fn the_oldest_makes_room() {
        let pending = PendingConnections::new(8);
        let mut cx = Context::from_waker(Waker::noop());
        let mut first = pin!(pending.hear(std::future::pending::<()>()));
        assert!(first.as_mut().poll(&mut cx).is_pending());
        let mut others: Vec<_> =
            (0..8).map(|_| Box::pin(pending.hear(std::future::pending::<()>()))).collect();
        assert!(others.iter_mut().all(|other| other.as_mut().poll(&mut cx).is_pending()));
        assert_eq!(first.poll(&mut cx), Poll::Ready(None));
        assert!(others.iter_mut().all(|other| other.as_mut().poll(&mut cx).is_pending()));
        let mut node = pin!(pending.hear(std::future::ready(7)));
        assert_eq!(node.as_mut().poll(&mut cx), Poll::Ready(Some(7)), "a prompt hello is accepted");
    }
}
