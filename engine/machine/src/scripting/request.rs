//! The form of a program with scripts.
//!
//! ```text
//!   RINGKV.CALLER [rules 2|3 multi|pipeline text...]     rules: those of the user, empty for all rights
//!   EVAL text numkeys ...
//!   EVALSHA sha numkeys ...                              the texts of the directive fill the leader's cache
//!   FCALL <sha of the library><function> numkeys ...
//!   any other command
//! ```
//!
//! The gateway decides whether a script or function exists, and leaves its name empty if not. The leader only knows texts
//! by their hashes. A transaction is executed completely or not at all; a pipeline may end after any [step](pipeline). Each step
//! stays in the slot of its first key, or else in that of the program.

use bytes::Bytes;
use net::protocol::{Op, Program, ProgramCommand};
use net::resp::{Value, Version};
use net::slot::slot_of;
use script::Sha;

use crate::access::User;
use crate::machine::directive::{self, CALLER, Space};
use crate::machine::names::MULTI;
use crate::machine::pipeline;
use crate::machine::redis::table;

/// The replies of a program that was not executed because the leader lacks a text. No script can return them: they are
/// not RESP.
pub const LACKS_TEXT: &[u8] = b"?";
pub const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";
pub const NO_FUNCTION: &str = "ERR Function not found";
pub const NOT_BUSY: &str = "NOTBUSY No scripts in execution right now.";
/// Length of a hash in hexadecimal.
const SHA_DIGITS: usize = 40;
const PIPELINE: &[u8] = b"pipeline";

/// True if the operation is a program with scripts.
#[inline]
pub fn has_scripts(op: &Op) -> bool {
    matches!(op, Op::Execute { program, .. } if directive::find(program, CALLER).is_some())
}

/// True if the program is `SCRIPT KILL` or `FUNCTION KILL`.
pub fn is_kill(program: &Program) -> bool {
    is_subcommand(program, b"kill")
}

/// Returns the program that asks the leader of a slot's shard whether a large script is on its way through the log.
pub fn progress(slot: u16) -> Program {
    let command = ProgramCommand { namespace: 0, args: vec!["SCRIPT".into(), "PROGRESS".into()] };
    Program { slot, watched: Vec::new(), commands: vec![caller(None, Version::Resp3, false), command] }
}

/// True if the program is that of [`progress`].
pub fn is_progress(program: &Program) -> bool {
    is_subcommand(program, b"progress")
}

fn is_subcommand(program: &Program, name: &[u8]) -> bool {
    let [command] = directive::split(program).1 else { return false };
    let is = |position: usize, word: &[u8]| command.args[position].eq_ignore_ascii_case(word);
    command.args.len() == 2 && is(1, name) && (is(0, b"script") || is(0, b"function"))
}

/// The arguments of the directive.
#[derive(Clone, Copy, Debug)]
pub struct Caller<'a> {
    pub rules: &'a [u8],
    pub version: Version,
    pub is_pipeline: bool,
    pub texts: &'a [Bytes],
}

