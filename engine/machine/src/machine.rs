//! A replica's state machine. Applies committed entries to the storage engine.
//!
//! Invariants:
//! - **Deterministic.** State and outcomes are a function of the log alone. Time comes from the entries
//!   (`time_ms`, made monotonic), never from a clock. Batch boundaries, `want_outcome` and restarts have no
//!   influence.
//! - **Exactly once.** A write with a session that was already applied changes nothing. It returns its first
//!   outcome, or [`Outcome::SessionExpired`] if the session was forgotten (see `session`).
//! - **All or nothing.** A command whose compare-and-swap fails writes nothing. A batch of entries reaches
//!   the engine in one atomic write, together with its sessions, clock and applied position; it takes several
//!   writes if expired values are removed in between.
//! - Applied entries only grow in index. The engine's `applied` equals the machine's.
//! - Once the machine has recorded its slots, entries never read or write a key outside of them. See
//!   `split` for how a shard is split.
//! - The membership ([`Machine::conf_state`]) is that of the last applied membership change. It is stored
//!   with the applied position, so a reopened engine or an installed checkpoint knows its group's members.
//!
//! After an error of [`Machine::apply`] the machine must be dropped, because its sessions may be ahead of the
//! engine. Open a new machine on the engine to continue, or use `halting`.

mod bundle;
mod census;
pub mod changes;
mod clock;
pub mod command;
pub mod computed;
pub mod digest;
pub mod directive;
pub mod early;
mod error;
mod expiry;
mod flush;
mod garbage;
mod halting;
mod hash_order;
pub mod healing;
mod in_memory;
mod keys;
mod list;
mod logged;
mod look_ahead;
pub mod membership;
mod mutations;
pub mod names;
mod outcome;
mod overlay;
mod payload;
pub mod pipeline;
pub mod polls;
mod program;
mod read;
mod removals;
pub mod repair;
pub mod replay;
mod report;
mod session;
pub mod split;
pub mod staged;
pub mod survey;
mod sweep;
mod topology;
pub mod transaction;
mod unreadable;
mod versions;
pub mod whole;

use std::sync::Arc;

use bumpalo::Bump;
use bytes::Bytes;
use net::map::SlotRange;
use raft::mutation::Mutation;
use raft::{ConfState, EntryKind};

use crate::cluster::topology::{Change, Topology};
use crate::store::{Applied, StorageEngine, StoreError, VERSION_LEAD_KEY, Write, WriteSet, lead_record};
use command::{SplitEntry, StoredKey, decode};

pub use census::Census;
pub use census::{census, census_of};
pub use clock::Times;
pub use clock::clock_in;
pub use error::{ApplyError, MachineOpenError};
pub(crate) use expiry::field_expiry;
pub use garbage::{find_garbage, verify_collections};
pub use halting::{ApplyRun, Partial, ReplayGuard, given_up, owner_of};
pub use hash_order::{HashPage, HashPosition, scan_by_hash};
pub(crate) use keys::{Changes, Halt};
pub use keys::{Keys, Source, Terms};
pub use list::{LISTED_SLOTS_MAX, item_of, list};
pub use logged::Place;
pub(crate) use look_ahead::{WINDOW_KEYS_MAX, keys_read_by};
pub use membership::ConfStateCorrupt;
pub use outcome::{MutationOutcome, Outcome};
pub use payload::{Bare, is_known};
pub(crate) use program::NEVER;
pub use program::{Replies, StampedLimits, scripted};
pub use read::{LazyValue, header_of, visible};
pub use read::{
    ReadError, ReadValue, ScanItem, ScanPosition, ScanValues, StoredValue, count_stored, read_value,
};
#[doc(inline)]
pub use redis;
pub use removals::History;
pub use repair::Repair;
pub use report::{Report, Written};
pub use session::{Recall, SessionCorrupt, SessionLimits};
pub use split::{Domain, SlotsCorrupt, SplitPlan};
pub use sweep::may_sweep_before;
pub use topology::TopologyCorrupt;
pub use unreadable::{LostKeys, key_name, lookup_beyond, page_beyond};

use clock::Clock;
use expiry::{Expiries, Swept};
use flush::Flush;
use logged::Sources;
use look_ahead::Misses;
use outcome::BatchOutcomes;
use overlay::Overlay;
use removals::Removals;
use session::{Admission, SessionTable};

