//! The order of calls in different lanes.
//!
//! Lanes do not wait for each other, except at a **fence**. On the sharded ports, a script or a command that hands work to
//! other clients is one: after `HSET job`, `LPUSH queue`, a worker must find the job. It waits for the earlier writes in all lanes. On the
//! one-shard port every call is a fence, and waits for all earlier calls; there only `SELECT` leads to another lane.
//!
//! The oldest call of a connection waits for no other, so the lanes cannot block each other.

use net::protocol::Op;

use super::Lane;
use crate::frontends::redis::Call;
use crate::frontends::redis::batch::has_command;
use crate::machine::directive::Space;
use crate::scripting::has_scripts;

const HANDS_OVER: [&str; 9] =
    ["lpush", "rpush", "xadd", "publish", "spublish", "lpushx", "rpushx", "lmove", "rpoplpush"];

/// The calls in other lanes for which a call waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fence {
    Writes,
    All,
}

impl Fence {
    pub fn of(call: &Call) -> Option<Fence> {
        match &call.op {
            Op::Execute { program, .. } if Space::of(program) == Space::OneShard => Some(Fence::All),
            op if has_scripts(op) => Some(Fence::Writes),
            op => (call.touches.write && has_command(op, &HANDS_OVER)).then_some(Fence::Writes),
        }
    }
}

/// Finds the first call of each lane that must wait for another lane. Returns true if there is one.
pub(super) fn hold_back(lanes: &mut [Lane]) -> bool {
    if lanes.len() == 1 || lanes.iter().all(|lane| lane.fences.is_empty()) {
        lanes.iter_mut().for_each(|lane| lane.held_from = u64::MAX);
        return false;
    }
    // The two oldest are enough: one of them is in another lane.
    let oldest = |counts: fn(&Call) -> bool| {
        let first_of = |(at, lane): (usize, &Lane)| Some((lane.queue.iter().find(|it| counts(&it.1))?.0, at));
        let mut firsts: Vec<(u64, usize)> = lanes.iter().enumerate().filter_map(first_of).collect();
        firsts.sort_unstable();
        firsts.truncate(2);
        firsts
    };
    let (writes, calls) = (oldest(|call| call.touches.write), oldest(|_| true));
    for (at, lane) in lanes.iter_mut().enumerate() {
        let waits = |(number, fence): &&(u64, Fence)| {
            let others = if *fence == Fence::All { &calls } else { &writes };
            others.iter().any(|(earlier, other)| *other != at && earlier < number)
        };
        lane.held_from = lane.fences.iter().find(waits).map_or(u64::MAX, |(number, _)| *number);
    }
    lanes.iter().any(|lane| lane.held_from != u64::MAX)
}

#[cfg(test)]
mod tests {
    use net::protocol::{Access, Program, WriteConsistency};

    use super::*;
    use crate::frontends::redis::action::Slots;
    use crate::frontends::redis::{Shape, Touches};

    /// Returns the first held call of the lanes 0 and 1, for commands with their lanes.
    fn held(space: Space, commands: &[(u32, &'static str)]) -> [Option<u64>; 2] {
        let mut lanes = [Lane::new(0), Lane::new(1)];
        for (number, &(shard, name)) in (0..).zip(commands) {
            let mut program = Program::single(0, 0, vec![name.into(), "key".into()]);
            program.commands.splice(..0, space.directive());
            let op = Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) };
            let touches = Touches { write: name != "HGET", slots: Slots::One(0) };
            let call = Call { shard, slot: 0, namespace: 0, op, shape: Shape::Program, touches };
            lanes[usize::from(shard == 1)].push(number, call);
        }
        hold_back(&mut lanes);
        lanes.map(|lane| Some(lane.held_from).filter(|number| *number != u64::MAX))
    }

    #[test]
    fn push_waits_for_earlier_writes_of_other_lanes() {
        let sharded = |commands| held(Space::Sharded, commands);
        assert_eq!(sharded(&[(0, "HSET"), (1, "HSET"), (1, "LPUSH"), (0, "XADD")]), [Some(3), Some(2)]);
        assert_eq!(sharded(&[(0, "HGET"), (1, "LPUSH"), (0, "HSET")]), [None, None]);
    }

    #[test]
    fn one_shard_calls_wait_for_all_earlier_ones() {
        assert_eq!(held(Space::OneShard, &[(0, "HGET"), (1, "HSET"), (0, "HGET")]), [Some(2), Some(1)]);
    }
}
