//! Follows the changes of all shards while clients of this node track keys. The first core does that for all.
//!
//! A poll may wait at a leader that is gone, while its successor takes writes. So the node polls again as soon as it sees another
//! leader, or loses one. If it cannot catch up in time, the watch ends. Until the next one has begun, the node drops all tracked keys
//! again and again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_lite::FutureExt;
use net::keys::changes::{Changes, Event, Filter};
use net::keys::watch::Start;
use net::keys::{Database, Item};
use net::map::SlotRange;
use net::resp::Value;
use net::transport::keys::Watcher;
use net::transport::runtime;

use crate::driver::executor::{together, within};
use crate::driver::gateway::Gateway;
use crate::driver::messages::progress::{Marks, mark_of, probe};
use crate::frontends::redis::Registry;
use crate::frontends::redis::tracking::{Change, Notice, START_MAX, Table};
use crate::machine::changes::ALL_CHANGES;
use crate::machine::command::StoredKey;
use crate::machine::redis;

/// Time between two looks at the leaders and the clients.
const TICK: Duration = Duration::from_millis(100);
/// Time limit for catching up after a leader has changed. Caches may be stale meanwhile.
const RESUME_MAX: Duration = Duration::from_millis(500);
/// Time for which the watch goes on without clients, so that short connections do not each wait for a new one.
const LINGER: Duration = Duration::from_secs(10);

/// The reason why a watch stops.
enum Stop {
    /// A shard has another leader.
    Moved,
    /// A shard was flushed, or no longer has some changes.
    Gap,
    /// Changes may be late, or no client needs them.
    Ended,
}

/// Runs until the node has had no such client for a while.
pub(super) async fn follow(gateway: Gateway, registry: Arc<Registry>) {
    let table = &registry.tracking;
    while table.has_clients() {
        let leaders = leaders(&gateway);
        let blind = async {
            loop {
                runtime::sleep(TICK).await;
                table.drop_keys(None, &Notice::Lost);
                if !table.has_clients() || self::leaders(&gateway) != leaders {
                    return None;
                }
            }
        };
        match start(&gateway, &Start::Now).or(blind).await {
            Some(watcher) => {
                table.drop_keys(None, &Notice::Lost);
                table.begin(watcher.watch.marks());
                keep_up(&gateway, table, watcher, leaders).await;
                table.progress.set([]);
            }
            None => runtime::sleep(TICK).await,
        }
        table.drop_keys(None, &Notice::Lost);
    }
}

fn all_changes() -> Filter {
    Filter { key: ALL_CHANGES.into(), has_notifications: true, ..Filter::default() }
}

async fn start(gateway: &Gateway, start: &Start) -> Option<Watcher<Gateway>> {
    Watcher::start(gateway.clone(), Database::default(), all_changes(), start).await.ok()
}

/// Returns the leader of each shard, unless it is out of reach.
fn leaders(gateway: &Gateway) -> Vec<Option<u64>> {
    let is_heard = |node: &u64| *node == gateway.config().node.id || gateway.is_alive(*node);
    gateway.shards().into_iter().map(|(shard, _)| gateway.leader_of(shard).filter(is_heard)).collect()
}

/// Returns when a change may be missing or late.
async fn keep_up(
    gateway: &Gateway,
    table: &Table,
    mut watcher: Watcher<Gateway>,
    mut known: Vec<Option<u64>>,
) {
    let (mut used, mut has_moved) = (Instant::now(), false);
    loop {
        table.progress.set(watcher.watch.marks());
        let observe = async {
            if has_moved && !catch_up(gateway, table, RESUME_MAX, |_| true).await {
                return Stop::Ended;
            }
            while used.elapsed() < LINGER {
                runtime::sleep(TICK).await;
                used = if table.has_clients() { Instant::now() } else { used };
                let now = leaders(gateway);
                if now != known {
                    known = now;
                    return Stop::Moved;
                }
            }
            Stop::Ended
        };
        let stop = observe.or(pass_changes(table, &mut watcher)).await;
        has_moved = matches!(stop, Stop::Moved);
        let next = match stop {
            Stop::Moved => start(gateway, &Start::After(watcher.watch.position())).await,
            Stop::Gap => within(START_MAX, pass_flush(gateway, table)).await.flatten(),
            Stop::Ended => None,
        };
        let Some(next) = next else { return };
        watcher = next;
    }
}

async fn pass_changes(table: &Table, watcher: &mut Watcher<Gateway>) -> Stop {
    while watcher.step().await.is_ok() {
        // An answer ends at a split, so these are the slots of its shard at each of its changes.
        let marks = table.progress.marks();
        while let Some(event) = watcher.watch.next_event() {
            let Event::Put(item) = event else { return Stop::Gap };
            pass_change(table, &marks, &item);
            runtime::yield_if_needed().await;
        }
        table.progress.set(watcher.watch.marks());
    }
    Stop::Ended
}

fn pass_change(table: &Table, marks: &Marks, item: &Item) {
    let (Ok(stored), Some([code, lead @ ..])) = (StoredKey::parse(&item.key), item.value.as_deref()) else {
        return;
    };
    // The code of the notification may be followed by the lead of the version over the index.
    let index = item.version.saturating_sub(lead.try_into().map_or(0, u64::from_le_bytes));
    // A write may remove the expired values of other keys.
    let is_expiry =
        matches!(redis::Event::of_code(*code), Some(redis::Event::Expired | redis::Event::Hexpired));
    let (key, slot) = (Bytes::copy_from_slice(stored.user_key()), stored.owner_slot());
    let entry = mark_of(marks, slot).filter(|_| !is_expiry).map(|(slots, _)| (index, slots));
    table.on_change(stored.space(), &Change { key, namespace: stored.namespace(), slot, entry });
}

/// Returns the next watch if a flush has caused the gap. A poll for no class of notifications passes flushes, but no other gap.
async fn pass_flush(gateway: &Gateway, table: &Table) -> Option<Watcher<Gateway>> {
    let watcher = start(gateway, &Start::Now).await?;
    let probes = table.progress.marks().into_iter().map(|(slots, mark)| {
        let (gateway, nothing) = (gateway.clone(), Filter { has_notifications: true, ..Filter::default() });
        async move { probe(&gateway, &nothing, slots.first, Some(mark)).await }
    });
    together(probes).await.iter().all(|found| matches!(found, Some(Changes::Found { .. }))).then(|| {
        table.drop_keys(None, &Notice::Flushed);
        watcher
    })
}

/// Waits until the changes that the `wanted` shards have committed by now are notices. Returns false if that fails within `limit`.
pub(crate) async fn catch_up(
    gateway: &Gateway,
    table: &Table,
    limit: Duration,
    wanted: impl Fn(SlotRange) -> bool,
) -> bool {
    within(limit, table.progress.catch_up(gateway, &all_changes(), wanted)).await == Some(true)
}

/// Returns the reply to `CLIENT TRACKING`, once the node follows the changes.
pub(super) async fn await_watch(registry: &Registry, reply: Value) -> Value {
    registry.tracking.expect_client();
    within(START_MAX, registry.tracking.progress.until(|marks| !marks.is_empty())).await;
    reply
}