impl<'a> Caller<'a> {
    pub fn of(program: &'a Program) -> Caller<'a> {
        let args = directive::find(program, CALLER).unwrap_or_default();
        let arg = |position: usize| args.get(position).map_or(&[][..], |arg| arg);
        Caller {
            rules: arg(0),
            version: if arg(1) == b"3" { Version::Resp3 } else { Version::Resp2 },
            is_pipeline: arg(2) == PIPELINE,
            texts: args.get(3..).unwrap_or_default(),
        }
    }
}

/// Returns the directive. Without a user, the scripts have all rights.
pub fn caller(user: Option<&User>, version: Version, is_pipeline: bool) -> ProgramCommand {
    let rules = user.filter(|user| !user.is_unrestricted()).map_or_else(Bytes::new, |user| {
        let is_password = |rule: &str| rule.starts_with('#');
        user.to_string().split(' ').filter(|rule| !is_password(rule)).collect::<Vec<_>>().join(" ").into()
    });
    let version = Bytes::from_static(if version == Version::Resp3 { b"3" } else { b"2" });
    let mode = Bytes::from_static(if is_pipeline { PIPELINE } else { b"multi" });
    directive::new(CALLER, [rules, version, mode])
}

/// Returns the directive for a pipeline of this caller.
pub fn pipeline_of(caller: Caller<'_>) -> ProgramCommand {
    let version = Bytes::from_static(if caller.version == Version::Resp3 { b"3" } else { b"2" });
    directive::new(CALLER, [Bytes::copy_from_slice(caller.rules), version, Bytes::from_static(PIPELINE)])
}

/// Returns the owner slot of the first key of some commands. It is `default` if they have none, or if their space fixes it.
pub fn slot_of_step(space: Space, commands: &[ProgramCommand], default: u16) -> u16 {
    let first_slot = |ProgramCommand { args, .. }: &ProgramCommand| {
        let spec = table::lookup(args.first()?).filter(|spec| spec.check_arity(args.len()))?;
        table::keys(spec, args).ok()?.next().map(|key| slot_of(key))
    };
    commands.iter().take_while(|_| space == Space::Sharded).find_map(first_slot).unwrap_or(default)
}

/// True if a program has only scripts that declare no keys.
pub fn is_keyless(program: &Program) -> bool {
    let has_none = |args: &[Bytes]| args[0] == MULTI || (naming(args).is_some() && args[2] == "0");
    directive::split(program).1.iter().all(|command| has_none(&command.args))
}

/// Returns the slots that a program may use, some perhaps several times.
pub fn slots(program: &Program) -> impl Iterator<Item = u16> {
    let (space, commands) = (Space::of(program), directive::split(program).1);
    let has_others = space == Space::Sharded && Caller::of(program).is_pipeline;
    let steps = pipeline::steps(commands).take_while(move |_| has_others);
    let others = steps.map(move |step| slot_of_step(space, &commands[step.commands], program.slot));
    std::iter::once(program.slot).chain(others)
}

/// Adds texts to the directive that [`caller`] has made.
pub fn add_texts(program: &mut Program, texts: impl IntoIterator<Item = Bytes>) {
    let is_caller = |command: &&mut ProgramCommand| command.args.first().is_some_and(|name| name == CALLER);
    program.commands.iter_mut().find(is_caller).expect("a program with scripts").args.extend(texts);
}

/// How a command names its script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Naming {
    Text,
    Hash,
    Function,
}

/// Returns how a command names its script, and whether it only reads; `None` if it runs no script.
pub fn naming(args: &[Bytes]) -> Option<(Naming, bool)> {
    let [name, _, _, ..] = args else { return None };
    let (stem, is_read_only) = match name.split_last_chunk::<3>() {
        Some((stem, suffix)) if suffix.eq_ignore_ascii_case(b"_ro") => (stem, true),
        _ => (&name[..], false),
    };
    let names = [(&b"evalsha"[..], Naming::Hash), (b"eval", Naming::Text), (b"fcall", Naming::Function)];
    names.into_iter().find(|(known, _)| stem.eq_ignore_ascii_case(known)).map(|(_, it)| (it, is_read_only))
}

/// Returns the name by which the leader finds a function.
pub fn qualified(library: Sha, function: &[u8]) -> Bytes {
    [library.to_string().as_bytes(), function].concat().into()
}

/// Splits the name of a script or function into the hash of its text and the rest.
pub(super) fn split_name(name: &[u8]) -> Option<(Sha, &[u8])> {
    let (sha, rest) = name.split_at_checked(SHA_DIGITS)?;
    Some((Sha::parse(sha)?, rest))
}

/// Returns the keys of a command that runs a script, or the error for its client.
pub fn keys_of(args: &[Bytes]) -> Result<&[Bytes], Value> {
    let text = args.get(2).and_then(|count| std::str::from_utf8(count).ok()).unwrap_or_default();
    let is_canonical = !text.starts_with(['+', '0']) && !text.starts_with("-0") || text == "0";
    let Some(count) = text.parse::<i64>().ok().filter(|_| is_canonical) else {
        return Err(Value::error(match naming(args) {
            Some((Naming::Function, _)) => "ERR Bad number of keys provided",
            _ => "ERR value is not an integer or out of range",
        }));
    };
    let count = usize::try_from(count).map_err(|_| Value::error("ERR Number of keys can't be negative"))?;
    args[3..]
        .get(..count)
        .ok_or_else(|| Value::error("ERR Number of keys can't be greater than number of args"))
}
