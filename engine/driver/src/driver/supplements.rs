//! Moves the supplements of a recovery from the donors' nodes to the nodes that wait for them before they start.
//!
//! ```text
//!   donor                                      waiting node
//!   hello that asks for the identity    ──▶
//!                                       ◀──    its identity, and the name of a supplement
//!   chunks of that file, then its end   ──▶
//!                                       ◀──    the next name, or the end of the connection
//! ```
//!
//! A node that does not wait asks for nothing, as after any such hello. The donor sends in the background, so
//! two nodes can wait for each other.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::frame::{Frame, FrameKind};
use net::map::ClusterMap;
use net::peer::{Purpose, StoreInfo};
use net::protocol::ErrorCode;
use net::transport::{Connection, FrameReader, FrameSender, runtime};
use serde::{Deserialize, Serialize};

use super::clients::report;
use super::executor::{self, within};
use super::listeners::{self, PEER_HELLO_BYTES_MAX};
use super::pending_connections::PendingConnections;
use super::{Listeners, handshake};
use crate::cluster::level;
use crate::cluster::recovery::list;
use crate::config::Config;
use crate::convert;
use crate::data_dir::identity::DirStatus;
use crate::host::{files, space};

const PREFIX: &str = "supplement-";
const CHUNK_BYTES: usize = 128 << 10;
/// Pause between two attempts, and between two checks whether all has arrived.
const PAUSE: Duration = Duration::from_millis(200);
const LOG_PAUSE: Duration = Duration::from_secs(10);
/// Time limit for one frame. The receiver may be flushing a file meanwhile.
const FRAME_MAX: Duration = Duration::from_secs(60);
/// Time limit for the first request, which is sent together with the identity.
const REQUEST_MAX: Duration = Duration::from_secs(2);
/// Number of answers in a row without a request, after which a node has its supplements. A crash may have ended one of them.
const ANSWERS_MIN: u32 = 5;

/// Identifies a supplement, and names its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name {
    pub shard: u32,
    /// The node and the generation of the replica from which it was made.
    pub donor: u64,
    pub generation: u64,
    /// The node of the recovered shard.
    pub receiver: u64,
}

impl std::fmt::Display for Name {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{PREFIX}{}-{}-{}-{}", self.shard, self.donor, self.generation, self.receiver)
    }
}

impl Name {
    pub fn parse(text: &str) -> Option<Name> {
        let numbers: Option<Vec<u64>> =
            text.strip_prefix(PREFIX)?.split('-').map(|it| it.parse().ok()).collect();
        let [shard, donor, generation, receiver] = numbers?[..] else { return None };
        Some(Name { shard: shard.try_into().ok()?, donor, generation, receiver })
    }
}

/// Supplements, each with the path of its file.
type Files = Vec<(Name, PathBuf)>;

async fn put(sender: &FrameSender, kind: FrameKind, payload: &[u8]) -> Result<(), String> {
    handshake::send_bytes(sender, kind, payload)?;
    let flushed = within(FRAME_MAX, sender.flushed()).await.ok_or("the other node does not read")?;
    flushed.map_err(|error| error.to_string())
}

async fn take(reader: &mut FrameReader) -> Result<Option<Frame>, String> {
    let frame = within(FRAME_MAX, reader.read_frame()).await.ok_or("the other node sends nothing")?;
    frame.map_err(|error| error.to_string())
}

/// Starts a thread that offers supplements to their receivers, and deletes each when its receiver no longer waits.
pub fn send(config: &Arc<Config>, own: &DirStatus, map: &ClusterMap, all: Files) -> io::Result<()> {
    let mut by_node = BTreeMap::<u64, Files>::new();
    all.into_iter().for_each(|file| by_node.entry(file.0.receiver).or_default().push(file));
    let offer = |(node, files): (u64, Files)| {
        // The node may have got another address together with its recovery.
        let configured = config.cluster.node(node).map(|node| node.peer.as_str().to_owned());
        let addresses =
            map.node(node).map(|node| node.peer_addr.clone()).into_iter().chain(configured).collect();
        Offer { config: config.clone(), store: convert::store_info(own), node, addresses, files }
    };
    let offers = Vec::from_iter(by_node.into_iter().map(offer));
    let work = move || executor::run_client(move || executor::together(offers.into_iter().map(Offer::work)));
    std::thread::Builder::new().name("supplements".to_owned()).spawn(work).map(drop)
}

