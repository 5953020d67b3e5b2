//! A cluster of nodes on loopback.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use engine_node::cluster::placement;
use engine_node::config::Config;
use net::map::ClusterMap;
use tempfile::TempDir;

use super::command::{Said, command};
use super::deadline::{until, within};
use super::node::Node;
use super::ports;
use super::settings::{Addresses, Settings};
use super::status::{NodeStatus, ShardStatus};
use super::turn::take_turn;
use super::wire::{Wire, put_op};

/// Time within which every shard of a started cluster has a leader: two CPUs may have to start six executors
/// and thirty databases.
const START: Duration = Duration::from_secs(30);

/// The nodes, their files, and the lock that allows them to run.
pub struct Cluster {
    /// Settings of the cluster.
    pub settings: Settings,
    nodes: Vec<Node>,
    dir: TempDir,
    turn: File,
}

impl Cluster {
    /// Writes the configurations without starting any node.
    pub fn prepare(settings: Settings) -> Cluster {
        Cluster::prepare_in(take_turn(), settings)
    }

    /// Like [`Cluster::prepare`], for a cluster that may run while this one exists.
    pub fn prepare_beside(&self, settings: Settings) -> Cluster {
        Cluster::prepare_in(self.turn.try_clone().expect("a descriptor to spare"), settings)
    }

    fn prepare_in(turn: File, settings: Settings) -> Cluster {
        let dir = tempfile::Builder::new()
            .prefix("cluster-")
            .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
            .expect("cargo's folder for tests is writable");
        let count = usize::try_from(settings.nodes).expect("few nodes");
        let free = ports::free(Addresses::COUNT * count);
        let at = |free: &[SocketAddr]| Addresses::of(free).at(settings.ip);
        let addresses: Vec<Addresses> = free.chunks(Addresses::COUNT).map(at).collect();
        let nodes = (1..=settings.nodes).zip(&addresses).map(|(id, address)| {
            let dir = dir.path().join(format!("node-{id}"));
            fs::create_dir(&dir).expect("the test folder is writable");
            let mut node = Node::new(id, *address, dir);
            node.io_uring_error = settings.io_uring_error;
            node
        });
        let nodes: Vec<Node> = nodes.collect();
        let cluster = Cluster { settings, nodes, dir, turn };
        let all: Vec<u64> = cluster.nodes.iter().map(|node| node.id).collect();
        all.iter().for_each(|id| cluster.configure(*id, &all));
        cluster
    }

    /// Writes the configuration of a node, which lists the given nodes with their current addresses.
    pub fn configure(&self, id: u64, listed: &[u64]) {
        let node = self.node(id);
        let listed: Vec<_> = listed.iter().map(|id| (*id, self.node(*id).addresses())).collect();
        let config = self.settings.config(id, &node.data_dir(), &listed);
        fs::write(node.config_path(), config).expect("the test folder is writable");
    }

