//! The statistics of a node as Prometheus text, format 0.0.4. A test generates the list in `docs/metrics.md` from it.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::time::Duration;

use super::requests::Requests;
use crate::cluster::backlog::Backlog;
use crate::cluster::backup::{BackupStatus, Mode};
use crate::cluster::routes::Link;
use crate::core::{Cause, CoreStatus, Durations, ShardLoad, ShardLocks, ShardStatus, Stages};
use crate::driver::cpu::{Cpu, Loop};
use crate::driver::meter::Totals;
use crate::driver::pressure::SlowedWrites;
use crate::machine::command::compress;
use crate::store::{StoreStats, ValueFileStats};
use crate::width::u64_of;

/// Content type of the document.
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Statistics of the node as a whole.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeFacts {
    /// The node id.
    pub node: u64,
    /// Number of client connections.
    pub connections: usize,
    /// Limit on the client connections.
    pub connections_max: usize,
    /// True if `/ready` returns 200.
    pub is_ready: bool,
    /// Number of log lines that could not be written.
    pub log_lines_dropped: u64,
    /// Resident memory, as reported by the kernel.
    pub resident_bytes: u64,
    /// Free bytes on the disk of the data directory, free bytes on the disk of the logs, and the number of
    /// bytes that must stay free.
    pub disk: (u64, u64, u64),
    /// Seconds since the process started.
    pub uptime_seconds: f64,
    /// Number of failed logins, and of requests without the necessary permission.
    pub refusals: (u64, u64),
    /// Earliest expiry in the chain of the node's certificate, and that of the authority, in seconds since 1970.
    pub expiry_s: Option<(u64, u64)>,
}

/// A metric: its name after `ringkv_`, its help text, and its value.
type Metric<T> = (&'static str, &'static str, fn(&T) -> u64);

const CORE_COUNTERS: &[Metric<CoreStatus>] = &[
    ("requests_total", "Requests received.", |core| core.counters.requests),
    ("requests_refused_total", "Requests refused.", |core| core.counters.refused),
    ("requests_forwarded_total", "Requests forwarded to another core.", |core| core.counters.forwarded),
    ("wal_batches_total", "Batches written to the log.", |core| core.counters.wal_batches),
    ("apply_tasks_total", "Tasks that applied log entries.", |core| core.counters.apply_tasks),
    ("leader_changes_total", "Times a replica of the core became leader.", |core| {
        core.counters.leader_changes
    }),
    (
        "appends_dropped_total",
        "Appended entries refused because applying entries was too slow, or because the log had no room.",
        |core| core.counters.appends_dropped,
    ),
    ("turns_total", "Turns of the core's event loop.", |core| core.counters.turns),
    ("snapshots_installed_total", "Snapshots installed.", |core| core.counters.snapshots_installed),
    (
        "handovers_total",
        "Leaderships transferred because of a disk, a backlog, damage, a clock or a shutdown.",
        |core| core.counters.handovers,
    ),
    ("maps_received_total", "Whole cluster maps received from other nodes.", |core| {
        core.counters.maps_received
    }),
    ("map_changes_received_total", "Changes of the cluster map received from other nodes.", |core| {
        core.counters.map_changes_received
    }),
    ("peer_messages_refused_total", "Invalid messages from other nodes, refused.", |core| {
        core.counters.peer_messages_refused
    }),
    ("digests_compared_total", "Parts of shards whose data were compared between replicas.", |core| {
        core.counters.digests_compared
    }),
    ("digest_differences_total", "Parts of shards whose data differed between replicas.", |core| {
        core.counters.digest_differences
    }),
    (
        "map_changes_refused_total",
        "Received changes of the cluster map that did not apply to this node's map.",
        |core| core.counters.map_changes_refused,
    ),
];

