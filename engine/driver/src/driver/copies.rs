//! Finds out whether this node runs on a copy of a data directory that its cluster still uses.
//!
//! A node with a new address looks the same as a copy of it. So it searches for the original before it opens its data, and
//! again before it reports the address. It is a copy if:
//!
//! - another process answers with its directory at its address in the cluster map;
//! - a node of the cluster answers at an address that the configuration has replaced; or
//! - a node has known it in a later state ([`crate::data_dir::runs`]).
//!
//! If all originals are stopped, nothing tells the two apart. So a node that could serve without them needs `ringkv data move`,
//! if its files are a copy or come from a recovery. It then uses none of the former addresses
//! ([`crate::cluster::moves`]), so that the originals stay unharmed when they start.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use net::map::{ClusterMap, META_SHARD, NodeInfo};
use net::peer::{PeerHelloReply, Run, StoreInfo};
use net::protocol::{Answer as Reply, ClusterOp, ErrorCode, Op};
use net::transport::runtime;

use super::gateway::{Gateway, Mode};
use super::handshake::{self, CONNECT_TIMEOUT, HandshakeError};
use super::presence::roll_call::{Caller, Reception};
use super::{Driver, Listeners, NodeState, executor};
use crate::cluster::backup::Registration;
use crate::cluster::moves::Moves;
use crate::config::Config;
use crate::data_dir::identity::{DataDir, Stage, draw_store};
use crate::data_dir::roster::Rosters;
use crate::data_dir::runs::{Record, Runs, is_copied, mark_logs};
use crate::host::fatal;
use crate::{convert, lock};

/// Pause between two checks or attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// Time for which a start waits for a former address that accepts connections, but does not answer. An original that is
/// starting does so, but also a proxy that has stayed behind.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Time between two rises of the run's number. A copy of a running node is known to be old only after one of them.
const COUNT_PAUSE: Duration = Duration::from_secs(30);
/// The exit code of a refused start.
pub(super) const FAILURE: u8 = 3;

/// What a node logs after it has found that it was set back.
pub(super) const CATCHING_UP: &str = "The replicas of this node do not vote until they have heard a leader or all other \
     voters, and then catch up; keep the other nodes running";

/// Returns the error of a node that runs on a copy.
pub(super) fn refusal(config: &Config, evidence: &str) -> String {
    format!(
        "the data directory {} is a copy, and the cluster `{}` refuses it: {evidence}. To make a separate cluster of \
         copies, set a new cluster.id and run `ringkv data fork` on each of them",
        config.node.data_dir.display(),
        config.cluster.id
    )
}

/// Returns the error of a node that could serve beside its original.
fn unconfirmed(config: &Config, is_copy: bool) -> String {
    format!(
        "the node has new addresses, and its data directory {} {}, so it could become a second cluster `{}`. If it has \
         moved, and its original will never start again, run `ringkv data move --config {}` under the node's account. \
         For a test system or an exercise, set a new cluster.id and run `ringkv data fork`",
        config.node.data_dir.display(),
        if is_copy { "is a copy" } else { "was recovered or restored" },
        config.cluster.id,
        config.origin.path.display()
    )
}

/// Returns the evidence that is another process of this node.
pub(super) fn found_at(node: u64, address: &str) -> String {
    format!("another process runs as node {node} at {address}. To move the node, stop that process first")
}

/// Returns what a node logs about a copy that it has met.
pub(super) fn sighting(node: u64, address: &str) -> String {
    format!(
        "a copy of the data directory of node {node} was started, with the address {address:?}; it is not part of this \
         cluster. Stop the copy, or make it part of a separate cluster with `ringkv data fork`"
    )
}

/// The result of a search for the original.
#[derive(Default)]
struct Findings {
    /// Why this node is a copy, with the node that has shown it and its address.
    proof: Option<(String, u64, String)>,
    /// A former address that accepts connections, but does not answer.
    silent: Option<String>,
    /// True if a node answers both at its former and at its new address.
    has_alias: bool,
    /// True if another node has answered at its present address.
    has_contact: bool,
}

#[derive(Clone)]
struct Search {
    config: Arc<Config>,
    store: StoreInfo,
    runs: Arc<Mutex<Runs>>,
}

impl Search {
    async fn ask(&self, node: u64, address: &str, is_copy: bool) -> Result<PeerHelloReply, HandshakeError> {
        let run = Run { is_copy, ..lock(&self.runs).introduce(node) };
        Ok(handshake::ask_identity(&self.config, (self.store.clone(), Some(run)), node, address).await?.2)
    }

