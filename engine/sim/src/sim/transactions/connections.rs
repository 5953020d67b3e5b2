//! Redis connections, which run the shipped [`Pipeline`], [`Reading`] and [`Transfer`] in place of a node's sockets and gateway. They
//! use the lists in a namespace, or others in two Redis databases, and end with their node.
//!
//! Properties:
//! - The serial order of the history keeps the order of each connection, and no call takes effect behind a failed one.
//! - The messages of a database are in one log, in that serial order.
//! - A key that moves between two databases is always in exactly one.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use net::protocol::{Access, Answer, Op, Program, ProgramCommand, ReadConsistency};
use net::resp::{Value, Version};

use super::calls::{Call, Owner};
use super::coordinators::Member;
use super::jobs::{Job, Lists, WRITE, audit, line, number_in};
use crate::machine::directive::{self, Space};
use crate::machine::transaction::keys_of;
use crate::pipeline::{
    self, Answered, Failure, INDETERMINATE, Longest, Outlook, Pipeline, Shape, stops_pipeline,
};
use crate::scripting::request;
use crate::sim::client::shard_of;
use crate::sim::cycles::{self, Ending};
use crate::sim::oracle::{Verdict, violated};
use crate::sim::plan::{MS, SECOND};
use crate::sim::world::{Place, World};
use crate::transaction::{Plan, Progress, Reading, StepResult, Transfer, message_slot};

const PREFIX: &str = "no command takes effect behind a failed one";
const ONE_LOG: &str = "the messages of a database are in one log";
const ONE_KEY: &str = "a key that moves is in exactly one database";
const CONNECTIONS: usize = 3;
const PENDING_MAX: usize = 12;
/// Time after which a client gives up a connection whose coordinator has died.
const PATIENCE: u64 = 8 * SECOND;
/// The Redis databases, and what is added to the numbers of their lists and of the channels.
const DATABASES: [u8; 2] = [3, 12];
const DATABASE_LISTS: u32 = 1_000_000;
const CHANNELS: u32 = 2_000_000;
const READ: Access = Access::Read(ReadConsistency::Linearizable);
const LONGEST: Longest = Longest { key_bytes: 256, value_bytes: 2 << 10 };

/// The connections of a run.
pub(super) struct Connections {
    open: BTreeMap<u64, Connection>,
    lists: Lists,
    /// Distinguishes the channels and the moving key from those of the cluster that was restored.
    generation: u32,
    messages: u64,
    /// Pairs of calls that were sent one after the other on a connection, by their places in the history.
    pub order: Vec<(usize, usize)>,
    /// True once the moving key was sent, and the time from which it is known to exist.
    has_key: bool,
    key_since: Option<u64>,
}

struct Connection {
    place: Place,
    space: Space,
    pipeline: Pipeline,
    /// The jobs that the connection has sent, and that have no reply yet.
    pending: VecDeque<Job>,
    /// The job that the connection has sent last.
    last: Option<usize>,
    /// A `MOVE` in progress, which runs alone.
    transfer: Option<Transfer>,
    /// The request in flight: its start, whether it writes, and the rounds of a transaction that reads.
    sent: Option<(u64, bool)>,
    reading: Option<(Program, Reading)>,
    results: Vec<Option<StepResult>>,
}

impl Connections {
    pub fn new(generation: u32) -> Connections {
        let (open, lists) = (BTreeMap::new(), Lists::starting_at(DATABASE_LISTS + generation * 10_000));
        Connections {
            open,
            lists,
            generation,
            messages: 0,
            order: Vec::new(),
            has_key: false,
            key_since: None,
        }
    }

    pub fn successors(&self) -> Connections {
        Connections::new(self.generation + 1)
    }

    /// Returns the number of the channel of a database, which is a list in the history.
    fn channel(&self, space: Space, namespace: u8) -> u32 {
        CHANNELS + self.generation * 100 + space as u32 * 20 + u32::from(namespace)
    }

    fn moving_key(&self) -> String {
        format!("moving{}", self.generation)
    }
}

