//! Executes the commands of one program, whether a script calls them or they stand in its transaction, and collects
//! those that wrote.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use net::protocol::ProgramCommand;
use net::resp::Value;
use net::slot::slot_of;
use script::{Abort, Stop};

use super::view::View;
use super::{Conditions, Receivers, Subscriptions};
use crate::access::{Denial, User};
use crate::host::command_memory;
use crate::machine::directive::Space;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};
use crate::machine::redis::{NAMESPACES, in_known_version};
use crate::machine::{Halt, Keys, ReadError};

/// Upper bounds of what an entry needs for its header and directives, and for each command, argument and watch.
pub(super) const ENTRY_HEAD_BYTES: usize = 512;
pub(super) const PIECE_BYTES: usize = 24;
/// What an argument takes in memory, beyond its size in an entry.
const HELD_ARGUMENT_BYTES: usize = 48;

/// The error of a script that uses a key of another slot.
pub const OUTSIDE: &str = "ERR Script attempted to access keys that do not hash to the same slot, and had no effect; pass \
                       all keys as KEYS with a common {hash tag}, or use the Redis port (listen.resp_one_shard)";
/// Follows that error, with the slot of the command's first key.
pub const SLOT_MARK: &str = ". The key has the slot ";
/// What `INFO` returns in a script. Libraries look only for the version and the role.
const INFO: &str = "# Server\r\nredis_version:7.0.15\r\n\r\n# Replication\r\nrole:master\r\n";

/// Returns an upper bound of the size of a command in an entry.
pub(super) fn logged_bytes(args: &[Bytes]) -> usize {
    PIECE_BYTES + args.iter().map(|arg| arg.len() + PIECE_BYTES).sum::<usize>()
}

/// Reasons why a program ends without an effect.
#[derive(Debug)]
pub(super) enum Cut {
    /// The client gets this error.
    Stopped(Value),
    /// It must run on an empty overlay: an answer would depend on the overlay, and no watch could check it.
    Overlaid,
    /// See [`Ran::Alone`](super::Ran::Alone).
    NotAlone,
    Unreadable(ReadError),
}

impl Cut {
    pub fn error(text: impl Into<String>) -> Cut {
        Cut::Stopped(Value::error(text))
    }
}

impl From<ReadError> for Cut {
    fn from(error: ReadError) -> Cut {
        Cut::Unreadable(error)
    }
}

/// One running program.
pub(super) struct Host<'a> {
    pub keys: Keys<View<'a>>,
    /// Its `now_ms` is the time of this program.
    pub conditions: Conditions,
    pub space: Space,
    pub slot: u16,
    /// `None` for all rights.
    pub user: Option<&'a User>,
    pub may_write: bool,
    pub receivers: &'a Receivers,
    pub subscriptions: Option<&'a Arc<dyn Subscriptions>>,
    /// Returns the time since the program began.
    pub elapsed: &'a dyn Fn() -> Duration,
    /// Returns the time of day, which rises with each call.
    pub time_us: &'a dyn Fn() -> u64,
    pub time_limit: Duration,
    /// The database that the present command uses.
    pub namespace: u8,
    pub writes: Vec<ProgramCommand>,
    pub written_bytes: usize,
    /// The length of the replies, as far as it is counted.
    pub reply_bytes: usize,
    /// See [`Executed::adds_data`](super::Executed::adds_data).
    pub adds_data: bool,
    /// The reason why a script was aborted.
    pub cut: Option<Cut>,
}

