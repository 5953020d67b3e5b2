//! Follows the changes of all shards while clients of this node track keys. The first core does that for all.
//!
//! A poll may wait at a leader that is gone, while its successor takes writes. So the watch ends as soon as the node sees another
//! leader, or loses one. Until the next watch has begun, the clients are told again and again to empty their caches.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use net::keys::Database;
use net::keys::changes::{Event, Filter};
use net::keys::watch::Start;
use net::resp::Value;
use net::transport::keys::Watcher;

use crate::driver::executor::{until, within};
use crate::driver::gateway::Gateway;
use crate::frontends::redis::Registry;
use crate::frontends::redis::tracking::{Notice, Table};
use crate::machine::changes::ALL_CHANGES;
use crate::machine::command::StoredKey;

/// Time between two looks at the leaders and the clients.
const TICK: Duration = Duration::from_millis(100);
/// Time for which the watch goes on without clients, so that short connections do not each wait for a new one.
const LINGER: Duration = Duration::from_secs(10);
/// Time for which `CLIENT TRACKING ON` waits for the watch.
const START_MAX: Duration = Duration::from_secs(2);

/// Runs until the node has had no such client for a while.
pub(super) async fn follow(gateway: Gateway, registry: Arc<Registry>) {
    let table = &registry.tracking;
    while table.tell_all(None) {
        let leaders = leaders(&gateway);
        let filter = Filter { key: ALL_CHANGES.into(), has_notifications: true, ..Filter::default() };
        let started =
            async { Watcher::start(gateway.clone(), Database::default(), filter, &Start::Now).await.ok() };
        let blind = async {
            loop {
                glommio::timer::sleep(TICK).await;
                if !table.tell_all(Some(&Notice::Blind)) || self::leaders(&gateway) != leaders {
                    return None;
                }
            }
        };
        let watcher = started.or(blind).await;
        table.tell_all(Some(&Notice::Blind));
        let Some(watcher) = watcher else {
            glommio::timer::sleep(TICK).await;
            continue;
        };
        table.is_following.store(true, Ordering::SeqCst);
        pass_changes(&gateway, table, watcher, &leaders).await;
        table.is_following.store(false, Ordering::SeqCst);
        table.tell_all(Some(&Notice::Lost));
    }
}

/// Returns the leader of each shard, unless it is out of reach.
fn leaders(gateway: &Gateway) -> Vec<Option<u64>> {
    let is_heard = |node: &u64| *node == gateway.config().node.id || gateway.is_alive(*node);
    gateway.shards().into_iter().map(|(shard, _)| gateway.leader_of(shard).filter(is_heard)).collect()
}

/// Returns when a change may be missing or late.
async fn pass_changes(
    gateway: &Gateway,
    table: &Table,
    mut watcher: Watcher<Gateway>,
    known: &[Option<u64>],
) {
    let (mut looked, mut used) = (Instant::now(), Instant::now());
    loop {
        if let Some(Err(_)) = within(TICK, watcher.step()).await {
            return;
        }
        while let Some(event) = watcher.watch.next_event() {
            let Event::Put(item) = event else { return };
            if let Ok(key) = StoredKey::parse(&item.key) {
                // The code of the notification may be followed by the lead of the version over the index.
                let lead =
                    item.value.as_ref().and_then(|it| it.last_chunk()).copied().map_or(0, u64::from_le_bytes);
                table.on_change(key.space(), key.user_key(), item.version.saturating_sub(lead));
            }
            glommio::executor().yield_if_needed().await;
        }
        if looked.elapsed() >= TICK {
            looked = Instant::now();
            used = if table.tell_all(None) { looked } else { used };
            if used.elapsed() > LINGER || leaders(gateway) != known {
                return;
            }
        }
    }
}

/// Returns the reply to a client's first `CLIENT TRACKING ON`, once the node follows the changes.
pub(super) async fn await_watch(registry: &Registry) -> Value {
    until(START_MAX, Duration::from_millis(5), || registry.tracking.is_following.load(Ordering::SeqCst))
        .await;
    Value::OK
}