impl World {
    /// Lets a connection send some commands.
    pub(super) fn use_connection(&mut self) -> Verdict {
        let mut open = std::mem::take(&mut self.transactions.connections.open);
        open.retain(|_, it| {
            self.is_current(it.place) && it.sent.is_none_or(|(at, _)| self.now < at + PATIENCE)
        });
        if open.len() < CONNECTIONS {
            open.insert(self.transactions.new_id(), self.new_connection());
        }
        let id = *self.transactions.rng.pick(&Vec::from_iter(open.keys().copied()));
        let mut connection = open.remove(&id).expect("it was just chosen");
        self.transactions.connections.open = open;
        let (is_idle, rng) = (connection.pending.is_empty(), &mut self.transactions.rng);
        let (count, only_reads) = (rng.between(1, 8), rng.chance(400_000));
        if connection.transfer.is_some() || connection.pending.len() >= PENDING_MAX {
        } else if is_idle && connection.space == Space::OneShard && rng.coin() {
            let (from, key) = (rng.index(2), self.transactions.connections.moving_key());
            let command = line(DATABASES[from], &format!("MOVE {key} {}", DATABASES[1 - from]));
            connection.transfer = Transfer::of(command.namespace, &command.args);
            let read = connection.transfer.as_ref().expect("it names another database").read();
            return self.call_gateway(id, connection, read);
        } else {
            (0..count).for_each(|_| self.push_call(&mut connection, only_reads));
        }
        self.advance(id, connection, None)
    }

    fn new_connection(&mut self) -> Connection {
        let node = self.transactions.rng.index(self.nodes.len());
        // An application may flush its database.
        let has_databases = self.newest_map().level.spans_databases()
            && !DATABASES.iter().any(|it| self.queues.use_database(*it));
        let space =
            if has_databases && self.transactions.rng.coin() { Space::OneShard } else { Space::Sharded };
        Connection {
            place: self.place(node, 0),
            space,
            pipeline: Pipeline::default(),
            pending: VecDeque::new(),
            last: None,
            transfer: None,
            sent: None,
            reading: None,
            results: Vec::new(),
        }
    }

    /// Returns a command or a transaction.
    fn draw_call(&mut self, space: Space, only_reads: bool) -> Vec<ProgramCommand> {
        let (own, rng) = (&mut self.transactions.connections, &mut self.transactions.rng);
        let (kind, key) = (rng.below(20), own.moving_key());
        match (kind, space) {
            (0, Space::Sharded) => return vec![audit()],
            (_, Space::OneShard) if !std::mem::replace(&mut own.has_key, true) => {
                return vec![line(DATABASES[0], &format!("SET {key} 1"))];
            }
            (0..=1, Space::OneShard) => return DATABASES.map(|it| line(it, &format!("EXISTS {key}"))).into(),
            _ => {}
        }
        let lists = if space == Space::Sharded { &mut self.transactions.lists } else { &mut own.lists };
        let mut commands = Vec::new();
        for _ in 0..if kind < 8 { rng.between(2, 3) } else { 1 } {
            let mut command = if only_reads { lists.draw_read(rng) } else { lists.draw(rng) };
            if space == Space::OneShard {
                let list: usize = number_in(&command.args[1][1..]).expect("a list");
                command.namespace = DATABASES[usize::from(list % 6 < 3)];
            }
            commands.push(command);
        }
        if !only_reads && rng.chance(250_000) {
            let namespace = commands[0].namespace;
            commands.truncate(if rng.coin() { 0 } else { 3 });
            own.messages += 1;
            commands.push(line(
                namespace,
                &format!("PUBLISH t{} {},", own.channel(space, namespace), own.messages),
            ));
        }
        commands
    }

    /// Queues a call as a session makes it.
    fn push_call(&mut self, connection: &mut Connection, only_reads: bool) {
        let (space, job) = (connection.space, self.draw_call(connection.space, only_reads));
        let slots = Vec::from_iter(job.iter().flat_map(|it| {
            let keys = keys_of(&it.args).map(|key| space.owner_slot(it.namespace, key));
            keys.chain((it.args[0] == "PUBLISH").then(|| message_slot(space, it.namespace)))
        }));
        let writes =
            job.iter().any(|it| ["APPEND", "RPUSH", "SET", "PUBLISH"].iter().any(|name| it.args[0] == name));
        let (place, spans) = ((0, slots[0]), slots.iter().any(|slot| *slot != slots[0]));
        let (ProgramCommand { namespace, args }, access) =
            (job[0].clone(), if writes { WRITE } else { READ });
        let is_on_list = job.len() == 1 && !spans && args[1].starts_with(b"t") && args[0] != "PUBLISH";
        let of = |commands| {
            pipeline::Call::of_commands((place, spans), (space, namespace), (commands, Vec::new()), access)
        };
        let call = match () {
            () if is_on_list
                && self.transactions.rng.chance(if space == Space::Sharded { 100_000 } else { 400_000 }) =>
            {
                let script = ["EVAL", "return redis.call(unpack(ARGV))", "1"].map(Bytes::from);
                let args = script.into_iter().chain([args[1].clone()]).chain(args).collect();
                of(vec![request::caller(None, Version::Resp2, true), ProgramCommand { namespace, args }])
            }
            () if is_on_list && args[0] == "GET" && space == Space::Sharded => {
                let get = Op::Get { key: args[1].clone(), consistency: ReadConsistency::Linearizable };
                pipeline::Call::new(place, 0, get, Shape::Value)
            }
            () => of(job.clone()),
        };
        let job = self.new_job(job, None);
        self.transactions
            .connections
            .order
            .extend(connection.last.replace(job.number).map(|last| (last, job.number)));
        connection.pending.push_back(job);
        connection.pipeline.push(call);
    }

