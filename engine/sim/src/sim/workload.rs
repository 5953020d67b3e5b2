//! Operations of the simulated clients: keys, values that identify the write they came from, and the history
//! to check.

use std::collections::HashMap;

use bytes::Bytes;
use net::protocol::{
    Access, Answer, Expected, Mutation, MutationOutcome, Op, Program, ProgramCommand, ReadConsistency,
    Refusal, Reply, Watched, WriteConsistency,
};
use net::resp::{Value, decode_value};
use net::slot::slot_of;
use net::types::RequestId;

use super::bursts;
use super::client::Client;
use super::contents::{number_of, value_of};
use super::expiring::Expiring;
use super::history::{self, Action, End, History, Record};
use super::oracle::{Oracle, Records, Verdict, violated};
use super::plan::{Plan, Workload as Settings};
use super::rng::Rng;
use crate::machine::command::{self, StoredKey};
use crate::machine::names::BATCH;

/// The parts of a request that are needed to check its answer.
#[derive(Clone, Debug)]
pub struct Asked {
    /// The shard.
    pub shard: u32,
    /// Keys of the operation, in order.
    pub keys: Vec<Bytes>,
    /// Kind of the operation.
    pub kind: Kind,
    /// Client and slot that sent it.
    pub whose: (usize, usize),
}

/// Kinds of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A write.
    Write(WriteConsistency),
    /// A read.
    Read(ReadConsistency),
    /// A program that writes.
    Program,
    /// An operation whose answer is not checked.
    Other,
}

/// An operation that was generated but not sent yet.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The shard.
    pub shard: u32,
    /// The request. The session of a write is filled in at each attempt.
    pub op: Op,
    /// Action on each key for the history; empty for operations that are not part of it.
    pub actions: Vec<(Bytes, Action)>,
    /// Kind of the operation.
    pub kind: Kind,
    /// True if a write has a session and may be repeated.
    pub has_session: bool,
}

/// Share of the operations, in parts per million, that are programs with large values, in runs that have such values.
const LARGE_PROGRAMS: u64 = 100_000;

struct Key {
    name: Bytes,
    operations: u32,
}

/// State of all clients' operations.
pub struct Workload {
    pub(super) settings: Settings,
    pub(super) rng: Rng,
    pub(super) clients: Vec<Client>,
    /// True while clients start no new operations.
    pub(super) resting: bool,
    /// Operations to execute before new ones are generated.
    pub(super) assigned: Vec<Operation>,
    pub(super) expiring: Expiring,
    pub(super) shards: u32,
    /// Keys in use, by user shard from 1. Those after `settings.keys` are for bursts.
    keys: Vec<Vec<Key>>,
    next_key: u64,
    next_value: u64,
    /// The value of the last put that was generated for each key.
    last_put: HashMap<Bytes, u64>,
    next_request: u64,
    asked: HashMap<u64, Asked>,
    history: History,
    /// Number of operations answered so far.
    pub(super) answered: u64,
}

impl Workload {
    /// Creates the clients, without any operations.
    pub fn new(plan: &Plan, mut rng: Rng, expiring: Rng) -> Workload {
        let settings = plan.workload.clone();
        let clients = (0..settings.clients).map(|_| Client::new(&mut rng, settings.depth, plan)).collect();
        let mut workload = Workload {
            settings,
            rng,
            clients,
            resting: false,
            assigned: Vec::new(),
            expiring: Expiring::new(plan, expiring),
            shards: plan.shards,
            keys: Vec::new(),
            next_key: 0,
            next_value: 0,
            last_put: HashMap::new(),
            next_request: 0,
            asked: HashMap::new(),
            history: History::default(),
            answered: 0,
        };
        let count = plan.workload.keys + if plan.workload.bursts > 0 { bursts::KEYS } else { 0 };
        for shard in 1..=plan.shards {
            let keys = (0..count).map(|_| workload.new_key(shard)).collect();
            workload.keys.push(keys);
        }
        workload
    }

