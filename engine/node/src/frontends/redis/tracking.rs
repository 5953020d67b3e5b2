//! Client tracking: `CLIENT TRACKING` and `CLIENT CACHING`, and the keys that a session's commands put into its cache.
//!
//! ```text
//!   changes of all shards ─▶ socket/tasks/invalidations ─▶ Table ─▶ Notices ─▶ Cache ─▶ socket/connection/tracking
//! ```
//!
//! Invariant: a key is in the table before it is read. So each later change gives an invalidation, or the connection ends.

mod cache;
mod table;

use std::collections::BTreeSet;

use bytes::Bytes;
use net::map::SlotRange;
use net::resp::Value;

use super::action::{Action, Task};
use super::session::{NOT_AN_INTEGER, Node, SYNTAX, Session, integer, is_about_scripts};
use super::values::{bulk, number};
use crate::machine::directive::Space;
use crate::machine::redis::table::{self as commands, CommandFlags, CommandSpec};
pub(super) use cache::{Cache, Client};
use table::KEY_BYTES;
pub(super) use table::{Change, Notice, Notices, START_MAX, Table};

/// Limit on the prefixes of a connection, with [`PREFIX_BYTES`] more for each. Each change is compared with all of them.
const PREFIXES_BYTES_MAX: usize = 64 << 10;
const PREFIX_BYTES: usize = 128;

/// The options of `CLIENT TRACKING ON`.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    pub redirect: Option<u64>,
    pub is_broadcast: bool,
    pub prefixes: Vec<Bytes>,
    is_opt_in: bool,
    is_opt_out: bool,
    pub skips_own: bool,
}

/// The state of a session that tracks keys.
#[derive(Debug, Default)]
pub(super) struct Tracking {
    pub options: Options,
    /// True if `CLIENT CACHING` came just before the next command or transaction.
    is_exception: bool,
    pub is_redirect_broken: bool,
    /// The keys of the command or transaction that starts next.
    keys: Keys,
}

/// The keys of a command or a transaction.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// Those that it puts into the cache, and those that it may write.
    pub reads: BTreeSet<Bytes>,
    pub writes: BTreeSet<Bytes>,
    /// The memory of both.
    pub bytes: usize,
    /// True if it may write other keys too.
    pub has_undeclared: bool,
    /// The owner slots in which it may write, unless that is anywhere.
    pub slots: BTreeSet<u16>,
    pub is_anywhere: bool,
    pub is_flush: bool,
    pub is_blocking: bool,
}

impl Keys {
    pub fn may_write_in(&self, slots: SlotRange) -> bool {
        self.is_anywhere || self.slots.range(slots.first..=slots.last).next().is_some()
    }

    fn add(&mut self, spec: &CommandSpec, args: &[Bytes], (space, namespace): (Space, u8), is_cached: bool) {
        let (is_script, is_read_only) = (is_about_scripts(spec), spec.flags.contains(CommandFlags::READONLY));
        let is_write = match is_script {
            true => !spec.name.contains('|') && !spec.name.ends_with("_ro"),
            false => spec.flags.contains(CommandFlags::WRITE),
        };
        let mut has_keys = false;
        for key in commands::keys(spec, args).into_iter().flatten() {
            has_keys = true;
            let is_read = is_cached && (is_script || is_read_only);
            for (is_used, all) in [(is_read, &mut self.reads), (is_write, &mut self.writes)] {
                if is_used && all.insert(Bytes::copy_from_slice(key)) {
                    self.bytes += KEY_BYTES + key.len();
                }
            }
            self.slots.extend(is_write.then(|| space.owner_slot(namespace, key)));
        }
        if is_write {
            let fixed = space.fixed_slot(namespace).filter(|_| is_script);
            self.slots.extend(fixed);
            self.has_undeclared |= is_script || !has_keys;
            self.is_anywhere |= (!has_keys && fixed.is_none()) || matches!(&spec.name[..], "move" | "copy");
            self.is_flush |= matches!(&spec.name[..], "flushall" | "flushdb");
        }
    }
}

