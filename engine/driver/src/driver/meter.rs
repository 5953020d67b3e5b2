//! Latency and errors of client requests, by protocol and operation.
//!
//! Each core counts in a [`Meter`] of its own, so a request needs no lock and no atomic addition. A reader on any core adds
//! the meters up.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use net::protocol::{Access, Mutation, Op, Refusal};

use super::Protocol;
use crate::core::{BUCKETS, Durations};
use crate::lock;

const PROTOCOLS: [(Protocol, &str); 3] =
    [(Protocol::Binary, "binary"), (Protocol::Redis, "redis"), (Protocol::Http, "http")];
const OPERATIONS: [(Operation, &str); 7] = [
    (Operation::Get, "get"),
    (Operation::Set, "set"),
    (Operation::Delete, "delete"),
    (Operation::Read, "read"),
    (Operation::Write, "write"),
    (Operation::Scan, "scan"),
    (Operation::Other, "other"),
];
const REASONS: [(Reason, &str); 10] = [
    (Reason::Busy, "busy"),
    (Reason::Unavailable, "unavailable"),
    (Reason::Timeout, "timeout"),
    (Reason::DiskFull, "disk_full"),
    (Reason::Internal, "internal"),
    (Reason::Denied, "denied"),
    (Reason::Invalid, "invalid"),
    (Reason::Conflict, "conflict"),
    (Reason::Redirected, "redirected"),
    (Reason::Limit, "limit"),
];

/// What a request does, in the same terms for all protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Get,
    Set,
    Delete,
    /// Any other read of given keys.
    Read,
    /// Any other write, batches and transactions included.
    Write,
    /// A read of a range of keys, or of all.
    Scan,
    /// A request without keys.
    Other,
}

impl Operation {
    /// Classifies a request of the binary protocol.
    pub fn of(op: &Op) -> Operation {
        match op {
            Op::Get { .. } => Operation::Get,
            Op::Write { mutations, .. } => match mutations[..] {
                [Mutation::Put { .. }] => Operation::Set,
                [Mutation::Delete { .. }] => Operation::Delete,
                _ => Operation::Write,
            },
            Op::Execute { program, .. } if net::keys::arguments(program, net::keys::list::LIST).is_some() => {
                Operation::Scan
            }
            Op::Exists { .. } | Op::Execute { consistency: Access::Read(_), .. } => Operation::Read,
            Op::Execute { .. } => Operation::Write,
            Op::Scan { .. } | Op::Count { .. } | Op::Backup(_) => Operation::Scan,
            Op::ClusterMap | Op::Status | Op::Admin(_) | Op::Cluster(_) => Operation::Other,
        }
    }
}

/// Why a request failed; `docs/metrics.md` explains each reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Busy,
    Unavailable,
    Timeout,
    DiskFull,
    Internal,
    Denied,
    Invalid,
    Conflict,
    Redirected,
    Limit,
}

impl Reason {
    /// Classifies a refusal of the binary protocol; `None` if it is a regular step of that protocol.
    pub fn of(refusal: &Refusal) -> Option<Reason> {
        Some(match refusal {
            Refusal::PositionRequired { .. } => return None,
            Refusal::Busy { .. } => Reason::Busy,
            Refusal::NotLeader { leader: None, .. } | Refusal::Unavailable { .. } => Reason::Unavailable,
            Refusal::NotLeader { .. } | Refusal::WrongShard { .. } => Reason::Redirected,
            Refusal::Timeout => Reason::Timeout,
            Refusal::DiskFull { .. } => Reason::DiskFull,
            Refusal::Internal { .. } => Reason::Internal,
            Refusal::Denied { .. } => Reason::Denied,
            Refusal::Invalid { .. } | Refusal::TooLarge { .. } => Reason::Invalid,
            Refusal::Conflict { .. } | Refusal::SessionExpired => Reason::Conflict,
        })
    }
}

