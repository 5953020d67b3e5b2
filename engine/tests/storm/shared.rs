//! State shared by all clients of a storm: the stop flag, acknowledged writes, errors, and expected data.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use engine_sim::sim::history::{History, Nanos, Record};
use net::map::ClusterMap;
use net::slot::slot_of;
use serde_json::{Value, json};

use super::access::Failure;
use super::collections::Collection;
use super::fault::Fault;
use super::journal::{DAMAGE, Journal, Who, nanos, without_numbers};
use super::reshape::SLOTS_MIN;
use crate::harness::{Lists, is_soak};

/// Time after which registers get new names, so that each history is short enough to be checked during the
/// load.
const GENERATION: Duration = Duration::from_secs(15);
/// Limit on the duration of a client's operation.
const OPERATION_MAX: Duration = Duration::from_secs(15);
/// Shortest time without an answer that is recorded as a gap.
const GAP_MIN: Duration = Duration::from_millis(500);
/// Limit on the different error texts; all others are counted together.
const TEXTS_MAX: usize = 100;

/// A key that was written once and acknowledged.
#[derive(Clone, Debug)]
pub struct Kept {
    /// The key.
    pub key: String,
    /// Number of its value.
    pub token: u64,
    /// Time of the acknowledgement.
    pub at: Nanos,
    /// Protocol of the writer.
    pub by: &'static str,
}

impl fmt::Display for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = Duration::from_nanos(self.at).as_secs_f64();
        write!(f, "{}, acknowledged to {} at {at:.2} s,", self.key, self.by)
    }
}

/// A counter that clients only increment.
#[derive(Default)]
pub struct Counter {
    /// Increments that were acknowledged.
    pub acknowledged: AtomicU64,
    /// Increments that were sent.
    pub attempted: AtomicU64,
}

/// Answers of one shard or node.
#[derive(Default)]
struct Flow {
    last: Nanos,
    /// Long periods without an answer.
    gaps: Vec<(Nanos, Nanos)>,
}

/// Errors of one kind.
#[derive(Default)]
struct Trouble {
    count: u64,
    first: Nanos,
    last: Nanos,
}

/// State shared by all clients.
pub struct Shared {
    /// The timeline.
    pub journal: Arc<Journal>,
    /// Initial cluster map, which assigns keys to shards.
    pub map: ClusterMap,
    /// Keys that must exist.
    pub kept: Mutex<Vec<Kept>>,
    /// Keys of clients that have ended, with their last values.
    pub owned: Mutex<Vec<(String, Option<Bytes>)>>,
    /// Collections of clients that have ended.
    pub collections: Mutex<Vec<Collection>>,
    /// History of the transactions on lists.
    pub lists: Lists,
    /// Counters that clients increment.
    pub counters: Vec<Counter>,
    /// Factor for the pauses of the clients.
    slowdown: u32,
    stop: AtomicBool,
    done: Mutex<BTreeMap<&'static str, u64>>,
    problems: Mutex<BTreeMap<(&'static str, String), Trouble>>,
    flows: BTreeMap<Who, Mutex<Flow>>,
    registers: Mutex<BTreeMap<u64, History>>,
}

impl Shared {
    /// Creates the state before the clients start.
    pub fn new(journal: Arc<Journal>, map: ClusterMap, counters: usize, slowdown: u32) -> Shared {
        let flow = || Mutex::new(Flow { last: journal.now(), gaps: Vec::new() });
        let shards = map.shards.iter().filter(|shard| shard.slots.is_some());
        let shards = shards.map(|shard| Who::Shard(shard.id));
        let nodes = map.nodes.iter().map(|node| Who::Node(node.id));
        let flows = shards.chain(nodes).map(|who| (who, flow())).collect();
        Shared {
            journal,
            map,
            kept: Mutex::default(),
            owned: Mutex::default(),
            collections: Mutex::default(),
            lists: Lists::start(),
            slowdown,
            counters: (0..counters).map(|_| Counter::default()).collect(),
            stop: AtomicBool::new(false),
            done: Mutex::default(),
            problems: Mutex::default(),
            flows,
            registers: Mutex::default(),
        }
    }

    /// True until the clients must stop.
    pub fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Tells the clients to stop.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Waits, as clients do between two operations.
    pub fn pause(&self, time: Duration) {
        thread::sleep(time * self.slowdown);
    }

