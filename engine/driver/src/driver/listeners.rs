//! The listeners of the node: they accept connections, read the hello, and pass each connection to the core
//! that it asks for.

use std::cell::Cell;
use std::io;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use net::peer::{PEER_VERSIONS, PeerHello, Purpose, StoreInfo, decode_peer_hello};
use net::protocol::{
    ClientHello, Encoder, ErrorCode, ErrorReport, PROTOCOL_VERSIONS, Request, decode_client_hello,
    is_node_hello,
};
use net::transport::{Connection, ConnectionConfig, Detached, Handoff, Listener, runtime};
use net::version::{FLOOR, Level};

use super::authenticate::{Port, read_hello};
use super::clients::{greeting, report};
use super::gateway::Gateway;
use super::mesh::{ConnectionSlot, Protocol};
use super::pending_connections::PendingConnections;
use super::{Driver, Listeners, MeshMessage, handshake};
use crate::access::{Caller, audit};
use crate::config::Config;
use crate::core::ReadStart;
use crate::machine::directive::is_transaction;

/// Size limit of the first frame: a connection without a hello is not identified, and must not use much
/// memory.
pub(super) const PEER_HELLO_BYTES_MAX: u32 = 256 << 10;
pub(super) const CLIENT_HELLO_BYTES_MAX: u32 = 16 << 10;
/// Number of connections at the peer port that may wait for their hello.
pub(super) const PENDING_MAX: usize = 256;
/// Number of characters from an unknown sender that are logged.
const SHOWN_MAX: usize = 64;
/// Pause after a failed accept: the process may have run out of file descriptors for a moment.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Number of accepts between two pauses. A connection that makes room for a new one is closed only when its task runs. Without
/// the pauses, a long queue of connections would take the descriptors that the storage engine needs.
const BURST_MAX: usize = 32;
const BURST_PAUSE: Duration = Duration::from_micros(100);
/// Time between two log messages about failed accepts.
const ACCEPT_LOG_PAUSE: Duration = Duration::from_secs(10);

/// Starts to accept connections on all ports.
pub(super) fn open(driver: &Rc<Driver>, listeners: Listeners) {
    for listener in listeners.binary {
        runtime::spawn(accept_clients(driver.clone(), listener)).detach();
    }
    let pending = Rc::new(PendingConnections::new(PENDING_MAX));
    for listener in listeners.peer {
        runtime::spawn(accept_peers(driver.clone(), pending.clone(), listener)).detach();
    }
}

async fn accept_clients(driver: Rc<Driver>, listener: TcpListener) {
    let mut next_core = 0;
    let admit = |connection: Connection| {
        let limit = driver.mesh.node.connections_max();
        let (slot, excess) = driver.mesh.take_slot(Protocol::Binary, limit);
        if excess > driver.mesh.node.refused_max() {
            // The connection is closed without a refusal: file descriptors must be left for the node's own
            // files.
            return;
        }
        // A client that has not logged in must not take the slot of a client with credentials.
        let is_full = excess > 0 && !driver.mesh.node.anonymous.close_oldest();
        let any_core = next_core;
        next_core = (next_core + 1) % driver.mesh.cores();
        runtime::spawn(admit_client(driver.clone(), connection, slot, any_core, is_full)).detach();
    };
    accept_each(listener, &driver.config, CLIENT_HELLO_BYTES_MAX, admit).await;
}

