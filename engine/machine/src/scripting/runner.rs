//! Runs the programs of a task, one after the other.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{Program, ProgramCommand, Watched};
use net::resp::{Value, Version};
use raft::mutation::Mutation;
use script::{Call, Interpreter, Limits, Sha};

use super::host::{Cut, Host, logged_bytes};
use super::request::{self, Caller, LACKS_TEXT, NO_FUNCTION, NO_SCRIPT, Naming};
use super::texts::Texts;
use super::view::{Reads, View, not_short};
use super::{Conditions, Control, Done, Executed, Ran, Task, library};
use crate::access::User;
use crate::host::command_memory::large_script_bytes;
use crate::machine::command::StoredKeyBuf;
use crate::machine::directive::{self, Space};
use crate::machine::names::BATCH;
use crate::machine::pipeline::{self, Step};
use crate::machine::redis::table;
use crate::machine::{Changes, Keys, Replies, Terms};
use crate::width::u64_of;

/// Time after which a task begins no further program, and a pipeline no further command: writes may be waiting.
const SLICE: Duration = Duration::from_millis(10);
/// Size of the writes and replies after which a pipeline ends.
const PIPELINE_BYTES_MAX: usize = 256 << 10;
/// Size of the results and the overlay after which a task ends.
const TASK_BYTES_MAX: usize = 8 << 20;
/// The limits of a program in a trial. Lookups are counted because the time is not checked within a command.
const TRIAL_TIME: Duration = Duration::from_millis(50);
const TRIAL_BYTES: usize = 4 << 20;
const TRIAL_LOOKUPS: usize = 2_000;

/// Returns the number of subscribers of a channel, or of a sharded channel.
pub type Receivers = dyn Fn(&[u8], bool) -> i64;

/// The subscriptions of the cluster, as the node knows them.
pub trait Subscriptions {
    /// Answers `PUBSUB`. The number of arguments was checked.
    fn pubsub(&self, subcommand: &str, args: &[Bytes]) -> Value;
}

/// An interpreter with its caches. It needs a stack of [`script::STACK_BYTES`].
pub struct Runner {
    interpreter: Interpreter,
    texts: Texts,
    time_limit: Duration,
    memory_bytes: usize,
    receivers: Box<Receivers>,
    subscriptions: Option<Arc<dyn Subscriptions>>,
    is_trial: bool,
}

/// One program of a task.
struct Run<'a> {
    task: &'a Task,
    program: &'a Program,
    caller: Caller<'a>,
    may_write: bool,
    version: u64,
    /// The text of each command's script; `None` if it runs none, or if that does not exist.
    sources: Vec<Option<(Sha, Bytes)>>,
    /// Returns the time since the task began.
    elapsed: &'a dyn Fn() -> Duration,
}

/// Reasons why an attempt has no effect.
enum Failure {
    /// The command at this position ended it.
    Stopped(usize, Value),
    Other(Box<Ran>),
}

impl Runner {
    /// Creates a runner whose programs may each take `time_limit`, and whose scripts `memory_bytes`. Their writes, their
    /// replies and the names of their keys may take as much again; from 128 MiB on, twice as much.
    pub fn new(time_limit: Duration, memory_bytes: usize, receivers: Box<Receivers>) -> Runner {
        let limits = Limits { time: time_limit, memory_bytes, ..Limits::default() };
        Runner {
            interpreter: Interpreter::new(limits),
            texts: Texts::default(),
            time_limit,
            memory_bytes,
            receivers,
            subscriptions: None,
            is_trial: false,
        }
    }

    /// Creates a runner for [`Self::try_run`].
    pub fn for_trials(receivers: Box<Receivers>) -> Runner {
        Runner { is_trial: true, ..Runner::new(TRIAL_TIME, TRIAL_BYTES, receivers) }
    }

    /// Lets scripts call `PUBSUB`.
    pub fn use_subscriptions(&mut self, subscriptions: Arc<dyn Subscriptions>) {
        self.subscriptions = Some(subscriptions);
    }

    /// Like [`Self::run`]. A runner for trials runs only short programs, and never waits for memory. It returns the task
    /// unchanged if its first program is not short.
    pub fn try_run(&mut self, mut task: Task, elapsed: &dyn Fn() -> Duration) -> Result<Done, Box<Task>> {
        let results = self.run_programs(&mut task, elapsed);
        if results.is_empty() { Err(Box::new(task)) } else { Ok(done_of(task, results)) }
    }

