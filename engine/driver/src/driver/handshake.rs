//! Handshakes between nodes: connecting to a peer for a purpose, and answering a peer that only asks for this
//! node's identity.

use std::time::Duration;

use bytes::BytesMut;
use net::frame::{FrameKind, FrameTooLong, FrameWriter};
use net::peer::{
    PEER_VERSION, PEER_VERSIONS, PeerEncoder, PeerHello, PeerHelloReply, Purpose, Run, StoreInfo,
    decode_peer_hello_reply,
};
use net::protocol::{ErrorCode, ErrorReport};
use net::transport::names;
use net::transport::{Connection, ConnectionConfig, FrameReader, FrameSender, LinkError};
use net::types::RequestId;
use thiserror::Error;

use super::authenticate::{Proof, unauthenticated};
use super::clients::report;
use super::executor::within;
use super::listeners::{PEER_HELLO_BYTES_MAX, unsupported};
use crate::cluster::level;
use crate::cluster::timeline::{self, Timeline};
use crate::config::Config;

/// Time limit for the connection, and again for the answer to the hello.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of addresses of a host name that are tried. With more, a peer that does not answer would take too long.
const ADDRESSES_MAX: usize = 8;
/// Time limit for sending a reply.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Size limit of a hello.
const HELLO_BYTES_MAX: u32 = 1 << 20;

/// Errors of a handshake.
#[derive(Clone, Debug, Error)]
pub(super) enum HandshakeError {
    /// The other node refused the connection.
    #[error("{0}")]
    Refused(ErrorReport),
    /// No connection was possible: nothing listens at the address, or it cannot be reached.
    #[error("{0}")]
    Unreachable(String),
    /// There was a connection, but no answer, or that of another node.
    #[error("{0}")]
    Failed(String),
}

impl From<String> for HandshakeError {
    fn from(why: String) -> HandshakeError {
        HandshakeError::Failed(why)
    }
}

impl From<HandshakeError> for String {
    fn from(error: HandshakeError) -> String {
        error.to_string()
    }
}

/// A connection to another node after the handshake.
pub(super) type Greeted = (FrameReader, FrameSender, PeerHelloReply);
type Encoded = Result<(), FrameTooLong>;

/// Connects to the core `hello.wants_core` of `node`, and exchanges hellos. If `address` is a host name, it
/// tries up to 8 of its addresses, one after the other: two connections at the same time would replace each other.
pub(super) async fn dial(
    ours: &Config,
    hello: &PeerHello,
    node: u64,
    address: &str,
    config: ConnectionConfig,
) -> Result<Greeted, HandshakeError> {
    let resolved = names::resolve(address, CONNECT_TIMEOUT).await.map_err(HandshakeError::Unreachable);
    let mut sockets = resolved?.into_iter().take(ADDRESSES_MAX);
    let first = sockets.next().expect("the resolver returns at least one address");
    let dial_one = async |socket| {
        let connection = Connection::connect(socket, CONNECT_TIMEOUT, config).await;
        let connection = connection.map_err(|error| HandshakeError::Unreachable(error.to_string()))?;
        greet(authenticate(ours, connection, node, address).await?, hello, node, socket).await
    };
    let mut result = dial_one(first).await;
    for socket in sockets {
        if matches!(result, Ok(_) | Err(HandshakeError::Refused(_))) {
            break;
        }
        let next = dial_one(socket).await;
        // If something listens at an address, that counts more than an address without a listener.
        if !matches!((&result, &next), (Err(HandshakeError::Failed(_)), Err(HandshakeError::Unreachable(_))))
        {
            result = next;
        }
    }
    result
}

