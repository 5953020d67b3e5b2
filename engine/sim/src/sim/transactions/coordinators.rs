//! Runs the shipped [`Coordinator`], in place of the gateway. Each has the map and the wall clock of its node, and dies with it.
//! It may also die or freeze alone, and its prepares may have late copies.

use net::protocol::{Access, Op, Program, Reply, WriteConsistency};
use net::types::RequestId;

use super::Step;
use super::calls::{Call, Owner};
use super::jobs::Job;
use crate::machine::directive::Space;
use crate::machine::transaction::{self, Kind};
use crate::sim::client::shard_of;
use crate::sim::oracle::{Verdict, violated};
use crate::sim::plan::{MS, SECOND};
use crate::sim::trace::note;
use crate::sim::world::{Happening, Place, World};
use crate::transaction::{Coordinator, Next, Outcome, Outlook, Plan, StepResult, forgetting};
use crate::width::u64_of;

/// Time after which a client gets its answer instead of another attempt.
const REQUEST_TIMEOUT: u64 = 5 * SECOND;
/// Limit on a freeze, and on the delay of a copy. It exceeds the patience of the shards.
const DELAY_MAX: u64 = 4 * SECOND;
/// Chance that a prepare is sent once more with a new stamp, as if its session had expired.
const COPIES: u64 = 50_000;

/// Chance that a finish is sent a little later.
const LAGS: u64 = 150_000;

/// The client of a transaction.
pub(super) enum Member {
    Job(Job),
    /// The attempt of a call that has its own stamp, and the shard that it has chosen.
    Native(u64, u32),
    Connection(u64),
}

/// A coordinator at work.
pub(super) struct Run {
    pub place: Place,
    coordinator: Coordinator,
    /// Empty after the outcome, and if a leader has started it.
    members: Vec<(Program, Member)>,
    /// The fingerprint with which a leader has started it.
    resolves: Option<u64>,
    deadline: u64,
    results: Vec<Option<StepResult>>,
    /// The last attempt that has sent a prepare, and the highest slot of its prepares.
    highest: (u128, u16),
}

impl Run {
    fn new(place: Place, coordinator: Coordinator, deadline: u64) -> Run {
        let (members, results) = (Vec::new(), Vec::new());
        Run { place, coordinator, members, resolves: None, deadline, results, highest: (0, 0) }
    }

    /// Checks the order of waits. A cycle of them would end only by time, and so look like any other delay.
    fn check_order(&mut self, programs: &[Program]) -> Verdict {
        for program in programs.iter().rev() {
            let step = transaction::Step::of(program).expect("a coordinator sends steps");
            let highest = if self.highest.0 == step.attempt.id { self.highest.1 } else { 0 };
            let keys = program
                .commands
                .iter()
                .flat_map(|it| transaction::keys_of(&it.args).map(|key| (it.namespace, key)));
            let mut keys = keys.chain(program.watched.iter().map(|it| (it.namespace, &it.key)));
            if step.waits
                && keys.any(|(namespace, key)| Space::of(program).owner_slot(namespace, key) < highest)
            {
                return violated(
                    "no cycle of waits can form",
                    format!("{program:?} waits below slot {highest}"),
                );
            }
            if step.kind == Kind::Prepare {
                self.highest = (step.attempt.id, highest.max(program.slot));
            }
        }
        Ok(())
    }

    pub fn jobs(&self) -> usize {
        self.members.iter().filter(|it| matches!(it.1, Member::Job(_))).count()
    }
}

impl World {
    /// Lets a node run some transactions as one.
    pub(super) fn begin_run(&mut self, members: Vec<(Program, Member)>, node: usize) -> Verdict {
        let plans = members.iter().map(|(program, _)| Plan::new(program).expect("jobs are valid"));
        let plan = plans.reduce(Plan::joined).expect("it has a member");
        self.run_plan(plan, members, node)
    }

    pub(super) fn run_plan(
        &mut self,
        mut plan: Plan,
        members: Vec<(Program, Member)>,
        node: usize,
    ) -> Verdict {
        plan.prefer_home(|_| self.transactions.rng.chance(200_000));
        let coordinator = Coordinator::new(plan, self.transactions.fences.get(&node).copied().unwrap_or(0));
        let run = Run::new(self.place(node, 0), coordinator, self.now + REQUEST_TIMEOUT);
        let id = self.transactions.new_id();
        self.transactions.runs.insert(id, Run { members, ..run });
        self.coordinate(id)
    }

    /// Runs the coordinator of a leader, unless the same work is under way on its core.
    pub(in crate::sim) fn resolve(&mut self, place: Place, coordinator: Coordinator) {
        let resolves = Some(coordinator.fingerprint());
        if self.transactions.runs.values().all(|run| (run.place, run.resolves) != (place, resolves)) {
            let id = self.transactions.new_id();
            note!(self.now, self.nodes[place.node].id, place.core, "resolve", run = id);
            self.counts.resolvers += 1;
            self.transactions.runs.insert(id, Run { resolves, ..Run::new(place, coordinator, self.now) });
            self.after(0, Happening::Transactions(Step::Continue(id)));
        }
    }

