//! All outputs of a core. The driver carries them out; their completions come back as
//! [`Event`](super::Event)s.

use std::sync::Arc;

use net::map::ClusterMap;
use net::peer::repair::Repair;
use net::peer::{GroupMessage, Pace, ShardReport};
use net::protocol::{Reply, Request};
use raft::{FetchId, Index};
use wal::{ReadPlan, SegmentTask, WriteBatch};

use super::{
    ApplyBatch, ConnectionId, CoreStatus, DigestTask, Origin, ReadTask, ReceivedSnapshot, ReplicaId,
};
use crate::cluster::topology::{Change, ChangeKind};
use crate::store::StorageEngine;

/// A storage engine, in a form that can be sent to a thread that may block.
#[derive(Clone)]
pub struct Engine(pub Arc<dyn StorageEngine>);

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Engine")
    }
}

/// A change of a core's cluster map.
#[derive(Clone, Debug)]
pub enum MapNews {
    /// The map was replaced by this one. Its leaders and members of shards are not those that this core
    /// knows.
    Whole(Arc<ClusterMap>),
    /// These changes were applied, one epoch after the other.
    Changes(Arc<[Change]>),
}

impl MapNews {
    /// True if nodes, or addresses of nodes, may have changed, or the feature level that nodes must support.
    pub fn is_of_nodes(&self) -> bool {
        let of_node = |change: &Change| {
            matches!(
                change.what,
                ChangeKind::PutNode(_)
                    | ChangeKind::SetLeaving { .. }
                    | ChangeKind::RemoveNode { .. }
                    | ChangeKind::RaiseLevel { .. }
            )
        };
        match self {
            MapNews::Whole(_) => true,
            MapNews::Changes(changes) => changes.iter().any(of_node),
        }
    }
}

/// Results of sending a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// The follower has all of it.
    Complete,
    /// The follower took a part of it, and can be sent the rest later.
    Broken,
    /// The follower could not be reached, or refused the snapshot.
    Refused,
}

/// A snapshot that a leader must send to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotOffer {
    /// The shard.
    pub shard: u32,
    /// Raft id of the leader's replica.
    pub from: u64,
    /// Raft id of the follower's replica.
    pub to: u64,
    /// The follower's node.
    pub node: u64,
    /// The core of that node.
    pub core: u32,
    /// The leader's term.
    pub term: u64,
    /// Lowest index that the snapshot must reach, so that the log continues from it.
    pub index_min: u64,
}

/// Messages between two cores of a node about a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitMessage {
    /// The sender's shard will be split: create the stream of the child.
    Prepare {
        /// The child.
        into: u32,
        /// The parent.
        of: u32,
    },
    /// The child's stream is in the log, durably.
    Prepared {
        /// The child.
        into: u32,
        /// The parent.
        of: u32,
        /// True if a replica of the child is to be made; false if there is one already.
        make: bool,
    },
    /// The child's directory was created, durably.
    ChildReady {
        /// The child.
        into: u32,
        /// True if the child's replica should become the leader.
        leads: bool,
        /// The shard time of the parent, if it is known here: the child's time continues from there.
        time_ms: Option<u64>,
    },
    /// No replica of the child was made: this node is not a founding member of the group.
    ChildNotMade {
        /// The child.
        into: u32,
    },
}