    /// Asks nodes at the same time. Returns the answers of this cluster, and an address that is silent.
    async fn ask_all(&self, nodes: BTreeMap<u64, String>) -> (BTreeMap<u64, PeerHelloReply>, Option<String>) {
        let ask = |(node, address): (u64, String)| {
            let (search, begun) = (self.clone(), Instant::now());
            async move { (node, search.ask(node, &address, false).await, address, begun.elapsed()) }
        };
        let (own, mut answers, mut silent) = ((self.config.node.id, &self.store), BTreeMap::new(), None);
        for (node, answer, address, took) in executor::together(nodes.into_iter().map(ask)).await {
            match answer {
                Ok(it) if it.store.settled && handshake::conflict(own, (node, &it.store)).is_none() => {
                    answers.insert(node, it);
                }
                Err(HandshakeError::Failed(_)) if took >= CONNECT_TIMEOUT / 2 => silent = Some(address),
                Err(HandshakeError::Refused(it)) if it.code == ErrorCode::UnsupportedVersion => {
                    silent = Some(address);
                }
                _ => {}
            }
        }
        (answers, silent)
    }

    /// Asks at the `former` addresses, and at those of the other `nodes`.
    async fn run(&self, former: &BTreeMap<u64, String>, nodes: &[NodeInfo]) -> Findings {
        let own = self.config.node.id;
        let others = nodes.iter().filter(|node| node.id != own);
        let present: BTreeMap<u64, String> = others.map(|node| (node.id, node.peer_addr.clone())).collect();
        let (old, silent) = self.ask_all(former.clone()).await;
        let (new, _) = self.ask_all(present.clone()).await;
        let id_in = |answers: &BTreeMap<u64, PeerHelloReply>, node| {
            Some(answers.get(&node)?.run.as_ref().map(|run| run.id))
        };
        let is_alias = |node: u64| id_in(&old, node) == id_in(&new, node);
        let runs = lock(&self.runs);
        let is_own = |reply: &PeerHelloReply| {
            reply.store.store == self.store.store && !runs.is_duplicate(reply.store.store, reply.run.as_ref())
        };
        let has_alias = old.keys().any(|node| is_alias(*node)) || old.get(&own).is_some_and(is_own);
        let original = old.get(&own).filter(|reply| runs.is_duplicate(reply.store.store, reply.run.as_ref()));
        // Nodes that are not listed count as moved only if all listed ones have.
        let has_stayed = |node: &&u64| {
            **node != own && !is_alias(**node) && (!has_alias || self.config.cluster.node(**node).is_some())
        };
        let later =
            new.iter().find(|(_, reply)| reply.run.as_ref().is_some_and(|run| runs.is_outdated_by(run)));
        let proof = if original.is_some() {
            Some((found_at(own, &former[&own]), own, former[&own].clone()))
        } else if let Some(node) = old.keys().find(has_stayed) {
            let why = format!(
                "node {node} still runs at {}, which is not its address in the configuration. To move only this node, \
                 list all others in [[cluster.nodes]] with their present addresses",
                former[node]
            );
            Some((why, *node, former[node].clone()))
        } else {
            later.map(|(node, _)| {
                let why = format!(
                    "node {node} has known this node in a later state, at another address. To replace the node, start it \
                     with an empty data directory"
                );
                (why, *node, present[node].clone())
            })
        };
        Findings { proof, silent, has_alias, has_contact: !new.is_empty() }
    }

    /// Returns the error of this node if it is a copy, and reports that to the node that has shown it.
    async fn conclude(&self, findings: &Findings) -> Result<(), String> {
        let Some((evidence, node, address)) = &findings.proof else { return Ok(()) };
        let _ = self.ask(*node, address, true).await;
        Err(refusal(&self.config, evidence))
    }

    /// Searches at the start. Meanwhile it answers on the peer port, to which a former address may lead. Returns
    /// [`Findings::has_alias`].
    async fn at_start(self, map: ClusterMap, listeners: Vec<TcpListener>) -> Result<bool, String> {
        let (own, begun) = (self.config.node.id, Instant::now());
        let (run, former) = {
            let runs = lock(&self.runs);
            (runs.introduce(own), runs.record.former.clone())
        };
        Reception { run: Some(run), ..Reception::new(self.config.clone(), self.store.clone()) }
            .open(listeners);
        let nodes = Moves::new(&former, &self.config).apply(map).nodes;
        loop {
            let findings = self.run(&former, &nodes).await;
            self.conclude(&findings).await?;
            if let Some(address) = findings.silent.filter(|_| begun.elapsed() < SILENCE_MAX) {
                tracing::warn!(
                    address,
                    "waiting for an answer from a former address: the original of this node may be starting"
                );
                runtime::sleep(PAUSE).await;
                continue;
            }
            let is_listed = |node: u64| self.config.cluster.node(node).is_some();
            // Such a node may have stayed, have moved, or be the original of a copy. Only the operator knows.
            if let Some((node, address)) = former.iter().find(|(node, _)| !is_listed(**node))
                && !findings.has_alias
            {
                return Err(format!(
                    "all nodes in [[cluster.nodes]] have new addresses, but node {node} is not listed; add it with its \
                     present addresses (its peer address was {address}). If the data directory is a copy, set a new \
                     cluster.id and run `ringkv data fork`"
                ));
            }
            lock(&self.runs).record.former.retain(|node, _| is_listed(*node));
            return Ok(findings.has_alias);
        }
    }
}

