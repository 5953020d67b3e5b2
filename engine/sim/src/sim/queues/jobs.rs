//! The keys of an application, and what its clients do with them.
//!
//! Workers send [random commands](crate::sim::commands). These never use the list `w`, from which only consumers pop. It is
//! seldom written, so that no later push hides a lost wake-up.

use bytes::Bytes;
use net::keys::Database;
use net::protocol::{Access, Op, Program, ProgramCommand, WriteConsistency};
use net::resp::Version;
use net::slot::slot_of;

use super::model::{Model, Since};
use crate::blocking::Block;
use crate::machine::computed::updated_keys;
use crate::machine::directive::{self, Space};
use crate::machine::early::MixedBatch;
use crate::machine::names::{BATCH, FLUSH, MULTI};
use crate::machine::pipeline::step_of;
use crate::machine::polls::{self, Polls};
use crate::machine::redis::table::{self, CommandFlags};
use crate::scripting::request::{self, Caller};
use crate::sim::commands::{Commands, OTHER_NAMESPACE};
use crate::sim::plan::Plan;
use crate::sim::rng::Rng;

/// Number of long values in a job, which must fit into an entry.
const LONG_VALUES: u32 = 3;
/// Number of draws for a command with a certain property, which the types of an application may lack.
const DRAWS_MAX: usize = 50;
/// Edits that give a string pages, and keep it below the limit on values.
const LONG_EDITS: [&str; 4] =
    ["SETRANGE d 2100 0123", "SETRANGE d 2175 01", "SETBIT d 18000 1", "BITFIELD d INCRBY u9 17404 77"];

/// A request of a client.
pub struct Job {
    pub program: Program,
    /// For a pipeline with early reads: what its client knows. `program` then lacks the mark.
    pub mixed: Option<MixedBatch>,
    /// The model when the job began.
    pub since: Since,
    /// For each run of its scripts: the time, and its lead over the wall clocks.
    pub runs: Vec<(u64, i64)>,
}

impl Job {
    pub fn commands(&self) -> &[ProgramCommand] {
        directive::split(&self.program).1
    }

    pub fn has_scripts(&self) -> bool {
        directive::split(&self.program).0.iter().any(|it| it.args[0] == directive::CALLER)
    }

    /// True if the job may end after any command.
    pub fn is_pipeline(&self) -> bool {
        self.mixed.is_some() || self.commands()[0].args[0] == BATCH || Caller::of(&self.program).is_pipeline
    }

    /// True if the job is sent as a read. The model knows the time only of an entry, so no reply may depend on it.
    pub fn is_read(&self) -> bool {
        let is_read = |command: &ProgramCommand| {
            let spec = table::lookup(&command.args[0]).and_then(|it| it.leaf(&command.args).ok());
            let spec = spec.expect("a command of the table");
            let tells_time =
                ["ttl", "expiretime", "xpending", "xinfo", "dump"].iter().any(|it| spec.name.contains(it));
            spec.flags.contains(CommandFlags::READONLY) && !tells_time
        };
        self.mixed.is_none() && self.commands().iter().all(|it| is_read(it) && it.args[0] != MULTI)
    }

    /// Returns the job as a trial, if the Redis port would try it, and if its replies do not depend on the time.
    pub fn trial(&self) -> Option<Op> {
        let names = ["EXPIRE", "CLAIM", "TTL", "XPENDING", "XINFO", "DUMP"];
        let tells_time = |it: &ProgramCommand| {
            names.iter().any(|name| String::from_utf8_lossy(&it.args[0]).contains(name))
        };
        let op = Op::Execute {
            program: self.program.clone(),
            consistency: Access::Write(WriteConsistency::Strong),
        };
        let is_poll = polls::is_poll(&op) && self.mixed.is_none() && !self.commands().iter().any(tells_time);
        is_poll.then(|| Polls::default().trial(0, self.program.slot, &op))?
    }
}