    /// Runs the first programs of a task, at least one. `elapsed` returns the time since the call. May block.
    pub fn run(&mut self, mut task: Task, elapsed: &dyn Fn() -> Duration) -> Done {
        let results = self.run_programs(&mut task, elapsed);
        done_of(task, results)
    }

    fn run_programs(&mut self, task: &mut Task, elapsed: &dyn Fn() -> Duration) -> Vec<Ran> {
        let (mut results, mut bytes) = (Vec::with_capacity(task.programs.len()), 0);
        for position in 0..task.programs.len() {
            task.control.position.store(position, Ordering::Relaxed);
            let (ran, changes) = self.run_program(task, position, elapsed);
            if self.is_trial && matches!(ran, Ran::Stopped(_)) {
                break;
            }
            let entry_bytes = if let Ran::Executed(executed) = &ran { executed.entry_bytes() } else { 0 };
            // A program that is staged in parts ends the batch.
            let goes_on =
                !matches!(ran, Ran::Again | Ran::Alone) && entry_bytes <= task.conditions.entry_bytes_max;
            if let Some((changes, reads)) = changes.filter(|_| goes_on) {
                task.overlay.extend(changes, &reads, task.engine.as_ref());
            }
            bytes += entry_bytes;
            results.push(ran);
            if !goes_on || bytes + task.overlay.bytes() > TASK_BYTES_MAX || elapsed() >= SLICE {
                break;
            }
        }
        results
    }

    fn run_program(
        &mut self,
        task: &Task,
        position: usize,
        elapsed: &dyn Fn() -> Duration,
    ) -> (Ran, Option<(Changes, Reads)>) {
        let (program, may_write) = (&*task.programs[position].0, task.programs[position].1);
        let (caller, commands) = (Caller::of(program), directive::split(program).1);
        let Some(sources) = self.sources(caller, commands) else {
            return (Ran::Executed(Executed::with_replies(Bytes::from_static(LACKS_TEXT))), None);
        };
        let version = task.first_version + u64_of(position);
        let run = Run { task, program, caller, may_write, version, sources, elapsed };
        let attempt = match self.attempt(&run, commands, None) {
            // Only the step that was stopped loses its effect. The later ones are sent again.
            Err(Failure::Stopped(stopped, error)) if caller.is_pipeline && !self.is_trial => {
                task.control.is_killed.store(false, Ordering::Relaxed);
                let (start, reply) = stopped_step(commands, stopped, error);
                self.attempt(&run, &commands[..start], Some(&reply))
            }
            attempt => attempt,
        };
        match attempt {
            Ok((executed, changes)) => (Ran::Executed(executed), Some(changes)),
            Err(Failure::Stopped(_, error)) => (Ran::Stopped(error), None),
            Err(Failure::Other(ran)) => (*ran, None),
        }
    }

    /// Returns the texts of the commands' scripts; `None` if the gateway must send one.
    fn sources(
        &mut self,
        caller: Caller<'_>,
        commands: &[ProgramCommand],
    ) -> Option<Vec<Option<(Sha, Bytes)>>> {
        for text in caller.texts {
            self.texts.insert(Sha::of(text), text, 0);
        }
        let source_of = |ProgramCommand { args, .. }: &ProgramCommand| match request::naming(args) {
            None => Some(None),
            Some((Naming::Text, _)) => {
                let sha = Sha::of(&args[1]);
                self.texts.insert(sha, &args[1], 0);
                Some(Some((sha, args[1].clone())))
            }
            Some(_) => match request::split_name(&args[1]) {
                Some((sha, _)) => self.texts.get(sha).map(|text| Some((sha, text))),
                None => Some(None),
            },
        };
        commands.iter().map(source_of).collect()
    }

