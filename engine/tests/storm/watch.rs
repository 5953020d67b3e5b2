//! Watchers that mirror a prefix, and clients that take turns with a lock. At the end each mirror must equal the store. No
//! holder of the lock may ever see a higher fencing token than its own.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ringkv::{Bytes, Client, Config, Event, Value};
use tokio::time::{sleep, timeout};

use super::load::spawn;
use super::shared::Shared;
use crate::harness::Cluster;

/// Time that the other clients get to end, and a mirror to follow them.
const SETTLING_MAX: Duration = Duration::from_secs(90);
/// Time without an event after which a mirror counts as complete.
const QUIET: Duration = Duration::from_millis(500);

/// Starts the watchers and the holders.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>) -> Vec<JoinHandle<()>> {
    let highest = Arc::new(Mutex::new(0));
    let start = |(number, prefix): (usize, Option<&'static str>)| {
        let (shared, highest) = (Arc::clone(shared), Arc::clone(&highest));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let config = Config::from(cluster.endpoints().join(",").as_str());
        let client = runtime.block_on(Client::connect(config)).expect("an endpoint answers");
        spawn(&format!("watch {number}"), move || match prefix {
            Some(prefix) => runtime.block_on(mirror(&shared, &client, prefix)),
            None => runtime.block_on(take_turns(&shared, &client, &highest)),
        })
    };
    [Some("register-"), Some("owned-"), None, None].into_iter().enumerate().map(start).collect()
}

async fn mirror(shared: &Shared, client: &Client, prefix: &'static str) {
    let mut watch = loop {
        match client.watch_prefix(prefix).initial().start().await {
            Ok(watch) => break watch,
            Err(error) if !shared.is_running() => {
                return shared.wrong(format!("no watch has begun: {error}"));
            }
            Err(_) => sleep(QUIET).await,
        }
    };
    let (mut keys, mut stopped) = (BTreeMap::<Bytes, Value>::new(), None);
    loop {
        match timeout(QUIET, watch.next()).await {
            Ok(Ok(Event::Put(item))) => {
                shared.succeeded("watch");
                let (key, version) = (item.key, item.version);
                let old = keys.insert(key.clone(), Value { data: item.value.unwrap_or_default(), version });
                if old.is_some_and(|old| old.version > version) {
                    shared.wrong(format!("a watch has reported an older version of {key:?}: {version}"));
                }
            }
            Ok(Ok(Event::Delete(item) | Event::Expired(item))) => drop(keys.remove(&item.key)),
            Ok(Ok(Event::Reset)) => {
                shared.succeeded("watch: reset");
                keys.clear();
            }
            Ok(Ok(_)) => {}
            Ok(Err(_)) => sleep(QUIET).await,
            Err(_) if shared.is_running() => {}
            Err(_) => {
                let Ok(stored) = client.scan_prefix(prefix).try_collect().await else { continue };
                if stored.len() == keys.len() && stored.iter().all(|it| keys.get(&it.key) == Some(&it.value))
                {
                    return shared.succeeded("watch: equal mirror");
                }
            }
        }
        if !shared.is_running() && stopped.get_or_insert_with(Instant::now).elapsed() > SETTLING_MAX {
            return shared
                .wrong(format!("the mirror of {prefix} with {} keys differs from the store", keys.len()));
        }
    }
}

async fn take_turns(shared: &Shared, client: &Client, highest: &Mutex<u64>) {
    while shared.is_running() {
        let taken = timeout(Duration::from_secs(10), client.lock("fenced", Duration::from_secs(2))).await;
        if let Ok(Ok(lock)) = taken {
            shared.succeeded("lock");
            // The first look must raise the token, and the later ones must find it unchanged.
            for look in 0..4 {
                {
                    let (mut highest, token) = (highest.lock().expect("not poisoned"), lock.token());
                    if lock.is_held() && (token < *highest || (token == *highest && look == 0)) {
                        shared.wrong(format!("a lock is held with token {token} after token {highest}"));
                    }
                    *highest = token.max(*highest);
                }
                sleep(Duration::from_millis(200)).await;
            }
            let _ = lock.release().await;
        }
        sleep(Duration::from_millis(50)).await;
    }
}
