//! `--check`: says what RingKV lacks of what a server uses, from its statistics and a sample of its keys. It needs no cluster.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Result, bail};
use bytes::Bytes;
use engine_node::machine::redis::Kind;
use engine_node::machine::redis::table::{self, CommandFlags};
use net::protocol::NAMESPACES;
use net::resp::Value;
use serde::Serialize;
use serde_json::json;

use super::compare::bulks;
use super::connection::{Connection, Info, Source};
use super::{declined, several_databases};
use crate::cli::Output;
use crate::cli::database::command;
use crate::cli::load::part::Limits;
use crate::cli::load::shown;

/// Number of keys that are sampled of each database.
const SAMPLED: usize = 10_000;
/// The commands with which operators and replicas manage a server. Applications do not miss them.
const OF_OPERATORS: &str = "acl bgrewriteaof bgsave client cluster commandlog config debug failover latency memory migrate module \
                            psync replconf replicaof restore-asking save shutdown slaveof slowlog sync";
/// The commands on several keys that the plain port divides among the shards.
const DIVIDED: &str = "del exists mget mset touch unlink blpop brpop blmpop bzpopmin bzpopmax bzmpop";
/// The size of the server's buffer for a replica above which few copies fail.
const BUFFER_BYTES_ADVISED: u64 = 1 << 30;
const BACKLOG_BYTES_ADVISED: u64 = 64 << 20;

#[derive(Default, Serialize)]
struct Findings {
    keys: u64,
    sampled: usize,
    /// What stops the copy or the application.
    obstacles: BTreeSet<String>,
    advice: BTreeSet<String>,
    /// The used commands that may need keys of several slots.
    #[serde(skip)]
    spanning: BTreeSet<String>,
}

/// Returns the number in `name=5` among the fields of a line of `INFO`.
fn field(line: &str, name: &str) -> u64 {
    line.split(',').find_map(|it| it.strip_prefix(name)?.strip_prefix('=')?.parse().ok()).unwrap_or(0)
}

impl Findings {
    fn note_statistics(&mut self, info: &Info) {
        for (name, line) in
            info.0.iter().filter_map(|(name, line)| Some((name.strip_prefix("cmdstat_")?, line)))
        {
            let (calls, first) = (field(line, "calls"), name.split('|').next().unwrap_or_default());
            match table::named(name.as_bytes()).filter(|_| name != "swapdb") {
                _ if calls == 0 || OF_OPERATORS.split(' ').any(|it| it == first) => {}
                None => {
                    _ = self
                        .obstacles
                        .insert(format!("RingKV lacks the command {}", name.to_uppercase().replace('|', " ")))
                }
                Some(spec) => {
                    let has_several =
                        spec.last_key != spec.first_key || spec.flags.contains(CommandFlags::MOVABLEKEYS);
                    let is_divided = DIVIDED.split(' ').any(|it| it == name);
                    if has_several && !is_divided && !spec.flags.contains(CommandFlags::PUBSUB) {
                        self.spanning.insert(name.to_uppercase());
                    }
                    if name == "exec" {
                        self.advice.insert("transactions on a few busy keys, as those of job queues, are fastest on the one-shard port".into());
                    }
                }
            }
        }
        if info.0.contains_key("cmdstat_move") {
            self.advice.insert("the server has executed MOVE, which the one-shard port refuses".into());
        }
        let policy = info.text("maxmemory_policy");
        if info.number("maxmemory") > 0 && policy != "noeviction" {
            let found = format!(
                "the server evicts keys ({policy}), but RingKV never does; give each key a time to live, or enough disk space"
            );
            (if info.number("evicted_keys") > 0 { &mut self.obstacles } else { &mut self.advice })
                .insert(found);
        }
        if info.number("repl_backlog_size") < BACKLOG_BYTES_ADVISED {
            self.advice.insert("after an interruption, the copy continues only within the server's backlog; raise it with `CONFIG SET repl-backlog-size 256mb`".into());
        }
    }

    /// A server may not allow these questions.
    fn note_settings(&mut self, connection: &mut Connection) {
        let modules = connection.ask(&["MODULE", "LIST"]).unwrap_or(Value::Null);
        for module in if let Value::Array(modules) = &modules { &modules[..] } else { &[] } {
            let name = bulks(module).get(1).map(|name| shown(name)).unwrap_or_default();
            if name != "\"lua\"" {
                self.advice.insert(format!(
                    "the server has the module {name}; RingKV has no modules, which matters if it is used"
                ));
            }
        }
        let setting = connection.ask(&["CONFIG", "GET", "client-output-buffer-limit"]).map(|it| bulks(&it));
        let text = String::from_utf8_lossy(&setting.ok().and_then(|mut it| it.pop()).unwrap_or_default())
            .into_owned();
        let limits = text.split(' ').skip_while(|word| !["slave", "replica"].contains(word)).skip(1).take(2);
        if let Some(bytes @ ..BUFFER_BYTES_ADVISED) =
            limits.filter_map(|it| it.parse().ok()).filter(|it| *it > 0).min()
        {
            self.advice.insert(format!(
                "the writes during the copy must fit into {} MiB; for more, run `CONFIG SET client-output-buffer-limit \"replica 4gb 0 0\"`",
                bytes >> 20
            ));
        }
    }