/// Begins the run of this process. Fails, and changes nothing, if the data directory is a copy with new addresses.
pub fn begin_run(
    config: &Arc<Config>,
    data: &DataDir,
    map: &ClusterMap,
    listeners: &Listeners,
    state: &NodeState,
) -> io::Result<()> {
    let mut record = Record::read(&config.node.data_dir);
    let may_be_copy = record.follow_config(config, map) && !record.is_forked;
    let is_copy = (0..config.cores()).any(|core| is_copied(&data.wal(core)));
    let is_rebuilt = data.stage() == Stage::Recovered;
    // A copy that has moved alone needs the other nodes, which admit only one of the two.
    let may_be_second = is_rebuilt || (is_copy && record.former.len() >= map.nodes.len().min(2));
    // The node may have been restored with the same plan before, and have voted since.
    record.is_set_back |= is_rebuilt && map.shards.iter().any(|shard| shard.plan.founders.len() > 1);
    if let Some(core) = record.old_log(data) {
        tracing::error!(core, "the log of this core is an old copy. {CATCHING_UP}");
        record.is_set_back = true;
    } else if is_copy {
        tracing::warn!("the files of this node were copied, so they may lack its last writes. {CATCHING_UP}");
        record.is_set_back = true;
    }
    let store = convert::store_info(&data.dir_status());
    *lock(&state.runs) = Runs::begin(record, store.store, draw_store().0, config.this_node().peer.clone());
    if may_be_copy {
        listeners.progress.set("checking that the node no longer runs at its former address");
        let peer = listeners.peer.iter().map(TcpListener::try_clone).collect::<io::Result<_>>()?;
        let (search, map) = (Search { config: config.clone(), store, runs: state.runs.clone() }, map.clone());
        let has_alias =
            executor::run_client(move || search.at_start(map, peer))?.map_err(io::Error::other)?;
        if may_be_second && !has_alias && data.moved_to().as_ref() != Some(&config.this_node().peer) {
            return Err(io::Error::other(unconfirmed(config, is_copy)));
        }
        tracing::warn!(former = ?lock(&state.runs).record.former,
            "the node has new addresses, and no longer uses these former ones. If it runs on a copy whose original will \
             start again, stop it and run `ringkv data fork`");
    }
    // If the disk is full, a later attempt follows.
    let _ = save(config, &state.runs);
    Ok(())
}

/// Calls the other nodes before this one serves. Fails if the data directory is superseded.
pub fn hold_roll_call(
    config: &Arc<Config>,
    data: &DataDir,
    map: &ClusterMap,
    listeners: &Listeners,
    state: &NodeState,
) -> io::Result<()> {
    listeners.progress.set("asking the other nodes whether the cluster has continued without this one");
    let map = Arc::new(Moves::new(&lock(&state.runs).record.former, config).apply(map.clone()));
    let (store, runs) = (convert::store_info(&data.dir_status()), state.runs.clone());
    let rosters = state.first_rosters.get_or_init(|| Arc::new(Rosters::read(&config.node.data_dir))).clone();
    let sole = match data.stage() == Stage::Running && map.nodes.len() > 1 {
        true => rosters.sole_votes(config.node.id),
        false => BTreeMap::new(),
    };
    Caller { config: config.clone(), store, history: data.history(), map, runs, rosters, sole }
        .at_start(data, &listeners.peer)
}

/// Saves the record if it has changed. Blocks.
fn save(config: &Config, runs: &Mutex<Runs>) -> io::Result<()> {
    let Some(record) = lock(runs).unsaved() else { return Ok(()) };
    record.write(&config.node.data_dir)?;
    lock(runs).on_saved(record);
    Ok(())
}

impl Driver {
    /// Starts the tasks of the first core.
    pub(super) fn watch_for_copies(self: &Rc<Self>) {
        runtime::spawn(self.clone().keep_runs()).detach();
        runtime::spawn(self.clone().call_missing_nodes()).detach();
        runtime::spawn(self.clone().watch_former_addresses()).detach();
        runtime::spawn(self.clone().end_foreign_backup()).detach();
    }

    fn search(&self) -> Search {
        Search { config: self.config.clone(), store: self.peers.store(), runs: self.mesh.node.runs.clone() }
    }

    /// Searches for the original, and ends the process if this node is the copy.
    async fn leave_if_copy(&self, former: &BTreeMap<u64, String>, nodes: &[NodeInfo]) -> Findings {
        let search = self.search();
        let findings = search.run(former, nodes).await;
        if let Err(why) = search.conclude(&findings).await {
            fatal::fail_with(&format!("ringkv: {why}\n"), FAILURE);
        }
        findings
    }

