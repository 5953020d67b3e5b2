//! What the clients do, and what their answers prove. There are three kinds of keys:
//!
//! - The **lists** `t0`, `t1`, … get unique numbers. Even ones are strings, so that gets, listings and conditions can read them.
//! - The **accounts** take part in transfers and audits.
//! - The **volatile** keys expire, and meet puts, random pops and flushes. Only the oracle checks them.

use bytes::Bytes;
use net::keys::list::{List, Page};
use net::keys::{self, Database, Range};
use net::map::SlotRange;
use net::protocol::{
    Access, Answer, Op, Program, ProgramCommand, ReadConsistency, Watched, WriteConsistency,
};
use net::resp::{Value, Version};
use net::slot::slot_of;

use super::calls::{Call, Owner};
use super::coordinators::Member;
use crate::machine::command::{self, Record, StoredKeyBuf};
use crate::machine::directive;
use crate::machine::names::{FLUSH, IF};
use crate::machine::transaction::{Open, keys_of};
use crate::scripting::request;
use crate::sim::client::shard_of;
use crate::sim::cycles::{self, Ending};
use crate::sim::oracle::{Verdict, stored, violated};
use crate::sim::requests::put_op;
use crate::sim::rng::Rng;
use crate::sim::store::SimEngine;
use crate::sim::world::World;
use crate::transaction::StepResult;

pub const SUM: &str = "the accounts have a constant sum";
/// Number of lists in use, and of the appends after which a new one replaces a list.
const LISTS: u32 = 6;
const APPENDS_MAX: u32 = 24;
/// One hash tag in each quarter of the slots.
const TAGS: [&str; 4] = ["{b}", "{c}", "{d}", "{a}"];
pub const ACCOUNTS: [&str; 6] = ["{b}m0", "{b}m1", "{c}m", "{d}m", "{a}m0", "{a}m1"];
/// The database that is flushed. No other client uses it.
const FLUSHED: u8 = 102;
pub(super) const WRITE: Access = Access::Write(WriteConsistency::Strong);

/// The lists in use, each with the number of its appends.
pub(super) struct Lists {
    current: Vec<(u32, u32)>,
    /// The first list of this cluster, and the last value.
    first: u32,
    last_value: u64,
}

/// A request of a client.
pub(super) struct Job {
    /// The commands that its replies stand for.
    pub commands: Vec<ProgramCommand>,
    /// The read that its condition implies.
    implied: Option<cycles::Access>,
    /// Its position in the history.
    pub number: usize,
}

impl Lists {
    pub fn starting_at(first: u32) -> Lists {
        Lists { current: (first..first + LISTS).map(|list| (list, 0)).collect(), first, last_value: 0 }
    }

    pub fn successors(&self) -> Lists {
        Lists::starting_at(self.current.iter().map(|it| it.0 + 1).max().expect("there are some"))
    }

    pub fn draw_read(&self, rng: &mut Rng) -> ProgramCommand {
        read_of(rng.pick(&self.current).0)
    }

    pub fn draw(&mut self, rng: &mut Rng) -> ProgramCommand {
        let position = rng.index(self.current.len());
        let (list, appends) = self.current[position];
        if rng.coin() {
            // A client must read the last appends of a list that was replaced.
            return read_of(if list >= self.first + LISTS && rng.chance(150_000) {
                list - LISTS
            } else {
                list
            });
        }
        self.current[position] = if appends < APPENDS_MAX { (list, appends + 1) } else { (list + LISTS, 0) };
        self.last_value += 1;
        line(0, &format!("{} t{list} {},", if is_string(list) { "APPEND" } else { "RPUSH" }, self.last_value))
    }

    fn some_string(&self, rng: &mut Rng) -> u32 {
        *rng.pick(&Vec::from_iter(self.current.iter().map(|it| it.0).filter(|list| is_string(*list))))
    }
}

fn is_string(list: u32) -> bool {
    list.is_multiple_of(2)
}

fn read_of(list: u32) -> ProgramCommand {
    line(0, &if is_string(list) { format!("GET t{list}") } else { format!("LRANGE t{list} 0 -1") })
}

pub(super) fn line(namespace: u8, line: &str) -> ProgramCommand {
    ProgramCommand { namespace, args: line.split(' ').map(|word| word.to_owned().into()).collect() }
}

