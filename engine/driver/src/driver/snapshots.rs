//! Transfer of snapshots between nodes, each on a connection of its own.
//!
//! ```text
//!   leader's core                                             follower's core
//!     Effect::SendSnapshot                                      peer port: purpose Snapshot
//!       thread: take or pin, read ──chunks──▶ task ══TCP══▶ task ──chunks──▶ thread: write, verify
//!     Event::SnapshotSent  ◀───────────────── end ◀═══════════ end    Event::SnapshotReceived
//! ```
//!
//! A thread reads or writes the files for the duration of the transfer, with a few chunks queued between it
//! and the executor. So memory is bounded, and the executor never blocks. After an interrupted transfer the
//! received data stay on disk, and the next transfer continues from there. Only the snapshot store knows of a
//! snapshot that is not complete and verified.

use std::io::{self, Read};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::frame::Frame;
use net::peer::{
    PeerEncoder, PeerHello, Purpose, SnapshotAnswer, SnapshotEnd, SnapshotHeader, decode_snapshot_answer,
    decode_snapshot_chunk, decode_snapshot_end, decode_snapshot_header,
};
use net::transport::{Connection, ConnectionConfig, FrameReader, FrameSender, Handoff, runtime};
use raft::Index;

use super::handshake::send;
use super::listeners::refuse;
use super::{Driver, Transfers, executor};
use crate::cluster::replica_id;
use crate::convert;
use crate::core::{Arrival, Engine, Event, ReceivedSnapshot, ReplicaId, SnapshotOffer, Transfer};
use crate::data_dir::snapshot::{Manifest, PinnedSnapshot, ReceiveError, SnapshotStore, TakeError, TakenTo};
use crate::host::{background, files};
use crate::store::{RocksShared, StorageEngine};
use crate::width::{u64_of, usize_of};

/// Size of a chunk: large enough for a low cost, small enough not to delay others.
const CHUNK_BYTES: usize = 128 << 10;
/// Number of chunks queued between a thread and its executor. They cover the wait for the next batch of values from the disk.
const CHUNKS_QUEUED_MAX: usize = 16;
/// Bytes of a snapshot that are queued for the network. A short queue keeps the data at the node's send rate.
const SEND_QUEUE_BYTES_MAX: usize = 1 << 20;
/// Time without progress after which a transfer is aborted, to be resumed later.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Time limit for the receiver to sync and verify the data.
const VERIFY_MAX: Duration = Duration::from_secs(300);
/// Time for which an offered snapshot waits for a free slot before it is refused, to be offered again later.
/// Meanwhile the leader takes no further snapshots that would be too old when their turn comes.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(120);
/// Bytes after which a transfer that the receiver gives up is worth continuing. That is more than queues hold, so a
/// receiver that can write nothing is asked less and less often.
const PROGRESS_BYTES_MIN: u64 = 32 << 20;
/// Size limit of a frame: a chunk with its overhead, or a header that lists many files.
const FRAME_BYTES_MAX: u32 = 16 << 20;

/// A part of a file that was read from disk.
struct Piece {
    file: u32,
    offset: u64,
    data: Vec<u8>,
}

/// The end of a transfer, for the thread that has read the files. It gets none if the connection broke.
enum Verdict {
    Delivered,
    /// The receiver has rejected the data, or they could not be read.
    MayBeDamaged,
}

/// Statistics of a transfer, for the log.
struct Transferred {
    index: u64,
    bytes: u64,
    resumed_bytes: u64,
}

/// The reason why a snapshot was not sent; the shard's leader will try again.
struct NotSent {
    why: String,
    outcome: Transfer,
}

impl<T: Into<String>> From<T> for NotSent {
    fn from(why: T) -> NotSent {
        NotSent { why: why.into(), outcome: Transfer::Refused }
    }
}

// ---- Sending
// ----------------------------------------------------------------------------------------------------

