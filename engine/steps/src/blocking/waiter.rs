//! The decisions of one blocking command, without I/O and without a clock.
//!
//! ```text
//!             ┌── something there ──▶ Pop ── element ──▶ reply, or Restore if the client has left
//!   start ─▶ Look                    ▲   │ nothing
//!             └── nothing ──▶ Wait ──┘ ◀─┘
//! ```
//!
//! Invariants:
//! - Only `Pop` and `Restore` write, so the wait for an empty queue costs no log entry.
//! - A wait names the versions of a state in which there was nothing to take. The leader answers at once if they have
//!   changed, so no wake-up is lost.
//! - Every wait of a command has the same `since_us`, so it keeps its place in the queue.
//! - A pop is never abandoned: its result counts, whatever has interrupted the command meanwhile.

use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use bytes::Bytes;
use net::protocol::{Program, ProgramCommand, Watched};
use net::resp::{Value, decode_value};
use net::slot::slot_of;
use raft::mutation::Mutation;

use super::{Block, FEW_KEYS_MAX, is_move};
use crate::machine::names;

/// The pause after a failure, and how often it doubles with further ones.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const DOUBLINGS_MAX: u32 = 5;
/// A command with many keys ends when its leader has refused so many waits in a row. Its looks would cost too much for ever.
const REFUSED_WAITS_MAX: u32 = 3;

/// What the owner of a [`Waiter`] must do next.
#[derive(Clone, Debug, PartialEq)]
pub enum Next {
    /// Send this program as a linearizable read. An interruption may end the call.
    Read(Program),
    /// Send this program as a write, and wait for its result in any case.
    Write(Program),
    /// Send this reply, which has the shape of RESP3.
    Reply(Value),
    /// Close the connection without a reply.
    Leave,
}

/// A reason to stop waiting. A later one in this list overrides an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interruption {
    /// The time is up, or `CLIENT UNBLOCK` says so.
    Timeout,
    /// `CLIENT UNBLOCK ... ERROR`.
    Unblocked,
    /// The user may no longer run the command.
    Denied,
    /// The node is stopping.
    Stopping,
    /// The client has left, or was killed.
    Gone,
}

/// What a connection remembers of its last blocking command. Workers repeat the same one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Habit {
    /// The fingerprint of the command, if it ended without an error.
    command: Option<u64>,
    /// True if it found an element without waiting, so that the queue probably has more.
    had_backlog: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Takes from the first key that has this type.
    Pop(&'static str),
    Read,
    ReadGroup,
}

#[derive(Debug)]
enum State {
    Look,
    Wait,
    /// With the position of a key if the others must be left out.
    Pop(Option<usize>),
    /// Gives back what was popped for a client that has left.
    Restore(Vec<Bytes>),
    Done(Option<Value>),
}

/// One blocking command on keys of one shard. Do what [`Waiter::next`] says, and report the result with [`Waiter::on_replies`] or
/// [`Waiter::on_failure`]. [`Waiter::interrupt`] may be called at any time.
#[derive(Debug)]
pub struct Waiter {
    block: Block,
    fingerprint: u64,
    kind: Kind,
    since_us: u64,
    state: State,
    /// The versions of the keys when there was nothing to take; empty until the command has blocked.
    versions: Vec<u64>,
    interruption: Option<Interruption>,
    restore_error: Option<String>,
    /// True if each pop must name one key, because the keys have several slots, or other keys of the command lie between them.
    picks_key: bool,
    /// The failures since the last wait or write that had a result, and the waits among them.
    failures: u32,
    refused_waits: u32,
}