fn transfer(from: &str, to: &str, rng: &mut Rng) -> Vec<ProgramCommand> {
    let amount = rng.between(1, 1_000);
    vec![line(0, &format!("DECRBY {from} {amount}")), line(0, &format!("INCRBY {to} {amount}"))]
}

pub(super) fn audit() -> ProgramCommand {
    line(0, &format!("MGET {}", ACCOUNTS.join(" ")))
}

fn volatile(rng: &mut Rng) -> Vec<ProgramCommand> {
    let (tag, number, namespace) = (rng.pick(&TAGS), rng.between(5, 600), *rng.pick(&[0, FLUSHED]));
    let lines = rng.pick(&[
        "INCR @n",
        "INCR @n",
        "SET @n # PX #",
        "INCRBY @n #;PEXPIRE @n #",
        "SADD @s 1 2 3 4 5;SPOP @s 2",
        "SPOP @s;PEXPIRE @s #",
        "HINCRBY @h f 1;HINCRBY @h g 1;HPEXPIRE @h # FIELDS 1 f",
    ]);
    lines
        .replace('@', tag)
        .replace('#', &number.to_string())
        .split(';')
        .map(|it| line(namespace, it))
        .collect()
}

/// Returns a program for the shard of the first key.
fn program_of(commands: &[ProgramCommand]) -> Program {
    Program { slot: slot_of(&commands[0].args[1]), watched: Vec::new(), commands: commands.to_vec() }
}

pub(super) fn number_in<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Returns the numbers in a list, or the balance of an account.
fn numbers_in<T: std::str::FromStr>(value: &Value) -> Vec<T> {
    match value {
        Value::Bulk(text) => text.split(|byte| *byte == b',').filter_map(number_in).collect(),
        Value::Array(items) => items.iter().flat_map(numbers_in).collect(),
        _ => Vec::new(),
    }
}

impl Job {
    /// Returns the accesses of lists. Reads count only with a reply.
    fn accesses(&self, replies: &[Value]) -> Vec<cycles::Access> {
        let access = |(at, ProgramCommand { args, .. }): (usize, &ProgramCommand)| {
            let key = number_in(args.get(1)?.strip_prefix(b"t")?)?;
            match ["APPEND", "RPUSH", "PUBLISH"].iter().any(|name| args[0] == name) {
                true => Some(cycles::Access::Append { key, value: number_in(args[2].strip_suffix(b",")?)? }),
                false => Some(cycles::Access::Read { key, list: numbers_in(replies.get(at)?) }),
            }
        };
        self.implied.clone().into_iter().chain(self.commands.iter().enumerate().filter_map(access)).collect()
    }

    /// Returns the replies in an answer; `None` if a condition has failed.
    fn replies(&self, answer: Answer) -> Option<Vec<Value>> {
        let string = |data: Option<Bytes>| Some(vec![data.map_or(Value::Null, Value::Bulk)]);
        match answer {
            Answer::Value { value, .. } => string(value.map(|it| it.data)),
            Answer::Written { .. } => Some(vec![Value::OK]),
            answer if self.commands[0].args[0] == keys::list::LIST => {
                let items = Page::decode(answer).expect("a page").items;
                string(
                    items.into_iter().find(|it| it.key == self.commands[0].args[1]).and_then(|it| it.value),
                )
            }
            answer => keys::replies(answer),
        }
    }
}

impl World {
    pub(super) fn begin_job(&mut self) -> Verdict {
        match self.transactions.rng.below(100) {
            0..=29 => return self.begin_plain(1),
            30..=37 => return self.begin_plain(3),
            38..=52 => self.begin_native(),
            53..=72 => self.begin_reads(),
            _ => self.begin_single(),
        }
        Ok(())
    }

    pub(super) fn begin_audit(&mut self) -> Verdict {
        let node = self.transactions.rng.index(self.nodes.len());
        let member = (program_of(&[audit()]), Member::Job(self.new_job(vec![audit()], None)));
        self.begin_run(vec![member], node)
    }

    fn draw_transaction(&mut self) -> Vec<ProgramCommand> {
        let (lists, rng) = (&mut self.transactions.lists, &mut self.transactions.rng);
        match rng.below(10) {
            0..=4 => (0..rng.between(2, 4)).map(|_| lists.draw(rng)).collect(),
            5..=6 => transfer(rng.pick::<&str>(&ACCOUNTS), rng.pick::<&str>(&ACCOUNTS), rng),
            7 => vec![audit()],
            _ => (0..rng.between(2, 3)).flat_map(|_| volatile(rng)).collect(),
        }
    }