/// A committed entry, as input of [`Machine::apply`].
#[derive(Clone, Debug)]
pub struct MachineEntry {
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// The type of the entry: a command, a leader's first entry, or a membership change.
    pub kind: EntryKind,
    /// For a normal entry, an encoded command ([`crate::machine::command::encode`]), or nothing if the entry only
    /// advances the position. For a membership change, the encoded change. Empty for a leader's first entry.
    pub payload: Bytes,
    /// True if a client waits for the outcome. Followers skip computing it.
    pub want_outcome: bool,
}

/// Result of [`Machine::apply`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedBatch {
    /// The last applied position.
    pub applied: Applied,
    /// The requested outcomes with the index of their entries, in log order. A bundle has one for each put.
    pub outcomes: Vec<(u64, Outcome)>,
    /// The accepted changes of the cluster map, in order.
    pub changes: Vec<Change>,
}

/// A replica's state machine.
///
/// Call order: [`Machine::open`], then [`Machine::apply`] with entries past [`Machine::applied`]. After a
/// checkpoint was installed into the engine, open a new machine.
pub struct Machine {
    engine: Arc<dyn StorageEngine>,
    sessions: SessionTable,
    /// The highest time that a leader stamped.
    clock: Clock,
    /// True if the engine holds the current `clock`. A comparison with the last write would not do: a value
    /// that changes and changes back must still leave a record.
    clock_stored: bool,
    applied: Applied,
    conf_state: ConfState,
    /// True if the engine holds `conf_state`. Stores written before membership changes existed do not.
    conf_state_stored: bool,
    /// The members with which it was opened.
    founders: ConfState,
    /// True if a failed entry has left changes in memory, and true while an entry is given up on: see `halting`.
    is_stale: bool,
    gives_up: bool,
    /// True while a finish that needs damaged data is applied without effect.
    drops_part: bool,
    /// The shard's slots, if they were recorded, and whether the engine holds that record.
    domain: Option<Domain>,
    domain_stored: bool,
    expiries: Expiries,
    removals: Removals,
    /// Number of entries between two removals of expired values.
    sweep_every: u64,
    /// Buffer for the session records of the current batch; kept to reuse its capacity.
    scratch: Vec<u8>,
    /// The cluster map, on the meta shard of a founded cluster.
    topology: Option<Topology>,
    /// Changes of the cluster map in the current batch, and the records that they write.
    topology_records: topology::Records,
    topology_changes: Vec<Change>,
    /// Keys and records that programs write in the current batch; kept to reuse its capacity.
    arena: Bump,
    /// True if this machine has written [`REDIS_TYPES_KEY`](crate::store::REDIS_TYPES_KEY).
    has_redis_types: bool,
    /// Number of stored parts of a large script.
    staged_parts: u32,
    transactions: transaction::Transactions,
    report: Report,
    reports_writes: bool,
    /// The pages that the last run of entries read from the disk.
    misses: Misses,
    /// Called before each program, so that a driver can let other threads run.
    pub before_program: Option<Box<dyn FnMut() + Send>>,
    /// Set while the entries from before the start of the process are applied.
    pub replay_guard: Option<Box<dyn ReplayGuard>>,
}

/// A batch ends after the entry at which the writes of programs exceed this size, because they stay in memory
/// until the batch is written.
const ARENA_BYTES_MAX: usize = 16 << 20;
/// Largest arena that is kept for the next batch.
const ARENA_KEPT_BYTES_MAX: usize = 1 << 20;

/// Part of the state machine: replicas with different values would diverge.
const SWEEP_EVERY: u64 = 64;

impl Machine {
    /// Opens the machine on the state in `engine`. `initial` is the membership that the group was founded
    /// with; it applies until the engine has a record of its own. Reads every session; may block.
    pub fn open(engine: Arc<dyn StorageEngine>, initial: ConfState) -> Result<Self, MachineOpenError> {
        Self::open_with_limits(engine, initial, SessionLimits::STANDARD)
    }

    /// Like [`Machine::open`], with other session limits, so that tests can reach them.
    pub fn open_with_limits(
        engine: Arc<dyn StorageEngine>,
        initial: ConfState,
        limits: SessionLimits,
    ) -> Result<Self, MachineOpenError> {
        let sessions = SessionTable::load(engine.as_ref(), limits)?;
        let expiries = Expiries::load(engine.as_ref())?;
        Self::open_with(engine, initial, sessions, expiries)
    }

