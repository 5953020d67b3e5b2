//! Logs that a start has found damaged, but whose vote and last entry it knows ([`Remains`]). Such a replica keeps its id. It
//! first **refills** its log with entries from other replicas, which may be refilling their own.
//!
//! ```text
//!   WantedEntry ─▶ Entry ─▶ … ─▶ complete ────────────┬─▶ the stream is written again ── flushed ──▶ the replica starts
//!             └──▶ NewerLog ─▶ cut before the damage ─┘
//! ```
//!
//! A replica with a cut log votes by its former end, and does not stand for election before it has got that far again
//! (`raft/src/raft/lost_entries.rs`). The entries after the damage may be the only copy, so it cuts them only if another log is
//! at least as new, or if the disk is full: a damaged log frees no segment.
//!
//! Invariant: the stream stays as it is until it is written again, so each start finds the same remains.

use std::collections::{BTreeMap, btree_map};

use net::peer::repair::{Body, Repair};
use raft::{Entry, EntryKind, Fetch, FetchId, Index, LogReadError, LogStorage, Nanos, Term};
use wal::{Checksum, Lsn, Remains, StreamId};

use crate::cluster::replica_id;
use crate::convert;
use crate::core::cluster::ClusterState;
use crate::core::cluster::peers::Peers;
use crate::core::groups::creation::Opening;
use crate::core::local::{Local, local};
use crate::core::{Core, Effect, ReplicaId, ReplicaSeed, usize_of};

/// The incarnation in reads of the log for other nodes. No replica has it.
pub(crate) const READER: u64 = u64::MAX - 1;
/// Pause between two requests for the same entry.
const ASK_PAUSE: Nanos = Nanos::from_millis(250);
/// Time without an answer after which a warning is logged, and a log on a full disk is cut.
const PATIENCE: Nanos = Nanos::from_millis(60_000);

/// The replicas of a core that refill their logs, and its reads for those of other nodes.
#[derive(Default)]
pub(crate) struct Refilling {
    replicas: BTreeMap<u32, Refill>,
    /// By shard: the node that waits for a read, the `next_term` of its request, and the answer if the read fails.
    reading: BTreeMap<u32, (u64, u64, Option<Body>)>,
}

struct Refill {
    id: ReplicaId,
    seed: ReplicaSeed,
    remains: Remains,
    ask_at: Nanos,
    /// The time of the first request for the missing entry, and of the last warning.
    waits_since: Option<Nanos>,
    warned_at: Nanos,
    /// True if a replica with a newer log has answered that it lacks that entry.
    is_overtaken: bool,
    /// The end of the records that write the stream again.
    written_at: Option<Lsn>,
}

impl Refilling {
    pub fn is_empty(&self) -> bool {
        self.replicas.is_empty()
    }

    /// Does what is due for one replica. Returns it when it may start.
    fn advance(
        &mut self,
        shard: u32,
        is_room_wanted: bool,
        cluster: &ClusterState,
        local: &mut Local<'_>,
    ) -> Option<Refill> {
        let refill = self.replicas.get_mut(&shard).expect("just listed");
        if let Some(lsn) = refill.written_at {
            // Raft takes all of its log for durable.
            let is_flushed = lsn <= local.log.wal.borrow().flushed_lsn();
            return if is_flushed { self.replicas.remove(&shard) } else { None };
        }
        let Some(request) = refill.request().filter(|_| !refill.gives_up(is_room_wanted, local.now)) else {
            let stream = StreamId(replica_id::stream_id(shard, refill.seed.generation));
            // Large entries may leave half of each segment unused.
            let has_room = local.log.has_room_for(2 * refill.remains.bytes());
            let mut wal = local.log.wal.borrow_mut();
            refill.written_at = (has_room && wal.restore(stream, &refill.remains)).then(|| wal.end_lsn());
            return None;
        };
        if local.now >= refill.ask_at {
            refill.ask_at = local.now.saturating_add(ASK_PAUSE);
            // The members may have changed since the state machine's position.
            for node in Vec::from_iter(cluster.peers.nodes()) {
                send(node, shard, request.clone(), &cluster.peers, local);
            }
        }
        None
    }

