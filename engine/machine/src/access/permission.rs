//! What each request needs, and whether a user has it.
//!
//! Permissions are named after Redis commands. A request of the binary protocol or HTTP needs the command that does the
//! same. Three more permissions cover what Redis does not have: [`METRICS`], `MANAGE` and `backup`.

use std::fmt;

use bytes::Bytes;
use net::keys::Range;
use net::keys::changes::Poll;
use net::keys::list::List;
use net::protocol::backup::{Ask, MARKER};
use net::protocol::{AdminOp, ClusterOp, Mutation, NAMESPACES, Op, Program};

use super::rules::{KeyUse, User};
use crate::cluster::backup;
use crate::machine::directive;
use crate::machine::names::{CHANGES, LIST, OVERVIEW};
use crate::machine::redis::glob;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};

/// The permission to read the status and the metrics of nodes and shards.
pub const METRICS: &str = "metrics";
/// The permission to change nodes, shards and replicas.
pub(crate) const MANAGE: &str = "manage";
/// The permission to read logs and stored rows, to hold commits, and to make nodes keep their logs.
pub const BACKUP: &str = "backup";
/// The categories of these three.
const OWN_CATEGORIES: [&str; 3] = ["@admin", "@slow", "@dangerous"];

/// The first bytes of the scan positions that export the stored scripts and functions (`core::views::Export`).
const LIBRARY_EXPORT: [u8; 3] = [0x40, 0x02, 2];

/// The categories of Redis. Some have no commands here, but rules that name them are valid.
pub const CATEGORIES: [&str; 21] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
];

/// The permission that a user lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denial {
    /// The client has not logged in, or its user was removed or disabled.
    Login,
    /// For this command.
    Command(&'static str),
    /// For this key.
    Key(Bytes),
    /// For all keys that the request may use.
    AllKeys,
    /// For this database.
    Database(u8),
    /// To add a node.
    Join,
    /// For a channel.
    Channel,
    /// For all databases, which client tracking with `BCAST` needs.
    Broadcast,
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lacks = "this user has no permissions to";
        match self {
            Denial::Login => f.write_str("the user or its password was removed, the user was disabled, or it has not logged in"),
            Denial::Channel => write!(f, "{lacks} access one of the channels used as arguments"),
            Denial::Broadcast => f.write_str("BCAST needs access to all databases, which this user lacks"),
            Denial::Command(name) => write!(f, "{lacks} run the '{name}' command"),
            Denial::Key(_) => write!(f, "{lacks} access one of the keys used as arguments"),
            Denial::AllKeys => write!(
                f,
                "{lacks} access all keys that this request covers; to list keys, give a prefix or a MATCH pattern within the \
                 user's keys"
            ),
            Denial::Database(number) => write!(f, "{lacks} access database {number}"),
            Denial::Join => f.write_str(
                "adding a node needs a node certificate or the cluster secret; `ringkv init --out DIR` writes the files of a new \
                 node, and `ringkv admin join` uses them with --profile DIR/admin",
            ),
        }
    }
}

/// The result of a check.
pub type Checked = Result<(), Denial>;

/// Returns the names of all permissions in a category, which is given with its `@`.
pub fn in_category(category: &str) -> Vec<&'static str> {
    let commands = table::all().iter().filter(|spec| !spec.flags.contains(CommandFlags::INTERNAL));
    let commands = commands.flat_map(|spec| std::iter::once(spec).chain(&spec.subcommands));
    let commands = commands.filter(|spec| spec.acl_categories.iter().any(|own| own == category));
    let own = [METRICS, MANAGE, BACKUP].into_iter().filter(|_| OWN_CATEGORIES.contains(&category));
    commands.map(|spec| spec.name.as_str()).chain(own).collect()
}

/// The commands and categories of Redis and Valkey that RingKV lacks. Users are often copied from there.
const FOREIGN_NAMES: &str = include_str!("foreign_names.txt");
/// The commands of their modules begin with one of these and a dot. RingKV has none of them.
const MODULE_PREFIXES: [&str; 8] = ["bf", "cf", "cms", "ft", "json", "tdigest", "topk", "ts"];