/// Reads a client's hello, and passes the connection to the core that it asks for, or else to `any_core`.
async fn admit_client(
    driver: Rc<Driver>,
    mut connection: Connection,
    mut slot: ConnectionSlot,
    any_core: u32,
    is_full: bool,
) {
    let mut caller = Caller::new(&driver.clients.guard, "binary", connection.socket().peer_address());
    // A connection beyond the limit is not registered: closing it would free no slot.
    let awaited = (!is_full).then(|| driver.mesh.node.anonymous.enter(&*connection.socket()));
    let has_room = |is_node: bool| {
        let own = is_node.then(|| driver.mesh.node_slot(driver.map.get().nodes.len())).flatten();
        own.map(|own| slot = own).is_some() || !is_full
    };
    let knows_store = |store| driver.peers.knows_store(store);
    let port = Port { config: &driver.config, level: driver.map.level(), knows_store: &knows_store };
    let hello = read_client_hello(&port, &mut connection, &mut caller, has_room).await;
    drop(awaited);
    let core = match hello {
        // The client's map may be from a time when the node had more cores.
        Ok(Some(hello)) => hello.wants_core.unwrap_or(any_core) % driver.mesh.cores(),
        Ok(None) => return,
        Err(error) => {
            tracing::debug!(%error, "refused a client connection during the handshake");
            return refuse(connection, &error).await;
        }
    };
    let handoff = connection.into_handoff();
    match core {
        core if core == driver.mesh.core => serve_client(&driver, handoff, caller, slot),
        core => driver.mesh.send(core, MeshMessage::Client(handoff, caller, slot)),
    }
}

/// Serves a client whose hello was read by this core or another one.
pub(super) fn serve_client(driver: &Rc<Driver>, handoff: Handoff, caller: Caller, slot: ConnectionSlot) {
    let map = driver.core.borrow().map();
    let hello =
        greeting(driver.config.node.id, driver.mesh.core, &driver.limits, map, driver.cluster_identity());
    let driver = driver.clone();
    runtime::spawn(async move {
        let start_read = |time: &super::BatchTime, origin, request: &Request| {
            if is_transaction(&request.op) {
                Gateway::new(driver.clone()).answer_transaction(origin, request.clone());
                return ReadStart::Pending;
            }
            driver.start_read(time, (origin, request.id), request.shard, request.namespace, &request.op)
        };
        driver.clients.serve(handoff, caller, hello, &start_read).await;
        drop(slot);
    })
    .detach();
}

async fn accept_peers(driver: Rc<Driver>, pending: Rc<PendingConnections>, listener: TcpListener) {
    let admit = |connection: Connection| {
        driver.mesh.node.peer_accepts.fetch_add(1, Ordering::Relaxed);
        runtime::spawn(admit_peer(driver.clone(), pending.clone(), connection)).detach();
    };
    accept_each(listener, &driver.config, PEER_HELLO_BYTES_MAX, admit).await;
}

/// Reads a peer's hello, and passes the connection to the core that it asks for.
async fn admit_peer(driver: Rc<Driver>, pending: Rc<PendingConnections>, mut connection: Connection) {
    let (level, own) = (driver.map.level(), &driver.peers.store());
    let cores_of = |node| driver.map.cores_of(node);
    let caller = Caller::new(&driver.clients.guard, "peer", connection.socket().peer_address());
    let hello = read_peer_hello(&driver.config, level, own, cores_of, &mut connection);
    let Some(read) = pending.hear(hello).await else { return };
    let hello = match read {
        Ok(Some(hello)) => hello,
        Ok(None) => return,
        Err(refusal) => {
            audit_refusal(&caller, &refusal);
            driver.peers.refusals.log(&refusal);
            return refuse(connection, &refusal).await;
        }
    };
    if hello.purpose == Purpose::Identity && hello.relay_to.is_none() {
        hello.run.as_ref().inspect(|run| driver.peers.on_question(&hello, run));
        return pending.hear(driver.answer_call(connection, hello)).await.unwrap_or_default();
    }
    if hello.purpose == Purpose::Messages
        && let Err(refusal) = driver.peers.admit(hello.node, hello.store.store, hello.run.clone()).await
    {
        driver.peers.refusals.log(&refusal);
        return refuse(connection, &refusal).await;
    }
    let handoff = connection.into_handoff();
    match (hello.wants_core, hello.relay_to) {
        (core, Some(target)) => driver.mesh.send(core, MeshMessage::Relay(handoff, target)),
        (core, None) if core == driver.mesh.core => serve_peer(&driver, handoff, hello),
        (core, None) => driver.mesh.send(core, MeshMessage::Peer(handoff, Box::new(hello))),
    }
}