    /// Handles a message that [is about a log](is_about_log). Returns true if a running replica has got an entry.
    pub(crate) fn on_message(
        &mut self,
        node: u64,
        Repair { shard, body, .. }: Repair,
        peers: &Peers,
        local: &mut Local<'_>,
    ) -> bool {
        let refill = self.replicas.get_mut(&shard);
        let answer = match (body, refill) {
            (Body::WantedEntry { index, next_term, .. }, Some(Refill { remains, .. })) => {
                let has_term = |index| remains.entry(index).is_some_and(|entry| entry.term == next_term);
                let entry = remains.entry(index).filter(|it| has_term(it.index) || has_term(it.index + 1));
                entry.map(|entry| supply(entry.clone(), next_term))
            }
            (Body::WantedEntry { index, next_term, end }, None) => {
                self.look_up_entry((node, shard), (Index(index), next_term), end, local)
            }
            (body, Some(refill)) => {
                (refill.written_at.is_none() && refill.take(body)).then(|| refill.request()).flatten()
            }
            (Body::Entry { index, term, kind, data, .. }, None) => {
                if let (Some(replica), Ok(kind)) = (local.shards.get_mut(shard), EntryKind::try_from(kind)) {
                    let checksum = Checksum::of(&data);
                    replica.fill_gap(&Entry { index: Index(index), term: Term(term), kind, data, checksum });
                    return true;
                }
                None
            }
            (_, None) => None,
        };
        if let Some(answer) = answer {
            send(node, shard, answer, peers, local);
        }
        false
    }

    /// Returns the answer of a running replica, unless it has none, or must read the disk for it.
    fn look_up_entry(
        &mut self,
        (node, shard): (u64, u32),
        (low, next_term): (Index, u64),
        end: (u64, u64),
        local: &mut Local<'_>,
    ) -> Option<Body> {
        let log = local.shards.get(shard)?.log();
        let has_term = |index| log.term(index) == Ok(Term(next_term));
        let own_end = (log.term(log.last_index()).ok()?.0, log.last_index().0);
        let refusal = (own_end >= end).then_some(Body::NewerLog { end: end.1 });
        let is_kept = (log.first_index()..=log.last_index()).contains(&low);
        if !(is_kept && (has_term(low) || has_term(low.next()))) {
            return refusal;
        }
        if let Ok(entries) = log.entries(low, low.next(), 0) {
            return entries.into_iter().next().map(|entry| supply(convert::wal_entry(entry), next_term));
        }
        if let btree_map::Entry::Vacant(reading) = self.reading.entry(shard) {
            let fetch = Fetch { id: FetchId::default(), low, high: low.next(), bytes_max: 0 };
            let plan = log.plan_read(&fetch)?;
            reading.insert((node, next_term, refusal));
            let replica = ReplicaId { shard, incarnation: READER };
            local.effects.push(Effect::ReadWal { replica, fetch: fetch.id, plan });
        }
        None
    }

    /// Handles the result of a read for [`READER`].
    pub(crate) fn on_read(
        &mut self,
        shard: u32,
        result: Result<Vec<Entry>, LogReadError>,
        peers: &Peers,
        local: &mut Local<'_>,
    ) {
        let Some((node, next_term, refusal)) = self.reading.remove(&shard) else { return };
        let answer = match result {
            Ok(entries) => {
                entries.into_iter().next().map(|entry| supply(convert::wal_entry(entry), next_term))
            }
            Err(_) => refusal,
        };
        if let Some(answer) = answer {
            send(node, shard, answer, peers, local);
        }
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, creation: &crate::core::groups::creation::Creation) {
        let is_reserved = |shard: &u32| creation.is_opening(*shard);
        assert!(
            self.replicas.keys().all(is_reserved),
            "no leader and no split creates a replica beside a refilled one"
        );
    }
}

impl Refill {
    fn request(&self) -> Option<Body> {
        let (index, next_term) = self.remains.missing()?;
        Some(Body::WantedEntry { index, next_term, end: self.remains.end })
    }