    /// Continues the workload of the `original` cluster on a restored one. Keys get the same names again, so the history begins
    /// with a put of each of the restored `records`.
    pub fn inherit(&mut self, original: &Workload, records: &Records) {
        (self.next_value, self.expiring.named) = (original.next_value, original.expiring.named);
        for (key, record) in records {
            let key =
                String::from_utf8_lossy(StoredKey::parse(key).expect("a stored key").user_key()).into_owned();
            let record = command::Record::parse(record).expect("a record");
            let action = Action::Put(number_of(&record.original().expect("nothing is damaged")));
            let end = End::Ok { at: 0, answer: history::Answer::Stored, version: Some(record.version()) };
            self.history.extend([Record { key, client: u32::MAX, invoked: 0, action, end }]);
        }
    }

    fn new_key(&mut self, shard: u32) -> Key {
        loop {
            let name = format!("k{}", self.next_key);
            self.next_key += 1;
            if self.initial_shard(slot_of(name.as_bytes())) == shard {
                return Key { name: Bytes::from(name), operations: 0 };
            }
        }
    }

    /// Returns the shard that has a slot before any split.
    pub(super) fn initial_shard(&self, slot: u16) -> u32 {
        1 + u32::from(slot) * self.shards / 16384
    }

    fn keys_of(&mut self, shard: u32) -> &mut Vec<Key> {
        &mut self.keys[usize::try_from(shard - 1).expect("few shards")]
    }

    /// Returns what is known of a request.
    pub fn asked(&self, request: RequestId) -> Option<Asked> {
        self.asked.get(&request.0).cloned()
    }

    /// Registers a request and returns its id.
    pub fn register(&mut self, asked: Asked) -> RequestId {
        self.next_request += 1;
        self.asked.insert(self.next_request, asked);
        RequestId(self.next_request)
    }

    /// Removes a request and returns what was known of it.
    pub(crate) fn unregister(&mut self, request: RequestId) -> Option<Asked> {
        self.asked.remove(&request.0)
    }

    /// Records the end of an operation.
    pub fn record(&mut self, client: usize, operation: &Operation, invoked: u64, ends: &[End]) {
        self.answered += 1;
        for ((key, action), end) in operation.actions.iter().zip(ends) {
            self.expiring.observe(key, *action, invoked, *end);
            let key = String::from_utf8_lossy(key).into_owned();
            let client = u32::try_from(client).expect("few clients");
            self.history.extend([Record { key, client, invoked, action: *action, end: *end }]);
        }
    }

    /// Checks the history of all clients.
    pub fn check_history(&mut self) -> Verdict {
        self.expiring.check()?;
        self.history.extend(self.expiring.expiries());
        match self.history.check() {
            Ok(()) => Ok(()),
            // This proves nothing: too many writes with unknown outcome on one key.
            Err(history::Violation::Undecided { .. }) => Ok(()),
            Err(violation) => violated("linearizability", violation.to_string()),
        }
    }

    /// Returns a random operation of a client.
    pub(crate) fn make_up(&mut self, client: usize) -> Operation {
        if let Some(operation) = self.make_up_expiring() {
            return operation;
        }
        let shard = 1 + self.rng.below_u32(self.shards);
        if self.rng.chance(self.settings.updates) {
            return self.update(shard);
        }
        if self.settings.has_large_values() && self.rng.chance(LARGE_PROGRAMS) {
            return self.large_program(shard);
        }
        let key = self.some_key(shard);
        self.any_operation(shard, key, client)
    }

    /// Returns an operation of a burst: mostly a put. Most use keys of their own, because the time to check a history
    /// doubles with each concurrent write of a key.
    pub(crate) fn make_up_for_burst(&mut self, shard: u32, client: usize) -> Operation {
        if self.rng.chance(self.settings.updates) {
            return self.update(shard);
        }
        let own = self.settings.keys + self.rng.index(bursts::KEYS);
        let key = if self.rng.chance(125_000) { self.some_key(shard) } else { self.use_key(shard, own) };
        match self.rng.below(100) {
            0..=74 => self.put(shard, key),
            75..=79 => self.put_expiring(shard),
            _ => self.any_operation(shard, key, client),
        }
    }

