//! Reading the state of a replica: on the core's own thread, in memory or in value files (`located`), or on a
//! reader thread.
//!
//! Trim or snapshot may overtake a read on its way to a reader thread. So the thread checks the recorded
//! slots once more after it has read.

use std::sync::Arc;

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{self, Answer, Program, ProgramCommand, Refusal, Reply};
use net::types::{RequestId, Value};
use raft::Nanos;

use super::changes::Selected;
use super::located::Values;
use super::locks::Unlocked;
use super::program::{self, ProgramTask, ReadHalt};
use super::waiters::{self, WaiterId};
use super::{Origin, ReplicaId, Scan, ShardView};
use crate::convert::{LOCKED, LONG_STRING, SPLITTING, failed, wrong_type};
use crate::machine::command::StoredKeyBuf;
use crate::machine::computed::RECORD_BYTES_MAX;
use crate::machine::directive::{self, Space};
use crate::machine::healing::{Done, Job};
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};
use crate::machine::redis::{BodyId, Kind, paged};
use crate::machine::{self, names, split, whole};
use crate::store::values::stand_in::Beyond;
use crate::store::{Look, Lookup, ReadTier, StorageEngine, StoreError};
use crate::view::{PageStart, View};
use crate::width::u64_of;

/// Limits on a program, and on a page of a scan, that may be tried beside the long reads of other shards.
const TRIED_BYTES_MAX: u64 = 32 << 10;
const TRIED_ITEMS_MAX: u32 = 1000;

/// Operation of a read. Its keys are copies: a request may wait long, and must not keep its receive buffer
/// alive.
#[derive(Clone, Debug)]
pub enum Query {
    Get {
        namespace: u8,
        slot: u16,
        key: Bytes,
    },
    Exists {
        namespace: u8,
        slot: u16,
        key: Bytes,
    },
    /// A read-only program. `is_light`: short enough for the executor, if its keys are in memory.
    Program {
        program: Program,
        is_light: bool,
        value_bytes_max: usize,
    },
    Count {
        namespace: u8,
        slots: SlotRange,
    },
    Scan {
        namespace: u8,
        slots: SlotRange,
        scan: Box<Scan>,
        limit: u32,
    },
    /// A page of a view: its start, and the limit on its items.
    Page(Box<(View, PageStart, u32)>),
    /// The check of a waiter: stored keys, and the versions that it saw.
    Versions(WaiterId, Vec<(Bytes, u64)>),
    /// A step of the search for bodies without a head.
    Garbage {
        slots: SlotRange,
        from: Bytes,
    },
    Repair(Job),
    /// Reads a stored key for the deferred write with this number.
    Fetch(u64, Bytes),
    /// The answer to the poll of a watcher.
    Changes(Box<Selected>),
}

impl Query {
    /// True if the whole query is within these slots.
    pub(super) fn lies_in(&self, own: SlotRange) -> bool {
        let has = |slot: u16| own.contains(slot);
        match self {
            Query::Get { slot, .. } | Query::Exists { slot, .. } => has(*slot),
            // The keys of a program may be in several slots of the shard, so each one is checked.
            Query::Program { program, .. } => {
                let space = Space::of(program);
                let mut fixed =
                    directive::split(program).1.iter().filter_map(|it| space.fixed_slot(it.namespace));
                fixed.all(has)
                    && program_keys(program).all(|(namespace, key)| has(space.owner_slot(namespace, key)))
            }
            Query::Scan { slots, .. } | Query::Count { slots, .. } => has(slots.first) && has(slots.last),
            Query::Changes(selected) => selected.slots().all(has),
            // A view keeps the keys that it had.
            Query::Page(_) => true,
            Query::Versions(..) | Query::Garbage { .. } | Query::Repair(_) | Query::Fetch(..) => true,
        }
    }

    /// Returns the size of a read while it waits: its keys and an overhead.
    pub(super) fn bytes(&self) -> u64 {
        const OVERHEAD: u64 = 256;
        let keys = match self {
            Query::Get { key, .. } | Query::Exists { key, .. } | Query::Fetch(_, key) => key.len(),
            Query::Scan { scan, .. } => scan.bytes(),
            Query::Program { program, .. } => {
                program.pieces().map(|piece| piece.len() + std::mem::size_of::<Bytes>()).sum()
            }
            Query::Versions(_, keys) => keys.iter().map(|(key, _)| key.len()).sum(),
            Query::Repair(job) => job.bytes(),
            Query::Changes(selected) => selected.bytes(),
            Query::Count { .. } | Query::Page(_) | Query::Garbage { .. } => 0,
        };
        u64_of(keys) + OVERHEAD
    }
}

