//! Random Redis commands, drawn from the command table. Tests of real clusters use them too.
//!
//! The table describes the arguments of each command, so a new command is drawn without a change here. A test in
//! `engine/tests/sim.rs` fails if it never succeeds; `words` then needs values for its arguments. The commands use few keys, all
//! with one hash tag, and most times to live are below a second.

mod expected;
mod words;

use std::sync::LazyLock;

use bytes::Bytes;
use net::resp::{self, Value};

use super::rng::Rng;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};
use crate::machine::redis::{NAMESPACES, resp2};
pub use expected::{at_time, compare, next_expiry};

/// The database to which `MOVE` and `COPY` write.
pub(crate) const OTHER_NAMESPACE: u8 = NAMESPACES - 1;

/// The groups of the table that have a type of their own, and the last letters of their keys.
const TYPES: [(&str, &str); 9] = [
    ("hash", "hhhi"),
    ("string", "nd"),
    ("bitmap", "nd"),
    ("list", "qe"),
    ("set", "st"),
    ("sorted-set", "zy"),
    ("geo", "gz"),
    ("stream", "x"),
    ("hyperloglog", "po"),
];

/// The commands on keys that are not drawn, by the beginning of their names, and why.
pub const EXEMPT: [(&str, &str); 7] = [
    ("eval", "`script` runs the drawn commands"),
    ("fcall", "the gateway keeps the functions"),
    ("function|", "the gateway keeps the functions"),
    ("flush", "the gateway sends RINGKV.FLUSH instead, which the applications do too"),
    ("swapdb", "no shard executes it"),
    ("object|freq", "it always fails, as in a Redis without an LFU policy"),
    ("ringkv.", "clients cannot call internal commands"),
];

/// Runs the commands in its arguments, each after its length, and returns all replies. It cuts strings, so that its log
/// entry stays short.
const SCRIPT: &str = "\
local function cut(reply)
  if type(reply) == 'string' then return reply:sub(1, 24) end
  if type(reply) == 'table' then for at, part in ipairs(reply) do reply[at] = cut(part) end end
  return reply
end
local replies, at = {}, 1
while at <= #ARGV do
  local last = at + ARGV[at]
  replies[#replies + 1], at = cut(redis.pcall(unpack(ARGV, at + 1, last))), last + 1
end
return replies";
const CUT_BYTES: usize = 24;

/// The commands that are drawn, each with its arguments.
static DRAWN: LazyLock<Vec<(&CommandSpec, Vec<Argument>)>> = LazyLock::new(|| {
    let is_drawn = |spec: &&CommandSpec| !EXEMPT.iter().any(|(name, _)| spec.name.starts_with(name));
    let with_arguments = |spec: &'static CommandSpec| {
        let docs = table::command(&["COMMAND", "DOCS", &spec.name].map(|it| Bytes::from(it.to_owned())));
        (spec, Argument::all_in(field(&docs, &spec.name).expect("every command has docs")))
    };
    on_keys().filter(is_drawn).map(with_arguments).collect()
});

/// Returns the commands and subcommands that read or write keys.
pub fn on_keys() -> impl Iterator<Item = &'static CommandSpec> {
    let all = table::all().iter().flat_map(|spec| [spec].into_iter().chain(&spec.subcommands));
    all.filter(|spec| spec.flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE))
}

/// An argument as `COMMAND DOCS` describes it.
struct Argument {
    name: String,
    kind: String,
    token: Option<String>,
    flags: Vec<String>,
    parts: Vec<Argument>,
}

impl Argument {
    fn all_in(docs: &Value) -> Vec<Argument> {
        let text = |value: &Value| match value {
            Value::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
            Value::Simple(text) => text.to_string(),
            other => panic!("{other:?} is no text"),
        };
        let argument = |docs: &Value| Argument {
            name: field(docs, "name").map(text).unwrap_or_default(),
            kind: field(docs, "type").map(text).unwrap_or_default(),
            token: field(docs, "token").map(text),
            flags: items(docs, "flags").iter().map(text).collect(),
            parts: Argument::all_in(docs),
        };
        items(docs, "arguments").iter().map(argument).collect()
    }

    /// True if it can be a time to live in milliseconds.
    fn has_time(&self) -> bool {
        self.name == "milliseconds" || self.parts.iter().any(Argument::has_time)
    }

    fn is(&self, flag: &str) -> bool {
        self.flags.iter().any(|it| it == flag)
    }
}

fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    let Value::Map(pairs) = map else { return None };
    pairs.iter().find(|(key, _)| matches!(key, Value::Bulk(key) if key == name)).map(|(_, value)| value)
}

fn items<'a>(map: &'a Value, name: &str) -> &'a [Value] {
    if let Some(Value::Array(items) | Value::Set(items)) = field(map, name) { items } else { &[] }
}

/// A source of commands. Each uses only some of the types, so that their commands meet often.
pub struct Commands {
    /// The time of day, in milliseconds since the Unix epoch, for the commands that name one.
    pub wall_ms: u64,
    /// The time between two bursts of commands, or 0. Many times to live then end near a burst.
    pub period_ms: u64,
    /// True to draw the commands on a whole database too, such as `KEYS`.
    pub has_database: bool,
    /// True to draw only commands of the first type, and mostly those with a time to live.
    pub has_one_type: bool,
    /// Number of values of up to 2,000 bytes that the next commands may have.
    pub long_values: u32,
    /// The database that `MOVE` and `COPY` name.
    pub other_namespace: u8,
    rng: Rng,
    tag: String,
    types: Vec<(&'static str, &'static str)>,
}