    fn any_operation(&mut self, shard: u32, key: Bytes, client: usize) -> Operation {
        match self.rng.below(100) {
            0..=34 => self.put(shard, key),
            35..=39 => self.put_two(shard, key),
            40..=47 => {
                self.write(shard, vec![Mutation::Delete { key: key.clone() }], vec![(key, Action::Delete)])
            }
            48..=62 => self.swap(shard, key, client),
            63..=64 => self.put_expiring(shard),
            65 => self.scan(shard),
            66 => self.program(shard),
            67..=69 if self.settings.has_large_values() => self.read_by_program(shard, key),
            67..=82 => read(shard, key, ReadConsistency::Linearizable),
            83..=93 => read(shard, key, ReadConsistency::Follower),
            _ => read(shard, key, ReadConsistency::Stale),
        }
    }

    fn some_key(&mut self, shard: u32) -> Bytes {
        let position = self.rng.index(self.settings.keys);
        self.use_key(shard, position)
    }

    fn use_key(&mut self, shard: u32, position: usize) -> Bytes {
        let operations_max = self.settings.key_operations;
        let key = &mut self.keys_of(shard)[position];
        key.operations += 1;
        let name = key.name.clone();
        if key.operations == operations_max {
            let fresh = self.new_key(shard);
            self.keys_of(shard)[position] = fresh;
        }
        name
    }

    /// Returns a key in use that belongs to the shard.
    pub(super) fn some_name(&mut self, shard: u32) -> Bytes {
        self.keys_of(shard)[0].name.clone()
    }

    pub(super) fn new_value(&mut self) -> (u64, Bytes) {
        self.next_value += 1;
        (self.next_value, value_of(self.next_value, &self.settings))
    }

    /// Returns a put of a new value.
    pub fn put(&mut self, shard: u32, key: Bytes) -> Operation {
        let (number, value) = self.new_value();
        self.last_put.insert(key.clone(), number);
        let put = Mutation::Put { key: key.clone(), value, ttl_ms: None };
        self.write(shard, vec![put], vec![(key, Action::Put(number))])
    }

    fn put_two(&mut self, shard: u32, key: Bytes) -> Operation {
        let other = self.some_key(shard);
        if other == key {
            return self.put(shard, key);
        }
        let ((one, value), (two, other_value)) = (self.new_value(), self.new_value());
        let puts = vec![
            Mutation::Put { key: key.clone(), value, ttl_ms: None },
            Mutation::Put { key: other.clone(), value: other_value, ttl_ms: None },
        ];
        self.write(shard, puts, vec![(key, Action::Put(one)), (other, Action::Put(two))])
    }

    fn swap(&mut self, shard: u32, key: Bytes, client: usize) -> Operation {
        // What a client has read is mostly out of date, so compressed values would seldom be equal.
        let guess = self.last_put.get(&key).filter(|_| self.settings.has_large_values() && self.rng.coin());
        let (expected, before) = match (guess.copied(), self.clients[client].memory.get(&key).copied()) {
            (None, Some((value, version))) if self.rng.coin() => (Expected::Version(version), Some(value)),
            (Some(value), _) | (None, Some((value, _))) => {
                (Expected::Value(value_of(value, &self.settings)), Some(value))
            }
            (None, None) => (Expected::Absent, None),
        };
        let (number, value) = self.new_value();
        let new = (!self.rng.chance(150_000)).then_some((number, value));
        let action = Action::Swap { expected: before, new: new.as_ref().map(|(number, _)| *number) };
        let swap = Mutation::CompareAndSwap { key: key.clone(), expected, new: new.map(|(_, value)| value) };
        self.write(shard, vec![swap], vec![(key, action)])
    }

