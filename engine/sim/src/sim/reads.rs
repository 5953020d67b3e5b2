//! Reads, in place of the driver: those that a connection tries before a turn, reads of value files that are in flight for some
//! time, and reader threads.

use std::sync::Arc;

use net::protocol::{Access, Answer, Op, ReadConsistency, Request};
use net::resp;
use net::slot::slot_of;
use net::types::Value;
use raft::Nanos;

use super::files::Folder;
use super::oracle::value_files;
use super::perform::Task;
use super::plan::MS;
use super::stalls;
use super::world::{Happening, Place, World};
use crate::core::{Core, Event, Origin, ReadStart, ReadTask, ShortRead};
use crate::machine::directive::{self, Space};
use crate::machine::redis::table;
use crate::machine::{ReadValue, Replies, StoredValue, read_value};
use crate::store::values::{Located, ValueRead};
use crate::store::{Lookup, ReadTier};

/// Chance, in parts per million, that the driver cannot read a file itself.
const NO_RING: u64 = 50_000;
/// Greatest duration of a read, and of a slow one. A slow read outlasts a pass of the collector.
const READ: u64 = 2 * MS;
const SLOW_READ: u64 = 500 * MS;

/// Tries a request without a turn. A program of one short read stands for a command on a Redis port.
pub(super) fn start(core: &mut Core, time: (Nanos, u64), origin: Origin, request: &Request) -> ReadStart {
    let Op::Execute { program, consistency: Access::Read(ReadConsistency::Linearizable) } = &request.op
    else {
        if let Some(answer) = get_as_command(core, time, request) {
            return ReadStart::Answered(answer);
        }
        return core.start_read(|| time, (origin, request.id), request.shard, request.namespace, &request.op);
    };
    let (space, (directives, commands)) = (Space::of(program), directive::split(program));
    let is_plain = program.watched.is_empty() && directives.len() == usize::from(space == Space::OneShard);
    if let [command] = commands
        && is_plain
        && let Ok(spec) = table::resolve(&command.args)
        && ShortRead::is_possible(spec, &command.args)
        && let read = (ShortRead { space, namespace: command.namespace, spec, args: &command.args })
        && let Some((reply, _)) = core.read_command(|| time, request.shard, &read)
    {
        let replica = core.replicas().find(|it| it.id.shard == request.shard).expect("it has answered");
        let (index, mut replies) = (replica.raft.applied().0, Replies::default());
        replies.push(&reply);
        return ReadStart::Answered(Answer::Executed {
            index,
            replies: Some(replies.finish()),
            freshness: None,
        });
    }
    ReadStart::NeedsTurn
}

/// Tries every second linearizable get as a short `MGET`, so that the history checks short reads too.
fn get_as_command(core: &mut Core, time: (Nanos, u64), request: &Request) -> Option<Answer> {
    let Request {
        id,
        shard,
        namespace,
        op: Op::Get { ref key, consistency: ReadConsistency::Linearizable },
        ..
    } = *request
    else {
        return None;
    };
    let args = &["MGET".into(), key.clone()];
    let spec = table::resolve(args).ok().filter(|_| id.0.is_multiple_of(2))?;
    let (reply, _) =
        core.read_command(|| time, shard, &ShortRead { space: Space::Sharded, namespace, spec, args })?;
    let resp::Value::Array(replies) = reply else { panic!("MGET has replied {reply:?}") };
    let [resp::Value::Bulk(data)] = &replies[..] else {
        return Some(Answer::Value { value: None, freshness: None });
    };
    // Only the engine knows the version.
    let engine = core.replicas().find(|it| it.id.shard == shard).expect("it has answered").engine.as_ref();
    let Ok(ReadValue::Found(StoredValue { version, expiry_ms, .. })) =
        read_value(engine, namespace, slot_of(key), key, 0, ReadTier::Memory)
    else {
        return None;
    };
    // The history tolerates a late expiry, because clocks differ.
    if (1..=core.shard_time_ms(shard)).contains(&expiry_ms) {
        value_files::report("keys expire in time", format!("a short read returns {key:?} after its time"));
    }
    Some(Answer::Value { value: Some(Value { data: data.clone(), version }), freshness: None })
}

impl World {
    /// Starts a read.
    pub(super) fn begin_read(&mut self, place: Place, mut task: ReadTask) {
        let rng = &mut self.streams.values;
        let hosted = self.nodes[place.node].cores[place.core].hosted.get(&task.replica);
        let Some(hosted) = hosted.filter(|_| task.reads().next().is_some() && !rng.chance(NO_RING)) else {
            task.forget_values();
            let slowest = self.transactions.slow_read(task.origin.connection).unwrap_or(READ);
            return self.task(place, 20_000, slowest, Task::Read(task));
        };
        let is_slow = !self.healed && rng.chance(self.setup.plan.store.values.slow_reads);
        let slowest = match task.origin.connection {
            // It ends with the faults.
            stalls::CONNECTION => self.setup.plan.length.saturating_sub(self.now).clamp(READ, stalls::STALL),
            _ if is_slow => SLOW_READ,
            _ => READ,
        };
        let delay = rng.between(20_000, slowest);
        let task = Task::ReadValues { task, folder: hosted.engine.folder() };
        self.after(delay, Happening::Task(place, Box::new(task)));
    }

    /// Completes the reads of files in `folder`. They fail if a snapshot has replaced it, and a thread reads again.
    pub(super) fn end_read(&mut self, place: Place, mut task: ReadTask, folder: &Arc<Folder>) {
        let result = |read: &dyn ValueRead| {
            if !read.is_value() {
                return read.resume(&[]);
            }
            let data = folder.look(|names| value_files::read(names, read.extent(), "a read in flight"));
            data.flatten().map_or(Located::Known(Lookup::NotInMemory), |data| read.resume(&data))
        };
        let results: Vec<_> = task.reads().map(result).collect();
        self.counts.values_read += u64::from(task.reads().any(|read| read.is_value()));
        if let Some(done) = task.resume(results) {
            return self.push(place, Event::Read(done));
        }
        // The lookup has found its pointer in this folder.
        let hosted = self.nodes[place.node].cores[place.core].hosted.get(&task.replica);
        if !hosted.is_some_and(|it| Arc::ptr_eq(&it.engine.folder(), folder)) {
            task.forget_values();
        }
        self.begin_read(place, task);
    }
}