/// True if a rule may name this command or `@category`, which is in lower case. Any other name is a typing error, which
/// must not pass: `-flushal` would leave `FLUSHALL` allowed.
pub fn exists(name: &str) -> bool {
    let is_own = match name.strip_prefix('@') {
        Some(category) => category == "all" || CATEGORIES.contains(&category),
        None => [METRICS, MANAGE, BACKUP].contains(&name) || table::named(name.as_bytes()).is_some(),
    };
    let is_of_module = name.split_once('.').is_some_and(|(prefix, _)| MODULE_PREFIXES.contains(&prefix));
    is_own || is_of_module || FOREIGN_NAMES.split_whitespace().any(|foreign| foreign == name)
}

/// Returns the argument of a program that consists of [`OVERVIEW`].
pub fn overview_seconds(program: &Program) -> Option<u32> {
    let [command] = &program.commands[..] else { return None };
    let [name, seconds] = &command.args[..] else { return None };
    str::from_utf8((name == OVERVIEW).then_some(seconds)?).ok()?.parse().ok()
}

/// The commands that only a leader writes, into its own log.
const OF_LEADERS: [&str; 3] = ["ringkv.scripted", "ringkv.computed", "ringkv.record"];
/// The commands that only nodes send. Those of the client libraries and of the tools have permissions instead.
const OF_NODES: [&str; 15] = [
    "ringkv.batch",
    "ringkv.copyin",
    "ringkv.early",
    "ringkv.group",
    "ringkv.keyspace",
    "ringkv.lastid",
    "ringkv.messages",
    "ringkv.movein",
    "ringkv.moveout",
    "ringkv.multi",
    "ringkv.overview",
    "ringkv.step",
    "ringkv.subscribers",
    "ringkv.try",
    "ringkv.watch",
];

