//! The configuration file. It is TOML; the shipped `ringkv.toml` documents every key.
//!
//! Unknown keys and invalid or contradicting values are rejected with an error that names the key and says
//! what to write instead. The name of a size or a time has its unit, but a text such as `"1GiB"` may give another.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use net::credentials::{existing_path, line_at, read_secret, read_text};
use serde::Deserialize;
use thiserror::Error;
use toml::de::{DeTable, DeValue};

use crate::width::usize_of;

mod address;
mod changes;
mod cluster;
mod data_dir;
pub mod own_dir;
mod sections;
mod security;
mod storage;
mod units;
mod variables;

pub use address::Address;
pub use changes::{Changes, Origin};
pub use cluster::{Cluster, ClusterNode};
pub use sections::{
    Limits, Listen, Log, LogFormat, Node, Password, RaftSection, Resp, Snapshot, WalIo, WalSection,
};
pub use security::{Protection, Security};
pub use storage::{EngineKind, Storage};

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;

/// The highest node id: the Raft id of a replica has 20 bits for it.
pub const NODE_ID_MAX: u64 = (1 << 20) - 1;

/// Number of cores that one thread for flushes, and one for the collector, serve.
const CORES_PER_STORE_THREAD: u32 = 2;

const LEASE_REMARK: &str = "raft.lease has no effect and can be removed: a majority confirms reads. Leases need \
                            raft.lease_reads = true, and are safe only on machines that are never paused";

/// The whole configuration of one node.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Identity, data directory and cores of this node.
    pub node: Node,
    /// Addresses this node binds.
    pub listen: Listen,
    /// The cluster of this node.
    pub cluster: Cluster,
    /// Access to the ports.
    #[serde(default)]
    pub security: Security,
    /// The Redis protocol.
    #[serde(default)]
    pub resp: Resp,
    /// Raft timing and flow control.
    #[serde(default)]
    pub raft: RaftSection,
    /// The write-ahead log of each core.
    #[serde(default)]
    pub wal: WalSection,
    /// The storage engine of the state machine.
    #[serde(default)]
    pub storage: Storage,
    /// Snapshots of the state machine, and their transfer.
    #[serde(default)]
    pub snapshot: Snapshot,
    /// Limits on sizes and queues.
    #[serde(default)]
    pub limits: Limits,
    /// Logging.
    #[serde(default)]
    pub log: Log,
    /// The file of the configuration.
    #[serde(skip)]
    pub origin: Origin,
}

/// Error of a configuration.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path}: {source}; give an existing file with --config")]
    Unreadable {
        /// The given file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The file is not valid TOML, or has an unknown key or a value of the wrong type.
    #[error("{path}: {message}")]
    Syntax {
        /// The given file.
        path: PathBuf,
        /// Line, column and reason, as reported by the TOML parser.
        message: String,
    },
    /// A value is out of range or contradicts another one.
    #[error("configuration key `{key}`: {why}")]
    Invalid {
        /// The key with its section.
        key: &'static str,
        /// The reason, and what to write instead.
        why: String,
    },
}

impl Config {
    /// Reads and validates a configuration file, and the certificates and secrets that it names. Finds the data directory.
    pub fn load(path: &Path) -> Result<Config, ConfigError> {
        let path = &existing_path(Path::new(""), path).unwrap_or_else(|_| path.to_owned());
        let text = read_text(path).map_err(|source| match source.kind() {
            std::io::ErrorKind::InvalidData => {
                ConfigError::Syntax { path: path.clone(), message: source.to_string() }
            }
            _ => ConfigError::Unreadable { path: path.clone(), source },
        })?;
        Config::of_file(&text, path).map_err(|error| with_line(error, &text, path))
    }

    fn of_file(text: &str, path: &Path) -> Result<Config, ConfigError> {
        let mut config = Config::parse(text, path)?;
        // A process may run in a directory that was deleted.
        let working = std::env::current_dir().unwrap_or_else(|_| "/".into());
        let file = working.join(path);
        // A pipe or an open descriptor has no directory of its own.
        let is_stream =
            !file.is_file() || ["/dev/fd", "/dev/stdin", "/proc"].iter().any(|dir| file.starts_with(dir));
        let base = file.parent().filter(|_| !is_stream).unwrap_or(&working);
        config.node.data_dir = own_dir::data_dir(text, &file, &config.node.data_dir)
            .and_then(|typed| data_dir::find(&typed, base, &working))
            .or_else(|why| invalid("node.data_dir", why))?;
        let has_data = data_dir::has_data(&config.node.data_dir);
        let variables = variables::check(&config, has_data, |name| std::env::var_os(name).is_some())?;
        let lease = (config.raft.lease && !config.raft.lease_reads).then(|| LEASE_REMARK.to_owned());
        config.origin.remarks.extend(variables.into_iter().chain(lease));
        Ok(config)
    }

