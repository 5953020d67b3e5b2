//! Followers of a Redis server. Each replays the increments of one counter whose time to live has long ended, and sends earlier
//! ones again. It must read exactly their number.

use bytes::Bytes;
use net::keys::{self, Database};
use net::protocol::{Access, Answer, Op, WriteConsistency};
use net::resp::Value;
use net::slot::slot_of;

use super::calls::Caller;
use crate::cluster::level;
use crate::machine::replay::{Position, Replay};
use crate::sim::oracle::{Verdict, violated};
use crate::sim::world::World;

/// No other client uses these.
const DATABASES: [(u8, bool); 3] = [(100, false), (101, false), (15, true)];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    New,
    Holding,
    Ending,
    Ended,
}

#[derive(Debug, Default)]
pub(super) struct Follower {
    phase: Phase,
    /// The number of increments that it has sent, and whether a request is in progress.
    count: u64,
    is_waiting: bool,
}

pub(super) type Followers = [Follower; DATABASES.len()];

impl World {
    pub(super) fn tick_followers(&mut self) {
        for (number, (namespace, is_one_shard)) in DATABASES.into_iter().enumerate() {
            let is_possible = self.newest_map().level >= level::REPLAYS;
            let (follower, rng) = (&mut self.watchers.followers[number], &mut self.watchers.rng);
            match follower.phase {
                _ if follower.is_waiting => continue,
                Phase::New if self.healed => follower.phase = Phase::Ended,
                Phase::Holding if self.healed => follower.phase = Phase::Ending,
                _ => {}
            }
            let is_due = self.healed || (!self.workload.resting && rng.chance(100_000));
            if follower.phase == Phase::Ended || !is_possible || !is_due {
                continue;
            }
            let (database, key) =
                (Database { namespace, is_one_shard }, Bytes::from(format!("followed{number}")));
            let hold_ms = if follower.phase == Phase::New { u32::MAX } else { 0 };
            let replay = Replay { namespace, epoch: 1, copy: 1, hold_ms, ..Replay::default() };
            let mut commands: Vec<(Position, Vec<Bytes>)> = Vec::new();
            if follower.phase == Phase::Holding {
                follower.count += 1;
                for offset in follower.count.saturating_sub(rng.below(3)).max(1)..=follower.count {
                    commands.push(((offset, 1), vec!["INCR".into(), key.clone()]));
                    commands.push(((offset, 2), vec!["PEXPIREAT".into(), key.clone(), "1000000000".into()]));
                }
                commands.push((Position::default(), vec!["GET".into(), key.clone()]));
            }
            follower.is_waiting = true;
            let (positions, commands): (Vec<_>, Vec<_>) = commands.into_iter().unzip();
            let access = Access::Write(WriteConsistency::Strong);
            let mut op = database.op(database.owner(slot_of(&key)), commands, access);
            let Op::Execute { program, .. } = &mut op else { unreachable!("it has commands") };
            program.commands.insert(0, replay.at(positions.into_iter()));
            self.send_read(Caller::Follower(number), database, op);
        }
    }

    pub(super) fn on_replayed(&mut self, number: usize, answer: Answer) -> Verdict {
        let follower = &mut self.watchers.followers[number];
        follower.is_waiting = false;
        let (reply, count) = (keys::replies(answer).and_then(|mut all| all.pop()), follower.count);
        follower.phase = match follower.phase {
            Phase::Holding if reply != Some(Value::Array(vec![Value::bulk(count.to_string())])) => {
                return violated(
                    "a replayed write takes effect once, and stays",
                    format!("{count}: {reply:?}"),
                );
            }
            Phase::New | Phase::Holding => Phase::Holding,
            Phase::Ending | Phase::Ended => Phase::Ended,
        };
        Ok(())
    }

    /// Describes a follower that still holds its database.
    pub(super) fn open_follower(&self) -> Option<String> {
        self.watchers.followers.iter().find(|it| it.phase != Phase::Ended).map(|it| format!("{it:?}"))
    }
}