impl Waiter {
    /// Begins a command that arrived at `since_us`, by the wall clock.
    pub fn new(block: Block, habit: Habit, since_us: u64) -> Waiter {
        let kind = match &block.spec.name[..] {
            "xread" => Kind::Read,
            "xreadgroup" => Kind::ReadGroup,
            name => Kind::Pop(if name.starts_with("bz") { "zset" } else { "list" }),
        };
        let fingerprint = block.fingerprint();
        let is_repeated = habit.command == Some(fingerprint);
        let pops_first = match kind {
            Kind::Read => false,
            Kind::Pop(_) => is_repeated && habit.had_backlog,
            // Only the command itself checks its arguments, creates its consumer, and reads pending entries.
            Kind::ReadGroup => {
                !is_repeated || habit.had_backlog || block.args[block.keys.end..].iter().any(|id| id != ">")
            }
        };
        let state = if pops_first { State::Pop(None) } else { State::Look };
        Waiter {
            block,
            fingerprint,
            kind,
            since_us,
            state,
            versions: Vec::new(),
            interruption: None,
            restore_error: None,
            picks_key: false,
            failures: 0,
            refused_waits: 0,
        }
    }

    /// Begins a part of a [`Spread`](super::Spread) with a look.
    pub(super) fn of_part(block: Block, since_us: u64, picks_key: bool, has_blocked: bool) -> Waiter {
        let versions = vec![0; if has_blocked { block.keys.len() } else { 0 }];
        Waiter { picks_key, versions, ..Waiter::new(block, Habit::default(), since_us) }
    }

    pub fn block(&self) -> &Block {
        &self.block
    }

    /// True once the command has found nothing to take.
    pub fn has_blocked(&self) -> bool {
        !self.versions.is_empty()
    }

    /// Returns the pause that must follow if the next request fails.
    pub fn pause(&self) -> Duration {
        PAUSE_MIN * 2_u32.pow(self.failures.min(DOUBLINGS_MAX))
    }

    /// Returns the error of a failed push back, after which the popped elements may be lost.
    pub fn restore_error(&self) -> Option<&str> {
        self.restore_error.as_deref()
    }

    /// Returns what the connection should remember when the command has ended.
    pub fn habit(&self) -> Habit {
        let has_succeeded =
            matches!(&self.state, State::Done(Some(reply)) if !matches!(reply, Value::Error(_)));
        Habit { command: has_succeeded.then_some(self.fingerprint), had_backlog: !self.has_blocked() }
    }