/// Serves a peer whose hello was read by this core or another one.
pub(super) fn serve_peer(driver: &Rc<Driver>, handoff: Handoff, hello: PeerHello) {
    match hello.purpose {
        Purpose::Messages => runtime::spawn(driver.peers.clone().accept(handoff, hello)).detach(),
        Purpose::Snapshot => runtime::spawn(driver.clone().receive_snapshot(handoff, hello)).detach(),
        Purpose::Identity => return,
    };
}

/// Passes each new connection to `admit`, with the limits for a hello. [`Connection::from_handoff`] later sets the final
/// limits. Never returns.
pub(super) async fn accept_each(
    listener: TcpListener,
    ours: &Config,
    frame_bytes_max: u32,
    mut admit: impl FnMut(Connection),
) {
    let config = ConnectionConfig { frame_bytes_max, ..ConnectionConfig::default() };
    let tls = ours.security.credentials.tls.as_ref();
    let attach = |fd: OwnedFd| Connection::attach(Detached::accepted(fd, tls), config);
    accept_sockets(listener, |fd| attach(fd).into_iter().for_each(&mut admit)).await;
}

/// Passes each new socket to `admit`. Never returns.
pub async fn accept_sockets(listener: TcpListener, mut admit: impl FnMut(OwnedFd)) {
    let listener =
        Listener::from_std(listener).expect("cannot watch a port; raise nofile or fs.epoll.max_user_watches");
    loop {
        for _ in 0..BURST_MAX {
            match listener.accept().await {
                Ok(fd) => admit(fd),
                Err(error) => accept_failed(&error).await,
            }
        }
        runtime::sleep(BURST_PAUSE).await;
    }
}

