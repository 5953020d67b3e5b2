//! `WAIT` and `WAITAOF`: the number of replicas that have the writes of a connection.
//!
//! An acknowledged write is on the disks of a majority. The leaders of its shards know how many more replicas
//! have it. They are queried until the number is reached or the time is up. For each group, the end of the
//! leader's log at the first query counts: the log contains all writes that were acknowledged before.

use std::collections::BTreeSet;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use net::protocol::{AdminOp, Answer, Op, ShardDescription};
use net::resp::Value;
use net::transport::runtime;

use super::RedisServer;
use crate::driver::executor::within;
use crate::driver::gateway::Mode;
use crate::frontends::redis::Node;
use crate::frontends::redis::values::number;

/// Number of slots that are remembered. If a connection has written to more, all shards are queried.
const SLOTS_MAX: usize = 64;
/// Pauses between two queries.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The slots to which a connection has written.
#[derive(Clone, Debug, Default)]
pub(super) struct Written {
    slots: BTreeSet<u16>,
    is_everywhere: bool,
}

impl Written {
    /// Notes a write of one slot.
    pub fn note(&mut self, slot: u16) {
        if !self.is_everywhere {
            self.slots.insert(slot);
        }
        if self.slots.len() > SLOTS_MAX {
            self.note_all();
        }
    }

    /// Notes writes to all keys, or to many.
    pub(crate) fn note_all(&mut self) {
        self.is_everywhere = true;
        self.slots.clear();
    }

    /// Returns the shards that have these slots now.
    fn shards(&self, server: &RedisServer) -> Vec<u32> {
        let shards = server.gateway.shards().into_iter();
        let has = |first: u16, last: u16| self.slots.range(first..=last).next().is_some();
        let wanted = shards.filter(|(_, slots)| self.is_everywhere || has(slots.first, slots.last));
        wanted.map(|(shard, _)| shard).collect()
    }
}

/// The replication state of a shard's group.
#[derive(Clone, Copy, Debug)]
struct Group {
    shard: u32,
    /// The end of the leader's log at the first query.
    end: Option<u64>,
    /// Number of replicas, without the leader, that have the log up to `end` on disk.
    count: usize,
    /// True if the leader has it on disk too. A majority can do without the leader.
    is_local: bool,
}

impl Group {
    fn learn(&mut self, described: &ShardDescription) {
        let end = *self.end.get_or_insert(described.last_index);
        let have = described.members.iter().filter(|member| !member.is_leader && member.match_index >= end);
        // A newly elected leader knows less than its predecessor.
        self.count = self.count.max(have.count());
        self.is_local |= described.members.iter().any(|member| member.is_leader && member.match_index >= end);
    }
}

/// Waits until `wanted` replicas, without the leaders, have all writes. Stops after `timeout`, if there is
/// one, or when the client closes its connection. Returns the number of replicas.
///
/// `WAITAOF` has `local`, which is true if the leaders must have the writes too. Its reply also says whether they do.
pub(super) async fn run(
    server: Rc<RedisServer>,
    written: Written,
    client: RawFd,
    local: Option<bool>,
    wanted: i64,
    timeout: Option<Duration>,
) -> Value {
    let begun = Instant::now();
    let wanted = usize::try_from(wanted).unwrap_or(0);
    let needs_local = local == Some(true);
    let group = |shard| Group { shard, end: None, count: 0, is_local: false };
    let mut groups: Vec<Group> = written.shards(&server).into_iter().map(group).collect();
    let mut pause = PAUSE_MIN;
    loop {
        let left = timeout.map(|timeout| timeout.saturating_sub(begun.elapsed()));
        match left {
            // Query at least once, however short the time is.
            Some(left) => {
                _ = within(left.max(PAUSE_MAX), ask(&server, &mut groups, wanted, needs_local)).await
            }
            None => ask(&server, &mut groups, wanted, needs_local).await,
        }
        let count = groups.iter().map(|group| group.count).min().unwrap_or_else(|| replicas(&server));
        let left = timeout.map(|timeout| timeout.saturating_sub(begun.elapsed()));
        let is_local = groups.iter().all(|group| group.is_local);
        if (count >= wanted && (is_local || !needs_local)) || left == Some(Duration::ZERO) || is_gone(client)
        {
            return match local {
                Some(_) => Value::Array(vec![Value::Integer(is_local.into()), number(count)]),
                None => number(count),
            };
        }
        runtime::sleep(left.map_or(pause, |left| left.min(pause))).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Queries the leaders of the groups that have not reached the number yet. Leaders that do not answer are
/// queried again later.
async fn ask(server: &RedisServer, groups: &mut [Group], wanted: usize, needs_local: bool) {
    let describe = |shard| server.gateway.call(Mode::Proxy, 0, shard, Op::Admin(AdminOp::Describe));
    let asked: Vec<_> = groups
        .iter_mut()
        .filter(|group| group.end.is_none() || group.count < wanted || (needs_local && !group.is_local))
        .map(|group| (describe(group.shard), group))
        .collect();
    for (call, group) in asked {
        if let Ok(Answer::Shard(described)) = call.await {
            group.learn(&described);
        }
    }
}

/// Returns the number of replicas, without the leader, that every shard has. If nothing was written, all of
/// them are up to date.
fn replicas(server: &RedisServer) -> usize {
    let map = server.map();
    let users = map.shards.iter().filter(|shard| shard.slots.is_some());
    users.map(|shard| shard.replicas.len().saturating_sub(1)).min().unwrap_or(0)
}

/// True if a client has closed its side, so that it is probably not waiting any more.
pub(super) fn is_gone(client: RawFd) -> bool {
    let mut poll = libc::pollfd { fd: client, events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: the kernel fills in one structure, which lives through the call.
    let ready = unsafe { libc::poll(&raw mut poll, 1, 0) };
    ready > 0 && poll.revents & (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR | libc::POLLNVAL) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_slots_are_remembered_up_to_a_limit() {
        let mut written = Written::default();
        [5, 6, 5].into_iter().for_each(|slot| written.note(slot));
        assert_eq!(written.slots.iter().copied().collect::<Vec<u16>>(), [5, 6]);
        (0..100).for_each(|slot| written.note(slot));
        assert!(written.is_everywhere && written.slots.is_empty());
    }
}
