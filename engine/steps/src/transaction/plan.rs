//! The commands of a transaction as **pieces** of one slot each, and the way back from their replies.
//!
//! Invariants:
//! - The pieces do not depend on the cluster map, so a retry understands the replies that an earlier attempt has left.
//! - A step has the pieces of one command as one command again, so it is no larger than the transaction.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use net::protocol::{Oversize, PROGRAM_ARGS_MAX, Program, ProgramCommand, Refusal, SessionStamp, Watched};
use net::resp::{Value, decode_value};
use raft::mutation::Mutation;

use crate::machine::Replies;
use crate::machine::directive::{self, Space};
use crate::machine::names::{BATCH, COPY_IN, IF, MOVE_IN, MOVE_OUT, VERSION, WATCH};
use crate::machine::redis::memory::Memory;
use crate::machine::redis::resp2::encoded_bytes;
use crate::machine::redis::table::{self, CommandFlags};
use crate::machine::transaction::{Kind, Step, has_patterns, keys_of, lists_keys};
use crate::width::usize_of;

/// The end of the refusal of a command that a transaction across shards cannot have.
pub const ONE_SLOT_NEEDED: &str =
    "needs all keys of its transaction in one slot; give them a common {hash tag}";
/// The same, over several Redis databases.
pub const ONE_DATABASE_NEEDED: &str =
    "may use any key of its database, so its transaction and the watched keys must use no other";

/// The commands of RingKV that a transaction may have.
const INTERNAL: [&str; 6] = [IF, VERSION, WATCH, COPY_IN, MOVE_IN, MOVE_OUT];
/// Limit on the arguments of the commands. A step has up to four more in its directives.
const ARGS_MAX: u32 = PROGRAM_ARGS_MAX - 4;
/// Number of shards from which on transactions share their attempts with those of other shards.
const WIDE_SHARDS: usize = 3;
/// A slot is hot if it is this often among so many recent ones.
const HOT_USES: usize = 4;
const RECENT_SLOTS: usize = 128;

/// Returns the slot whose shard logs the messages of a database. One log gives them one order.
pub fn message_slot(space: Space, namespace: u8) -> u16 {
    space.fixed_slot(namespace).unwrap_or(0)
}

/// True for the commands that may have keys of several slots.
pub fn is_splittable(name: &str) -> bool {
    Merge::of(name).is_some()
}

/// The slots of a core's last transactions.
#[derive(Debug, Default)]
pub struct RecentSlots(VecDeque<u16>);

impl RecentSlots {
    pub fn note(&mut self, plan: &Plan) {
        self.0.extend(plan.slots());
        self.0.drain(..self.0.len().saturating_sub(RECENT_SLOTS));
    }

    pub fn is_hot(&self, slot: u16) -> bool {
        self.0.iter().filter(|it| **it == slot).count() >= HOT_USES
    }
}

/// The transactions that share the attempts of a coordinator, its **members**. They take effect in their order.
#[derive(Debug, Default)]
pub struct Plan {
    /// The client's session, if the only member has one.
    pub(super) stamp: Option<SessionStamp>,
    pub(super) home: u16,
    /// True if the home cannot move, because it has a session or logs the messages. These are then in the order of the commits.
    is_home_fixed: bool,
    space: Space,
    watched: Vec<(u16, Watched)>,
    pieces: Vec<Piece>,
    /// For each member, its commands with replies: how they are made, and of how many pieces.
    members: Vec<Vec<(Merge, usize)>>,
    /// Number of the marks between the calls of pipelines.
    marks: usize,
    /// True if a command may run for longer than a request usually waits.
    pub is_long: bool,
    /// True if its keys have changed during each [try without locks](super::Reading).
    pub(super) is_contended: bool,
    /// True below [`LARGE_REQUESTS`](crate::cluster::level::LARGE_REQUESTS), where the coordinator of a client's retry may need a
    /// reply for each piece of the decision.
    pub has_old_coordinators: bool,
}

#[derive(Debug)]
struct Piece {
    /// `None` without keys: it then runs at the home.
    slot: Option<u16>,
    member: usize,
    /// The number of its call, if the member is a part of a pipeline.
    call: usize,
    /// The position of the first piece of its command, among those of its member.
    origin: usize,
    command: ProgramCommand,
}