    /// Returns the next step; the last one must have ended. A leader holds a wait for at most `hold_ms`.
    pub fn next(&mut self, hold_ms: u64) -> Next {
        // However short the timeout is, the command gets what is already there.
        let ends = |why: &Interruption| *why > Interruption::Timeout || self.has_blocked();
        if let Some(why) = self.interruption.filter(ends)
            && matches!(self.state, State::Look | State::Wait | State::Pop(_))
        {
            self.state = State::Done(match why {
                Interruption::Timeout => Some(Value::NullArray),
                Interruption::Unblocked => {
                    Some(Value::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"))
                }
                Interruption::Denied => {
                    Some(Value::error("NOPERM the ACL rules have changed while the command waited"))
                }
                Interruption::Stopping | Interruption::Gone => None,
            });
        }
        match &self.state {
            State::Look => Next::Read(self.program(self.look())),
            State::Wait => Next::Read(self.wait(hold_ms)),
            State::Pop(only) => {
                // If a group finds nothing, the versions spare another look. An empty list needs none: it is absent.
                let versions = self.of_each_key(&[names::VERSION]).filter(|_| self.kind == Kind::ReadGroup);
                let source = self.of_each_key(&["TYPE"]).filter(|_| is_move(self.block.spec));
                let commands = std::iter::once(self.pop(*only)).chain(versions).chain(source);
                self.write(&self.keys()[only.unwrap_or(0)], commands)
            }
            State::Restore(push) => self.write(&push[1], [push.clone()]),
            State::Done(reply) => reply.clone().map_or(Next::Leave, Next::Reply),
        }
    }

    /// Returns the read that removes the wait in flight from the leader. Without it, the next waiter is woken late.
    pub fn cancellation(&self) -> Option<Program> {
        matches!(self.state, State::Wait).then(|| self.wait(0))
    }

    pub fn interrupt(&mut self, why: Interruption) {
        self.interruption = self.interruption.max(Some(why));
    }

    /// Handles the replies to the last program; `None` if a watched key has changed.
    pub fn on_replies(&mut self, replies: Option<Bytes>) {
        let has_changed = replies.is_none();
        let mut rest = replies.unwrap_or_default();
        let replies: Vec<Value> = std::iter::from_fn(|| decode_value(&mut rest).ok().flatten()).collect();
        if !matches!(self.state, State::Look) {
            (self.failures, self.refused_waits) = (0, 0);
        }
        self.state = match (&self.state, self.kind) {
            (State::Wait, _) if !has_changed => State::Wait,
            // A key that did not exist does now.
            (State::Wait, Kind::Pop(_)) if !self.picks_key && self.versions.iter().all(|it| *it == 0) => {
                State::Pop(None)
            }
            (State::Wait, _) => State::Look,
            (State::Look, _) => self.on_look(replies).unwrap_or_else(unexpected),
            (&State::Pop(only), _) => self.on_pop(only, replies).unwrap_or_else(unexpected),
            (State::Restore(_), _) => {
                self.restore_error = replies.first().and_then(error_text);
                State::Done(None)
            }
            (State::Done(_), _) => State::Done(None),
        };
    }

    /// Handles a program that has no result. `may_pass` is true if it was not executed, and a later one may succeed; the
    /// owner should [pause](Self::pause) first.
    pub fn on_failure(&mut self, error: Value, may_pass: bool) {
        self.failures = self.failures.saturating_add(1);
        self.refused_waits += u32::from(self.is_empty() && self.keys().len() > FEW_KEYS_MAX);
        match self.state {
            State::Restore(_) if may_pass => {}
            State::Restore(_) => (self.state, self.restore_error) = (State::Done(None), error_text(&error)),
            _ if may_pass && self.has_blocked() && self.refused_waits < REFUSED_WAITS_MAX => {
                self.state = State::Look
            }
            _ => self.state = State::Done(Some(error)),
        }
    }

    /// True if the last answer has shown nothing to take.
    pub(super) fn is_empty(&self) -> bool {
        matches!(self.state, State::Wait)
    }

    /// True if the next step is a write or the end.
    pub(super) fn is_ready(&self) -> bool {
        !matches!(self.state, State::Look | State::Wait)
    }

    /// Returns the position of the key from which the next step pops, if it names only one.
    pub(super) fn picked(&self) -> Option<usize> {
        if let State::Pop(only) = self.state { only } else { None }
    }

    /// Makes the next step a look. No request may be in flight.
    pub(super) fn look_again(&mut self) {
        assert!(!self.is_ready() || self.picked().is_some());
        self.state = State::Look;
    }

    fn keys(&self) -> &[Bytes] {
        self.block.keys()
    }

    /// Returns a write for one key. It goes to the slot of that key, so that no split can refuse it.
    fn write(&self, key: &[u8], commands: impl IntoIterator<Item = Vec<Bytes>>) -> Next {
        let slot = if self.picks_key { slot_of(key) } else { self.block.slot };
        Next::Write(Program { slot, ..self.program(commands) })
    }

    fn group(&self) -> Option<&Bytes> {
        group_of(&self.block.args[..self.block.keys.start]).filter(|_| self.kind == Kind::ReadGroup)
    }

    fn program(&self, commands: impl IntoIterator<Item = Vec<Bytes>>) -> Program {
        let Block { space, namespace, slot, .. } = self.block;
        let commands = commands.into_iter().map(|args| ProgramCommand { namespace, args });
        Program {
            slot,
            watched: Vec::new(),
            commands: space.directive().into_iter().chain(commands).collect(),
        }
    }

    /// Returns a command with these words for each key.
    fn of_each_key(&self, words: &'static [&'static str]) -> impl Iterator<Item = Vec<Bytes>> {
        let command =
            |key: &Bytes| words.iter().map(|word| Bytes::from(*word)).chain([key.clone()]).collect();
        self.keys().iter().map(command)
    }