    /// Returns what the operator should change in the file, although the node can run with it.
    pub fn remarks(&self) -> &[String] {
        &self.origin.remarks
    }

    /// Like [`Config::load`], for the text of the file `path`. The data directory stays as it is written.
    pub fn parse(text: &str, path: &Path) -> Result<Config, ConfigError> {
        let syntax = |error: toml::de::Error| ConfigError::Syntax {
            path: path.to_owned(),
            message: error.to_string(),
        };
        let mut config: Config = toml::from_str(text).map_err(syntax)?;
        // TOML keeps the line ends in a string of several lines.
        if let Some(password) = config.resp.password.reveal().filter(|it| it.contains("\r\n")) {
            let with_lf: Config = toml::from_str(&text.replace("\r\n", "\n")).map_err(syntax)?;
            if with_lf.resp.password.reveal() != Some(password) {
                let why = "it has several lines with CRLF, so the same file with LF would have another password; \
                           write it as one line in double quotes, with \\r\\n for each line end";
                return invalid("resp.password", why);
            }
        }
        config.origin.path = path.to_owned();
        config.origin.table = text.parse().map_err(syntax)?;
        if config.origin.table.get("limits").is_none_or(|it| it.get("value_bytes_max").is_none()) {
            config.fit_value_limit();
        }
        // All nodes must have the same order, because it determines the preferred leaders.
        config.cluster.nodes.sort_by_key(|node| node.id);
        config.cluster.nodes.iter_mut().for_each(ClusterNode::trim);
        let Security { ca_file, certificate_file, key_file, secret_file, .. } = &mut config.security;
        let files = [ca_file, certificate_file, key_file, secret_file, &mut config.resp.password_file];
        for file in files.into_iter().flatten() {
            if let Some(moved) = own_dir::follow(text, path, file).filter(|moved| moved.exists()) {
                *file = moved;
            }
        }
        let dir = path.parent().unwrap_or(path);
        config.read_password(dir)?;
        config.validate()?;
        config.set_cores(config.cores());
        let node = config.this_node().clone();
        config.security.load(dir, &node)?;
        Ok(config)
    }

    fn read_password(&mut self, dir: &Path) -> Result<(), ConfigError> {
        const KEY: &str = "resp.password_file";
        let Some(file) = &self.resp.password_file else { return Ok(()) };
        if self.resp.password.reveal().is_some() {
            return invalid(KEY, "resp.password is set too; remove one of them");
        }
        let file = existing_path(dir, file).or_else(|why| invalid(KEY, why))?;
        self.resp.password = Password(read_secret(&file).or_else(|error| invalid(KEY, error.to_string()))?);
        Ok(())
    }

    /// The entry of this node in `cluster.nodes`. Exists after validation.
    pub fn this_node(&self) -> &ClusterNode {
        self.cluster.node(self.node.id).expect("validated: node.id is listed in cluster.nodes")
    }

    /// Returns how many nodes of `cluster.nodes` are on the host of this node, including itself.
    pub fn nodes_on_host(&self) -> u32 {
        let all = self.cluster.nodes.iter().map(|node| &node.binary);
        self.this_node().binary.parse().map_or(1, |own: Address| own.count_on_host(all))
    }

    /// True if a port authenticates its clients, so that it may be exposed to other machines.
    pub fn authenticates(&self, is_redis: bool) -> bool {
        self.security.credentials.tls.is_some() || (is_redis && self.resp.password.reveal().is_some())
    }

    /// Number of executor threads of this node.
    pub fn cores(&self) -> u32 {
        if self.node.cpus.is_empty() {
            self.node.cores
        } else {
            u32::try_from(self.node.cpus.len()).expect("validated: few cpus")
        }
    }

    /// True if the machine decides the number of cores at each start: see [`crate::host::cores::follow`].
    pub fn has_auto_cores(&self) -> bool {
        let written = self.origin.table.get("node").and_then(|node| node.get("cores"));
        self.node.cpus.is_empty() && written.is_some_and(toml::Value::is_str)
    }

