//! Shutdown of a core: it hands over its leaderships, flushes its state machines, so that the next start has
//! nothing to replay, answers the requests that it has read, and waits for the other cores and for the log writes in flight. Each
//! step has a time limit: the next start completes the rest, as after a crash.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use net::transport::runtime;

use super::Driver;
use super::executor::{until, within};
use crate::core::Event;

/// Time limit for handing over leaderships.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);
/// Time limit for flushing the state machines.
const FLUSH_MAX: Duration = Duration::from_secs(5);
/// Time limit for answering the requests that were read.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Time limit for the log writes in flight.
const REST_MAX: Duration = Duration::from_secs(1);
/// Pause between two checks.
const LOOK: Duration = Duration::from_millis(5);

impl Driver {
    /// Starts the shutdown.
    pub(super) fn stop(self: &Rc<Self>) {
        let this = self.clone();
        runtime::spawn(async move {
            // `/ready` already reports the shutdown. Load balancers need time to notice.
            runtime::sleep(Duration::from_millis(this.config.node.drain_ms)).await;
            this.inbox.push(Event::Shutdown);
            runtime::sleep(HAND_OVER_MAX).await;
            this.finish().await;
        })
        .detach();
    }

    /// Continues the shutdown when this core leads no more groups, or no other node takes over.
    pub(super) async fn finish(self: Rc<Self>) {
        if self.finishing.replace(true) {
            return;
        }
        if within(FLUSH_MAX, self.store.flush().recv_async()).await.is_none() {
            tracing::warn!(
                core = self.mesh.core,
                "flushing takes too long and was stopped; the next start replays the log"
            );
        }
        until(ANSWER_MAX, LOOK, || self.clients.close_idle() == 0 && !self.calls.are_under_way()).await;
        // The other cores may still forward requests to this one.
        let drained = &self.mesh.node.drained_cores;
        drained.fetch_add(1, Ordering::SeqCst);
        let others_max = HAND_OVER_MAX + FLUSH_MAX + ANSWER_MAX;
        until(others_max, LOOK, || drained.load(Ordering::SeqCst) >= self.mesh.cores()).await;
        // Let the last answers leave.
        runtime::sleep(LOOK).await;
        until(REST_MAX, LOOK, || !self.disk.is_writing()).await;
        self.stopped.set(true);
        self.inbox.tick();
    }
}
