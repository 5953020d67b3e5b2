//! `CONFIG`: the Redis parameters that have an equivalent here. Only those of the slow log, `timeout` and `notify-keyspace-events` can change at
//! runtime; for the others, `CONFIG SET` accepts only the current value. Parameters that tune the inner workings of
//! Redis can be set too, because applications do so when they connect, but have no effect.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

use bytes::Bytes;
use net::protocol::{Assignment, ClusterOp};
use net::resp::Value;

use super::Port;
use super::session::{Node, integer};
use super::values::help;
use super::{Action, Registry, Task, info, slow_log};
use crate::cluster::notifications::Flags;
use crate::cluster::settings::{self, IDLE_TIMEOUT, NOTIFICATIONS};
use crate::config::Address;
use crate::lock;
use crate::machine::redis::{NAMESPACES, glob};

const TIMEOUT: &str = "timeout";
/// The parameters without an effect, with the defaults of Redis.
const IGNORED: [(&str, &str); 25] = [
    ("activerehashing", "yes"),
    ("aof-use-rdb-preamble", "yes"),
    ("busy-reply-threshold", "5000"),
    ("dynamic-hz", "yes"),
    ("hash-max-listpack-entries", "512"),
    ("hash-max-listpack-value", "64"),
    ("hll-sparse-max-bytes", "3000"),
    ("hz", "10"),
    ("lazyfree-lazy-eviction", "no"),
    ("lazyfree-lazy-expire", "no"),
    ("lazyfree-lazy-server-del", "no"),
    ("lazyfree-lazy-user-del", "no"),
    ("lazyfree-lazy-user-flush", "no"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("maxmemory-samples", "5"),
    ("rdb-key-save-delay", "0"),
    ("rdbchecksum", "yes"),
    ("rdbcompression", "yes"),
    ("replica-lazy-flush", "no"),
    ("set-max-intset-entries", "512"),
    ("stream-node-max-bytes", "4096"),
    ("stream-node-max-entries", "100"),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
];
/// Older names of ignored parameters.
const ALIASES: [(&str, &str); 6] = [
    ("hash-max-ziplist-entries", "hash-max-listpack-entries"),
    ("hash-max-ziplist-value", "hash-max-listpack-value"),
    ("list-max-ziplist-size", "list-max-listpack-size"),
    ("lua-time-limit", "busy-reply-threshold"),
    ("zset-max-ziplist-entries", "zset-max-listpack-entries"),
    ("zset-max-ziplist-value", "zset-max-listpack-value"),
];

/// The settings that all Redis connections of a node share.
#[derive(Debug, Default)]
pub(super) struct Settings {
    one_shard: OnceLock<Address>,
    /// The ignored parameters that were set.
    ignored: Mutex<BTreeMap<&'static str, String>>,
}

impl Settings {
    /// Returns the address of the one-shard port, if it is open.
    pub fn one_shard(&self) -> Option<&Address> {
        self.one_shard.get()
    }

    /// Returns the ignored parameters under all their names.
    fn parameters(&self) -> Vec<Parameter> {
        let changed = lock(&self.ignored);
        let names = IGNORED.iter().chain(&ALIASES).filter_map(|(name, _)| Some((*name, ignored(name)?)));
        let value = |(name, default)| changed.get(name).map_or(default, String::as_str).to_owned();
        names.map(|(name, parameter)| (name, value(parameter))).collect()
    }
}

impl Registry {
    /// Notes that the one-shard port is open.
    pub(crate) fn open_one_shard(&self, address: &Address) {
        self.settings.one_shard.get_or_init(|| address.clone());
    }
}

/// Returns the main name and the default of an ignored parameter.
fn ignored(name: &str) -> Option<(&'static str, &'static str)> {
    let name = ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, main)| main);
    IGNORED.into_iter().find(|(known, _)| *known == name)
}