    fn sample(&mut self, connection: &mut Connection, database: &str) -> Result<()> {
        if database != "0" {
            connection.ask(&["SELECT", database])?;
        }
        let (mut cursor, end) = ("0".to_owned(), self.sampled + SAMPLED);
        while let Value::Array(page) = connection.ask(&["SCAN", &cursor, "COUNT", "500"])?
            && let [Value::Bulk(next), keys] = &page[..]
        {
            let keys = bulks(keys);
            let ask = |key: &Bytes| {
                [command("TYPE", [key.clone()]), command("MEMORY", ["USAGE".into(), key.clone()])]
            };
            let replies = connection.ask_all(&Vec::from_iter(keys.iter().flat_map(ask)))?;
            for (key, [kind, bytes]) in keys.iter().zip(replies.as_chunks().0) {
                self.note_key(key, kind, bytes);
            }
            (cursor, self.sampled) = (String::from_utf8_lossy(next).into_owned(), self.sampled + keys.len());
            if cursor == "0" || self.sampled >= end {
                break;
            }
        }
        Ok(())
    }

    fn note_key(&mut self, key: &Bytes, kind: &Value, bytes: &Value) {
        let (Value::Simple(kind), limits) = (kind, Limits::usual()) else { return };
        let is_large =
            matches!(bytes, Value::Integer(bytes) if bytes.unsigned_abs() > limits.value_bytes_max as u64);
        let (list, start, end) = match &kind[..] {
            "none" => return,
            _ if !Kind::ALL.iter().any(|it| it.name() == kind) => {
                (&mut self.obstacles, format!("RingKV lacks the type {kind}"), "")
            }
            _ if key.len() > limits.key_bytes_max => {
                (&mut self.obstacles, "a name is too long".to_owned(), "; raise limits.key_bytes_max")
            }
            "string" if is_large => (
                &mut self.obstacles,
                "SET takes at most 8 MiB by default".to_owned(),
                "; raise limits.value_bytes_max, up to 64 MiB",
            ),
            _ if is_large => (
                &mut self.advice,
                "no element of a large collection may exceed limits.value_bytes_max".to_owned(),
                "",
            ),
            _ => return,
        };
        if !list.iter().any(|found| found.starts_with(&start)) {
            list.insert(format!("{start}, as in the key {}{end}", shown(key)));
        }
    }

    /// Returns the port that suits, and the reason.
    fn port(&self, is_cluster: bool) -> (&'static str, String) {
        let spanning = Vec::from_iter(self.spanning.iter().map(String::as_str)).join(", ");
        match () {
            () if is_cluster => ("cluster", "the clients already use Redis Cluster".to_owned()),
            () if spanning.is_empty() => {
                ("plain", "no command so far needs keys of several slots; copy with --sharded".to_owned())
            }
            () => ("one-shard", format!("{spanning} may need keys of several slots")),
        }
    }
}

pub(super) fn run(
    source: &Source,
    is_cluster: bool,
    refuses_others: bool,
    output: Output,
) -> Result<ExitCode> {
    let (mut findings, mut version, mut uptime_s) = (Findings::default(), String::new(), u64::MAX);
    for master in source.masters(&[])? {
        let mut connection = source.connect(&master.address)?;
        let info = connection.info("all")?;
        if let Some(other) = info.master() {
            bail!(declined(format!(
                "{} is a replica, so its statistics lack most commands of the application; check its master {other} instead",
                master.address
            )));
        }
        if let Err(error) = connection.ask(&["REPLCONF", "capa", "eof"]) {
            findings
                .obstacles
                .insert(format!("{error}; if it allows no replicas, import a snapshot with --rdb"));
        }
        version = match info.text("valkey_version") {
            "" => format!("Redis {}", info.text("redis_version")),
            valkey => format!("Valkey {valkey}"),
        };
        uptime_s = uptime_s.min(info.number("uptime_in_seconds"));
        findings.note_statistics(&info);
        findings.note_settings(&mut connection);
        for (number, line) in info.databases() {
            findings.keys += field(line, "keys");
            findings.sample(&mut connection, &number.to_string())?;
            if refuses_others && number != 0 {
                findings.obstacles.insert(several_databases(number));
            } else if number >= u64::from(NAMESPACES) {
                findings
                    .obstacles
                    .insert(format!("database {number} has keys, but RingKV has only the databases 0 to 15"));
            }
        }
    }
    let ((port, why), Findings { keys, sampled, obstacles, advice, .. }) =
        (findings.port(is_cluster), &findings);
    output.show(&json!({"version": version, "port": port, "findings": findings}), || {
        let mut lines = vec![format!(
            "{version} with {keys} keys; checked {sampled} of them, and the commands of the last {:.1} h",
            std::time::Duration::from_secs(uptime_s).as_secs_f64() / 3600.0
        )];
        lines.extend(
            obstacles
                .iter()
                .map(|it| format!("obstacle: {it}"))
                .chain(advice.iter().map(|it| format!("advice: {it}"))),
        );
        lines.extend(obstacles.is_empty().then(|| "found nothing that RingKV lacks".to_owned()));
        lines.join("\n") + &format!("\nuse the {port} port, because {why}")
    });
    Ok(ExitCode::from(u8::from(!obstacles.is_empty())))
}
