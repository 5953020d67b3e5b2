//! A program written against the configuration of release 7c12e20. Its patterns name every field and variant, so a new
//! one keeps it from compiling.

use std::path::Path;

use engine::config::{
    Changes, Cluster, ClusterNode, Config, ConfigError, EngineKind, Limits, Listen, Log, LogFormat, Node,
    Protection, RaftSection, Resp, Security, Snapshot, Storage, WalIo, WalSection,
};
use engine::host::descriptors::Share;

const TEXT: &str = r#"
[node]
id = 1
data_dir = "data"
[listen]
binary = "127.0.0.1:7051"
peer = "127.0.0.1:7061"
[cluster]
id = "local"
[[cluster.nodes]]
id = 1
binary = "127.0.0.1:7051"
peer = "127.0.0.1:7061"
[storage]
engine = "memory"
[limits]
connections_max = 100
"#;

fn read_identity(node: &Node, listen: &Listen, cluster: &Cluster) {
    let Node { id: own, data_dir: _, cores: _, cpus: _, spin_us: _, drain_ms: _ } = node;
    let Listen { binary: bound, peer: _, resp: _, resp_cluster: _, http: _ } = listen;
    let Cluster { id: _, shards: _, replicas: _, replace_after_s: _, moves_max: _, level_max: _, nodes } =
        cluster;
    let ClusterNode { id, binary, peer: _, resp: _, resp_cluster: _, http: _, cores: _, zone: _, weight: _ } =
        &nodes[0];
    assert_eq!((id, binary), (own, &bound.to_string()));
}

fn read_access(security: &Security, resp: &Resp) {
    let Security {
        open: _,
        http_hosts: _,
        ca_file,
        certificate_file: _,
        key_file: _,
        secret_file: _,
        credentials: _,
    } = security;
    let Resp { password, debug_commands: _ } = resp;
    assert!(ca_file.is_none() && password.reveal().is_none());
    match Protection::default() {
        Protection::None => {}
        Protection::Secret | Protection::Tls { open: _ } => panic!("the default needs credentials"),
    }
}

fn read_tuning(raft: &RaftSection, wal: &WalSection, snapshot: &Snapshot, log: &Log) {
    let RaftSection {
        tick_ms: _,
        election_timeout_ms: _,
        heartbeat_ms: _,
        lease_reads: _,
        lease: _,
        clock_drift_ppm: _,
        append_bytes_max: _,
        inflight_messages_max: _,
        inflight_bytes_max: _,
        log_bytes_max: _,
        hibernate: _,
        slow_write_ms: _,
        clock_skew_max_ms: _,
    } = raft;
    let WalSection {
        io: WalIo::Direct | WalIo::Buffered,
        segment_bytes: _,
        batch_bytes_max: _,
        inflight_max: _,
        pool_min: _,
        pool_max: _,
        cache_bytes: _,
        retain_bytes: _,
    } = wal;
    let Snapshot {
        interval_s: _,
        threshold_bytes: _,
        keep: _,
        send_bytes_per_s: _,
        receive_bytes_per_s: _,
        concurrent_max: _,
    } = snapshot;
    let Log { level: _, format: LogFormat::Text | LogFormat::Json } = log;
}

fn read_sizes(storage: &Storage, limits: &Limits, share: Share) {
    let Storage {
        engine: engine @ (EngineKind::Rocksdb | EngineKind::Memory),
        cache_bytes: _,
        write_buffer_bytes: _,
        free_bytes_min: _,
        background_threads: _,
        reader_threads: _,
        compare_interval_s: _,
    } = storage;
    let Limits {
        key_bytes_max: _,
        value_bytes_max: _,
        inflight_bytes_max: _,
        connection_bytes_max: _,
        peer_bytes_max: _,
        connections_max,
        request_timeout_ms: _,
    } = limits;
    let Share {
        limit: _,
        engine: _,
        connections,
        connections_wanted: _,
        connections_affordable: _,
        refused: _,
        tables: _,
        is_short: _,
    } = share;
    assert_eq!((*engine, *connections_max, connections), (EngineKind::Memory, 100, 100));
}

fn key_of(error: ConfigError) -> Option<&'static str> {
    match error {
        ConfigError::Unreadable { path: _, source: _ } | ConfigError::Syntax { path: _, message: _ } => None,
        ConfigError::Invalid { key, why: _ } => Some(key),
    }
}

pub fn main() -> Result<(), ConfigError> {
    let path = Path::new("ringkv.toml");
    let with_connections = |count| Config::parse(&TEXT.replace("= 100", &format!("= {count}")), path);
    let config = with_connections(100)?;
    let Config { node, listen, cluster, security, resp, raft, wal, storage, snapshot, limits, log, origin } =
        &config;
    read_identity(node, listen, cluster);
    read_access(security, resp);
    read_tuning(raft, wal, snapshot, log);
    read_sizes(storage, limits, Share::of_config(&config, 1 << 20));
    assert_eq!(origin.path, path);
    let Changes { live, restart } = config.changes(&with_connections(200)?);
    assert!(live == ["limits.connections_max"] && restart.is_empty());
    assert_eq!(with_connections(0).err().and_then(key_of), Some("limits.connections_max"));
    Ok(())
}
