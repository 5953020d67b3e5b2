//! Feeds the node's [`vitals`], with the signal of `/ready`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::driver::State;
use crate::driver::gateway::Gateway;
use crate::frontends::redis::Registry;
use crate::frontends::redis::socket::guide_sentinel_clients;
use crate::frontends::redis::vitals::{self, Observation};

/// Observes the node for as long as it runs, for `PING` and `INFO`. The first core does that for all.
pub(crate) fn follow_readiness(gateway: &Gateway, registry: &Arc<Registry>) {
    if gateway.core() != 0 {
        return;
    }
    let (gateway, registry) = (gateway.clone(), registry.clone());
    glommio::spawn_local(async move {
        let mut expired = 0;
        loop {
            glommio::timer::sleep(vitals::INTERVAL).await;
            let before = std::mem::replace(&mut expired, gateway.expired_keys());
            registry.expired.fetch_add(expired.saturating_sub(before), Ordering::Relaxed);
            registry.vitals.observe(Observation {
                uptime: gateway.uptime(),
                obstacle: crate::frontends::http::obstacle(&gateway),
                is_stopping: gateway.node_state().get() == State::Stopping,
                commands: registry.all_commands(),
                resident_bytes: crate::host::resident_bytes(),
            });
            guide_sentinel_clients(&gateway, &registry);
        }
    })
    .detach();
}