    /// Writes a secret, and names it in the configurations of all nodes.
    pub fn share_secret(&self) {
        let secret = self.secret_file();
        fs::write(&secret, "0123456789abcdef".repeat(4)).expect("the test folder is writable");
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).expect("it is ours");
        for node in &self.nodes {
            let config = fs::read_to_string(node.config_path()).expect("a configuration");
            let config = format!("{config}\n[security]\nsecret_file = {secret:?}\n");
            fs::write(node.config_path(), config).expect("it is ours");
        }
    }

    /// Returns the file that [`Cluster::share_secret`] writes.
    pub fn secret_file(&self) -> PathBuf {
        self.node(1).config_path().with_file_name("secret")
    }

    /// Adds a node that lists only itself, without starting it. To let it join, call [`Node::start_joining`].
    pub fn add_node(&mut self) -> u64 {
        let id = u64::try_from(self.nodes.len()).expect("few nodes") + 1;
        let dir = self.dir.path().join(format!("node-{id}"));
        fs::create_dir(&dir).expect("the test folder is writable");
        let addresses = Addresses::of(&ports::free(Addresses::COUNT));
        self.nodes.push(Node::new(id, addresses, dir));
        self.configure(id, &[id]);
        id
    }

    /// Adds a node and starts it; it joins through all others.
    pub fn join_node(&mut self) -> u64 {
        let others = self.endpoints();
        let id = self.add_node();
        self.node_mut(id).start_joining(&others);
        id
    }

    /// Gives a stopped node new addresses. The caller must write its configuration afterwards.
    pub fn readdress(&mut self, id: u64) {
        let addresses = Addresses::of(&ports::free(Addresses::COUNT));
        self.node_mut(id).set_addresses(addresses);
    }

    /// Starts all nodes, and waits until every shard has a leader and every node has saved the cluster map.
    pub fn start(settings: Settings) -> Cluster {
        Cluster::start_prepared(Cluster::prepare(settings))
    }

    /// Like [`Cluster::start`], for a cluster whose configurations the test has changed.
    pub fn start_prepared(mut cluster: Cluster) -> Cluster {
        cluster.start_all();
        for node in &cluster.nodes {
            let map = node.data_dir().join("cluster.map");
            until("a saved cluster map", START, || fs::metadata(&map).map_err(|error| error.to_string()));
        }
        // A node that started very late has lost its elections. A few shards return to it in seconds.
        let _ = within(Duration::from_secs(8), || cluster.preferred_leaders());
        cluster.wait_until_all_shards_have_leaders();
        until("the nodes to catch up", START, || {
            let mut cores = cluster.statuses().into_values().flat_map(|status| status.cores);
            cores.find_map(|core| core.catching_up).map_or(Ok(()), Err)
        });
        cluster
    }

    /// Starts all nodes. If none has a data directory, they found a cluster.
    pub fn start_all(&mut self) {
        self.nodes[0].founds |= !self.nodes.iter().any(|node| node.data_dir().exists());
        self.nodes.iter_mut().for_each(Node::start);
    }

    /// Starts all nodes, and waits until every shard has a leader.
    pub fn start_until_led(&mut self) {
        self.start_all();
        self.wait_until_all_shards_have_leaders();
    }

    /// Kills all nodes at the same moment.
    pub fn kill_all(&mut self) {
        let mut started = Vec::from_iter(self.nodes.iter_mut().filter(|node| node.is_started()));
        started.iter_mut().for_each(|node| node.kill_soon());
        for node in started {
            node.wait_exit(Duration::from_secs(10));
        }
    }

    /// Returns the addresses for clients.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.binary.to_string()).collect()
    }

    /// Returns one address of each node, separated by commas.
    pub fn address_list(&self, pick: fn(&Node) -> SocketAddr) -> String {
        Vec::from_iter(self.nodes.iter().map(|node| pick(node).to_string())).join(",")
    }

    /// Returns `ringkv` with these arguments, as a client of the cluster.
    pub fn command(&self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
        let mut command = command(arguments);
        command.env("RINGKV_ENDPOINTS", self.endpoints().join(","));
        command
    }

    /// Runs `ringkv` with the words of a line.
    #[track_caller]
    pub fn try_run(&self, line: &str) -> Said {
        Said::run(&mut self.command(line.split_whitespace())).shown()
    }

    /// Like [`Cluster::try_run`], for a line that must end with this exit code.
    #[track_caller]
    pub fn run(&self, code: i32, line: &str) -> Said {
        self.try_run(line).exits(code)
    }

    /// Returns all nodes, ordered by id.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns a node.
    pub fn node(&self, id: u64) -> &Node {
        &self.nodes[usize::try_from(id - 1).expect("few nodes")]
    }

    /// Returns a node.
    pub fn node_mut(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[usize::try_from(id - 1).expect("few nodes")]
    }

    /// Returns the cluster map of the first node.
    pub fn map(&self) -> ClusterMap {
        let (_, hello) = Wire::connect(self.nodes[0].binary, None).expect("the first node runs");
        hello.map
    }

    /// Returns the status of each node that answers.
    pub fn statuses(&self) -> BTreeMap<u64, NodeStatus> {
        self.nodes.iter().filter_map(|node| Some((node.id, node.status().ok()?))).collect()
    }

    /// Returns the leader of every shard, including the meta shard. The error names a shard without a leader:
    /// a leader must consider itself one, and all nodes that answer must follow it.
    pub fn leaders(&self) -> Result<BTreeMap<u32, u64>, String> {
        let statuses = self.statuses();
        leaders_of(&statuses, self.settings.shards)
    }

    /// Waits until every shard has a leader that all running nodes know.
    pub fn wait_until_all_shards_have_leaders(&self) -> BTreeMap<u32, u64> {
        until("every shard to have a leader", START, || self.leaders())
    }

    /// Waits until the leader of a shard takes a write, and returns the connection to it.
    pub fn wire_to_leader(&self, shard: u32, answer_max: Duration) -> Wire {
        until("a leader that takes writes", Duration::from_secs(20), || {
            let leader = self.node(self.leaders()?[&shard]);
            let (mut wire, _) = Wire::connect(leader.binary, None).map_err(|error| error.to_string())?;
            let id = wire.send(shard, put_op("who leads", "")).map_err(|error| error.to_string())?;
            match wire.reply_to(id, answer_max) {
                Ok(Ok(_)) => Ok(wire),
                other => Err(format!("{other:?}")),
            }
        })
    }

    /// Waits until every shard is led by its preferred leader, so that no leadership moves by itself while a
    /// test talks to a leader.
    pub fn wait_for_preferred_leaders(&self) -> BTreeMap<u32, u64> {
        until("leaders to be where they belong", START, || self.preferred_leaders())
    }

    fn preferred_leaders(&self) -> Result<BTreeMap<u32, u64>, String> {
        let leaders = self.leaders()?;
        match leaders.iter().zip(self.first_goal()).find(|((_, leader), nodes)| **leader != nodes[0]) {
            None => Ok(leaders),
            Some(((shard, leader), _)) => Err(format!("shard {shard} is led by node {leader}")),
        }
    }

    /// Returns the nodes of each shard after the controller has balanced the new cluster.
    fn first_goal(&self) -> Vec<Vec<u64>> {
        let listed: Vec<_> = (1..=self.settings.nodes).map(|id| (id, self.node(id).addresses())).collect();
        let text = self.settings.config(1, &self.node(1).data_dir(), &listed);
        let config = Config::parse(&text, &self.node(1).config_path()).expect("the settings are valid");
        placement::planned(&placement::cluster_map(&config), |_| true)
    }

    /// Waits until every replica of `node` has applied all entries that were committed at the time of the
    /// call.
    pub fn wait_until_caught_up(&self, node: u64, limit: Duration) {
        let committed = until("the leaders to say what is committed", limit, || {
            let statuses = self.statuses();
            let leaders = leaders_of(&statuses, self.settings.shards)?;
            let committed = leaders.iter().map(|(shard, leader)| {
                let replica = statuses[leader].shard(*shard).expect("a leader has a replica");
                (*shard, replica.committed)
            });
            Ok(committed.collect::<BTreeMap<u32, u64>>())
        });
        let replicas = u64::from(self.settings.replicas);
        let has_all = replicas == 0 || replicas == self.settings.nodes;
        until("a node to catch up", limit, || {
            let status = self.node(node).status().map_err(|error| format!("node {node}: {error}"))?;
            for (shard, committed) in &committed {
                let replica = status.shard(*shard);
                if replica.is_none() && !has_all {
                    continue;
                }
                let applied = replica.map_or(0, |replica| replica.applied);
                if applied < *committed {
                    return Err(format!("node {node} has applied {applied} of {committed} in shard {shard}"));
                }
            }
            Ok(())
        });
    }

    /// Waits until all nodes have applied all committed entries.
    pub fn wait_until_all_caught_up(&self, limit: Duration) {
        for node in &self.nodes {
            self.wait_until_caught_up(node.id, limit);
        }
    }
}

