//! Slows writes down while the cluster cannot keep up with them.
//!
//! The leader of a shard holds writes at its gate (`gates`). They wait before they are checked or logged, and are refused
//! as busy if they cannot wait any longer. Reads and the leader's own entries never wait. They may overtake a waiting write,
//! as the protocol allows for all requests in flight.
//!
//! A gate is closed while the entries ahead would take too long to commit or apply (`pace`), or while a follower
//! needs time to catch up (`catch_up`). Work in the background states
//! a [`Pressure`] instead, for a core or for a shard. That limits the rate of the writes that may add data:
//!
//! ```text
//! collector, compactions ─▶ pressure of a core ─▶ reported with its condition ─▶ that of the fastest majority ─┐
//! history                ─▶ pressure of a core ─▶ reported with its paces ─────▶ that of any member ───────────┤
//! expiry                 ─▶ pressure of a shard, on its leader ────────────────────────────────────────────────┴▶ the highest one
//! ```
//!
//! Invariant: waiting writes count as in flight, and never take all of that limit. So they need no further memory, and
//! leave room for deletes and for other shards.

mod gates;

use std::collections::BTreeMap;

use net::protocol::{Access, Op, Request};
use raft::Nanos;

use super::condition::{Conditions, adds_data};
use crate::core::cluster::facts::Facts;
use crate::core::requests::scripts::bytes_of;
use crate::core::shards::Shards;
use crate::core::{Busy, Core, OVERLOADED, Origin, STALLED, is_long_poll};
use crate::machine::transaction::Step;
use crate::scripting::{self, request};
pub use gates::Pressure;
use gates::{Gates, Ticket, Verdict};

/// Limit on the wait of a write. With its commit and apply, that must stay below the two seconds after which a client
/// repeats a request, and no longer knows its outcome.
const WAIT_MAX: Nanos = Nanos::from_millis(1_000);
/// Writes count as slowed once some have had to wait for this time, with no pause as long.
const SLOWED_TIME: Nanos = Nanos::from_millis(2_000);
/// Time between two warnings.
const WARNING_PAUSE: Nanos = Nanos::from_millis(60_000);
/// Writes are limited to this rate when they are this many values ahead of the removal of expired ones. Each further half
/// of that number halves the rate.
const EXPIRY_BYTES_PER_S: u64 = 64 << 20;
const EXPIRY_EXCESS: u64 = 16 << 10;
/// Writes are limited to this rate when a database has this many tables in its first level, or this many bytes await their
/// compaction. The second numbers are those that halve the rate. A database merges at most 28 tables at once.
const COMPACTION_BYTES_PER_S: u64 = 64 << 20;
const LEVEL0_TABLES: (u64, u64) = (40, 4);
const PENDING_BYTES: (u64, u64) = (64 << 30, 16 << 30);

/// The work that is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Collector,
    Expiry,
    #[default]
    Apply,
    Replication,
    CatchUp,
    Compaction,
}

impl Cause {
    pub const ALL: [Cause; 6] = [
        Cause::Collector,
        Cause::Expiry,
        Cause::Apply,
        Cause::Replication,
        Cause::CatchUp,
        Cause::Compaction,
    ];

    /// Returns its name in metrics and in the log.
    pub fn name(self) -> &'static str {
        match self {
            Cause::Collector => "collector",
            Cause::Expiry => "expiry",
            Cause::Apply => "apply",
            Cause::Replication => "replication",
            Cause::CatchUp => "catch_up",
            Cause::Compaction => "compaction",
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Cause::Collector => {
                "the disks are nearly full, and the space of replaced values returns more slowly than writes take it; \
                 delete keys, free disk space, or add nodes"
            }
            Cause::Expiry => {
                "expired keys are removed more slowly than they are written; write fewer keys per request"
            }
            Cause::Apply => {
                "writes arrive faster than the replicas apply them; look for long commands in SLOWLOG, send fewer \
                 writes, raise storage.cache_bytes, or add cores or nodes"
            }
            Cause::Replication => {
                "writes arrive faster than a majority stores them in its logs; send fewer, or check the disks and the network"
            }
            Cause::CatchUp => {
                "a replica that is new or was away cannot catch up at the full rate; this ends when it has"
            }
            Cause::Compaction => {
                "RocksDB's compactions are behind; leave them more CPU time or disk bandwidth, send fewer writes, or add nodes"
            }
        }
    }
}

/// The numbers of writes that had to wait, and that were refused, for each of [`Cause::ALL`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slowed {
    pub waited: [u64; Cause::ALL.len()],
    pub refused: [u64; Cause::ALL.len()],
}

