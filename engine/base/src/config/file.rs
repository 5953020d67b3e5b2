//! The layout of the configuration file, where a section also has its [`AddedKeys`].
//!
//! The structs have the names of the public ones, because the parser's errors show them. They list every key:
//! with `#[serde(flatten)]`, an error would lose its line and the list of valid keys.

use std::path::PathBuf;

use net::Credentials;
use serde::Deserialize;

use super::{
    AddedKeys, Address, Cluster, EngineKind, Log, Origin, Password, RaftSection, Snapshot, WalSection, units,
};

/// Declares a section with the fields of its public struct, and some of [`AddedKeys`]. The defaults are theirs.
/// A removed key is only checked.
macro_rules! section {
    (
        $name:ident { $($(#[$how:meta])* $key:ident: $type:ty,)* }
        added { $($(#[$added_how:meta])* $added:ident: $added_type:ty,)* }
        $(removed { $(#[$removed_how:meta] $removed:ident,)* })?
    ) => {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields, default)]
        struct $name {
            $($(#[$how])* $key: $type,)*
            $($(#[$added_how])* $added: $added_type,)*
            $($(#[$removed_how] $removed: (),)*)?
        }

        impl Default for $name {
            fn default() -> Self {
                let (public, added) = (super::$name::default(), AddedKeys::default());
                Self { $($key: public.$key,)* $($added: added.$added,)* $($($removed: (),)*)? }
            }
        }

        impl $name {
            /// Moves the added keys into `added`, and returns the others.
            fn split(self, added: &mut AddedKeys) -> super::$name {
                $(added.$added = self.$added;)*
                $($(let () = self.$removed;)*)?
                super::$name { $($key: self.$key,)* }
            }
        }
    };
}

section! {
    Storage {
        engine: EngineKind,
        #[serde(deserialize_with = "units::bytes")]
        cache_bytes: u64,
        #[serde(deserialize_with = "units::bytes")]
        write_buffer_bytes: u64,
        #[serde(deserialize_with = "units::bytes")]
        free_bytes_min: u64,
        background_threads: u32,
        reader_threads: u32,
        #[serde(deserialize_with = "units::s")]
        compare_interval_s: u64,
    }
    added {
        #[serde(deserialize_with = "units::bytes")]
        replay_bytes: u64,
        space_percent: u64,
        history_percent: u64,
        #[serde(deserialize_with = "units::s")]
        scrub_interval_s: u64,
        compression: bool,
    }
}

section! {
    Limits {
        #[serde(deserialize_with = "units::bytes")]
        key_bytes_max: u64,
        #[serde(deserialize_with = "units::bytes")]
        value_bytes_max: u64,
        #[serde(deserialize_with = "units::bytes")]
        inflight_bytes_max: u64,
        #[serde(deserialize_with = "units::bytes")]
        connection_bytes_max: u64,
        #[serde(deserialize_with = "units::bytes")]
        peer_bytes_max: u64,
        connections_max: usize,
        #[serde(deserialize_with = "units::ms")]
        request_timeout_ms: u64,
    }
    added {
        #[serde(deserialize_with = "units::bytes")]
        client_bytes_max: u64,
    }
}

section! {
    Security {
        open: bool,
        http_hosts: Vec<String>,
        ca_file: Option<PathBuf>,
        certificate_file: Option<PathBuf>,
        key_file: Option<PathBuf>,
        secret_file: Option<PathBuf>,
        #[serde(skip)]
        credentials: Credentials,
    }
    added {
        node_names: Vec<String>,
    }
}

section! {
    Resp {
        password: Password,
        debug_commands: bool,
    }
    added {
        password_file: Option<PathBuf>,
        sentinel_name: String,
    }
    removed {
        #[serde(deserialize_with = "without_splitting")]
        split_transactions,
    }
}

/// Accepts the `false` that the shipped files of earlier releases have.
fn without_splitting<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
    const WHY: &str =
        "resp.split_transactions no longer exists, because every transaction is atomic; remove this key";
    if bool::deserialize(deserializer)? { Err(serde::de::Error::custom(WHY)) } else { Ok(()) }
}

/// This section has required keys, and so no defaults of its own.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Node {
    id: u64,
    data_dir: PathBuf,
    #[serde(default = "super::sections::one")]
    cores: u32,
    #[serde(default)]
    cpus: Vec<usize>,
    #[serde(default, deserialize_with = "units::us")]
    spin_us: u64,
    #[serde(default, deserialize_with = "units::ms")]
    drain_ms: u64,
    #[serde(default)]
    pin: bool,
}

impl Node {
    fn split(self, added: &mut AddedKeys) -> super::Node {
        let Node { id, data_dir, cores, cpus, spin_us, drain_ms, pin } = self;
        added.pin = pin;
        super::Node { id, data_dir, cores, cpus, spin_us, drain_ms }
    }
}

/// This section has required keys, and so no defaults.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Listen {
    binary: Address,
    peer: Address,
    resp: Option<Address>,
    resp_cluster: Option<Address>,
    http: Option<Address>,
    resp_one_shard: Option<Address>,
}

impl Listen {
    fn split(self, added: &mut AddedKeys) -> super::Listen {
        let Listen { binary, peer, resp, resp_cluster, http, resp_one_shard } = self;
        added.resp_one_shard = resp_one_shard;
        super::Listen { binary, peer, resp, resp_cluster, http }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Config {
    node: Node,
    listen: Listen,
    cluster: Cluster,
    #[serde(default)]
    security: Security,
    #[serde(default)]
    resp: Resp,
    #[serde(default)]
    raft: RaftSection,
    #[serde(default)]
    wal: WalSection,
    #[serde(default)]
    storage: Storage,
    #[serde(default)]
    snapshot: Snapshot,
    #[serde(default)]
    limits: Limits,
    #[serde(default)]
    log: Log,
}

impl From<Config> for super::Config {
    fn from(file: Config) -> Self {
        let Config { node, listen, cluster, security, resp, raft, wal, storage, snapshot, limits, log } =
            file;
        let mut origin = Origin::default();
        let (node, listen) = (node.split(&mut origin.added), listen.split(&mut origin.added));
        let (storage, limits) = (storage.split(&mut origin.added), limits.split(&mut origin.added));
        let (security, resp) = (security.split(&mut origin.added), resp.split(&mut origin.added));
        Self { node, listen, cluster, security, resp, raft, wal, storage, snapshot, limits, log, origin }
    }
}