/// The keys of one slot.
pub struct Application {
    pub model: Model,
    pub commands: Commands,
    space: Space,
    namespace: u8,
    /// The hash tag of its keys.
    tag: String,
    /// Shares of the jobs with scripts, and of those that a leader may compute, in parts per million.
    scripts: u64,
    updates: u64,
    /// True if it only has `w`, from which pops across slots take.
    pub is_spread: bool,
    /// Number of pushes to `w`.
    pushes: u64,
}

impl Application {
    /// Draws the place of an application.
    pub fn new(number: u64, plan: &Plan, rng: &mut Rng) -> Application {
        let namespace = if rng.chance(250_000) { 0 } else { rng.below(OTHER_NAMESPACE.into()) };
        let space = *rng.pick(&[Space::Sharded, Space::OneShard]);
        let tag = format!("{{a{number}.{}}}", rng.below(1_000));
        let namespace = u8::try_from(namespace).expect("few databases");
        let mut commands = Commands::new(rng.next(), &tag);
        if space == Space::OneShard {
            // The last one-shard database is the target of a move from Redis, so a command that names it may be refused. In any
            // other, `MOVE` and `COPY` fail alike.
            commands.other_namespace = (namespace + 1) % OTHER_NAMESPACE;
        }
        Application {
            model: Model::new(space == Space::OneShard),
            commands,
            space,
            namespace,
            tag,
            scripts: *rng.pick(&[200_000, 500_000, 900_000]),
            updates: plan.workload.updates,
            is_spread: false,
            pushes: 0,
        }
    }

    /// Draws an application for pops across slots.
    pub fn spread(number: u64, namespace: u8, plan: &Plan, rng: &mut Rng) -> Application {
        let drawn = Application::new(number, plan, rng);
        Application { model: Model::new(false), space: Space::Sharded, namespace, is_spread: true, ..drawn }
    }

    /// Returns its database and its hash tag.
    pub fn place(&self) -> (Database, String) {
        (
            Database { namespace: self.namespace, is_one_shard: self.space == Space::OneShard },
            self.tag.clone(),
        )
    }

    /// True if no other of `all` applications uses its database, and neither does the plain workload.
    pub(crate) fn owns_database(&self, all: &[Application]) -> bool {
        let own = (self.space, self.namespace);
        own != (Space::Sharded, 0) && all.iter().filter(|it| (it.space, it.namespace) == own).count() == 1
    }

    /// Returns a random job of a worker. A pipeline with early reads comes with these.
    pub fn job(&mut self, owns_database: bool, rng: &mut Rng) -> (Job, Option<Op>) {
        self.commands.has_database = owns_database && self.space == Space::OneShard;
        self.commands.long_values = LONG_VALUES;
        let commands = match (self.model.large_key(), rng.below(100)) {
            (Some((namespace, key)), 0..=49) => {
                vec![ProgramCommand { namespace, args: vec!["DEL".into(), key] }]
            }
            (_, 0) if owns_database => vec![self.line(FLUSH)],
            (_, 1..=15) if self.model.length(&self.key("w")) == 0 => vec![self.push(1)],
            (_, 16) if self.model.length(&self.key("w")) < 4 => vec![self.push(2)],
            (_, 17..=19) => vec![self.line(rng.pick::<&str>(&LONG_EDITS))],
            _ if self.commands.has_one_type => self.scripts(rng),
            _ if rng.chance(self.updates) => self.updates(rng),
            _ if rng.chance(self.scripts) => self.scripts(rng),
            _ if rng.coin() => return self.pipeline(rng),
            _ => (0..*rng.pick(&[1, 1, 2, 4])).map(|_| self.draw()).collect(),
        };
        let mut program = self.program(commands);
        // As after a script on another key, only the steps then name the slot that the leader must latch.
        let has_key = |it: &ProgramCommand| {
            request::slot_of_step(self.space, std::slice::from_ref(it), u16::MAX) == program.slot
        };
        if Caller::of(&program).is_pipeline
            && directive::split(&program).1.iter().all(|it| it.args[0] == MULTI || has_key(it))
            && rng.coin()
        {
            program.slot ^= 1;
        }
        (self.job_of(program), None)
    }

