//! Keys that were added after the struct of their section was released.
//!
//! A new field in such a struct would break programs that name all its fields. So these keys are in their sections
//! only in the file; a program finds them in [`AddedKeys`].

use std::path::PathBuf;

use super::{Address, Config, ConfigError, Limits, Listen, MIB, invalid, require, within};

/// The keys that are not fields of their section's struct. See [`Config::added`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AddedKeys {
    /// `storage.replay_bytes`: limit on the large values of a core that are not flushed. A core keeps about twice
    /// as much log, and a restart reads that.
    pub replay_bytes: u64,
    /// `storage.space_percent`: limit on the size of the value files, in percent of the live large values.
    pub space_percent: u64,
    /// `storage.history_percent`: the share of the free disk space above the reserve that entries for absent replicas may take.
    pub history_percent: u64,
    /// `storage.scrub_interval_s`: time within which the node verifies all its stored data; 0 for never.
    pub scrub_interval_s: u64,
    /// `storage.compression`: true if leaders compress values. Every node reads compressed values, whatever its
    /// setting.
    pub compression: bool,
    /// `limits.client_bytes_max`: maximum bytes of unread replies and unfinished requests, over all client
    /// connections of the node. Beyond this limit, the connections that hold most are closed.
    pub client_bytes_max: u64,
    /// `listen.resp_one_shard`: address for Redis clients of the databases that are in one shard each; disabled if
    /// absent.
    pub resp_one_shard: Option<Address>,
    /// `resp.sentinel_name`: the name of the master for the clients of Redis Sentinel.
    pub sentinel_name: String,
    /// `node.pin`: true if the node pins its executors where it has its CPUs to itself.
    pub pin: bool,
    /// `security.node_names`: entries `ID=NAME`. A certificate with that alternative name belongs to the node.
    pub(super) node_names: Vec<String>,
    /// `resp.password_file`: a file with the password, which is read into `resp.password`.
    pub(super) password_file: Option<PathBuf>,
}

impl Default for AddedKeys {
    fn default() -> Self {
        Self {
            replay_bytes: 128 * MIB,
            space_percent: 200,
            history_percent: 50,
            scrub_interval_s: 7 * 86_400,
            compression: true,
            client_bytes_max: 512 * MIB,
            resp_one_shard: None,
            sentinel_name: "mymaster".to_owned(),
            pin: false,
            node_names: Vec::new(),
            password_file: None,
        }
    }
}

impl AddedKeys {
    /// `limits` must be valid.
    pub(super) fn validate(&self, listen: &Listen, limits: &Limits) -> Result<(), ConfigError> {
        // Clients must be able to tell this port from the plain one by its number: the two have different keys.
        let is_ambiguous =
            |own: &Address| own.port() == 0 || listen.resp.as_ref().is_some_and(|it| it.port() == own.port());
        if self.resp_one_shard.as_ref().is_some_and(is_ambiguous) {
            return invalid("listen.resp_one_shard", "give a port other than 0 and that of listen.resp");
        }
        let is_word =
            !self.sentinel_name.is_empty() && self.sentinel_name.bytes().all(|it| it.is_ascii_graphic());
        require(is_word, "resp.sentinel_name", "give a name of ASCII characters without spaces")?;
        require(self.replay_bytes >= MIB, "storage.replay_bytes", "must be at least 1 MiB")?;
        within("storage.space_percent", self.space_percent, 110..=1000)?;
        within("storage.history_percent", self.history_percent, 0..=90)?;
        require(
            self.client_bytes_max >= (4 * limits.value_bytes_max).max(16 * MIB),
            "limits.client_bytes_max",
            "must be at least 16 MiB, and four times limits.value_bytes_max",
        )
    }
}

impl Config {
    /// Returns the keys that are not fields of their section's struct.
    pub fn added(&self) -> &AddedKeys {
        &self.origin.added
    }

    /// Like [`Config::added`], for changing them.
    pub fn added_mut(&mut self) -> &mut AddedKeys {
        &mut self.origin.added
    }
}