impl Host<'_> {
    /// Fails if the program has used up its time. The interpreter checks that only within one script.
    pub(crate) fn check_time(&self) -> Result<(), Cut> {
        if (self.elapsed)() > self.time_limit { Err(Cut::Stopped(Stop::Time.reply())) } else { Ok(()) }
    }

    /// Counts the replies, which have at least this length by now.
    pub(crate) fn count_replies(&mut self, bytes: usize) -> Result<(), Cut> {
        let bytes_max = command_memory::limit() / command_memory::REPLIES_PART;
        if bytes > bytes_max {
            let text = format!("ERR the script had no effect: its reply is longer than {bytes_max} bytes");
            return Err(Cut::error(text));
        }
        let planned = self.reply_bytes.max(self.conditions.usual_replies_bytes());
        self.reply_bytes = self.reply_bytes.max(bytes);
        self.keys.source.hold(bytes.saturating_sub(planned))
    }

    fn abort(&mut self, cut: Cut) -> Abort {
        self.cut = Some(cut);
        Abort
    }

    /// Confines the next commands to a slot.
    pub fn enter(&mut self, slot: u16) {
        self.slot = slot;
        self.keys.confine(slot);
    }

    /// Like [`Self::execute`], for a command that the gateway has permitted. In a pipeline it may be that of an earlier user.
    pub(crate) fn execute_permitted(&mut self, args: &[Bytes]) -> Result<Value, Cut> {
        let user = self.user.take();
        let reply = self.execute(args);
        self.user = user;
        reply
    }

    /// Executes a command that runs no script.
    pub fn execute(&mut self, args: &[Bytes]) -> Result<Value, Cut> {
        if args.is_empty() {
            return Ok(Value::error("ERR a command needs a name"));
        }
        let spec = match table::resolve(args) {
            Ok(spec) => spec,
            Err(error) => return Ok(Value::Error(error)),
        };
        if let Some(denial) = self.denial(spec, args) {
            return Ok(Value::error(format!("ERR The user executing the script {}", words_of(&denial))));
        }
        let publishes = matches!(&spec.name[..], "publish" | "spublish");
        let is_on_keys = spec.flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE);
        let is_on_all = matches!(&spec.name[..], "flushall" | "flushdb" | "swapdb");
        if spec.name.starts_with("function|") || is_on_all || !(is_on_keys || publishes) {
            return Ok(self.answer(spec, args));
        }
        if !self.may_write && !spec.flags.contains(CommandFlags::READONLY) {
            return Ok(Value::error("ERR Write commands are not allowed from read-only scripts."));
        }
        self.check_sizes(spec, args)?;
        let reply = match &spec.name[..] {
            "restore" => {
                let mut args = args.to_vec();
                args[3] = in_known_version(std::mem::take(&mut args[3]));
                self.run(&args)?
            }
            _ => self.run(args)?,
        };
        Ok(match reply {
            Value::Integer(_) if publishes => {
                Value::Integer((self.receivers)(&args[1], spec.name == "spublish"))
            }
            reply => reply,
        })
    }

    /// Runs a command on the keys without any check, and keeps it for the log if it wrote.
    pub fn run(&mut self, args: &[Bytes]) -> Result<Value, Cut> {
        let reply = match self.keys.try_run(self.namespace, args) {
            Ok(reply) => reply,
            Err(Halt::Outside) => {
                let key = table::resolve(args).ok().and_then(|spec| table::keys(spec, args).ok()?.next());
                let slot = key.map(|key| slot_of(key)).filter(|slot| *slot != self.slot);
                let slot = slot.map(|slot| format!("{SLOT_MARK}{slot}")).unwrap_or_default();
                return Err(Cut::error(format!("{OUTSIDE}{slot}")));
            }
            Err(halt) => return Err(Cut::Stopped(self.keys.reply_to(halt)?)),
        };
        if self.keys.has_written() {
            let bytes = logged_bytes(args);
            self.written_bytes += bytes;
            self.keys.source.hold(bytes + args.len() * HELD_ARGUMENT_BYTES)?;
            self.writes.push(ProgramCommand { namespace: self.namespace, args: args.to_vec() });
        }
        self.check_expiry().map(|()| reply)
    }

    /// Ends the program as soon as it is clear that a key or a field will expire before its entry, so that time is left
    /// for another run. The parts of a large program may need as long as the program itself.
    fn check_expiry(&self) -> Result<(), Cut> {
        let (view, Conditions { now_ms, is_time_stopped, .. }) = (&self.keys.source, self.conditions);
        let left = Duration::from_millis(view.entry_ms.end.saturating_sub(now_ms));
        let staging = if view.is_large() { self.time_limit } else { Duration::ZERO };
        let is_near = !is_time_stopped && left <= self.time_limit.saturating_add(staging);
        if is_near && left <= (self.elapsed)().saturating_add(staging) { Err(Cut::NotAlone) } else { Ok(()) }
    }

    fn denial(&self, spec: &'static CommandSpec, args: &[Bytes]) -> Option<Denial> {
        self.user?.check_command(spec, args, self.namespace).err()
    }

    /// Checks what the core checks when a command arrives on its own.
    fn check_sizes(&self, spec: &CommandSpec, args: &[Bytes]) -> Result<(), Cut> {
        let Conditions { key_bytes_max, value_bytes_max, .. } = self.conditions;
        let longest = args.iter().map(Bytes::len).max().unwrap_or(0);
        if longest > value_bytes_max.max(key_bytes_max) {
            return Err(Cut::error(format!(
                "ERR a value may have at most {value_bytes_max} bytes (limits.value_bytes_max)"
            )));
        }
        let is_too_long = |position: usize| args[position].len() > key_bytes_max;
        if longest > key_bytes_max && spec.keys_at(args).is_ok_and(|mut keys| keys.any(is_too_long)) {
            return Err(Cut::error(format!(
                "ERR a key may have at most {key_bytes_max} bytes (limits.key_bytes_max)"
            )));
        }
        Ok(())
    }

    /// Returns the reply of a command that uses no key.
    fn answer(&mut self, spec: &CommandSpec, args: &[Bytes]) -> Value {
        if let (Some(subcommand), Some(subscriptions)) =
            (spec.name.strip_prefix("pubsub|"), self.subscriptions)
        {
            return subscriptions.pubsub(subcommand, args);
        }
        match (&spec.name[..], &args[1..]) {
            ("ping", []) => Value::Simple("PONG".into()),
            ("ping" | "echo", [text]) => Value::Bulk(text.clone()),
            ("ping", _) => Value::error("ERR wrong number of arguments for 'ping' command"),
            ("select", [number]) => self.select(number),
            ("time", _) => {
                // Unlike the time of expiries, it passes during the script.
                let us = (self.time_us)();
                Value::Array(
                    [us / 1_000_000, us % 1_000_000].map(|part| Value::bulk(part.to_string())).into(),
                )
            }
            ("lastsave", _) => Value::Integer(((self.time_us)() / 1_000_000).cast_signed()),
            ("info", _) => Value::Verbatim { format: *b"txt", text: Bytes::from_static(INFO.as_bytes()) },
            ("cluster|keyslot", [_, key]) => Value::Integer(slot_of(key).into()),
            (name, _) if name.starts_with("command") => table::command(args),
            (name, _) if name.starts_with("script|") || name.starts_with("function|") => {
                Value::error("ERR Command not allowed inside a transaction")
            }
            _ => Value::error("ERR This Redis command is not allowed from script"),
        }
    }

    fn select(&mut self, number: &[u8]) -> Value {
        let Some(number) = std::str::from_utf8(number).ok().and_then(|text| text.parse::<i64>().ok()) else {
            return Value::error("ERR value is not an integer or out of range");
        };
        let Some(namespace) = u8::try_from(number).ok().filter(|number| *number < NAMESPACES) else {
            return Value::error("ERR DB index is out of range");
        };
        if self.space.fixed_slot(namespace).is_some_and(|slot| slot != self.slot) {
            return Value::error(
                "ERR a script on the Redis port can use only the database of its connection",
            );
        }
        self.namespace = namespace;
        Value::OK
    }
}