    /// Returns a script; or several, with plain commands between them, as a transaction or a pipeline.
    fn scripts(&mut self, rng: &mut Rng) -> Vec<ProgramCommand> {
        let (is_pipeline, mut commands) = (rng.coin(), Vec::new());
        let (only_reads, count) = (rng.chance(200_000), *rng.pick(&[1, 1, 1, 3]));
        // A sweep comes more often before an entry with many commands. The replies must fit into it too.
        let lengths = if only_reads || count > 1 { [1, 2, 3, 4] } else { [1, 2, 4, 10] };
        let lengths = &lengths[if self.commands.has_one_type { 3 } else { 0 }..];
        self.commands.long_values = LONG_VALUES - 1;
        for position in 0..count {
            if position == 1 {
                commands.push(self.draw());
                continue;
            }
            let flags = if only_reads { CommandFlags::READONLY } else { CommandFlags::empty() };
            let calls = (0..*rng.pick(lengths)).map(|_| self.draw_such(has_flags(flags)).args).collect();
            commands.push(ProgramCommand { namespace: self.namespace, args: self.commands.script(calls) });
        }
        let commands = if is_pipeline { self.with_transaction(&commands, rng) } else { commands };
        [request::caller(None, Version::Resp2, is_pipeline)].into_iter().chain(commands).collect()
    }

    /// Sometimes makes a transaction of some commands of a pipeline.
    fn with_transaction(&self, commands: &[ProgramCommand], rng: &mut Rng) -> Vec<ProgramCommand> {
        if commands.len() < 3 || rng.coin() {
            return commands.to_vec();
        }
        let (before, rest) = commands.split_at(usize::from(rng.coin()));
        let (own, after) = rest.split_at(if rng.coin() { 2 } else { rest.len() });
        before.iter().cloned().chain(step_of(own)).chain(after.iter().cloned()).collect()
    }

    /// Returns a transaction that a leader may compute, if the types have such commands.
    fn updates(&mut self, rng: &mut Rng) -> Vec<ProgramCommand> {
        let mut commands = Vec::new();
        for _ in 0..rng.between(1, 2) {
            let is_computable = |application: &Application, next: &ProgramCommand| {
                let all = commands.iter().chain([next]).cloned().collect();
                updated_keys(&application.program(all)).is_some()
            };
            commands.push(self.draw_such(is_computable));
        }
        commands
    }

    /// Returns a pipeline. Some write only with `SET` and `DEL`, which a leader may turn into mutations.
    fn pipeline(&mut self, rng: &mut Rng) -> (Job, Option<Op>) {
        let (has_mutations, starts_with_read) = (rng.chance(200_000), rng.chance(700_000));
        let command = |position: u64| match position {
            0 if starts_with_read => self.draw_such(has_flags(CommandFlags::READONLY | CommandFlags::FAST)),
            1 | 3 if has_mutations => self.line(rng.pick::<&str>(&["SET d 1", "SET n 2 PX 300", "DEL h"])),
            _ if has_mutations => self.draw_such(has_flags(CommandFlags::READONLY)),
            _ => self.draw(),
        };
        let mut commands: Vec<_> = (0..4).map(command).collect();
        // Few drawn commands meet a limit. LCS does so for a long string.
        if rng.chance(150_000) {
            commands.splice(1..3, [LONG_EDITS[0], "LCS d d"].map(|line| self.line(line)));
        }
        let steps = self.with_transaction(&commands, rng);
        let has_transaction = steps.len() > commands.len();
        let marked = self.program([self.line(&format!("{BATCH} d"))].into_iter().chain(steps).collect());
        match MixedBatch::plan(marked.clone()).filter(|_| !has_transaction) {
            Some((mixed, reads)) => {
                (Job { mixed: Some(mixed), ..self.job_of(self.program(commands)) }, Some(reads))
            }
            None => (self.job_of(marked), None),
        }
    }

