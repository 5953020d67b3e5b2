//! Early reads: the reads of a pipeline that only the leader executes, before the writes around them.
//!
//! A batch with reads between its writes takes two requests, both with the directive [`EARLY`]:
//!
//! 1. An ordinary read with those commands whose keys the batch has not written before. Its last reply is the earliest
//!    expiry time of the values that it saw.
//! 2. The whole batch, with a [`Basis`]. The leader replaces each early read that would have the same reply in the entry.
//!
//! ```text
//! basis = index u64 | until_ms u64 | for each command behind the mark: 1 if it was read early, or 0      little-endian
//! ```
//!
//! **Invariant: the batch takes effect at its entry, and all its replies are those of that moment.** The sender has the
//! early replies before any write is proposed, and repeats only the second request. The session then returns the outcome
//! of the first execution, which shows which reads were replaced. So no read is repeated after a later write.

use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::HashSet;
use foldhash::fast::FixedState;
use net::protocol::{
    Access, Answer, Mutation, MutationOutcome, Op, Program, ProgramCommand, ReadConsistency, WriteConsistency,
};
use raft::mutation::Mutation as Fault;

use super::directive::{self, EARLY, SCRIPTED, Space};
use super::transaction::{self, Step};
use crate::machine::command::StoredKey;
use crate::machine::names::{BATCH, RECORD};
use crate::machine::redis::resp2;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};

/// Parts of the names of reads whose replies depend on a clock, or on other keys than their own.
const NEVER_EARLY: [&str; 6] = ["ttl", "expiretime", "xpending", "xinfo", "sort_ro", "dump"];
/// Limit on the commands of a batch that has early reads.
const COMMANDS_MAX: usize = 256;
/// `SET` itself checks longer times to live.
const TTL_MS_MAX: u64 = 1 << 50;
/// The reply of a put, and of the mark that replaces a read. No read of keys has it.
const OK: &[u8] = b"+OK\r\n";

/// The sender's part. Call order: [`Self::plan`], [`Self::on_reads`], [`Self::replies`].
pub struct MixedBatch {
    /// The marked batch, until it is sent.
    program: Program,
    /// For each command behind the mark.
    is_early: Vec<bool>,
    early_replies: Vec<Bytes>,
}

impl MixedBatch {
    /// Takes a marked batch, and returns its first request. Returns `None` if no read before a write can be early.
    ///
    /// An early read may end up in the entry, and reads outside of the writes need not. So these must be early and fast: the
    /// batch ends before another one, and is refused if it begins with one.
    pub fn plan(mut program: Program) -> Option<(MixedBatch, Op)> {
        let directives = directive::split(&program).0;
        let first = directives.len() + 1;
        let commands = program.commands.get(first..)?;
        let (mut written, mut are_known, mut has_write) = (HashSet::<u64>::default(), true, false);
        let (mut is_early, mut count, mut has_early, mut is_useful) = (Vec::new(), 0, false, false);
        for (position, command) in commands.iter().take(COMMANDS_MAX).enumerate() {
            let spec = spec_of(command)?;
            let is_write = !spec.flags.contains(CommandFlags::READONLY);
            let may_be = are_known && may_be_early(spec, command);
            let is_read_early = may_be && hashes(spec, command).all(|hash| !written.contains(&hash));
            are_known &= visit_command(spec, command, &mut |hash| written.extend([hash]));
            if is_write || (is_read_early && spec.flags.contains(CommandFlags::FAST) && count == position) {
                count = position + 1;
            } else if !has_write {
                return None;
            }
            has_write |= is_write;
            has_early |= is_read_early;
            is_useful |= is_write && has_early;
            is_early.push(is_read_early);
        }
        if !is_useful {
            return None;
        }
        is_early.truncate(count);
        let reads = commands.iter().zip(&is_early).filter(|(_, it)| **it).map(|(read, _)| read.clone());
        let commands = directives.iter().cloned().chain([directive::new(EARLY, [])]).chain(reads).collect();
        let read = Op::Execute {
            program: Program { slot: program.slot, watched: Vec::new(), commands },
            consistency: Access::Read(ReadConsistency::Linearizable),
        };
        program.commands.truncate(first + count);
        Some((MixedBatch { program, is_early, early_replies: Vec::new() }, read))
    }

    /// Returns the number of its commands.
    pub fn count(&self) -> usize {
        self.is_early.len()
    }

    /// Returns the size of the replies that it holds.
    pub fn reply_bytes(&self) -> usize {
        self.early_replies.iter().map(Bytes::len).sum()
    }

