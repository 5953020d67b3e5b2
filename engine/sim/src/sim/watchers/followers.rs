//! Followers of a Redis server. Each replays the increments of one counter whose time to live has long ended, and sends earlier
//! ones again. It must read exactly their number, although another client tries to delete the counter.

use std::ops::ControlFlow;

use bytes::Bytes;
use net::keys::{self, Database};
use net::protocol::{Access, Answer, Op, ProgramCommand, WriteConsistency};
use net::resp::Value;
use net::slot::slot_of;

use super::calls::Caller;
use crate::machine::command::namespace_range;
use crate::machine::directive::Space;
use crate::machine::names::FLUSH;
use crate::machine::replay::{Position, Replay, closed};
use crate::sim::oracle::{Verdict, violated};
use crate::sim::world::World;
use crate::store::StorageEngine;

/// No other client uses these while their follower runs.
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
    /// The number of copies in the clusters from which this one was restored.
    earlier_copies: u64,
    /// The number of increments that it has sent, and whether a request is in progress.
    count: u64,
    is_waiting: bool,
    /// True if that request is the write of another client.
    intrudes: bool,
}

pub(super) type Followers = [Follower; DATABASES.len()];

fn replayed(mut op: Op, directive: ProgramCommand) -> Op {
    let Op::Execute { program, .. } = &mut op else { unreachable!("it has commands") };
    program.commands.insert(0, directive);
    op
}

/// True if a key is stored, even if it has expired.
fn stores(engine: &dyn StorageEngine, space: Space, namespace: u8, key: &[u8]) -> bool {
    let ((start, end), mut is_found) = (namespace_range(space, namespace), false);
    let visited = engine.visit_keys(&start, &end, &mut |stored, _| {
        is_found |= stored.ends_with(key);
        ControlFlow::Continue(())
    });
    visited.is_ok() && is_found
}

impl World {
    /// A backup has the holds and positions of the original's followers, so these followers begin new copies.
    pub(in crate::sim) fn succeed_followers(&mut self, original: &World) {
        for (follower, earlier) in self.watchers.followers.iter_mut().zip(&original.watchers.followers) {
            follower.earlier_copies = earlier.earlier_copies + 1;
        }
    }

    pub(super) fn tick_followers(&mut self) {
        for (number, (namespace, is_one_shard)) in DATABASES.into_iter().enumerate() {
            // Such an application moves and copies keys to this database, which a hold would close.
            let is_in_use = is_one_shard && self.queues.use_one_shard();
            let (follower, rng) = (&mut self.watchers.followers[number], &mut self.watchers.rng);
            match follower.phase {
                _ if follower.is_waiting => continue,
                Phase::New if self.healed || is_in_use => follower.phase = Phase::Ended,
                Phase::Holding if self.healed => follower.phase = Phase::Ending,
                _ => {}
            }
            let is_due = self.healed || (!self.workload.resting && rng.chance(100_000));
            if follower.phase == Phase::Ended || !is_due {
                continue;
            }
            let (database, key) =
                (Database { namespace, is_one_shard }, Bytes::from(format!("followed{number}")));
            let (slot, access) = (database.owner(slot_of(&key)), Access::Write(WriteConsistency::Strong));
            follower.is_waiting = true;
            // A hold closes its database only from level 9 on.
            let space = if is_one_shard { Space::OneShard } else { Space::Sharded };
            let is_closed = |engine: &dyn StorageEngine| {
                closed::load(engine).is_ok_and(|all| all.contains(&(space, namespace)))
            };
            let hold_ms = if follower.phase == Phase::New { u32::MAX } else { 0 };
            let replay = Replay {
                namespace,
                epoch: 1,
                copy: 1 + follower.earlier_copies,
                hold_ms,
                ..Replay::default()
            };
            // A restored backup may have the counter. A copy begins with a flush, which has no other effect here.
            if (follower.phase, follower.count) == (Phase::Holding, 0)
                && (self.oracle.states())
                    .any(|(slots, engine)| slots.contains(slot) && stores(engine, space, namespace, &key))
            {
                let op = replayed(database.op(slot, vec![vec![FLUSH.into()]], access), replay.directive());
                self.send_read(Caller::Follower(number), database, op);
                continue;
            }
            follower.intrudes = follower.phase == Phase::Holding
                && rng.chance(200_000)
                && self.oracle.states().any(|(slots, engine)| slots.contains(slot) && is_closed(engine));
            if follower.intrudes {
                let op = database.op(slot, vec![vec!["DEL".into(), key]], access);
                self.send_read(Caller::Follower(number), database, op);
                continue;
            }
            let mut commands: Vec<(Position, Vec<Bytes>)> = Vec::new();
            if follower.phase == Phase::Holding {
                follower.count += 1;
                for offset in follower.count.saturating_sub(rng.below(3)).max(1)..=follower.count {
                    commands.push(((offset, 1), vec!["INCR".into(), key.clone()]));
                    commands.push(((offset, 2), vec!["PEXPIREAT".into(), key.clone(), "1000000000".into()]));
                }
                commands.push((Position::default(), vec!["GET".into(), key.clone()]));
            }
            let (positions, commands): (Vec<_>, Vec<_>) = commands.into_iter().unzip();
            let op = replayed(database.op(slot, commands, access), replay.at(positions.into_iter()));
            self.send_read(Caller::Follower(number), database, op);
        }
    }

    /// Takes a permanent refusal. Returns false unless it was expected.
    pub(super) fn on_closed(&mut self, number: usize) -> bool {
        let follower = &mut self.watchers.followers[number];
        follower.is_waiting = false;
        follower.intrudes
    }

    pub(super) fn on_replayed(&mut self, number: usize, answer: Answer) -> Verdict {
        let follower = &mut self.watchers.followers[number];
        follower.is_waiting = false;
        let (reply, count) = (keys::replies(answer).and_then(|mut all| all.pop()), follower.count);
        follower.phase = match follower.phase {
            _ if follower.intrudes => {
                return violated("the target of a move refuses other writers", format!("{reply:?}"));
            }
            Phase::Holding
                if count > 0 && reply != Some(Value::Array(vec![Value::bulk(count.to_string())])) =>
            {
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