    /// Returns the initial shard of a key, unless a split may move the key to another one.
    fn lasting_shard(&self, key: &str) -> Option<u32> {
        let slot = slot_of(key.as_bytes());
        let keeps = |first: u16| (first..first + SLOTS_MIN).contains(&slot);
        self.map
            .shards
            .iter()
            .find(|shard| shard.slots.is_some_and(|it| keeps(it.first)))
            .map(|shard| shard.id)
    }

    /// Returns a key that starts with `prefix`, and stays in this shard through all splits.
    pub fn key_in(&self, shard: u32, prefix: &str) -> Bytes {
        let mut keys = (0..).map(|number| format!("{prefix}{number}"));
        keys.find(|key| self.lasting_shard(key) == Some(shard)).expect("every slot has keys").into()
    }

    /// Records that a write to a key was acknowledged.
    pub fn written(&self, key: &str) {
        if let Some(shard) = self.lasting_shard(key) {
            self.answered(Who::Shard(shard));
        }
    }

    /// Records that a shard has acknowledged a write, or that a node has answered any request.
    pub fn answered(&self, who: Who) {
        let mut flow = self.flows[&who].lock().expect("not poisoned");
        let now = self.journal.now().max(flow.last);
        if now - flow.last >= nanos(GAP_MIN) {
            let gap = (flow.last, now);
            flow.gaps.push(gap);
        }
        flow.last = now;
    }

    /// Returns the shards and nodes that have not answered since `from`.
    pub fn silent_since(&self, from: Nanos) -> Vec<Who> {
        let last = |flow: &Mutex<Flow>| flow.lock().expect("not poisoned").last;
        self.flows.iter().filter(|(_, flow)| last(flow) <= from).map(|(who, _)| *who).collect()
    }

    /// Returns the long periods without an answer since the last call. Includes current periods that are
    /// already longer than `present_min`.
    pub fn gaps(&self, present_min: Duration) -> Vec<(Who, Nanos, Nanos)> {
        let now = self.journal.now();
        let gaps = self.flows.iter().flat_map(|(who, flow)| {
            let mut flow = flow.lock().expect("not poisoned");
            if now.saturating_sub(flow.last) >= nanos(present_min) {
                let gap = (flow.last, now);
                flow.gaps.push(gap);
                flow.last = now;
            }
            // Keep recent gaps for the next call, because the fault that explains them may not be recorded
            // yet.
            let (recent, old) =
                flow.gaps.drain(..).partition(|(_, to)| now.saturating_sub(*to) < nanos(GAP_MIN));
            flow.gaps = recent;
            let old: Vec<(Nanos, Nanos)> = old;
            old.into_iter().map(|(from, to)| (*who, from, to))
        });
        gaps.collect()
    }

    /// Records a finding of this moment.
    pub fn wrong(&self, what: String) {
        self.journal.wrong_since(self.journal.now(), what);
    }

    /// Records an answered operation.
    pub fn succeeded(&self, by: &'static str) {
        *self.done.lock().expect("not poisoned").entry(by).or_default() += 1;
    }

    /// Returns the number of answered operations of a kind.
    pub fn successes(&self, by: &str) -> u64 {
        self.done.lock().expect("not poisoned").get(by).copied().unwrap_or(0)
    }

    /// Records a failed operation that started at `from`.
    pub fn failed(&self, by: &'static str, from: Nanos, failure: &Failure) {
        let now = self.journal.now();
        let (class, text) = match failure {
            Failure::Refused(text) => ("refused", text),
            Failure::Unknown(text) => ("outcome unknown", text),
            Failure::Absurd(text) => {
                self.journal.wrong((from, now), format!("{by}: {text}"), Vec::new());
                ("absurd", text)
            }
        };
        if !matches!(failure, Failure::Absurd(_)) && !is_explained(&self.journal, (from, now), text) {
            self.journal.wrong_since(from, format!("no fault explains an error of {by}: {text}"));
        }
        let mut problems = self.problems.lock().expect("not poisoned");
        let mut text = format!("{class}: {}", without_numbers(text));
        if problems.len() >= TEXTS_MAX && !problems.contains_key(&(by, text.clone())) {
            text = format!("{class}: others");
        }
        let problem =
            problems.entry((by, text)).or_insert_with(|| Trouble { first: now, ..Trouble::default() });
        problem.count += 1;
        problem.last = now;
    }