/// Returns the keys of a program that was checked when it arrived, with their namespaces.
pub(super) fn program_keys(program: &Program) -> impl Iterator<Item = (u8, &[u8])> {
    let watched = program.watched.iter().map(|watched| (watched.namespace, &watched.key[..]));
    // The mark of a batch does not read its key.
    let commands = directive::split(program).1.iter().filter(|it| it.args[0] != names::BATCH);
    let keys = commands.flat_map(|command| {
        let spec = table::lookup(&command.args[0]).expect("a command that was checked");
        table::keys(spec, &command.args).into_iter().flatten().map(|key| (command.namespace, &key[..]))
    });
    watched.chain(keys)
}

/// A read and the destination of its answer.
#[derive(Debug)]
pub struct ReadRequest {
    pub origin: Origin,
    pub request: RequestId,
    pub query: Query,
    /// The shard's slots when the read arrived, which include those of the read.
    pub slots: Option<SlotRange>,
    /// True if it may be answered at once, however old the state is.
    pub stale: bool,
    pub deadline: Nanos,
    /// The shard's time at which the read found an expired value, if it did. The read then waits until the
    /// log has recorded the expiry.
    pub as_of_ms: Option<u64>,
}

/// A read that may be served now.
pub struct ReadTask {
    /// The replica to read from.
    pub replica: ReplicaId,
    /// Its data.
    pub engine: Arc<dyn StorageEngine>,
    /// The connection that waits for the answer.
    pub origin: Origin,
    /// The request to answer.
    pub request: RequestId,
    /// The shard's time.
    pub(super) now_ms: u64,
    /// The time that decides whether a value has expired. A value that has expired by `now_ms`, but not by
    /// this time, is due.
    pub(super) seen_ms: u64,
    /// Lead of both times over the wall clocks.
    pub(super) ahead_ms: i64,
    pub(super) deadline: Nanos,
    /// Applied index of the replica when the task was created.
    pub applied_index: u64,
    /// Possible age of the answer, if the read asked for no guarantee.
    pub freshness: Option<protocol::Freshness>,
    /// The shard's slots when the task was created.
    pub(super) slots: Option<SlotRange>,
    pub(super) query: Query,
    pub(super) values: Values,
    /// True if damage that the read finds will be repaired, so that its client should try again.
    pub(super) expects_repair: bool,
    /// The damaged values that a read of many keys passes.
    pub(super) beyond: Beyond,
    /// Set if a prepare must not overtake the read.
    pub(super) unlocked: Option<Unlocked>,
}

impl std::fmt::Debug for ReadTask {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadTask").field("replica", &self.replica).field("query", &self.query).finish()
    }
}

/// The result of a [`ReadTask`].
#[derive(Debug)]
pub struct ReadDone(pub End);

impl ReadDone {
    /// True if this is the answer of a program, and needs much memory.
    pub fn has_long_replies(&self) -> bool {
        const SHORT_BYTES_MAX: usize = 64 << 10;
        let End::Answered { reply, .. } = &self.0 else { return false };
        matches!(&reply.result, Ok(Answer::Executed { replies: Some(all), .. }) if all.len() > SHORT_BYTES_MAX)
    }
}

/// Results of a read.
#[derive(Debug)]
pub enum End {
    /// The read was answered.
    Answered { origin: Origin, reply: Reply },
    /// The read found a value that is due to expire.
    Due { replica: ReplicaId, read: Box<ReadRequest> },
    /// The read opened a view, which the core must keep.
    Viewed { origin: Origin, request: RequestId, namespace: u8, view: Box<ShardView> },
    /// A task of the replica itself has ended.
    Found { replica: ReplicaId, finding: Finding },
}

/// Results of the tasks of a replica itself.
#[derive(Debug)]
pub enum Finding {
    /// True if a key of the waiter has changed.
    Versions(WaiterId, bool),
    /// Bodies without a head, and where the search continues; `None` after an error.
    Garbage(Option<(Vec<BodyId>, Option<Bytes>)>),
    Repair(Done),
    /// The number of a [`Query::Fetch`], and its key and record if that was found and is short enough to compute on.
    Fetched(u64, Option<(Bytes, Bytes)>),
}

/// Reasons why a read has no answer.
pub(super) enum Unread {
    /// A value is due to expire.
    Due,
    /// The read opened a view, to be read from this namespace on.
    Viewed(Box<ShardView>, u8),
    /// No client waits for the result.
    Found(Finding),
    /// The read is refused.
    Refused(Refusal),
}

