//! The client of watchers and listers. Like the client library, it stays with a leader as long as that answers.

use std::collections::BTreeMap;

use net::ClientError;
use net::keys::Database;
use net::keys::watch::Ticket;
use net::protocol::{Op, Refusal, Reply, Request};
use net::types::RequestId;

use super::Step;
use crate::core::ConnectionId;
use crate::sim::client::shard_of;
use crate::sim::oracle::{Verdict, violated};
use crate::sim::plan::{MS, SECOND};
use crate::sim::world::{Happening, World};

/// The connections of all requests. They are so few that some have several polls, of which a beat answers only one.
pub const CONNECTIONS: std::ops::Range<u64> = 1 << 32..(1 << 32) + 16;
/// Time for which an attempt waits for its answer.
const PATIENCE: u64 = 3 * SECOND;

#[derive(Clone, Copy)]
pub(super) enum Caller {
    Watcher(usize, Ticket),
    Lister,
    Follower(usize),
}

#[derive(Default)]
pub(super) struct Client {
    /// By the id of their last attempt.
    calls: BTreeMap<u64, Call>,
    last_request: u64,
    /// By shard: the node that has last answered.
    leaders: BTreeMap<u32, usize>,
}

struct Call {
    caller: Caller,
    database: Database,
    op: Op,
    /// The shard and the node of its last attempt, and the time of the next one.
    shard: u32,
    node: usize,
    repeat_at: u64,
}

impl Client {
    pub(crate) fn forget_calls(&mut self, watcher: usize) {
        self.calls.retain(|_, call| !matches!(call.caller, Caller::Watcher(of, _) if of == watcher));
    }

    /// Returns a node that has answered last for some shard.
    pub(crate) fn some_leader(&self) -> Option<usize> {
        self.calls.values().find_map(|call| self.leaders.get(&call.shard).copied())
    }
}

impl World {
    /// Sends a request for the first time or again, by the map of a random node.
    pub(super) fn send_read(&mut self, caller: Caller, database: Database, op: Op) {
        let Op::Execute { program, .. } = &op else { unreachable!("polls and pages are programs") };
        let (known, any) =
            (self.watchers.rng.index(self.nodes.len()), self.watchers.rng.index(self.nodes.len()));
        let map = self.nodes[known].map.as_deref().unwrap_or(&self.setup.map);
        let (shard, epoch) = (shard_of(map, program.slot), map.epoch);
        let leader = self.leader_of(shard);
        let (client, rng) = (&mut self.watchers.client, &mut self.watchers.rng);
        let node = client.leaders.get(&shard).copied().or(leader.filter(|_| rng.coin())).unwrap_or(any);
        let core = if rng.coin() {
            self.nodes[node].core_of(shard)
        } else {
            rng.index(self.nodes[node].cores.len())
        };
        let connection = ConnectionId(rng.between(CONNECTIONS.start, CONNECTIONS.end - 1));
        client.last_request += 1;
        let (id, namespace) = (RequestId(client.last_request), database.namespace);
        let request = Box::new(Request { id, shard, epoch, namespace, op: op.clone() });
        // A client notices at once that a node is down.
        let repeat_at = self.now + if self.nodes[node].up { PATIENCE } else { 50 * MS };
        client.calls.insert(id.0, Call { caller, database, op, shard, node, repeat_at });
        if let Some(delay) = self.network.client_delay() {
            self.after(delay, Happening::Request { node, core, connection, request });
        }
    }

    /// Repeats the calls that are due. Some end with an error instead, and their watch repeats them.
    pub(super) fn repeat_reads(&mut self) -> Verdict {
        let (now, calls) = (self.now, &mut self.watchers.client.calls);
        for (_, call) in Vec::from_iter(calls.extract_if(.., |_, call| now >= call.repeat_at)) {
            let leaders = &mut self.watchers.client.leaders;
            leaders.retain(|shard, node| (*shard, *node) != (call.shard, call.node));
            match call.caller {
                Caller::Watcher(number, ticket) if self.watchers.rng.chance(200_000) => {
                    let error = ClientError::TimedOut { last: "simulated".to_owned() };
                    self.on_watch_result(number, ticket, Err(error))?;
                }
                _ => self.send_read(call.caller, call.database, call.op),
            }
        }
        Ok(())
    }

    /// Sends a reply that leaves a node on its way.
    pub(in crate::sim) fn send_read_reply(&mut self, reply: Reply) {
        if let Some(delay) = self.network.client_delay() {
            self.after(delay, Happening::Watchers(Step::Reply(Box::new(reply))));
        }
    }

    pub(super) fn on_read_reply(&mut self, reply: Reply) -> Verdict {
        let client = &mut self.watchers.client;
        let Some(call) = client.calls.remove(&reply.id.0) else { return Ok(()) };
        match reply.result {
            Ok(answer) => {
                client.leaders.insert(call.shard, call.node);
                match call.caller {
                    Caller::Watcher(number, ticket) => self.on_watch_result(number, ticket, Ok(answer)),
                    Caller::Lister => self.on_page(answer),
                    Caller::Follower(number) => self.on_replayed(number, answer),
                }
            }
            Err(
                Refusal::NotLeader { .. }
                | Refusal::WrongShard { .. }
                | Refusal::Unavailable { .. }
                | Refusal::Busy { .. }
                | Refusal::Timeout
                | Refusal::Internal { .. }
                | Refusal::DiskFull { .. },
            ) => {
                client.calls.insert(reply.id.0, Call { repeat_at: self.now + 20 * MS, ..call });
                Ok(())
            }
            Err(refusal) => {
                if let (Caller::Follower(number), Refusal::Conflict { .. }) = (&call.caller, &refusal)
                    && self.on_closed(*number)
                {
                    return Ok(());
                }
                let detail = format!("{:?} was refused: {refusal}", call.op);
                violated("valid requests are not refused permanently", detail)
            }
        }
    }
}