    /// Takes the answer to the first request, and returns the second one. Reads without a reply stay in the entry.
    pub fn on_reads(&mut self, answer: &Answer) -> Op {
        let mut basis = Vec::with_capacity(16 + self.is_early.len());
        if let Answer::Executed { index, replies: Some(all), .. } = answer
            && let Some(mut replies) = each_reply(all)
            && let Some(last) = replies.pop()
            && let Some(until_ms) = last.strip_prefix(b"$8\r\n").and_then(|rest| rest.get(..8))
        {
            basis.extend_from_slice(&index.to_le_bytes());
            basis.extend_from_slice(until_ms);
            self.early_replies = replies;
        }
        self.is_early.iter_mut().filter(|it| **it).skip(self.early_replies.len()).for_each(|it| *it = false);
        basis.extend(self.is_early.iter().map(|it| u8::from(*it)));
        let commands = std::mem::take(&mut self.program.commands);
        let mut program = Program { slot: self.program.slot, watched: Vec::new(), commands };
        let position = directive::split(&program).0.len();
        program.commands.insert(position, directive::new(EARLY, [Bytes::from(basis)]));
        Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) }
    }

    /// Takes the answer to the second request, and returns the encoded replies of the first commands. The others were not
    /// executed. Returns `None` if the answer does not match.
    pub fn replies(&self, answer: &Answer) -> Option<Vec<Bytes>> {
        let mut early_replies = self.early_replies.iter();
        let early = self.is_early.iter().map(|it| if *it { early_replies.next() } else { None });
        match answer {
            Answer::Written { outcomes, .. } => {
                let mut written = outcomes.iter().map(reply_of);
                early.map(|reply| reply.cloned().or_else(|| written.next().flatten())).collect()
            }
            Answer::Executed { replies: Some(all), .. } => {
                let logged = each_reply(all).filter(|replies| replies.len() > 1)?;
                let replaced =
                    logged[1..].iter().zip(&self.is_early).filter(|(reply, it)| **it && **reply == OK);
                // A slice would keep the discarded replies in memory, where no limit counts them.
                let discards = replaced.count() < self.early_replies.len();
                let choose = |(logged, early): (Bytes, Option<&Bytes>)| match early.filter(|_| logged == OK) {
                    Some(reply) if discards => Bytes::copy_from_slice(reply),
                    Some(reply) => reply.clone(),
                    None => logged,
                };
                Some(logged.into_iter().skip(1).zip(early).map(choose).collect())
            }
            _ => None,
        }
    }
}

fn each_reply(all: &Bytes) -> Option<Vec<Bytes>> {
    let (mut rest, mut replies) = (all.clone(), Vec::new());
    while !rest.is_empty() {
        let bytes = resp2::encoded_bytes(&rest)?;
        replies.push(rest.split_to(bytes));
    }
    Some(replies)
}

fn reply_of(outcome: &MutationOutcome) -> Option<Bytes> {
    match outcome {
        MutationOutcome::Put { .. } => Some(Bytes::from_static(OK)),
        MutationOutcome::Deleted { existed } => Some(Bytes::from(if *existed { ":1\r\n" } else { ":0\r\n" })),
        _ => None,
    }
}

/// True if a program has the directive [`EARLY`].
pub fn is_in(program: &Program) -> bool {
    directive::find(program, EARLY).is_some()
}

/// The leader's part: the state that the early reads of a batch saw.
pub struct Basis<'p> {
    /// They saw all entries up to this one, and perhaps later ones.
    pub index: u64,
    /// The first time at which one of their values has expired.
    pub until_ms: u64,
    program: &'p Program,
    /// The commands behind the mark, and for each 1 if it was read early.
    commands: &'p [ProgramCommand],
    flags: &'p [u8],
}

/// A batch without some of its reads.
#[derive(Debug)]
pub enum Reduced {
    /// Only puts and deletes of this namespace are left. They need no program.
    Mutations(u8, Vec<Mutation>),
    Program(Program),
}

