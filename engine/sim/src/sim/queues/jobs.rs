//! The keys of an application, and what its clients do with them.
//!
//! | key | contents |
//! |---|---|
//! | `q` | a list, to which workers push |
//! | `r` | a list that gets elements of `q`, or all of it by a rename |
//! | `d` | what was `r`, or a string that has replaced it |
//! | `w` | a list from which only consumers pop. It is seldom written, so that no later push hides a lost wake-up |
//! | `e` | a list with a short time to live |
//! | `n` | a counter |
//! | `h`, `z`, `s` | a hash, a sorted set and a stream |

use bytes::Bytes;
use net::keys::Database;
use net::protocol::{Op, Program, ProgramCommand};
use net::slot::slot_of;

use super::model::Model;
use crate::blocking::Block;
use crate::machine::directive::{self, Space};
use crate::machine::early::MixedBatch;
use crate::machine::names::{BATCH, FLUSH};
use crate::machine::redis::{NAMESPACES, table};
use crate::sim::contents::value_of;
use crate::sim::oracle::{Execution, Verdict};
use crate::sim::plan::{Plan, Workload as Settings};
use crate::sim::rng::Rng;

/// Length of `q` from which workers pop instead of pushing.
const LENGTH_MAX: u64 = 24;
/// Greatest size of a short element, and of a long one. Half of the long ones get a row of their own.
const ELEMENT_BYTES: [u64; 2] = [16, 2_000];

/// The scripts compute what they write and reply from what they have read.
const COUNT: &str =
    "local n = (tonumber(redis.call('GET', KEYS[1])) or 0) + 1 redis.call('SET', KEYS[1], n) return n";
const MOVE: &str =
    "local x = redis.call('LPOP', KEYS[1]) if x then redis.call('RPUSH', KEYS[2], x) end return x";
const EXTEND: &str = "local n = redis.call('LLEN', KEYS[1]) redis.call('RPUSH', KEYS[1], ARGV[1]) \
                      if n == 0 then redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return n + 1";

/// Pipelines with reads between their writes. Those with only `SET` and `DEL` may become mutations. The last one may
/// be computed.
const PIPELINES: [&[&str]; 5] = [
    &["TYPE d", "SET d $1", "GET n", "LLEN e"],
    &["GET d", "DEL d", "LLEN q", "SET d $1"],
    &["LLEN e", "INCR n", "GET n", "LINDEX q 0", "LPOP q"],
    &["SET d $1", "MGET n d", "EXISTS e r", "DEL z"],
    &["LLEN e", "HINCRBY h count 1", "GET n", "INCR n"],
];

/// Transactions that a leader may compute. Scripts and pipelines write their keys too.
const UPDATES: [&[&str]; 6] = [
    &["INCRBY n #"],
    &["APPEND d #", "GET n"],
    &["HSET h field $1", "PEXPIRE h #"],
    &["HINCRBY h count #", "HGET h field"],
    &["RPUSH e $1", "PEXPIRE e # NX"],
    &["ZINCRBY z # member"],
];

/// A write.
pub struct Job {
    pub program: Program,
    /// For a script: plain commands with the same effect. The first one has the same reply.
    pub twin: Vec<ProgramCommand>,
    /// For a pipeline: what its client knows.
    pub mixed: Option<MixedBatch>,
}

impl Job {
    /// Returns the job of a program without scripts.
    pub fn plain(program: Program) -> Job {
        Job { program, twin: Vec::new(), mixed: None }
    }

    pub fn is_script(&self) -> bool {
        !self.twin.is_empty()
    }
}

/// The keys of one slot.
pub struct Application {
    pub model: Model,
    space: Space,
    namespace: u8,
    /// The hash tag of its keys.
    tag: String,
    /// Settings for short and for long elements.
    sizes: [Settings; 2],
    elements: u64,
    /// The last time at which an entry found `q` empty.
    empty_at: u64,
}

