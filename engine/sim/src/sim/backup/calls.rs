//! The client of the backup process. Like the client library, it repeats a call until that has an answer, a final refusal, or
//! no time left.

use std::collections::BTreeMap;
use std::mem::take;

use bytes::Bytes;
use engine_backup::shipper::{CallId, Route};
use net::ClientError;
use net::map::META_SHARD;
use net::protocol::{Answer, Op, ReadConsistency, Refusal, Reply};
use net::types::RequestId;

use super::Step;
use crate::cluster::backup::wire::{Ask, Told};
use crate::core::ConnectionId;
use crate::core::views::Position;
use crate::sim::oracle::Verdict;
use crate::sim::plan::{MS, SECOND};
use crate::sim::world::{Happening, World};

/// The connection of all requests of the backup.
pub const CONNECTION: ConnectionId = ConnectionId(u64::MAX - 4);
/// Limit on a call.
const CALL_TIME_MAX: u64 = 3 * SECOND;
/// The id of no request.
const NONE: RequestId = RequestId(0);

#[derive(Default)]
pub(super) struct Client {
    calls: Vec<Pending>,
    last_request: u64,
    /// By shard: the node that it believes to lead.
    leaders: BTreeMap<u32, u64>,
    /// The views that nodes have opened, whether or not a process has heard of them.
    views: Vec<Position>,
}

/// A call without a reply.
pub(super) struct Pending {
    /// `None` for the registration.
    pub id: Option<CallId>,
    pub op: Op,
    /// The last committed entry of its shard when it began.
    pub committed: u64,
    route: Route,
    deadline: u64,
    /// Its last attempt, the node that has got that, and the time of the next one.
    request: RequestId,
    node: u64,
    repeat_at: u64,
}

impl Client {
    pub fn is_idle(&self) -> bool {
        self.calls.is_empty()
    }

    pub(crate) fn forget_calls(&mut self) {
        self.calls.clear();
    }

    fn set_leader(&mut self, call: &Pending, leader: Option<u64>) {
        let Some(shard) = call.led_shard() else { return };
        match leader {
            Some(node) => self.leaders.insert(shard, node),
            None => self.leaders.remove(&shard),
        };
    }
}

impl Pending {
    /// Returns the shard whose leader it needs.
    fn led_shard(&self) -> Option<u32> {
        match (self.route, &self.op) {
            (_, Op::Scan { consistency: ReadConsistency::Follower, .. }) => None,
            (Route::Shard(shard), _) => Some(shard),
            _ => None,
        }
    }
}

pub(super) fn ask_in(op: &Op) -> Option<(u32, Ask)> {
    let Op::Backup(op) = op else { return None };
    Some((op.shard, op.ask))
}

impl World {
    pub(super) fn begin_call(&mut self, id: Option<CallId>, route: Route, op: Op) {
        let committed = ask_in(&op).map_or(0, |(shard, _)| self.oracle.committed(shard));
        let deadline = self.now + CALL_TIME_MAX;
        self.attempt_call(Pending {
            id,
            op,
            committed,
            route,
            deadline,
            request: NONE,
            node: 0,
            repeat_at: 0,
        });
    }

    /// Repeats the calls that are due, and ends those that have no time left.
    pub(super) fn repeat_calls(&mut self) -> Verdict {
        let now = self.now;
        let due = Vec::from_iter(self.backup.client.calls.extract_if(.., |call| now >= call.repeat_at));
        for call in due {
            if call.request != NONE {
                self.backup.client.set_leader(&call, None);
            }
            if now < call.deadline {
                self.attempt_call(call);
            } else {
                self.end_call(&call, Err(ClientError::TimedOut { last: "simulated".to_owned() }))?;
            }
        }
        Ok(())
    }

    fn attempt_call(&mut self, mut call: Pending) {
        self.backup.client.last_request += 1;
        (call.request, call.node) = (RequestId(self.backup.client.last_request), self.node_for(&call));
        call.repeat_at = self.now + self.backup.rng.between(200 * MS, 1_200 * MS);
        let shard = if let Route::Shard(shard) = call.route { shard } else { META_SHARD };
        if let Some(delay) = self.frame_delay() {
            self.send_for_backup(delay, call.node, shard, call.request, call.op.clone());
        }
        self.backup.client.calls.push(call);
    }