#[derive(Clone, Copy, Debug)]
enum Merge {
    First,
    Sum,
    Elements,
}

impl Piece {
    fn has_reply(&self) -> bool {
        self.command.args[0] != IF
    }

    fn continues(&self, other: &Piece) -> bool {
        (self.member, self.origin) == (other.member, other.origin)
    }

    fn lies_in(&self, (first, last): (u16, u16)) -> bool {
        self.slot.is_some_and(|slot| (first..=last).contains(&slot))
    }
}

impl Plan {
    /// Plans a program with the directive `RINGKV.TRANSACTION`. The shards check the rest.
    pub fn new(program: &Program) -> Result<Plan, Refusal> {
        let (directives, commands) = directive::split(program);
        let allowed = [directive::SESSION, directive::TRANSACTION, directive::ONE_SHARD];
        if let Some(other) = directives.iter().find(|it| !allowed.contains(&&it.args[0][..])) {
            let name = if other.args[0] == directive::CALLER { b"eval" } else { &other.args[0][..] };
            return Err(invalid(format!("'{}' {ONE_SLOT_NEEDED}", String::from_utf8_lossy(name))));
        }
        if commands.iter().map(|it| it.args.len()).sum::<usize>() > usize_of(ARGS_MAX) {
            return Err(Refusal::TooLarge { what: Oversize::Batch, limit: ARGS_MAX.into() });
        }
        let space = Space::of(program);
        let watched = program.watched.iter().map(|it| (space.owner_slot(it.namespace, &it.key), it.clone()));
        let (stamp, home) = (program.stamp(), program.slot);
        let is_home_fixed = stamp.is_some();
        let mut plan =
            Plan { stamp, home, is_home_fixed, space, watched: watched.collect(), ..Plan::default() };
        let mut merges = Vec::new();
        for command in commands {
            if command.args == [BATCH] {
                plan.marks += 1;
                continue;
            }
            let before = plan.pieces.len();
            match plan.add(command)? {
                Some(merge) => merges.push((merge, plan.pieces.len() - before)),
                None if merges.is_empty() => {}
                None => return Err(invalid(format!("{IF} must come before all other commands"))),
            }
        }
        plan.members.push(merges);
        // The last shard is the best home, because it may wait for locks.
        plan.prefer_home(|_| true);
        let has_parts = plan.has_parts();
        if has_parts && plan.asks_for_new_version() {
            return Err(invalid(format!(
                "in a transaction over several slots, {VERSION} must come before the commands that write its key"
            )));
        }
        if has_parts && let Some(piece) = plan.pieces.iter().find(|it| lists_keys(&it.command.args)) {
            let name = String::from_utf8_lossy(&piece.command.args[0]).to_lowercase();
            return Err(invalid(format!("'{name}' {ONE_DATABASE_NEEDED}")));
        }
        Ok(plan)
    }

    /// Adds the pieces of a command. Returns `None` for a condition.
    fn add(&mut self, command: &ProgramCommand) -> Result<Option<Merge>, Refusal> {
        let ProgramCommand { namespace, args } = command;
        let internal = args.first().and_then(|name| table::lookup(name)).filter(|spec| {
            INTERNAL.iter().any(|it| it.eq_ignore_ascii_case(&spec.name)) && spec.check_arity(args.len())
        });
        let spec = internal.map_or_else(|| table::resolve(args).map_err(invalid), Ok)?;
        let slots = Vec::from_iter(keys_of(args).map(|key| self.space.owner_slot(*namespace, key)));
        let (origin, call) = (self.pieces.len(), self.marks);
        let keyless = if spec.name == "publish" {
            self.place_message(*namespace)
        } else {
            self.space.fixed_slot(*namespace)
        };
        let mut push = |slot, args| {
            self.pieces.push(Piece {
                slot,
                member: 0,
                call,
                origin,
                command: ProgramCommand { namespace: *namespace, args },
            })
        };
        if spec.name == "ringkv.if" {
            if matches!(Memory::new().run(0, args), Value::Error(_)) {
                return Err(invalid(format!(
                    "expected '{IF} key VERSION|VALUE =|!=|<|> operand'; a version is a number"
                )));
            }
            push(slots.first().copied(), [&[IF.into()], &args[1..]].concat());
            return Ok(None);
        }
        // Scripts and the patterns of SORT may use keys that they do not name, and so could not lock.
        let is_internal = spec.flags.contains(CommandFlags::INTERNAL) && internal.is_none();
        if spec.group == "scripting" || has_patterns(args) || is_internal {
            return Err(invalid(format!("'{}' {ONE_SLOT_NEEDED}", spec.name)));
        }
        if slots.iter().all(|slot| *slot == slots[0]) {
            push(slots.first().copied().or(keyless), args.clone());
            return Ok(Some(Merge::First));
        }
        // A key lacks its value. One shard reports that, and nothing is stored.
        if spec.name == "mset" && args.len().is_multiple_of(2) {
            push(Some(slots[0]), [&args[..3], &args[1..2]].concat());
            return Ok(Some(Merge::First));
        }
        let (merge, words) = Merge::of(&spec.name).ok_or_else(|| {
            invalid(format!("'{}' needs its keys in one slot; give them a common {{hash tag}}", spec.name))
        })?;
        for (slot, words) in slots.into_iter().zip(args[1..].chunks(words)) {
            push(Some(slot), [&args[..1], words].concat());
        }
        Ok(Some(merge))
    }