    /// Returns the commands that find out whether there is something to take. The versions are last.
    fn look(&self) -> Vec<Vec<Bytes>> {
        let mut commands: Vec<Vec<Bytes>> = match self.kind {
            Kind::Pop(_) => self.of_each_key(&["TYPE"]).collect(),
            Kind::Read => vec![self.block.args.clone()],
            Kind::ReadGroup => {
                let look = |key: &Bytes| {
                    [names::GROUP.into(), key.clone()].into_iter().chain(self.group().cloned()).collect()
                };
                self.keys().iter().map(look).collect()
            }
        };
        if self.kind == Kind::ReadGroup || self.kind == Kind::Read && !self.has_blocked() {
            commands.extend(self.of_each_key(&[names::LAST_ID]));
        }
        commands.extend(self.of_each_key(&[names::VERSION]));
        commands
    }

    fn wait(&self, hold_ms: u64) -> Program {
        let wakes = match (self.kind, self.group()) {
            (Kind::Pop(_), _) => "one".to_owned(),
            (_, Some(group)) => {
                let mut hasher = DefaultHasher::new();
                hasher.write(group);
                format!("group:{}", hasher.finish())
            }
            _ => "all".to_owned(),
        };
        let args = [names::WAIT.to_owned(), self.since_us.to_string(), hold_ms.to_string(), wakes];
        let namespace = self.block.namespace;
        let watched = |(key, &version): (&Bytes, &u64)| Watched { namespace, key: key.clone(), version };
        let watched = self.keys().iter().zip(&self.versions).map(watched).collect();
        Program { watched, ..self.program([args.map(Bytes::from).into()]) }
    }

    /// Returns the command, for all its keys or for the one at a position.
    fn pop(&self, only: Option<usize>) -> Vec<Bytes> {
        only.map_or_else(|| self.block.args.clone(), |only| self.block.args_with(&self.keys()[only..=only]))
    }

    /// Returns `None` if the replies are not those of [`Waiter::look`].
    fn on_look(&mut self, mut replies: Vec<Value>) -> Option<State> {
        let count = self.keys().len();
        let versions = versions_of(&replies.split_off(replies.len().checked_sub(count)?))?;
        let found = match self.kind {
            Kind::Pop(wanted) => {
                let is = |reply: &Value, name: &str| matches!(reply, Value::Simple(text) if text == name);
                // A key of another type is an error at the start. Later it is ignored, as in Redis.
                match self.has_blocked() {
                    _ if self.picks_key && Mutation::PartPopsLastKey.is_active() => {
                        replies.iter().rposition(|it| is(it, wanted)).map(|at| State::Pop(Some(at)))
                    }
                    false => {
                        let first = replies.iter().position(|it| !is(it, "none"));
                        first.map(|at| State::Pop(self.picks_key.then_some(at)))
                    }
                    true => replies.iter().position(|it| is(it, wanted)).map(|at| State::Pop(Some(at))),
                }
            }
            Kind::Read => match replies.first()? {
                Value::Error(_) if self.has_blocked() && count == 1 => None,
                reply if is_nothing(reply) => {
                    let ids = &mut self.block.args[self.block.keys.end..];
                    for (id, last) in ids.iter_mut().zip(&replies[1..]).filter(|(id, _)| *id == "$") {
                        *id = bulk(last)?.clone();
                    }
                    None
                }
                _ => Some(State::Done(Some(replies.swap_remove(0)))),
            },
            Kind::ReadGroup => {
                let (groups, last_ids) = replies.split_at_checked(count)?;
                groups.iter().zip(last_ids).find_map(|(groups, last_id)| self.on_groups(groups, last_id))
            }
        };
        Some(found.unwrap_or_else(|| {
            self.versions = versions;
            State::Wait
        }))
    }

    /// Returns the next state if the groups of a stream show more than that this command's group has read everything.
    fn on_groups(&self, groups: &Value, last_id: &Value) -> Option<State> {
        let fail = |error| {
            if self.has_blocked() { State::Done(Some(Value::error(error))) } else { State::Pop(None) }
        };
        let Value::Array(groups) = groups else {
            return Some(fail("UNBLOCKED the stream key no longer exists"));
        };
        let name = self.group();
        let Some(group) = groups.iter().find(|group| field(group, "name") == name) else {
            return Some(fail("NOGROUP the consumer group this client was blocked on no longer exists"));
        };
        (field(group, "last-delivered-id") != bulk(last_id)).then_some(State::Pop(None))
    }