/// Performs the handshakes for TLS or the cluster secret, and checks that the other end is `node`.
pub(super) async fn authenticate(
    ours: &Config,
    connection: Connection,
    node: u64,
    address: &str,
) -> Result<Connection, HandshakeError> {
    let credentials = &ours.security.credentials;
    let connection = match connection.authenticate(credentials, address, CONNECT_TIMEOUT).await {
        Ok(connection) => connection,
        Err(LinkError::Untrusted(why)) => {
            return Err(HandshakeError::Refused(unauthenticated(format!("{address}: {why}"))));
        }
        Err(LinkError::Reported(report)) => return Err(HandshakeError::Refused(report)),
        Err(error) => return Err(HandshakeError::Failed(error.to_string())),
    };
    if credentials.tls.is_some() {
        let proof = connection.socket().subject().map_or(Proof::Nothing, Proof::Certificate);
        proof.check_node(node, credentials).map_err(|refusal| format!("{address}: {}", refusal.message))?;
    }
    Ok(connection)
}

/// Exchanges hellos. `socket` is the address of the other end, for messages.
pub(super) async fn greet(
    connection: Connection,
    hello: &PeerHello,
    node: u64,
    socket: impl std::fmt::Display,
) -> Result<Greeted, HandshakeError> {
    let (mut reader, sender) = connection.split();
    send(&sender, |buffer| PeerEncoder::new(0, HELLO_BYTES_MAX).hello(hello, buffer))?;
    let reply = within(CONNECT_TIMEOUT, reader.read_frame()).await;
    let reply = reply.ok_or_else(|| "no answer to the handshake".to_owned())?;
    match reply.map_err(|error| error.to_string())? {
        Some(frame) if frame.kind == FrameKind::PeerHelloReply => {
            let reply = decode_peer_hello_reply(&frame).map_err(|error| error.to_string())?;
            if reply.node != node || reply.core != hello.wants_core {
                let why = format!(
                    "expected node {node} core {} at {socket}, found node {} core {}; correct the address in \
                     [[cluster.nodes]]",
                    hello.wants_core, reply.node, reply.core
                );
                return Err(HandshakeError::Failed(why));
            }
            if reply.level < level::FLOOR {
                return Err(HandshakeError::Refused(unsupported(node, reply.level, level::FLOOR)));
            }
            if hello.purpose != Purpose::Identity
                && let Some(why) = conflict((hello.node, &hello.store), (node, &reply.store))
            {
                return Err(HandshakeError::Refused(report(ErrorCode::WrongCluster, why)));
            }
            Ok((reader, sender, reply))
        }
        Some(frame) if frame.kind == FrameKind::Error => Err(net::protocol::decode_error(&frame)
            .map_or_else(|error| HandshakeError::Failed(error.to_string()), HandshakeError::Refused)),
        Some(frame) => Err(HandshakeError::Failed(format!("unexpected {:?} frame", frame.kind))),
        None => Err(HandshakeError::Failed("closed during the handshake".to_owned())),
    }
}

/// Returns why two nodes must not exchange messages, because their data belong to different timelines, or to
/// different clusters with the same name. A node with a new data directory has no timeline yet.
pub(super) fn conflict(one: (u64, &StoreInfo), other: (u64, &StoreInfo)) -> Option<String> {
    let of = |(node, store): (u64, &StoreInfo)| (node, Timeline(store.timeline));
    let both = one.1.settled && other.1.settled;
    both.then(|| timeline::conflict(of(one), of(other)).or_else(|| founded_apart(one, other))).flatten()
}

/// Returns a reason if the nodes come from different foundings.
fn founded_apart(one: (u64, &StoreInfo), other: (u64, &StoreInfo)) -> Option<String> {
    let has = |info: &StoreInfo, store: u64| info.founders.iter().any(|founder| founder.store == store);
    let lists = |info: &StoreInfo, of: &StoreInfo| has(info, of.store);
    let are_founders = lists(one.1, one.1) && lists(other.1, other.1);
    // Nodes that joined later have learned the founders of their cluster.
    let share_none = !one.1.founders.is_empty()
        && !other.1.founders.is_empty()
        && !one.1.founders.iter().any(|founder| has(other.1, founder.store));
    (share_none || (are_founders && !lists(one.1, other.1) && !lists(other.1, one.1))).then(|| {
        format!(
            "nodes {} and {} belong to different clusters with the same cluster.id; check the addresses in \
             [[cluster.nodes]]",
            one.0, other.0
        )
    })
}