/// The pressure on a core, and the writes that wait because of it.
#[derive(Default)]
pub(crate) struct Throttle {
    /// The pressures of this core.
    pub collector: Pressure,
    pub compaction: Pressure,
    gates: Gates<(Origin, Request, Cause)>,
    /// The shards under pressure that this core leads, as of the last tick.
    pressures: BTreeMap<u32, (Pressure, Cause)>,
    slowed: Slowed,
    /// The reason for which a gate was last closed; further writes queue behind those that it holds.
    last_obstacle: Cause,
    /// For each of [`Cause::ALL`]: the first and the last wait of the latest series.
    waits: [(Nanos, Nanos); Cause::ALL.len()],
    warned_at: Option<Nanos>,
}

impl Throttle {
    /// Returns the higher pressure of this core.
    pub fn own(&self) -> (Pressure, Cause) {
        (self.collector, Cause::Collector).max((self.compaction, Cause::Compaction))
    }

    /// True if requests must go through [`Core::slow_down`].
    pub fn is_active(&self) -> bool {
        !self.gates.is_empty()
    }

    /// True if the bytes of a shard's requests are limited.
    pub(crate) fn presses(&self, shard: u32) -> bool {
        self.pressures.contains_key(&shard)
    }

    /// Takes note that writes or scripts must wait.
    pub(crate) fn note_cause(&mut self, cause: Cause, now: Nanos) {
        let (first, last) = self.waits[cause as usize];
        self.waits[cause as usize] = (if now.since(last) < SLOWED_TIME { first } else { now }, now);
    }

    /// Returns the causes that slow writes down now. Short waits in a burst are normal, and do not count.
    pub fn causes(&self, now: Nanos) -> impl Iterator<Item = Cause> {
        let is_lasting = move |(first, last): (Nanos, Nanos)| {
            last.since(first) >= SLOWED_TIME && now.since(last) < SLOWED_TIME
        };
        Cause::ALL
            .into_iter()
            .zip(self.waits)
            .filter_map(move |(cause, waits)| is_lasting(waits).then_some(cause))
    }

    fn warn_if_due(&mut self, now: Nanos) {
        let cause = self.causes(now).next();
        if let Some(cause) = cause.filter(|_| self.warned_at.is_none_or(|at| now.since(at) >= WARNING_PAUSE))
        {
            self.warned_at = Some(now);
            tracing::warn!(cause = cause.name(), "slowing writes down: {}", cause.advice());
        }
    }

    #[cfg(feature = "sim")]
    pub fn waiting_bytes(&self) -> u64 {
        self.gates.waiting_bytes()
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self) {
        assert!(self.is_active() || self.pressures.is_empty(), "writes under pressure go through a gate");
        self.gates.check_invariants(|shard| self.pressures.get(&shard).map_or(Pressure::NONE, |it| it.0));
    }

    /// Updates the pressures. A shard that this core no longer leads has no pressure.
    pub(crate) fn tick(&mut self, conditions: &Conditions<'_>, asked: Pressure, shards: &Shards) {
        let Facts { config, peers, now, .. } = conditions.facts;
        let has_reports = self.own().0 > Pressure::NONE || peers.has_some_pressure(now);
        let of_majority = |replica| conditions.pressure_of_majority(replica, self.own());
        let led = shards.hosted().filter(|replica| replica.raft.is_leader() && conditions.shutdown.is_none());
        let pressures = led.filter_map(|replica| {
            let of_cores = if has_reports { of_majority(replica) } else { Default::default() };
            let highest = of_cores
                .max((asked.max(Pressure::of_level(replica.pacing.asked(now))), Cause::CatchUp))
                .max((expiry_pressure(replica.clock.expiry_excess), Cause::Expiry));
            (highest.0 > Pressure::NONE).then_some((replica.id.shard, highest))
        });
        self.pressures = pressures.collect();
        let Throttle { gates, pressures, .. } = self;
        gates.follow(pressures.iter().map(|(shard, (pressure, _))| (*shard, *pressure)), config.raft.tick);
        self.warn_if_due(now);
    }
}

impl Core {
    /// Sets the pressures of this core.
    pub fn set_pressure(&mut self, collector: Pressure, compaction: Pressure) {
        (self.throttle.collector, self.throttle.compaction) = (collector, compaction);
    }

    /// Returns the writes that were slowed down since the last call.
    pub fn take_slowed(&mut self) -> Slowed {
        std::mem::take(&mut self.throttle.slowed)
    }