    /// True if the entry of this node in the file has its number of cores. Other nodes with the same list then know it.
    pub fn lists_own_cores(&self) -> bool {
        let number = |table: &toml::Value, key| table.get(key).and_then(toml::Value::as_integer);
        let nodes = self.origin.table.get("cluster").and_then(|it| it.get("nodes")?.as_array());
        let own = nodes.into_iter().flatten().find(|it| number(it, "id") == self.node.id.try_into().ok());
        own.and_then(|own| number(own, "cores")).unwrap_or(1) == i64::from(self.cores())
    }

    /// Sets the number of cores. If `node.cpus` has another number, the cores are not pinned to these.
    pub fn set_cores(&mut self, cores: u32) {
        if cores != self.cores() {
            self.node.cpus.clear();
        }
        self.node.cores = cores;
        self.cluster
            .nodes
            .iter_mut()
            .filter(|node| node.id == self.node.id)
            .for_each(|own| own.cores = cores);
    }

    /// Returns a copy with this number of cores.
    #[must_use]
    pub fn with_cores(&self, cores: u32) -> Config {
        let mut config = self.clone();
        config.set_cores(cores);
        config
    }

    /// Number of replicas that the node flushes at the same time. The number of the collector's passes grows with it.
    pub fn store_threads(&self) -> usize {
        usize_of(self.cores().div_ceil(CORES_PER_STORE_THREAD))
    }

    /// Lowers the limit on values until the other sizes have room for it. It keeps at least 8 MiB, for which files of earlier
    /// releases have room.
    pub fn fit_value_limit(&mut self) {
        let is_valid =
            |it: &Config| it.limits.validate().is_ok() && it.wal.segment_bytes >= it.segment_bytes_min();
        while self.limits.value_bytes_max > 8 << 20 && !is_valid(self) {
            self.limits.value_bytes_max -= 1 << 20;
        }
    }

    fn segment_bytes_min(&self) -> u64 {
        self.command_bytes_max() + (64 << 10)
    }

    /// Returns the size of the largest possible log entry: a compare-and-swap with a key and two values of
    /// the maximum size, and its headers.
    pub(crate) fn command_bytes_max(&self) -> u64 {
        2 * self.limits.value_bytes_max + self.limits.key_bytes_max + (64 << 10)
    }

    fn validate(&self) -> Result<(), ConfigError> {
        self.node.validate()?;
        self.cluster.validate()?;
        self.security.validate()?;
        if self.security.ca_file.is_some() && self.resp.password.reveal().is_some() {
            return invalid(
                "resp.password",
                "cannot be used with certificates; remove it, and create users with `ringkv user add`",
            );
        }
        self.raft.validate()?;
        self.wal.validate()?;
        self.storage.validate()?;
        self.limits.validate()?;
        self.listen.validate()?;
        self.resp.validate()?;
        self.snapshot.validate()?;
        let Some(this) = self.cluster.node(self.node.id) else {
            return invalid(
                "node.id",
                format!("node {} is not in [[cluster.nodes]]; add it there or correct the id", self.node.id),
            );
        };
        if self.listen.resp_cluster.is_some() && this.resp_cluster.is_none() {
            return invalid(
                "cluster.nodes.resp_cluster",
                "listen.resp_cluster is set, but this node's entry in [[cluster.nodes]] has no such address, so Redis \
                 Cluster clients would not find the node; write the address under which they reach it",
            );
        }
        let needed = self.segment_bytes_min();
        if self.wal.segment_bytes < needed {
            return invalid(
                "wal.segment_bytes",
                format!(
                    "{} is too small for the largest write that limits.value_bytes_max and limits.key_bytes_max allow; \
                     give at least {needed}",
                    self.wal.segment_bytes
                ),
            );
        }
        Ok(())
    }
}

/// Adds the line of an invalid key to its error, if the file has that key.
fn with_line(mut error: ConfigError, text: &str, path: &Path) -> ConfigError {
    if let ConfigError::Invalid { key, why } = &mut error
        && let Ok(table) = DeTable::parse(text)
        && let Some((section, name)) = key.split_once('.')
        && let Some(value) =
            DeValue::Table(table.into_inner()).get(section).and_then(|it| it.get_ref().get(name))
    {
        *why += &format!(" ({}, line {})", path.display(), line_at(text.as_bytes(), value.span().start));
    }
    error
}

pub fn invalid<T>(key: &'static str, why: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError::Invalid { key, why: why.into() })
}

fn require(holds: bool, key: &'static str, why: impl Into<String>) -> Result<(), ConfigError> {
    if holds { Ok(()) } else { invalid(key, why) }
}

fn within<T: PartialOrd + Display>(
    key: &'static str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), ConfigError> {
    require(range.contains(&value), key, format!("give {} to {}", range.start(), range.end()))
}

#[cfg(test)]
mod tests;