    fn open_with(
        engine: Arc<dyn StorageEngine>,
        initial: ConfState,
        sessions: SessionTable,
        mut expiries: Expiries,
    ) -> Result<Self, MachineOpenError> {
        let clock = Clock::load(engine.as_ref())?;
        expiries.note_postponed(clock.ms);
        let stored = membership::read(engine.as_ref())??;
        let conf_state_stored = stored.is_some();
        let conf_state = stored.unwrap_or_else(|| initial.clone());
        let domain = split::read(engine.as_ref())??;
        let applied = engine.applied()?;
        let removals = Removals::load(engine.as_ref())?;
        let topology = topology::load(engine.as_ref())??;
        Ok(Self {
            staged_parts: staged::count_parts(engine.as_ref())?,
            transactions: transaction::Transactions::load(engine.as_ref())?,
            engine,
            sessions,
            clock,
            clock_stored: true,
            applied,
            conf_state,
            conf_state_stored,
            founders: initial,
            is_stale: false,
            gives_up: false,
            drops_part: false,
            domain,
            domain_stored: true,
            expiries,
            removals,
            sweep_every: SWEEP_EVERY,
            scratch: Vec::new(),
            topology,
            topology_records: Vec::new(),
            topology_changes: Vec::new(),
            arena: Bump::new(),
            has_redis_types: false,
            report: Report::default(),
            reports_writes: false,
            misses: Misses::default(),
            before_program: None,
            replay_guard: None,
        })
    }

    /// Position of the last applied entry.
    pub fn applied(&self) -> Applied {
        self.applied
    }

    /// The machine's clock: the highest leader time seen, in milliseconds since the Unix epoch.
    pub fn clock_ms(&self) -> u64 {
        self.clock.ms
    }

    /// The machine's clock, and the next time at which an expired value may be removed.
    pub fn times(&self) -> Times {
        let Clock { ms, ahead_ms, version_lead, .. } = self.clock;
        Times { clock_ms: ms, ahead_ms, version_lead, due_ms: self.expiries.next_ms() }
    }

    /// Returns by how many values the removal of expired ones has fallen behind the writes.
    pub fn expiry_excess(&self) -> u64 {
        self.expiries.excess()
    }