/// The supplements for one node.
struct Offer {
    config: Arc<Config>,
    store: StoreInfo,
    node: u64,
    addresses: Vec<String>,
    files: Files,
}

impl Offer {
    async fn work(self) {
        let (mut answers, mut logged_at) = (0, Instant::now());
        for address in self.addresses.iter().cycle() {
            match self.attempt(address).await {
                Ok(false) => answers += 1,
                Ok(true) => answers = 0,
                Err(why) if logged_at.elapsed() >= LOG_PAUSE => {
                    logged_at = Instant::now();
                    tracing::warn!(
                        node = self.node,
                        why,
                        "cannot send the keys that a recovered node lacks; trying again; check that it is recovered and runs"
                    );
                }
                Err(_) => {}
            }
            if answers >= ANSWERS_MIN {
                // If that fails, the next start offers them again.
                return self.files.iter().for_each(|(_, path)| _ = files::remove(path));
            }
            executor::pause(PAUSE).await;
        }
    }

    /// Returns true if the node has asked for anything.
    async fn attempt(&self, address: &str) -> Result<bool, String> {
        let dialed = handshake::ask_identity(&self.config, (self.store.clone(), None), self.node, address);
        let (mut reader, sender, reply) = dialed.await?;
        if reply.store.timeline != self.store.timeline {
            return Err("it was not recovered with the same reports".to_owned());
        }
        let first = within(REQUEST_MAX, take(&mut reader)).await.transpose()?.flatten();
        let mut next = first.filter(|frame| frame.kind == FrameKind::SnapshotAnswer);
        let (has_asked, mut chunk) = (next.is_some(), vec![0; CHUNK_BYTES]);
        while let Some(request) = next {
            let name = str::from_utf8(&request.payload).ok().and_then(Name::parse);
            let path = self.files.iter().find(|(own, _)| Some(*own) == name).map(|(_, path)| path);
            let mut file =
                File::open(path.ok_or("it asks for an unknown file")?).map_err(|it| it.to_string())?;
            // The receiver notices if the disk cannot read all of the file.
            while let Ok(bytes @ 1..) = file.read(&mut chunk) {
                put(&sender, FrameKind::SnapshotChunk, &chunk[..bytes]).await?;
            }
            put(&sender, FrameKind::SnapshotEnd, &[]).await?;
            next = take(&mut reader).await?;
        }
        Ok(has_asked)
    }
}

/// Answers other nodes until the `missing` supplements are durable.
pub fn receive(config: &Arc<Config>, own: &DirStatus, ports: &Listeners, missing: Files) -> io::Result<()> {
    let sockets = ports.peer.iter().map(TcpListener::try_clone).collect::<io::Result<Vec<_>>>()?;
    let (config, store, progress) = (config.clone(), convert::store_info(own), ports.progress.clone());
    executor::run_client(move || async move {
        let pending = PendingConnections::new(listeners::PENDING_MAX);
        let (missing, senders) = (RefCell::new(missing), RefCell::default());
        let inbox = Rc::new(Inbox { config, store, pending, missing, senders });
        // These tasks end with the executor.
        sockets.into_iter().for_each(|socket| _ = runtime::spawn(inbox.clone().listen(socket)).detach());
        let mut logged_at: Option<Instant> = None;
        loop {
            let nodes = BTreeSet::from_iter(inbox.missing.borrow().iter().map(|(name, _)| name.donor));
            if nodes.is_empty() {
                return;
            }
            if logged_at.is_none_or(|at| at.elapsed() >= LOG_PAUSE) {
                logged_at = Some(Instant::now());
                let nodes = list(&nodes);
                progress.set(format!("waiting for the keys that only {nodes} can read"));
                tracing::warn!(
                    "waiting for the keys that only {nodes} can read; recover and start all nodes whose reports were used. If \
                     the data of one of them is lost meanwhile, stop the others, run `ringkv recover --undo` on them, and \
                     recover without it"
                );
            }
            executor::pause(PAUSE).await;
        }
    })
}

