//! Joining an existing cluster: the node asks other nodes to add it until they have done so, or refuse. This
//! runs on an executor of its own, before all other parts of the node.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::map::{ClusterMap, NodeInfo};
use net::peer::{PeerHelloReply, StoreInfo};
use net::protocol::{ClusterOp, ErrorCode, Refusal};
use net::transport::runtime;
use net::{Client, ClientConfig, ClientError, ConnectError};

use super::handshake::{self, HandshakeError};
use super::presence::roll_call::Reception;
use super::{copies, executor};
use crate::cluster::timeline::{self, Timeline};
use crate::config::Config;
use crate::convert;
use crate::data_dir::founding;
use crate::data_dir::identity::DirStatus;

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// Time between two log messages about an unchanged reason for failure.
const LOG_PAUSE: Duration = Duration::from_secs(5);
/// Time limit for one answer within an attempt.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Reasons why an attempt to join failed.
enum Trouble {
    /// The cluster refuses this node in its current state.
    Refused(String),
    /// Another attempt may succeed.
    Retry(String),
}

/// The node that wants to join, and the nodes that it asks.
#[derive(Clone)]
struct Applicant {
    config: Arc<Config>,
    own: NodeInfo,
    /// Timeline of this node's data; `None` if the data directory is new.
    held: Option<Timeline>,
    endpoints: Vec<String>,
}

/// How a node finds the cluster to join.
pub enum Through {
    /// The operator has given these client addresses.
    Given(Vec<String>),
    /// A member has claimed the node, and named these. That lets the node replace a member, but adds no new one.
    Claim(Vec<String>),
}

/// Asks the cluster until the returned map contains this node, `own`. Also returns the timeline of the cluster. `held` is
/// the timeline of this node's data; `None` if its data directory is new. A new one also hears the members that call at
/// `listeners`. Returns `Err` with the reason if the cluster refuses the node.
pub fn run(
    config: Arc<Config>,
    own: NodeInfo,
    held: Option<Timeline>,
    through: Through,
    listeners: Vec<TcpListener>,
) -> io::Result<Result<(ClusterMap, Timeline), String>> {
    let (endpoints, claimed) = match through {
        Through::Given(endpoints) => (endpoints, Vec::new()),
        Through::Claim(endpoints) => (Vec::new(), endpoints),
    };
    executor::run_client(move || Applicant { config, own, held, endpoints }.work(claimed, listeners))
}

/// Checks through a peer port that a map from a client port belongs to this node's cluster.
pub(super) async fn is_of_cluster(
    config: Arc<Config>,
    own: NodeInfo,
    held: Timeline,
    map: &ClusterMap,
) -> Result<(), String> {
    let applicant = Applicant { config, own, held: Some(held), endpoints: Vec::new() };
    applicant.check_cluster(map).await.map(drop).map_err(|(Trouble::Refused(why) | Trouble::Retry(why))| why)
}

/// What is known about a node that runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Running {
    /// It has data of this node's cluster, in this timeline.
    WithData(Timeline),
    /// Something accepts connections at its address, but does not say whether it has data. A node that is starting
    /// does so, and one whose version is too different.
    Unclear(String),
}

/// Returns the nodes of `map`, without this one, that run and may have data of this node's cluster.
pub fn running(config: Arc<Config>, own: NodeInfo, map: &ClusterMap) -> io::Result<Vec<(u64, Running)>> {
    let (applicant, map) = (Applicant { config, own, held: None, endpoints: Vec::new() }, map.clone());
    executor::run_client(move || async move {
        let answers = applicant.ask_all(&map).await.into_iter();
        answers.filter_map(|(node, answer)| Some((node.id, state_of(&node, answer)?))).collect()
    })
}

/// Returns why a running node of `map` cannot work with the version of this one, if there is such a node.
pub fn incompatible(config: Arc<Config>, own: NodeInfo, map: &ClusterMap) -> io::Result<Option<String>> {
    let (applicant, map) = (Applicant { config, own, held: None, endpoints: Vec::new() }, map.clone());
    executor::run_client(move || async move {
        applicant.ask_all(&map).await.into_iter().find_map(|(_, answer)| match answer {
            Err(HandshakeError::Refused(it)) if it.code == ErrorCode::UnsupportedVersion => Some(it.message),
            _ => None,
        })
    })
}

