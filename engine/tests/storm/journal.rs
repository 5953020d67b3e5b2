//! Timeline of a run: active faults and findings. Everything is printed immediately, so that a long run can
//! be followed before it ends.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use engine_sim::sim::history::Nanos;
use serde_json::{Value, json};

use super::fault::Fault;

/// Time for which a fault may still explain findings after its end.
const AFTERMATH: Duration = Duration::from_secs(5);
/// Limit on the findings kept; a run with more of them has a fundamental problem.
const FINDINGS_MAX: usize = 200;

/// Time within which equal findings are merged.
const SAME: Nanos = 10_000_000_000;
/// Number of previous findings to compare with.
const SAME_AMONG: usize = 10;

/// The event that lasts from the first damage to the next clean scrub.
pub const DAMAGE: &str = "damage";

/// A fault in the timeline.
struct Event {
    /// Its short name.
    fault: &'static str,
    /// Description for people.
    text: String,
    /// Nodes that cannot be expected to serve during the fault.
    hurts: BTreeSet<u64>,
    from: Nanos,
    to: Option<Nanos>,
}

/// An error that was found.
struct Finding {
    at: Nanos,
    what: String,
    /// Number of occurrences.
    count: u64,
    /// Faults that were active at the time or shortly before, the latest first.
    during: Vec<String>,
    faults: BTreeSet<&'static str>,
    /// End of a node's log, if it helps.
    log: Vec<String>,
}

/// Source of answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Who {
    /// A shard, which acknowledges writes.
    Shard(u32),
    /// A node, which answers any request.
    Node(u64),
}

/// Timeline of one run.
pub struct Journal {
    started: Instant,
    /// Wall-clock time at the start.
    began: SystemTime,
    nodes: usize,
    record: Mutex<Record>,
}

#[derive(Default)]
struct Record {
    events: Vec<Event>,
    findings: Vec<Finding>,
}

impl Journal {
    /// Starts the timeline for a cluster of `nodes` nodes.
    pub fn start(nodes: u64) -> Journal {
        let nodes = usize::try_from(nodes).expect("few nodes");
        Journal { started: Instant::now(), began: SystemTime::now(), nodes, record: Mutex::default() }
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().expect("not poisoned")
    }

    /// Returns the time since the start.
    pub fn now(&self) -> Nanos {
        u64::try_from(self.started.elapsed().as_nanos()).expect("a test ends within centuries")
    }

    /// Prints a line that is neither a fault nor a finding.
    pub fn note(&self, text: &str) {
        println!("{}         {text}", self.stamp(self.now()));
    }

    /// Records the start of a fault. Returns its id for [`Journal::end`].
    pub fn begin(&self, fault: &'static str, text: String, hurts: BTreeSet<u64>) -> usize {
        let from = self.now();
        println!("{} begin   {fault}: {text}", self.stamp(from));
        let mut record = self.record();
        record.events.push(Event { fault, text, hurts, from, to: None });
        record.events.len() - 1
    }

    /// Records the end of a fault.
    pub fn end(&self, event: usize) {
        let now = self.now();
        let mut record = self.record();
        let event = &mut record.events[event];
        event.to = Some(now);
        println!("{} end     {}: {}", self.stamp(now), event.fault, event.text);
    }

    /// Records that the whole host stalled, so that no node is blamed for that period.
    pub fn stood_still(&self, pause: Duration) {
        let to = self.now();
        let from = to.saturating_sub(nanos(pause));
        println!("{} host    nothing could run for {pause:.1?}", self.stamp(to));
        let hurts = (1..=u64::try_from(self.nodes).expect("few nodes")).collect();
        let text = "the machine was too busy or paused".to_owned();
        self.record().events.push(Event { fault: "host", text, hurts, from, to: Some(to) });
    }

    /// Records a finding within a period. Repetitions are only counted.
    pub fn wrong(&self, (from, to): (Nanos, Nanos), what: String, log: Vec<String>) {
        let mut record = self.record();
        let active: Vec<&Event> =
            record.events.iter().rev().filter(|event| event.touches(from, to)).collect();
        let faults = active.iter().map(|event| event.fault).collect();
        let during: Vec<String> = active.iter().map(|event| event.to_string()).collect();
        let same = |other: &&mut Finding| {
            to < other.at + SAME && without_numbers(&other.what) == without_numbers(&what)
        };
        if let Some(known) = record.findings.iter_mut().rev().take(SAME_AMONG).find(same) {
            known.count += 1;
            return;
        }
        if record.findings.len() >= FINDINGS_MAX {
            return;
        }
        let finding = Finding { at: to, what, count: 1, during, faults, log };
        println!("{} WRONG   {finding}", self.stamp(to));
        record.findings.push(finding);
    }

    /// Records a finding from a time until now, without lines of a log.
    pub fn wrong_since(&self, from: Nanos, what: String) {
        self.wrong((from, self.now()), what, Vec::new());
    }

    /// True if one of the faults that `is_meant` selects by name was active in a period or shortly before.
    pub fn had(&self, (from, to): (Nanos, Nanos), is_meant: impl Fn(&str) -> bool) -> bool {
        self.record().events.iter().rev().any(|event| is_meant(event.fault) && event.touches(from, to))
    }