    /// Takes the replies of a connection, and sends `next`, or else its next request. A failure closes it.
    fn advance(&mut self, id: u64, mut connection: Connection, next: Option<pipeline::Request>) -> Verdict {
        while let Some(reply) = connection.pipeline.take() {
            let job = connection.pending.pop_front().expect("each reply has its call");
            let has_failed = matches!(&reply, Answered::Value(error) if stops_pipeline(error));
            self.end_connection_call(&job, reply)?;
            if has_failed && connection.pipeline.answered() < connection.pending.len() {
                return violated(PREFIX, format!("T{} has failed, and its connection goes on", job.number));
            }
        }
        if connection.pipeline.is_stopped() {
            return Ok(());
        }
        let map = self.nodes[connection.place.node].map.as_deref().unwrap_or(&self.setup.map);
        connection.pipeline.reroute(|slot| shard_of(map, slot));
        let is_local = self.transactions.rng.chance(200_000);
        let outlook = Outlook {
            longest: LONGEST,
            room: 1 << 20,
            serves: &|_, _| is_local,
            has_leader: &|shard| self.leader_of(shard).is_some(),
        };
        if let Some(request) = next.or_else(|| connection.pipeline.next(&outlook)) {
            return self.call_gateway(id, connection, request.op);
        }
        self.transactions.connections.open.insert(id, connection);
        Ok(())
    }

    fn end_connection_call(&mut self, job: &Job, reply: Answered) -> Verdict {
        if let Answered::Value(Value::Error(text)) = &reply {
            if !text.starts_with(INDETERMINATE) {
                self.transactions.history[job.number].ending = Ending::Failed;
            }
            return Ok(());
        }
        let mut replies = BytesMut::new();
        reply.append(Version::Resp3, &mut replies);
        if job.commands[0].args[0] == "EXISTS" {
            let (since, begun) =
                (&mut self.transactions.connections.key_since, self.transactions.history[job.number].begun);
            match &replies[..] {
                b":1\r\n:0\r\n" | b":0\r\n:1\r\n" => _ = since.get_or_insert(self.now),
                b":0\r\n:0\r\n" if since.is_none_or(|since| begun <= since) => {}
                _ => return violated(ONE_KEY, format!("EXISTS in both returns {replies:?}")),
            }
        }
        self.end_job(job, Ok(Answer::Executed { index: 0, replies: Some(replies.freeze()), freshness: None }))
    }

    /// Does what the gateway does with a request.
    fn call_gateway(&mut self, id: u64, mut connection: Connection, op: Op) -> Verdict {
        (connection.sent, connection.results) = (Some((self.now, op.is_write())), vec![None]);
        let (node, is_transaction) = (connection.place.node, directive::is_transaction(&op));
        match op {
            Op::Execute { program, consistency: Access::Read(_) } if is_transaction => {
                let mut reading = Reading::new(
                    Plan::new(&program).expect("calls are valid"),
                    ReadConsistency::Linearizable,
                );
                let map = self.nodes[node].map.as_deref().unwrap_or(&self.setup.map);
                let progress = reading.begin(&|slot| shard_of(map, slot));
                connection.reading = Some((program, reading));
                return self.go_on_reading(id, connection, progress);
            }
            Op::Execute { program, .. } if is_transaction => {
                self.transactions.connections.open.insert(id, connection);
                return self.begin_run(vec![(program, Member::Connection(id))], node);
            }
            op => self.call(Call::new(Owner::Connection(id, 0), op), 0),
        }
        self.transactions.connections.open.insert(id, connection);
        Ok(())
    }