const CORE_GAUGES: &[Metric<CoreStatus>] = &[
    ("inflight_bytes", "Bytes of log entries proposed but not yet applied.", |core| core.inflight_bytes),
    ("apply_queue_bytes", "Bytes of log entries committed but not yet applied.", |core| {
        core.apply_queue_bytes
    }),
    ("wal_disk_bytes", "Bytes of the log on disk.", |core| core.wal_disk_bytes),
    ("wal_queued_bytes", "Bytes waiting to be written to the log.", |core| core.wal_queued_bytes),
    ("disk_full", "1 while the disk is too full for writes that add data.", |core| {
        u64::from(core.disk_is_full)
    }),
    ("wal_slow", "1 while the disk takes longer than raft.slow_write_ms for writes to the log.", |core| {
        u64::from(core.log_is_slow)
    }),
    ("clock_skew_ms", "The same as ringkv_clock_skew_seconds, in milliseconds.", |core| {
        core.clock_skew_ms.unsigned_abs()
    }),
];

const SHARD_GAUGES: &[Metric<ShardStatus>] = &[
    ("shard_is_leader", "1 if this replica leads its shard.", |shard| u64::from(shard.role == "leader")),
    ("shard_leader", "Id of the node that leads the shard, 0 if it has no leader.", |shard| shard.leader),
    ("shard_members", "Nodes with a replica of the shard.", |shard| u64_of(shard.members.len())),
    ("shard_asleep", "1 if the shard is idle and hibernates.", |shard| u64::from(shard.asleep)),
    (
        "shard_differing_replicas",
        "On the leader: replicas whose data differs from that of the others.",
        |shard| u64_of(shard.differing.len()),
    ),
    ("shard_damaged", "1 if data of this replica is damaged on disk.", |shard| u64::from(shard.damaged)),
    (
        "shard_halted",
        "1 if the replica applies no entries: its storage engine is unusable, or an entry needs damaged data or a newer version of RingKV, or crashes the node.",
        |shard| u64::from(shard.halted),
    ),
    ("shard_term", "Current Raft term.", |shard| shard.term),
    ("shard_first_index", "First entry in the log.", |shard| shard.first_index),
    ("shard_last_index", "Last entry in the log.", |shard| shard.last_index),
    ("shard_flushed_index", "Last log entry on this node's disk.", |shard| shard.flushed),
    ("shard_committed_index", "Last entry known to be committed.", |shard| shard.committed),
    ("shard_applied_index", "Last entry applied.", |shard| shard.applied),
    ("shard_applied_durable_index", "Last entry flushed by the storage engine.", |shard| {
        shard.applied_durable
    }),
];

const STORE_GAUGES: &[Metric<StoreStats>] = &[
    ("store_memtable_bytes", "Bytes of applied writes that are only in memory.", |store| {
        store.memtable_bytes
    }),
    ("store_immutable_memtables", "Full memtables waiting to be flushed.", |store| store.immutable_memtables),
    ("store_table_bytes", "Bytes of sorted tables on disk.", |store| store.table_bytes),
    (
        "store_blob_bytes",
        "Bytes of large values on disk: blob files, and the live part of value files.",
        |store| store.blob_bytes,
    ),
    ("store_blob_garbage_bytes", "Bytes of blob files that no key refers to.", |store| {
        store.blob_garbage_bytes
    }),
    ("store_keys_estimate", "Estimated number of keys.", |store| store.keys_estimate),
    ("store_compaction_pending_bytes", "Bytes waiting for compaction.", |store| {
        store.compaction_pending_bytes
    }),
    ("store_level0_files", "Level-0 files, which are not compacted yet.", |store| store.level0_files),
    ("store_flushes_running", "Flushes running.", |store| store.flushes_running),
    ("store_compactions_running", "Compactions running.", |store| store.compactions_running),
    ("store_background_errors", "Background errors of the storage engine since the start.", |store| {
        store.background_errors
    }),
    ("store_write_stopped", "1 while the storage engine stalls writes.", |store| {
        u64::from(store.write_stopped)
    }),
];