/// Returns what an answer says about a node; `None` if the node does not run, or has no data of the cluster.
fn state_of(node: &NodeInfo, answer: Result<PeerHelloReply, HandshakeError>) -> Option<Running> {
    let why = match answer {
        Ok(reply) => return reply.store.settled.then_some(Running::WithData(Timeline(reply.store.timeline))),
        Err(HandshakeError::Unreachable(_)) => return None,
        // Another cluster uses the address now.
        Err(HandshakeError::Refused(report)) if report.code == ErrorCode::WrongCluster => return None,
        Err(HandshakeError::Refused(report)) => report.to_string(),
        Err(HandshakeError::Failed(why)) => why,
    };
    Some(Running::Unclear(format!("node {} at {}: {why}", node.id, node.peer_addr)))
}

impl Applicant {
    async fn work(
        self,
        mut claimed: Vec<String>,
        mut listeners: Vec<TcpListener>,
    ) -> Result<(ClusterMap, Timeline), String> {
        listeners.retain(|_| self.held.is_none());
        let store = StoreInfo { store: self.own.store, ..StoreInfo::default() };
        let reception =
            Reception { is_joining: true, ..Reception::new(self.config.clone(), store) }.open(listeners);
        let through = [self.endpoints.clone(), claimed.clone()].concat();
        tracing::info!(node = self.own.id, ?through, "joining the cluster");
        let mut logged_at: Option<(Instant, String)> = None;
        loop {
            claimed = Some(reception.endpoints()).filter(|newer| !newer.is_empty()).unwrap_or(claimed);
            let why = match self.attempt(&claimed).await {
                Ok(joined) => return Ok(joined),
                Err(Trouble::Refused(why)) => return Err(why),
                Err(Trouble::Retry(why)) => why,
            };
            if logged_at.as_ref().is_none_or(|(at, before)| at.elapsed() >= LOG_PAUSE || *before != why) {
                tracing::warn!(
                    node = self.own.id,
                    ?through,
                    why,
                    "cannot join the cluster yet, trying again; check that its nodes run. If half of their disks are lost \
                     for good, see docs/recovery.md"
                );
                logged_at = Some((Instant::now(), why));
            }
            runtime::sleep(PAUSE).await;
        }
    }

    /// Returns a client of the cluster at these addresses, and its timeline.
    async fn reach(&self, endpoints: &[String]) -> Result<(Client, Timeline), Trouble> {
        let map = connect(&self.config, endpoints.to_vec()).await?.cluster_map();
        let (timeline, members) = self.check_cluster(&map).await?;
        // The endpoints may be those of nodes that have come back with data from before a recovery.
        Ok((connect(&self.config, members).await?, timeline))
    }

    /// `claimed` are the addresses that a member has named. The nodes at the given ones may have left by now.
    async fn attempt(&self, claimed: &[String]) -> Result<(ClusterMap, Timeline), Trouble> {
        let is_given = !self.endpoints.is_empty();
        let (client, timeline) = match self.reach(if is_given { &self.endpoints } else { claimed }).await {
            Err(Trouble::Retry(_)) if is_given && !claimed.is_empty() => self.reach(claimed).await?,
            reached => reached?,
        };
        if !is_given {
            // The node that has called may not know that this one was removed.
            let current = client.cluster(ClusterOp::Map { epoch: None }).await.map_err(trouble)?.map;
            if current.is_some_and(|map| map.node(self.own.id).is_none()) {
                return Err(Trouble::Refused("it was removed; only --join adds it again".to_owned()));
            }
        }
        let map = client.cluster_map();
        self.check_id_is_free(&map).await?;
        let account = client.cluster(ClusterOp::Join { node: self.own.clone() }).await.map_err(trouble)?;
        let map = match account.map {
            Some(map) => map,
            None => {
                let account = client.cluster(ClusterOp::Map { epoch: None }).await.map_err(trouble)?;
                account.map.ok_or_else(|| Trouble::Retry("the cluster did not return its map".to_owned()))?
            }
        };
        if map.node(self.own.id).is_none_or(|known| known.store != self.own.store) {
            return Err(Trouble::Retry("the cluster has not added this node yet".to_owned()));
        }
        Ok((map, timeline))
    }