    fn go_on_reading(&mut self, id: u64, mut connection: Connection, progress: Progress) -> Verdict {
        match progress {
            Progress::Send(programs, consistency) => {
                connection.results = vec![None; programs.len()];
                for (position, program) in programs.into_iter().enumerate() {
                    // Writes must come between the reads of two shards.
                    let rng = &mut self.transactions.rng;
                    let pause = if rng.chance(300_000) { rng.below(300 * MS) } else { 0 };
                    self.call(
                        Call::new(
                            Owner::Connection(id, position),
                            Op::Execute { program, consistency: Access::Read(consistency) },
                        ),
                        pause,
                    );
                }
                self.transactions.connections.open.insert(id, connection);
                Ok(())
            }
            Progress::Lock(plan) => {
                let ((program, _), node) =
                    (connection.reading.take().expect("it reads"), connection.place.node);
                connection.results = vec![None];
                self.transactions.connections.open.insert(id, connection);
                self.run_plan(plan, vec![(program, Member::Connection(id))], node)
            }
            Progress::Done(result) => {
                self.counts.reads_across += u64::from(result.is_ok());
                connection.reading = None;
                self.end_request(id, connection, result)
            }
        }
    }

    /// Handles the result of a connection's request, or of one of its reads.
    pub(super) fn on_connection_result(&mut self, id: u64, position: usize, result: StepResult) -> Verdict {
        let Some(mut connection) = self.transactions.connections.open.remove(&id) else { return Ok(()) };
        connection.results[position] = Some(result);
        if connection.results.contains(&None) {
            self.transactions.connections.open.insert(id, connection);
            return Ok(());
        }
        let mut results = Vec::from_iter(connection.results.drain(..).flatten());
        let Some((_, reading)) = &mut connection.reading else {
            return self.end_request(id, connection, results.remove(0));
        };
        let map = self.nodes[connection.place.node].map.as_deref().unwrap_or(&self.setup.map);
        let progress = reading.on_results(results, &|slot| shard_of(map, slot));
        self.go_on_reading(id, connection, progress)
    }

    fn end_request(&mut self, id: u64, mut connection: Connection, result: StepResult) -> Verdict {
        let (_, is_write) = connection.sent.take().expect("a request is in flight");
        let next = match (connection.transfer.take(), result) {
            (Some(transfer), Ok(answer)) if !is_write => {
                if let Ok(write) = transfer.on_read(answer) {
                    connection.transfer = Some(transfer);
                    return self.call_gateway(id, connection, write);
                }
                None
            }
            (Some(_), result) => {
                self.counts.keys_moved +=
                    u64::from(result.ok().and_then(Transfer::on_written) == Some(Value::Integer(1)));
                None
            }
            (None, Ok(answer)) => connection.pipeline.on_answer(answer),
            (None, Err(refusal)) if is_write && refusal.may_have_executed() => {
                connection.pipeline.on_failure(Failure::Other, |_| Value::error(INDETERMINATE))
            }
            (None, Err(refusal)) => connection
                .pipeline
                .on_failure(Failure::Refused(&refusal), |_| Value::error("CLUSTERDOWN refused")),
        };
        self.advance(id, connection, next)
    }

    /// Returns what a subscriber of each channel has received, as reads of the history.
    pub(super) fn subscriptions(
        &self,
    ) -> Result<Vec<cycles::Transaction>, raft::testing::checker::Violation> {
        let mut all = Vec::new();
        for (space, namespace) in
            [(Space::Sharded, 0), (Space::OneShard, DATABASES[0]), (Space::OneShard, DATABASES[1])]
        {
            let (key, mut list) = (self.transactions.connections.channel(space, namespace), Vec::new());
            for (shard, slots, message) in
                self.oracle.shared.messages.iter().filter(|it| it.2.channel == format!("t{key}"))
            {
                // A node fetches the messages of each shard at its own pace.
                let slots = slots.or_else(|| self.setup.map.shard(*shard)?.slots);
                if !slots.is_some_and(|slots| slots.contains(message_slot(space, namespace))) {
                    violated(ONE_LOG, format!("{message:?} is in the log of {slots:?}"))?;
                }
                list.extend(message.payload.strip_suffix(b",").and_then(number_in::<u64>));
            }
            let accesses = vec![cycles::Access::Read { key, list }];
            all.push(cycles::Transaction { begun: self.now, ending: Ending::Committed(self.now), accesses });
        }
        Ok(all)
    }
}