    /// Runs commands of a program. If all are executed, the reply `last` is added to theirs.
    fn attempt(
        &mut self,
        run: &Run<'_>,
        commands: &[ProgramCommand],
        last: Option<&Value>,
    ) -> Result<(Executed, (Changes, Reads)), Failure> {
        let (begun, task) = ((run.elapsed)(), run.task);
        let terms @ Terms { space, now_ms, ahead_ms, .. } = terms_of(run, begun);
        let conditions = Conditions { now_ms, ..task.conditions };
        let user = user_of(run.caller);
        let mut view = View::new(task, conditions, large_script_bytes(self.memory_bytes));
        view.trial_lookups = self.is_trial.then_some(TRIAL_LOOKUPS);
        let mut host = Host {
            keys: Keys::new(view, terms),
            conditions,
            space,
            slot: run.program.slot,
            user: user.as_ref(),
            may_write: run.may_write,
            receivers: &*self.receivers,
            subscriptions: self.subscriptions.as_ref(),
            elapsed: &|| (run.elapsed)().saturating_sub(begun),
            time_us: &|| task.time_us((run.elapsed)()),
            time_limit: self.time_limit,
            namespace: 0,
            writes: Vec::new(),
            written_bytes: 0,
            reply_bytes: 0,
            adds_data: false,
            cut: None,
        };
        let mut position = 0;
        let replies = run_commands(&mut self.interpreter, &mut host, run, commands, last, &mut position);
        let (view, changes) = host.keys.finish();
        let valid_until_ms = view.valid_until_ms;
        let replies = match replies {
            Ok(_) if host.writes.is_empty() && view.may_be_torn() => {
                return Err(Failure::Other(Ran::Again.into()));
            }
            Ok(replies) => replies,
            Err(Cut::Stopped(error)) => return Err(Failure::Stopped(position, error)),
            Err(Cut::Unreadable(error)) if !view.has_read_overlay && !view.may_be_torn() => {
                return Err(Failure::Other(Ran::Unreadable { error, valid_until_ms }.into()));
            }
            Err(Cut::NotAlone) => return Err(Failure::Other(Ran::Alone.into())),
            Err(Cut::Overlaid | Cut::Unreadable(_)) => return Err(Failure::Other(Ran::Again.into())),
        };
        let mut watched = run.program.watched.clone();
        if replies.is_none() {
            // If this goes through the log, the watches must fail there too.
            watched.push(Watched { version: crate::machine::NEVER, ..watched[0].clone() });
        } else if !Mutation::ScriptWithoutWatch.is_active() {
            watched.extend(view.reads.watches());
        }
        let executed = Executed {
            watched,
            writes: host.writes,
            adds_data: host.adds_data,
            time_ms: now_ms,
            ahead_ms,
            replies,
            valid_until_ms,
            entry_ms: view.entry_ms,
            purge_ms: view.purge_ms,
        };
        Ok((executed, (changes, view.reads)))
    }
}

/// Returns the terms of a program that begins this long after its task.
fn terms_of(run: &Run<'_>, begun: Duration) -> Terms {
    let Conditions { now_ms, ahead_ms, level, value_bytes_max, is_time_stopped, .. } = run.task.conditions;
    let passed = if is_time_stopped { Duration::ZERO } else { begun };
    let now_ms = now_ms + u64::try_from(passed.as_millis()).unwrap_or(0);
    let (space, slot) = (Space::of(run.program), run.program.slot);
    let slots = Some(SlotRange { first: slot, last: slot });
    Terms { space, slots, index: run.version, now_ms, ahead_ms, level, value_bytes_max }
}

/// Returns `None` for all rights. Rules that cannot be read allow nothing.
fn user_of(caller: Caller<'_>) -> Option<User> {
    let parse = || std::str::from_utf8(caller.rules).ok().and_then(|rules| User::parse(rules).ok());
    (!caller.rules.is_empty()).then(|| parse().unwrap_or_default())
}

fn done_of(Task { shard, first_version, overlay, permit, .. }: Task, results: Vec<Ran>) -> Done {
    Done { shard, first_version, results, overlay: Some(overlay), permit }
}