    pub(super) fn is_coordinating(&self, id: u64) -> bool {
        self.transactions.runs.get(&id).is_some_and(|run| self.is_current(run.place))
    }

    pub(super) fn on_step_result(&mut self, id: u64, position: usize, result: StepResult) -> Verdict {
        let Some(run) = self.transactions.runs.get_mut(&id) else { return Ok(()) };
        run.results[position] = Some(result);
        if run.results.contains(&None) {
            return Ok(());
        }
        run.coordinator.on_results(run.results.drain(..).flatten().collect());
        self.coordinate(id)
    }

    /// Takes the next step of a run.
    pub(super) fn coordinate(&mut self, id: u64) -> Verdict {
        let is_alive = self.is_coordinating(id);
        let Some(mut run) = self.transactions.runs.remove(&id).filter(|_| is_alive) else { return Ok(()) };
        let (node, drawn) = (&self.nodes[run.place.node], self.transactions.rng.next());
        let next = run.coordinator.next(&Outlook {
            shard_of: &|slot| shard_of(node.map.as_deref().unwrap_or(&self.setup.map), slot),
            new_id: &|| (u128::from(drawn) << 64) | u128::from(id),
            wall_ms: node.clock.wall_ms(self.now),
            is_late: self.now >= run.deadline,
        });
        if let Some(outcome) = run.coordinator.take_outcome() {
            self.end_members(std::mem::take(&mut run.members), outcome, run.place.node)?;
        }
        match next {
            Next::Send(programs) => {
                run.check_order(&programs)?;
                self.send_steps(id, run, programs);
            }
            Next::Pause => {
                self.transactions.runs.insert(id, run);
                self.after(20 * MS, Happening::Transactions(Step::Continue(id)));
            }
            // As after a split, some of the others may be in another shard.
            Next::Forget(attempt) if self.healed || self.transactions.rng.coin() => {
                let others = std::mem::take(&mut self.transactions.finished);
                self.send_steps(id, run, vec![forgetting(attempt, &others)]);
            }
            Next::Forget(attempt) => {
                self.transactions.finished.push(attempt);
                self.transactions.runs.insert(id, run);
                self.coordinate(id)?;
            }
            Next::Done => {
                assert!(run.members.is_empty(), "every transaction has an outcome");
                let fence_ms = self.transactions.fences.entry(run.place.node).or_default();
                *fence_ms = run.coordinator.fence_ms.max(*fence_ms);
            }
        }
        Ok(())
    }

    fn end_members(&mut self, members: Vec<(Program, Member)>, outcome: Outcome, node: usize) -> Verdict {
        let Outcome::Answers(results) = outcome else {
            return members.into_iter().try_for_each(|member| self.begin_run(vec![member], node));
        };
        members.into_iter().zip(results).try_for_each(|((_, member), result)| match member {
            Member::Job(job) => self.end_job(&job, result),
            Member::Connection(id) => self.on_connection_result(id, 0, result),
            Member::Native(id, _) => self.send_call_reply(node, Reply { id: RequestId(id), result }),
        })
    }

    fn send_steps(&mut self, id: u64, mut run: Run, programs: Vec<Program>) {
        let mishaps = if self.healed { 0 } else { self.transactions.mishaps };
        let [dies, freezes] = [(); 2].map(|()| self.transactions.rng.chance(mishaps));
        run.results = vec![None; programs.len()];
        for (position, program) in programs.into_iter().enumerate() {
            let kind = transaction::Step::of(&program).expect("a coordinator sends steps").kind;
            note!(
                self.now,
                0,
                0,
                "step",
                run = id,
                kind = kind as u8,
                slot = program.slot,
                at = u64_of(position)
            );
            let chosen = match run.members[..] {
                [(_, Member::Native(_, shard))] if program.stamp().is_some() => Some((shard, run.place.node)),
                _ => None,
            };
            let op = Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) };
            let rng = &mut self.transactions.rng;
            // A mishap may come between two of the steps.
            let (is_early, delay) = (rng.chance(300_000), rng.below(DELAY_MAX));
            if kind == Kind::Prepare && !self.healed && rng.chance(COPIES) {
                self.call(Call::new(Owner::Nobody, op.clone()), delay);
            }
            let mut call = Call::new(if dies { Owner::Nobody } else { Owner::Step(id, position) }, op);
            call.chosen = chosen;
            // A client goes on while the parts of its last transaction are still locked.
            let lags = kind == Kind::Finish && !self.healed && self.transactions.rng.chance(LAGS);
            if is_early || !dies {
                self.call(call, if freezes && !is_early { delay } else { u64::from(lags) * delay / 10 });
            }
        }
        if !dies {
            self.transactions.runs.insert(id, run);
        }
    }
}
