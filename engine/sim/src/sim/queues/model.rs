//! Checks that an application sees a single Redis: a keyspace in memory executes each job once, in the order of the log, and
//! must give the same replies.
//!
//! A job takes effect at its entry. It sees no key or field that has expired by then, and all others. A script counts times
//! to live from the start of its run. A job without an entry must see one such moment between its start and its answer.
//!
//! The model shares only the code of the commands with the cluster. It runs no Lua, has no sessions, stored rows or collect
//! entries, and removes expired keys and fields at once.

use bytes::Bytes;
use net::protocol::ProgramCommand;
use net::resp::{Value, decode_value};

use super::jobs::Job;
use crate::cluster::level::{FLOOR, Level, NEWEST};
use crate::machine::names::FLUSH;
use crate::machine::pipeline;
use crate::machine::redis::memory::{Memory, MemoryError};
use crate::machine::redis::{self, Collections, Entry, Keyspace, head};
use crate::sim::commands::{at_time, calls_of, compare, next_expiry, scripted_reply};
use crate::sim::oracle::{Execution, Verdict, violated};

/// The limit of the simulated nodes, and what the errors of the commands call it.
const VALUE_BYTES_MAX: usize = 8 << 10;
/// Part of the error that stands in an entry for a long reply. Only the first attempt gets the reply itself.
pub(crate) const UNKEPT_REPLY: &str = "its reply was too long to keep for a retry";
const LIMIT_NAME: &str = "proto-max-bulk-len";
/// A key with more elements is large. The replies of a script could then exceed an entry.
const LENGTH_MAX: u64 = 16;

/// The keys of an application.
pub struct Model {
    /// The empty state, and the one after each committed job, at the time of its entry.
    states: Vec<Memory>,
    /// The indexes of these entries. They rise, because the log of a child continues that of its parent.
    indexes: Vec<u64>,
    /// The latest expiry that a job without an entry has seen.
    seen_ms: u64,
}

/// What a job must see at least: the number of a state, and a time.
#[derive(Clone, Copy)]
pub struct Since(usize, u64);

impl Model {
    pub fn new(is_one_shard: bool) -> Model {
        let mut memory = Memory::default();
        (memory.is_one_shard, memory.value_bytes_max) = (is_one_shard, VALUE_BYTES_MAX);
        Model { states: vec![memory], indexes: Vec::new(), seen_ms: 0 }
    }

    /// Undoes the jobs after an entry, as a restore does.
    pub fn rewind(&mut self, index: u64) {
        self.indexes.retain(|own| *own <= index);
        self.states.truncate(self.indexes.len() + 1);
        self.seen_ms = 0;
    }

    fn last(&self) -> &Memory {
        self.states.last().expect("it begins with one")
    }

    pub fn now(&self) -> Since {
        Since(self.states.len() - 1, self.seen_ms)
    }

    pub fn keys(&self) -> impl Iterator<Item = (u8, Bytes)> {
        self.last().entries().map(|(namespace, key, _)| (namespace, key.clone()))
    }

    /// Returns a key that should be deleted, so that no reply gets too long.
    pub(crate) fn large_key(&self) -> Option<(u8, Bytes)> {
        let found = self.last().entries().find(|(.., entry)| head::length(entry) > LENGTH_MAX);
        found.map(|(namespace, key, _)| (namespace, key.clone()))
    }

    /// Returns the length of a list.
    pub fn length(&self, key: &[u8]) -> u64 {
        let found = self.last().entries().find(|(_, name, _)| name[..] == *key);
        found.map_or(0, |(_, _, entry)| head::length(entry))
    }

    /// True if a key was absent at some moment since then.
    pub(crate) fn has_lacked(&self, key: &[u8], Since(first, _): Since) -> bool {
        self.states[first..].iter().any(|state| state.entries().all(|(_, name, _)| name[..] != *key))
    }

    /// Executes a job, and compares the replies with those of its entry.
    pub fn execute(&mut self, job: &Job, execution: &Execution) -> Verdict {
        let Execution { index, clock_ms, .. } = *execution;
        if clock_ms < self.seen_ms {
            let detail =
                format!("entry {index} has the time {clock_ms}, after a client saw {}", self.seen_ms);
            return violated("an expiry is final", detail);
        }
        let mut memory = at_time(self.last(), clock_ms);
        memory.level = execution.level.min(NEWEST);
        let difference = match job.commands() {
            [ProgramCommand { namespace, args }] if args[0] == FLUSH => {
                self.keys().for_each(|(_, key)| drop(memory.run(*namespace, &["DEL".into(), key])));
                None
            }
            _ => difference(&mut memory, job, execution.times, &execution.replies),
        };
        self.states.push(at_time(&memory, clock_ms));
        self.indexes.push(index);
        let Some(difference) = difference else { return Ok(()) };
        let property = match job.has_scripts() {
            true => "a script is atomic",
            false if job.is_pipeline() => "a pipeline takes effect in its order",
            false => "collections keep their elements",
        };
        violated(property, format!("entry {index} at {clock_ms}, run at {}: {difference}", execution.times.0))
    }