    /// Returns a program that reads a key of the history, in the log or outside of it. Programs must see the original
    /// bytes of compressed values.
    fn read_by_program(&mut self, shard: u32, key: Bytes) -> Operation {
        let program = Program::single(slot_of(&key), 0, vec![Bytes::from_static(b"GET"), key.clone()]);
        let (kind, consistency) = match self.rng.coin() {
            true => (Kind::Program, Access::Write(WriteConsistency::Strong)),
            false => (Kind::Read(ReadConsistency::Linearizable), Access::Read(ReadConsistency::Linearizable)),
        };
        let op = Op::Execute { program, consistency };
        Operation { shard, op, actions: vec![(key, Action::Get)], kind, has_session: true }
    }

    /// Returns a put, with a time to live, to a key that is written repeatedly. Only the agreement of all
    /// replicas on it is checked.
    fn put_expiring(&mut self, shard: u32) -> Operation {
        let key = self.some_name(shard);
        let related_key = Bytes::from([b"{", &key[..], b"}ttl"].concat());
        let ttl_ms = Some(self.rng.between(1, 3_000));
        let (_, value) = self.new_value();
        self.write(shard, vec![Mutation::Put { key: related_key, value, ttl_ms }], Vec::new())
    }

    /// Returns a random program. The history does not include its keys. Instead, its answer must equal the
    /// outcome of the state machine for its entry, and all replicas must agree on the changes.
    fn program(&mut self, shard: u32) -> Operation {
        let number = self.rng.between(1, 2_000);
        let names: &[&[&str]] = match self.rng.below(6) {
            0 => &[&["INCR", "n"]],
            1 => &[&["APPEND", "a", "#"], &["STRLEN", "a"], &["INCRBY", "n", "#"]],
            2 => &[&["SET", "e", "#", "PX", "#"], &["PTTL", "e"], &["EXISTS", "a", "e", "n"]],
            3 => &[&["GETDEL", "a"], &["INCR", "a"]],
            4 => &[&["RENAME", "a", "n"], &["INCR", "n"], &["INCR", "e"]],
            _ => &[&["GET", "n"], &["MGET", "a", "e"]],
        };
        self.execute(shard, names, number)
    }

    /// Like [`Self::program`], with commands that a leader may compute; or a put of their counter.
    fn update(&mut self, shard: u32) -> Operation {
        let number = self.rng.between(1, 2_000);
        let names: &[&[&str]] = match self.rng.below(6) {
            0..=1 => &[&["INCR", "n"]],
            2 => &[&["APPEND", "e", "#"], &["PEXPIRE", "e", "#"]],
            3 => &[&["DECR", "a"], &["GET", "n"], &["PTTL", "e"]],
            4 => &[&[BATCH, "n"], &["INCRBY", "n", "#"], &["APPEND", "a", "#"], &["INCR", "n"]],
            _ => {
                let key = Bytes::from([b"{", &self.some_name(shard)[..], b"}n"].concat());
                let (value, ttl_ms) = (Bytes::from(number.to_string()), self.rng.coin().then_some(number));
                return self.write(shard, vec![Mutation::Put { key, value, ttl_ms }], Vec::new());
            }
        };
        self.execute(shard, names, number)
    }

    /// Like [`Self::program`], with large values: some are in the log as they are stored, and others are computed.
    fn large_program(&mut self, shard: u32) -> Operation {
        let number = self.rng.between(1, 2_000);
        let names: &[&[&str]] = match self.rng.below(8) {
            0 => &[&["SET", "b", "*"]],
            1 => &[&["MSET", "b", "*", "c", "*"]],
            2 => &[&["SET", "c", "*"], &["SET", "b", "*", "PX", "#"], &["APPEND", "c", "#"]],
            3 => &[&["APPEND", "b", "#"], &["PEXPIRE", "c", "#"]],
            4 => &[&["SET", "b", "*"], &["RENAME", "b", "d"], &["GETDEL", "c"]],
            5 => &[&["GET", "b"]],
            6 => &[&["RENAME", "c", "t"], &["RENAME", "d", "c"], &["RENAMENX", "t", "d"]],
            _ => &[&["GET", "d"], &["MGET", "b", "c"]],
        };
        self.execute(shard, names, number)
    }