    /// Returns `None` if the replies are not those of a pop.
    fn on_pop(&mut self, only: Option<usize>, replies: Vec<Value>) -> Option<State> {
        let (reply, count) = (replies.first()?, self.keys().len());
        let is_about_key = |text: &str| ["WRONGTYPE", "NOGROUP"].iter().any(|word| text.starts_with(word));
        // The pop of a move is followed by the type of its source.
        let is_of_destination = matches!(replies.get(1), Some(Value::Simple(kind)) if kind == "list");
        Some(match reply {
            Value::Error(text) if self.has_blocked() && is_about_key(text) && !is_of_destination => {
                State::Look
            }
            _ if is_nothing(reply) && only.is_some() => State::Look,
            _ if is_nothing(reply) => {
                let is_group = self.kind == Kind::ReadGroup;
                self.versions = if is_group { versions_of(replies.get(1..=count)?)? } else { vec![0; count] };
                State::Wait
            }
            _ if self.interruption == Some(Interruption::Gone) => {
                self.restoration(reply).map_or(State::Done(None), State::Restore)
            }
            _ => State::Done(replies.into_iter().next()),
        })
    }

    /// Returns the command that puts the elements of a reply back. Moves and consumer groups need none: they keep them.
    fn restoration(&self, reply: &Value) -> Option<Vec<Bytes>> {
        let Block { spec, args, keys, .. } = &self.block;
        let mut popped = Vec::new();
        flatten(reply, &mut popped);
        let key = popped.first().filter(|_| !is_move(spec))?.clone();
        let mut command = match (self.kind, &spec.name[..]) {
            // A member that was added again meanwhile keeps its new score.
            (Kind::Pop("zset"), _) => vec!["ZADD".into(), key, "NX".into()],
            (_, "blpop") => vec!["LPUSH".into(), key],
            (_, "blmpop") if args[keys.end].eq_ignore_ascii_case(b"left") => vec!["LPUSH".into(), key],
            (Kind::Pop(_), _) => vec!["RPUSH".into(), key],
            _ => return None,
        };
        // Backwards, the first element is pushed last, and each score precedes its member.
        command.extend(popped.drain(1..).rev());
        Some(command)
    }
}

fn error_text(reply: &Value) -> Option<String> {
    if let Value::Error(text) = reply { Some(text.clone()) } else { None }
}

fn unexpected() -> State {
    State::Done(Some(Value::error("ERR internal error: the shard's answer does not match the request")))
}

fn is_nothing(reply: &Value) -> bool {
    matches!(reply, Value::Null | Value::NullArray)
}

fn bulk(value: &Value) -> Option<&Bytes> {
    if let Value::Bulk(bytes) = value { Some(bytes) } else { None }
}

fn field<'v>(map: &'v Value, name: &str) -> Option<&'v Bytes> {
    let Value::Map(pairs) = map else { return None };
    pairs.iter().find(|(key, _)| bulk(key).is_some_and(|key| key == name)).and_then(|(_, value)| bulk(value))
}

fn versions_of(replies: &[Value]) -> Option<Vec<u64>> {
    let version = |reply: &Value| if let Value::Integer(it) = reply { u64::try_from(*it).ok() } else { None };
    replies.iter().map(version).collect()
}

/// Returns the group among the valid options of XREADGROUP. The last one counts.
fn group_of(mut options: &[Bytes]) -> Option<&Bytes> {
    let mut found = None;
    while let Some(at) = options.iter().position(|word| word.eq_ignore_ascii_case(b"group")) {
        found = options.get(at + 1);
        options = options.get(at + 3..)?;
    }
    found
}

/// Appends the strings and scores of a reply in their order.
fn flatten(reply: &Value, all: &mut Vec<Bytes>) {
    match reply {
        Value::Bulk(bytes) => all.push(bytes.clone()),
        Value::Double(score) => all.push(format!("{score:e}").into()),
        Value::Array(values) => values.iter().for_each(|value| flatten(value, all)),
        _ => {}
    }
}