/// Checks that the value of an ignored parameter has the type of its default.
fn parse_ignored(default: &str, value: &[u8]) -> Result<String, String> {
    let value = value.to_ascii_lowercase();
    if matches!(default, "yes" | "no") {
        let word = ["yes", "no"].into_iter().find(|word| word.as_bytes() == value);
        return word.map(str::to_owned).ok_or_else(|| "argument must be 'yes' or 'no'".to_owned());
    }
    let units = [("", 1), ("b", 1), ("k", 1_000), ("kb", 1 << 10), ("m", 1_000_000), ("mb", 1 << 20)];
    let number =
        |(unit, factor): (&str, i64)| integer(value.strip_suffix(unit.as_bytes())?)?.checked_mul(factor);
    let number = units.into_iter().find_map(number).map(|number| number.to_string());
    number.ok_or_else(|| "argument couldn't be parsed into an integer".to_owned())
}

pub(super) fn config(args: &[Bytes], port: Port, node: &dyn Node) -> Value {
    match args[1].to_ascii_lowercase().as_slice() {
        b"get" => get(&args[2..], &parameters(port, node)),
        b"set" => set(&args[2..], &parameters(port, node), node.registry()),
        b"resetstat" => {
            node.registry().reset();
            Value::OK
        }
        b"rewrite" => Value::error("ERR The server is running without a config file"),
        _ => help("CONFIG", HELP),
    }
}

/// Returns the action for a `CONFIG SET` that names settings of the cluster. Sets its other parameters.
pub(super) fn set_in_cluster(args: &[Bytes], port: Port, node: &dyn Node) -> Option<Action> {
    let (pairs, []) = args[2..].as_chunks() else { return None };
    let (mut assignments, mut others) = (Vec::<Assignment>::new(), Vec::new());
    for [name, value] in pairs {
        let name_text = String::from_utf8_lossy(name).to_ascii_lowercase();
        let (setting, parsed) = match &name_text[..] {
            TIMEOUT => {
                let seconds =
                    integer(value).filter(|it| *it >= 0).ok_or("argument must be a number of seconds".into());
                (IDLE_TIMEOUT.name, seconds.map(|it| (it > 0).then(|| format!("{it}s"))))
            }
            name if name == NOTIFICATIONS.name => {
                let flags = Flags::parse(&String::from_utf8_lossy(value));
                (NOTIFICATIONS.name, flags.map(|it| (it.0 != 0).then(|| it.to_string())))
            }
            _ => {
                others.extend([name.clone(), value.clone()]);
                continue;
            }
        };
        match parsed {
            _ if assignments.iter().any(|it| it.name == setting) => {
                return Some(failed(&name_text, "duplicate parameter").into());
            }
            Ok(value) => {
                assignments.push(Assignment::new(setting, value.as_deref().unwrap_or(settings::OFF)))
            }
            Err(why) => return Some(failed(&name_text, &why).into()),
        }
    }
    (!assignments.is_empty()).then(|| match set(&others, &parameters(port, node), node.registry()) {
        error @ Value::Error(_) => error.into(),
        _ => Action::Task(Task::Users(assignments.into_iter().map(ClusterOp::Set).collect())),
    })
}

