//! Keeps this node and its cluster informed about each other: it saves the newest map and passes it to the
//! other cores, corrects this node's own entry in the map, and looks for a newer map if no other node
//! connects to this one.

pub(super) mod roll_call;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use net::map::{ClusterMap, META_SHARD, NodeInfo};
use net::peer::ShardReport;
use net::protocol::{Answer, ClusterIdentity, ClusterOp, Op, Refusal};
use net::transport::client::Target;
use net::transport::runtime;
use net::{Client, ClientConfig};

use super::authenticate::credentials;
use super::gateway::{Gateway, GatewayError, Mode, client_config};
use super::{Driver, MeshMessage, join};
use crate::cluster::moves::is_at;
use crate::cluster::placement::own_entry;
use crate::cluster::removed;
use crate::cluster::timeline::Timeline;
use crate::cluster::topology::{Change, ChangeKind};
use crate::convert;
use crate::core::{Event, MapNews};
use crate::data_dir::lineage;
use crate::host::background::Rest;
use crate::lock;

/// Pause between two checks or attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// Time between two log messages about the reason for a delay.
const LOG_PAUSE: Duration = Duration::from_secs(10);
/// Time without any connection after which a node asks the client ports of other nodes for a newer map.
const CUT_OFF: Duration = Duration::from_secs(5);

/// Pause after saving the map. So saving takes at most a fifth of the time, however fast the map changes.
const SAVE_REST: Rest = Rest::new(4, Duration::from_secs(1));
/// Limit on the parts of changes that are kept for the other cores while the map is being saved; beyond it,
/// they get the whole map. A part is the change of one shard or node: some hundred bytes.
const UNSENT_MAX: usize = 1024;

/// The state of saving the map to disk, and then passing it to the other cores.
#[derive(Default)]
pub(super) struct Saving {
    unsent: RefCell<Unsent>,
    is_under_way: Cell<bool>,
}

/// Changes that the other cores have not received yet.
#[derive(Default)]
enum Unsent {
    #[default]
    Nothing,
    Changes(Vec<Change>),
    /// The whole map was replaced.
    Whole,
}

impl Unsent {
    fn add(&mut self, news: MapNews) {
        let mut all = match std::mem::take(self) {
            Unsent::Nothing => Vec::new(),
            Unsent::Changes(changes) => changes,
            Unsent::Whole => return *self = Unsent::Whole,
        };
        *self = match news {
            MapNews::Changes(new) if parts(&all) + parts(&new) <= UNSENT_MAX => {
                all.extend_from_slice(&new);
                Unsent::Changes(all)
            }
            _ => Unsent::Whole,
        };
    }
}

fn parts(changes: &[Change]) -> usize {
    let of = |change: &Change| match &change.what {
        ChangeKind::Place(places) => places.len(),
        _ => 1,
    };
    changes.iter().map(of).sum()
}

impl Driver {
    /// Handles a change of the core's map.
    pub(super) fn on_map_changed(self: &Rc<Self>, news: MapNews) {
        self.map.follow(news.clone());
        // A split links the cores of its two shards.
        let is_split =
            |it: &Change| matches!(it.what, ChangeKind::BeginSplit { .. } | ChangeKind::EndSplit { .. });
        if news.is_of_nodes() || matches!(&news, MapNews::Changes(changes) if changes.iter().any(is_split)) {
            self.peers.clone().follow_map();
        }
        if self.mesh.core != 0 {
            return;
        }
        // This does not wait for the disk: a node with a full disk must also stop serving a removed user.
        if self.clients.guard.epoch() > 0 {
            self.clients.guard.follow(&self.map.get());
        }
        if news.is_of_nodes() && self.map.node(self.config.node.id).is_none() {
            tracing::warn!(
                node = self.config.node.id,
                epoch = self.map.epoch(),
                "this node was removed from the cluster; stop it and delete its data directory"
            );
        }
        self.saving.unsent.borrow_mut().add(news);
        self.begin_saving();
    }

    /// Connects to the cores that another node has now.
    pub(super) fn on_peer_cores(&self, node: u64, cores: u32) {
        self.map.tell_cores(node, cores);
        self.peers.clone().follow_map();
        if self.mesh.core == 0 {
            self.mesh.broadcast(|| MeshMessage::PeerCores(node, cores));
        }
    }

    /// Sends reports of leaders to the first core, and from there to all others.
    pub(super) fn pass_on_reports(&self, reports: Vec<ShardReport>) {
        match self.mesh.core {
            0 => self.mesh.broadcast(|| MeshMessage::Reports(reports.clone())),
            _ => self.mesh.send(0, MeshMessage::Reports(reports)),
        }
    }

    /// Saves the map although it has not changed.
    pub(super) fn save_map_again(self: &Rc<Self>) {
        *self.saving.unsent.borrow_mut() = Unsent::Whole;
        self.begin_saving();
    }

    fn begin_saving(self: &Rc<Self>) {
        if !self.saving.is_under_way.replace(true) {
            runtime::spawn(self.clone().save_maps()).detach();
        }
    }