impl Driver {
    /// Sends a snapshot and reports the result to the core.
    pub(super) async fn send_snapshot(
        self: Rc<Self>,
        replica: ReplicaId,
        engine: Engine,
        offer: SnapshotOffer,
    ) {
        // A task starts at once, while the turn still borrows the core. The transfer may fail without ever waiting.
        runtime::yield_now().await;
        let slot = self.transfers.sending.take().await;
        let begun = Instant::now();
        let result = self.send(engine, offer).await;
        drop(slot);
        let SnapshotOffer { shard, node, to, .. } = offer;
        self.core.borrow_mut().history_mut().unsent_bytes.remove(&(shard, to));
        match &result {
            Ok(done) => tracing::info!(
                shard,
                node,
                to,
                index = done.index,
                bytes = done.bytes,
                resumed_bytes = done.resumed_bytes,
                seconds = begun.elapsed().as_secs_f64(),
                "sent a snapshot"
            ),
            Err(NotSent { why, .. }) => tracing::warn!(
                shard,
                node,
                to,
                why,
                "cannot send a snapshot; the shard's leader will try again"
            ),
        }
        let outcome = result.map_or_else(|not| not.outcome, |_| Transfer::Complete);
        self.inbox.push(Event::SnapshotSent { replica, to, outcome });
    }

    async fn send(&self, engine: Engine, offer: SnapshotOffer) -> Result<Transferred, NotSent> {
        let (_, snapshot_store) =
            self.store.snapshot_stores.get(offer.shard).ok_or("the replica was removed")?;
        let (founders, keep) = (self.map.founders(offer.shard), usize_of(self.config.snapshot.keep));
        let (manifests, manifest) = flume::bounded(1);
        let (have, haves) = flume::bounded::<Vec<u64>>(1);
        let (pieces, chunks) = flume::bounded(CHUNKS_QUEUED_MAX);
        let (verdict, verdicts) = flume::bounded(1);
        let transfers = self.transfers.clone();
        spawn(format!("send-{}", offer.shard), move || {
            let pace = |bytes| transfers.pace_reading(bytes);
            let result = pick(&snapshot_store, &engine, &founders, offer.index_min, &pace);
            drop(engine);
            match result {
                Ok(snapshot) => {
                    snapshot.note_offered(offer.to);
                    if manifests.send(Ok(snapshot.manifest().clone())).is_ok()
                        && let Ok(held) = haves.recv()
                    {
                        if let Err(error) = read_files(&snapshot, &held, &pieces) {
                            drop(pieces.send(Err(error)));
                        }
                        drop(pieces);
                        match verdicts.recv() {
                            Ok(Verdict::Delivered) => snapshot.note_delivered(offer.to),
                            Ok(Verdict::MayBeDamaged) => discard_if_damaged(&snapshot_store, &snapshot),
                            Err(_) => {}
                        }
                    }
                }
                // The receiver of this channel is gone if the connection failed earlier.
                Err(why) => drop(manifests.send(Err(why))),
            }
            if let Err(error) = snapshot_store.prune(keep) {
                tracing::warn!(shard = offer.shard, %error, "cannot delete an old snapshot");
            }
        })?;
        let manifest: Manifest = manifest.recv_async().await.map_err(|_| "the sending thread ended")??;
        let address = self.map.node(offer.node).ok_or("the cluster map has no such node")?.peer_addr;
        let hello = self.peers.hello(offer.core, Purpose::Snapshot);
        let (mut reader, sender, _) =
            self.peers.greet(&hello, offer.node, &address, self.snapshot_connection()).await?;
        let held = propose(&manifest, offer, &mut reader, &sender).await?;
        let resumed_bytes = held.iter().sum();
        let _ = have.send(held);
        let mut unsent_bytes = manifest.bytes() - resumed_bytes;
        let streamed = self.stream((offer, &mut unsent_bytes), &chunks, &sender).await.map_err(|error| {
            let _ = verdict.send(Verdict::MayBeDamaged);
            format!("cannot read the snapshot: {error}")
        })?;
        // A receiver that gives up sends the reason before it closes.
        let end = read(&mut reader, if streamed.is_ok() { VERIFY_MAX } else { STALL_MAX }).await;
        let end = end.and_then(|frame| decode_snapshot_end(&frame).map_err(|error| error.to_string()));
        match end.map(|end| end.result) {
            Ok(Ok(())) => {
                let _ = verdict.send(Verdict::Delivered);
                Ok(Transferred { index: manifest.meta.index.0, bytes: manifest.bytes(), resumed_bytes })
            }
            // A check for damage reads the whole snapshot, which would slow down the transfer that has replaced this one.
            Ok(Err(why)) if why == ReceiveError::Superseded.to_string() => Err(why.into()),
            Ok(Err(why)) => {
                let _ = verdict.send(Verdict::MayBeDamaged);
                let sent_bytes = manifest.bytes() - resumed_bytes - unsent_bytes;
                let is_begun = streamed.is_err() && sent_bytes >= PROGRESS_BYTES_MIN;
                let outcome = if is_begun { Transfer::Broken } else { Transfer::Refused };
                Err(NotSent { why: format!("the receiving node: {why}"), outcome })
            }
            Err(why) => Err(NotSent { why: streamed.err().unwrap_or(why), outcome: Transfer::Broken }),
        }
    }

