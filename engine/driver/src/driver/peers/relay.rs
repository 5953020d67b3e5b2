//! Connections through a third node, and this node's service as that relay.
//!
//! ```text
//!   node ── hello that names a node and a port ──▶ relay ── connects ──▶ port of the other node
//!        ◀─ reply with that port's address ──────
//!        ◀═════ handshakes and frames, as on a direct connection ═════▶
//! ```
//!
//! Invariant: a relay connects only for a node of its cluster map, and only to an address of that map.

use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use net::frame::FrameKind;
use net::peer::{PeerHello, PeerHelloReply, Purpose, RelayTarget, decode_peer_hello_reply};
use net::protocol::{ErrorCode, decode_error};
use net::transport::{Connection, ConnectionConfig, Handoff};

use super::Peers;
use crate::cluster::routes::Way;
use crate::driver::clients::report;
use crate::driver::handshake::{self, CONNECT_TIMEOUT, Greeted, HandshakeError};
use crate::driver::listeners::refuse;
use crate::driver::mesh::ConnectionSlot;
use crate::driver::{Driver, Protocol, executor};
use crate::lock;

/// Time limit for the reply of a relay, which may wait for its own connection.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Peers {
    /// True for the identity of the data directory of a node of this cluster.
    pub(crate) fn knows_store(&self, store: u64) -> bool {
        let is_linked = self.links.borrow().values().any(|link| link.greeting.store == store);
        let is_listed = self.map.get().nodes.iter().any(|node| node.store == store);
        store != 0 && (is_linked || is_listed || self.store().store == store)
    }

    /// Connects to the peer port of a node by the present way, and exchanges hellos.
    pub async fn greet(
        &self,
        hello: &PeerHello,
        node: u64,
        address: &str,
        config: ConnectionConfig,
    ) -> Result<Greeted, HandshakeError> {
        let greeted = self.greet_by(self.way_to(node), hello, node, address, config).await;
        greeted.inspect_err(|_| lock(&self.routes).on_lost(node))
    }

    pub(super) async fn greet_by(
        &self,
        way: Way,
        hello: &PeerHello,
        node: u64,
        address: &str,
        config: ConnectionConfig,
    ) -> Result<Greeted, HandshakeError> {
        let hello = &PeerHello { run: Some(self.introduce(node)), ..hello.clone() };
        let Some(relay) = way else {
            return handshake::dial(&self.config, hello, node, address, config).await;
        };
        let connection = self.connect_through(relay, RelayTarget { node, is_binary: false }, config).await?;
        let connection = handshake::authenticate(&self.config, connection, node, address).await?;
        handshake::greet(connection, hello, node, address).await
    }

    /// Returns a new connection to a port of another node, through a relay.
    pub(super) async fn connect_through(
        &self,
        relay: u64,
        target: RelayTarget,
        config: ConnectionConfig,
    ) -> Result<Connection, String> {
        let connect = async {
            let info = self.map.node(relay).ok_or("it has left the cluster")?;
            let connection = Connection::connect_by_name(&info.peer_addr, CONNECT_TIMEOUT, config).await?;
            let connection = handshake::authenticate(&self.config, connection, relay, &info.peer_addr).await;
            let mut connection = connection.map_err(String::from)?;
            let (hello, mut frame) = (
                self.hello(self.core % self.map.cores_of(relay).unwrap_or(1), Purpose::Identity),
                BytesMut::new(),
            );
            self.encoder.borrow_mut().hello(&PeerHello { relay_to: Some(target), ..hello }, &mut frame)?;
            connection.send(&frame).await?;
            let reply = executor::within(REPLY_TIMEOUT, connection.read_frame()).await;
            let reply = reply.transpose()?.flatten().ok_or("no answer")?;
            if reply.kind == FrameKind::Error {
                return Err(decode_error(&reply)?.message.into());
            }
            let server = decode_peer_hello_reply(&reply)?.relayed_to;
            Ok(connection.relayed_to(server.ok_or("it is of an earlier release")?))
        };
        connect
            .await
            .map_err(|error: Box<dyn std::error::Error>| format!("node {relay} does not relay: {error}"))
    }
}

impl Driver {
    /// Counts a socket of a relayed connection, so that it takes no file descriptor of the engine. Beyond the slots for nodes,
    /// it takes those of clients, and then those for refusals, half of which are left to the connections between peer ports.
    fn slot_for(&self, target: RelayTarget) -> Option<ConnectionSlot> {
        if let Some(slot) = self.mesh.node_slot(self.map.get().nodes.len()) {
            return Some(slot);
        }
        let node = &self.mesh.node;
        let (slot, excess) = self.mesh.take_slot(Protocol::Binary, node.connections_max());
        if excess > 0 {
            node.anonymous.close_oldest();
        }
        let reserve = if target.is_binary { node.refused_max() / 2 } else { node.refused_max() };
        (excess <= reserve).then_some(slot)
    }

    /// Relays the connection of another node until it ends.
    pub(in crate::driver) async fn relay(self: Rc<Self>, handoff: Handoff, target: RelayTarget) {
        // A node may pause reading from a client for longer than from a peer.
        let config = if target.is_binary { ConnectionConfig::default() } else { self.peers.connection };
        let Ok(mut near) = Connection::from_handoff(handoff, config) else { return };
        let slots = [(); 2].map(|()| self.slot_for(target));
        let far = match self.map.node(target.node) {
            None => Err(format!("node {} is not in its cluster map", target.node)),
            Some(_) if slots.iter().any(Option::is_none) => {
                let why = "the relay of a broken link has reached limits.connections_max; raise that limit";
                self.peers.refusals.log(&report(ErrorCode::TooManyConnections, why.to_owned()));
                Err(why.to_owned())
            }
            Some(node) => {
                let address = if target.is_binary { node.binary_addr } else { node.peer_addr };
                let far = Connection::connect_by_name(&address, CONNECT_TIMEOUT, config).await;
                far.map_err(|error| format!("{address}: {error}"))
            }
        };
        let far = match far {
            Ok(far) => far,
            Err(why) => return refuse(near, &report(ErrorCode::BadMessage, why)).await,
        };
        let (relayed_to, mut frame) = (Some(far.socket().peer_address()), BytesMut::new());
        let reply = PeerHelloReply { relayed_to, ..self.peers.hello_reply() };
        let encoded = self.peers.encoder.borrow_mut().hello_reply(&reply, &mut frame);
        if encoded.is_ok()
            && near.send(&frame).await.is_ok()
            && let Err(error) = near.relay(far).await
        {
            tracing::debug!(node = target.node, %error, "a relayed connection broke");
        }
    }
}