    /// Saves the newest map, and then passes it to the other cores. So after a crash no core of this node has
    /// used a newer map than the one on disk.
    async fn save_maps(self: Rc<Self>) {
        let mut took = Duration::ZERO;
        loop {
            // A task starts at once, while the core is still in the middle of a turn.
            runtime::yield_now().await;
            let unsent = self.saving.unsent.take();
            if matches!(unsent, Unsent::Nothing) {
                break;
            }
            let map = Arc::new(self.core.borrow().known_map().clone());
            let (data, saved, begun) = (self.data.clone(), map.clone(), Instant::now());
            let rest = match runtime::spawn_blocking(move || data.save_map(&saved)).await {
                Ok(()) => {
                    lock(&self.mesh.node.runs)
                        .record
                        .former
                        .retain(|node, former| is_at(&map, *node, former));
                    self.send_to_siblings(unsent, map);
                    // One slow write must not delay the next map: a split waits for it.
                    let took_before = std::mem::replace(&mut took, begun.elapsed());
                    SAVE_REST.after(took.min(took_before))
                }
                Err(error) => {
                    tracing::error!(%error, "cannot save the cluster map, trying again; check the disk");
                    *self.saving.unsent.borrow_mut() = Unsent::Whole;
                    PAUSE
                }
            };
            runtime::sleep(rest).await;
        }
        self.saving.is_under_way.set(false);
    }

    /// Sends the changes of the saved map to the other cores.
    fn send_to_siblings(&self, unsent: Unsent, saved: Arc<ClusterMap>) {
        let news = match unsent {
            Unsent::Nothing => return,
            Unsent::Changes(changes) => MapNews::Changes(changes.into()),
            Unsent::Whole => MapNews::Whole(saved),
        };
        self.mesh.broadcast(|| MeshMessage::Map(news.clone()));
    }

    /// Returns the identity of this node's cluster, if it knows one.
    pub(super) fn cluster_identity(&self) -> Option<ClusterIdentity> {
        lineage::identity(&convert::dir_status(self.peers.store()), &self.former_ids, &self.map.get())
    }

    /// Saves the founders of the cluster once another node has named them. They identify the cluster even if this node
    /// is no longer in its map.
    pub(super) async fn save_founders(self: Rc<Self>) {
        // A recovered cluster has no founders: its timeline identifies it.
        let own = self.data.dir_status();
        let mut is_done = !own.founders.is_empty() || own.timeline != Timeline::FIRST;
        while !is_done {
            runtime::sleep(PAUSE).await;
            let (data, founders) = (self.data.clone(), convert::dir_status(self.peers.store()).founders);
            // If the disk is full, a later attempt follows.
            is_done = !founders.is_empty()
                && runtime::spawn_blocking(move || data.note_founders(&founders)).await.is_ok();
        }
    }

    /// Corrects this node's entry in the cluster map, if its addresses, its cores or its data directory have changed
    /// since the map was made.
    pub(super) async fn register_own_entry(self: Rc<Self>) {
        let own = own_entry(&self.config, self.data.dir_status().store.0);
        let gateway = Gateway::new(self.clone());
        let mut logged_at = Instant::now();
        let mut settled = 0;
        loop {
            let epoch = self.map.epoch();
            if epoch != settled {
                let known = self.core.borrow().known_map().node(own.id).cloned();
                match known {
                    Some(known) if !is_known(&known, &own) => {
                        if self.may_replace(&known).await {
                            register(&gateway, &own, &mut logged_at).await;
                        }
                    }
                    // The entry is correct, or the node was removed: nothing to do until the next map.
                    _ => settled = epoch,
                }
            }
            runtime::sleep(PAUSE).await;
        }
    }

    /// Asks the client ports of other nodes for a newer map while no other node is connected to this one.
    /// Nodes that have removed this one no longer connect to it, and nodes with new addresses cannot be
    /// found. It also asks a node whose card has shown such a map.
    pub(super) async fn look_for_newer_map(self: Rc<Self>) {
        let (mut linked, mut current) = (Instant::now(), Instant::now());
        let mut shown: Option<(u64, String)> = None;
        loop {
            runtime::sleep(PAUSE).await;
            let map = self.map.get();
            let alone = map.nodes.iter().all(|node| node.id == self.config.node.id);
            shown = self.peers.roll_call.newer.take().or(shown).filter(|(epoch, _)| *epoch > map.epoch);
            if alone || self.peers.has_links() {
                linked = Instant::now();
                self.mesh.node.is_revoked.store(false, Ordering::Relaxed);
            }
            if shown.is_none() {
                current = Instant::now();
            }
            if linked.min(current).elapsed() < CUT_OFF {
                continue;
            }
            (linked, current) = (Instant::now(), Instant::now());
            if let Some(newer) = self.ask_other_nodes(&map, shown.take().map(|(_, address)| address)).await {
                tracing::info!(
                    epoch = newer.epoch,
                    "received a newer cluster map from the client port of another node"
                );
                self.inbox.push(Event::Map(MapNews::Whole(Arc::new(newer))));
            }
        }
    }