impl From<Refusal> for Unread {
    fn from(refusal: Refusal) -> Unread {
        Unread::Refused(refusal)
    }
}

impl ReadTask {
    /// Returns a task whose query depends on neither the time nor the slots of the shard.
    pub(super) fn without_time(
        replica: ReplicaId,
        engine: Arc<dyn StorageEngine>,
        (origin, request): (Origin, RequestId),
        query: Query,
    ) -> ReadTask {
        ReadTask {
            replica,
            engine,
            origin,
            request,
            now_ms: 0,
            seen_ms: 0,
            ahead_ms: 0,
            deadline: Nanos::ZERO,
            applied_index: 0,
            freshness: None,
            slots: None,
            query,
            values: Values::Unknown,
            expects_repair: false,
            beyond: Beyond::None,
            unlocked: None,
        }
    }

    /// Reads from memory alone, or from disk too. Returns `None` if the data are not in memory. A reader
    /// thread calls this with [`ReadTier::All`], which always returns an answer.
    pub fn run(&self, tier: ReadTier) -> Option<ReadDone> {
        let result = match self.read(tier)? {
            Ok(answer) if tier == ReadTier::All => self.still_own().map(|()| answer).map_err(Unread::Refused),
            result => result,
        };
        Some(self.end(result))
    }

    /// Like [`Self::run`] with [`ReadTier::All`], but a program keeps the limits that it has on the executor. Returns `None` if
    /// it exceeds them, so it neither takes long nor waits for memory.
    pub fn try_run(&self) -> Option<ReadDone> {
        if !matches!(self.query, Query::Program { .. }) {
            return self.run(ReadTier::All);
        }
        let result = self.execute((ReadTier::All, true), None).ok()?;
        Some(self.end(result.and_then(|answer| self.still_own().map(|()| answer).map_err(Unread::Refused))))
    }

    /// True if [`Self::try_run`] is short, even if the task [may take long](Self::may_take_long).
    pub fn may_be_tried(&self) -> bool {
        match self.query {
            Query::Program { is_light, .. } => is_light || self.query.bytes() <= TRIED_BYTES_MAX,
            Query::Scan { limit, .. } => limit <= TRIED_ITEMS_MAX,
            _ => false,
        }
    }

    /// True if the task may walk a whole collection or shard.
    pub fn may_take_long(&self) -> bool {
        let is_slow = |command: &ProgramCommand| {
            let is_fast = |spec: &CommandSpec| spec.flags.contains(CommandFlags::FAST);
            command.args[0] != names::BATCH && !table::lookup(&command.args[0]).is_some_and(is_fast)
        };
        match &self.query {
            Query::Get { .. }
            | Query::Exists { .. }
            | Query::Versions(..)
            | Query::Fetch(..)
            | Query::Changes(_) => false,
            Query::Program { program, .. } => directive::split(program).1.iter().any(is_slow),
            Query::Scan { .. } | Query::Count { .. } | Query::Page(_) | Query::Garbage { .. } => true,
            // A halted replica waits for the other jobs.
            Query::Repair(job) => matches!(job, Job::Rebuild { .. }),
        }
    }

    /// False for the tasks of a replica itself.
    pub fn has_client(&self) -> bool {
        !matches!(
            self.query,
            Query::Versions(..) | Query::Garbage { .. } | Query::Repair(_) | Query::Fetch(..)
        )
    }

    pub(super) fn end(&self, result: Result<Answer, Unread>) -> ReadDone {
        let (origin, request) = (self.origin, self.request);
        let result = match result {
            Ok(answer) => Ok(answer),
            Err(Unread::Due) => return self.due(),
            Err(Unread::Viewed(view, namespace)) => {
                return ReadDone(End::Viewed { origin, request, namespace, view });
            }
            Err(Unread::Found(finding)) => return ReadDone(End::Found { replica: self.replica, finding }),
            Err(Unread::Refused(refusal)) => Err(refusal),
        };
        ReadDone(End::Answered { origin, reply: Reply { id: request, result } })
    }

    /// Returns the same read, to be repeated when the log has recorded the expiry.
    fn due(&self) -> ReadDone {
        let read = ReadRequest {
            origin: self.origin,
            request: self.request,
            query: self.query.clone(),
            slots: self.slots,
            stale: self.freshness.is_some(),
            deadline: self.deadline,
            as_of_ms: Some(self.now_ms),
        };
        ReadDone(End::Due { replica: self.replica, read: Box::new(read) })
    }