impl Application {
    /// Draws the place of an application.
    pub fn new(number: u64, plan: &Plan, rng: &mut Rng) -> Application {
        let namespace = if rng.chance(250_000) { 0 } else { rng.below(u64::from(NAMESPACES)) };
        Application {
            model: Model::default(),
            space: *rng.pick(&[Space::Sharded, Space::OneShard]),
            namespace: u8::try_from(namespace).expect("few databases"),
            tag: format!("{{a{number}.{}}}", rng.below(1_000)),
            sizes: ELEMENT_BYTES.map(|value_bytes| Settings { value_bytes, ..plan.workload.clone() }),
            elements: 0,
            empty_at: 0,
        }
    }

    /// Returns its database and its hash tag.
    pub fn place(&self) -> (Database, String) {
        (
            Database { namespace: self.namespace, is_one_shard: self.space == Space::OneShard },
            self.tag.clone(),
        )
    }

    /// True if no other of `all` applications uses its database, and neither does the plain workload.
    pub fn owns_database(&self, all: &[Application]) -> bool {
        let own = (self.space, self.namespace);
        own != (Space::Sharded, 0) && all.iter().filter(|it| (it.space, it.namespace) == own).count() == 1
    }

    /// Returns a random job of a worker.
    pub fn job(&mut self, may_flush: bool, rng: &mut Rng) -> Job {
        let elements = [(); 3].map(|()| {
            self.elements += 1;
            value_of(self.elements, &self.sizes[usize::from(rng.chance(400_000))])
        });
        let number = rng.between(1, 600).to_string();
        let argument = |word: &str| match word {
            "$1" => elements[0].clone(),
            "$2" => elements[1].clone(),
            "$3" => elements[2].clone(),
            "#" => Bytes::from(number.clone()),
            word => self.argument(word),
        };
        let (script, lines): (Option<(&str, &str)>, &[&str]) = match rng.below(100) {
            _ if rng.chance(self.sizes[0].updates) => (None, *rng.pick(&UPDATES)),
            0..=14 if self.length("q") < LENGTH_MAX => (None, &["RPUSH q $1 $2 $3"]),
            15..=19 if self.length("q") < LENGTH_MAX => (None, &["LPUSH q $1", "LINDEX q -1"]),
            0..=25 => (None, &["LPOP q 2"]),
            26..=30 => (None, &["RPOP r 2", "LINDEX d 0"]),
            31..=34 => (None, &["RENAME q r"]),
            35..=38 => (None, &["RENAME r d"]),
            39..=40 => (None, &["SET d $1"]),
            42 if may_flush => (None, &[FLUSH]),
            41..=42 => (None, &["LLEN r", "DEL r z"]),
            43..=45 => (None, &["ZADD z # $1 # $2", "ZPOPMIN z"]),
            46..=48 => (None, &["XADD s MAXLEN 4 1-* field $1", "XRANGE s - + COUNT 1"]),
            49..=63 if self.length("w") == 0 => (None, &["RPUSH w $1"]),
            64 if self.length("w") < 4 => (None, &["RPUSH w $1 $2"]),
            49..=79 => (Some((COUNT, "1 n")), &["INCR n"]),
            80..=89 => (Some((MOVE, "2 q r")), &["LMOVE q r LEFT RIGHT"]),
            _ => (Some((EXTEND, "1 e $1 #")), &["RPUSH e $1", "PEXPIRE e # NX"]),
        };
        let commands = lines.iter().map(|line| self.command(line.split(' ').map(argument))).collect();
        let Some((text, rest)) = script else { return Job::plain(self.program(commands)) };
        let eval = ["EVAL", text].map(Bytes::from).into_iter().chain(rest.split(' ').map(argument));
        Job {
            program: self.program(vec![directive::new(directive::CALLER, []), self.command(eval)]),
            twin: commands,
            mixed: None,
        }
    }