    async fn ask_other_nodes(&self, known: &ClusterMap, first: Option<String>) -> Option<ClusterMap> {
        let others = known.nodes.iter().filter(|node| node.id != self.config.node.id);
        for address in first.into_iter().chain(others.map(|node| node.binary_addr.clone())) {
            // Each address gets a client of its own, because another cluster may use it now.
            let endpoints = vec![address.clone()];
            let credentials = credentials(&self.config);
            let config = ClientConfig { endpoints, credentials, ..client_config(self) };
            let client = match Client::connect(config).await {
                Ok(client) => client,
                Err(error) => {
                    let why = error.to_string();
                    if why.contains(&removed::refusal(self.config.node.id))
                        && !self.mesh.node.is_revoked.swap(true, Ordering::Relaxed)
                    {
                        tracing::warn!(why, "this node was removed from the cluster; stop it");
                    }
                    continue;
                }
            };
            let target = Target::Endpoint(address.as_str().into());
            if let Ok(Answer::ClusterMap(map)) = client.call(target, Op::ClusterMap).await
                && map.epoch > known.epoch
            {
                match self.check_source(&client, &map).await {
                    Ok(()) => return Some(map),
                    Err(why) => {
                        tracing::warn!(at = address, why, "ignoring a newer cluster map from a client port");
                    }
                }
            }
        }
        None
    }

    /// Checks that a map which `client` has received belongs to this node's cluster.
    async fn check_source(&self, client: &Client, map: &ClusterMap) -> Result<(), String> {
        if let (Some(own), Some(theirs)) = (self.cluster_identity(), client.cluster_identity())
            && !own.is_same(&theirs)
        {
            return Err(
                "it belongs to another cluster, or only one of the two nodes was recovered".to_owned()
            );
        }
        // Nodes of earlier releases name no cluster at their client ports.
        let dir_status = self.data.dir_status();
        let own = own_entry(&self.config, dir_status.store.0);
        let confirmed = join::is_of_cluster(self.config.clone(), own, dir_status.timeline, map).await;
        confirmed.map_err(|why| format!("no node confirms it through its peer port: {why}"))
    }
}

/// True if the map's entry of a node is correct. The map from the configuration contains no data directories,
/// which is accepted.
fn is_known(known: &NodeInfo, own: &NodeInfo) -> bool {
    let store = if known.store == 0 { 0 } else { own.store };
    *known == NodeInfo { leaving: known.leaving, store, ..own.clone() }
}

async fn register(gateway: &Gateway, own: &NodeInfo, logged_at: &mut Instant) {
    let op = Op::Cluster(ClusterOp::Join { node: own.clone() });
    let may_log = logged_at.elapsed() >= LOG_PAUSE;
    match gateway.call(Mode::Proxy, 0, META_SHARD, op).await {
        Ok(_) => tracing::info!(
            node = own.id,
            peer = own.peer_addr,
            cores = own.cores,
            "registered the addresses of this node with the cluster"
        ),
        Err(error) => {
            let is_final =
                matches!(error, GatewayError::Refused(Refusal::Invalid { .. } | Refusal::Conflict { .. }));
            if is_final || may_log {
                *logged_at = Instant::now();
                tracing::warn!(node = own.id, %error,
                    "cannot register the addresses of this node with the cluster, trying again");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_cores_get_every_change_or_the_whole_map() {
        let change = |epoch| Change { epoch, what: crate::cluster::topology::ChangeKind::Unpin };
        let news = |epochs: std::ops::Range<u64>| MapNews::Changes(epochs.map(change).collect());
        let mut unsent = Unsent::default();
        unsent.add(news(2..3));
        unsent.add(news(3..5));
        let Unsent::Changes(changes) = &unsent else { panic!("few changes") };
        assert_eq!(changes.iter().map(|change| change.epoch).collect::<Vec<u64>>(), [2, 3, 4]);
        unsent.add(MapNews::Whole(Arc::default()));
        unsent.add(news(6..7));
        assert!(matches!(unsent, Unsent::Whole), "the map that is saved has the later changes too");
        let mut unsent = Unsent::default();
        let many = u64::try_from(UNSENT_MAX).unwrap();
        unsent.add(news(2..2 + many));
        assert!(matches!(unsent, Unsent::Changes(_)));
        unsent.add(news(2 + many..3 + many));
        assert!(matches!(unsent, Unsent::Whole));
    }

    #[test]
    fn a_node_corrects_its_entry_in_the_map() {
        let own = NodeInfo { id: 3, peer_addr: "127.0.0.1:5".to_owned(), store: 7, ..NodeInfo::default() };
        assert!(is_known(&own, &own));
        assert!(is_known(&NodeInfo { leaving: true, ..own.clone() }, &own), "that is for operators to say");
        assert!(is_known(&NodeInfo { store: 0, ..own.clone() }, &own), "a founder of an untouched cluster");
        assert!(!is_known(&NodeInfo { store: 8, ..own.clone() }, &own));
        assert!(!is_known(&NodeInfo { peer_addr: "127.0.0.1:6".to_owned(), ..own.clone() }, &own));
        assert!(!is_known(&NodeInfo { store: 0, weight: 2, ..own.clone() }, &own));
    }
}