    /// Takes an answer. Returns true if it had the missing entry.
    fn take(&mut self, body: Body) -> bool {
        match body {
            Body::NewerLog { end } => self.is_overtaken |= end == self.remains.end.1,
            Body::Entry { index, next_term, term, kind, data } if EntryKind::try_from(kind).is_ok() => {
                let entry = wal::Entry { index, term, kind, checksum: Checksum::of(&data), payload: data };
                if self.remains.fill(entry, next_term) {
                    (self.waits_since, self.is_overtaken) = (None, false);
                    return true;
                }
            }
            _ => {}
        }
        false
    }

    /// True if the replica should wait no longer for the missing entry.
    fn gives_up(&mut self, is_room_wanted: bool, now: Nanos) -> bool {
        let waited = now.since(*self.waits_since.get_or_insert(now));
        if waited >= PATIENCE && now.since(self.warned_at) >= PATIENCE {
            self.warned_at = now;
            tracing::warn!(
                shard = self.id.shard,
                index = self.remains.missing().map(|(index, _)| index),
                "no other node supplies an entry that the log has lost, so this replica does not vote; start all nodes, or see \
                 docs/recovery.md"
            );
        }
        // A third replica may be about to supply it.
        (self.is_overtaken && waited >= ASK_PAUSE) || (is_room_wanted && waited >= PATIENCE)
    }
}

/// True if a message belongs to the refilling of a log.
pub(crate) fn is_about_log(repair: &Repair) -> bool {
    matches!(repair.body, Body::WantedEntry { .. } | Body::Entry { .. } | Body::NewerLog { .. })
}

fn supply(entry: wal::Entry, next_term: u64) -> Body {
    Body::Entry { index: entry.index, next_term, term: entry.term, kind: entry.kind, data: entry.payload }
}

impl Core {
    /// Adds, before the first turn, the replicas that start when they have refilled their logs.
    pub fn refill_logs(&mut self, replicas: Vec<(ReplicaSeed, Remains)>) {
        for (seed, remains) in replicas {
            let id = self.creation.next_id(seed.shard);
            self.shards.grow_to(usize_of(id.shard) + 1);
            // No leader and no split may create another replica of the shard.
            self.creation.open(Opening { id, generation: seed.generation, leads: false, time: None });
            let (ask_at, warned_at) = (Nanos::ZERO, Nanos::ZERO);
            let refill = Refill {
                id,
                seed,
                remains,
                ask_at,
                waits_since: None,
                warned_at,
                is_overtaken: false,
                written_at: None,
            };
            let other = self.lost.refilling.replicas.insert(id.shard, refill);
            assert!(other.is_none(), "a node refills one log of a shard");
        }
    }

    /// Continues the refilling, and starts the replicas whose logs are ready.
    pub(crate) fn tick_refilling(&mut self, is_room_wanted: bool) {
        for shard in Vec::from_iter(self.lost.refilling.replicas.keys().copied()) {
            let ready = self.lost.refilling.advance(shard, is_room_wanted, &self.cluster, &mut local!(self));
            let Some(Refill { id, mut seed, remains, .. }) = ready else { continue };
            match remains.missing() {
                None => tracing::info!(shard, "the damaged log of this replica is complete again"),
                Some((index, _)) => tracing::warn!(
                    shard,
                    index,
                    "no other node has supplied an entry that the log has lost; the replica continues from before the damage"
                ),
            }
            let opening = self.creation.opened(id);
            assert!(opening.is_some(), "no other replica of a shard is created while one refills its log");
            let newer = seed.topology.take();
            self.start_replica(id, seed).expect("a refilled log continues its state machine");
            if let Some(topology) = newer {
                self.cluster.follow_topology(topology, &mut local!(self));
            }
            self.cluster.shard_reports.begin_replay(&self.shards);
            self.lost.resolve_log_damage(&self.shards, &self.log);
        }
    }
}

/// Sends a message about the log of a shard to another node.
fn send(node: u64, shard: u32, body: Body, peers: &Peers, local: &mut Local<'_>) {
    let Some(core) = peers.core_for(node, shard) else { return };
    // Entries belong to the group, whichever replica has them.
    let repair = Box::new(Repair { shard, from: local.config.node, body });
    local.late_effects.push(Effect::SendRepair { node, core, repair });
}
