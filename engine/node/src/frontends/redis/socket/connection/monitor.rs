//! A connection after `MONITOR`: it sends the commands of its node.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;

use flume::r#async::RecvFut;
use net::resp::{Value, encode};

use super::pubsub::OUTPUT_BYTES_MAX;
use super::{Connection, Phase};
use crate::frontends::redis::Registry;
use crate::frontends::redis::values::value_bytes;

const BEHIND: &str = "ERR MONITOR has missed commands, because they arrive faster than this client reads; use SLOWLOG or \
                      INFO commandstats";

/// A connection's place among the monitors of the node. Dropping it gives the place up.
pub(super) struct Monitor {
    registry: Arc<Registry>,
    id: u64,
    /// The position of the next command to send.
    position: u64,
    bell: flume::Receiver<()>,
    news: RecvFut<'static, ()>,
}

impl Monitor {
    fn new(registry: Arc<Registry>, id: u64) -> Monitor {
        let (position, bell) = registry.monitors.enter(id);
        Monitor { registry, id, position, news: bell.clone().into_recv_async(), bell }
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.registry.monitors.leave(self.id);
    }
}

impl Connection {
    /// Moves the commands of the node to the output. Returns true if more of them may wait for room there.
    pub(super) fn poll_monitor(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.session.is_monitor || self.phase > Phase::Ended {
            self.monitor = None;
            return false;
        }
        let (registry, id, version) = (&self.server.registry, self.session.row.id, self.session.version());
        let monitor = self.monitor.get_or_insert_with(|| Box::new(Monitor::new(registry.clone(), id)));
        while Pin::new(&mut monitor.news).poll(cx).is_ready() {
            monitor.news = monitor.bell.clone().into_recv_async();
        }
        let Some(user) = self.session.caller.user().filter(|user| user.check("monitor").is_ok()) else {
            self.phase = Phase::Broken;
            return false;
        };
        // The reply to `MONITOR` comes first.
        if !self.under_way.is_empty() {
            return false;
        }
        while self.output.len() < OUTPUT_BYTES_MAX
            && let Some(line) = registry.monitors.line(monitor.position, user)
        {
            monitor.position += 1;
            self.output.append(value_bytes(&line), |output| encode(&line, version, output));
        }
        if registry.monitors.has_dropped(monitor.position) {
            self.output.append(BEHIND.len(), |output| encode(&Value::error(BEHIND), version, output));
            (self.phase, self.waiting) = (Phase::Closing, None);
        }
        self.output.len() >= OUTPUT_BYTES_MAX
    }
}