/// Returns a duration in whole microseconds.
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// A number that only one thread raises, and that all threads may read.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn add(&self, amount: u64) {
        self.0.store(self.get().wrapping_add(amount), Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// One set of [`Counter`]s for each core.
#[derive(Debug)]
pub struct PerCore<T>(Mutex<Vec<Arc<T>>>);

impl<T> Default for PerCore<T> {
    fn default() -> PerCore<T> {
        PerCore(Mutex::default())
    }
}

impl<T: Default> PerCore<T> {
    /// Adds the counters of one core.
    pub fn add(&self) -> Arc<T> {
        let own = Arc::<T>::default();
        lock(&self.0).push(own.clone());
        own
    }

    /// Returns the counters of all cores.
    pub fn all(&self) -> Vec<Arc<T>> {
        lock(&self.0).clone()
    }
}

/// The requests that one core has answered.
#[derive(Debug, Default)]
pub struct Meter([[Figures; OPERATIONS.len()]; PROTOCOLS.len()]);

#[derive(Debug, Default)]
struct Figures {
    buckets: [Counter; BUCKETS],
    sum_us: Counter,
    errors: [Counter; REASONS.len()],
}

impl Meter {
    /// Counts a request that took `us` microseconds. Only the core that has this meter may call this.
    pub fn record(&self, protocol: Protocol, operation: Operation, us: u64, failed: Option<Reason>) {
        let figures = self.figures(protocol, operation);
        figures.buckets[Durations::bucket_of(us)].add(1);
        figures.sum_us.add(us);
        if let Some(reason) = failed {
            figures.errors[reason as usize].add(1);
        }
    }

    fn figures(&self, protocol: Protocol, operation: Operation) -> &Figures {
        &self.0[protocol as usize][operation as usize]
    }
}

/// The requests of one protocol and operation, on all cores.
#[derive(Debug)]
pub struct Totals {
    pub protocol: &'static str,
    pub operation: &'static str,
    pub durations: Durations,
    /// The name of each reason, with its count.
    pub errors: [(&'static str, u64); REASONS.len()],
}

impl PerCore<Meter> {
    /// Returns the totals of each protocol and operation that has had requests.
    pub fn totals(&self) -> Vec<Totals> {
        let meters = self.all();
        let mut all = Vec::new();
        for (protocol, protocol_name) in PROTOCOLS {
            for (operation, operation_name) in OPERATIONS {
                let cores: Vec<&Figures> = meters.iter().map(|it| it.figures(protocol, operation)).collect();
                let buckets: [u64; BUCKETS] =
                    std::array::from_fn(|bucket| cores.iter().map(|it| it.buckets[bucket].get()).sum());
                let sum_us = cores.iter().map(|it| it.sum_us.get()).sum();
                let errors = REASONS.map(|(reason, name)| {
                    (name, cores.iter().map(|it| it.errors[reason as usize].get()).sum::<u64>())
                });
                let durations = Durations { buckets, count: buckets.iter().sum(), sum_us };
                if durations.count > 0 {
                    all.push(Totals {
                        protocol: protocol_name,
                        operation: operation_name,
                        durations,
                        errors,
                    });
                }
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_add_up_all_cores() {
        let meters = PerCore::<Meter>::default();
        let (first, second) = (meters.add(), meters.add());
        first.record(Protocol::Redis, Operation::Set, 3, None);
        second.record(Protocol::Redis, Operation::Set, 1000, Some(Reason::DiskFull));
        second.record(Protocol::Http, Operation::Other, 0, None);
        let totals = meters.totals();
        let listed: Vec<_> =
            totals.iter().map(|it| (it.protocol, it.operation, it.durations.count)).collect();
        assert_eq!(listed, [("redis", "set", 2), ("http", "other", 1)]);
        let Totals { durations, errors, .. } = &totals[0];
        assert_eq!((durations.buckets[2], durations.buckets[10], durations.sum_us), (1, 1, 1003));
        assert_eq!(errors.iter().filter(|(_, count)| *count > 0).collect::<Vec<_>>(), [&("disk_full", 1)]);
    }
}