    /// Checks the cluster id. Returns the cluster's timeline, and the client addresses of nodes that belong to it. The
    /// binary protocol does not transmit timelines, but the peer protocol does, and no node can work without peer
    /// connections.
    async fn check_cluster(&self, map: &ClusterMap) -> Result<(Timeline, Vec<String>), Trouble> {
        let (mut answers, mut refusals, mut silence) = (Vec::new(), Vec::new(), Vec::new());
        for (node, answer) in self.ask_all(map).await {
            match answer {
                Ok(reply) => answers.push((node, convert::dir_status(reply.store))),
                // The other nodes would pass this node's entries on to one that cannot apply them.
                Err(HandshakeError::Refused(it)) if it.code == ErrorCode::UnsupportedVersion => {
                    return Err(Trouble::Refused(it.message));
                }
                Err(HandshakeError::Refused(report)) => refusals.push(format!("node {}: {report}", node.id)),
                Err(HandshakeError::Unreachable(why) | HandshakeError::Failed(why)) => {
                    silence.push(format!("node {}: {why}", node.id));
                }
            }
        }
        if let Some(found) = self.cluster_of(&answers)? {
            return Ok(found);
        }
        if !refusals.is_empty() {
            return Err(Trouble::Refused(refusals.join("; ")));
        }
        if !answers.is_empty() {
            let why = "the nodes at the addresses given with --join do not belong to a cluster yet";
            return Err(Trouble::Retry(why.to_owned()));
        }
        if silence.is_empty() {
            let why =
                "the address given with --join is this node's own; give the client address of another node";
            return Err(Trouble::Retry(why.to_owned()));
        }
        Err(Trouble::Retry(format!(
            "cannot reach the peer port of any node of the cluster: {}",
            silence.join("; ")
        )))
    }

    /// Determines the cluster from the answers of its nodes: see [`Applicant::check_cluster`]. Returns `None` if none of
    /// them belongs to a cluster.
    fn cluster_of(
        &self,
        answers: &[(NodeInfo, DirStatus)],
    ) -> Result<Option<(Timeline, Vec<String>)>, Trouble> {
        let (timeline, members) = founding::members(answers.iter().map(|(node, answer)| (node.id, answer)));
        let Some(first) = members.keys().next() else { return Ok(None) };
        let conflict = |held| timeline::conflict((self.own.id, held), (*first, timeline));
        if let Some(why) = self.held.and_then(conflict) {
            return Err(Trouble::Refused(why));
        }
        let nodes = answers.iter().map(|(node, _)| node).filter(|node| members.contains_key(&node.id));
        Ok(Some((timeline, nodes.map(|node| node.binary_addr.clone()).collect())))
    }

    /// Checks that no other process uses this node's id: the two would take each other's connections.
    async fn check_id_is_free(&self, map: &ClusterMap) -> Result<(), Trouble> {
        let other = map.node(self.own.id).filter(|known| known.peer_addr != self.own.peer_addr);
        let Some(other) = other else { return Ok(()) };
        match self.ask(other).await {
            Ok(reply) if reply.store.store != self.own.store => Err(Trouble::Refused(format!(
                "duplicate node id: another process already runs as node {}, at {}; give this node another node.id, or \
                 stop the other process",
                self.own.id, other.peer_addr
            ))),
            // This process answers only members before it has joined.
            Ok(_) => Err(Trouble::Refused(copies::refusal(
                &self.config,
                &copies::found_at(other.id, &other.peer_addr),
            ))),
            Err(_) => Ok(()),
        }
    }

    /// Asks all other nodes of `map` for their identities, at the same time.
    async fn ask_all(&self, map: &ClusterMap) -> Vec<(NodeInfo, Result<PeerHelloReply, HandshakeError>)> {
        let ask = |node: NodeInfo| {
            let applicant = self.clone();
            async move {
                let answer = applicant.ask(&node).await;
                (node, answer)
            }
        };
        let others = map.nodes.iter().filter(|node| node.id != self.own.id).cloned();
        executor::together(others.map(ask)).await
    }

    /// Asks a node for its identity.
    async fn ask(&self, node: &NodeInfo) -> Result<PeerHelloReply, HandshakeError> {
        let store = StoreInfo { store: self.own.store, ..StoreInfo::default() };
        Ok(handshake::ask_identity(&self.config, (store, None), node.id, &node.peer_addr).await?.2)
    }
}