    /// Begins some transactions of the Redis port, which share their attempts.
    fn begin_plain(&mut self, count: usize) -> Verdict {
        let node = self.transactions.rng.index(self.nodes.len());
        let member = |_| {
            let commands = self.draw_transaction();
            (program_of(&commands), Member::Job(self.new_job(commands, None)))
        };
        let members = (0..count).map(member).collect();
        self.begin_run(members, node)
    }

    /// Begins a transaction with its client's stamp. Most depend on the present state of a list, and then change it.
    fn begin_native(&mut self) {
        let mut commands = self.draw_transaction();
        let (lists, rng) = (&mut self.transactions.lists, &mut self.transactions.rng);
        let (list, check) = (lists.some_string(rng), rng.below(4));
        lists.last_value += 1;
        commands.push(line(0, &format!("APPEND t{list} {},", lists.last_value)));
        let (mut program, key) = (program_of(&commands), Bytes::from(format!("t{list}")));
        let (version, data) = record_of(self.oracle.states(), &key).unwrap_or_default();
        match check {
            0 => {}
            1 => program.watched.push(Watched { namespace: 0, key, version }),
            2 if version > 0 => program.commands.insert(0, line(0, &format!("{IF} t{list} VALUE = {data}"))),
            _ => program.commands.insert(0, line(0, &format!("{IF} t{list} VERSION = {version}"))),
        }
        program.commands.insert(0, directive::new(directive::TRANSACTION, []));
        let implied = cycles::Access::Read { key: list, list: numbers_in(&Value::Bulk(data.into())) };
        let job = self.new_job(commands, (check > 0).then_some(implied));
        self.call(Call::new(Owner::Job(job), Op::Execute { program, consistency: WRITE }), 0);
    }

    /// Reads one list, or all those of a shard.
    fn begin_reads(&mut self) {
        let list = self.transactions.lists.some_string(&mut self.transactions.rng);
        let (map, mut commands) = (self.newest_map(), vec![read_of(list)]);
        let (key, shard) =
            (commands[0].args[1].clone(), |it: &ProgramCommand| shard_of(map, slot_of(&it.args[1])));
        let all = self.transactions.lists.current.iter().map(|it| read_of(it.0));
        let neighbours = Vec::from_iter(all.filter(|it| shard(it) == shard(&commands[0])));
        let rng = &mut self.transactions.rng;
        let consistency = *rng.pick(&[ReadConsistency::Linearizable, ReadConsistency::Follower]);
        let op = match rng.below(8) {
            0 => Op::Get { key, consistency },
            1 => {
                let (slots, range) =
                    (SlotRange { first: slot_of(&key), last: slot_of(&key) }, Range::of_prefix("t".into()));
                commands = vec![line(0, &format!("{} t{list}", keys::list::LIST))];
                List { slots, has_values: true, ..List::of(range) }.op(Database::default(), consistency)
            }
            kind => {
                commands = if kind == 2 { vec![rng.pick(&neighbours).clone()] } else { neighbours };
                // Only a reader thread runs this command.
                commands.extend((kind > 3).then(|| line(0, &format!("GETRANGE {{t{list}}} 0 0"))));
                Op::Execute { program: program_of(&commands), consistency: Access::Read(consistency) }
            }
        };
        let job = self.new_job(commands, None);
        self.call(Call::new(Owner::Job(job), op), 0);
    }

    /// Begins a write of one slot.
    fn begin_single(&mut self) {
        let (lists, rng) = (&mut self.transactions.lists, &mut self.transactions.rng);
        let (kind, tag) = (rng.below(40), *rng.pick(&TAGS));
        let commands = match kind {
            0..=19 => vec![lists.draw(rng)],
            20..=23 => transfer(ACCOUNTS[0], ACCOUNTS[1], rng),
            24..=31 => volatile(rng),
            _ => vec![line(0, &format!("SET {tag}n {kind}"))],
        };
        let (mut program, args) = (program_of(&commands), &commands[0].args);
        let op = match kind {
            0..=5 => {
                let mut script = ["EVAL", "return redis.call(unpack(ARGV))", "1"].map(Bytes::from).to_vec();
                script.extend([&args[1]].into_iter().chain(args).cloned());
                let script = ProgramCommand { namespace: 0, args: script };
                program.commands = vec![request::caller(None, Version::Resp2, false), script];
                Op::Execute { program, consistency: WRITE }
            }
            32..=37 => put_op(args[1].clone(), args[2].clone()),
            38.. => Op::Execute {
                program: Program::single(program.slot, FLUSHED, vec![FLUSH.into()]),
                consistency: WRITE,
            },
            _ => Op::Execute { program, consistency: WRITE },
        };
        let job = self.new_job(commands, None);
        self.call(Call::new(Owner::Job(job), op), 0);
    }

