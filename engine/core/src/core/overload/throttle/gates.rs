//! Holds the writes of shards back. It knows neither the writes nor the reasons.
//!
//! Each such shard has a **gate** with a credit of bytes, which grows at the rate that the pressure allows. The caller may
//! also close the gate. Writes that cannot pass wait in the order of their arrival.
//!
//! Invariant: the waiting writes are bounded in bytes and in time.

use std::collections::{BTreeMap, VecDeque};

use raft::Nanos;

use crate::core::replica::Credit;
use crate::width::u64_of;

/// The rate at the highest pressure. Writes never stop entirely, so a source that is stuck causes no outage.
const BYTES_PER_S_MIN: u64 = 256 << 10;
/// Number of levels of pressure that halve the rate.
const LEVELS_PER_HALF: u64 = 4;

/// How much writes must slow down: a limit on their bytes per second and core, on a logarithmic scale. It has six bits,
/// so that it fits into the condition that cores report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pressure(u64);

impl Pressure {
    pub const NONE: Pressure = Pressure(0);
    /// Allows more than any core can write.
    pub const LEAST: Pressure = Pressure(1);
    const MOST: Pressure = Pressure(63);

    /// Returns the lowest pressure that allows at most this rate, or the highest one.
    pub fn allowing(bytes_per_s: u64) -> Pressure {
        let mut all = (Self::LEAST.0..Self::MOST.0).map(Pressure);
        all.find(|pressure| pressure.bytes_per_s() <= bytes_per_s).unwrap_or(Self::MOST)
    }

    /// Decodes a [level](Self::level) that another node has sent.
    pub fn of_level(level: u64) -> Pressure {
        Pressure(level).min(Self::MOST)
    }

    pub fn level(self) -> u64 {
        self.0
    }

    pub fn bytes_per_s(self) -> u64 {
        let below = Self::MOST.0 - self.0;
        (BYTES_PER_S_MIN << (below / LEVELS_PER_HALF)) / LEVELS_PER_HALF
            * (LEVELS_PER_HALF + below % LEVELS_PER_HALF)
    }
}

/// The decision on a write.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict<T> {
    Pass(T),
    /// Refuse it at once: too many bytes wait.
    NoRoom(T),
    /// Refuse it: it has waited for as long as it may.
    Refuse(T),
    /// Refuse it, but not because of other writes: none has passed while it waited.
    Stall(T),
}

/// The terms on which a write passes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    pub bytes: u64,
    /// False if the pressure does not apply to the write.
    pub is_paced: bool,
    /// The end of its wait.
    pub deadline: Nanos,
}

/// The gates of one core, for writes of type `T`.
///
/// Call order: [`Self::offer`] for each write; in each tick [`Self::follow`]; in each turn [`Self::poll`] for each
/// of [`Self::waiting_shards`] until it returns `None`.
pub(super) struct Gates<T> {
    gates: BTreeMap<u32, Gate<T>>,
    waiting_bytes: u64,
}

struct Gate<T> {
    pressure: Pressure,
    credit_bytes: Credit,
    /// True if a write was offered since the last tick.
    is_used: bool,
    /// Number of waiting writes that have passed.
    passed: u64,
    /// The waiting writes, each with that number at its arrival.
    queue: VecDeque<(T, Ticket, u64)>,
}

impl<T> Default for Gates<T> {
    fn default() -> Self {
        Gates { gates: BTreeMap::new(), waiting_bytes: 0 }
    }
}

impl<T> Gates<T> {
    /// True if no shard has pressure or waiting writes.
    pub fn is_empty(&self) -> bool {
        self.gates.is_empty()
    }

    pub(crate) fn waiting_shards(&self) -> Vec<u32> {
        self.gates.iter().filter(|(_, gate)| !gate.queue.is_empty()).map(|(shard, _)| *shard).collect()
    }

    pub fn waiting_bytes(&self) -> u64 {
        self.waiting_bytes
    }

    /// Takes the present pressures, and adds the credit for a tick of this length. Shards that are not listed have none.
    pub fn follow(&mut self, pressures: impl Iterator<Item = (u32, Pressure)>, tick: Nanos) {
        self.gates.values_mut().for_each(|gate| gate.pressure = Pressure::NONE);
        for (shard, pressure) in pressures {
            self.gates.entry(shard).or_insert_with(Gate::new).pressure = pressure;
        }
        self.gates.retain(|_, gate| gate.pressure > Pressure::NONE || !gate.queue.is_empty());
        // The shards that get writes share the rate of the core.
        let users = self.gates.values().filter(|gate| gate.is_used || !gate.queue.is_empty()).count().max(1);
        for gate in self.gates.values_mut() {
            let bytes_per_s = gate.pressure.bytes_per_s() / u64_of(users);
            let bytes = u128::from(bytes_per_s) * u128::from(tick.0) / 1_000_000_000;
            let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
            (gate.credit_bytes, gate.is_used) = (gate.credit_bytes.renewed(i64::MIN..=0, bytes), false);
        }
    }

    /// Decides on a write. Returns `None` if it waits. It is refused if `bytes_max` are waiting already.
    pub fn offer(
        &mut self,
        shard: u32,
        write: T,
        ticket: Ticket,
        is_open: bool,
        bytes_max: u64,
    ) -> Option<Verdict<T>> {
        if is_open && !self.gates.contains_key(&shard) {
            return Some(Verdict::Pass(write));
        }
        let gate = self.gates.entry(shard).or_insert_with(Gate::new);
        gate.is_used |= ticket.is_paced;
        let may_overtake = !ticket.is_paced && gate.pressure > Pressure::NONE;
        if is_open && (gate.queue.is_empty() || may_overtake) && gate.takes(ticket) {
            return Some(Verdict::Pass(write));
        }
        if self.waiting_bytes >= bytes_max {
            return Some(Verdict::NoRoom(write));
        }
        self.waiting_bytes += ticket.bytes;
        gate.queue.push_back((write, ticket, gate.passed));
        None
    }