    fn snapshot_connection(&self) -> ConnectionConfig {
        ConnectionConfig { write_queue_bytes_max: SEND_QUEUE_BYTES_MAX, ..self.peers.connection }
    }

    /// Sends the chunks from the thread, as fast as the node's limit and the receiver allow. The outer error is one of
    /// reading, the inner one of sending.
    async fn stream(
        &self,
        (offer, unsent_bytes): (SnapshotOffer, &mut u64),
        chunks: &flume::Receiver<io::Result<Piece>>,
        sender: &FrameSender,
    ) -> io::Result<Result<(), String>> {
        let mut encoder = PeerEncoder::new(0, FRAME_BYTES_MAX);
        loop {
            let piece = match within(STALL_MAX, chunks.recv_async()).await {
                Ok(Ok(piece)) => piece?,
                Ok(Err(flume::RecvError::Disconnected)) => return Ok(Ok(())),
                Err(why) => return Ok(Err(format!("reading the snapshot: {why}"))),
            };
            *unsent_bytes = unsent_bytes.saturating_sub(u64_of(piece.data.len()));
            self.core.borrow_mut().history_mut().unsent_bytes.insert((offer.shard, offer.to), *unsent_bytes);
            if let Err(why) = self.send_piece(piece, &mut encoder, sender).await {
                return Ok(Err(why));
            }
            // Chunks may arrive without a pause, so let requests run in between.
            runtime::yield_if_needed().await;
        }
    }

    async fn send_piece(
        &self,
        piece: Piece,
        encoder: &mut PeerEncoder,
        sender: &FrameSender,
    ) -> Result<(), String> {
        let Piece { file, offset, data } = piece;
        let pause = self.transfers.pause_sending(data.len());
        if !pause.is_zero() {
            runtime::sleep(pause).await;
        }
        within(STALL_MAX, sender.room()).await?.map_err(|error| error.to_string())?;
        send(sender, |buffer| encoder.snapshot_chunk(file, offset, &data, buffer))
    }
}

/// Returns a snapshot that reaches far enough: an existing one, or a new one. Blocks.
fn pick(
    snapshot_store: &SnapshotStore,
    engine: &Engine,
    founders: &raft::ConfState,
    index_min: u64,
    pace: &dyn Fn(usize),
) -> Result<PinnedSnapshot, String> {
    let snapshot = match snapshot_store.pin(Index(index_min)) {
        Some(snapshot) => snapshot,
        None => snapshot_store
            .take(engine.0.as_ref(), founders, TakenTo::Send, pace)
            .inspect_err(|error| scrub_if_unreadable(engine.0.as_ref(), error))
            .map_err(|error| error.to_string())?,
    };
    match snapshot.manifest().meta.index {
        index if index.0 >= index_min => Ok(snapshot),
        index => {
            Err(format!("the state machine is at entry {}, but the log begins at entry {index_min}", index.0))
        }
    }
}

/// Lets an engine look for damage if the files of its snapshot could not be read. It knows only of its own reads.
pub(super) fn scrub_if_unreadable(engine: &dyn StorageEngine, error: &TakeError) {
    if files::names_damage(&error.to_string()) && !engine.is_damaged() {
        engine.scrub();
    }
}