const VALUE_GAUGES: &[Metric<ValueFileStats>] = &[
    ("damaged_values", "Values that are known to be damaged, and are not repaired yet.", |values| {
        values.damaged_values
    }),
    ("scrub_age_seconds", "Time since the scrubber verified the data that has waited longest.", |values| {
        values.scrub_age_s
    }),
    (
        "scrub_interval_seconds",
        "Time within which the scrubber should verify all data; 0 if it is off.",
        |values| values.scrub_interval_s,
    ),
    ("snapshot_bytes", "Bytes of the files that only snapshots keep.", |values| values.snapshot_bytes),
    ("value_files", "Value files of the node.", |values| values.files),
    ("value_file_bytes", "Bytes of value files. A file that several replicas share counts once.", |values| {
        values.file_bytes
    }),
    (
        "value_live_bytes",
        "Bytes of value files that keys referred to at the collector's last count, plus the values stored since. After a start, a replica's files are included in full until their first count.",
        |values| values.live_bytes,
    ),
    (
        "value_held_bytes",
        "Bytes of value files that cannot be freed, because the log, a damaged replica or, on a nearly full disk, a snapshot, dump or backup needs them, or because the collector has not counted them since the start.",
        |values| values.held_bytes,
    ),
    ("block_cache_bytes", "Bytes of keys, small values, indexes and filters in the cache.", |values| {
        values.block_cache_bytes
    }),
    ("value_cache_bytes", "Bytes of values and pointers in the value cache.", |values| values.cache_bytes),
];

const VALUE_COUNTERS: &[Metric<ValueFileStats>] = &[
    ("repaired_values_total", "Damaged values that were repaired from other replicas.", |values| {
        values.repaired_values
    }),
    ("scrubbed_bytes_total", "Bytes that the scrubber has read.", |values| values.scrubbed_bytes),
    ("value_moved_bytes_total", "Bytes that the collector has copied out of sparse value files.", |values| {
        values.moved_bytes
    }),
    ("value_rounds_total", "Rounds of the collector.", |values| values.rounds),
];

const LOAD_GAUGES: &[Metric<ShardLoad>] = &[
    ("shard_keys", "Keys of this replica: counted in a small shard, otherwise estimated.", |load| load.keys),
    ("shard_bytes", "Approximate bytes of this replica in the storage engine.", |load| load.bytes),
];

fn render_access(text: &mut Text, facts: &NodeFacts) {
    let help = "Failed logins and TLS handshakes, on all ports.";
    text.single("logins_failed_total", "counter", help, facts.refusals.0);
    let help = "Requests for which the user had no permission.";
    text.single("requests_denied_total", "counter", help, facts.refusals.1);
    if let Some((node_s, authority_s)) = facts.expiry_s {
        let name = "certificate_expiry_timestamp_seconds";
        let help = "Time at which a certificate expires, in seconds since 1970.";
        text.labelled(name, "gauge", help, "of", [("node", node_s), ("authority", authority_s)]);
    }
}

/// Returns the families of the clients' memory. `closed` counts the connections that were closed at its limit.
pub(crate) fn render_client_memory(bytes: usize, closed: u64) -> String {
    let mut text = Text::default();
    let help = "Memory of unread replies and unfinished requests of all clients.";
    text.single("client_bytes", "gauge", help, bytes);
    let help = "Connections closed at limits.client_bytes_max, or for unread messages.";
    text.single("client_memory_closed_total", "counter", help, closed);
    text.0
}

/// Returns the families of the writes that were slowed down.
pub(super) fn render_slowed(slowed: &SlowedWrites) -> String {
    let mut text = Text::default();
    let help = "Writes that had to wait.";
    text.labelled("slowed_writes_total", "counter", help, "cause", slowed.waited.read());
    let help = "Writes that were refused as busy, because they could not wait any longer.";
    text.labelled("slowed_writes_refused_total", "counter", help, "cause", slowed.refused.read());
    text.0
}

/// Returns the families of the node's backlog.
pub(super) fn render_backlog(backlog: &Backlog) -> String {
    let mut text = Text::default();
    let help = "Longest wait of a committed entry that a voting replica has not applied.";
    text.single("backlog_seconds", "gauge", help, Duration::from_millis(backlog.ms).as_secs_f64());
    let help = "1 while the backlog exceeds 2 s, and for 5 s afterwards.";
    text.single("behind", "gauge", help, u8::from(backlog.behind_ms.is_some()));
    let causes =
        Cause::ALL.map(Cause::name).map(|cause| (cause, u8::from(backlog.slowed_by.contains(cause))));
    text.labelled("slowing_writes", "gauge", "1 while writes keep having to wait.", "cause", causes);
    text.0
}