    /// Checks the replies of a job without an entry. It must have changed nothing.
    pub fn observe(&mut self, job: &Job, replies: &Bytes) -> Verdict {
        let (Since(first, since_ms), mut detail) = (job.since, String::new());
        let earliest_in = |state: &Memory| {
            let first = at_time(state, state.now_ms.max(since_ms));
            for moment in std::iter::successors(Some(first), |it| Some(at_time(it, next_expiry(it)?))) {
                let own = [(moment.now_ms, 0)];
                let all_times = if job.has_scripts() { &job.runs[..] } else { &own[..] };
                // A read has the level that its node knows.
                for (times, level) in all_times.iter().flat_map(|it| [(it, NEWEST), (it, FLOOR)]) {
                    let mut memory = moment.clone();
                    memory.level = level;
                    let found = difference(&mut memory, job, *times, replies);
                    memory.now_ms = moment.now_ms;
                    if found.is_none() && memory.entries().eq(moment.entries()) {
                        return Some(moment.now_ms);
                    }
                    detail +=
                        &format!("\n  at {}: {}", moment.now_ms, found.as_deref().unwrap_or("it writes"));
                }
            }
            None
        };
        let Some(earliest_ms) = self.states[first..].iter().filter_map(earliest_in).min() else {
            return violated("a read sees one moment of its duration", detail);
        };
        self.seen_ms = self.seen_ms.max(earliest_ms);
        Ok(())
    }
}

/// Executes a job at a time with its lead over the wall clocks. Describes the first of the `replies` that is another one.
fn difference(
    memory: &mut Memory,
    job: &Job,
    (now_ms, ahead_ms): (u64, i64),
    replies: &Bytes,
) -> Option<String> {
    let mut rest = replies.clone();
    let mut replies = Vec::from_iter(std::iter::from_fn(|| decode_value(&mut rest).expect("replies")));
    let commands = job.commands();
    if replies.is_empty() || (replies.len() != commands.len() && !job.is_pipeline()) {
        return Some(format!("{} commands have the replies {replies:?}", commands.len()));
    }
    // A limit undoes a transaction, and ends a pipeline of scripts.
    let is_limit = |reply: &Value| matches!(reply, Value::Error(text) if text.contains(LIMIT_NAME));
    if job.is_pipeline() {
        replies.pop_if(|last| job.has_scripts() && is_limit(last));
    } else if (job.has_scripts() || commands.len() > 1) && !job.is_read() && is_limit(&replies[0]) {
        return None;
    }
    memory.now_ms = now_ms;
    let mut keys = Shifted { memory, ahead_ms };
    let mut pairs = Vec::new();
    for (step, reply) in pipeline::steps(commands).zip(replies) {
        let own = &commands[step.commands.clone()];
        match reply {
            reply if !step.is_transaction() => pairs.push((&own[0], reply)),
            // A batch ends with a transaction that it has undone. With scripts, each command of it gets the error.
            Value::Array(all) if all.first().is_some_and(is_limit) => break,
            reply if is_limit(&reply) => break,
            Value::Array(all) if all.len() == own.len() => pairs.extend(own.iter().zip(all)),
            reply => pairs.extend(own.iter().map(|command| (command, reply.clone()))),
        }
    }
    pairs.into_iter().find_map(|(ProgramCommand { namespace, args }, reply)| match (calls_of(args), reply) {
        (calls, Value::Error(text)) if text.contains(UNKEPT_REPLY) => {
            calls.unwrap_or_else(|| vec![args]).into_iter().for_each(|call| drop(keys.run(*namespace, call)));
            None
        }
        (None, reply) => compare(args, reply, keys.run(*namespace, args)),
        (Some(calls), Value::Array(replies)) if calls.len() == replies.len() => calls
            .into_iter()
            .zip(replies)
            .find_map(|(call, reply)| compare(call, reply, scripted_reply(call, keys.run(*namespace, call)))),
        (Some(calls), reply) => Some(format!("a script of {} calls replies {reply:?}", calls.len())),
    })
}

/// A keyspace whose time is ahead of the wall clocks.
struct Shifted<'a> {
    memory: &'a mut Memory,
    ahead_ms: i64,
}

impl Shifted<'_> {
    fn run(&mut self, namespace: u8, args: &[Bytes]) -> Value {
        let reply = redis::execute(self, namespace, args).expect("the model has no damage and no budget");
        self.memory.commit();
        reply
    }
}

impl Keyspace for Shifted<'_> {
    type Error = MemoryError;

    fn get(&mut self, namespace: u8, key: &[u8]) -> Result<Option<Entry>, MemoryError> {
        self.memory.get(namespace, key)
    }

    fn put(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), MemoryError> {
        self.memory.put(namespace, key, value)
    }

    fn delete(&mut self, namespace: u8, key: &[u8]) -> Result<(), MemoryError> {
        self.memory.delete(namespace, key)
    }

    fn now_ms(&self) -> u64 {
        self.memory.now_ms
    }

    fn ahead_ms(&self) -> i64 {
        self.ahead_ms
    }

    fn level(&self) -> Level {
        self.memory.level
    }

    fn value_bytes_max(&self) -> usize {
        self.memory.value_bytes_max
    }

    fn collections(&mut self) -> Option<&mut dyn Collections<Error = MemoryError>> {
        self.memory.collections()
    }
}