/// Reads the data that the receiver lacks, in the order of the files, until it is done or the transfer has
/// ended. Blocks.
fn read_files(
    snapshot: &PinnedSnapshot,
    held: &[u64],
    pieces: &flume::Sender<io::Result<Piece>>,
) -> io::Result<()> {
    for (number, file) in snapshot.manifest().files.iter().enumerate() {
        let mut offset = held.get(number).copied().unwrap_or(0);
        if offset >= file.bytes {
            continue;
        }
        let mut reader = snapshot.read(number, offset)?;
        while offset < file.bytes {
            let left = usize_of(file.bytes - offset);
            let mut data = vec![0; left.min(CHUNK_BYTES)];
            reader.read_exact(&mut data)?;
            let length = u64_of(data.len());
            let piece = Piece { file: u32::try_from(number).expect("few files"), offset, data };
            if pieces.send(Ok(piece)).is_err() {
                return Ok(());
            }
            offset += length;
        }
    }
    Ok(())
}

/// Checks a snapshot that the receiver rejected, or that could not be read. If this disk has damaged it, it is deleted,
/// so that no other follower gets it. Blocks.
pub(super) fn discard_if_damaged(snapshot_store: &SnapshotStore, snapshot: &PinnedSnapshot) {
    let Some(why) = snapshot.find_damage() else { return };
    tracing::error!(why, "deleting a damaged snapshot; check the disk");
    if let Err(error) = snapshot_store.discard(snapshot) {
        tracing::warn!(%error, "cannot delete a damaged snapshot");
    }
}

/// Sends the header of a snapshot. Returns the number of bytes of each file that the receiver already has.
async fn propose(
    manifest: &Manifest,
    offer: SnapshotOffer,
    reader: &mut FrameReader,
    sender: &FrameSender,
) -> Result<Vec<u64>, String> {
    let header = convert::snapshot_header(manifest, offer.from, offer.to, offer.term);
    send(sender, |buffer| PeerEncoder::new(0, FRAME_BYTES_MAX).snapshot_header(&header, buffer))?;
    // The receiver may wait for a free slot, and verifies the parts of files that it already has.
    let frame = read(reader, VERIFY_MAX).await?;
    match decode_snapshot_answer(&frame).map_err(|error| error.to_string())? {
        SnapshotAnswer::Accept { have } if fits(&have, manifest) => Ok(have),
        SnapshotAnswer::Accept { .. } => Err("the receiving node answered for other files".to_owned()),
        SnapshotAnswer::Refuse { reason } => Err(format!("refused: {reason}")),
    }
}

/// True if an answer matches the offered files: it covers each file, with no more bytes than that has.
fn fits(have: &[u64], manifest: &Manifest) -> bool {
    let files = &manifest.files;
    have.len() == files.len() && have.iter().zip(files).all(|(held, file)| *held <= file.bytes)
}

// ---- Receiving
// --------------------------------------------------------------------------------------------------

/// Messages from the writing thread.
enum Written {
    /// The thread is ready, and has this many bytes of each file.
    Held(Vec<u64>),
    /// The snapshot is on disk and verified.
    Complete(std::path::PathBuf),
    /// The thread has failed.
    Failed(String),
    /// The disk has its reserve, but is short of so many bytes for the snapshot.
    NoRoom(String, u64),
}

/// A transfer that the core knows of, until this is dropped.
struct Announced<'a>(&'a Driver, Arrival);

impl Announced<'_> {
    fn new(driver: &Driver, arrival: Arrival) -> Announced<'_> {
        driver.inbox.push(Event::SnapshotOffered(arrival));
        Announced(driver, arrival)
    }
}

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        self.0.inbox.push(Event::SnapshotEnded(self.1));
    }
}