/// Returns this node's hello from its first core, asking for the identity of another node.
pub(super) fn hello(ours: &Config, store: StoreInfo) -> PeerHello {
    PeerHello {
        versions: PEER_VERSIONS,
        node: ours.node.id,
        core: 0,
        cluster_id: ours.cluster.id.clone(),
        wants_core: 0,
        purpose: Purpose::Identity,
        store,
        vote_hold_ms: 0,
        level: level::supported(ours),
        relay_to: None,
        run: None,
    }
}

/// Returns this node's reply to such a hello.
pub(super) fn reply(ours: &Config, store: StoreInfo) -> PeerHelloReply {
    PeerHelloReply {
        version: PEER_VERSION,
        node: ours.node.id,
        core: 0,
        store,
        vote_hold_ms: 0,
        level: level::supported(ours),
        relayed_to: None,
        run: None,
    }
}

/// Asks `node` for its identity. This node has the data directory `store`.
pub(super) async fn ask_identity(
    ours: &Config,
    (store, run): (StoreInfo, Option<Run>),
    node: u64,
    address: &str,
) -> Result<Greeted, HandshakeError> {
    dial(ours, &PeerHello { run, ..hello(ours, store) }, node, address, ConnectionConfig::default()).await
}

/// Queues the identity of this node.
pub(super) fn send_identity(sender: &FrameSender, config: &Config, store: StoreInfo, run: Option<Run>) {
    let reply = PeerHelloReply { run, ..reply(config, store) };
    // The other node asks again.
    let _ = send(sender, |buffer| PeerEncoder::new(0, HELLO_BYTES_MAX).hello_reply(&reply, buffer));
}

/// Queues a frame with these bytes, after a hello that has asked for the identity.
pub(super) fn send_bytes(sender: &FrameSender, kind: FrameKind, payload: &[u8]) -> Result<(), String> {
    send(sender, |out| {
        let mut frame =
            FrameWriter::begin(out, kind, RequestId(0), &[], payload.len(), PEER_HELLO_BYTES_MAX)?;
        frame.put(payload);
        frame.finish();
        Ok(())
    })
}

/// Queues the frame that `encode` writes.
pub(super) fn send(
    sender: &FrameSender,
    encode: impl FnOnce(&mut BytesMut) -> Encoded,
) -> Result<(), String> {
    sender.append(encode).map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Sends one frame, and closes the connection.
pub(super) async fn send_last(connection: Connection, encode: impl FnOnce(&mut BytesMut) -> Encoded) {
    let (_reader, sender) = connection.split();
    if send(&sender, encode).is_ok() {
        within(FLUSH_TIMEOUT, sender.flushed()).await;
    }
    sender.close();
}

#[cfg(test)]
mod tests {
    use net::peer::Founder;

    use super::*;

    #[test]
    fn founders_of_different_clusters_exchange_no_messages() {
        let info = |store, founders: [u64; 2]| {
            let founders = (1..).zip(founders).map(|(node, store)| Founder { node, store }).collect();
            StoreInfo { store, settled: true, founders, timeline: 0 }
        };
        let own = info(10, [10, 20]);
        assert_eq!(conflict((1, &own), (2, &info(20, [10, 20]))), None);
        assert_eq!(conflict((1, &own), (2, &info(21, [10, 20]))), None, "it replaces a lost directory");
        let why = conflict((1, &own), (2, &info(21, [11, 21]))).expect("another cluster");
        assert!(why.contains("different clusters"), "{why}");
        assert!(conflict((1, &own), (3, &info(30, [11, 21]))).is_some(), "it has joined that cluster");
    }
}
