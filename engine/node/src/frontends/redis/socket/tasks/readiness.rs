//! Feeds the node's [`vitals`], with the signal of `/ready`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use net::transport::runtime;

use crate::cluster::settings::IDLE_TIMEOUT;
use crate::driver::State;
use crate::driver::gateway::Gateway;
use crate::frontends::redis::Registry;
use crate::frontends::redis::socket::{guide_sentinel_clients, wall_us};
use crate::frontends::redis::vitals::{self, Observation};
use crate::frontends::redis::wrong_port::{CROSS_SLOT_REMEDY, CrossSlots};

/// Observes the node and its clients for as long as it runs. The first core does that for all.
pub(crate) fn follow_readiness(gateway: &Gateway, registry: &Arc<Registry>) {
    if gateway.core() != 0 {
        return;
    }
    let (for_tracking, shared) = (gateway.clone(), registry.clone());
    runtime::spawn(async move {
        loop {
            shared.tracking.demand.rung().await;
            super::invalidations::follow(for_tracking.clone(), shared.clone()).await;
        }
    })
    .detach();
    let (gateway, registry) = (gateway.clone(), registry.clone());
    runtime::spawn(async move {
        let (mut expired, mut cross_slots) = (0, CrossSlots::default());
        for round in 0_u64.. {
            runtime::sleep(vitals::INTERVAL).await;
            if round % 4 == 0 {
                registry.vitals.observe_traffic(gateway.uptime(), registry.all_bytes());
                note_cross_slots(&gateway, &registry, &mut cross_slots);
                if let Some(timeout) = gateway.setting(&IDLE_TIMEOUT) {
                    registry.tell_idle((wall_us() / 1000).saturating_sub(timeout / 1_000_000));
                }
            }
            let led = gateway.shards().into_iter().filter(|(shard, _)| gateway.is_local(*shard));
            registry.leaderships.observe(wall_us(), led.map(|(_, slots)| slots));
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
            if gateway.turns_clients_away() {
                // Each connection finds the end of its input, and still answers the commands that it has started.
                // SAFETY: shutdown(2) accesses no memory. The registry lists a connection only while its descriptor is open.
                registry.each(|fd| _ = unsafe { libc::shutdown(fd, libc::SHUT_RD) });
            }
        }
    })
    .detach();
}

fn note_cross_slots(gateway: &Gateway, registry: &Registry, cross_slots: &mut CrossSlots) {
    let total = registry.errors().iter().find(|(word, _)| word == "CROSSSLOT").map_or(0, |(_, count)| *count);
    let (errors, logs) = cross_slots.observe(total, gateway.uptime());
    gateway.node_state().cross_slot_errors.store(errors, Ordering::Relaxed);
    if logs {
        tracing::warn!(errors, "Redis commands keep failing with CROSSSLOT; {CROSS_SLOT_REMEDY}");
    }
}
