//! Runs the [routes](crate::cluster::routes) of the node. The first core probes; every core moves its connections to the
//! chosen ways, both those to peers and those that forward requests.

use std::collections::HashSet;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::BoxedLocal;
use net::peer::{Purpose, RelayTarget};
use net::transport::client::Detours;
use net::transport::{Connection, ConnectionConfig, runtime};

use super::Peers;
use crate::cluster::routes::{Link, Probe, TICK_MS, Way};
use crate::core::Event;
use crate::driver::handshake::CONNECT_TIMEOUT;
use crate::driver::{Driver, executor};
use crate::lock;

fn way_in(links: &[Link], node: u64) -> Way {
    links.iter().find(|link| link.node == node)?.relay
}

impl Driver {
    /// Follows the routes as long as the core runs.
    pub(in crate::driver) async fn keep_routes(self: Rc<Self>) {
        loop {
            if self.mesh.core == 0 {
                self.peers.tick_routes();
            }
            let links = lock(&self.peers.routes).links();
            if links != *self.peers.ways.borrow() {
                let former = self.peers.ways.replace(links.clone());
                links
                    .iter()
                    .filter(|it| it.relay != way_in(&former, it.node))
                    .for_each(|it| self.reroute(it));
                self.inbox.push(Event::Links(links));
            }
            runtime::sleep(Duration::from_millis(TICK_MS)).await;
        }
    }

    /// Closes the connections that this core has made to a node, so that they are made again by the new way.
    fn reroute(&self, &Link { node, relay, .. }: &Link) {
        match relay {
            _ if self.mesh.core != 0 => {}
            Some(relay) => tracing::warn!(
                node,
                relay,
                "cannot reach another node directly, so a third one relays; check the network between the two"
            ),
            None => tracing::info!(node, "connections to another node are no longer relayed"),
        }
        for ((other, _), link) in &*self.peers.links.borrow() {
            if *other == node && node > self.config.node.id {
                link.sender.abort();
            }
        }
        if let Some(node) = self.map.node(node) {
            self.calls.each_client(|client| client.reconnect(&node.binary_addr));
        }
    }
}

impl Peers {
    /// Returns the way of this core's connections to a node.
    pub(super) fn way_to(&self, node: u64) -> Way {
        way_in(&self.ways.borrow(), node)
    }

    /// True if this core has a connection to a node, and messages of that node arrive. The connection to a frozen node, or over a
    /// link that drops packets, stays open.
    pub(in crate::driver) fn is_alive(&self, node: u64) -> bool {
        self.is_linked(node) && !self.ways.borrow().iter().any(|link| link.node == node && !link.reachable)
    }

    /// Returns the number of other nodes that are [alive](Self::is_alive).
    pub(in crate::driver) fn live_nodes(&self) -> usize {
        let nodes: HashSet<u64> = self.links.borrow().keys().map(|(node, _)| *node).collect();
        nodes.into_iter().filter(|node| self.is_alive(*node)).count()
    }

    fn tick_routes(self: &Rc<Self>) {
        let (map, own) = (self.map.get(), self.config.node.id);
        // The others refuse a node that was removed.
        let is_member = map.node(own).is_some();
        let others =
            Vec::from_iter(map.nodes.iter().map(|node| node.id).filter(|id| is_member && *id != own));
        let probes = lock(&self.routes).tick(&others, self.config.raft.heartbeat_ms);
        for probe in probes {
            runtime::spawn(self.clone().run_round(probe)).detach();
        }
    }

    async fn run_round(self: Rc<Self>, first: Probe) {
        let mut next = Some(first);
        while let Some(Probe { node, ways }) = next {
            let answers = executor::together(ways.into_iter().map(|way| self.clone().probe(node, way))).await;
            next = lock(&self.routes).on_probed(node, &Vec::from_iter(answers.into_iter().flatten()));
        }
    }

    /// Returns the way if it leads to both ports that nodes use: a firewall may block only one.
    async fn probe(self: Rc<Self>, node: u64, way: Way) -> Option<Way> {
        let (info, hello, config) = (self.map.node(node)?, self.hello(0, Purpose::Identity), self.connection);
        let both = async {
            self.greet_by(way, &hello, node, &info.peer_addr, config).await?;
            let Some(relay) = way else {
                let connection =
                    Connection::connect_by_name(&info.binary_addr, CONNECT_TIMEOUT, config).await;
                return connection.map_err(|error| error.to_string());
            };
            self.connect_through(relay, RelayTarget { node, is_binary: true }, config).await
        };
        both.await.inspect_err(|why| tracing::debug!(node, relay = way, why, "a probe has failed")).ok()?;
        Some(way)
    }

    fn node_at(&self, binary_address: &str) -> Option<u64> {
        self.map.get().nodes.iter().find(|node| node.binary_addr == binary_address).map(|node| node.id)
    }
}

impl Detours for Peers {
    fn connect(
        self: Rc<Self>,
        address: &str,
        config: ConnectionConfig,
    ) -> Option<BoxedLocal<Result<Connection, String>>> {
        let node = self.node_at(address)?;
        let (relay, target) = (self.way_to(node)?, RelayTarget { node, is_binary: true });
        Some(Box::pin(async move { self.connect_through(relay, target, config).await }))
    }

    fn core(&self) -> u32 {
        self.core
    }

    fn on_lost(&self, address: &str) {
        self.node_at(address).inspect(|node| lock(&self.routes).on_lost(*node));
    }
}