fn failed(name: &str, why: &str) -> Value {
    Value::error(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"))
}

const HELP: &[&str] = &[
    "GET <pattern>",
    "    Return parameters matching the glob-like <pattern> and their values.",
    "SET <directive> <value>",
    "    Set the configuration <directive> to <value>.",
    "RESETSTAT",
    "    Reset statistics reported by the INFO command.",
];

type Parameter = (&'static str, String);

fn parameters(port: Port, node: &dyn Node) -> Vec<Parameter> {
    let facts = info::facts(port, node);
    let yes_no = |yes: bool| if yes { "yes" } else { "no" }.to_owned();
    let [threshold, length_max] = node.registry().slow_log.parameters();
    let mut all = vec![
        ("aclfile", String::new()),
        ("activedefrag", "no".to_owned()),
        ("appendfsync", "always".to_owned()),
        ("appendonly", "yes".to_owned()),
        ("bind", facts.bind.clone()),
        ("cluster-enabled", yes_no(port == Port::Cluster)),
        ("cluster-require-full-coverage", "no".to_owned()),
        ("daemonize", "no".to_owned()),
        ("databases", NAMESPACES.to_string()),
        ("dir", facts.dir.clone()),
        ("enable-debug-command", yes_no(node.allows_debug())),
        ("io-threads", facts.cores.to_string()),
        ("latency-monitor-threshold", "0".to_owned()),
        ("latency-tracking", "no".to_owned()),
        ("maxclients", facts.connections_max.to_string()),
        ("maxmemory", "0".to_owned()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("min-replicas-to-write", "0".to_owned()),
        ("min-slaves-to-write", "0".to_owned()),
        (NOTIFICATIONS.name, Flags(NOTIFICATIONS.get(&node.map()).unwrap_or(0)).to_string()),
        ("port", facts.port.to_string()),
        ("proto-max-bulk-len", node.value_bytes_max().to_string()),
        ("replica-read-only", "yes".to_owned()),
        ("replicaof", String::new()),
        ("requirepass", node.password().map_or_else(String::new, |_| "(hidden)".to_owned())),
        ("save", String::new()),
        ("slave-read-only", "yes".to_owned()),
        ("slaveof", String::new()),
        threshold,
        length_max,
        ("stop-writes-on-bgsave-error", "no".to_owned()),
        ("tcp-keepalive", "60".to_owned()),
        (TIMEOUT, IDLE_TIMEOUT.get(&node.map()).unwrap_or(0).div_ceil(1_000_000_000).to_string()),
        ("unixsocket", String::new()),
    ];
    all.extend(node.registry().settings.parameters());
    all
}

fn get(args: &[Bytes], parameters: &[Parameter]) -> Value {
    let (patterns, names): (Vec<&Bytes>, Vec<&Bytes>) =
        args.iter().partition(|arg| arg.iter().any(|byte| b"*?[\\".contains(byte)));
    if patterns.iter().map(|it| it.len()).sum::<usize>() > glob::NAME_PATTERN_BYTES_MAX {
        return Value::error(format!(
            "ERR the patterns may have at most {} bytes in total",
            glob::NAME_PATTERN_BYTES_MAX
        ));
    }
    let wanted = |name: &str| {
        names.iter().any(|it| it.eq_ignore_ascii_case(name.as_bytes()))
            || patterns.iter().any(|it| glob::matches(it, name.as_bytes(), true))
    };
    let found = parameters.iter().filter(|(name, _)| wanted(name));
    let pair = |(name, value): &Parameter| (Value::bulk(name.as_bytes()), Value::bulk(value.clone()));
    Value::Map(found.map(pair).collect())
}

/// Sets all parameters, or none.
fn set(pairs: &[Bytes], parameters: &[Parameter], registry: &Registry) -> Value {
    if !pairs.len().is_multiple_of(2) {
        return Value::error("ERR wrong number of arguments for 'config|set' command");
    }
    let (mut changes, mut noted): (Vec<(&str, u64)>, _) = (Vec::new(), BTreeMap::new());
    for pair in pairs.chunks(2) {
        let shown = String::from_utf8_lossy(&pair[0]);
        let known = parameters.iter().find(|(name, _)| pair[0].eq_ignore_ascii_case(name.as_bytes()));
        let Some((name, value)) = known else {
            let why = format!("ERR Unknown option or number of arguments for CONFIG SET - '{shown}'");
            return Value::error(why);
        };
        let change = match *name {
            _ if changes.iter().any(|(changed, _)| changed == name) => Err("duplicate parameter".to_owned()),
            slow_log::THRESHOLD | slow_log::LENGTH_MAX => slow_log::parse(name, &pair[1]),
            _ => match ignored(name).map(|(name, default)| (name, parse_ignored(default, &pair[1]))) {
                Some((name, Ok(value))) if !noted.contains_key(name) => {
                    noted.insert(name, value);
                    continue;
                }
                Some((_, Ok(_))) => Err("duplicate parameter".to_owned()),
                Some((_, Err(why))) => Err(why),
                None if pair[1].eq_ignore_ascii_case(value.as_bytes()) => continue,
                None if [NOTIFICATIONS.name, TIMEOUT].contains(name) => {
                    Err("it cannot be changed in a transaction".to_owned())
                }
                None => Err("can't set immutable config".to_owned()),
            },
        };
        match change {
            Ok(value) => changes.push((*name, value)),
            Err(why) => return failed(&shown, &why),
        }
    }
    changes.into_iter().for_each(|(name, value)| registry.slow_log.set(name, value));
    lock(&registry.settings.ignored).extend(noted);
    Value::OK
}
