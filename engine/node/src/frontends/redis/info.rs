//! `INFO`: statistics of the node, in the sections and with the names that tools for Redis expect.

use std::fmt::Write;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use net::credentials::random_bytes;
use net::map::ShardInfo;
use net::resp::Value;

use super::Port;
use super::action::Task;
use super::registry::Registry;
use super::server_commands::{REDIS_VERSION, text};
use super::session::Node;
use super::vitals::Vitals;
use crate::machine::Census;

/// Tools notice a restart by a change of this.
static RUN_ID: LazyLock<String> = LazyLock::new(|| hex::encode(random_bytes::<20>()));

/// Statistics of the node.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The node id.
    pub node: u64,
    /// True for clients on the Redis Cluster port.
    pub on_cluster_port: bool,
    /// The address on which the node listens for such clients.
    pub bind: String,
    /// The port of these clients.
    pub port: u16,
    /// The data directory.
    pub dir: String,
    /// Seconds since the start of the process.
    pub uptime_s: u64,
    /// The wall clock, in microseconds since the Unix epoch.
    pub wall_us: u64,
    /// Number of cores.
    pub cores: u32,
    /// Limit on the client connections of all protocols.
    pub connections_max: usize,
    /// Resident memory, as reported by the kernel.
    pub resident_bytes: u64,
    /// Number of shards that this node leads.
    pub led: usize,
    /// CPU time in user mode and in the kernel, in microseconds.
    pub cpu_us: (u64, u64),
}

/// Returns the statistics for a client of this port.
pub(super) fn facts(port: Port, node: &dyn Node) -> Facts {
    let facts = node.facts(port == Port::Cluster);
    match node.registry().settings.one_shard().filter(|_| port == Port::OneShard) {
        Some(address) => Facts { bind: address.host().to_owned(), port: address.port(), ..facts },
        None => facts,
    }
}

/// Returns `INFO` without its last section.
pub(super) fn info(args: &[Bytes], port: Port, node: &dyn Node) -> Value {
    text(render(&args[1..], port, node))
}

/// Returns the task for an `INFO` that includes the section about keys, because the shards must count them.
pub(super) fn keyspace_task(args: &[Bytes], port: Port, node: &dyn Node) -> Option<Task> {
    let sections = &args[1..];
    let wanted = sections.iter().any(|section| section.eq_ignore_ascii_case(b"keyspace"));
    (wanted || is_whole(sections)).then(|| {
        let mut text = render(sections, port, node);
        if !text.is_empty() {
            text.push_str("\r\n");
        }
        Task::Keyspace { text }
    })
}

/// Appends the section about keys, given the census of each database.
pub(super) fn keyspace(mut text: String, counts: &[Census]) -> Value {
    text.push_str("# Keyspace\r\n");
    for (namespace, census) in counts.iter().enumerate().filter(|(_, census)| census.keys > 0) {
        let (keys, expires, ttl_ms) = (census.keys, census.expires, census.average_ttl_ms());
        write!(text, "db{namespace}:keys={keys},expires={expires},avg_ttl={ttl_ms}\r\n").expect("a string");
    }
    super::server_commands::text(text)
}

fn is_whole(sections: &[Bytes]) -> bool {
    let whole = [&b"all"[..], b"default", b"everything"];
    sections.is_empty() || sections.iter().any(|it| whole.iter().any(|name| it.eq_ignore_ascii_case(name)))
}

fn render(sections: &[Bytes], port: Port, node: &dyn Node) -> String {
    let (facts, registry) = (&facts(port, node), node.registry());
    let vitals = &registry.vitals;
    let all: [(&str, &dyn Fn() -> String); 11] = [
        ("Server", &|| server(facts) + &key_spaces(port, registry)),
        ("Clients", &|| clients(facts, registry)),
        ("Memory", &|| memory(facts, vitals, node.cached_scripts())),
        ("Persistence", &|| persistence(facts)),
        ("Stats", &|| stats(registry, node.evicted_clients())),
        ("Replication", &|| replication(facts, vitals, replicas(node))),
        ("CPU", &|| cpu(facts)),
        ("Modules", &String::new),
        ("Commandstats", &|| registry.command_stats.lines()),
        ("Errorstats", &|| errors(registry)),
        ("Cluster", &|| format!("cluster_enabled:{}\r\n", u8::from(facts.on_cluster_port))),
    ];
    let is_named = |name: &str| sections.iter().any(|wanted| wanted.eq_ignore_ascii_case(name.as_bytes()));
    let (whole, with_commands) = (is_whole(sections), is_named("all") || is_named("everything"));
    let mut text = String::new();
    for (name, section) in all {
        if is_named(name) || (whole && (with_commands || name != "Commandstats")) {
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            write!(text, "# {name}\r\n{}", section()).expect("a string");
        }
    }
    text
}

