//! What the status page shows of a node beyond its status: present figures, the last minutes, and the busiest keys.
//!
//! The first core samples the node's counters at intervals. The node that serves a page asks the others over their client
//! ports, as a node, with a program that no shard executes:
//!
//! ```text
//!   RINGKV.OVERVIEW seconds
//! ```
//!
//! Samples carry their age, not a time of day, so the clocks of nodes and browsers do not matter.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::protocol::{Access, Answer, Op, Program, ReadConsistency};
use net::transport::runtime;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::gateway::Gateway;
use super::hot_keys::HotKey;
use super::{Driver, NodeState, executor};
use crate::access::permission::overview_seconds;
use crate::cluster::backlog::Backlog;
use crate::core::{Durations, Stages};
use crate::host;
use crate::lock;
use crate::machine::directive::Space;
use crate::machine::names::OVERVIEW;
use crate::store::StoreStats;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(2);
/// Seconds for which samples are kept.
pub const HISTORY_S: u32 = 300;
/// Time limit for the answer of another node.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Counters by name. Those of a histogram are its buckets.
type Counts = BTreeMap<String, Vec<u64>>;

/// The samples of a node. All cores share them.
#[derive(Debug, Default)]
pub struct History(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    /// The figures that are no counters, as of the last sample.
    figures: Value,
    /// The time of the last sample, and the counters at that time.
    last: Option<(Instant, Counts)>,
    /// Oldest first, each with its end.
    kept: VecDeque<(Instant, Sample)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// Time since its end, and its length.
    age_ms: u128,
    ms: u128,
    /// The rates of the node's shards at its end.
    reads_per_s: f64,
    writes_per_s: f64,
    /// The growth of the counters, without zeros at the end.
    counts: Counts,
}

/// The overview of one node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Overview {
    pub figures: Value,
    pub history: Vec<Sample>,
    /// Shard, whether the database has one shard, namespace, key, whether that is cut, and requests per second.
    hot_keys: Vec<(u32, bool, u8, Vec<u8>, bool, f64)>,
}

impl Overview {
    /// Returns the busiest keys. Not every user may see them.
    pub fn hot_keys(&self) -> impl Iterator<Item = HotKey> {
        self.hot_keys.iter().cloned().map(
            |(shard, one_shard, namespace, key, is_truncated, requests_per_s)| {
                let space = if one_shard { Space::OneShard } else { Space::Sharded };
                HotKey { shard, space, namespace, key, is_truncated, requests_per_s }
            },
        )
    }
}

impl Samples {
    fn add(&mut self, now: Instant, counts: Counts, (reads_per_s, writes_per_s): (f64, f64)) {
        if let Some((then, before)) = &self.last {
            let growth = |(name, values): (&String, &Vec<u64>)| {
                let earlier =
                    |place: usize| before.get(name).and_then(|it| it.get(place)).copied().unwrap_or(0);
                let grown =
                    values.iter().enumerate().map(|(place, value)| value.saturating_sub(earlier(place)));
                let mut grown: Vec<u64> = grown.collect();
                grown.truncate(grown.iter().rposition(|count| *count > 0)? + 1);
                Some((name.clone(), grown))
            };
            let (ms, counts) = ((now - *then).as_millis(), counts.iter().filter_map(growth).collect());
            self.kept.push_back((now, Sample { age_ms: 0, ms, reads_per_s, writes_per_s, counts }));
        }
        self.last = Some((now, counts));
        self.kept.retain(|(end, _)| (now - *end).as_secs() < u64::from(HISTORY_S));
    }

    fn latest(&self, seconds: u32, now: Instant) -> Vec<Sample> {
        let recent = self.kept.iter().filter(|(end, _)| (now - *end).as_secs() < u64::from(seconds));
        recent.map(|(end, sample)| Sample { age_ms: (now - *end).as_millis(), ..sample.clone() }).collect()
    }
}

impl NodeState {
    /// Returns the overview of this node, with the samples of the last `seconds`.
    fn overview(&self, seconds: u32) -> Overview {
        let sent = |it: HotKey| {
            (it.shard, it.space == Space::OneShard, it.namespace, it.key, it.is_truncated, it.requests_per_s)
        };
        let hot_keys = self.loads.hot_keys().into_iter().map(sent).collect();
        let samples = lock(&self.history.0);
        Overview {
            figures: samples.figures.clone(),
            history: samples.latest(seconds, Instant::now()),
            hot_keys,
        }
    }

    /// Answers another node's question for the overview. Returns `None` for any other program.
    pub(super) fn answer_overview(&self, program: &Program) -> Option<Answer> {
        let json = serde_json::to_vec(&self.overview(overview_seconds(program)?))
            .expect("plain data can be written");
        Some(Answer::Executed { index: 0, replies: Some(json.into()), freshness: None })
    }
}

impl Gateway {
    /// Returns the backlog of this node.
    pub fn backlog(&self) -> Backlog {
        #[derive(Deserialize)]
        struct Status {
            backlog: Backlog,
        }
        serde_json::from_slice::<Status>(&self.status_json()).expect("this node has written it").backlog
    }