/// Returns the families of transactions across shards.
pub(super) fn render_locks(shards: &[ShardLocks]) -> String {
    let mut text = Text::default();
    let sum = |count: fn(&ShardLocks) -> u64| shards.iter().map(count).sum::<u64>();
    let help = "Keys that transactions have locked in the shards that the node leads.";
    text.single("transaction_locks", "gauge", help, sum(|it| it.status.locks));
    let help = "Committed transactions that are not finished in all shards, and whose home the node leads.";
    text.single("transaction_decisions", "gauge", help, sum(|it| it.status.decisions));
    let ages = shards.iter().map(|it| (it.shard, Duration::from_millis(it.status.oldest_ms).as_secs_f64()));
    let help = "On the leader: age of the shard's oldest lock, or 0.";
    text.labelled("transaction_lock_age_seconds", "gauge", help, "shard", ages);
    let waits = shards.iter().map(|it| (it.shard, it.status.waits));
    let help = "Requests that have met a lock of a transaction.";
    text.labelled("transaction_waits_total", "counter", help, "shard", waits);
    let waits = shards.iter().map(|it| (it.shard, it.key_waits));
    let help = "Waits for the key that has most, halved every 30 s. `ringkv status` names the key.";
    text.labelled("transaction_key_waits", "gauge", help, "shard", waits);
    text.0
}

/// Returns the families of the backup. They are all 0 if the cluster has none.
pub(super) fn render_backup(backup: Option<BackupStatus>) -> String {
    let mut text = Text::default();
    let modes = [("continuous", Mode::Continuous), ("once", Mode::Once), ("ended", Mode::Ended)];
    let modes = modes.map(|(name, mode)| (name, u8::from(backup.is_some_and(|it| it.mode == mode))));
    text.labelled(
        "backup_mode",
        "gauge",
        "1 for the backup's mode: continuous, once or ended.",
        "mode",
        modes,
    );
    let help = "Last restorable instant, or 0. Use the maximum of all nodes.";
    let instant = Duration::from_millis(backup.and_then(|it| it.restorable_ms).unwrap_or(0));
    text.single("backup_restorable_timestamp_seconds", "gauge", help, instant.as_secs_f64());
    text.0
}

/// Returns the families of the links to the other nodes.
pub(super) fn render_links(links: &[Link], accepts: u64) -> String {
    let mut text = Text::default();
    let reachable = links.iter().map(|link| (link.node, u8::from(link.reachable)));
    text.labelled("peer_reachable", "gauge", "1 while messages of the other node arrive.", "peer", reachable);
    let help = "1 while a third node relays the connections to the other node.";
    let relayed = links.iter().map(|link| (link.node, u8::from(link.working_relay().is_some())));
    text.labelled("peer_relayed", "gauge", help, "peer", relayed);
    text.single("peer_accepts_total", "counter", "Connections that the peer port has accepted.", accepts);
    text.0
}

/// Returns the families of the value files, and of the cache of their values.
pub(crate) fn render_values(values: &ValueFileStats) -> String {
    let mut text = Text::default();
    for (metrics, kind) in [(VALUE_GAUGES, "gauge"), (VALUE_COUNTERS, "counter")] {
        for (name, help, value) in metrics {
            text.single(name, kind, help, value(values));
        }
    }
    text.0
}

