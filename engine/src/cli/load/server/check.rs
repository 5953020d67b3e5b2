//! `--check`: tries what the copy will need, and says what RingKV lacks of what a server uses, from its statistics and a sample of
//! its keys. It needs no cluster, and the server does not fork.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Result, bail};
use bytes::Bytes;
use engine_node::machine::redis::Kind;
use engine_node::machine::redis::table::{self, CommandFlags};
use net::resp::Value;
use serde::Serialize;
use serde_json::json;

use super::connection::{Connection, Info, Source, bulks, items};
use super::spool::Ring;
use super::{Scope, declined};
use crate::cli::Output;
use crate::cli::database::command;
use crate::cli::load::part::Limits;
use crate::cli::load::shown;

/// Number of keys that are sampled of each database.
const SAMPLED: usize = 10_000;
/// The commands with which operators and replicas manage a server. Applications do not miss them.
const OF_OPERATORS: &str = "acl bgrewriteaof bgsave client cluster commandlog config debug failover hotkeys latency memory migrate module \
                            psync replconf replicaof restore-asking save shutdown slaveof slowlog sync trimslots";
/// The commands on several keys that the plain port divides among the shards.
const DIVIDED: &str = "del exists mget mset touch unlink blpop brpop blmpop bzpopmin bzpopmax bzmpop";
/// The modules that are part of a server, and write nothing but keys into its snapshots.
const BUILT_IN: [&str; 2] = ["lua", "vectorset"];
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
    #[serde(skip)]
    modules: BTreeSet<String>,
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
                }
            }
        }
        // This check has sent commands itself.
        if !info.0.keys().any(|name| name.starts_with("cmdstat_")) {
            self.advice.insert("the server hides its statistics, so the commands of the application are not checked; run its tests against `ringkv demo`".into());
        }
        let policy = info.text("maxmemory_policy");
        if info.number("maxmemory") > 0 && policy != "noeviction" {
            let (list, what) = match info.number("evicted_keys") {
                0 => (&mut self.advice, "may evict"),
                _ => (&mut self.obstacles, "has evicted"),
            };
            list.insert(format!(
                "the server {what} keys ({policy}), but RingKV never does; give each key a time to live, or enough disk space"
            ));
        }
    }

    /// Notes what the copy needs of the server, and what it does to it. `ring` is the file that would take the snapshot.
    fn note_replication(&mut self, info: &Info, ring: Option<&Ring>) {
        let (used, most) = (info.number("used_memory"), info.number("maxmemory"));
        // The backlog counts towards `maxmemory`, so a full server would evict keys or refuse writes.
        let has_memory = most == 0 || most.saturating_sub(used) > 2 * BACKLOG_BYTES_ADVISED;
        let found = [
            (
                info.number("repl_backlog_size") < BACKLOG_BYTES_ADVISED && has_memory,
                "after an interruption, the copy continues only within the server's backlog; if the server can spare that memory, \
                 raise its `repl-backlog-size` to 64mb or more",
            ),
            (
                info.text("rdb_last_bgsave_status") == "err",
                "the server's last snapshot has failed, and the copy needs one; the server's log says why",
            ),
            (
                info.0.contains_key("min_slaves_good_slaves"),
                "the server counts the follower for `min-replicas-to-write`, although it cannot take over",
            ),
            (
                ring.is_none(),
                "no temporary folder is writable, so the server may be unable to save during the copy; set TMPDIR",
            ),
        ];
        self.advice.extend(found.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()));
        if let Some(Ring { folder, .. }) = ring.filter(|it| it.room() < info.number("used_memory_dataset")) {
            self.advice.insert(format!(
                "{} may lack room for the snapshot, so the server may be unable to save during the copy; set TMPDIR to a larger disk",
                folder.display()
            ));
        }
    }

    /// Takes the reply to `MODULE LIST`, which a server may refuse. `INFO` shows only one of the modules here.
    fn note_modules(&mut self, list: &Value, info: &Info) {
        let listed = items(list).iter().filter_map(|module| bulks(module).get(1).cloned());
        let of_info = info.text("module").split(',').find_map(|it| it.strip_prefix("name="));
        let names = listed.chain(of_info.map(|name| name.to_owned().into()));
        self.modules
            .extend(names.filter(|name| !BUILT_IN.iter().any(|it| name == it)).map(|name| shown(&name)));
    }

    /// Takes the reply to `CONFIG GET client-output-buffer-limit`, which a server may refuse.
    fn note_buffer(&mut self, setting: &Value) {
        let text = String::from_utf8_lossy(&bulks(setting).pop().unwrap_or_default()).into_owned();
        let limits = text.split(' ').skip_while(|word| !["slave", "replica"].contains(word)).skip(1).take(2);
        if let Some(bytes @ ..BUFFER_BYTES_ADVISED) =
            limits.filter_map(|it| it.parse().ok()).filter(|it| *it > 0).min()
        {
            self.advice.insert(format!(
                "the writes while the server sends its snapshot must fit into {} MiB; for more, raise its \
                 `client-output-buffer-limit` for replicas, as far as its memory allows",
                bytes >> 20
            ));
        }
    }

    /// Adds what depends on the options of the copy.
    fn note_options(&mut self, is_cluster: bool, scope: Scope) {
        let listed = |names: &BTreeSet<String>| Vec::from_iter(names.iter().map(String::as_str)).join(", ");
        if !self.modules.is_empty() && !scope.skips_module_data {
            self.advice.insert(format!(
                "the server has modules ({}), and even an unused one may put data into the snapshot, at which the copy stops; if \
                 the application uses none, copy with --skip-unsupported",
                listed(&self.modules)
            ));
        }
        if scope.is_sharded && !is_cluster && !self.spanning.is_empty() {
            self.advice.insert(format!(
                "with --sharded, the keys of each call of {} need a common hash tag; without that option, they need none",
                listed(&self.spanning)
            ));
        }
    }

    fn note_master(&mut self, connection: &mut Connection, info: &Info, scope: Scope) -> Result<()> {
        self.note_statistics(info);
        self.note_modules(&connection.ask_all(&[["MODULE", "LIST"]])?[0], info);
        self.note_buffer(&connection.ask_all(&[["CONFIG", "GET", "client-output-buffer-limit"]])?[0]);
        for (number, line) in info.databases() {
            match scope.database(number) {
                Ok(None) => continue,
                Ok(Some(_)) => {}
                Err(error) => _ = self.obstacles.insert(error.to_string()),
            }
            self.keys += field(line, "keys");
            self.sample(connection, &number.to_string())?;
        }
        if info.number("cluster_enabled") == 1 {
            for name in ["slots", "info", "getslotmigrations"] {
                if matches!(&connection.ask_all(&[["CLUSTER", name]])?[0], Value::Error(text) if text.starts_with("NOPERM"))
                {
                    self.advice.insert(format!(
                        "give the user `+cluster|{name}`, with which the follower finds the masters and waits for moving slots"
                    ));
                }
            }
        }
        self.obstacles.extend(connection.try_handshake().err().map(|error| error.to_string()));
        Ok(())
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
                if let Value::Error(text) = kind {
                    return Err(connection.refusal("TYPE", text));
                }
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
                "a string is too long for SET".to_owned(),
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
}