impl Driver {
    /// Receives a snapshot from another node on a connection of its own.
    pub(super) async fn receive_snapshot(self: Rc<Self>, handoff: Handoff, hello: PeerHello) {
        let Ok(connection) = Connection::from_handoff(handoff, self.snapshot_connection()) else { return };
        if let Err(refusal) = self.peers.check_level(&hello) {
            self.peers.refusals.log(&refusal);
            return refuse(connection, &refusal).await;
        }
        let (mut reader, sender) = connection.split();
        let reply = self.peers.hello_reply();
        if send(&sender, |buffer| PeerEncoder::new(0, FRAME_BYTES_MAX).hello_reply(&reply, buffer)).is_err() {
            return;
        }
        if let Err(why) = self.receive(hello.node, &mut reader, &sender).await {
            tracing::warn!(
                node = hello.node,
                why,
                "cannot receive a snapshot; the shard's leader will try again"
            );
        }
        sender.close();
        let _ = within(STALL_MAX, sender.flushed()).await;
    }

    async fn receive(&self, node: u64, reader: &mut FrameReader, sender: &FrameSender) -> Result<(), String> {
        let frame = read(reader, STALL_MAX).await?;
        let header = decode_snapshot_header(&frame).map_err(|error| error.to_string())?;
        let answer = |answer: &SnapshotAnswer| {
            send(sender, |buffer| PeerEncoder::new(0, FRAME_BYTES_MAX).snapshot_answer(answer, buffer))
        };
        let refuse = |reason: String| {
            answer(&SnapshotAnswer::Refuse { reason: reason.clone() })?;
            Err(reason)
        };
        let snapshot_store = match self.wanted(&header) {
            Ok(snapshot_store) => snapshot_store,
            Err(reason) => return refuse(reason),
        };
        let manifest = convert::manifest(&header);
        let (index, bytes) = (manifest.meta.index.0, manifest.bytes());
        let _announced = Announced::new(self, Arrival { shard: header.shard, term: header.term, index });
        let Ok(_slot) = within(SLOT_WAIT_MAX, self.transfers.receiving.take()).await else {
            return refuse("this node already receives snapshot.concurrent_max snapshots".to_owned());
        };
        let begun = Instant::now();
        let (chunks, incoming) = flume::bounded(CHUNKS_QUEUED_MAX);
        let (reports, written) = flume::unbounded();
        let work = (manifest.clone(), self.transfers.clone(), self.mesh.node.stores.get().cloned());
        spawn(format!("receive-{}", header.shard), move || {
            write_files(&snapshot_store, work, &incoming, &reports);
        })?;
        let held = match next(&written).await {
            Written::Held(held) => held,
            Written::Failed(reason) => return refuse(reason),
            Written::NoRoom(reason, short_bytes) => {
                self.inbox.push(Event::NoRoom { shard: header.shard, short_bytes });
                return refuse(reason);
            }
            Written::Complete(_) => unreachable!("the first answer lists the received files"),
        };
        let resumed_bytes: u64 = held.iter().sum();
        answer(&SnapshotAnswer::Accept { have: held })?;
        let fed = feed(bytes.saturating_sub(resumed_bytes), reader, chunks, &self.transfers).await;
        let outcome = match next(&written).await {
            Written::Complete(place) => Ok(place),
            Written::Failed(why) | Written::NoRoom(why, _) => Err(fed.err().unwrap_or(why)),
            Written::Held(_) => unreachable!("this was answered before"),
        };
        let result = outcome.map(|place| {
            let SnapshotHeader { shard, from, to, term, .. } = header;
            tracing::info!(
                shard,
                node,
                index,
                bytes,
                resumed_bytes,
                seconds = begun.elapsed().as_secs_f64(),
                "received a snapshot"
            );
            let snapshot = ReceivedSnapshot { shard, meta: manifest.meta, place };
            self.inbox.push(Event::SnapshotReceived { from, to, term, snapshot });
        });
        let end = SnapshotEnd { result };
        // If the sender has disconnected, it will offer the snapshot again.
        let _ = sender.append(|buffer| PeerEncoder::new(0, FRAME_BYTES_MAX).snapshot_end(&end, buffer));
        end.result
    }