    /// Returns the answered operations and the errors, by protocol.
    pub fn document(&self) -> (Value, Value) {
        let seconds = |at| Duration::from_nanos(at).as_secs_f64();
        let problems = self.problems.lock().expect("not poisoned");
        let problems = problems.iter().map(|((by, text), it)| {
            let (first, last) = (seconds(it.first), seconds(it.last));
            json!({"by": by, "error": text, "count": it.count, "first_s": first, "last_s": last})
        });
        (json!(*self.done.lock().expect("not poisoned")), problems.collect())
    }

    /// Returns the current generation of registers.
    pub fn generation(&self) -> u64 {
        self.journal.now() / nanos(GENERATION)
    }

    /// Records the end of an operation on a register of a generation.
    pub fn record(&self, generation: u64, record: Record) {
        let mut registers = self.registers.lock().expect("not poisoned");
        registers.entry(generation).or_default().extend([record]);
    }

    /// Checks the registers that no client uses any more, or all registers. Returns the number of operations
    /// checked.
    pub fn check_registers(&self, all: bool) -> usize {
        let settled =
            self.journal.now().saturating_sub(nanos(GENERATION + OPERATION_MAX)) / nanos(GENERATION);
        let take = |registers: &mut BTreeMap<u64, History>| {
            let first = registers.first_entry().filter(|entry| all || *entry.key() < settled)?;
            Some(first.remove_entry())
        };
        let mut checked = 0;
        loop {
            let next = take(&mut self.registers.lock().expect("not poisoned"));
            let Some((generation, history)) = next else { return checked };
            checked += history.count(|_| true);
            if let Err(violation) = history.check() {
                let text = violation.to_string();
                let begun = generation * nanos(GENERATION);
                let at = answered_at(&text).unwrap_or(begun);
                let what = format!("a read or write was not linearizable: {text}");
                self.journal.wrong((at, at), what, Vec::new());
            }
        }
    }
}

/// True if a fault of this period can cause the error.
fn is_explained(journal: &Journal, period: (Nanos, Nanos), error: &str) -> bool {
    let has = |words: &[&str]| words.iter().any(|word| error.contains(word));
    let had = |faults: &[&str]| journal.had(period, |fault| faults.contains(&fault));
    if has(&["no reachable replica has supplied it"]) {
        had(&[DAMAGE])
    } else if has(&["internal", "damaged", "invalid", "WRONGTYPE"]) {
        // Every request is valid, and every key has an intact copy.
        false
    } else if has(&["OOM ", "disk full", "disk_full"]) {
        had(&[Fault::Disk.name(), Fault::Disks.name()])
    } else if has(&["max number of clients"]) {
        // The connections with garbage pile up while a node stands still. A blocked log output is filled with garbage too.
        had(&[Fault::Crowd.name()])
            || (had(&[Fault::Garbage.name(), Fault::Log.name()])
                && had(&[Fault::Freeze.name(), Fault::Suspend.name()]))
    } else if error.starts_with("ERR") && !has(&["timed out", "locked by a transaction"]) {
        false
    } else {
        // The other errors are delays and lost leaders. Outside of the soak, a busy machine may cause them too.
        !is_soak() || journal.had(period, |_| true)
    }
}

/// Returns the time at which the operation that the checker could not explain was answered: the first time in
/// the description.
fn answered_at(violation: &str) -> Option<Nanos> {
    let (_, rest) = violation.split_once(" at: ")?;
    rest.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_needs_a_fault_that_can_cause_it() {
        let journal = Journal::start(3);
        let explained = |error| is_explained(&journal, (0, journal.now()), error);
        journal.begin(Fault::Kill.name(), String::new(), [1].into());
        assert!(explained("CLUSTERDOWN no leader") && !explained("OOM the disks are full"));
        journal.begin(Fault::Disks.name(), String::new(), [1, 2, 3].into());
        journal.begin(DAMAGE, String::new(), [1].into());
        assert!(explained("OOM the disks are full"));
        assert!(!explained("ERR internal error: a damaged record") && !explained("ERR syntax error"));
    }
}