/// What the arguments of one command share.
struct Draw {
    spec: &'static CommandSpec,
    /// The last letters of its keys.
    keys: &'static str,
    /// The length of each list of arguments, so that counts and lists match.
    count: u64,
    args: Vec<Bytes>,
}

impl Commands {
    /// Returns the commands of a seed. Their keys begin with `tag`.
    pub fn new(seed: u64, tag: &str) -> Commands {
        let mut rng = Rng::new(seed, "commands");
        // Only hashes change without a command while they exist.
        let first = if rng.coin() { TYPES[0] } else { *rng.pick(&TYPES) };
        let others = *rng.pick(&[0, 150_000, 500_000]);
        let types = TYPES.into_iter().filter(|it| *it == first || rng.chance(others)).collect();
        Commands {
            other_namespace: OTHER_NAMESPACE,
            wall_ms: 0,
            period_ms: 0,
            has_database: false,
            has_one_type: false,
            long_values: u32::MAX,
            rng,
            tag: tag.to_owned(),
            types,
        }
    }

    /// Returns the next command. It may be one that fails.
    pub fn draw(&mut self) -> Vec<Bytes> {
        let (group, keys) = if self.has_one_type { self.types[0] } else { *self.rng.pick(&self.types) };
        let is_generic = !self.has_one_type && self.rng.chance(150_000);
        let (spec, arguments) = loop {
            let drawn @ (spec, arguments) = self.rng.pick(&DRAWN);
            let is_of_group = match is_generic {
                true => TYPES.iter().all(|(group, _)| spec.group != *group),
                false => spec.group == group,
            };
            // Most commands need data that another one has added.
            let is_favored = spec.flags.contains(CommandFlags::DENYOOM) || spec.name == "hpexpire";
            let is_taken = match self.has_one_type {
                true => {
                    arguments.iter().any(Argument::has_time)
                        || self.rng.chance(if is_favored { 500_000 } else { 150_000 })
                }
                false => is_favored || self.rng.chance(400_000),
            };
            if is_of_group && is_taken && (spec.has_keys() || self.has_database) {
                break drawn;
            }
        };
        let args = spec.name.split('|').map(|word| Bytes::from(word.to_uppercase())).collect();
        let mut draw = Draw { spec, keys, count: *self.rng.pick(&[1, 1, 2, 3]), args };
        arguments.iter().for_each(|argument| self.add(argument, &mut draw));
        draw.args
    }

    fn add(&mut self, argument: &Argument, draw: &mut Draw) {
        let is_expiry = argument.parts.iter().any(|part| part.token.as_deref() == Some("PX"));
        if argument.is("optional") && !self.rng.chance(if is_expiry { 700_000 } else { 250_000 }) {
            return;
        }
        for position in 0..if argument.is("multiple") { draw.count } else { 1 } {
            let token = argument.token.clone().filter(|_| position == 0 || argument.is("multiple_token"));
            draw.args.extend(token.map(Bytes::from));
            match &argument.kind[..] {
                "pure-token" => {}
                "block" => argument.parts.iter().for_each(|part| self.add(part, draw)),
                "oneof" => {
                    let part = self.rng.pick(&argument.parts);
                    self.add(part, draw);
                }
                _ => {
                    let word = self.word(argument, draw);
                    draw.args.push(word);
                }
            }
        }
    }

    /// Returns an `EVAL` that runs `calls`, and replies with the array of their replies.
    pub fn script(&self, calls: Vec<Vec<Bytes>>) -> Vec<Bytes> {
        let head = ["EVAL", SCRIPT, "1"].map(Bytes::from).into_iter().chain([self.tag.clone().into()]);
        let counted = |call: Vec<Bytes>| [Bytes::from(call.len().to_string())].into_iter().chain(call);
        head.chain(calls.into_iter().flat_map(counted)).collect()
    }
}

/// Returns the calls of a command that [`Commands::script`] has made; `None` for any other command.
pub(crate) fn calls_of(args: &[Bytes]) -> Option<Vec<&[Bytes]>> {
    let (mut rest, mut calls) = (args.get(4..).filter(|_| args[0] == "EVAL")?, Vec::new());
    while let Some(count) = rest.split_off_first() {
        calls.push(rest.split_off(..String::from_utf8_lossy(count).parse::<usize>().ok()?)?);
    }
    Some(calls)
}

/// Returns the reply of a call as that script returns it.
pub fn scripted_reply(call: &[Bytes], reply: Value) -> Value {
    fn converted(reply: Value) -> Value {
        match reply {
            Value::Bulk(text) | Value::Verbatim { text, .. } => {
                Value::Bulk(text.slice(..text.len().min(CUT_BYTES)))
            }
            Value::Double(number) => converted(Value::bulk(resp::double(number))),
            Value::Array(items) | Value::Set(items) => {
                Value::Array(items.into_iter().map(converted).collect())
            }
            Value::Map(pairs) => {
                converted(Value::Array(pairs.into_iter().flat_map(<[_; 2]>::from).collect()))
            }
            other => other,
        }
    }
    converted(resp2::reshape(call, reply))
}