    /// Returns the program with these commands. A letter stands for a key, `#` for `number`, and `*` for a new value.
    fn execute(&mut self, shard: u32, names: &[&[&str]], number: u64) -> Operation {
        let key = self.some_name(shard);
        let related = |name: &str| Bytes::from([b"{", &key[..], b"}", name.as_bytes()].concat());
        let mut arg = |arg: &&str| match *arg {
            "*" => self.new_value().1,
            "#" => Bytes::from(number.to_string()),
            name if name.len() == 1 => related(name),
            word => Bytes::copy_from_slice(word.as_bytes()),
        };
        let command =
            |args: &&[&str]| ProgramCommand { namespace: 0, args: args.iter().map(&mut arg).collect() };
        let commands = names.iter().map(command);
        let watched = number.is_multiple_of(4).then(|| Watched {
            namespace: 0,
            key: related("n"),
            version: number / 4,
        });
        let watched = watched.into_iter().collect();
        let program = Program { slot: slot_of(&key), watched, commands: commands.collect() };
        let (kind, consistency) = match names[0][0] {
            "GET" if number.is_multiple_of(2) => (Kind::Other, Access::Read(ReadConsistency::Linearizable)),
            "GET" => (Kind::Read(ReadConsistency::Stale), Access::Read(ReadConsistency::Stale)),
            _ => (Kind::Program, Access::Write(WriteConsistency::Strong)),
        };
        let op = Op::Execute { program, consistency };
        // Clients of earlier releases send programs without a session.
        Operation { shard, op, actions: Vec::new(), kind, has_session: !number.is_multiple_of(5) }
    }

    fn scan(&mut self, shard: u32) -> Operation {
        let consistency =
            if self.rng.coin() { ReadConsistency::Stale } else { ReadConsistency::Linearizable };
        let op = Op::Scan {
            start: Bytes::new(),
            end: None,
            limit: 10,
            consistency,
            keys_only: consistency == ReadConsistency::Stale,
        };
        Operation { shard, op, actions: Vec::new(), kind: Kind::Other, has_session: false }
    }

    pub(super) fn write(
        &mut self,
        shard: u32,
        mutations: Vec<Mutation>,
        actions: Vec<(Bytes, Action)>,
    ) -> Operation {
        let consistency = match self.rng.chance(self.settings.weak) {
            false => WriteConsistency::Strong,
            true if self.rng.coin() => WriteConsistency::Leader,
            true => WriteConsistency::Eventual,
        };
        Operation {
            shard,
            op: Op::Write { session: None, consistency, mutations },
            actions,
            kind: Kind::Write(consistency),
            has_session: !self.rng.chance(self.settings.no_session),
        }
    }

    /// Returns a write to every shard and a read of every key: a recovered cluster must answer all of them.
    pub(crate) fn last_operations(&mut self) -> Vec<Operation> {
        let mut all: Vec<Operation> = self.last_expiring_reads().collect();
        for shard in 1..=self.shards {
            let names: Vec<Bytes> = self.keys_of(shard).iter().map(|key| key.name.clone()).collect();
            let mut put = self.put(shard, names[0].clone());
            put.has_session = true;
            if let Op::Write { consistency, .. } = &mut put.op {
                *consistency = WriteConsistency::Strong;
            }
            put.kind = Kind::Write(WriteConsistency::Strong);
            all.push(put);
            for name in names {
                all.push(read(shard, name.clone(), ReadConsistency::Follower));
                all.push(read(shard, name, ReadConsistency::Linearizable));
            }
        }
        all
    }
}