    /// Returns a random pipeline of a worker, and its early reads.
    pub fn pipeline(&mut self, rng: &mut Rng) -> (Job, Op) {
        self.elements += 1;
        let value = value_of(self.elements, &self.sizes[usize::from(rng.chance(400_000))]);
        let argument = |word: &str| if word == "$1" { value.clone() } else { self.argument(word) };
        let command = |line: &str| self.command(line.split(' ').map(argument));
        let pipelines = &PIPELINES[..PIPELINES.len() - usize::from(self.sizes[0].updates == 0)];
        let commands: Vec<_> = rng.pick(pipelines).iter().copied().map(command).collect();
        let marked = [command(&format!("{BATCH} d"))].into_iter().chain(commands.clone()).collect();
        let (mixed, reads) = MixedBatch::plan(self.program(marked)).expect("a read comes before a write");
        (Job { mixed: Some(mixed), ..Job::plain(self.program(commands)) }, reads)
    }

    /// Returns a job that takes what is left, and finally deletes all keys; `None` if there are none.
    pub fn cleaning_job(&self) -> Option<Job> {
        let lines: &[&str] = match ["q", "r", "w"].iter().any(|key| self.length(key) > 0) {
            _ if self.model.is_empty() => return None,
            true => &["LPOP q 3", "LPOP r 3", "LPOP w"],
            false if self.length("h") > 0 => &["HGET h count", "DEL h"],
            false => &["GET n", "ZPOPMIN z 2", "XLEN s", "DEL d e n z s"],
        };
        let command = |line: &&str| self.command(line.split(' ').map(|word| self.argument(word)));
        Some(Job::plain(self.program(lines.iter().map(command).collect())))
    }

    /// Returns a random command of a consumer.
    pub fn block(&self, rng: &mut Rng) -> Block {
        let line = *rng.pick(&["BLPOP w 0", "BLPOP w 0", "BLMOVE w q RIGHT LEFT 0"]);
        let args: Vec<Bytes> = line.split(' ').map(|word| self.argument(word)).collect();
        let spec = table::lookup(&args[0]).expect("a command of Redis");
        let mut block =
            Block::parse(spec, &args, self.space, self.namespace).ok().flatten().expect("it blocks");
        block.slot = self.slot();
        block
    }

    /// Checks the first execution of a job.
    pub fn execute(&mut self, job: &Job, execution: &Execution, now: u64) -> Verdict {
        if self.length("q") == 0 {
            self.empty_at = now;
        }
        self.model.execute(job, execution)
    }

    /// True if a job may have these replies without an entry: it is a move, and `q` has been empty since `invoked`.
    pub fn may_answer_unlogged(&self, job: &Job, invoked: u64, replies: &[u8]) -> bool {
        let is_move = job.twin.first().is_some_and(|command| command.args[0] == "LMOVE");
        is_move && replies == b"_\r\n" && (self.length("q") == 0 || self.empty_at >= invoked)
    }

    fn length(&self, key: &str) -> u64 {
        self.model.length(&self.argument(key))
    }

    /// Returns the argument for a word. A small letter stands for a key.
    fn argument(&self, word: &str) -> Bytes {
        match word.as_bytes() {
            [b'a'..=b'z'] => Bytes::from(format!("{}{word}", self.tag)),
            word => Bytes::copy_from_slice(word),
        }
    }

    fn command(&self, args: impl Iterator<Item = Bytes>) -> ProgramCommand {
        ProgramCommand { namespace: self.namespace, args: args.collect() }
    }

    fn program(&self, commands: Vec<ProgramCommand>) -> Program {
        let commands = self.space.directive().into_iter().chain(commands).collect();
        Program { slot: self.slot(), watched: Vec::new(), commands }
    }

    fn slot(&self) -> u16 {
        self.space.fixed_slot(self.namespace).unwrap_or_else(|| slot_of(self.tag.as_bytes()))
    }
}