/// Returns the replies of the commands; `None` if a watched key has changed. `position` follows the commands.
fn run_commands(
    interpreter: &mut Interpreter,
    host: &mut Host<'_>,
    run: &Run<'_>,
    commands: &[ProgramCommand],
    mut last: Option<&Value>,
    position: &mut usize,
) -> Result<Option<Bytes>, Cut> {
    // The errors of the library are not watched.
    if host.space == Space::Library && !run.task.overlay.is_empty() {
        return Err(Cut::Overlaid);
    }
    for watched in &run.program.watched {
        let key = StoredKeyBuf::in_space(host.space, watched.namespace, &watched.key);
        if run.task.overlay.contains(key.as_bytes()) {
            return Err(Cut::Overlaid);
        }
        if !host.keys.is_as_watched(key.as_bytes(), watched.version)? {
            return Ok(None);
        }
    }
    let mut replies = Replies::default();
    for step in pipeline::steps(commands) {
        let bytes = host.written_bytes + host.keys.source.read_bytes + replies.bytes();
        // Without its error, a command that was killed would be sent again.
        let is_late = last.is_none() && (host.elapsed)() >= SLICE;
        if step.start > 0 && run.caller.is_pipeline && (bytes > PIPELINE_BYTES_MAX || is_late) {
            last = None;
            break;
        }
        if run.caller.is_pipeline {
            host.enter(request::slot_of_step(host.space, &commands[step.commands.clone()], run.program.slot));
        }
        if step.is_transaction() {
            replies.begin_array(step.commands.len());
        }
        let first_write = host.writes.len();
        for next in step.commands {
            *position = next;
            replies.push_long(&run_command(
                interpreter,
                host,
                run,
                &commands[next],
                run.sources[next].as_ref(),
            )?);
            host.count_replies(replies.bytes())?;
        }
        if run.caller.is_pipeline && (1..host.writes.len()).contains(&first_write) {
            let boundary = ProgramCommand { namespace: 0, args: vec![BATCH.into(), Bytes::new()] };
            host.written_bytes += logged_bytes(&boundary.args);
            host.writes.insert(first_write, boundary);
        }
    }
    last.into_iter().for_each(|last| replies.push(last));
    Ok(Some(replies.finish()))
}

/// Returns the start of the step whose command at `position` was stopped with an error, and the reply that the step would have alone.
fn stopped_step(commands: &[ProgramCommand], position: usize, error: Value) -> (usize, Value) {
    let step = pipeline::steps(commands).find(|step| step.commands.contains(&position));
    let Some(Step { start, commands: own }) = step.filter(Step::is_transaction) else {
        return (position, error);
    };
    match commands[own.clone()].iter().any(|command| request::naming(&command.args).is_some()) {
        true => (start, Value::Array(vec![error; own.len()])),
        false => (start, Replies::discarded_at(&commands[position].args[0], &error)),
    }
}

fn run_command(
    interpreter: &mut Interpreter,
    host: &mut Host<'_>,
    run: &Run<'_>,
    command: &ProgramCommand,
    source: Option<&(Sha, Bytes)>,
) -> Result<Value, Cut> {
    host.namespace = command.namespace;
    host.check_time()?;
    let first_write = host.writes.len();
    let reply = match request::naming(&command.args) {
        _ if host.space == Space::Library => library::execute(interpreter, host, &command.args)?,
        Some(naming) => {
            let caller = (run.caller.version, &*run.task.control);
            run_script(interpreter, host, &command.args, naming, source, caller)?
        }
        None if run.caller.is_pipeline => host.execute_permitted(&command.args)?,
        None => host.execute(&command.args)?,
    };
    // The limits of a trial may be the cause, as when a source is compiled or a library is loaded.
    if host.keys.source.trial_lookups.is_some() && matches!(reply, Value::Error(_)) {
        return Err(not_short());
    }
    let adds_data = host.writes.get(first_write).is_some_and(|write| table::adds_data(&write.args));
    host.adds_data |= adds_data && !(host.space == Space::Library && library::is_short_script(&command.args));
    Ok(reply)
}

fn run_script(
    interpreter: &mut Interpreter,
    host: &mut Host<'_>,
    args: &[Bytes],
    (naming, read_only): (Naming, bool),
    source: Option<&(Sha, Bytes)>,
    (version, control): (Version, &Control),
) -> Result<Value, Cut> {
    let keys = match request::keys_of(args) {
        Ok(keys) => keys,
        Err(error) => return Ok(error),
    };
    let Some((sha, source)) = source else {
        return Ok(Value::error(if naming == Naming::Function { NO_FUNCTION } else { NO_SCRIPT }));
    };
    let call = Call { keys, args: &args[3 + keys.len()..], read_only, version, kill: &control.is_killed };
    let result = match request::split_name(&args[1]) {
        Some((_, function)) if naming == Naming::Function => {
            interpreter.fcall(*sha, source, function, &call, host)
        }
        _ => interpreter.eval(*sha, source, &call, host),
    };
    match (host.cut.take(), result) {
        (Some(cut), _) => Err(cut),
        (None, result) => result.map_err(|stop| Cut::Stopped(stop.reply())),
    }
}
