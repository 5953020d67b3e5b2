//! The processes of a demo. None of them outlives the demo, even if that is killed.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use engine_node::config::{ClusterNode, Config};
use engine_node::data_dir::{map_file, permission};
use engine_node::host::signals::Blocked;
use net::ClientConfig;
use serde_json::Value;

use super::say;
use crate::cli::{FAILURE, executor, http};

/// Time between two looks at the nodes.
const LOOK_PAUSE: Duration = Duration::from_millis(100);
const START_MAX: Duration = Duration::from_secs(120);
/// Time for which a killed node stays down, so that the user can watch the cluster work without it.
pub const RESTART_PAUSE: Duration = Duration::from_secs(10);
/// Number of log lines to show of a node that has failed.
const SHOWN_LINES: usize = 5;

/// The nodes. Dropping this kills them.
pub struct Nodes(Vec<Node>);

struct Node {
    config: Config,
    state: State,
}

enum State {
    Running(Child),
    Down {
        since: Instant,
    },
    /// The node has reported an error, which it would report again.
    Failed,
}

impl Nodes {
    pub fn start(configs: Vec<Config>) -> Result<Nodes> {
        let has_data = |config: &Config| permission::has_data(&config.node.data_dir).unwrap_or(true);
        if let Some(first) = configs.first().filter(|_| !configs.iter().any(has_data)) {
            // The demo has checked that no other node runs at its ports.
            permission::give(&first.node.data_dir, Duration::ZERO)?;
        }
        let mut nodes = Nodes(Vec::new());
        for config in configs {
            nodes.0.push(Node { state: State::Running(spawn(&config)?), config });
        }
        Ok(nodes)
    }

    /// Returns the configurations and process ids of the nodes that run.
    pub fn running(&self) -> Vec<(&Config, u32)> {
        let running = self.0.iter().filter_map(|node| match &node.state {
            State::Running(child) => Some((&node.config, child.id())),
            _ => None,
        });
        running.collect()
    }

    /// Waits until every node knows the leaders of all shards. Returns false if a signal comes first.
    pub fn wait_until_ready(&mut self, signals: &Blocked) -> Result<bool> {
        let begun = Instant::now();
        while signals.next(Some(LOOK_PAUSE)).is_none() {
            for node in &mut self.0 {
                if let Some(status) = node.take_exit() {
                    bail!("node {} has not started ({status}):\n{}", node.config.node.id, node.last_lines());
                }
            }
            let Some((node, why)) = self.0.iter().find_map(|node| Some((node, node.check_ready().err()?)))
            else {
                return Ok(true);
            };
            let id = node.config.node.id;
            ensure!(begun.elapsed() < START_MAX, "node {id} is not ready after {START_MAX:?}: {why:#}");
        }
        Ok(false)
    }

    /// Starts nodes again that were stopped or killed, until a signal arrives.
    pub fn supervise(&mut self, signals: &Blocked) -> Result<()> {
        while signals.next(Some(LOOK_PAUSE)).is_none() {
            self.0.iter_mut().try_for_each(Node::supervise)?;
            ensure!(self.0.iter().any(|node| !matches!(node.state, State::Failed)), "all nodes have failed");
        }
        Ok(())
    }

    /// Asks the nodes to flush their data and stop, and waits for that or for another signal. A node limits the time it takes.
    pub fn stop(&mut self, signals: &Blocked) {
        for (_, pid) in self.running() {
            // SAFETY: kill(2) accesses no memory. The process is a child that was not waited for, so the id is still its own.
            unsafe { libc::kill(pid.cast_signed(), libc::SIGTERM) };
        }
        while !self.running().is_empty() && signals.next(Some(LOOK_PAUSE)).is_none() {
            for node in &mut self.0 {
                node.take_exit();
            }
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let State::Running(child) = &mut self.state {
            // Both fail only if the process is gone already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Node {
    /// Returns the status of the process once, after it has ended.
    fn take_exit(&mut self) -> Option<ExitStatus> {
        let State::Running(child) = &mut self.state else { return None };
        let status = child.try_wait().ok()??;
        self.state = match status.code() == Some(FAILURE.into()) {
            true => State::Failed,
            false => State::Down { since: Instant::now() },
        };
        Some(status)
    }

    fn supervise(&mut self) -> Result<()> {
        let id = self.config.node.id;
        match (self.take_exit(), &self.state) {
            (Some(_), State::Failed) => say(&format!("Node {id} has failed:\n{}", self.last_lines())),
            (Some(status), _) => {
                say(&format!("Node {id} has ended ({status}); it starts again in {RESTART_PAUSE:?}."))
            }
            (None, State::Down { since }) if since.elapsed() >= RESTART_PAUSE => {
                let child = spawn(&self.config)?;
                say(&format!("Node {id} is starting again, as process {}.", child.id()));
                self.state = State::Running(child);
            }
            (None, _) => {}
        }
        Ok(())
    }

    /// Asks `/ready`, which needs no login even if the user has set one up.
    fn check_ready(&self) -> Result<()> {
        let address = self.config.listen.http.as_ref().context("it has no HTTP port")?;
        let access =
            ClientConfig { request_timeout: Duration::from_secs(1), ..ClientConfig::new(Vec::new()) };
        let response = executor::run(http::get(&address.to_string(), "/ready", &access))??;
        let body: Value = serde_json::from_slice(&response.body)?;
        ensure!(body["ready"] == true && body["shards_without_leader"][0].is_null(), "{body}");
        // After a start at other ports, the map sends clients to the old ones for a moment.
        let map = map_file::read(&self.config.node.data_dir)?.context("it has no cluster map")?;
        let is_current =
            |own: &ClusterNode| map.node(own.id).is_none_or(|node| node.binary_addr == own.binary);
        ensure!(self.config.cluster.nodes.iter().all(is_current), "its cluster map has old addresses");
        Ok(())
    }

    fn last_lines(&self) -> String {
        let log = fs::read(log_path(&self.config)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n")
    }
}

fn log_path(config: &Config) -> PathBuf {
    config.origin.path.with_file_name("log")
}

/// Starts a node. Call this on the main thread only: the kernel kills the node when the calling thread ends.
fn spawn(config: &Config) -> Result<Child> {
    let start = || -> io::Result<Child> {
        let log = OpenOptions::new().create(true).append(true).open(log_path(config))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["serve", "--config"]).arg(&config.origin.path);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // The terminal sends Ctrl-C to the demo alone, which decides how the nodes end.
        command.process_group(0);
        let demo = std::process::id();
        // SAFETY: between fork and exec the closure makes two system calls and allocates nothing.
        unsafe {
            command.pre_exec(move || match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                0 if parent_id() == demo => Ok(()),
                0 => Err(io::ErrorKind::BrokenPipe.into()),
                _ => Err(io::Error::last_os_error()),
            });
        }
        command.spawn()
    };
    start().with_context(|| format!("cannot start node {}", config.node.id))
}