impl<'p> Basis<'p> {
    /// Returns the basis of a second request. Without one, a program is executed as it is.
    pub fn of(program: &'p Program) -> Option<Basis<'p>> {
        let (index, rest) = directive::find(program, EARLY)?.first()?.split_first_chunk::<8>()?;
        let (until_ms, flags) = rest.split_first_chunk::<8>()?;
        let (mark, commands) = directive::split(program).1.split_first()?;
        let is_batch = mark.args[0] == BATCH && program.watched.is_empty() && commands.len() <= COMMANDS_MAX;
        let (index, until_ms) = (u64::from_le_bytes(*index), u64::from_le_bytes(*until_ms));
        let basis = Basis { index, until_ms, program, commands, flags };
        (is_batch && flags.len() == commands.len()).then_some(basis)
    }

    /// Removes the early reads whose keys are not among the [hashes](hash) of those `written` after [`Self::index`].
    pub fn reduce(&self, written: impl Iterator<Item = u64>) -> Reduced {
        let (mut keys, mut is_replaced) = (Vec::<(u64, usize)>::new(), vec![false; self.commands.len()]);
        for (position, command) in self.commands.iter().enumerate().filter(|(at, _)| self.flags[*at] == 1) {
            if let Some(spec) = spec_of(command).filter(|spec| may_be_early(spec, command)) {
                keys.extend(hashes(spec, command).map(|hash| (hash, position)));
                is_replaced[position] = true;
            }
        }
        keys.sort_unstable();
        for hash in written {
            let equal =
                keys[keys.partition_point(|key| key.0 < hash)..].iter().take_while(|key| key.0 == hash);
            equal.for_each(|(_, position)| is_replaced[*position] = false);
        }
        let commands = || self.commands.iter().zip(is_replaced.iter().copied());
        let left = || commands().filter(|(_, is_replaced)| !*is_replaced).map(|(command, _)| command);
        if Space::of(self.program) == Space::Sharded
            && let Some(namespace) = left().next().map(|command| command.namespace)
            && let Some(all) = left().map(|it| mutation_of(it, namespace)).collect::<Option<Vec<_>>>()
        {
            return Reduced::Mutations(namespace, all);
        }
        let replace = |(command, is_replaced): (&ProgramCommand, bool)| match is_replaced {
            true => ProgramCommand { namespace: 0, args: vec![Bytes::from(BATCH), Bytes::new()] },
            false => command.clone(),
        };
        let head = &self.program.commands[..self.program.commands.len() - self.commands.len()];
        let commands = head.iter().cloned().chain(commands().map(replace)).collect();
        Reduced::Program(Program { slot: self.program.slot, watched: Vec::new(), commands })
    }
}

/// Returns the mutation that has the effect and the reply of a command, if there is one in this namespace.
fn mutation_of(command: &ProgramCommand, namespace: u8) -> Option<Mutation> {
    let [name, key, rest @ ..] = &command.args[..] else { return None };
    if command.namespace != namespace || key.is_empty() {
        return None;
    }
    let put = |value: &Bytes, ttl_ms| Mutation::Put { key: key.clone(), value: value.clone(), ttl_ms };
    match (&name[..], rest) {
        (b"DEL", []) => Some(Mutation::Delete { key: key.clone() }),
        (b"SET", [value]) => Some(put(value, None)),
        (b"SET", [value, unit, number]) if unit == "PX" && matches!(number.first(), Some(b'1'..=b'9')) => {
            let ttl_ms: u64 = std::str::from_utf8(number).ok()?.parse().ok()?;
            (ttl_ms < TTL_MS_MAX).then(|| put(value, Some(ttl_ms)))
        }
        _ => None,
    }
}

/// Returns the hash of a key. It ignores the database, because `MOVE` and `COPY` write to other ones. A collision only
/// leaves a read in the log.
pub fn hash(key: &[u8]) -> u64 {
    FixedState::default().hash_one(key)
}

/// Passes the hashes of the keys that a program may write to `visit`. Returns false if it may write others too.
pub fn visit_written(program: &Program, visit: &mut impl FnMut(u64)) -> bool {
    // The commands of a staged script are in earlier entries.
    let is_staged = directive::find(program, SCRIPTED).is_some_and(|args| args.len() == 1);
    let is_known = |command: &ProgramCommand| match &command.args[..] {
        [name, key, ..] if name == RECORD => {
            StoredKey::parse(key).map(|key| visit(hash(key.user_key()))).is_ok()
        }
        _ => spec_of(command).is_some_and(|spec| visit_command(spec, command, visit)),
    };
    // Those of a finish too.
    let is_finish = || Step::of(program).is_some_and(|step| step.kind == transaction::Kind::Finish);
    !is_staged
        && (!is_finish() || Fault::ComputeIgnoresFinish.is_active())
        && directive::split(program).1.iter().all(is_known)
}

fn visit_command(spec: &CommandSpec, command: &ProgramCommand, visit: &mut impl FnMut(u64)) -> bool {
    if !spec.flags.contains(CommandFlags::WRITE) {
        return true;
    }
    let mut has_keys = false;
    for hash in hashes(spec, command) {
        visit(hash);
        has_keys = true;
    }
    has_keys
}

/// True if the reply of a command depends only on the values of its keys.
fn may_be_early(spec: &CommandSpec, command: &ProgramCommand) -> bool {
    spec.flags.contains(CommandFlags::READONLY)
        && !spec.flags.contains(CommandFlags::INTERNAL)
        && !NEVER_EARLY.iter().any(|name| spec.name.contains(name))
        && table::keys(spec, &command.args).is_ok_and(|mut keys| keys.next().is_some())
}

fn spec_of(command: &ProgramCommand) -> Option<&'static CommandSpec> {
    table::lookup(command.args.first()?)?.leaf(&command.args).ok()
}