struct Inbox {
    config: Arc<Config>,
    store: StoreInfo,
    pending: PendingConnections,
    missing: RefCell<Files>,
    /// The nodes that are sending. A second connection would write to the same file.
    senders: RefCell<BTreeSet<u64>>,
}

impl Inbox {
    async fn listen(self: Rc<Self>, socket: TcpListener) {
        let admit = |connection| _ = runtime::spawn(self.clone().answer(connection)).detach();
        listeners::accept_each(socket, &self.config, PEER_HELLO_BYTES_MAX, admit).await;
    }

    async fn answer(self: Rc<Self>, mut connection: Connection) {
        let cores_of = |_| Some(u32::MAX);
        let hello =
            listeners::read_peer_hello(&self.config, level::FLOOR, &self.store, cores_of, &mut connection);
        let hello = match self.pending.hear(hello).await {
            Some(Ok(Some(hello))) => hello,
            Some(Err(refusal)) => return listeners::refuse(connection, &refusal).await,
            Some(Ok(None)) | None => return,
        };
        let is_donor = hello.store.timeline == self.store.timeline && self.next_from(hello.node).is_some();
        if hello.purpose != Purpose::Identity || (is_donor && !self.senders.borrow_mut().insert(hello.node)) {
            let why = "this node has not started yet".to_owned();
            return listeners::refuse(connection, &report(ErrorCode::BadMessage, why)).await;
        }
        let (mut reader, sender) = connection.split();
        handshake::send_identity(&sender, &self.config, self.store.clone(), None);
        if is_donor {
            let _ = self.fetch_all(hello.node, &mut reader, &sender).await;
            self.senders.borrow_mut().remove(&hello.node);
        }
        within(REQUEST_MAX, sender.flushed()).await;
        sender.close();
    }

    fn next_from(&self, donor: u64) -> Option<(Name, PathBuf)> {
        self.missing.borrow().iter().find(|(name, _)| name.donor == donor).cloned()
    }

    async fn fetch_all(
        &self,
        donor: u64,
        reader: &mut FrameReader,
        sender: &FrameSender,
    ) -> Result<(), String> {
        while let Some((name, path)) = self.next_from(donor) {
            put(sender, FrameKind::SnapshotAnswer, name.to_string().as_bytes()).await?;
            fetch(reader, &path).await?;
            self.missing.borrow_mut().retain(|(other, _)| *other != name);
        }
        Ok(())
    }
}

/// Receives a file, durably.
async fn fetch(reader: &mut FrameReader, path: &Path) -> Result<(), String> {
    let failed = |error: io::Error| {
        tracing::warn!(path = %path.display(), %error, "cannot store the keys from another node; check the disk");
        error.to_string()
    };
    let draft = path.with_extension("part");
    let create = || files::remove(&draft).and_then(|()| files::create(&draft));
    let mut file = space::wait_for_room("receiving a supplement", create).map_err(failed)?;
    loop {
        match take(reader).await? {
            Some(frame) if frame.kind == FrameKind::SnapshotChunk => {
                file.write_all(&frame.payload).map_err(failed)?
            }
            Some(frame) if frame.kind == FrameKind::SnapshotEnd => break,
            _ => return Err("the connection has ended".to_owned()),
        }
    }
    let core = path.parent().expect("it lies in the directory of a core");
    let stored = files::sync_file(&file).and_then(|()| files::rename(&draft, path));
    stored.and_then(|()| files::sync(core)).map_err(failed)
}