    /// Returns the slot of a piece that publishes in a database. The first such piece chooses the home.
    fn place_message(&mut self, namespace: u8) -> Option<u16> {
        let slot = message_slot(self.space, namespace);
        if !self.is_home_fixed && !Mutation::MessageLeavesItsLog.is_active() {
            (self.home, self.is_home_fixed) = (slot, true);
        }
        Some(slot).filter(|_| self.space == Space::OneShard && slot != self.home)
    }

    /// True if `RINGKV.VERSION` follows a write of its key. A part gets its versions only at its finish, after its replies.
    fn asks_for_new_version(&self) -> bool {
        let (mut written, mut all) = (BTreeSet::new(), self.pieces.iter().map(|piece| &piece.command.args));
        all.clone().any(|args| is_version(args))
            && all.any(|args| {
                let spec = table::lookup(&args[0]).and_then(|spec| spec.leaf(args).ok());
                written.extend(
                    keys_of(args).filter(|_| spec.is_some_and(|it| it.flags.contains(CommandFlags::WRITE))),
                );
                is_version(args) && written.contains(&args[1])
            })
    }

    /// True if it can share attempts: it is not long, has no session and no checks, and asks for no version.
    pub fn may_join(&self) -> bool {
        self.stamp.is_none()
            && !self.is_long
            && self.space == Space::Sharded
            && self.watched.is_empty()
            && self.pieces.iter().all(|piece| piece.has_reply() && !is_version(&piece.command.args))
    }

    /// True if it may join, and has many of these `shards`. Few others have the same ones, so all such transactions share attempts.
    /// Those have many keys, and often meet a lock.
    pub fn is_wide(&self, shards: usize) -> bool {
        shards >= WIDE_SHARDS && self.may_join()
    }

    /// Appends the members of another plan. Both [may join](Self::may_join).
    #[must_use]
    pub fn joined(mut self, other: Plan) -> Plan {
        let before = self.members.len();
        self.pieces
            .extend(other.pieces.into_iter().map(|piece| Piece { member: before + piece.member, ..piece }));
        self.members.extend(other.members);
        self.marks += other.marks;
        self.is_contended &= other.is_contended;
        (self.is_home_fixed, self.home) =
            (self.is_home_fixed, self.home).max((other.is_home_fixed, other.home));
        self
    }

    /// Moves the home to the last hot slot, unless it is fixed. A first attempt does not lock the keys of its home.
    pub fn prefer_home(&mut self, is_hot: impl FnMut(&u16) -> bool) {
        if !self.is_home_fixed {
            self.home = self.slots().into_iter().rfind(is_hot).unwrap_or(self.home);
        }
    }

    pub fn home(&self) -> u16 {
        self.home
    }

    pub fn members(&self) -> usize {
        self.members.len()
    }

    fn has_parts(&self) -> bool {
        let mut slots =
            self.pieces.iter().filter_map(|piece| piece.slot).chain(self.watched.iter().map(|it| it.0));
        slots.any(|slot| slot != self.home)
    }

    /// True if it uses several Redis databases.
    pub fn spans_databases(&self) -> bool {
        self.space == Space::OneShard && self.has_parts()
    }