/// Returns the name of the port that will serve the keys, and the last line of the report.
fn port(is_cluster: bool, scope: Scope) -> (&'static str, &'static str) {
    match (scope.is_sharded, is_cluster) {
        (false, _) => ("one-shard", "after the move, Redis clients connect to the Redis port"),
        (true, true) => {
            ("cluster", "after the move, the clients for Redis Cluster connect to the cluster port")
        }
        (true, false) => ("plain", "after a move with --sharded, Redis clients connect to the plain port"),
    }
}

pub(super) fn run(source: &Source, is_cluster: bool, scope: Scope, output: Output) -> Result<ExitCode> {
    let (mut findings, mut version, mut uptime_s) = (Findings::default(), String::new(), u64::MAX);
    let masters = source.masters(&[])?;
    let ring = Ring::create();
    for master in masters {
        let mut connection = source.connect_to(&master)?;
        let info = connection.info("all")?;
        if let Some(other) = info.master() {
            bail!(declined(format!(
                "{} is a replica, so its statistics lack most commands of the application; check its master {other} instead",
                master.address
            )));
        }
        version = match info.text("valkey_version") {
            "" => format!("Redis {}", info.text("redis_version")),
            valkey => format!("Valkey {valkey}"),
        };
        uptime_s = uptime_s.min(info.number("uptime_in_seconds"));
        findings.note_replication(&info, ring.as_ref());
        findings.note_master(&mut connection, &info, scope)?;
    }
    findings.note_options(is_cluster, scope);
    let ((port, last), Findings { keys, sampled, obstacles, advice, .. }) =
        (port(is_cluster, scope), &findings);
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
        if obstacles.is_empty() {
            let other = if findings.modules.is_empty() { "" } else { " else" };
            lines.extend([format!("found nothing{other} that RingKV lacks"), last.to_owned()]);
        }
        lines.join("\n")
    });
    Ok(ExitCode::from(u8::from(!obstacles.is_empty())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(info: &str, ring: Option<&Ring>) -> String {
        let (mut findings, info) = (Findings::default(), Info::parse(&info.replace(' ', "\n")));
        findings.note_statistics(&info);
        findings.note_replication(&info, ring);
        findings.note_modules(&Value::error("ERR unknown command"), &info);
        findings.note_options(false, Scope::default());
        Vec::from_iter(findings.advice).join("\n")
    }

    #[test]
    fn advice_fits_the_state_of_the_server() {
        let mut ring = Ring::create().unwrap();
        ring.space = |_| Ok(engine_node::host::files::Space { free: 2000, total: 2000 });
        let quiet = "cmdstat_get:calls=1 repl_backlog_size:67108864 module:name=vectorset,ver=1";
        assert_eq!(advice(quiet, Some(&ring)), "");
        for (fields, words) in [
            ("repl_backlog_size:1", "repl-backlog-size"),
            ("rdb_last_bgsave_status:err", "snapshot has failed"),
            ("min_slaves_good_slaves:1", "min-replicas-to-write"),
            ("used_memory_dataset:1001", "TMPDIR"),
            ("module:name=search,ver=1", "--skip-unsupported"),
        ] {
            assert!(advice(&format!("{quiet} {fields}"), Some(&ring)).contains(words), "{fields}");
        }
        assert!(advice(quiet, None).contains("TMPDIR") && advice("", Some(&ring)).contains("not checked"));
        let full =
            "repl_backlog_size:1 maxmemory:900000000 used_memory:890000000 maxmemory_policy:noeviction";
        assert_eq!(advice(&format!("{quiet} {full}"), Some(&ring)), "");
    }
}