fn hashes<'c>(spec: &CommandSpec, command: &'c ProgramCommand) -> impl Iterator<Item = u64> + use<'c> {
    table::keys(spec, &command.args).into_iter().flatten().map(|key| hash(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the marked batch of commands that are separated by semicolons.
    fn batch(lines: &str) -> Program {
        let command = |line: &str| ProgramCommand {
            namespace: 0,
            args: line.split(' ').map(|word| Bytes::from(word.to_owned())).collect(),
        };
        let commands = format!("{BATCH} k; {lines}").split("; ").map(command).collect();
        Program { slot: 0, watched: Vec::new(), commands }
    }

    fn executed(replies: &'static str) -> Answer {
        Answer::Executed { index: 7, replies: Some(Bytes::from(replies)), freshness: None }
    }

    #[test]
    fn read_is_early_unless_the_batch_may_have_changed_its_reply() {
        let early = |lines: &str| MixedBatch::plan(batch(lines)).map(|(mixed, _)| mixed.is_early);
        let lines = "GET a; SET a 1; MGET b a; HGET h f; INCR b; GET c; GET b";
        assert_eq!(early(lines), Some(vec![true, false, false, true, false, true]));
        for end in ["HGETALL h; GET d", "GET a; GET d", "KEYS *; GET d"] {
            assert_eq!(
                early(&format!("DEL a; HGETALL h; DEL c; {end}")),
                Some(vec![false, true, false]),
                "{end}"
            );
        }
        for lines in [
            "SET a 1; GET b",
            "SORT a STORE b; LLEN b; DEL c",
            "RINGKV.FLUSH; GET a; DEL c",
            "DEL c; PTTL a; HPTTL a FIELDS 1 f; EXPIRETIME a; DBSIZE; SORT_RO a; XINFO STREAM a; RINGKV.WATCH a; DEL c",
            "KEYS *; DEL a; GET b; DEL c",
            "GET b; HGETALL h; DEL a; GET b; DEL c",
        ] {
            assert_eq!(early(lines), None, "{lines}");
        }
    }

    #[test]
    fn read_without_an_early_reply_stays_in_the_entry() {
        let (mut mixed, _) = MixedBatch::plan(batch("GET a; DEL c; GET b; DEL d")).expect("it is mixed");
        let Op::Execute { program, .. } = mixed.on_reads(&executed(":1\r\n$8\r\n\x09\0\0\0\0\0\0\0\r\n"))
        else {
            panic!("a program")
        };
        let basis = Basis::of(&program).expect("well-formed");
        assert_eq!((basis.index, basis.until_ms, basis.flags), (7, 9, &[1, 0, 0, 0][..]));
        // The shard has ended the batch before its last command.
        let replies = mixed.replies(&executed("+OK\r\n+OK\r\n:0\r\n_\r\n")).expect("they match");
        assert_eq!(replies, [":1\r\n", ":0\r\n", "_\r\n"]);
    }

    #[test]
    fn discarded_early_reply_leaves_the_memory() {
        let (mut mixed, _) = MixedBatch::plan(batch("GET a; GET b; DEL c")).expect("it is mixed");
        let all = Bytes::from(b":1\r\n:2\r\n$8\r\n12345678\r\n".to_vec());
        mixed.on_reads(&Answer::Executed { index: 7, replies: Some(all.clone()), freshness: None });
        let replies = mixed.replies(&executed("+OK\r\n+OK\r\n_\r\n:0\r\n")).expect("they match");
        drop(mixed);
        assert!(all.is_unique());
        assert_eq!(replies, [":1\r\n", "_\r\n", ":0\r\n"]);
    }

    #[test]
    fn only_plain_sets_and_deletes_are_mutations() {
        let mutation = |line: &str| mutation_of(&batch(line).commands[1], 0);
        let put = Mutation::Put { key: "k".into(), value: "v".into(), ttl_ms: Some(50) };
        assert_eq!(mutation("SET k v PX 50"), Some(put));
        for line in ["SET k v PX 0", "SET k v PX +5", "SET k v EX 5", "SET k v NX", "DEL a b", "INCR k"] {
            assert_eq!(mutation(line), None, "{line}");
        }
        assert_eq!(mutation_of(&batch("DEL k").commands[1], 1), None);
    }
}