    /// True if a message may be logged only at the finish of a part.
    pub fn publishes_in_parts(&self) -> bool {
        let publishes =
            |name: &Bytes| ["publish", "spublish"].iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()));
        self.pieces.iter().any(|piece| piece.slot.is_some() && publishes(&piece.command.args[0]))
    }

    pub(super) fn is_pipeline(&self) -> bool {
        self.marks > 0
    }

    pub(super) fn has_keyless_command(&self) -> bool {
        self.pieces.iter().any(|piece| piece.slot.is_none())
    }

    /// True if the versions of its keys decide all replies. The fields of a hash expire without a new version.
    pub(super) fn reads_only_strings(&self) -> bool {
        let is_known = |name: &Bytes| {
            ["get", "mget", "exists", "touch"].iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()))
        };
        self.watched.is_empty() && self.pieces.iter().all(|piece| is_known(&piece.command.args[0]))
    }

    pub(super) fn only_watches(&self) -> bool {
        self.pieces.iter().all(|piece| piece.command.args[0] == WATCH)
    }

    /// Returns the number of commands that a part has of the transaction.
    pub(super) fn commands_in(&self, slots: (u16, u16)) -> usize {
        let pieces = Vec::from_iter(self.pieces.iter().filter(|piece| piece.lies_in(slots)));
        pieces.chunk_by(|one, next| next.continues(one)).count()
    }

    pub(super) fn watches_in(&self, (first, last): (u16, u16)) -> usize {
        self.watched.iter().filter(|it| (first..=last).contains(&it.0)).count()
    }

    fn slots(&self) -> BTreeSet<u16> {
        self.pieces.iter().filter_map(|piece| piece.slot).chain(self.watched.iter().map(|it| it.0)).collect()
    }

    /// Returns the first and the last of its slots in each shard, in order.
    pub fn parts(&self, shard_of: &dyn Fn(u16) -> u32) -> Vec<(u16, u16)> {
        let slots = Vec::from_iter(self.slots());
        slots.chunk_by(|a, b| shard_of(*a) == shard_of(*b)).map(|all| (all[0], all[all.len() - 1])).collect()
    }

    pub(super) fn piece_count(&self) -> usize {
        self.pieces.len()
    }

    /// Returns the positions of the pieces that have a reply.
    pub(super) fn answered(&self) -> impl Iterator<Item = usize> {
        (0..self.pieces.len()).filter(|at| self.pieces[*at].has_reply())
    }

    /// Like [`Self::answered`], for one part.
    pub(super) fn answered_by(&self, slots: (u16, u16)) -> impl Iterator<Item = usize> {
        self.answered().filter(move |at| self.pieces[*at].lies_in(slots))
    }

    /// Returns a step for the shard of `slot`, with the commands and watches of these `slots`. A decision also gets the commands
    /// without keys.
    pub(super) fn program(&self, step: &Step, slot: u16, slots: Option<(u16, u16)>) -> Program {
        let mut program =
            self.part(slot, slots, step.kind == Kind::Decide, self.members.len() > 1 || self.is_pipeline());
        program.commands.insert(0, step.directive());
        program
    }

    /// Returns the commands and watches of these slots as a read.
    pub(super) fn reads(&self, slots: (u16, u16)) -> Program {
        self.part(slots.0, Some(slots), false, false)
    }

    fn part(&self, slot: u16, slots: Option<(u16, u16)>, is_decision: bool, has_marks: bool) -> Program {
        let is_its = |piece: &&Piece| {
            slots.is_some_and(|slots| piece.lies_in(slots)) || (is_decision && piece.slot.is_none())
        };
        let (mut commands, mut last) = (Vec::from_iter(self.space.directive()), None);
        let (may_join, mut previous) =
            (!(is_decision && self.stamp.is_some() && self.has_old_coordinators), None);
        for piece @ Piece { member, call, command, .. } in self.pieces.iter().filter(is_its) {
            if may_join && previous.replace(piece).is_some_and(|previous| piece.continues(previous)) {
                commands
                    .last_mut()
                    .expect("it has the previous piece")
                    .args
                    .extend_from_slice(&command.args[1..]);
                continue;
            }
            // Watchers get the changes of each member and call. The mark needs a key of the shard.
            if has_marks
                && let Some(key) = keys_of(&command.args).next()
                && last.replace((member, call)).is_some_and(|last| last != (member, call))
            {
                commands.push(ProgramCommand {
                    namespace: command.namespace,
                    args: vec![BATCH.into(), key.clone()],
                });
            }
            commands.push(command.clone());
        }
        let watched = self
            .watched
            .iter()
            .filter(|it| slots.is_some_and(|(first, last)| (first..=last).contains(&it.0)));
        Program { slot, watched: watched.map(|it| it.1.clone()).collect(), commands }
    }

    /// Gives each of the `pieces` of a step its share of the step's `replies`.
    pub(super) fn share(&self, pieces: &[usize], replies: Vec<Bytes>, of_pieces: &mut [Option<Bytes>]) {
        // The decision in a client's session may come from an old coordinator.
        let are_joined = replies.len() < pieces.len();
        let commands =
            pieces.chunk_by(|one, next| are_joined && self.pieces[*next].continues(&self.pieces[*one]));
        for (pieces, reply) in commands.zip(replies) {
            let head = (pieces.len() > 1).then(|| format!("*{}\r\n", pieces.len()));
            let shares = match head.filter(|head| reply.starts_with(head.as_bytes())) {
                Some(head) => Vec::from_iter(each_reply(reply.slice(head.len()..))),
                None => vec![reply],
            };
            // A sum, an `OK` or an error counts once.
            let shares = shares.into_iter().chain(std::iter::repeat(Bytes::from_static(b":0\r\n")));
            pieces.iter().zip(shares).for_each(|(piece, share)| of_pieces[*piece] = Some(share));
        }
    }

    /// Returns the replies of each member, given those of the pieces.
    pub(super) fn replies(&self, of_pieces: &[Option<Bytes>]) -> Vec<Bytes> {
        let missing = Bytes::from_static(b"-ERR internal error: a shard has not replied to this command\r\n");
        let mut next =
            self.answered().map(|at| of_pieces.get(at).and_then(Option::as_ref).unwrap_or(&missing));
        let of_member = |commands: &Vec<(Merge, usize)>| {
            let mut all = Vec::new();
            commands.iter().for_each(|(merge, count)| {
                merge.append(&Vec::from_iter(next.by_ref().take(*count)), &mut all)
            });
            Bytes::from(all)
        };
        self.members.iter().map(of_member).collect()
    }

    /// Returns the replies of the first member after a limit: the `error`, and a short one for each further command.
    pub(super) fn discarded(&self, error: &Bytes) -> Bytes {
        let mut others = Replies::default();
        (1..self.members[0].len())
            .for_each(|_| others.push(&Value::error("EXECABORT Transaction discarded")));
        [&error[..], &others.finish()].concat().into()
    }
}