    /// True if this node may replace `known`, its entry in the map. The originals may have started since this node did.
    pub(super) async fn may_replace(&self, known: &NodeInfo) -> bool {
        let Record { mut former, is_forked, .. } = lock(&self.mesh.node.runs).record.clone();
        if is_forked && former.contains_key(&known.id) {
            return true;
        }
        if known.peer_addr == self.config.this_node().peer {
            self.leave_if_copy(&[(known.id, known.peer_addr.clone())].into(), &[]).await;
            return true;
        }
        former.retain(|_, _| !is_forked);
        former.insert(known.id, known.peer_addr.clone());
        let map = self.map.get();
        self.leave_if_copy(&former, &map.nodes).await.has_contact
            || self.peers.has_links()
            || map.nodes.len() == 1
    }

    /// Ends the process if its own address leads to its original, as on a cloned machine with an unchanged configuration.
    /// After a move, reports originals that start later. These may also be machines that the cluster has left, so both
    /// sides continue.
    async fn watch_former_addresses(self: Rc<Self>) {
        let Record { former, is_forked, .. } = lock(&self.mesh.node.runs).record.clone();
        self.leave_if_copy(&[(self.config.node.id, self.config.this_node().peer.clone())].into(), &[]).await;
        while !former.is_empty() && !is_forked {
            // The pauses grow, because the addresses may belong to other machines by now.
            runtime::sleep(PAUSE.max(self.started.elapsed() / 4)).await;
            let (search, nodes) = (self.search(), self.map.get().nodes.clone());
            if let Some((_, node, address)) = search.run(&former, &nodes).await.proof
                && former.get(&node) == Some(&address)
                && self.map.node(node).is_none_or(|known| known.peer_addr != address)
            {
                let _ = search.ask(node, &address, true).await;
                tracing::error!(
                    node,
                    address,
                    "a node also runs at its former address, on a copy of the data directory or on its original; stop one \
                     of the two, or make a separate cluster of the copies with `ringkv data fork`"
                );
            }
        }
    }

    /// Saves the record of the runs, and counts on while the node gets writes.
    async fn keep_runs(self: Rc<Self>) {
        let (runs, mut counted, mut marked) = (&self.mesh.node.runs, (Instant::now(), 0), 0);
        loop {
            runtime::sleep(PAUSE).await;
            let mut counts = false;
            if counted.0.elapsed() >= COUNT_PAUSE {
                let cores = self.core.borrow().statuses();
                let committed: u64 = cores.iter().flat_map(|it| &it.shards).map(|it| it.committed).sum();
                counts = std::mem::replace(&mut counted, (Instant::now(), committed)).1 != committed;
            }
            let (is_saved, number) = {
                let mut runs = lock(runs);
                runs.record.number += u64::from(counts);
                runs.record.is_set_back =
                    runs.record.is_set_back && self.core.borrow().catching_up().is_some();
                (runs.unsaved().is_none(), runs.record.number)
            };
            // The record says first that a log is old, because a new mark ends the evidence.
            if is_saved {
                if std::mem::replace(&mut marked, number) != number {
                    let (data, cores) = (self.data.clone(), self.config.cores());
                    let marks = runtime::spawn_blocking(move || mark_logs(&data, cores, number)).await;
                    lock(runs).record.marks.extend(marks);
                }
                continue;
            }
            let (config, unsaved) = (self.config.clone(), runs.clone());
            if runtime::spawn_blocking(move || save(&config, &unsaved)).await.is_ok() && counts {
                let map = self.map.get();
                let linked = map.nodes.iter().filter(|node| self.peers.is_linked(node.id));
                self.search().ask_all(linked.map(|node| (node.id, node.peer_addr.clone())).collect()).await;
            }
        }
    }

    /// Removes the backup of the original from the map of a forked cluster, whose leaders would keep their logs for it.
    async fn end_foreign_backup(self: Rc<Self>) {
        let Some(foreign) = lock(&self.mesh.node.runs).record.foreign_backup else { return };
        let is_registered = || Registration::of(&self.map.get()).is_some_and(|(it, _)| it.backup == foreign);
        let gateway = Gateway::new(self.clone());
        let call = async |op| gateway.call(Mode::Proxy, 0, META_SHARD, Op::Cluster(op)).await;
        while is_registered() {
            // A newer map may have a backup of this cluster.
            if let Ok(Reply::Cluster(account)) = call(ClusterOp::Map { epoch: None }).await
                && account.epoch <= self.map.epoch()
                && is_registered()
            {
                let _ = call(Registration::op(None)).await;
            }
            runtime::sleep(PAUSE).await;
        }
    }
}