fn words_of(denial: &Denial) -> &'static str {
    match denial {
        Denial::Channel => "can't publish to the channel mentioned in the command",
        Denial::Key(_) | Denial::AllKeys | Denial::Database(_) => {
            "can't access at least one of the keys mentioned in the command arguments"
        }
        Denial::Command(_) | Denial::Broadcast | Denial::Login | Denial::Join => {
            "can't run this command or subcommand"
        }
    }
}

impl script::Host for Host<'_> {
    fn call(&mut self, args: &[Bytes]) -> Result<Value, Abort> {
        self.execute(args).map_err(|cut| self.abort(cut))
    }

    fn hold_reply(&mut self, bytes: usize) -> Result<bool, Abort> {
        self.count_replies(self.reply_bytes + bytes).map(|()| true).map_err(|cut| self.abort(cut))
    }

    fn permits(&mut self, args: &[Bytes]) -> bool {
        match table::resolve(args) {
            Ok(spec) => self.denial(spec, args).is_none(),
            // Without the right number of arguments, only the name can be checked.
            Err(_) => args
                .first()
                .and_then(|name| table::lookup(name))
                .is_some_and(|spec| self.user.is_none_or(|user| user.check(&spec.name).is_ok())),
        }
    }

    fn log(&mut self, level: u8, message: &[u8]) {
        let text = message.escape_ascii();
        if level >= 2 {
            tracing::info!(%text, "a script called redis.log");
        } else {
            tracing::debug!(%text, "a script called redis.log");
        }
    }
}