/// Returns the document. `stores` are the latest statistics of the storage engines, by shard.
pub fn render(
    facts: &NodeFacts,
    cores: &[CoreStatus],
    stores: &BTreeMap<u32, StoreStats>,
    requests: &Requests,
) -> String {
    let mut text = Text::default();
    let (node, version, commit) = (facts.node, env!("CARGO_PKG_VERSION"), crate::host::commit());
    text.family("info", "gauge", "The node, its version and its commit.");
    text.sample("info", format_args!("node=\"{node}\",version=\"{version}\",commit=\"{commit}\""), 1);
    let help = "1 if the node uses io_uring; 0 if it uses epoll.";
    text.single("io_uring", "gauge", help, u64::from(crate::host::uring::obstacle().is_none()));
    let help = "Client connections of the node, over all protocols.";
    text.single("connections", "gauge", help, facts.connections);
    text.single("connections_max", "gauge", "Maximum number of client connections.", facts.connections_max);
    text.single("ready", "gauge", "1 while /ready answers 200.", u64::from(facts.is_ready));
    let help = "Log lines dropped because standard error could not be written.";
    text.single("log_lines_dropped_total", "counter", help, facts.log_lines_dropped);
    text.single("resident_bytes", "gauge", "Resident memory of the process.", facts.resident_bytes);
    let help = "Free bytes on the file systems of the data and the logs.";
    text.labelled("disk_free_bytes", "gauge", help, "of", [("data", facts.disk.0), ("log", facts.disk.1)]);
    let help = "Space that the node keeps in reserve. The node counts as full if its free bytes and its ballast file together are less.";
    text.single("disk_reserve_bytes", "gauge", help, facts.disk.2);
    text.single("uptime_seconds", "gauge", "Seconds since the process started.", facts.uptime_seconds);
    render_access(&mut text, facts);
    render_compression(&mut text);
    for (metrics, kind) in [(CORE_COUNTERS, "counter"), (CORE_GAUGES, "gauge")] {
        for (name, help, value) in metrics {
            text.labelled(name, kind, help, "core", cores.iter().map(|core| (core.core, value(core))));
        }
    }
    clock_skew(&mut text, cores);
    stages(&mut text, cores);
    http_requests(&mut text, requests);
    for (name, help, value) in SHARD_GAUGES {
        text.family(name, "gauge", help);
        for (core, shard) in cores.iter().flat_map(|core| core.shards.iter().map(move |it| (core.core, it))) {
            text.sample(name, format_args!("core=\"{core}\",shard=\"{}\"", shard.shard), value(shard));
        }
    }
    for (name, help, value) in STORE_GAUGES {
        text.labelled(name, "gauge", help, "shard", stores.iter().map(|(shard, it)| (shard, value(it))));
    }
    text.0
}

fn render_compression(text: &mut Text) {
    let (before, after) = compress::totals();
    let help = "Original size of the values that the node has compressed.";
    text.single("compression_input_bytes_total", "counter", help, before);
    let help = "Stored size of the values that the node has compressed.";
    text.single("compression_output_bytes_total", "counter", help, after);
}

/// Returns the rest of the document: the requests of clients, and the load of the shards.
pub(super) fn render_clients(totals: &[Totals], loads: &[ShardLoad]) -> String {
    let mut text = Text::default();
    let labels_of = |it: &Totals| format!("protocol=\"{}\",operation=\"{}\"", it.protocol, it.operation);
    text.family("request_seconds", "histogram", "Time from the arrival of a client request to its reply.");
    for it in totals {
        histogram(&mut text, "request_seconds", &labels_of(it), &it.durations);
    }
    text.family("request_errors_total", "counter", "Client requests that were answered with an error.");
    for it in totals {
        let labels = labels_of(it);
        for (reason, count) in it.errors {
            text.sample("request_errors_total", format_args!("{labels},reason=\"{reason}\""), count);
        }
    }
    text.family("shard_requests_total", "counter", "Reads and writes of clients that reached this replica.");
    for load in loads {
        for (kind, count) in [("read", load.reads), ("write", load.writes)] {
            text.sample(
                "shard_requests_total",
                format_args!("shard=\"{}\",kind=\"{kind}\"", load.shard),
                count,
            );
        }
    }
    for (name, help, value) in LOAD_GAUGES {
        text.labelled(name, "gauge", help, "shard", loads.iter().map(|load| (load.shard, value(load))));
    }
    text.0
}