fn server(facts: &Facts) -> String {
    let uptime = facts.uptime_s;
    let mode = if facts.on_cluster_port { "cluster" } else { "standalone" };
    format!(
        "redis_version:{REDIS_VERSION}\r\nredis_mode:{mode}\r\nserver_name:ringkv\r\nserver_mode:{mode}\r\n\
         redis_git_sha1:00000000\r\nredis_git_dirty:0\r\nringkv_version:{}\r\nringkv_node:{}\r\nos:Linux\r\n\
         arch_bits:64\r\nmultiplexing_api:{}\r\nprocess_id:{}\r\nrun_id:{}\r\n\
         tcp_port:{}\r\nserver_time_usec:{}\r\n\
         uptime_in_seconds:{uptime}\r\nuptime_in_days:{}\r\nio_threads_active:{}\r\n",
        env!("CARGO_PKG_VERSION"),
        facts.node,
        crate::host::uring::interface(),
        std::process::id(),
        *RUN_ID,
        facts.port,
        facts.wall_us,
        uptime / 86400,
        facts.cores,
    )
}

/// Says which keys this port has, and where the one-shard databases are.
fn key_spaces(port: Port, registry: &Registry) -> String {
    let own = if port == Port::OneShard { "one-shard" } else { "sharded" };
    let one_shard = registry.settings.one_shard().map_or(0, |address| address.port());
    format!("ringkv_databases:{own}\r\nringkv_one_shard_port:{one_shard}\r\n")
}

fn clients(facts: &Facts, registry: &Registry) -> String {
    let blocked = registry.blocked.load(Ordering::Relaxed);
    let (input, output) = registry.longest_buffers();
    let (subscribers, _) = registry.messages().local_counts();
    format!(
        "connected_clients:{}\r\nmaxclients:{}\r\nblocked_clients:{}\r\npubsub_clients:{}\r\n\
         tracking_clients:{}\r\nclient_recent_max_input_buffer:{input}\r\nclient_recent_max_output_buffer:{output}\r\n",
        registry.count(),
        facts.connections_max,
        blocked,
        subscribers,
        registry.tracking.counts()[0]
    )
}

fn memory(facts: &Facts, vitals: &Vitals, scripts: usize) -> String {
    let used = facts.resident_bytes;
    let peak = vitals.resident_peak_bytes().max(used);
    let human = |bytes: u64| format!("{}.{:02}M", bytes >> 20, ((bytes & 0xf_ffff) * 100) >> 20);
    static SYSTEM_BYTES: LazyLock<u64> =
        LazyLock::new(|| crate::host::examine::usable_memory_bytes().unwrap_or(0));
    let system = *SYSTEM_BYTES;
    let (used_human, peak_human, system_human) = (human(used), human(peak), human(system));
    format!(
        "used_memory:{used}\r\nused_memory_human:{used_human}\r\nused_memory_rss:{used}\r\n\
         used_memory_rss_human:{used_human}\r\nused_memory_peak:{peak}\r\nused_memory_peak_human:{peak_human}\r\n\
         used_memory_lua:0\r\nnumber_of_cached_scripts:{scripts}\r\nmaxmemory:0\r\nmaxmemory_human:0B\r\n\
         total_system_memory:{system}\r\ntotal_system_memory_human:{system_human}\r\nused_memory_lua_human:0B\r\n\
         maxmemory_policy:noeviction\r\nmem_fragmentation_ratio:1.00\r\nmem_fragmentation_bytes:0\r\nlazyfree_pending_objects:0\r\nmem_allocator:jemalloc\r\n"
    )
}

