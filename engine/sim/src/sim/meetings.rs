//! Counts which events have met which states of a shard. A sweep proves nothing about a pair that has never met.
//!
//! The events are those of the trace. A shard that enters a rare state may also cause one at once, because few would fall into
//! that time by chance.

use std::cell::RefCell;
use std::fmt;

use super::chaos::Chaos;
use super::plan::MS;
use super::trace::Note;
use super::world::{Happening, World, index_of};
use crate::cluster::level;
use crate::cluster::replica_id::node_of;
use crate::core::replica::Replica;
use crate::width::usize_of;

/// The rows: the name of an event in the trace, and in the table.
const EVENTS: [(&str, &str); 24] = [
    ("crash", "crash"),
    ("start", "start"),
    ("wipe", "lost disk"),
    ("damage", "damaged log"),
    ("damage an entry", "unreadable entry"),
    ("damage a database", "unopenable database"),
    ("damage a value", "damaged value"),
    ("damage tables", "damaged tables"),
    ("replica away", "missing replica"),
    ("cut", "partition"),
    ("slow disk", "slow disk"),
    ("full disk", "full disk"),
    ("clock wrong", "wrong clock"),
    ("pause", "stall"),
    ("freeze", "paused host"),
    ("operator", "move or split"),
    ("admin", "transfer or compaction"),
    ("users", "change of users"),
    ("install snapshot", "snapshot"),
    ("values", "repair"),
    ("round of the collector", "collector"),
    ("job executed", "Redis commands"),
    ("backup stores", "backup"),
    ("page", "listing"),
];

/// The columns. The first [`RARE`] ones last only moments.
const STATES: [&str; 12] = [
    "splitting",
    "growing",
    "shrinking",
    "halted",
    "receiving",
    "damaged",
    "leaderless",
    "full",
    "1-2 voters",
    "overloaded",
    "upgrading",
    "locks",
];
const RARE: usize = 5;

/// The pairs that cannot meet, and why.
const IMPOSSIBLE: [(&str, &str, &str); 0] = [];

/// Time between two looks at the shards.
const LOOK: u64 = 25 * MS;
/// Chance that entering a rare state causes an event, in parts per million.
const STRIKES: u64 = 150_000;

/// The number of times that each event has met each state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meetings([[u64; STATES.len()]; EVENTS.len()]);

/// The nodes with a replica of a shard, and its states; one bit each.
#[derive(Clone, Copy, Default)]
struct Seen {
    nodes: u64,
    states: u16,
}

thread_local! {
    /// Beside the trace, which has no world at hand: the table, the shards, and the time of the next look.
    static RUN: RefCell<(Meetings, Vec<Seen>, u64)> = RefCell::default();
}

/// Counts an event of the trace, for the shard that it names, or else for those of its node.
pub(super) fn count(note: &Note) {
    let Some(row) = EVENTS.iter().position(|(name, _)| *name == note.what) else { return };
    let named =
        note.numbers.iter().find(|(name, _)| ["shard", "group"].contains(name)).map(|(_, it)| usize_of(*it));
    RUN.with_borrow_mut(|(table, shards, _)| {
        let is_met = |(shard, seen): &(usize, &Seen)| {
            named.map_or(note.node == 0 || seen.nodes >> note.node & 1 == 1, |named| named == *shard)
        };
        let states = shards.iter().enumerate().filter(is_met).fold(0, |all, (_, seen)| all | seen.states);
        table.0[row].iter_mut().enumerate().for_each(|(bit, cell)| *cell += u64::from(states >> bit & 1));
    });
}

/// Forgets the shards of a cluster whose run continues with another one.
pub(super) fn forget_shards() {
    RUN.with_borrow_mut(|(_, shards, due)| (*shards, *due) = Default::default());
}

/// Forgets the shards of the last run.
pub(super) fn begin() {
    RUN.with_borrow_mut(|run| *run = Default::default());
}

impl Meetings {
    /// Returns the meetings of the last run of this thread.
    pub fn of_last_run() -> Meetings {
        RUN.with_borrow(|(table, ..)| table.clone())
    }

