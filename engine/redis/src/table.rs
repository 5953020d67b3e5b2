//! The table of commands: their names, arity, and key positions.
//!
//! `table/commands.json` holds, for every command of every protocol, the data that Redis 7.0.15 (for newer ones, Valkey 9.1) returns for
//! `COMMAND INFO` and `COMMAND DOCS` (`tools/verify/redis-differential` compares the two, apart from prose), and
//! `short_reply` and `program` ([`ProgramRules`]), which are RingKV's own.
//! It is loaded at the first use. [`command`] implements
//! `COMMAND`. [`resolve`] rejects unknown commands and wrong numbers of arguments, with Redis' error texts.

mod introspect;
mod load;
mod movable;

use std::sync::LazyLock;

use bytes::Bytes;
use serde_json::Value as Json;

use feature_level::Level;

pub use introspect::{command, key_flags, named};

bitflags::bitflags! {
    /// Flags of a command, in the order and with the names of `COMMAND INFO`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct CommandFlags: u32 {
        /// Changes keys.
        const WRITE = 1;
        /// Reads keys and does not change any.
        const READONLY = 1 << 1;
        /// May need more memory.
        const DENYOOM = 1 << 2;
        /// For operators.
        const ADMIN = 1 << 3;
        /// Belongs to publish/subscribe.
        const PUBSUB = 1 << 13;
        /// Not allowed in scripts.
        const NOSCRIPT = 1 << 4;
        /// May block.
        const BLOCKING = 1 << 5;
        /// Allowed while the data is being loaded.
        const LOADING = 1 << 6;
        /// Allowed even if the data may be stale.
        const STALE = 1 << 7;
        /// Not shown by MONITOR.
        const SKIP_MONITOR = 1 << 14;
        /// Excluded from the slow log.
        const SKIP_SLOWLOG = 1 << 8;
        /// Takes constant or logarithmic time.
        const FAST = 1 << 9;
        /// Allowed before authentication.
        const NO_AUTH = 1 << 10;
        /// May have keys, but need not.
        const NO_MANDATORY_KEYS = 1 << 15;
        /// The key positions depend on other arguments.
        const MOVABLEKEYS = 1 << 11;
        /// Allowed while a long operation is running.
        const ALLOW_BUSY = 1 << 12;
        /// Internal command of RingKV: clients cannot call it, and `COMMAND` does not list it.
        const INTERNAL = 1 << 31;
    }
}

bitflags::bitflags! {
    /// How a shard admits a command in a program, beyond what its flags say.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ProgramRules: u32 {
        /// Is not fast, but its work is in proportion to the rows that it reads. The executor starts it, and leaves it to a
        /// reader thread if the rows are many.
        const BOUNDED_BY_ROWS = 1;
        /// Changes no key, but needs a log entry.
        const PUBLISHES = 1 << 1;
        /// Is allowed although it neither reads nor writes.
        const WITHOUT_DATA = 1 << 2;
        /// Is refused: every replica would keep a change for each key in memory, and again after each restart.
        const TOO_LARGE = 1 << 3;
        /// Is allowed only in a step of a transaction across shards.
        const ONLY_IN_STEP = 1 << 4;
        /// Is allowed only as the one command of a program that empties a database.
        const ONLY_AS_FLUSH = 1 << 5;
        /// Goes to the slot of its program, also in a one-shard database: a watcher must hear from a shard that a split
        /// has taken that database away.
        const IGNORES_DATABASE_SLOT = 1 << 6;
    }
}