    /// The members of the group as of [`Machine::applied`].
    pub fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }

    /// The cluster map as of [`Machine::applied`], on the meta shard.
    pub fn topology(&self) -> Option<&Topology> {
        self.topology.as_ref()
    }

    /// The shard's slots, if they were recorded.
    pub fn domain(&self) -> Option<Domain> {
        self.domain
    }

    /// Returns how `entry` splits the shard, if it does. `entry` must be the next entry to be applied.
    pub fn split_by(&self, entry: &MachineEntry) -> Option<SplitPlan> {
        SplitPlan::of(split_entry_in(entry)?, self.domain, &self.conf_state)
    }

    /// The storage engine.
    pub fn engine(&self) -> &Arc<dyn StorageEngine> {
        &self.engine
    }

    /// Applies committed entries. May block on the disk: a compare-and-swap and the outcome of a delete may
    /// need a value that is not in memory, and so may the removal of expired values.
    ///
    /// # Panics
    /// If the index of an entry does not grow: the caller mixed up its log.
    pub fn apply(&mut self, entries: &[MachineEntry]) -> Result<AppliedBatch, ApplyError> {
        self.apply_all(entries, None)
    }

    /// Like [`Machine::apply`], and lets the engine keep large values in the log. `places` are those of the large entries,
    /// in index order. The state and the outcomes do not depend on them.
    pub fn apply_logged(
        &mut self,
        entries: &[MachineEntry],
        places: &[Place],
    ) -> Result<AppliedBatch, ApplyError> {
        self.apply_all(entries, Some(places))
    }

    fn apply_all(
        &mut self,
        entries: &[MachineEntry],
        places: Option<&[Place]>,
    ) -> Result<AppliedBatch, ApplyError> {
        let mut outcomes = BatchOutcomes::default();
        self.report = Report::default();
        self.sessions.prefetch(entries.iter().flat_map(|entry| command::bundled_clients(&entry.payload)));
        let mut rest = entries;
        while !rest.is_empty() {
            rest = &rest[self.apply_next(rest, places, &mut outcomes)?..];
        }
        let changes = std::mem::take(&mut self.topology_changes);
        Ok(AppliedBatch { applied: self.applied, outcomes: outcomes.outcomes, changes })
    }

    /// Sweeps if that is due, and applies a *run* of entries in one atomic write. Stops before the next sweep, which
    /// must find these writes in the engine. Returns the number of applied entries.
    fn apply_next(
        &mut self,
        entries: &[MachineEntry],
        places: Option<&[Place]>,
        outcomes: &mut BatchOutcomes,
    ) -> Result<usize, ApplyError> {
        let swept = self.sweep(&entries[0])?;
        let mut arena = std::mem::take(&mut self.arena);
        let count = self.apply_over(&arena, entries, places, &swept, outcomes)?;
        if arena.allocated_bytes() > ARENA_KEPT_BYTES_MAX {
            arena = Bump::new();
        }
        arena.reset();
        self.arena = arena;
        Ok(count)
    }

    fn apply_over(
        &mut self,
        arena: &Bump,
        entries: &[MachineEntry],
        places: Option<&[Place]>,
        swept: &[Swept],
        outcomes: &mut BatchOutcomes,
    ) -> Result<usize, ApplyError> {
        let mut overlay = Overlay::with_capacity(swept.len() + entries.len() + 2);
        self.remove_swept(&mut overlay, arena, &entries[0], swept)?;
        let (mut count, mut sources) = (0, Sources::new(places));
        let (mut read_ahead, mut misses) = (0, Misses::default());
        overlay.fetched.end_index = self.misses.end_index;
        for entry in entries {
            assert!(
                entry.index > self.applied.index,
                "entry {} comes after entry {} was applied",
                entry.index,
                self.applied.index
            );
            let bytes = arena.allocated_bytes() + overlay.held_bytes() + self.sessions.pending_bytes();
            let is_full = bytes > ARENA_BYTES_MAX;
            let split = split_entry_in(entry);
            let is_alone = split.is_some() || Flush::may_be_in(entry);
            if count > 0 && (is_full || is_alone || self.sweep_time_before(entry).is_some()) {
                break;
            }
            overlay.fetched.entries = &entries[count..];
            if count == read_ahead {
                read_ahead += self.look_ahead(&mut overlay.fetched, &mut misses);
            }
            self.sessions.pass(self.applied.index, entry.index);
            self.report.changes.index = self.version_at(entry.index);
            if let Some(bundle) = bundle::bundle_in(entry)? {
                self.apply_bundle(&mut overlay, entry, bundle, &mut sources, outcomes)?;
            } else {
                let first_write = overlay.writes().len();
                let outcome = match split {
                    Some(split) => self.split(&mut overlay, arena, split).map(Some)?,
                    None => self.apply_entry(&mut overlay, arena, entry)?,
                };
                sources.add_entry(entry, overlay.writes(), first_write);
                if entry.want_outcome {
                    outcomes.push(entry.index, outcome.expect("an outcome that is wanted is computed"));
                }
            }
            self.applied = Applied { index: entry.index, term: entry.term };
            count += 1;
            if is_alone || !overlay.headers.is_empty() || overlay.lease.is_some() {
                break;
            }
        }
        let (others, end_index) = (misses.others + overlay.missed_pages, overlay.fetched.end_index);
        self.misses = Misses { entries: count, others, end_index, ..misses };
        let _lease = overlay.lease.take();
        self.write(overlay, sources)?;
        Ok(count)
    }

    /// Writes the changes of the commands, and those of the machine's own records that changed since the last
    /// write.
    fn write(&mut self, mut overlay: Overlay<'_>, mut sources: Sources<'_>) -> Result<(), StoreError> {
        let mut scratch = std::mem::take(&mut self.scratch);
        let (clock, lead) =
            (self.clock.encode(), lead_record(self.clock.version_lead, self.clock.lead_since));
        let records = self.sessions.drain_touched(&mut scratch);
        let horizon = self.sessions.drain_horizon();
        let topology = std::mem::take(&mut self.topology_records);
        let (held, replies) = (overlay.take_held(), self.sessions.drain_replies());
        let headers = std::mem::take(&mut overlay.headers);
        let (members, domain, index);
        // Rebound, so that the writes may also borrow from the locals above.
        let mut writes: Vec<Write<'_>> = overlay.into_writes();
        writes.extend(held.iter().map(|(key, record)| write_of(key, record.as_deref())));
        if self.reports_writes {
            self.report.written.extend(writes.iter().filter_map(Written::of));
            let emptied = headers.iter().map(|new| Write::Put { key: &new.key, value: &new.header });
            self.report.written.extend(emptied.filter_map(|write| Written::of(&write)));
        }
        writes.extend(replies.iter().flatten().map(|(key, record)| write_of(key, record.as_deref())));
        writes.reserve(records.len() + 2);
        for record in &records {
            writes.push(match &record.value {
                Some(range) => Write::Put { key: &record.key, value: &scratch[range.clone()] },
                None => Write::Delete { key: &record.key },
            });
        }
        writes.extend(horizon.iter().map(|(key, value)| Write::Put { key, value }));
        writes.extend(self.expiries.pending());
        if !self.clock_stored {
            writes.push(self.clock.write(&clock));
            writes.extend(
                (self.clock.version_lead > 0).then_some(Write::Put { key: &VERSION_LEAD_KEY, value: &lead }),
            );
        }
        if !self.conf_state_stored {
            members = membership::encode(&self.conf_state);
            writes.push(Write::Put { key: &membership::KEY, value: &members });
        }
        writes.extend(topology.iter().map(|(key, record)| write_of(key, record.as_deref())));
        if let Some(own) = self.domain.filter(|_| !self.domain_stored) {
            domain = split::encode(own);
            writes.push(Write::Put { key: &split::KEY, value: &domain });
        }
        if self.gives_up {
            index = self.applied.index.to_le_bytes();
            writes.push(Write::Put { key: &halting::GIVEN_UP_KEY, value: &index });
        }
        sources.shared.extend(held.iter().filter_map(|(_, record)| record.clone()));
        let (set, logged) =
            (WriteSet { shared: &sources.shared, applied: self.applied, writes: &writes }, sources.logged());
        match logged {
            _ if !headers.is_empty() => self.engine.apply_with_headers(&set, logged, &headers)?,
            Some(logged) => self.engine.apply_logged(&set, logged)?,
            None => self.engine.apply(&set)?,
        }
        drop(writes);
        self.expiries.written();
        self.clock_stored = true;
        self.conf_state_stored = true;
        self.domain_stored = true;
        self.scratch = scratch;
        Ok(())
    }

    fn slots(&self) -> Option<SlotRange> {
        self.domain.map(|domain| domain.slots)
    }

    /// True if `key` lies outside of the shard's slots, or is locked.
    fn is_outside(&self, key: StoredKey<'_>) -> bool {
        self.slots().is_some_and(|slots| !slots.contains(key.owner_slot()))
            || self.transactions.locks(key.as_bytes())
    }

    fn apply_command<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        entry: &'a MachineEntry,
    ) -> Result<Option<Outcome>, ApplyError> {
        let index = entry.index;
        let command = decode(&entry.payload).map_err(|source| ApplyError::Decode { index, source })?;
        self.begin_command(overlay, index, command.version, command.time_ms, command.level)?;
        if let Some(program) = &command.program {
            let outcome = self.apply_program_or_parts(overlay, arena, entry, program, command.session);
            return outcome.map(Some).map_err(|error| ApplyError::of_read(index, error));
        }
        // This check comes before the session check: a shard must not remember writes to keys that it does
        // not own.
        let may_refuse = self.domain.is_some() || self.transactions.has_locks();
        let is_outdated = command.version < self.version_at(index) && command.ops().len() > 0;
        if is_outdated || (may_refuse && command.ops().any(|op| self.is_outside(op.key()))) {
            return Ok(Some(Outcome::WrongShard));
        }
        let Some(session) = command.session else {
            return self.execute(overlay, arena, index, &command, entry.want_outcome);
        };
        match self.sessions.admit(index, session) {
            Admission::Expired => Ok(Some(Outcome::SessionExpired)),
            Admission::Duplicate(remembered) => {
                for op in command.ops().filter(|_| Mutation::RetryNotifies.is_active()) {
                    self.report.changes.add_removal(op.key().as_bytes(), true);
                }
                Ok(Some(remembered))
            }
            Admission::Fresh => {
                // The outcome becomes part of the session on every replica, so every replica must compute it.
                let outcome = self.execute(overlay, arena, index, &command, true)?;
                let outcome = outcome.expect("an outcome that is wanted is computed");
                self.sessions.remember(session, &outcome);
                Ok(Some(outcome))
            }
        }
    }
}

/// Returns the number of puts of a bundle, and 1 for any other entry.
pub fn puts_in(entry: &MachineEntry) -> usize {
    command::bundled_puts(&entry.payload).filter(|_| entry.kind == EntryKind::Normal).unwrap_or(1).max(1)
}

fn write_of<'a>(key: &'a [u8], record: Option<&'a [u8]>) -> Write<'a> {
    record.map_or(Write::Delete { key }, |value| Write::Put { key, value })
}

fn split_entry_in(entry: &MachineEntry) -> Option<SplitEntry> {
    if entry.kind == EntryKind::Normal { SplitEntry::decode(&entry.payload) } else { None }
}

#[cfg(test)]
mod tests;