    /// Adds those of another run.
    pub fn add(&mut self, other: &Meetings) {
        let cells = self.0.iter_mut().flatten().zip(other.0.iter().flatten());
        cells.for_each(|(own, other)| *own += other);
    }

    fn cells(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        let rows = EVENTS.iter().zip(&self.0);
        rows.flat_map(|((_, event), row)| {
            STATES.iter().zip(row).map(|(state, count)| (*event, *state, *count))
        })
    }

    /// Returns the pairs that have not met although they can, and those that have met although they are listed as impossible.
    pub fn faults(&self) -> Vec<String> {
        let fault = |(event, state, count)| match IMPOSSIBLE.iter().find(|it| (it.0, it.1) == (event, state))
        {
            Some((.., why)) => (count > 0).then(|| format!("{event} has met {state}, although {why}")),
            None => (count == 0).then(|| format!("{event} has never met {state}")),
        };
        self.cells().filter_map(fault).collect()
    }

    /// Returns the events and the states that have met nothing at all.
    pub fn unseen(&self) -> Vec<&'static str> {
        let names = EVENTS.iter().map(|(_, event)| *event).chain(STATES);
        names
            .filter(|name| {
                !self.cells().any(|(event, state, count)| count > 0 && [event, state].contains(name))
            })
            .collect()
    }
}

impl fmt::Display for Meetings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:22}", "")?;
        STATES.iter().try_for_each(|state| write!(f, " {state:>10}"))?;
        for ((_, event), row) in EVENTS.iter().zip(&self.0) {
            write!(f, "\n{event:22}")?;
            row.iter().try_for_each(|count| write!(f, " {count:>10}"))?;
        }
        Ok(())
    }
}

impl World {
    /// Looks at the states of all shards, if that is due.
    pub(super) fn watch_states(&mut self) {
        if RUN.with_borrow(|(.., due)| self.now < *due) {
            return;
        }
        let shards = Vec::from_iter((0..self.oracle.shards()).map(|shard| self.states_of(shard)));
        let entered = RUN.with_borrow_mut(|(_, before, due)| {
            let entered =
                shards.iter().zip(&*before).fold(0, |all, (now, before)| all | now.states & !before.states);
            (*before, *due) = (shards, self.now + LOOK);
            entered
        });
        if !self.healed && entered & ((1 << RARE) - 1) != 0 && self.streams.crash.chance(STRIKES) {
            self.after(0, Happening::Chaos(Chaos::Any));
        }
    }

    fn states_of(&self, shard: u32) -> Seen {
        let (map, conf) = (self.newest_map(), self.conf_state(shard));
        let any = |is_so: &dyn Fn(&Replica) -> bool| self.replicas_of(shard).any(is_so);
        let plan = map.shard(shard).map(|info| &info.plan);
        let voters = conf.as_ref().map_or(&[][..], |conf| &conf.voters);
        let members = self.replicas_of(shard).flat_map(|replica| replica.members.iter());
        let nodes = members.fold(0, |all, id| all | 1 << node_of(id.0));
        let is_full = |replica: &Replica| {
            let node = &self.nodes[index_of(node_of(replica.raft.id().0))];
            node.is_full || node.cores[node.core_of(shard)].disk.is_full()
        };
        let states: [bool; STATES.len()] = [
            plan.is_none_or(|plan| plan.split.is_some()) || any(&|it| it.splits.expects_split(&it.raft)),
            conf.as_ref().is_some_and(|conf| !conf.learners.is_empty()),
            plan.is_some_and(|plan| voters.iter().any(|id| !plan.placed.contains(&node_of(id.0)))),
            any(&|replica| replica.apply.is_halted()),
            any(&|replica| replica.snapshots.is_receiving() || !replica.snapshots.arrivals.is_empty()),
            any(&|replica| replica.engine.is_damaged()),
            conf.is_none(),
            any(&is_full),
            (1..=2).contains(&voters.len()),
            self.load.is_on(),
            map.level < level::NEWEST,
            any(&|replica| !replica.locks.is_empty()),
        ];
        Seen { nodes, states: states.iter().rev().fold(0, |all, state| all << 1 | u16::from(*state)) }
    }
}