/// One command, or one subcommand of a command.
#[derive(Debug)]
pub struct CommandSpec {
    /// The name in lower case; `command|subcommand` for a subcommand.
    pub name: String,
    /// The number of arguments, including the name; `-n` means `n` or more.
    pub arity: i32,
    /// The flags of the command.
    pub flags: CommandFlags,
    /// Position of the first key; 0 if there is none.
    pub first_key: i32,
    /// Position of the last key; `-1` is the last argument.
    pub last_key: i32,
    /// Distance between two keys.
    pub step: i32,
    /// The rules for the command in a program.
    pub program: ProgramRules,
    /// True if the reply never has a value or an element.
    pub has_short_reply: bool,
    /// The access control categories, with their `@`.
    pub acl_categories: Vec<String>,
    /// Hints for cluster clients.
    pub tips: Vec<String>,
    /// The group in the documentation.
    pub group: String,
    /// The feature level since which the command exists.
    pub level: Level,
    /// The subcommands, if any.
    pub subcommands: Vec<CommandSpec>,
    /// The notification for a key that the command stores.
    pub(crate) event: Option<crate::Event>,
    key_specs: Json,
    docs: Json,
}

/// Reason why the keys of a command cannot be determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeysError {
    /// The subcommand does not exist.
    #[error("unknown subcommand")]
    UnknownSubcommand,
    /// The number of arguments is wrong.
    #[error("wrong number of arguments")]
    Arity,
}

/// The positions of a command's keys among its arguments, in order.
pub type KeyPositions = std::iter::StepBy<std::ops::Range<usize>>;

struct Table {
    commands: Vec<CommandSpec>,
    by_name: foldhash::HashMap<String, usize>,
}

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let commands = load::commands();
    let by_name = commands.iter().enumerate().map(|(at, spec)| (spec.name.clone(), at)).collect();
    Table { commands, by_name }
});

/// Maximum length of a command's name.
const NAME_BYTES_MAX: usize = 32;

/// Returns all commands, sorted by name, including internal ones.
pub fn all() -> &'static [CommandSpec] {
    &TABLE.commands
}

/// True for a command that full disks must refuse. Unlike in Redis, moving an element is allowed: workers drain queues so.
pub fn adds_data(args: &[Bytes]) -> bool {
    const MOVES: [&str; 4] = ["blmove", "brpoplpush", "lmove", "rpoplpush"];
    let spec = args.first().and_then(|name| lookup(name)?.leaf(args).ok());
    spec.is_some_and(|spec| {
        spec.flags.contains(CommandFlags::DENYOOM) && !MOVES.contains(&spec.name.as_str())
    })
}

/// Finds a command by name, ignoring case. Includes internal commands.
pub fn lookup(name: &[u8]) -> Option<&'static CommandSpec> {
    let mut small = [0; NAME_BYTES_MAX];
    let small = small.get_mut(..name.len())?;
    small.copy_from_slice(name);
    small.make_ascii_lowercase();
    let at = *TABLE.by_name.get(std::str::from_utf8(small).ok()?)?;
    Some(&TABLE.commands[at])
}

/// Finds the command or subcommand that a client calls, and checks the number of arguments. `args` must not
/// be empty. Returns Redis' error text on failure.
pub fn resolve(args: &[Bytes]) -> Result<&'static CommandSpec, String> {
    let Some(command) = lookup(&args[0]).filter(|spec| !spec.flags.contains(CommandFlags::INTERNAL)) else {
        return Err(unknown_command(args));
    };
    let Ok(spec) = command.leaf(args) else {
        let name = command.name.to_uppercase();
        let subcommand = printable(&args[1], 128);
        return Err(format!("ERR unknown subcommand '{subcommand}'. Try {name} HELP."));
    };
    if !spec.check_arity(args.len()) {
        return Err(wrong_arity(spec));
    }
    Ok(spec)
}

/// Returns the keys of a command. `spec` may be the command or the subcommand.
pub fn keys<'a>(
    spec: &CommandSpec,
    args: &'a [Bytes],
) -> Result<impl Iterator<Item = &'a Bytes> + use<'a>, KeysError> {
    Ok(spec.keys_at(args)?.map(|position| &args[position]))
}