    /// Returns the longest time within a period in which the given shard or node was healthy without
    /// interruption. A shard is healthy if no two nodes are hurt, or none while it may have fewer than three replicas.
    pub fn healthy(&self, who: Who, from: Nanos, to: Nanos) -> Duration {
        let record = self.record();
        let mut edges: BTreeSet<Nanos> = BTreeSet::from([from, to]);
        let times = record.events.iter().flat_map(|event| [Some(event.from), event.to]).flatten();
        edges.extend(times.filter(|at| (from..to).contains(at)));
        let edges: Vec<Nanos> = edges.into_iter().collect();
        let (mut longest, mut current) = (0, 0);
        for pair in edges.windows(2) {
            let active = record.events.iter().filter(|event| event.from <= pair[0] && event.end() > pair[0]);
            let shrinking = [Fault::Replicas, Fault::Leave].map(Fault::name);
            let tolerated = usize::from(!active.clone().any(|event| shrinking.contains(&event.fault)));
            let hurt: BTreeSet<u64> = active.flat_map(|event| event.hurts.iter().copied()).collect();
            let is_healthy = match who {
                Who::Node(node) => !hurt.contains(&node),
                Who::Shard(_) => hurt.len() <= tolerated,
            };
            current = if is_healthy { current + pair[1] - pair[0] } else { 0 };
            longest = longest.max(current);
        }
        Duration::from_nanos(longest)
    }

    /// Formats a time of the run, with the wall-clock time that appears in the nodes' logs.
    fn stamp(&self, at: Nanos) -> String {
        format!("[{:>7.2} s  {}]", seconds(at), self.clock(at))
    }

    /// Formats the wall-clock time in UTC.
    fn clock(&self, at: Nanos) -> String {
        let day = (self.began + Duration::from_nanos(at)).duration_since(UNIX_EPOCH).unwrap_or_default();
        let seconds = day.as_secs() % 86_400;
        format!("{:02}:{:02}:{:02}Z", seconds / 3600, seconds / 60 % 60, seconds % 60)
    }

    /// Returns all findings as text; empty if there are none.
    pub fn summary(&self, repeat: impl Fn(&BTreeSet<&'static str>) -> String) -> String {
        let record = self.record();
        let mut text = String::new();
        for (number, finding) in record.findings.iter().enumerate() {
            text.push_str(&format!("\n{}. at {} {finding}\n", number + 1, self.stamp(finding.at)));
            text.push_str(&format!("   repeat: {}\n", repeat(&finding.faults)));
        }
        text
    }

    /// Returns the timeline and the findings as JSON.
    pub fn document(&self) -> (Value, Value) {
        let record = self.record();
        let event = |event: &Event| {
            let hurts: Vec<u64> = event.hurts.iter().copied().collect();
            let (from, to) = (seconds(event.from), event.to.map(seconds));
            json!({"fault": event.fault, "what": event.text, "hurts": hurts, "from_s": from, "to_s": to})
        };
        let finding = |it: &Finding| json!({"at_s": seconds(it.at), "utc": self.clock(it.at), "what": it.what, "count": it.count, "during": it.during, "log": it.log});
        (record.events.iter().map(event).collect(), record.findings.iter().map(finding).collect())
    }
}

impl Event {
    fn end(&self) -> Nanos {
        self.to.unwrap_or(Nanos::MAX)
    }

    /// True if the fault was active in a period or shortly before.
    fn touches(&self, from: Nanos, to: Nanos) -> bool {
        self.from <= to && self.end().saturating_add(nanos(AFTERMATH)) >= from
    }
}

impl std::fmt::Display for Event {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({}), from {:.1} s", self.fault, self.text, seconds(self.from))?;
        match self.to {
            Some(to) => write!(f, " to {:.1} s", seconds(to)),
            None => write!(f, " on"),
        }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.what)?;
        if self.count > 1 {
            write!(f, " ({} times)", self.count)?;
        }
        match self.during.is_empty() {
            true => write!(f, "\n     no fault was active")?,
            false => write!(f, "\n     during: {}", self.during.join("\n             "))?,
        }
        self.log.iter().try_for_each(|line| write!(f, "\n     | {line}"))
    }
}

fn seconds(at: Nanos) -> f64 {
    Duration::from_nanos(at).as_secs_f64()
}

/// Converts a duration to a time of the journal.
pub fn nanos(duration: Duration) -> Nanos {
    u64::try_from(duration.as_nanos()).expect("a test ends within centuries")
}

/// Replaces numbers, so that messages that differ only in numbers become equal.
pub fn without_numbers(text: &str) -> String {
    let mut short = String::new();
    for character in text.chars().take(200) {
        let character = if character.is_ascii_digit() { '#' } else { character };
        if character != '#' || !short.ends_with('#') {
            short.push(character);
        }
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(hurts: &[u64], from: Nanos, to: Option<Nanos>) -> Event {
        Event { fault: "test", text: String::new(), hurts: hurts.iter().copied().collect(), from, to }
    }

    #[test]
    fn only_the_time_of_a_healthy_majority_counts() {
        let journal = Journal::start(3);
        let healthy = |from, to| journal.healthy(Who::Shard(1), from, to).as_nanos();
        assert_eq!(healthy(0, 100), 100);
        journal.record().events.push(event(&[1], 0, None));
        assert_eq!(healthy(0, 100), 100, "two of three are well");
        journal.record().events.push(event(&[2], 20, Some(40)));
        assert_eq!(healthy(0, 100), 60, "from 40 on");
        journal.record().events.push(event(&[1], 50, Some(60)));
        assert_eq!(healthy(0, 100), 60, "the same node twice");
        journal.record().events.push(event(&[1, 2, 3], 90, Some(95)));
        assert_eq!(healthy(0, 100), 50);
        assert_eq!(healthy(22, 30), 0);
        assert_eq!(journal.healthy(Who::Node(2), 0, 100).as_nanos(), 50);
        journal.record().events.push(Event { fault: Fault::Replicas.name(), ..event(&[], 30, Some(80)) });
        assert_eq!(healthy(0, 100), 20, "the only replica may be on node 1");
    }
}
