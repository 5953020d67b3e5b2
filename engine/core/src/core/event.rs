//! All inputs of a core. Drivers and the simulator create these events; [`Core::handle`](super::Core::handle)
//! accepts them in any order in which they can happen.

use std::sync::Arc;

use net::peer::repair::Repair;
use net::peer::{GroupMessage, Pace, ShardReport};
use net::protocol::{Reply, Request};
use raft::{ConfState, Entry, FetchId, Index, LogReadError, Nanos, Term};
use wal::{BatchId, SegmentId, SegmentTask};

use super::{
    Applied, Arrival, ConnectionId, CoreStatus, Digest, Engine, Installed, MapNews, Origin, ReadDone,
    ReceivedSnapshot, ReplicaId, SplitMessage, TakenSnapshot, Transfer, Tuning,
};
use crate::cluster::level::Level;
use crate::cluster::routes::Link;
use crate::machine::Domain;

/// One input of a core.
#[derive(Debug)]
pub enum Event {
    /// Time passed.
    Tick {
        /// Monotonic time of this node.
        now: Nanos,
        /// Wall-clock time in milliseconds since 1970, stamped into commands by leaders.
        wall_ms: u64,
    },
    /// The configuration was reloaded.
    Tune(Tuning),
    /// A client sent a request on a connection of this core.
    Request {
        /// The connection for the reply.
        origin: Origin,
        /// The request.
        request: Request,
    },
    /// Another core of this node answered a request that this one forwarded.
    Forwarded {
        /// The connection that waits for the reply.
        connection: ConnectionId,
        /// The reply.
        reply: Reply,
    },
    /// Messages from a peer's groups arrived. An empty list only shows that the peer is alive.
    Peer {
        /// The sending node.
        node: u64,
        /// The sending core of that node.
        core: u32,
        /// The messages of one frame.
        messages: Vec<GroupMessage>,
    },
    /// Messages from a peer were discarded, because no replica sends such messages, or this version does not
    /// know them.
    PeerRefused {
        /// The sending node.
        node: u64,
        /// Number of messages.
        count: usize,
    },
    /// A node sent the time of its wall clock.
    PeerClock {
        /// The node.
        node: u64,
        /// Its wall clock when it sent the frame, in milliseconds since 1970.
        wall_ms: u64,
    },
    /// A connection to a node was established.
    PeerLinked {
        /// The node.
        node: u64,
        /// Time, by the node's own clock, for which its replicas vote for no other candidate after they have
        /// heard from a leader; zero if they do not promise this.
        vote_hold: Nanos,
        /// The identity of its data directory; 0: not known.
        store: u64,
        /// The highest feature level that it supports.
        level: Level,
    },
    /// The connection to a core of a node broke, or messages to it were dropped.
    PeerLost {
        /// The node.
        node: u64,
        /// True if this core still has a connection to the node: another one, or the same.
        is_connected: bool,
    },
    /// A batch of the write-ahead log is on disk.
    WalWritten {
        /// The batch.
        batch: BatchId,
    },
    /// A segment was created, recycled or deleted.
    SegmentDone {
        /// The completed task.
        task: SegmentTask,
    },
    /// A segment could not be created, recycled or deleted because the disk is full.
    SegmentFailed {
        /// The failed task.
        task: SegmentTask,
    },
    /// Entries that are no longer in the cache were read from the log.
    EntriesRead {
        /// The replica that needs them.
        replica: ReplicaId,
        /// Raft's id of this read.
        fetch: FetchId,
        /// The entries, or the reason why they cannot be read.
        result: Result<Vec<Entry>, LogReadError>,
    },
    /// The apply lane completed a task.
    Applied(Vec<Applied>),
    /// The computation of the digest of a part of a replica's data has ended.
    Digested {
        /// The replica.
        replica: ReplicaId,
        /// The digest; `None` if the data could not be read.
        digest: Option<Digest>,
    },
    /// A reader thread completed a read.
    Read(ReadDone),
    /// A state machine reported its durable position.
    Durable {
        /// The replica.
        replica: ReplicaId,
        /// All entries up to this one survive a crash without the log.
        index: Index,
    },
    /// A snapshot was sent to a follower, or could not be sent.
    SnapshotSent {
        /// The leader's replica.
        replica: ReplicaId,
        /// Raft id of the follower's replica.
        to: u64,
        /// The result.
        outcome: Transfer,
    },
    /// A snapshot from a leader is complete and verified on this node's disk.
    SnapshotReceived {
        /// Raft id of the leader's replica.
        from: u64,
        /// Raft id of the replica it is for.
        to: u64,
        /// The leader's term when it sent the snapshot.
        term: u64,
        /// The snapshot on disk.
        snapshot: ReceivedSnapshot,
    },
    /// Installing a snapshot ended: either it has replaced the state machine's data, durably, or nothing
    /// changed. If the new data were damaged, it has failed and has destroyed the engine.
    SnapshotInstalled {
        /// The replica.
        replica: ReplicaId,
        /// The new position of the state machine; an error if nothing changed.
        result: Result<Installed, ()>,
    },
    /// Taking a snapshot of a state machine ended.
    SnapshotTaken {
        /// The replica.
        replica: ReplicaId,
        /// The snapshot; `None` if it could not be taken.
        snapshot: Option<TakenSnapshot>,
    },
    /// An empty state machine was opened for a new replica.
    ReplicaCreated {
        /// The replica.
        replica: ReplicaId,
        /// Its engine.
        engine: Engine,
    },
    /// The state machine of a child shard's replica was opened.
    ReplicaOpened {
        /// The replica.
        replica: ReplicaId,
        /// Its engine and position.
        opened: OpenedChild,
    },
    /// Another core of this node sent a message about a split.
    SplitMessage(SplitMessage),
    /// Another core of this node sent its status.
    Sibling(Arc<CoreStatus>),
    /// A newer cluster map, or changes of it, from another core of this node or from a client port. The core
    /// takes only what is newer than its own map. Changes must follow on a map that this core has had.
    Map(MapNews),
    /// Another core of this node sent reports about groups.
    Reports(Vec<ShardReport>),
    /// The file systems of the node are nearly full (true), or have free space again (false).
    DiskFull(bool),
    /// The disk of the log has enough free space to prepare all spare segments ahead of time (true), or no longer has.
    AmpleSpace(bool),
    /// The links to the other nodes have changed. The core only states them in the status.
    Links(Vec<Link>),
    /// The data directory may be an old copy, whose replicas have forgotten votes and acknowledgements.
    SetBack,
    /// The configuration replaces these addresses of the map.
    Moves(crate::cluster::moves::Moves),
    /// A leader has offered a snapshot to a replica of this core.
    SnapshotOffered(Arrival),
    /// That transfer has failed, or its [`Event::SnapshotReceived`] came before.
    SnapshotEnded(Arrival),
    /// A snapshot of this shard was refused, because the disk is short of so many bytes, which are less than its size.
    NoRoom { shard: u32, short_bytes: u64 },
    /// A read of the log has met damage in this segment, or near it.
    DamagedSegment(SegmentId),
    /// The jobs of these shards have had an apply thread for [`APPLY_LONG`](super::APPLY_LONG), and still run.
    LongJobs(Vec<u32>),
    /// Followers on another node have reported to their leaders on this core.
    Paces { node: u64, paces: Vec<Pace> },
    /// A replica on another node has sent a message about damaged data.
    Repair { node: u64, repair: Box<Repair> },
    /// Another node has told the first core its number of cores.
    PeerCores { node: u64, cores: u32 },
    /// The parent of this shard is halted before its split, so the node must found it without data.
    FoundEmpty(u32),
    /// The process is shutting down: the core hands over all its leaderships.
    Shutdown,
}

/// The state machine of a child shard's replica, opened for the first time.
#[derive(Clone, Debug)]
pub struct OpenedChild {
    /// Its engine.
    pub engine: Engine,
    /// The split entry.
    pub applied: Index,
    /// That entry's term.
    pub applied_term: Term,
    /// The founding members of its group.
    pub conf_state: ConfState,
    /// Its slots.
    pub domain: Option<Domain>,
}