/// Returns the families of the CPU and of the event loops.
pub(super) fn render_cpu(cpu: &Cpu) -> String {
    let (mut text, seconds) = (Text::default(), |us| Duration::from_micros(us).as_secs_f64());
    let modes = [("user", seconds(cpu.user_us)), ("system", seconds(cpu.system_us))];
    text.labelled("cpu_seconds_total", "counter", "CPU time of the process.", "mode", modes);
    let help =
        "Time for which the CPU limit of its container or service has stopped the process, summed over CPUs.";
    text.single("cpu_throttled_seconds_total", "counter", help, seconds(cpu.throttled_us));
    let loops = cpu.loops.iter().map(|(core, it)| (core, seconds(it.cpu_us)));
    text.labelled("loop_cpu_seconds_total", "counter", "CPU time of the core's event loop.", "core", loops);
    let help = "The only CPU that the core's event loop may use; -1 if it may use several.";
    let pinned = |it: &Loop| it.pinned.and_then(|cpu| i64::try_from(cpu).ok()).unwrap_or(-1);
    let loops = cpu.loops.iter().map(|(core, it)| (core, pinned(it)));
    text.labelled("loop_pinned_cpu", "gauge", help, "core", loops);
    text.family(
        "loop_delay_seconds",
        "histogram",
        "Time by which a regular timer of the core's event loop was late.",
    );
    for (core, it) in &cpu.loops {
        histogram(&mut text, "loop_delay_seconds", &format!("core=\"{core}\""), &it.delays);
    }
    text.0
}

fn clock_skew(text: &mut Text, cores: &[CoreStatus]) {
    let help = "Absolute difference between the node's wall clock and the median of all nodes.";
    let skew = |core: &CoreStatus| Duration::from_millis(core.clock_skew_ms.unsigned_abs()).as_secs_f64();
    text.labelled("clock_skew_seconds", "gauge", help, "core", cores.iter().map(|it| (it.core, skew(it))));
}

fn stages(text: &mut Text, cores: &[CoreStatus]) {
    text.family("stage_seconds", "histogram", "Duration of the stages of writes.");
    for core in cores {
        let Stages { replicate, queue, apply, wal } = &*core.stages;
        for (stage, durations) in [("replicate", replicate), ("queue", queue), ("apply", apply), ("wal", wal)]
        {
            histogram(text, "stage_seconds", &format!("core=\"{}\",stage=\"{stage}\"", core.core), durations);
        }
    }
}

fn http_requests(text: &mut Text, requests: &Requests) {
    let routes: Vec<_> = requests.read().collect();
    text.family("http_requests_total", "counter", "HTTP requests answered, by route and status class.");
    for (route, by_kind, _) in &routes {
        for (count, kind) in
            by_kind.iter().zip(["1xx", "2xx", "3xx", "4xx", "5xx"]).filter(|(count, _)| **count > 0)
        {
            text.sample("http_requests_total", format_args!("route=\"{route}\",status=\"{kind}\""), count);
        }
    }
    text.family("http_request_seconds", "histogram", "Duration of HTTP requests, by route.");
    for (route, _, durations) in &routes {
        histogram(text, "http_request_seconds", &format!("route=\"{route}\""), durations);
    }
}

fn histogram(text: &mut Text, name: &str, labels: &str, durations: &Durations) {
    let mut below = 0;
    for (bucket, count) in durations.buckets.iter().enumerate() {
        below += count;
        let bound = Durations::bound_us(bucket).map(|bound| Duration::from_micros(bound).as_secs_f64());
        let bound = bound.map_or("+Inf".to_owned(), |bound| bound.to_string());
        text.sample(&format!("{name}_bucket"), format_args!("{labels},le=\"{bound}\""), below);
    }
    let sum = Duration::from_micros(durations.sum_us).as_secs_f64();
    text.sample(&format!("{name}_sum"), labels, sum);
    text.sample(&format!("{name}_count"), labels, durations.count);
}

#[derive(Default)]
struct Text(String);

impl Text {
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        writeln!(self.0, "# HELP ringkv_{name} {help}\n# TYPE ringkv_{name} {kind}")
            .expect("writing to a string");
    }

    /// Writes a family with one sample, which has no labels.
    fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, "", value);
    }

    /// Writes a family with one sample for each value of its only label.
    fn labelled(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        label: &str,
        samples: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) {
        self.family(name, kind, help);
        for (of, value) in samples {
            self.sample(name, format_args!("{label}=\"{of}\""), value);
        }
    }

    fn sample(&mut self, name: &str, labels: impl Display, value: impl Display) {
        let labels = labels.to_string();
        let written = match labels.is_empty() {
            true => writeln!(self.0, "ringkv_{name} {value}"),
            false => writeln!(self.0, "ringkv_{name}{{{labels}}} {value}"),
        };
        written.expect("writing to a string");
    }
}

#[cfg(test)]
mod tests;