fn persistence(facts: &Facts) -> String {
    format!(
        "loading:0\r\nasync_loading:0\r\nrdb_changes_since_last_save:0\r\nrdb_bgsave_in_progress:0\r\n\
     rdb_last_bgsave_status:ok\r\naof_enabled:1\r\naof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0\r\n\
     aof_last_bgrewrite_status:ok\r\naof_last_write_status:ok\r\nrdb_last_save_time:{}\r\n",
        facts.wall_us / 1_000_000
    )
}

fn stats(registry: &Registry, evicted: u64) -> String {
    let (_, [channels, patterns, shard_channels]) = registry.messages().local_counts();
    let [_, tracked, prefixes] = registry.tracking.counts();
    let [input, output] =
        registry.vitals.bytes_per_s().map(|rate| format!("{}.{:02}", rate >> 10, (rate % 1024 * 100) >> 10));
    let ((hits, misses), [bytes_in, bytes_out]) =
        (registry.command_stats.hits_and_misses(), registry.all_bytes());
    let [rejected, expired] = [&registry.rejected, &registry.expired].map(|it| it.load(Ordering::Relaxed));
    format!(
        "total_connections_received:{}\r\ntotal_commands_processed:{}\r\ninstantaneous_ops_per_sec:{}\r\n\
         total_net_input_bytes:{}\r\ntotal_net_output_bytes:{}\r\nrejected_connections:{rejected}\r\n\
         expired_keys:{expired}\r\nevicted_keys:0\r\nkeyspace_hits:{hits}\r\nkeyspace_misses:{misses}\r\npubsub_channels:{}\r\n\
         pubsub_patterns:{}\r\npubsubshard_channels:{}\r\nlatest_fork_usec:0\r\ntotal_forks:0\r\ntotal_error_replies:{}\r\n\
         instantaneous_input_kbps:{input}\r\ninstantaneous_output_kbps:{output}\r\nevicted_clients:{evicted}\r\nsync_full:0\r\n\
         sync_partial_ok:0\r\nsync_partial_err:0\r\ntracking_total_keys:{tracked}\r\ntracking_total_items:{tracked}\r\n\
         tracking_total_prefixes:{prefixes}\r\n",
        registry.received.load(Ordering::Relaxed),
        registry.all_commands(),
        registry.vitals.commands_per_s(),
        bytes_in,
        bytes_out,
        channels,
        patterns,
        shard_channels,
        registry.errors().iter().map(|(_, count)| count).sum::<u64>(),
    )
}

/// Returns the number of replicas besides the leader that every shard has on reachable nodes. Clients pass it to `WAIT`.
fn replicas(node: &dyn Node) -> usize {
    let reachable = |shard: &ShardInfo| {
        let linked = shard.replicas.iter().filter(|it| node.is_linked(it.node)).count();
        // A shard that moves has one more replica, which is far behind.
        Some(shard.plan.placed.len()).filter(|placed| (1..linked).contains(placed)).unwrap_or(linked)
    };
    let fewest = node.map().shards.iter().filter(|shard| shard.slots.is_some()).map(reachable).min();
    fewest.unwrap_or(0).saturating_sub(1)
}

fn replication(facts: &Facts, vitals: &Vitals, replicas: usize) -> String {
    // Not `slave`: proxies would send reads here, and clients would remember that the node takes no writes.
    let role = if vitals.down().is_some() { "none" } else { "master" };
    format!(
        "role:{role}\r\nconnected_slaves:{replicas}\r\nmaster_failover_state:no-failover\r\nmaster_repl_offset:0\r\n\
         master_replid:{}\r\nrepl_backlog_active:0\r\nrepl_backlog_size:0\r\nringkv_shards_led:{}\r\n",
        *RUN_ID, facts.led,
    )
}

fn cpu(facts: &Facts) -> String {
    let seconds = |us: u64| format!("{}.{:06}", us / 1_000_000, us % 1_000_000);
    let (user, system) = (seconds(facts.cpu_us.0), seconds(facts.cpu_us.1));
    format!(
        "used_cpu_sys:{system}\r\nused_cpu_user:{user}\r\nused_cpu_sys_children:0.000000\r\n\
         used_cpu_user_children:0.000000\r\n"
    )
}

fn errors(registry: &Registry) -> String {
    let line = |(word, count): &(String, u64)| format!("errorstat_{word}:count={count}\r\n");
    registry.errors().iter().map(line).collect()
}