/// Checks the commands of a program that are not for clients, whatever their user may do.
pub(super) fn check_internal(program: &Program, is_node: bool) -> Checked {
    let of_nodes: &[&'static str] = if is_node { &[] } else { &OF_NODES };
    let names = program.commands.iter().filter_map(|command| command.args.first());
    names.filter(|name| name.len() > "ringkv.".len() && name[6] == b'.').try_for_each(|name| {
        let mut refused = OF_LEADERS.iter().chain(of_nodes).copied();
        refused
            .find(|it| name.eq_ignore_ascii_case(it.as_bytes()))
            .map_or(Ok(()), |it| Err(Denial::Command(it)))
    })
}

/// Returns the pattern of the keys that `SCAN` lists.
fn scan_pattern(args: &[Bytes]) -> &[u8] {
    let options = args[2..].as_chunks::<2>().0;
    options.iter().rfind(|[name, _]| name.eq_ignore_ascii_case(b"match")).map_or(&b"*"[..], |[_, it]| &it[..])
}

/// True if SORT reads keys that a pattern of BY or GET names.
fn sorts_with_other_keys(args: &[Bytes]) -> bool {
    let is_option = |word: &Bytes| word.eq_ignore_ascii_case(b"by") || word.eq_ignore_ascii_case(b"get");
    args[2..].windows(2).any(|pair| is_option(&pair[0]) && pair[1].contains(&b'*'))
}

impl User {
    /// Checks a Redis command with a valid number of arguments.
    pub fn check_command(&self, spec: &'static CommandSpec, args: &[Bytes], database: u8) -> Checked {
        if spec.flags.contains(CommandFlags::NO_AUTH) {
            return Ok(());
        }
        self.check_name(&spec.name, &spec.acl_categories)?;
        // The command itself refuses an invalid number.
        let check_number = |number: &Bytes| match std::str::from_utf8(number).map(str::parse) {
            Ok(Ok(number)) if number < NAMESPACES => self.check_database(number),
            _ => Ok(()),
        };
        match spec.name.as_str() {
            "select" => return check_number(&args[1]),
            // Functions belong to no database, and neither do channels.
            name if name.starts_with("function|") => return Ok(()),
            name if spec.flags.contains(CommandFlags::PUBSUB) => {
                return self.denied_channel(name, args).map_or(Ok(()), |_| Err(Denial::Channel));
            }
            // A broadcast names the changed keys of all databases. The connection leaves out those that the user may not read.
            "client|tracking" if args.iter().any(|arg| arg.eq_ignore_ascii_case(b"bcast")) => {
                self.check("scan")?;
                self.check_all_databases().or(Err(Denial::Broadcast))?;
            }
            "scan" => self.check_listing(scan_pattern(args))?,
            "keys" => self.check_listing(&args[1])?,
            "randomkey" => self.check_listing(b"*")?,
            "move" => check_number(&args[2])?,
            "swapdb" => {
                self.check_prefix(b"", KeyUse::BOTH)?;
                args[1..].iter().try_for_each(check_number)?;
            }
            "sort" | "sort_ro" if sorts_with_other_keys(args) => self.check_prefix(b"", KeyUse::READ)?,
            "copy" => args[3..].iter().try_for_each(check_number)?,
            "flushdb" => self.check_prefix(b"", KeyUse::WRITE)?,
            "flushall" => {
                self.check_prefix(b"", KeyUse::WRITE)?;
                self.check_all_databases()?;
            }
            "cluster|getkeysinslot" | "cluster|countkeysinslot" => {
                if spec.name == "cluster|getkeysinslot" {
                    self.check_listing(b"*")?;
                }
                return self.check_database(0).and_then(|()| self.check_database(database));
            }
            _ => {}
        }
        if spec.has_keys() || spec.flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE) {
            self.check_database(database)?;
        }
        for position in spec.keys_at(args).map_err(|_| Denial::Command(&spec.name))? {
            self.check_pattern(&args[position], || {
                let flags = table::key_flags(spec, position, args);
                let write = ["insert", "update", "delete"].iter().any(|flag| flags.contains(flag));
                KeyUse { read: flags.contains(&"access"), write }
            })?;
        }
        Ok(())
    }

    /// True if the user may use a channel, or subscribe to a pattern. A pattern must equal one of the user's.
    pub fn has_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        let allows = |own: &String| match is_pattern {
            true => own.as_bytes() == name,
            false => glob::matches(own.as_bytes(), name, false),
        };
        self.has_all_channels() || self.channels.iter().flatten().any(allows)
    }

    /// Returns the first channel or pattern of a command that the user may not use.
    pub fn denied_channel<'a>(&self, command: &str, args: &'a [Bytes]) -> Option<&'a Bytes> {
        let names = match command {
            "publish" | "spublish" => args.get(1..2)?,
            "subscribe" | "ssubscribe" | "psubscribe" => &args[1..],
            _ => return None,
        };
        names.iter().find(|name| !self.has_channel(name, command == "psubscribe"))
    }

    /// Checks a request of the binary protocol.
    pub fn check_op(&self, op: &Op, database: u8) -> Checked {
        match op {
            Op::Get { key, .. } => self.check_key("get", database, key, KeyUse::READ),
            Op::Exists { key, .. } => self.check_key("exists", database, key, KeyUse::NONE),
            Op::Scan { start, .. } if start.starts_with(&LIBRARY_EXPORT) => {
                self.check("function|dump").and_then(|()| self.check_scan(database, b"", true))
            }
            // A page of stored rows.
            Op::Scan { start, .. } if start.first() == Some(&MARKER) => self.check_backup(),
            Op::Scan { keys_only, .. } => self.check_scan(database, b"", !keys_only),
            Op::Backup(op) => match (op.is_reader, op.ask) {
                (false, _) | (_, Ask::Log { .. }) => self.check_backup(),
                (true, Ask::Raise { .. }) => self.check("set"),
                (true, Ask::Hold { .. } | Ask::Confirm { .. }) => self.check_scan(database, b"", true),
            },
            Op::Count { .. } => self.check("dbsize").and_then(|()| self.check_database(database)),
            Op::Write { mutations, .. } => {
                mutations.iter().try_for_each(|it| self.check_mutation(it, database))
            }
            Op::Execute { program, .. } if overview_seconds(program).is_some() => self.check(METRICS),
            Op::Execute { program, .. } => self.check_program(program),
            // Every client needs the map to route its requests.
            Op::ClusterMap => Ok(()),
            Op::Status | Op::Admin(AdminOp::Describe) | Op::Cluster(ClusterOp::Map { .. }) => {
                self.check(METRICS)
            }
            Op::Cluster(ClusterOp::Set(assignment)) if assignment.name == backup::NAME => self.check_backup(),
            Op::Cluster(ClusterOp::Users) => self.check("acl|list"),
            Op::Cluster(ClusterOp::SetUser { .. }) => self.check("acl|setuser"),
            Op::Cluster(ClusterOp::RemoveUser { .. }) => self.check("acl|deluser"),
            Op::Admin(_) | Op::Cluster(_) => self.check(MANAGE),
        }
    }

    /// Checks one permission by its name.
    pub fn check(&self, name: &'static str) -> Checked {
        match table::named(name.as_bytes()) {
            Some(spec) => self.check_name(name, &spec.acl_categories),
            None => self.check_name(name, &OWN_CATEGORIES),
        }
    }

    /// Checks a request for one key that does the same as this command.
    pub fn check_key(&self, command: &'static str, database: u8, key: &Bytes, needed: KeyUse) -> Checked {
        self.check(command)?;
        self.check_database(database)?;
        self.check_pattern(key, || needed)
    }

    /// True if a notification or a report may show the user the name of a key. `None` stands for any database.
    pub fn may_know(&self, database: Option<u8>, key: &[u8]) -> bool {
        let reads = |(pattern, usage): &(String, KeyUse)| {
            usage.read && (pattern == "*" || glob::matches(pattern.as_bytes(), key, false))
        };
        database.map_or(self.has_all_databases(), |it| self.has_database(it)) && self.keys.iter().any(reads)
    }

    /// Checks a scan of the keys with a prefix. It is refused instead of filtered, because its position names a key too.
    pub fn check_scan(&self, database: u8, prefix: &[u8], with_values: bool) -> Checked {
        self.check("scan")?;
        if with_values {
            self.check("get")?;
            self.check_prefix(prefix, KeyUse::READ)?;
        } else if self.check_prefix(prefix, KeyUse::READ).is_err() {
            // A deletion by prefix lists its keys first.
            self.check("del")
                .and_then(|()| self.check_prefix(prefix, KeyUse::WRITE))
                .or(Err(Denial::AllKeys))?;
        }
        self.check_database(database)
    }

    /// Checks a listing or a watch: like a `get` for one key, otherwise like a scan.
    pub fn check_range(&self, database: u8, range: &Range, with_values: bool) -> Checked {
        match range.is_one_key() {
            true => self.check_key("get", database, &range.from, KeyUse::READ),
            false => self.check_scan(database, range.prefix(), with_values),
        }
    }

    /// Checks the deletion of all keys of a range.
    pub fn check_deletion(&self, database: u8, range: &Range) -> Checked {
        self.check_range(database, range, false)?;
        self.check("del").and_then(|()| self.check_prefix(range.prefix(), KeyUse::WRITE))
    }

    /// A backup shows all keys, functions and users. `+@all` includes its permission, and must not open these.
    fn check_backup(&self) -> Checked {
        [BACKUP, "acl|list", "function|dump"].into_iter().try_for_each(|name| self.check(name))?;
        self.check_all_databases().and_then(|()| self.check_scan(0, b"", true))
    }

    /// Checks that the user may read every key that matches a glob pattern.
    fn check_listing(&self, pattern: &[u8]) -> Checked {
        match self.keys.iter().any(|(own, usage)| usage.read && own.as_bytes() == pattern) {
            true => Ok(()),
            false => self.check_prefix(glob::literal_prefix(pattern), KeyUse::READ),
        }
    }

    /// True if the user may run every command that `other` may run.
    pub(super) fn has_commands_of(&self, other: &User) -> bool {
        let specs = table::all().iter().flat_map(|spec| std::iter::once(spec).chain(&spec.subcommands));
        let mut names = specs.map(|spec| spec.name.as_str()).chain([METRICS, MANAGE, BACKUP]);
        names.all(|name| self.check(name).is_ok() || other.check(name).is_err())
    }

    fn check_mutation(&self, mutation: &Mutation, database: u8) -> Checked {
        match mutation {
            Mutation::Put { key, .. } => self.check_key("set", database, key, KeyUse::WRITE),
            Mutation::Delete { key } => self.check_key("del", database, key, KeyUse::WRITE),
            // The outcome of the comparison reveals the value.
            Mutation::CompareAndSwap { key, new, .. } => {
                self.check_key(if new.is_some() { "set" } else { "del" }, database, key, KeyUse::BOTH)
            }
        }
    }

    fn check_program(&self, program: &Program) -> Checked {
        let commands = directive::split(program).1;
        if directive::find(program, directive::REPLAY).is_some() {
            return self.is_unrestricted().then_some(()).ok_or(Denial::Command("ringkv.replay"));
        }
        if commands.is_empty() {
            return Err(Denial::Command("exec"));
        }
        // `dump` and `load` use these. A user that may do everything gains nothing by naming another one.
        for (directive, name) in
            [(directive::LIBRARY, "ringkv.library"), (directive::CALLER, "ringkv.caller")]
        {
            if directive::find(program, directive).is_some() && !self.is_unrestricted() {
                return Err(Denial::Command(name));
            }
        }
        for watched in &program.watched {
            self.check_key("watch", watched.namespace, &watched.key, KeyUse::NONE)?;
        }
        commands.iter().try_for_each(|command| {
            match command.args.split_first() {
                Some((name, args)) if name == LIST => {
                    let list = List::decode(args).ok_or(Denial::Command("(invalid)"))?;
                    if list.is_for_deletion {
                        self.check_deletion(command.namespace, &list.range)?;
                    }
                    return self.check_range(command.namespace, &list.range, list.has_values);
                }
                Some((name, args)) if name == CHANGES => {
                    let poll = Poll::decode(args)
                        .filter(|it| !it.filter.has_notifications || self.is_unrestricted());
                    let filter = poll.ok_or(Denial::Command("(invalid)"))?.filter;
                    return self.check_range(command.namespace, &filter.range(), filter.has_values);
                }
                _ => {}
            }
            let spec = command.args.first().and_then(|name| table::lookup(name)?.leaf(&command.args).ok());
            let spec = spec.filter(|spec| spec.check_arity(command.args.len()));
            let spec = spec.ok_or(Denial::Command("(invalid)"))?;
            // Scripts of this port run with all permissions. A flush removes keys that no argument names.
            let is_script = spec.acl_categories.iter().any(|it| it == "@scripting");
            if (is_script || spec.name == "ringkv.flush") && !self.is_unrestricted() {
                return Err(Denial::Command(&spec.name));
            }
            match &spec.name[..] {
                "ringkv.if" => {
                    return self.check_key("get", command.namespace, &command.args[1], KeyUse::READ);
                }
                // A get and a put in a namespace return the version too.
                "ringkv.version"
                    if [("get", KeyUse::READ), ("set", KeyUse::WRITE)].into_iter().any(
                        |(name, usage)| {
                            self.check_key(name, command.namespace, &command.args[1], usage).is_ok()
                        },
                    ) =>
                {
                    return Ok(());
                }
                "ringkv.export" => self.check("dump")?,
                "ringkv.xrestore" | "ringkv.hrestore" | "ringkv.purge" => self.check("restore")?,
                _ => {}
            }
            self.check_command(spec, &command.args, command.namespace)
        })
    }

    fn check_name(&self, name: &'static str, categories: &[impl AsRef<str>]) -> Checked {
        let parent = name.split_once('|').map_or(name, |(parent, _)| parent);
        let matches =
            |rule: &str| rule == name || rule == parent || categories.iter().any(|it| it.as_ref() == rule);
        let last = self.commands.iter().rfind(|(rule, _)| matches(rule));
        last.map_or(self.all_commands, |(_, allowed)| *allowed).then_some(()).ok_or(Denial::Command(name))
    }

    fn check_database(&self, database: u8) -> Checked {
        self.has_database(database).then_some(()).ok_or(Denial::Database(database))
    }

    fn check_all_databases(&self) -> Checked {
        (0..NAMESPACES).try_for_each(|database| self.check_database(database))
    }

    /// `needed` is called only for patterns that do not allow everything, because it may be slow.
    fn check_pattern(&self, key: &Bytes, needed: impl Fn() -> KeyUse) -> Checked {
        let allows = |(pattern, usage): &(String, KeyUse)| {
            glob::matches(pattern.as_bytes(), key, false)
                && (*usage == KeyUse::BOTH || usage.covers(needed()))
        };
        self.keys.iter().any(allows).then_some(()).ok_or_else(|| Denial::Key(key.clone()))
    }

    /// Checks that one pattern matches all keys with this prefix.
    fn check_prefix(&self, prefix: &[u8], needed: KeyUse) -> Checked {
        let allows = |(pattern, usage): &(String, KeyUse)| {
            let literal = pattern.strip_suffix('*').filter(|rest| !rest.contains(['*', '?', '[', '\\']));
            usage.covers(needed) && literal.is_some_and(|literal| prefix.starts_with(literal.as_bytes()))
        };
        self.keys.iter().any(allows).then_some(()).ok_or(Denial::AllKeys)
    }
}