    /// Returns the data for a read of many keys.
    pub(super) fn source(&self) -> (&dyn StorageEngine, &Beyond) {
        (self.engine.as_ref(), &self.beyond)
    }

    /// True if a visible value with this expiry has expired by the shard's time, but the log does not say so yet.
    pub(super) fn is_due(&self, expiry_ms: u64) -> bool {
        expiry_ms != 0 && expiry_ms <= self.now_ms
    }

    /// Checks that the keys of the query have not moved to a child shard and been trimmed here since the task
    /// was created.
    pub(super) fn still_own(&self) -> Result<(), Refusal> {
        let failed = |why: String| Refusal::Internal { why };
        match split::read(self.engine.as_ref()) {
            Ok(Ok(Some(own))) if self.has_moved(own.slots) => {
                Err(Refusal::Unavailable { why: SPLITTING.to_owned() })
            }
            // The engine may have been trimmed before it was destroyed. Only a view keeps its keys.
            Err(error @ StoreError::Destroyed { .. }) if !matches!(self.query, Query::Page(_)) => {
                Err(Refusal::Unavailable { why: error.to_string() })
            }
            Ok(Ok(_)) | Err(StoreError::Destroyed { .. }) => Ok(()),
            Ok(Err(error)) => Err(failed(error.to_string())),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// True if the query is not within the shard's present slots.
    pub(super) fn has_moved(&self, own: SlotRange) -> bool {
        Some(own) != self.slots && !self.query.lies_in(own)
    }

    fn read(&self, tier: ReadTier) -> Option<Result<Answer, Unread>> {
        Some(match &self.query {
            Query::Get { namespace, slot, key } | Query::Exists { namespace, slot, key } => {
                let (engine, key) = (self.engine.as_ref(), StoredKeyBuf::new(*namespace, *slot, key));
                let found = match self.query {
                    Query::Get { .. } => engine.get(key.as_bytes(), tier),
                    _ => machine::header_of(engine, key.as_bytes(), tier).map(|(lookup, _)| lookup),
                };
                let is_whole = tier == ReadTier::All && matches!(self.query, Query::Get { .. });
                let found = found.map_err(machine::ReadError::from).and_then(|lookup| match lookup {
                    Lookup::Found(record) if is_whole => {
                        match whole::of_key(self.source(), key.as_bytes(), record)? {
                            Some(head) if whole::is_needed(&head) => Err(machine::command::LOST.into()),
                            found => Ok(found.map_or(Lookup::Missing, Lookup::Found)),
                        }
                    }
                    lookup => Ok(lookup),
                });
                match found {
                    Ok(lookup) => self.answer_of(lookup)?,
                    Err(error) => Err(failed(&error, self.expects_repair).into()),
                }
            }
            // The write itself reports an error.
            Query::Fetch(_, key) => self.answer_of(self.engine.get(key, tier).unwrap_or(Lookup::Missing))?,
            Query::Program { is_light: false, .. } if tier == ReadTier::Memory => return None,
            Query::Program { .. } => self.execute((tier, tier == ReadTier::Memory), None).ok()?,
            Query::Scan { .. }
            | Query::Count { .. }
            | Query::Page(_)
            | Query::Garbage { .. }
            | Query::Repair(_)
                if tier == ReadTier::Memory =>
            {
                return None;
            }
            Query::Count { namespace, slots } => {
                machine::count_stored(self.engine.as_ref(), *namespace, *slots)
                    .map(|count| Answer::Counted { count })
                    .map_err(|error| failed(&error.into(), self.expects_repair).into())
            }
            Query::Scan { namespace, slots, scan, limit } => self.scan(*namespace, *slots, scan, *limit),
            Query::Changes(selected) => self.changes(selected, tier)?,
            Query::Page(page) => {
                let (view, at, limit) = &**page;
                view.read(at, *limit).map_err(Unread::Refused)
            }
            Query::Versions(id, keys) => {
                let found = waiters::has_changed(self.engine.as_ref(), keys, self.now_ms, tier)?;
                // After an error, the client's next read reports it.
                Err(Unread::Found(Finding::Versions(*id, found.unwrap_or(true))))
            }
            Query::Garbage { slots, from } => Err(Unread::Found(self.find_garbage(*slots, from))),
            Query::Repair(job) => {
                Err(Unread::Found(Finding::Repair(job.run(self.engine.as_ref(), self.replica.shard))))
            }
        })
    }

    /// Returns the answer to a query of one key; `None` if the key is not in memory.
    pub(super) fn answer_of(&self, lookup: Lookup) -> Option<Result<Answer, Unread>> {
        let found = match (lookup, &self.query) {
            (Lookup::NotInMemory, _) => return None,
            (Lookup::Found(record), Query::Fetch(number, key)) if record.len() <= RECORD_BYTES_MAX => {
                return Some(Err(Unread::Found(Finding::Fetched(*number, Some((key.clone(), record))))));
            }
            (_, Query::Fetch(number, _)) => return Some(Err(Unread::Found(Finding::Fetched(*number, None)))),
            (Lookup::Found(record), _) => machine::visible(record, self.seen_ms),
            (Lookup::Missing, _) => Ok(None),
        };
        let freshness = self.freshness;
        let answer = match found {
            Ok(Some(value)) if self.is_due(value.expiry_ms) => return Some(Err(Unread::Due)),
            Ok(found) if matches!(self.query, Query::Exists { .. }) => {
                Ok(Answer::Exists { exists: found.is_some(), freshness })
            }
            Ok(None) => Ok(Answer::Value { value: None, freshness }),
            Ok(Some(value)) if !is_string(value.flags) => {
                return refusal_of_head(value).map(|it| Err(it.into()));
            }
            Ok(Some(value)) => value.expand().map(|it| Answer::Value {
                value: Some(Value { data: it.data, version: it.version }),
                freshness,
            }),
            Err(error) => Err(error),
        };
        Some(answer.map_err(|error| failed(&error.into(), self.expects_repair).into()))
    }

    /// Runs the query, which is a program, over `located` or else over the engine. Fails with the stored keys that it
    /// has missed in memory, or with none if it needs a thread in any case.
    pub(super) fn execute(
        &self,
        (tier, is_brief): (ReadTier, bool),
        located: Option<&Look<'_>>,
    ) -> Result<Result<Answer, Unread>, Vec<Vec<u8>>> {
        let Query::Program { program, value_bytes_max, .. } = &self.query else { unreachable!("a program") };
        match &self.unlocked {
            // Only prepares from before the view count, so a long read cannot starve.
            Some(_) if located.is_none() => {
                let mut done = None;
                let viewed = self
                    .engine
                    .read_consistently(&mut |look| done = Some(self.execute((tier, is_brief), Some(look))));
                return match viewed {
                    Ok(()) => done.expect("an engine calls back once"),
                    Err(error) => Ok(Err(failed(&error.into(), self.expects_repair).into())),
                };
            }
            Some(unlocked) if unlocked.is_overtaken(program) => {
                return Ok(Err(Refusal::Unavailable { why: LOCKED.to_owned() }.into()));
            }
            _ => {}
        }
        let task = ProgramTask {
            engine: self.engine.as_ref(),
            tier,
            is_brief,
            located,
            applied_index: self.applied_index,
            now_ms: self.now_ms,
            seen_ms: self.seen_ms,
            ahead_ms: self.ahead_ms,
            value_bytes_max: *value_bytes_max,
            seed: self.applied_index ^ (self.request.0 << 16) ^ (self.origin.connection.0 << 40),
        };
        Ok(match program::run(&task, program) {
            Ok(replies) => {
                Ok(Answer::Executed { index: self.applied_index, replies, freshness: self.freshness })
            }
            Err(ReadHalt::NotInMemory | ReadHalt::NeedsView) => return Err(Vec::new()),
            Err(ReadHalt::Misses(keys)) => return Err(keys),
            Err(ReadHalt::Due) => Err(Unread::Due),
            Err(ReadHalt::Failed(error)) => Err(failed(&error, self.expects_repair).into()),
            Err(ReadHalt::Writes) => {
                Err(Refusal::Internal { why: "a read-only command wrote data".to_owned() }.into())
            }
        })
    }
}

/// True if a value with these flags is no head of a collection.
pub(super) fn is_string(flags: u8) -> bool {
    flags < Kind::Hash.flags()
}

/// Returns the refusal of a get that has found a head; `None` for a paged string, which a reader thread assembles.
#[cold]
fn refusal_of_head(mut head: machine::LazyValue) -> Option<Refusal> {
    match head.entry() {
        Ok(head) if paged::is_large(&head) => Some(Refusal::Conflict { why: LONG_STRING.to_owned() }),
        Ok(head) if head.kind() == Kind::Paged => None,
        _ => Some(wrong_type()),
    }
}