/// Pauses after a failed accept, and logs the error at intervals.
async fn accept_failed(error: &io::Error) {
    thread_local! {
        static LOGGED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    if LOGGED_AT.get().is_none_or(|at| at.elapsed() >= ACCEPT_LOG_PAUSE) {
        LOGGED_AT.set(Some(Instant::now()));
        tracing::warn!(%error, "cannot accept connections, trying again; check the limit on open files");
    }
    runtime::sleep(ACCEPT_PAUSE).await;
}

/// Writes a failed handshake to the audit log if the reason is a wrong certificate or secret.
fn audit_refusal(caller: &Caller, refusal: &ErrorReport) {
    if refusal.code == ErrorCode::Unauthenticated {
        caller.note_failed_login(audit::UNKNOWN);
    }
}

/// Reads a client's hello, and logs the client in. Returns `None` if the client gave up, and an error if it must be refused.
/// `has_room` is told whether the client is another node.
async fn read_client_hello(
    port: &Port<'_>,
    connection: &mut Connection,
    caller: &mut Caller,
    has_room: impl FnOnce(bool) -> bool,
) -> Result<Option<ClientHello>, ErrorReport> {
    let ours = port.config;
    let hello = read_hello(connection, &ours.security.credentials).await;
    let Some((frame, proof)) = hello.inspect_err(|refusal| audit_refusal(caller, refusal))? else {
        return Ok(None);
    };
    let is_marked = is_node_hello(&frame);
    let full = !has_room(is_marked && proof.may_be_node(&ours.security.credentials));
    let refusal = match decode_client_hello(&frame) {
        Err(error) => report(ErrorCode::BadMessage, error.to_string()),
        Ok(hello) if PROTOCOL_VERSIONS.common(hello.versions).is_none() => report(
            ErrorCode::UnsupportedVersion,
            format!(
                "the client uses protocol version {}, this server supports {PROTOCOL_VERSIONS}; use a matching client",
                hello.versions
            ),
        ),
        Ok(_) if full => report(
            ErrorCode::TooManyConnections,
            "the server has reached limits.connections_max; close some connections, or raise the limit"
                .to_owned(),
        ),
        Ok(mut hello) => {
            return port.log_in(proof, hello.login.take(), is_marked, caller).map(|()| Some(hello));
        }
    };
    Err(refusal)
}

/// Reads a peer's hello. Returns `None` if the peer gave up or must learn a number of cores first, and an error if it must be refused. `level` is the feature
/// level of the cluster; `own` describes this node's data directory; `cores_of` returns the number of cores of a node in
/// the cluster.
pub(super) async fn read_peer_hello(
    ours: &Config,
    level: Level,
    own: &StoreInfo,
    cores_of: impl Fn(u64) -> Option<u32>,
    connection: &mut Connection,
) -> Result<Option<PeerHello>, ErrorReport> {
    let credentials = &ours.security.credentials;
    let Some((frame, proof)) = read_hello(connection, credentials).await? else { return Ok(None) };
    let hello = decode_peer_hello(&frame);
    // This comes first, because the other refusals describe the cluster.
    hello.iter().try_for_each(|hello| proof.check_node(hello.node, credentials))?;
    let refusal = match hello {
        Err(error) => report(ErrorCode::BadMessage, error.to_string()),
        Ok(hello) if PEER_VERSIONS.common(hello.versions).is_none() => report(
            ErrorCode::UnsupportedVersion,
            format!(
                "the other node uses peer protocol version {}, this node supports {PEER_VERSIONS}; use matching \
                 releases",
                hello.versions
            ),
        ),
        Ok(hello) if hello.cluster_id != ours.cluster.id => report(
            ErrorCode::WrongCluster,
            format!(
                "node {} belongs to cluster `{}`, this node to `{}`; check cluster.id and the addresses",
                hello.node,
                shortened(&hello.cluster_id),
                ours.cluster.id
            ),
        ),
        Ok(hello) if hello.level < level => unsupported(hello.node, hello.level, level),
        // One of the two has another number of cores than the other one knows. The caller tries again.
        Ok(hello)
            if hello.wants_core >= ours.cores()
                || cores_of(hello.node).is_some_and(|it| hello.core >= it) =>
        {
            return Ok(None);
        }
        // Any node may ask for this node's identity, even one that is about to join.
        Ok(hello) if hello.purpose == Purpose::Identity && hello.relay_to.is_none() => {
            return Ok(Some(hello));
        }
        Ok(hello) if cores_of(hello.node).is_none() => report(
            ErrorCode::BadMessage,
            format!(
                "node {} is not in this node's cluster map; add a node with `ringkv serve --join`",
                hello.node
            ),
        ),
        Ok(hello) => match handshake::conflict((ours.node.id, own), (hello.node, &hello.store)) {
            Some(why) => report(ErrorCode::WrongCluster, why),
            None => return Ok(Some(hello)),
        },
    };
    Err(refusal)
}

/// Returns the reason for refusing a node that supports a lower feature level than the cluster uses.
pub(super) fn unsupported(node: u64, supported: Level, used: Level) -> ErrorReport {
    let remedy = match supported < FLOOR {
        true => {
            "a rolling upgrade from there is not possible. Stop all nodes and start them with this version, without any \
             cluster.level_max below 8; see \"Older clusters\" in docs/upgrades.md"
        }
        false => "start a newer version of RingKV there",
    };
    let why = format!(
        "node {node} supports feature levels up to {supported}, but this node uses level {used}; {remedy}"
    );
    report(ErrorCode::UnsupportedVersion, why)
}

/// Shortens and escapes text from an unknown sender for the log.
fn shortened(text: &str) -> String {
    text.chars().take(SHOWN_MAX).flat_map(char::escape_debug).collect()
}

pub(super) async fn refuse(connection: Connection, refusal: &ErrorReport) {
    let mut encoder = Encoder::new(ERROR_FRAME_BYTES_MAX);
    handshake::send_last(connection, |buffer| encoder.error(refusal, buffer)).await;
}

/// Size limit of an error report.
const ERROR_FRAME_BYTES_MAX: u32 = 64 << 10;
