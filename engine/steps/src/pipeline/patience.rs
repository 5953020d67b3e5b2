//! The commands whose answers are worth a long wait.

use bytes::Bytes;
use net::protocol::{Access, Op, Program};

/// Commands whose reply may be the only copy of what they remove.
pub(super) const POPS: [&str; 14] = [
    "lpop",
    "rpop",
    "spop",
    "zpopmin",
    "zpopmax",
    "lmpop",
    "zmpop",
    "blpop",
    "brpop",
    "blmpop",
    "bzpopmin",
    "bzpopmax",
    "bzmpop",
    "xreadgroup",
];

/// True for a write that must be repeated past the request timeout: a pop, or a command that may run or wait for that long.
pub fn needs_patience(op: &Op) -> bool {
    let Op::Execute { program, consistency: Access::Write(_) } = op else { return false };
    let mut names = program.commands.iter().filter_map(|command| command.args.first());
    names.any(|name| POPS.iter().any(|pop| name.eq_ignore_ascii_case(pop.as_bytes())))
        || is_unbounded(program)
}

/// True if a program has a command that may take long whatever its size.
pub fn is_unbounded(program: &Program) -> bool {
    let is_named = |name: &Bytes| {
        // `RESTORE` is shorter than the commands that store a result, and brings its value with it.
        (name.len() > 7 && name[name.len() - 5..].eq_ignore_ascii_case(b"store"))
            || ["sort", "copy", "bitop", "pfmerge"].iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()))
    };
    let stores_places = |name: &Bytes, args: &[Bytes]| {
        let begins = |word: &Bytes, with: &[u8]| {
            word.get(..with.len()).is_some_and(|it| it.eq_ignore_ascii_case(with))
        };
        begins(name, b"georadius") && args.iter().any(|arg| begins(arg, b"store"))
    };
    let mut commands = program.commands.iter().filter_map(|command| command.args.split_first());
    commands.any(|(name, args)| is_named(name) || stores_places(name, args))
}