/// Returns Redis' error text for a wrong number of arguments.
pub(crate) fn wrong_arity(spec: &CommandSpec) -> String {
    format!("ERR wrong number of arguments for '{}' command", spec.name)
}

impl CommandSpec {
    /// True if the command accepts this number of arguments, including its name.
    pub fn check_arity(&self, args: usize) -> bool {
        let args = i64::try_from(args).unwrap_or(i64::MAX);
        let arity = i64::from(self.arity);
        if arity > 0 { args == arity } else { args >= -arity }
    }

    /// Returns the subcommand that the arguments name, or the command itself if it has none.
    pub fn leaf<'s>(&'s self, args: &[Bytes]) -> Result<&'s CommandSpec, KeysError> {
        if self.subcommands.is_empty() || args.len() < 2 {
            return Ok(self);
        }
        self.subcommand(&args[1]).ok_or(KeysError::UnknownSubcommand)
    }

    /// Finds a subcommand by name, ignoring case.
    pub fn subcommand(&self, name: &[u8]) -> Option<&CommandSpec> {
        let short = |spec: &CommandSpec| spec.name.len() - (self.name.len() + 1) == name.len();
        let same =
            |spec: &CommandSpec| spec.name.as_bytes()[self.name.len() + 1..].eq_ignore_ascii_case(name);
        self.subcommands.iter().find(|spec| short(spec) && same(spec))
    }

    /// Returns the positions of all keys among the arguments, also of those that a count or a keyword announces. If
    /// these are malformed, they are left out, and the command will complain. The channels of SPUBLISH and
    /// SSUBSCRIBE count as keys, because they are routed like keys.
    pub fn keys_at(&self, args: &[Bytes]) -> Result<impl Iterator<Item = usize> + use<>, KeysError> {
        let is_movable = self.flags.contains(CommandFlags::MOVABLEKEYS);
        let fixed = self.key_positions(args)?;
        Ok(fixed.chain(if is_movable { movable::positions(&self.name, args) } else { (0..0).step_by(1) }))
    }

    /// Returns the positions of the keys that do not depend on other arguments; see [`Self::keys_at`].
    pub(crate) fn key_positions(&self, args: &[Bytes]) -> Result<KeyPositions, KeysError> {
        let leaf = self.leaf(args)?;
        if !leaf.check_arity(args.len()) {
            return Err(KeysError::Arity);
        }
        let end = match usize::try_from(leaf.last_key) {
            Ok(last) => last + 1,
            Err(_) => args.len() + 1 - usize::try_from(-leaf.last_key).expect("it is negative"),
        };
        let step = usize::try_from(leaf.step).unwrap_or(0).max(1);
        Ok(match usize::try_from(leaf.first_key) {
            Ok(first) if first > 0 => (first..end).step_by(step),
            _ => (0..0).step_by(1),
        })
    }

    /// True if the command can have keys.
    pub fn has_keys(&self) -> bool {
        self.first_key > 0 || self.flags.contains(CommandFlags::MOVABLEKEYS)
    }
}

fn unknown_command(args: &[Bytes]) -> String {
    let mut beginning = String::new();
    for argument in &args[1..] {
        if beginning.len() >= 128 {
            break;
        }
        let shown = printable(argument, 128 - beginning.len());
        beginning.push_str(&format!("'{shown}' "));
    }
    format!("ERR unknown command '{}', with args beginning with: {beginning}", printable(&args[0], 128))
}

/// Returns at most `bytes_max` bytes of client input, up to the first zero byte, in a form that is safe in an
/// error. Line breaks would end the error, so they become spaces, as in Redis. Invalid UTF-8 becomes U+FFFD.
pub(crate) fn printable(bytes: &[u8], bytes_max: usize) -> String {
    let end = bytes.iter().position(|&byte| byte == 0).unwrap_or(bytes.len()).min(bytes_max);
    String::from_utf8_lossy(&bytes[..end]).replace(['\r', '\n'], " ")
}

#[cfg(test)]
mod tests;