fn leaders_of(statuses: &BTreeMap<u64, NodeStatus>, shards: u32) -> Result<BTreeMap<u32, u64>, String> {
    if statuses.is_empty() {
        return Err("no node answers".to_owned());
    }
    let mut leaders = BTreeMap::new();
    for shard in 0..=shards {
        let replicas: Vec<(u64, &ShardStatus)> =
            statuses.iter().filter_map(|(id, status)| Some((*id, status.shard(shard)?))).collect();
        let leader = replicas.first().map_or(0, |(_, replica)| replica.leader);
        // The first leader of a shard takes writes only after it has applied an entry.
        let leads = replicas.iter().any(|(id, it)| *id == leader && it.role == "leader" && it.applied > 0);
        if !leads || replicas.iter().any(|(_, replica)| replica.leader != leader) {
            return Err(format!("shard {shard} has no leader all agree on: {replicas:?}"));
        }
        leaders.insert(shard, leader);
    }
    Ok(leaders)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // A node that has ended is the most likely cause, so its log comes first.
            let (running, ended): (Vec<_>, Vec<_>) =
                self.nodes.iter_mut().map(|node| (node.is_running(), node)).partition(|(runs, _)| *runs);
            ended.iter().chain(&running).for_each(|(_, node)| node.show_log());
            eprintln!("the cluster lay in {}", self.dir.path().display());
            if std::env::var_os("RINGKV_KEEP_TEST_FILES").is_some() {
                self.dir.disable_cleanup(true);
            }
        }
    }
}