    /// Returns the snapshot store for a snapshot, if it is for a replica of this core.
    fn wanted(&self, header: &SnapshotHeader) -> Result<SnapshotStore, String> {
        let found = self.store.snapshot_stores.get(header.shard);
        let own = |generation| replica_id::raft_id(self.config.node.id, generation) == header.to;
        match found {
            Some((generation, snapshot_store)) if own(generation) => Ok(snapshot_store),
            _ => Err(format!("this node has no replica {} of shard {}", header.to, header.shard)),
        }
    }
}

/// Passes chunks to the writing thread until the missing bytes have arrived. The thread sees the end when the
/// channel closes.
async fn feed(
    mut missing: u64,
    reader: &mut FrameReader,
    chunks: flume::Sender<(u32, u64, Bytes)>,
    transfers: &Transfers,
) -> Result<(), String> {
    while missing > 0 {
        let frame = read(reader, STALL_MAX).await?;
        let chunk = decode_snapshot_chunk(&frame).map_err(|error| error.to_string())?;
        let bytes = chunk.data.len();
        missing = missing.saturating_sub(u64_of(bytes));
        if chunks.send_async((chunk.file, chunk.offset, chunk.data)).await.is_err() {
            // The thread has failed, and reports why.
            return Ok(());
        }
        // While this does not read, TCP slows the sender down.
        let pause = transfers.pause_receiving(bytes);
        if !pause.is_zero() {
            runtime::sleep(pause).await;
        }
    }
    Ok(())
}

/// Writes chunks as they arrive, and verifies the files when the channel closes. If the snapshot does not fit, makes room for
/// the sender's next attempt. Blocks.
fn write_files(
    snapshot_store: &SnapshotStore,
    (manifest, transfers, stores): (Manifest, Transfers, Option<RocksShared>),
    chunks: &flume::Receiver<(u32, u64, Bytes)>,
    reports: &flume::Sender<Written>,
) {
    let write = || -> Result<std::path::PathBuf, ReceiveError> {
        let mut incoming = snapshot_store.receive(manifest, transfers.reserve_bytes)?;
        let _ = reports.send(Written::Held(incoming.held()));
        while let Ok((file, offset, data)) = chunks.recv() {
            incoming.write(usize_of(file), offset, &data)?;
        }
        incoming.finish()
    };
    let result = write();
    // Bytes are missing only in a refusal. So no transfer waits for this thread while it collects.
    let collects = matches!(result, Err(ReceiveError::NoRoom { missing: missing @ 1.., reserve, .. })
        if transfers.want_room(missing.saturating_add(reserve), Instant::now()));
    let report = match result {
        Ok(place) => Written::Complete(place),
        Err(error @ ReceiveError::NoRoom { missing, free, reserve }) if free >= reserve => {
            Written::NoRoom(error.to_string(), missing - (free - reserve))
        }
        Err(error) => Written::Failed(error.to_string()),
    };
    if let Err(flume::SendError(Written::Complete(place))) = reports.send(report) {
        snapshot_store.drop_received(&place);
    }
    // Garbage may take half of the free space.
    if let Some(Err(error)) = stores.filter(|_| collects).map(|stores| stores.collect_values()) {
        tracing::warn!(%error, "cannot collect garbage to make room for a snapshot");
    }
}

async fn next(written: &flume::Receiver<Written>) -> Written {
    let result = written.recv_async().await;
    result.unwrap_or_else(|_| Written::Failed("the writing thread ended".to_owned()))
}

// ---- Both
// -------------------------------------------------------------------------------------------------------

async fn read(reader: &mut FrameReader, limit: Duration) -> Result<Frame, String> {
    match within(limit, reader.read_frame()).await? {
        Ok(Some(frame)) => Ok(frame),
        Ok(None) => Err("the connection was closed".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, String> {
    executor::within(limit, work).await.ok_or_else(|| format!("no progress for {} s", limit.as_secs()))
}

fn spawn(name: String, run: impl FnOnce() + Send + 'static) -> Result<(), String> {
    // Like a compaction, a transfer must keep up with the writes.
    let body = move || {
        background::give_way(background::COMPACTION_NICER);
        run();
    };
    std::thread::Builder::new().name(name).spawn(body).map(drop).map_err(|error| error.to_string())
}