/// One output of a core. [`Effect::Publish`] and the variants after it come last in their turn, so that they never delay
/// or overtake its replies, messages and writes.
#[derive(Debug)]
pub enum Effect {
    /// Send a reply to a client of this core, or pass it to the core that has the connection.
    Reply {
        /// The connection that waits for the reply.
        origin: Origin,
        /// The reply.
        reply: Reply,
    },
    /// Pass a request to the core of this node that hosts its shard.
    Forward {
        /// The core.
        core: u32,
        /// The connection that waits for the reply.
        connection: ConnectionId,
        /// The request.
        request: Request,
    },
    /// Send the messages of all groups to one core of one node, in one frame. An empty list is sent too, to
    /// show that this core is alive.
    Send {
        /// The node.
        node: u64,
        /// The core of that node.
        core: u32,
        /// The messages.
        messages: Vec<GroupMessage>,
    },
    /// Write a batch of the log; completes with [`Event::WalWritten`](super::Event::WalWritten). Failure is
    /// fatal.
    WriteWal(WriteBatch),
    /// Create, recycle or delete a segment file; completes with
    /// [`Event::SegmentDone`](super::Event::SegmentDone).
    Segment(SegmentTask),
    /// Read entries from the log; completes with [`Event::EntriesRead`](super::Event::EntriesRead).
    ReadWal {
        /// The replica that needs them.
        replica: ReplicaId,
        /// Raft's id of this read.
        fetch: FetchId,
        /// The location of the bytes.
        plan: ReadPlan,
    },
    /// Apply committed entries; completes with [`Event::Applied`](super::Event::Applied). A replica has entries
    /// in at most one of the tasks in flight.
    Apply(Vec<ApplyBatch>),
    /// Compute the digest of a part of a replica's data, in the background; completes with
    /// [`Event::Digested`](super::Event::Digested).
    Digest {
        /// The replica.
        replica: ReplicaId,
        /// The work.
        task: DigestTask,
    },
    /// Read data that is not in memory; completes with [`Event::Read`](super::Event::Read).
    Read(ReadTask),
    /// Get the durable position of a state machine, after a flush if `flush` is set; completes with
    /// [`Event::Durable`](super::Event::Durable).
    QueryDurable {
        /// The replica.
        replica: ReplicaId,
        /// Its engine.
        engine: Engine,
        /// True to flush first.
        flush: bool,
    },
    /// Take a snapshot of a state machine and keep only the newest few; completes with
    /// [`Event::SnapshotTaken`](super::Event::SnapshotTaken).
    TakeSnapshot {
        /// The replica.
        replica: ReplicaId,
        /// Its engine.
        engine: Engine,
        /// The applied index at the time of the request, which names the snapshot.
        index: Index,
    },
    /// Take a snapshot of a state machine, or use an existing one that reaches far enough, and send it to a
    /// follower. Completes with [`Event::SnapshotSent`](super::Event::SnapshotSent), also on failure.
    SendSnapshot {
        /// The leader's replica.
        replica: ReplicaId,
        /// Its engine.
        engine: Engine,
        /// The requirements and the destination of the snapshot.
        offer: SnapshotOffer,
    },
    /// Replace a state machine's data with a snapshot, on the apply thread. Nothing of the replica is being
    /// applied at that time. Completes with [`Event::SnapshotInstalled`](super::Event::SnapshotInstalled).
    InstallSnapshot {
        /// The replica.
        replica: ReplicaId,
        /// Its engine.
        engine: Engine,
        /// The snapshot. It is removed, whether it was installed or not.
        snapshot: ReceivedSnapshot,
    },
    /// Delete a received snapshot that is not needed.
    DropSnapshot {
        /// The snapshot.
        snapshot: ReceivedSnapshot,
    },
    /// Open an empty state machine in the directory of this generation, and delete any earlier content;
    /// completes with [`Event::ReplicaCreated`](super::Event::ReplicaCreated).
    CreateReplica {
        /// The new replica.
        replica: ReplicaId,
        /// Its generation.
        generation: u64,
    },
    /// Open the state machine of a child shard's replica, which was made from the parent's, on the apply
    /// thread; completes with [`Event::ReplicaOpened`](super::Event::ReplicaOpened).
    OpenReplica {
        /// The new replica, of the founding generation.
        replica: ReplicaId,
    },
    /// Reclaim the disk space of deleted data, in the background, if that takes any work.
    Reclaim {
        /// The shard.
        shard: u32,
        /// The engine.
        engine: Engine,
    },
    /// Send a message about a split to another core of this node.
    SendSplitMessage {
        /// The core.
        core: u32,
        /// The message.
        message: SplitMessage,
    },
    /// Close a state machine and delete its directory, on the apply thread, after all tasks that it was given
    /// before.
    DestroyReplica {
        /// The replica.
        replica: ReplicaId,
        /// Its generation.
        generation: u64,
        /// Its engine.
        engine: Engine,
    },
    /// Delete the directories of a shard that were set aside: see `core::damage::lost`.
    ForgetLost {
        /// The shard.
        shard: u32,
    },
    /// The cluster map of this core changed. The first core of a node saves the map to disk and sends it to
    /// the other cores ([`Event::Map`](super::Event::Map)). Each core connects to new nodes, and drops the
    /// connections to removed ones.
    MapChanged(MapNews),
    /// Send reports about this core's groups to the first core of this node or, if this is the first core, to
    /// all others ([`Event::Reports`](super::Event::Reports)).
    Report(Vec<ShardReport>),
    /// The shutdown requested by [`Event::Shutdown`](super::Event::Shutdown) is complete: the core leads no
    /// group, or no other node takes over.
    Stopped,
    /// Send this core's status to the other cores of this node.
    Publish(Arc<CoreStatus>),
    /// Send reports of followers to a core of another node. They may be lost.
    SendPaces { node: u64, core: u32, paces: Vec<Pace> },
    /// Likewise, a message about damaged data.
    SendRepair { node: u64, core: u32, repair: Box<Repair> },
    /// Connect to so many cores of a node, whatever the map says. The first core also passes an
    /// [`Event::PeerCores`](super::Event::PeerCores) to all others.
    PeerCores { node: u64, cores: u32 },
    /// Pass an [`Event::FoundEmpty`](super::Event::FoundEmpty) to another core of this node.
    FoundEmpty { core: u32, shard: u32 },
    /// Close the state machine of a halted replica, and delete its database. The next snapshot gets a new one.
    DiscardData { replica: ReplicaId, engine: Engine },
    /// Run a turn after this time, even without an event.
    Alarm(raft::Nanos),
    /// Run the remaining steps of a transaction across shards. The core asks again while they are needed.
    Resolve(Box<crate::transaction::Coordinator>),
}