    /// Sometimes returns a push to `w`, if that is empty.
    pub(crate) fn pushing_job(&mut self, rng: &mut Rng) -> Option<Job> {
        let pushes = self.model.length(&self.key("w")) == 0 && rng.chance(200_000);
        let push = pushes.then(|| self.push(*rng.pick(&[1, 1, 3])))?;
        Some(self.job_of(self.program(vec![push])))
    }

    /// Returns a job that takes the elements of `w`, and finally deletes all keys; `None` if there are none.
    pub(crate) fn cleaning_job(&self) -> Option<Job> {
        let delete = |(namespace, key)| ProgramCommand { namespace, args: vec!["DEL".into(), key] };
        let commands = match self.model.length(&self.key("w")) {
            0 => self.model.keys().map(delete).collect(),
            _ => vec![self.line("LPOP w 3")],
        };
        (!commands.is_empty()).then(|| self.job_of(self.program(commands)))
    }

    /// Returns a random command of a consumer.
    pub fn block(&self, rng: &mut Rng) -> Block {
        let args = self.line(rng.pick::<&str>(&["BLPOP w 0", "BLPOP w 0", "BLMOVE w q RIGHT LEFT 0"])).args;
        let spec = table::lookup(&args[0]).expect("a command of Redis");
        let mut block =
            Block::parse(spec, &args, self.space, self.namespace).ok().flatten().expect("it blocks");
        block.slot = self.slot();
        block
    }

    /// Returns the job of a program that begins now.
    pub(crate) fn job_of(&self, program: Program) -> Job {
        Job { program, mixed: None, since: self.model.now(), runs: Vec::new() }
    }

    fn draw(&mut self) -> ProgramCommand {
        ProgramCommand { namespace: self.namespace, args: self.commands.draw() }
    }

    /// Returns a command that `is_wanted`, or else any.
    fn draw_such(&mut self, is_wanted: impl Fn(&Application, &ProgramCommand) -> bool) -> ProgramCommand {
        let long_values = self.commands.long_values;
        for _ in 0..DRAWS_MAX {
            let command = self.draw();
            if is_wanted(self, &command) {
                return command;
            }
            self.commands.long_values = long_values;
        }
        self.draw()
    }

    /// Returns a push of unique elements to `w`.
    fn push(&mut self, elements: u64) -> ProgramCommand {
        self.pushes += 1;
        let mut push = self.line("RPUSH w");
        push.args.extend((0..elements).map(|at| Bytes::from(format!("{}.{at}", self.pushes))));
        push
    }

    pub fn key(&self, letter: &str) -> Bytes {
        format!("{}{letter}", self.tag).into()
    }

    /// Returns the command in a line, in which a small letter stands for a key.
    fn line(&self, line: &str) -> ProgramCommand {
        let argument = |word: &str| match word.as_bytes() {
            [b'a'..=b'z'] => self.key(word),
            word => Bytes::copy_from_slice(word),
        };
        ProgramCommand { namespace: self.namespace, args: line.split(' ').map(argument).collect() }
    }

    fn program(&self, commands: Vec<ProgramCommand>) -> Program {
        let commands = self.space.directive().into_iter().chain(commands).collect();
        Program { slot: self.slot(), watched: Vec::new(), commands }
    }

    pub fn slot(&self) -> u16 {
        self.space.fixed_slot(self.namespace).unwrap_or_else(|| slot_of(self.tag.as_bytes()))
    }
}

/// Returns the test for a command with these flags.
fn has_flags(flags: CommandFlags) -> impl Fn(&Application, &ProgramCommand) -> bool {
    move |_, command| table::lookup(&command.args[0]).is_some_and(|spec| spec.flags.contains(flags))
}
