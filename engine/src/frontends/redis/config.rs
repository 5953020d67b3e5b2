//! `CONFIG`: the Redis parameters that have an equivalent here. Only those of the slow log can change at
//! runtime; for the others, `CONFIG SET` accepts only the current value.

use bytes::Bytes;
use net::resp::Value;

use super::session::Node;
use super::slow_log::{self, SlowLog};
use crate::machine::redis::{NAMESPACES, glob};

pub(super) fn config(args: &[Bytes], on_cluster_port: bool, node: &dyn Node) -> Value {
    match args[1].to_ascii_lowercase().as_slice() {
        b"get" => get(&args[2..], &parameters(on_cluster_port, node)),
        b"set" => set(&args[2..], &parameters(on_cluster_port, node), &node.registry().slow_log),
        b"resetstat" => {
            node.registry().reset();
            Value::OK
        }
        b"rewrite" => Value::error("ERR The server is running without a config file"),
        _ => Value::Array(HELP.iter().map(|line| Value::Simple((*line).into())).collect()),
    }
}

const HELP: &[&str] = &[
    "CONFIG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "GET <pattern>",
    "    Return parameters matching the glob-like <pattern> and their values.",
    "SET <directive> <value>",
    "    Set the configuration <directive> to <value>.",
    "RESETSTAT",
    "    Reset statistics reported by the INFO command.",
    "HELP",
    "    Prints this help.",
];

type Parameter = (&'static str, String);

fn parameters(on_cluster_port: bool, node: &dyn Node) -> Vec<Parameter> {
    let facts = node.facts(on_cluster_port);
    let yes_no = |yes: bool| if yes { "yes" } else { "no" }.to_owned();
    let [threshold, length_max] = node.registry().slow_log.parameters();
    vec![
        ("aclfile", String::new()),
        ("activedefrag", "no".to_owned()),
        ("appendfsync", "always".to_owned()),
        ("appendonly", "yes".to_owned()),
        ("bind", facts.bind.clone()),
        ("cluster-enabled", yes_no(on_cluster_port)),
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
        ("notify-keyspace-events", String::new()),
        ("port", facts.port.to_string()),
        ("proto-max-bulk-len", facts.value_bytes_max.to_string()),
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
        ("timeout", "0".to_owned()),
        ("unixsocket", String::new()),
    ]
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
fn set(pairs: &[Bytes], parameters: &[Parameter], slow_log: &SlowLog) -> Value {
    if !pairs.len().is_multiple_of(2) {
        return Value::error("ERR wrong number of arguments for 'config|set' command");
    }
    let mut changes: Vec<(&str, u64)> = Vec::new();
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
            _ if pair[1].eq_ignore_ascii_case(value.as_bytes()) => continue,
            _ => Err("can't set immutable config".to_owned()),
        };
        match change {
            Ok(value) => changes.push((*name, value)),
            Err(why) => {
                return Value::error(format!(
                    "ERR CONFIG SET failed (possibly related to argument '{shown}') - {why}"
                ));
            }
        }
    }
    changes.into_iter().for_each(|(name, value)| slow_log.set(name, value));
    Value::OK
}
