//! `LATENCY`, `MEMORY`, `MODULE`, `ROLE` and `LOLWUT`, which administration tools send. The replies omit what RingKV does not
//! measure.

use bytes::Bytes;
use net::resp::Value;

use super::server_commands::text;
use super::session::Node;
use super::values::{bulk, help, number};

const LATENCY_ADVICE: &str = "RingKV records no latency events. Use SLOWLOG, INFO commandstats, or the histograms of /metrics on the HTTP port.\n";
const MEMORY_ADVICE: &str = "RingKV keeps its data on disk. `ringkv doctor` compares its limits on memory with the machine, \
                             and /metrics on the HTTP port shows their use.\n";

const LATENCY_HELP: &[&str] = &[
    "DOCTOR",
    "    Say where RingKV reports latency.",
    "GRAPH <event> | HISTOGRAM [<command> ...] | HISTORY <event> | LATEST | RESET [<event> ...]",
    "    Reply like a Redis that neither monitors nor tracks latency.",
];
const MEMORY_HELP: &[&str] = &[
    "DOCTOR",
    "    Say where RingKV reports its memory.",
    "STATS",
    "    Return the resident memory of this node, and its peak.",
    "USAGE <key> [SAMPLES <count>]",
    "    Estimate the bytes of <key> and its value from <count> elements (default: 5).",
];
const MODULE_HELP: &[&str] = &["LIST", "    Return an empty list: RingKV has no modules."];

/// Answers `LATENCY`, like a Redis with the parameters that `CONFIG GET latency-*` shows.
pub(super) fn latency(subcommand: &str, args: &[Bytes]) -> Value {
    match subcommand {
        "doctor" => text(LATENCY_ADVICE.to_owned()),
        "graph" => {
            let event = args[2][..args[2].len().min(128)].escape_ascii();
            Value::error(format!("ERR No samples available for event '{event}'"))
        }
        "histogram" => Value::Map(Vec::new()),
        "history" | "latest" => Value::Array(Vec::new()),
        "reset" => Value::Integer(0),
        _ => help("LATENCY", LATENCY_HELP),
    }
}

/// Answers the subcommands of `MEMORY` that have no key. The figures are `used_memory` of `INFO`, and its peak.
pub(super) fn memory(subcommand: &str, node: &dyn Node) -> Value {
    match subcommand {
        "doctor" => text(MEMORY_ADVICE.to_owned()),
        "stats" => {
            let used = node.facts(false).resident_bytes;
            let peak = node.registry().vitals.resident_peak_bytes().max(used);
            Value::Map(vec![(bulk("peak.allocated"), number(peak)), (bulk("total.allocated"), number(used))])
        }
        _ => help("MEMORY", MEMORY_HELP),
    }
}

pub(super) fn module(subcommand: &str) -> Value {
    if subcommand == "list" { Value::Array(Vec::new()) } else { help("MODULE", MODULE_HELP) }
}

/// Answers `ROLE`, which clients use as a health check, like `PING`. The offset is that of `INFO`.
pub(super) fn role(node: &dyn Node) -> Value {
    match node.registry().vitals.down() {
        Some(why) => Value::error(format!("CLUSTERDOWN {why}")),
        None => Value::Array(vec![bulk("master"), Value::Integer(0), Value::Array(Vec::new())]),
    }
}

pub(super) fn lolwut() -> Value {
    text(format!("RingKV ver. {}\n", env!("CARGO_PKG_VERSION")))
}