impl Options {
    fn parse(mut rest: &[Bytes], node: &dyn Node) -> Result<Options, String> {
        let mut options = Options::default();
        while let Some(option) = rest.split_off_first() {
            let mut argument = || rest.split_off_first().ok_or(SYNTAX);
            match &option.to_ascii_lowercase()[..] {
                b"redirect" if options.redirect.is_some() => {
                    return Err("ERR A client can only redirect to a single other client".into());
                }
                b"redirect" => {
                    let id = integer(argument()?).ok_or(NOT_AN_INTEGER)?.cast_unsigned();
                    node.registry().row(id).ok_or("ERR The client ID you want redirect to does not exist")?;
                    options.redirect = Some(id);
                }
                b"prefix" => options.prefixes.push(Bytes::copy_from_slice(argument()?)),
                b"bcast" => options.is_broadcast = true,
                b"optin" => options.is_opt_in = true,
                b"optout" => options.is_opt_out = true,
                b"noloop" => options.skips_own = true,
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(options)
    }

    /// Checks the options against each other and against the `present` ones, whose prefixes they keep. The errors are those of Redis.
    fn after(mut self, present: Option<&Options>) -> Result<Options, String> {
        const SWITCH: &str =
            "before disabling tracking for this client, and then re-enabling it with a different mode.";
        let Options { is_broadcast, is_opt_in, is_opt_out, .. } = self;
        match present {
            _ if !is_broadcast && !self.prefixes.is_empty() => {
                return Err("ERR PREFIX option requires BCAST mode to be enabled".into());
            }
            Some(old) if old.is_broadcast != is_broadcast => {
                return Err(format!("ERR You can't switch BCAST mode on/off {SWITCH}"));
            }
            _ if is_broadcast && (is_opt_in || is_opt_out) => {
                return Err("ERR OPTIN and OPTOUT are not compatible with BCAST".into());
            }
            _ if is_opt_in && is_opt_out => {
                return Err("ERR You can't specify both OPTIN mode and OPTOUT mode".into());
            }
            Some(old) if (is_opt_in && old.is_opt_out) || (is_opt_out && old.is_opt_in) => {
                return Err(format!("ERR You can't switch OPTIN/OPTOUT mode {SWITCH}"));
            }
            _ => {}
        }
        let added =
            std::mem::replace(&mut self.prefixes, present.map_or(Vec::new(), |it| it.prefixes.clone()));
        if self.prefixes.iter().chain(&added).map(|it| PREFIX_BYTES + it.len()).sum::<usize>()
            > PREFIXES_BYTES_MAX
        {
            return Err("ERR too many prefixes; use fewer and shorter ones".into());
        }
        for prefix in added {
            if let Some(other) =
                self.prefixes.iter().find(|it| it.starts_with(&prefix) || prefix.starts_with(it))
            {
                let (prefix, other) = (prefix.escape_ascii(), other.escape_ascii());
                return Err(format!(
                    "ERR Prefix '{prefix}' overlaps with an existing prefix '{other}'. Prefixes for a single client must not overlap."
                ));
            }
            self.prefixes.push(prefix);
        }
        if is_broadcast && self.prefixes.is_empty() {
            self.prefixes.push(Bytes::new());
        }
        Ok(self)
    }
}

impl Tracking {
    /// Takes note of a permitted command, before it runs or is queued.
    pub fn note(
        &mut self,
        spec: &CommandSpec,
        args: &[Bytes],
        database: (Space, u8),
        is_in_transaction: bool,
    ) {
        let Options { is_opt_in, is_opt_out, .. } = self.options;
        let is_cached = if is_opt_in { self.is_exception } else { !(is_opt_out && self.is_exception) };
        let ends = if is_in_transaction {
            ["exec", "discard"].contains(&&spec.name[..])
        } else {
            spec.name != "multi"
        };
        self.is_exception &= !ends || spec.name.starts_with("client|");
        self.keys.add(spec, args, database, is_cached);
    }

    /// Takes the keys that were noted.
    pub(crate) fn take_keys(&mut self) -> Keys {
        std::mem::take(&mut self.keys)
    }

    /// Returns the memory of its keys and prefixes.
    pub fn bytes(&self) -> usize {
        self.keys.bytes + self.options.prefixes.iter().map(|it| PREFIX_BYTES + it.len()).sum::<usize>()
    }
}

/// Lets a queued `CLIENT TRACKING` wait for the watch, because its transaction cannot.
pub(super) fn after_watch(queued: Action) -> Action {
    match queued {
        Action::Reply(reply @ Value::Simple(_)) => Action::Task(Task::AwaitTracking(reply)),
        refused => refused,
    }
}

impl Session {
    /// True if the session tracks keys with `BCAST`.
    pub(super) fn is_broadcast(&self) -> bool {
        self.tracking.as_ref().is_some_and(|it| it.options.is_broadcast)
    }

    /// Answers a subcommand of `CLIENT` about tracking.
    pub(super) fn tracking_command(&mut self, subcommand: &str, args: &[Bytes], node: &dyn Node) -> Value {
        let redirect =
            self.tracking.as_ref().map_or(Value::Integer(-1), |it| number(it.options.redirect.unwrap_or(0)));
        match subcommand {
            "tracking" => self.set_tracking(args, node).map_or_else(Value::Error, |()| Value::OK),
            "caching" => self.set_caching(&args[2]).map_or_else(Value::error, |()| Value::OK),
            "getredir" => redirect,
            _ => {
                let idle = Tracking::default();
                let Tracking { options, is_exception, is_redirect_broken, .. } =
                    self.tracking.as_deref().unwrap_or(&idle);
                let flags = [
                    (true, if self.tracking.is_some() { "on" } else { "off" }),
                    (options.is_broadcast, "bcast"),
                    (options.is_opt_in, "optin"),
                    (options.is_opt_in && *is_exception, "caching-yes"),
                    (options.is_opt_out, "optout"),
                    (options.is_opt_out && *is_exception, "caching-no"),
                    (options.skips_own, "noloop"),
                    (*is_redirect_broken, "broken_redirect"),
                ];
                Value::Map(vec![
                    (
                        bulk("flags"),
                        Value::Set(flags.iter().filter(|it| it.0).map(|it| bulk(it.1)).collect()),
                    ),
                    (bulk("redirect"), redirect),
                    (
                        bulk("prefixes"),
                        Value::Array(options.prefixes.iter().cloned().map(Value::Bulk).collect()),
                    ),
                ])
            }
        }
    }

    fn set_tracking(&mut self, args: &[Bytes], node: &dyn Node) -> Result<(), String> {
        let options = Options::parse(&args[3..], node)?;
        match &args[2].to_ascii_lowercase()[..] {
            b"off" => self.stop_tracking(node),
            b"on" => {
                let options = options.after(self.tracking.as_ref().map(|it| &it.options))?;
                // A transaction has waited for the watch before its `EXEC`.
                node.registry().tracking.enter(&self.row, self.space, &options, self.last_command != "exec");
                self.row.set_tracking(Some(options.redirect.unwrap_or(0)));
                self.tracking.get_or_insert_default().options = options;
            }
            _ => return Err(SYNTAX.into()),
        }
        Ok(())
    }

    pub(super) fn stop_tracking(&mut self, node: &dyn Node) {
        if self.tracking.take().is_some() {
            self.row.set_tracking(None);
            node.registry().tracking.leave(self.row.id);
        }
    }

    fn set_caching(&mut self, word: &[u8]) -> Result<(), &'static str> {
        let tracking = self.tracking.as_mut().ok_or(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        )?;
        match &word.to_ascii_lowercase()[..] {
            b"yes" if !tracking.options.is_opt_in => {
                Err("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.")
            }
            b"no" if !tracking.options.is_opt_out => {
                Err("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.")
            }
            b"yes" | b"no" => {
                tracking.is_exception = true;
                Ok(())
            }
            _ => Err(SYNTAX),
        }
    }
}