    pub(super) fn new_job(&mut self, commands: Vec<ProgramCommand>, implied: Option<cycles::Access>) -> Job {
        let job = Job { commands, implied, number: self.transactions.history.len() };
        let (begun, accesses) = (self.now, job.accesses(&[]));
        self.transactions.history.push(cycles::Transaction { begun, ending: Ending::Unknown, accesses });
        job
    }

    pub(super) fn end_job(&mut self, job: &Job, result: StepResult) -> Verdict {
        let record = &mut self.transactions.history[job.number];
        let replies = match result {
            Err(refusal) if refusal.may_have_executed() => return Ok(()),
            result => result.ok().and_then(|answer| job.replies(answer)),
        };
        let Some(replies) = replies else {
            record.ending = Ending::Failed;
            return Ok(());
        };
        let detail = || format!("{:?} have the replies {replies:?}", job.commands);
        if replies.len() != job.commands.len() || replies.iter().any(|it| matches!(it, Value::Error(_))) {
            return violated("each valid command has a reply, and no error", detail());
        }
        (record.ending, record.accesses) = (Ending::Committed(self.now), job.accesses(&replies));
        let slots =
            Vec::from_iter(job.commands.iter().flat_map(|it| keys_of(&it.args)).map(|key| slot_of(key)));
        let shards = Vec::from_iter(slots.iter().map(|slot| shard_of(self.newest_map(), *slot)));
        self.counts.transactions += u64::from(shards.iter().any(|shard| *shard != shards[0]));
        // Only a write that follows a transaction shows that a read has missed a part of it.
        if shards.len() > 1 && !self.workload.resting && self.transactions.rng.chance(300_000) {
            self.begin_single();
        }
        if job.commands[0] == audit() {
            self.transactions.needs_audit = false;
            if numbers_in::<i64>(&replies[0]).iter().sum::<i64>() != 0 {
                return violated(SUM, detail());
            }
        }
        Ok(())
    }
}

/// Returns the version and the value of a string, from the state whose slots have it.
fn record_of<'a>(
    mut states: impl Iterator<Item = (SlotRange, &'a SimEngine)>,
    key: &[u8],
) -> Option<(u64, String)> {
    let (slot, key) = (slot_of(key), StoredKeyBuf::new(0, slot_of(key), key));
    let owned =
        |(slots, engine): (SlotRange, _)| stored(engine, key.as_bytes()).filter(|_| slots.contains(slot));
    let record = states.find_map(owned)?;
    let record = Record::parse(&record).expect("a record");
    Some((
        record.version(),
        String::from_utf8_lossy(&record.original().expect("nothing is damaged")).into_owned(),
    ))
}

/// Checks the sum that the accounts will have when all parts in these states of one instant are resolved.
pub fn check_sum<'a>(states: impl Iterator<Item = (SlotRange, &'a SimEngine)> + Clone) -> Verdict {
    let open =
        Vec::from_iter(states.clone().map(|(_, engine)| Open::load(engine).expect("nothing is damaged")));
    let balances = ACCOUNTS.iter().filter_map(|key| record_of(states.clone(), key.as_bytes()));
    let mut sum: i64 = balances.map(|(_, balance)| balance.parse::<i64>().expect("a number")).sum();
    for (id, part) in open.iter().flat_map(|it| &it.parts) {
        if open.iter().filter_map(|it| it.decisions.get(id)).any(|it| it.parts.contains(&part.prepared)) {
            let program = command::decode(&part.payload).ok().and_then(|it| it.program).expect("a prepare");
            for (_, args) in program.commands() {
                if let [name @ (b"INCRBY" | b"DECRBY"), key, amount] = args[..]
                    && ACCOUNTS.iter().any(|it| it.as_bytes() == key)
                {
                    sum +=
                        number_in::<i64>(amount).expect("a number") * if name == b"INCRBY" { 1 } else { -1 };
                }
            }
        }
    }
    if sum == 0 { Ok(()) } else { violated(SUM, format!("it is {sum}, with {open:?}")) }
}