    /// Handles a request while some gate may hold it.
    #[cold]
    pub(crate) fn slow_down(&mut self, origin: Origin, request: Request) {
        let shard = request.shard;
        // Waiting would not help a write that a full disk refuses.
        let passes = !request.op.is_write() || is_long_poll(&request.op) || Step::releases(&request.op);
        if passes || self.admit_data(&request).is_err() {
            return self.on_request(origin, request);
        }
        let pressed = self.throttle.pressures.get(&shard).filter(|_| may_add_data(&request.op));
        let obstacle = self.obstacle(shard);
        // Scripts wait for the backlog in their own queue, because their work is known only after they have run.
        if pressed.is_none() && scripting::has_scripts(&request.op) {
            obstacle.into_iter().for_each(|cause| self.throttle.slowed.waited[cause as usize] += 1);
            return self.on_request(origin, request);
        }
        let cause = pressed.map(|(_, cause)| *cause).or(obstacle).unwrap_or(self.throttle.last_obstacle);
        self.throttle.last_obstacle = obstacle.unwrap_or(self.throttle.last_obstacle);
        let (bytes, limit) = (bytes_of(&request.op), self.config.inflight_bytes_max);
        // A burst ends soon, so it may take more room than writes under pressure or behind a long command.
        let is_long = self.shards.get(shard).is_some_and(|replica| replica.apply.backlog.is_long);
        let bytes_max = if pressed.is_some() || is_long { limit / 2 } else { limit / 8 * 7 };
        let deadline = self.now.saturating_add(wait_max(self.config.tuning.request_timeout));
        let ticket = Ticket { bytes, is_paced: pressed.is_some(), deadline };
        let write = (origin, request, cause);
        if let Some(verdict) = self.throttle.gates.offer(shard, write, ticket, obstacle.is_none(), bytes_max)
        {
            return self.carry_out(verdict);
        }
        self.lane.proposed_bytes += bytes;
        self.throttle.slowed.waited[cause as usize] += 1;
        self.throttle.note_cause(cause, self.now);
    }

    /// Returns the reason why the gate of a shard is closed. Only that of a leader with keys can be.
    pub(crate) fn obstacle(&self, shard: u32) -> Option<Cause> {
        let replica = self.shards.get(shard).filter(|it| it.raft.is_leader() && it.slots.is_some())?;
        // The writes that wait for scripts are not in the backlog yet.
        let obstacle = self.backlogs.obstacle(replica).or((self.scripts.held(shard)
            >= replica.pacing.scripts_max(&replica.apply.backlog, replica.load))
        .then_some(Cause::Apply));
        obstacle.filter(|_| self.shutdown.is_none())
    }

    /// Ends the waits that are over.
    #[cold]
    pub(crate) fn open_gates(&mut self) {
        for shard in self.throttle.gates.waiting_shards() {
            loop {
                let (is_open, waiting_bytes) =
                    (self.obstacle(shard).is_none(), self.throttle.gates.waiting_bytes());
                let Some(verdict) = self.throttle.gates.poll(shard, is_open, self.now) else { break };
                self.lane.proposed_bytes -= waiting_bytes - self.throttle.gates.waiting_bytes();
                self.carry_out(verdict);
            }
        }
    }

    fn carry_out(&mut self, verdict: Verdict<(Origin, Request, Cause)>) {
        let (refusal, (origin, request, cause)) = match verdict {
            Verdict::Refuse(write) => (OVERLOADED, write),
            Verdict::NoRoom(write) => (Busy::Memory.refusal(), write),
            Verdict::Stall(write) => (STALLED, write),
            Verdict::Pass((origin, request, _)) => {
                let shard = request.shard;
                self.on_request(origin, request);
                // Puts count for the backlog only once they are proposed.
                if self.bundles.is_round_full() {
                    self.propose_waiting(shard);
                }
                return;
            }
        };
        self.throttle.slowed.refused[cause as usize] += 1;
        self.counters.requests += 1;
        self.counters.refused += 1;
        self.answer(origin, &request, Err(refusal));
    }
}

/// Returns the limit on the wait of a write. A node that forwards it gives up on a silent connection after half the timeout.
pub fn wait_max(request_timeout: Nanos) -> Nanos {
    WAIT_MAX.min(Nanos(request_timeout.0 / 4))
}

/// Returns the pressure on a shard whose writes are `excess` values ahead of the removal of expired ones.
fn expiry_pressure(excess: u64) -> Pressure {
    let Some(beyond) = excess.checked_sub(EXPIRY_EXCESS) else { return Pressure::NONE };
    Pressure::allowing(EXPIRY_BYTES_PER_S >> (2 * beyond / EXPIRY_EXCESS).min(63))
}

/// Returns the pressure on the cores of a node whose databases have at most so many tables in their first level, and so many
/// bytes that await their compaction.
pub fn compaction_pressure(level0_tables: u64, pending_bytes: u64) -> Pressure {
    let halvings = |value: u64, (start, step): (u64, u64)| Some(value.checked_sub(start)? / step);
    let halvings = halvings(level0_tables, LEVEL0_TABLES).max(halvings(pending_bytes, PENDING_BYTES));
    halvings.map_or(Pressure::NONE, |halvings| Pressure::allowing(COMPACTION_BYTES_PER_S >> halvings.min(63)))
}

/// True if a request adds data, or has scripts that may.
fn may_add_data(op: &Op) -> bool {
    match op {
        Op::Execute { program, consistency: Access::Write(_) } if scripting::has_scripts(op) => {
            !request::is_kill(program)
        }
        _ => adds_data(op),
    }
}