impl Merge {
    /// Returns how the replies of a command's pieces are joined, and the number of arguments of each piece.
    fn of(name: &str) -> Option<(Merge, usize)> {
        match name {
            "del" | "unlink" | "exists" | "touch" => Some((Merge::Sum, 1)),
            "mget" => Some((Merge::Elements, 1)),
            "mset" => Some((Merge::First, 2)),
            _ => None,
        }
    }

    fn append(self, replies: &[&Bytes], all: &mut Vec<u8>) {
        if let Some(error) = replies.iter().find(|reply| reply.starts_with(b"-")) {
            return all.extend_from_slice(error);
        }
        match self {
            Merge::First => all.extend_from_slice(replies[0]),
            Merge::Sum => {
                let number = |reply: &&Bytes| match decode_value(&mut (*reply).clone()) {
                    Ok(Some(Value::Integer(number))) => number,
                    _ => 0,
                };
                all.extend_from_slice(format!(":{}\r\n", replies.iter().map(number).sum::<i64>()).as_bytes());
            }
            Merge::Elements => {
                all.extend_from_slice(format!("*{}\r\n", replies.len()).as_bytes());
                // A piece that has shared its command has only its element.
                replies.iter().for_each(|it| all.extend_from_slice(it.strip_prefix(b"*1\r\n").unwrap_or(it)));
            }
        }
    }
}

pub(super) fn each_reply(mut replies: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || Some(replies.split_to(encoded_bytes(&replies)?)))
}

fn is_version(args: &[Bytes]) -> bool {
    args[0].eq_ignore_ascii_case(VERSION.as_bytes())
}

fn invalid(why: String) -> Refusal {
    Refusal::Invalid { why }
}