pub(super) fn read(shard: u32, key: Bytes, consistency: ReadConsistency) -> Operation {
    // Stale reads are checked when they are answered.
    let actions = match consistency {
        ReadConsistency::Stale => Vec::new(),
        ReadConsistency::Linearizable | ReadConsistency::Follower => vec![(key.clone(), Action::Get)],
    };
    let op = Op::Get { key, consistency };
    Operation { shard, op, actions, kind: Kind::Read(consistency), has_session: false }
}

/// Returns the value that a read of one key has found.
fn found(operation: &Operation, answer: &Answer) -> Option<Bytes> {
    match answer {
        Answer::Value { value, .. } => value.as_ref().map(|value| value.data.clone()),
        Answer::Executed { replies: Some(replies), .. } if !operation.actions.is_empty() => {
            match decode_value(&mut replies.clone()) {
                Ok(Some(Value::Bulk(data))) => Some(data),
                Ok(Some(Value::Null)) => None,
                other => panic!("GET has replied {other:?}"),
            }
        }
        _ => None,
    }
}

/// Checks all bytes of a value that was read; the history has only its number.
pub(crate) fn check_bytes(operation: &Operation, answer: &Answer, settings: &Settings) -> Verdict {
    match found(operation, answer) {
        Some(data) if data != value_of(number_of(&data), settings) => {
            let detail = format!("{:?} has found {} bytes that no client wrote", operation.op, data.len());
            violated("a read returns the bytes that were written", detail)
        }
        _ => Ok(()),
    }
}

/// Returns the end of each key's action, for an operation that was answered.
pub fn ends(operation: &Operation, answer: &Answer, at: u64) -> Vec<End> {
    let ok = |answer, version| End::Ok { at, answer, version };
    let found = history::Answer::Found(found(operation, answer).map(|data| number_of(&data)));
    match answer {
        Answer::Value { value, .. } => vec![ok(found, value.as_ref().map(|value| value.version))],
        Answer::Executed { .. } => vec![ok(found, None)],
        Answer::Written { outcomes, .. } => {
            let weak = operation.kind != Kind::Write(WriteConsistency::Strong);
            let end = |outcome: &MutationOutcome| match *outcome {
                // Weak writes are acknowledged before they are safe, so they may still be lost.
                _ if weak => End::Indeterminate,
                MutationOutcome::Put { version } => ok(history::Answer::Stored, Some(version)),
                MutationOutcome::Deleted { existed } => ok(history::Answer::Deleted(existed), None),
                MutationOutcome::Swapped { version } => ok(history::Answer::Swapped(true), Some(version)),
                MutationOutcome::NotSwapped { .. } => ok(history::Answer::Swapped(false), None),
                MutationOutcome::NotApplied => End::Failed,
                MutationOutcome::Accepted => End::Indeterminate,
            };
            outcomes.iter().map(end).collect()
        }
        _ => Vec::new(),
    }
}

impl Asked {
    /// Checks a node's answer against the current facts.
    pub fn check(&self, oracle: &Oracle, node: u64, reply: &Reply) -> Verdict {
        let from = (node, self.shard);
        match (&reply.result, self.kind) {
            (Ok(answer @ Answer::Written { index, .. }), Kind::Write(consistency)) => {
                oracle.observe_claim(from, consistency, &self.keys, (*index, answer))
            }
            (Ok(answer @ Answer::Executed { index, .. }), Kind::Program) => {
                oracle.observe_claim(from, WriteConsistency::Strong, &self.keys, (*index, answer))
            }
            (Ok(Answer::Value { value, freshness: Some(freshness) }), Kind::Read(ReadConsistency::Stale)) => {
                oracle.observe_stale_read(from, &self.keys[0], freshness.applied_index, value.as_ref())
            }
            // No fault makes a record malformed, and the bare error of an engine ends a request that a repair would save.
            (Err(Refusal::Internal { why }), _)
                if why.starts_with("a damaged") || why.starts_with(": corrupt") =>
            {
                violated("only lost data fail a request", format!("node {node} answers: {why}"))
            }
            _ => Ok(()),
        }
    }
}
