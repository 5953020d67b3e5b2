//! Slows writes down while work in the background falls behind them, so that they need not be refused later.
//!
//! A source of such work states a [`Pressure`], for a core or for a shard:
//!
//! ```text
//! collector ─▶ pressure of a core ─▶ reported with its condition ─▶ that of the fastest majority ─┐
//! expiry    ─▶ pressure of a shard, on its leader ────────────────────────────────────────────────┴▶ the higher one
//! ```
//!
//! The leader then paces the writes that may add data (`gates`). They wait before they are checked or logged, and are
//! refused as busy if they cannot wait any longer. Reads, deletes and the leader's own entries never wait. They may
//! overtake a waiting write, as the protocol allows for all requests in flight.
//!
//! Invariant: waiting writes count as in flight, and take about half of that limit at most. So they need no further
//! memory, and leave room for deletes.

mod gates;

use std::collections::BTreeMap;

use net::protocol::{Access, Op, Refusal, Request};
use raft::Nanos;

use super::condition::adds_data;
use super::scripts::bytes_of;
use super::{Core, Origin};
use crate::scripting::{self, request};
pub use gates::Pressure;
use gates::{Gates, Verdict};

/// Limit on the wait of a write. A client repeats a request after two seconds, and then no longer knows its outcome.
const WAIT_MAX: Nanos = Nanos::from_millis(1_500);
const BUSY: Refusal = Refusal::Busy { retry_after_ms: 100 };
/// Time between two warnings.
const WARNING_PAUSE: Nanos = Nanos::from_millis(60_000);
/// Writes are limited to this rate when they are this many values ahead of the removal of expired ones. Each further half
/// of that number halves the rate.
const EXPIRY_BYTES_PER_S: u64 = 64 << 20;
const EXPIRY_EXCESS: u64 = 16 << 10;

/// The work that is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Collector,
    Expiry,
}

impl Cause {
    pub const ALL: [Cause; 2] = [Cause::Collector, Cause::Expiry];

    /// Returns its name in metrics and in the log.
    pub fn name(self) -> &'static str {
        match self {
            Cause::Collector => "collector",
            Cause::Expiry => "expiry",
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
pub(super) struct Throttle {
    /// The pressure of this core.
    pub own: Pressure,
    gates: Gates<(Origin, Request, Cause)>,
    /// The shards under pressure that this core leads, as of the last tick.
    pressures: BTreeMap<u32, (Pressure, Cause)>,
    slowed: Slowed,
    warned_at: Option<Nanos>,
}

impl Throttle {
    /// True if requests must go through [`Core::slow_down`].
    pub fn is_active(&self) -> bool {
        !self.gates.is_empty()
    }

    #[cfg(feature = "sim")]
    pub fn waiting_bytes(&self) -> u64 {
        self.gates.waiting_bytes()
    }
}

impl Core {
    /// Sets the pressure of this core.
    #[doc(hidden)] // Internal.
    pub fn set_pressure(&mut self, pressure: Pressure) {
        self.throttle.own = pressure;
    }

    /// Returns the writes that were slowed down since the last call.
    #[doc(hidden)] // Internal.
    pub fn take_slowed(&mut self) -> Slowed {
        std::mem::take(&mut self.throttle.slowed)
    }

    /// Handles a request while some shard is under pressure.
    #[cold]
    pub(super) fn slow_down(&mut self, origin: Origin, request: Request) {
        let shard = request.shard;
        // Waiting would not help a write that a full disk refuses.
        let may_wait = |_: &_| may_add_data(&request.op) && self.admit_data(&request).is_ok();
        let Some((pressure, cause)) = self.throttle.pressures.get(&shard).copied().filter(may_wait) else {
            return self.on_request(origin, request);
        };
        let wait_max = WAIT_MAX.min(Nanos(self.config.tuning.request_timeout.0 / 2));
        let (bytes, bytes_max) = (bytes_of(&request.op), self.config.inflight_bytes_max / 2);
        let (write, deadline) = ((origin, request, cause), self.now.saturating_add(wait_max));
        if let Some(verdict) = self.throttle.gates.offer(shard, write, bytes, deadline, bytes_max) {
            return self.carry_out(verdict);
        }
        self.lane.proposed_bytes += bytes;
        self.throttle.slowed.waited[cause as usize] += 1;
        if self.throttle.warned_at.is_none_or(|at| self.now.since(at) >= WARNING_PAUSE) {
            self.throttle.warned_at = Some(self.now);
            let (kib_per_s, advice) = (pressure.bytes_per_s() >> 10, cause.advice());
            tracing::warn!(shard, cause = cause.name(), kib_per_s, "slowing writes down: {advice}");
        }
    }

    /// Updates the pressures, and ends the waits that are over. A shard that this core no longer leads has no pressure.
    pub(super) fn tick_throttle(&mut self) {
        let has_reports = self.throttle.own > Pressure::NONE || self.peers.has_some_pressure(self.now);
        let conditions = self.conditions();
        let of_majority = |replica| conditions.pressure_of_majority(replica, self.throttle.own);
        let led = self.shards.hosted().filter(|replica| replica.raft.is_leader() && self.shutdown.is_none());
        let pressures = led.filter_map(|replica| {
            let of_cores = if has_reports { of_majority(replica) } else { Pressure::NONE };
            let highest = (of_cores, Cause::Collector)
                .max((expiry_pressure(replica.clock.expiry_excess), Cause::Expiry));
            (highest.0 > Pressure::NONE).then_some((replica.id.shard, highest))
        });
        self.throttle.pressures = pressures.collect();
        let Throttle { gates, pressures, .. } = &mut self.throttle;
        gates.follow(
            pressures.iter().map(|(shard, (pressure, _))| (*shard, *pressure)),
            self.config.raft.tick,
        );
        for shard in gates.shards() {
            let mut waiting_bytes = self.throttle.gates.waiting_bytes();
            while let Some(verdict) = self.throttle.gates.poll(shard, self.now) {
                let left_bytes = self.throttle.gates.waiting_bytes();
                self.lane.proposed_bytes -= std::mem::replace(&mut waiting_bytes, left_bytes) - left_bytes;
                self.carry_out(verdict);
            }
        }
    }

    fn carry_out(&mut self, verdict: Verdict<(Origin, Request, Cause)>) {
        match verdict {
            Verdict::Pass((origin, request, _)) => self.on_request(origin, request),
            Verdict::Refuse((origin, request, cause)) => {
                self.throttle.slowed.refused[cause as usize] += 1;
                self.counters.requests += 1;
                self.counters.refused += 1;
                self.answer(origin, &request, Err(BUSY));
            }
        }
    }
}

/// Returns the pressure on a shard whose writes are `excess` values ahead of the removal of expired ones.
fn expiry_pressure(excess: u64) -> Pressure {
    let Some(beyond) = excess.checked_sub(EXPIRY_EXCESS) else { return Pressure::NONE };
    Pressure::allowing(EXPIRY_BYTES_PER_S >> (2 * beyond / EXPIRY_EXCESS).min(63))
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
