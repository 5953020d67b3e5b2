//! The commands of an operator who backs a cluster up, and restores it.
//!
//! Invariant: a command inherits no variable, so it has no real credentials and no proxy.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use net::ClientConfig;
use net::blocking::Client;
use serde_json::Value;
use tempfile::TempDir;

use super::cluster::Cluster;
use super::command::{RINGKV, S3_SECRET, Said};
use super::deadline::{SOON, until};
use super::files::scratch;
use super::node::Node;
use super::process::Process;
use super::s3;
use super::settings::Settings;

/// The time of a cut is at most this much after its instant.
const CUT_MS_MAX: u64 = 1500;
/// Time between two listings of a backup. Each one starts a process.
const LIST_PAUSE: Duration = Duration::from_millis(200);

/// The operator's directory, with the key file `key`, and unless the backup is in S3, its folder `store`.
pub struct Operator {
    dir: TempDir,
    /// The version of `ringkv` that the operator uses.
    pub program: PathBuf,
    url: &'static str,
    variables: Vec<(&'static str, String)>,
}

impl Operator {
    /// Writes a key file.
    pub fn of(cluster: &Cluster) -> Operator {
        let dir = scratch();
        let variables =
            vec![("RINGKV_PROFILE", "none".to_owned()), ("RINGKV_ENDPOINTS", cluster.endpoints().join(","))];
        let operator = Operator { dir, program: RINGKV.into(), url: "store", variables };
        operator.run(0, "backup key key");
        operator
    }

    /// Puts the backup into the S3 server at this address.
    pub fn use_s3(&mut self, address: SocketAddr) {
        self.url = s3::URL;
        self.variables.extend([
            ("AWS_ACCESS_KEY_ID", s3::KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", S3_SECRET.to_owned()),
            ("AWS_ENDPOINT_URL", format!("http://{address}")),
            // Even a faulty command must not ask a cloud for credentials.
            ("AWS_METADATA_ENDPOINT", format!("http://{address}")),
        ]);
    }

    /// Returns a path in the directory.
    pub fn path(&self, relative: &str) -> PathBuf {
        self.dir.path().join(relative)
    }

    /// Returns `ringkv` with the words of a line, in which `URL` stands for the backup.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(line.replace("URL", self.url).split_whitespace()).current_dir(self.dir.path());
        command.env_clear().env("HOME", self.dir.path()).envs(self.variables.clone());
        command
    }

    /// Like [`Operator::command`], for another cluster.
    pub fn command_at(&self, cluster: &Cluster, line: &str) -> Command {
        let mut command = self.command(line);
        command.env("RINGKV_ENDPOINTS", cluster.endpoints().join(","));
        command
    }

    /// Runs a line that must end with this exit code.
    #[track_caller]
    pub fn run(&self, code: i32, line: &str) -> Said {
        Said::of(self.command(line), code)
    }

    /// Starts `backup run` with more options, and waits until it has stored an instant.
    #[track_caller]
    pub fn start_backup(&self, options: &str) -> Process {
        let process = Process::start(self.command(&format!("backup run URL --key key {options}")));
        process.wait_to_say("follows the cluster");
        process
    }

    /// Returns the first and last time of each restorable interval.
    #[track_caller]
    pub fn intervals(&self) -> Vec<(u64, u64)> {
        let listed = self.run(0, "backup list URL --output json").json();
        let ms = |interval: &Value, name: &str| interval[name].as_u64().expect("a time");
        let intervals = listed["intervals"].as_array().expect("a list");
        intervals.iter().map(|it| (ms(it, "from_ms"), ms(it, "until_ms"))).collect()
    }

    /// Waits until the restorable intervals satisfy a condition.
    #[track_caller]
    pub fn wait_for_intervals(&self, what: &str, is_met: impl Fn(&[(u64, u64)]) -> bool) {
        until(what, SOON, || {
            thread::sleep(LIST_PAUSE);
            let intervals = self.intervals();
            if is_met(&intervals) { Ok(()) } else { Err(format!("{intervals:?}")) }
        });
    }

    /// Waits until the backup has all writes that were acknowledged before the call.
    #[track_caller]
    pub fn wait_for_present(&self) {
        let wanted_ms = now_ms() + CUT_MS_MAX;
        // Otherwise an idle cluster gets its next object much later. The intervals show whether this has worked.
        self.command(&format!("backup mark URL at-{wanted_ms}")).output().expect("the command runs");
        self.wait_for_intervals("the backup to reach the present", |intervals| {
            intervals.last().is_some_and(|(_, until_ms)| *until_ms > wanted_ms)
        });
    }

    /// Runs `ringkv restore` for a node. It must end with this exit code.
    #[track_caller]
    pub fn restore(&self, node: &Node, code: i32, arguments: &str) -> Said {
        let mut command = self.command(&format!("restore {arguments}"));
        command.arg("--config").arg(node.config_path());
        Said::of(command, code)
    }

    /// Restores the backup into a new single node, and starts that. Also returns the report of the command.
    #[track_caller]
    pub fn restore_beside(&self, cluster: &Cluster, options: &str) -> (Cluster, Value) {
        let mut restored = cluster.prepare_beside(Settings { nodes: 1, shards: 1, ..Settings::default() });
        let said = self.restore(restored.node(1), 0, &format!("URL --key key --output json {options}"));
        restored.start_all();
        restored.wait_until_all_shards_have_leaders();
        (restored, said.json())
    }
}

/// Returns the time in milliseconds since 1970.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set");
    since.as_millis().try_into().expect("64 bits are enough")
}

/// Returns the option that restores a time in milliseconds since 1970.
pub fn until_option(ms: u64) -> String {
    format!("--until @{}.{:03}", ms / 1000, ms % 1000)
}

/// Returns a client whose requests outlast starts and elections.
pub fn patient_client(cluster: &Cluster) -> Client {
    let config = ClientConfig { request_timeout: SOON, ..ClientConfig::new(cluster.endpoints()) };
    Client::connect(config).expect("a node answers")
}