    /// Returns the next write of a shard whose wait has ended.
    pub fn poll(&mut self, shard: u32, is_open: bool, now: Nanos) -> Option<Verdict<T>> {
        let gate = self.gates.get_mut(&shard)?;
        let &(_, ticket, passed_before) = gate.queue.front()?;
        let passes = is_open && gate.takes(ticket);
        let (write, ..) = gate.queue.pop_front_if(|_| passes || ticket.deadline <= now)?;
        self.waiting_bytes -= ticket.bytes;
        gate.passed += u64::from(passes);
        Some(match passes {
            true => Verdict::Pass(write),
            false if !is_open && gate.passed == passed_before => Verdict::Stall(write),
            false => Verdict::Refuse(write),
        })
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, pressure_of: impl Fn(u32) -> Pressure) {
        let tickets = self.gates.values().flat_map(|gate| &gate.queue).map(|(_, ticket, _)| ticket.bytes);
        assert_eq!(self.waiting_bytes, tickets.sum::<u64>(), "each waiting write counts for the limit");
        for (shard, gate) in &self.gates {
            assert_eq!(gate.pressure, pressure_of(*shard), "a gate has the pressure of its shard");
            assert!(
                gate.queue.iter().is_sorted_by_key(|it| it.2),
                "writes wait in the order of their arrival"
            );
        }
    }
}

impl<T> Gate<T> {
    fn new() -> Gate<T> {
        Gate {
            pressure: Pressure::NONE,
            credit_bytes: Credit::default(),
            is_used: false,
            passed: 0,
            queue: VecDeque::new(),
        }
    }

    /// True if the pressure lets a write pass. It then uses its credit.
    fn takes(&mut self, ticket: Ticket) -> bool {
        if self.pressure == Pressure::NONE || !ticket.is_paced {
            return true;
        }
        let passes = !self.credit_bytes.is_spent();
        self.credit_bytes.spend(if passes { ticket.bytes } else { 0 });
        passes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const TICK: Nanos = Nanos::from_millis(50);
    const NEVER: Nanos = Nanos(u64::MAX);

    fn paced(bytes: u64, deadline: Nanos) -> Ticket {
        Ticket { bytes, is_paced: true, deadline }
    }

    #[test]
    fn closed_gate_keeps_the_order_and_tells_a_stall_from_overload() {
        let mut gates = Gates::default();
        let ticket = Ticket { bytes: 1, is_paced: false, deadline: Nanos(1) };
        assert_eq!([1, 2, 3].map(|write| gates.offer(1, write, ticket, write == 3, MIB)), [None, None, None]);
        let verdicts = [false, true, false].map(|is_open| gates.poll(1, is_open, Nanos(1)));
        assert_eq!(verdicts, [Verdict::Stall(1), Verdict::Pass(2), Verdict::Refuse(3)].map(Some));
    }

    #[test]
    fn a_pressure_allows_about_the_wanted_rate() {
        for rate in [BYTES_PER_S_MIN, MIB + 1, 77 * MIB, 4000 * MIB] {
            let allowed = Pressure::allowing(rate).bytes_per_s();
            assert!(allowed <= rate && allowed * 5 >= rate * 4, "{allowed} for {rate}");
        }
        assert_eq!((Pressure::allowing(0), Pressure::allowing(u64::MAX)), (Pressure::MOST, Pressure::LEAST));
        assert_eq!(Pressure::of_level(u64::MAX), Pressure::MOST);
    }

    #[test]
    fn busy_shards_share_the_rate_whatever_the_size_of_their_writes() {
        let (mut gates, mut passed) = (Gates::default(), [0, 0]);
        let pressures = || (0..100).map(|shard| (shard, Pressure::allowing(2 * MIB)));
        gates.follow(pressures(), TICK);
        for (shard, bytes) in [(0, 1000), (1, MIB)] {
            (0..30 * MIB / bytes)
                .for_each(|_| _ = gates.offer(shard, bytes, paced(bytes, NEVER), true, u64::MAX));
        }
        for _ in 0..400 {
            gates.follow(pressures(), TICK);
            for (shard, sum) in (0..).zip(&mut passed) {
                while let Some(Verdict::Pass(bytes)) = gates.poll(shard, true, Nanos::ZERO) {
                    *sum += bytes;
                }
            }
        }
        assert!(passed.iter().all(|bytes| (19 * MIB..=21 * MIB).contains(bytes)), "{passed:?} in 20 s");
    }

    #[test]
    fn waiting_is_bounded_and_ends_with_the_pressure() {
        let mut gates = Gates::default();
        gates.follow([(1, Pressure::MOST)].into_iter(), TICK);
        let verdicts =
            [1, 2, 3, 4].map(|write| gates.offer(1, write, paced(MIB, Nanos(write)), true, 2 * MIB));
        assert_eq!(verdicts, [Some(Verdict::Pass(1)), None, None, Some(Verdict::NoRoom(4))]);
        assert_eq!(gates.offer(2, 5, paced(MIB, NEVER), true, 0), Some(Verdict::Pass(5)), "another shard");
        assert_eq!(
            [1, 2, 2].map(|now| gates.poll(1, true, Nanos(now))),
            [None, Some(Verdict::Refuse(2)), None]
        );
        gates.follow([].into_iter(), TICK);
        assert_eq!((gates.poll(1, true, Nanos(2)), gates.waiting_bytes()), (Some(Verdict::Pass(3)), 0));
        gates.follow([].into_iter(), TICK);
        assert!(gates.is_empty());
    }
}