    /// Returns the status of another node and its address, or the reason why there is none within `limit`.
    pub async fn status_of(&self, node: u64, limit: Duration) -> Result<(Value, String), String> {
        let (own, linked) = (self.config().node.id, self.node(node).filter(|_| self.is_linked(node)));
        let address = linked.ok_or_else(|| format!("node {own} has no connection to it"))?.binary_addr;
        match executor::within(limit, self.call_node(&address, Op::Status)).await {
            Some(Ok(Answer::Status(json))) => {
                Ok((serde_json::from_slice(&json).map_err(|error| error.to_string())?, address))
            }
            Some(Err(error)) => Err(error.to_string()),
            _ => Err(format!("no status within {} s", limit.as_secs())),
        }
    }

    /// Returns the status of a node, and its overview if that arrives too. The error is the reason why there is no status.
    pub async fn look_at(&self, node: u64, seconds: u32) -> Result<(Value, Option<Overview>), String> {
        if node == self.config().node.id {
            let status = serde_json::from_slice(&self.status_json()).expect("this node has written it");
            return Ok((status, Some(self.node_state().overview(seconds))));
        }
        let (status, address) = self.status_of(node, ANSWER_MAX).await?;
        let program = Program::single(0, 0, vec![Bytes::from(OVERVIEW), seconds.to_string().into()]);
        let op = Op::Execute { program, consistency: Access::Read(ReadConsistency::Stale) };
        let overview = match executor::within(ANSWER_MAX, self.call_node(&address, op)).await {
            Some(Ok(Answer::Executed { replies: Some(json), .. })) => serde_json::from_slice(&json).ok(),
            _ => None,
        };
        Ok((status, overview))
    }
}

impl Driver {
    /// Takes a sample at intervals. It runs on the first core.
    pub(super) async fn keep_history(self: Rc<Self>) {
        let node = &self.mesh.node;
        loop {
            let (counts, figures) = (self.counts(), self.figures());
            let add = |(reads, writes), it: &crate::core::ShardLoad| {
                (reads + it.reads_per_s, writes + it.writes_per_s)
            };
            let rates = node.loads.shards().iter().fold((0.0, 0.0), add);
            lock(&node.history.0).add(Instant::now(), counts, rates);
            lock(&node.history.0).figures = figures;
            runtime::sleep(INTERVAL).await;
        }
    }

    fn counts(&self) -> Counts {
        let (mut counts, cpu) = (Counts::new(), self.mesh.node.loops.cpu());
        let mut add = |name: String, values: &[u64]| {
            let sums = counts.entry(name).or_insert_with(|| vec![0; values.len()]);
            sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value);
        };
        add("cpu_us".to_owned(), &[cpu.user_us + cpu.system_us]);
        add("throttled_us".to_owned(), &[cpu.throttled_us]);
        for (core, it) in &cpu.loops {
            add(format!("loop_cpu_us {core}"), &[it.cpu_us]);
            add("loop_delay".to_owned(), &it.delays.buckets);
        }
        for core in self.core.borrow().statuses() {
            let Stages { replicate, queue, apply, wal } = &*core.stages;
            let stages = [("replicate", replicate), ("queue", queue), ("apply", apply), ("wal", wal)];
            stages
                .into_iter()
                .for_each(|(name, Durations { buckets, .. })| add(format!("stage {name}"), buckets));
        }
        for it in self.mesh.node.meters.totals() {
            add(format!("request {} {}", it.protocol, it.operation), &it.durations.buckets);
            for (reason, count) in it.errors.into_iter().filter(|(_, count)| *count > 0) {
                add(format!("error {} {} {reason}", it.protocol, it.operation), &[count]);
            }
        }
        counts
    }

    fn figures(&self) -> Value {
        let (stores, totals) = (self.store_stats.borrow(), self.mesh.node.meters.totals());
        let sum = |figure: fn(&StoreStats) -> u64| stores.values().map(figure).sum::<u64>();
        let mut errors: BTreeMap<String, u64> = BTreeMap::new();
        for it in &totals {
            for (reason, count) in it.errors.into_iter().filter(|(_, count)| *count > 0) {
                *errors.entry(format!("{} {reason}", it.protocol)).or_default() += count;
            }
        }
        json!({
            "connections": self.mesh.connections(),
            "resident_bytes": host::resident_bytes(),
            // The data and the log may be on two file systems.
            "disk_free_bytes": self.space.data_free_bytes().min(self.space.log_free_bytes()),
            "store_bytes": sum(|it| it.table_bytes + it.blob_bytes),
            "store_background_errors": sum(|it| it.background_errors),
            "store_write_stopped": sum(|it| u64::from(it.write_stopped)),
            "errors": errors,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_have_their_true_length_and_age() {
        let (start, mut samples) = (Instant::now(), Samples::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        let counts = |first, second| Counts::from([("a".to_owned(), vec![first, second, 7])]);
        for (seconds, counts) in [(0, counts(1, 1)), (2, counts(1, 4)), (22, counts(1, 4))] {
            samples.add(at(seconds), counts, (0.0, 0.0));
        }
        let found = |samples: &Samples, seconds, now| -> Vec<_> {
            let latest = samples.latest(seconds, at(now)).into_iter();
            latest.map(|it| (it.age_ms, it.ms, it.counts.get("a").cloned())).collect()
        };
        assert_eq!(found(&samples, 60, 23), [(21_000, 2_000, Some(vec![0, 3])), (1_000, 20_000, None)]);
        assert_eq!(found(&samples, 10, 23).len(), 1);
        samples.add(at(310), counts(1, 4), (0.0, 0.0));
        assert_eq!(found(&samples, u32::MAX, 310).len(), 2, "old samples are dropped");
    }
}