async fn connect(ours: &Config, endpoints: Vec<String>) -> Result<Client, Trouble> {
    // No later attempt would succeed.
    net::notation::usable_endpoints(&endpoints, |_| {}).map_err(Trouble::Refused)?;
    let credentials = super::authenticate::credentials(ours);
    let config = ClientConfig { request_timeout: ANSWER_MAX, credentials, ..ClientConfig::new(endpoints) };
    Client::connect(config).await.map_err(|error| match error {
        ConnectError::Rejected { .. } => Trouble::Refused(error.to_string()),
        _ => Trouble::Retry(error.to_string()),
    })
}

fn trouble(error: ClientError) -> Trouble {
    match error {
        ClientError::Refused(
            Refusal::Invalid { why } | Refusal::Conflict { why } | Refusal::Denied { why },
        ) => Trouble::Refused(why),
        error => Trouble::Retry(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use net::protocol::ErrorReport;

    use super::*;

    fn node(id: u64) -> NodeInfo {
        let (peer_addr, binary_addr) = ("127.0.0.1:1".to_owned(), format!("client-{id}"));
        NodeInfo { id, peer_addr, binary_addr, cores: 1, ..NodeInfo::default() }
    }

    fn config() -> Arc<Config> {
        let text = "[node]\nid = 1\ndata_dir = \"x\"\n[listen]\nbinary = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n\
                    [cluster]\nid = \"c\"\n[[cluster.nodes]]\nid = 1\nbinary = \"127.0.0.1:1\"\npeer = \"127.0.0.1:2\"\n";
        Arc::new(Config::parse(text, Path::new("test.toml")).expect("a valid file"))
    }

    fn reply(settled: bool, timeline: Timeline) -> PeerHelloReply {
        let store = StoreInfo { settled, timeline: timeline.0, ..StoreInfo::default() };
        PeerHelloReply { node: 2, ..handshake::reply(&config(), store) }
    }

    #[test]
    fn only_nodes_that_cannot_be_reached_count_as_stopped() {
        let timeline = Timeline::FIRST.next(5);
        let refused = |code| Err(HandshakeError::Refused(ErrorReport { code, message: "no".to_owned() }));
        let unclear = Some(Running::Unclear("node 2 at 127.0.0.1:1: no".to_owned()));
        for (answer, expected) in [
            (Ok(reply(true, timeline)), Some(Running::WithData(timeline))),
            (Ok(reply(false, timeline)), None),
            (Err(HandshakeError::Unreachable("no".to_owned())), None),
            (Err(HandshakeError::Failed("no".to_owned())), unclear.clone()),
            (refused(ErrorCode::WrongCluster), None),
        ] {
            assert_eq!(state_of(&node(2), answer), expected);
        }
        let state = state_of(&node(2), refused(ErrorCode::UnsupportedVersion));
        assert!(matches!(state, Some(Running::Unclear(_))), "{state:?}");
    }

    #[test]
    fn a_node_that_is_starting_counts_as_running() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let peer_addr = listener.local_addr().expect("it is bound").to_string();
        let nodes = vec![node(1), NodeInfo { peer_addr, ..node(2) }];
        let map = ClusterMap { nodes, ..ClusterMap::default() };
        let found = || running(config(), node(1), &map).expect("an executor");
        assert!(matches!(found()[..], [(2, Running::Unclear(_))]));
        drop(listener);
        assert_eq!(found(), []);
    }

    #[test]
    fn the_newest_timeline_of_settled_nodes_is_joined() {
        let applicant = |held| Applicant { config: config(), own: node(1), held, endpoints: Vec::new() };
        let recovered = Timeline::FIRST.next(5);
        let answers = [(true, Timeline::FIRST), (true, recovered), (false, recovered.next(6))];
        let answers: Vec<_> = (2..)
            .zip(answers)
            .map(|(id, (settled, timeline))| (node(id), convert::dir_status(reply(settled, timeline).store)))
            .collect();
        let found = |held, answers| applicant(held).cluster_of(answers).ok();
        let expected = Some((recovered, vec!["client-3".to_owned()]));
        assert_eq!(found(None, &answers), Some(expected.clone()));
        assert_eq!(found(Some(recovered), &answers), Some(expected));
        assert_eq!(found(Some(Timeline::FIRST), &answers), None, "its data are from before the recovery");
        assert_eq!(found(None, &answers[2..]), Some(None), "no node is in a cluster");
    }
}
