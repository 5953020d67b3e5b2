//! Shards are split while clients work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::map::{ClusterMap, ShardInfo};
use net::protocol::ClusterOp;
use net::slot::slot_of;

use crate::harness::{
    Cluster, Load, LoadConfig, Settings, is_soak, time_limit, until, wait_for_quiet_disk, with_client,
};

/// Time within which a split is complete.
const SOON: Duration = Duration::from_secs(30);
/// Longest time for which parent or child may accept no writes.
const OUTAGE_MAX: Duration = Duration::from_secs(1);

/// Requests a split in the middle until it is accepted. Returns the id of the child.
fn ask_for_split(cluster: &Cluster, shard: u32) -> u32 {
    let endpoints = cluster.endpoints();
    until("the cut to be begun", SOON, || {
        with_client(endpoints.clone(), async move |client| {
            let map = client.cluster_map();
            let next = u32::try_from(map.shards.len()).expect("few shards");
            if let Some(split) = info(&map, shard)?.plan.split {
                return Ok(split.into);
            }
            let asked = client.cluster(ClusterOp::Split { shard, at: None, dry_run: false }).await;
            asked.map(|_| next).map_err(|error| error.to_string())
        })
    })
}

fn info(map: &ClusterMap, shard: u32) -> Result<&ShardInfo, String> {
    map.shard(shard).ok_or_else(|| format!("shard {shard} is not in the map of epoch {}", map.epoch))
}

/// Waits until the map of a running node contains parent and child, and returns this map.
fn wait_until_split(cluster: &Cluster, shard: u32, into: u32) -> ClusterMap {
    let endpoints = cluster.endpoints();
    until("the map to have both halves", SOON, || {
        with_client(endpoints.clone(), async move |client| {
            let map = client.cluster_map();
            let (lower, upper) = (info(&map, shard)?.clone(), info(&map, into)?.clone());
            let (lower, upper) = (lower.slots.expect("it has slots"), upper.slots.expect("it has slots"));
            assert_eq!(lower.last + 1, upper.first, "nothing between the halves, and nothing in both");
            Ok(map)
        })
    })
}

/// Writes one key continuously and measures the longest outage.
struct Probe {
    stop: Arc<AtomicBool>,
    client: JoinHandle<Duration>,
}

impl Probe {
    fn start(endpoints: Vec<String>, key: Bytes) -> Probe {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let client = std::thread::spawn(move || {
            with_client(endpoints, async move |client| {
                let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
                while !stopped.load(Ordering::Relaxed) {
                    client.put(key.clone(), "probe").await.expect("a write that is tried again long enough");
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                    glommio::timer::sleep(Duration::from_millis(5)).await;
                }
                longest.max(last.elapsed())
            })
        });
        Probe { stop, client }
    }

    fn finish(self) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        self.client.join().expect("a probe ends without a panic")
    }
}

/// Returns a key whose slot satisfies `wanted`.
fn key_with(wanted: impl Fn(u16) -> bool) -> Bytes {
    let key = (0..).map(|number| format!("probe-{number}")).find(|key| wanted(slot_of(key.as_bytes())));
    key.expect("every slot has keys").into()
}

/// Checks that all acknowledged writes are there and that the history is linearizable.
fn check(cluster: &Cluster, load: Load) {
    load.wait_until_writes_flow(load.now(), SOON);
    let result = load.finish();
    println!("{} operations, {} single writes", result.history.count(|_| true), result.written.len());
    result.check(cluster.endpoints());
}

#[test]
fn both_halves_serve_and_nothing_is_lost() {
    if is_soak() {
        // A split syncs some dozen times, one after the other.
        wait_for_quiet_disk();
    }
    // The new shards are placed on both cores.
    let cluster = Cluster::start(Settings { shards: 2, cores: 2, ..Settings::default() });
    let load = Load::start(cluster.endpoints(), LoadConfig { seed: 5, ..LoadConfig::default() });
    load.wait_for_operations(1_000, SOON);
    let (mut shard, mut count) = (1, 3);
    // The map is kept from split to split: a core that is asked later may not know the child yet.
    let mut map = cluster.map();
    for _ in 0..3 {
        let slots = map.shard(shard).and_then(|info| info.slots).expect("a user shard");
        let middle = slots.first + (slots.last - slots.first) / 2 + 1;
        let probes: [Probe; 2] = [
            key_with(|slot| slot >= slots.first && slot < middle),
            key_with(|slot| slot >= middle && slot <= slots.last),
        ]
        .map(|key| Probe::start(cluster.endpoints(), key));
        load.wait_for_operations(200, SOON);
        let begun = Instant::now();
        let into = ask_for_split(&cluster, shard);
        assert_eq!(into, count);
        map = wait_until_split(&cluster, shard, into);
        let took = begun.elapsed();
        load.wait_for_operations(500, SOON);
        let outages = probes.map(Probe::finish);
        println!("shard {shard} cut into {into} in {took:?}; its halves took no write for {outages:?}");
        assert!(outages.iter().all(|outage| *outage <= time_limit(OUTAGE_MAX)), "{outages:?}");
        // Split the child next, whose log did not start at the first entry.
        (shard, count) = (into, count + 1);
    }
    check(&cluster, load);
}