    /// A hold often goes to a deposed leader, if there is one. Its confirmation follows it.
    fn node_for(&mut self, call: &Pending) -> u64 {
        if let Route::Node(node) = call.route {
            return node;
        }
        if let Some((shard, Ask::Hold { .. })) = ask_in(&call.op) {
            let leads = |node: usize| {
                let replica = self.replica_on(node, shard).filter(|it| it.raft.is_leader())?;
                Some((replica.raft.term().0, self.nodes[node].id))
            };
            let mut leaders = Vec::from_iter((0..self.nodes.len()).filter_map(leads));
            leaders.sort_unstable();
            if leaders.len() > 1 && !self.healed && self.backup.rng.coin() {
                return leaders[0].1;
            }
        }
        let running = Vec::from_iter(self.nodes.iter().filter(|node| node.up).map(|node| node.id));
        match call.led_shard().and_then(|shard| self.backup.client.leaders.get(&shard).copied()) {
            Some(leader) if running.contains(&leader) => leader,
            _ if running.is_empty() => 0,
            _ => *self.backup.rng.pick(&running),
        }
    }

    /// Returns `None` if the frame is lost.
    fn frame_delay(&mut self) -> Option<u64> {
        let backup = &mut self.backup;
        let more = if backup.rng.chance(backup.delayed) { backup.rng.below(400 * MS) } else { 0 };
        Some(self.network.client_delay()? + more)
    }

    fn send_for_backup(&mut self, delay: u64, node: u64, shard: u32, id: RequestId, op: Op) {
        let Some(node) = self.nodes.iter().position(|it| it.id == node) else { return };
        self.send_request(delay, node, CONNECTION, self.request(id, shard, op));
    }

    /// Checks a reply that leaves a node, and sends it on its way.
    pub(in crate::sim) fn send_backup_reply(&mut self, reply: Reply) -> Verdict {
        let client = &mut self.backup.client;
        if let Ok(Answer::Scan { next: Some(next), .. }) = &reply.result {
            client.views.extend(Position::of_wire(next));
        }
        let id = client.calls.iter().find(|call| call.request == reply.id).and_then(|call| call.id);
        if let Some(CallId::Log(shard)) = id
            && let Some(Told::Log { entries: Some(entries), .. }) =
                reply.result.clone().ok().and_then(Told::of)
        {
            self.oracle.shared.commits.check_entries(shard, &entries)?;
        }
        if !self.backup.is_running {
            self.close_views();
        } else if let Some(delay) = self.frame_delay() {
            self.after(delay, Happening::Backup(Step::Reply(Box::new(reply))));
        }
        Ok(())
    }

    pub(super) fn on_call_reply(&mut self, reply: Reply) -> Verdict {
        let client = &mut self.backup.client;
        let Some(at) = client.calls.iter().position(|call| call.request == reply.id) else { return Ok(()) };
        let call = client.calls.remove(at);
        let (leader, pause_ms) = match reply.result {
            Err(Refusal::NotLeader { leader, .. }) => (leader, 0),
            Err(Refusal::Busy { retry_after_ms }) => (Some(call.node), u64::from(retry_after_ms)),
            Err(Refusal::WrongShard { .. } | Refusal::Unavailable { .. } | Refusal::Timeout) => (None, 50),
            result => {
                client.set_leader(&call, Some(call.node));
                return self.end_call(&call, result.map_err(ClientError::Refused));
            }
        };
        client.set_leader(&call, leader);
        client.calls.push(Pending { request: NONE, repeat_at: self.now + pause_ms * MS, ..call });
        Ok(())
    }

    /// Closes the views that killed processes and lost replies have left. They keep value files for minutes, which is longer
    /// than a run waits for the collector.
    pub(super) fn close_views(&mut self) {
        for view in take(&mut self.backup.client.views) {
            let (start, consistency) = (view.rows_from(Bytes::new()), ReadConsistency::Stale);
            let op = Op::Scan { start, end: None, limit: 0, consistency, keys_only: false };
            self.send_for_backup(0, view.node, view.shard, NONE, op);
        }
    }
}
