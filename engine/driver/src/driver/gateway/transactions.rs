//! Runs the [coordinators](Coordinator) of transactions across shards. Each has a task of its own, so it ends its locks even if its
//! client has left.
//!
//! A key is locked for several commits, so a hot one could serve only some hundred attempts per second. The transactions of the same
//! shards therefore form a **line**: while one attempt is under way, the next ones gather, and then share an attempt.
//! All [wide](Plan::is_wide) transactions form one line.

use std::cell::{Cell, RefCell};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use flume::Sender;
use net::credentials::random_bytes;
use net::protocol::{Access, Answer, Op, Program, Refusal, Reply, Request, WriteConsistency};
use net::transport::runtime;

use super::forward::PATIENCE;
use super::{Call, Gateway, GatewayError, Mode, Receipts, State, needs_patience};
use crate::cluster::level;
use crate::core::{Busy, Origin};
use crate::driver::client_memory::{Budget, Reservation, Reserving};
use crate::machine::transaction::{Attempt, Kind, Step};
use crate::pipeline::is_unbounded;
use crate::transaction::{
    Coordinator, Next, Outcome, Outlook, Plan, Progress, Reading, RecentSlots, StepResult, forgetting,
};

/// Limits on the members of one attempt, and on their size.
const MEMBERS_MAX: usize = 128;
const JOINED_BYTES_MAX: usize = 128 << 10;
const WIDE_BYTES_MAX: usize = 1 << 20;
/// A transaction with more arguments may take as long as a long command.
const SHORT_ARGS_MAX: usize = 16 << 10;
/// Time after which an attempt no longer keeps its line waiting.
const LINE_WAIT_MAX: Duration = Duration::from_millis(100);
/// The first pause before another look at the cluster map, and the longest one.
const MAP_PAUSE: Duration = Duration::from_millis(20);
const MAP_PAUSE_MAX: Duration = Duration::from_millis(160);
/// Memory of a coordinator, and of each argument in its plan and its steps.
const COORDINATOR_BYTES: usize = 4 << 10;
const ARGUMENT_BYTES: usize = 256;
/// Time for which the decisions of a shard gather, so that one entry deletes them.
const FORGET_PAUSE: Duration = Duration::from_millis(50);
/// Limit on the attempts of other coordinators that a core ends at once.
const RESOLVING_MAX: usize = 256;

/// The transactions of a core.
#[derive(Default)]
pub(super) struct Transactions {
    /// The waiting members of each line that has an attempt under way, by its shards; by none if they are wide.
    lines: RefCell<BTreeMap<Vec<u32>, Vec<Member>>>,
    /// The fingerprints of the coordinators that leaders have started.
    resolving: RefCell<BTreeSet<u64>>,
    /// The finished attempts, by the shards of their homes.
    finished: RefCell<BTreeMap<u32, Vec<Attempt>>>,
    recent: RefCell<RecentSlots>,
    fence_ms: Cell<u64>,
}

struct Member {
    program: Program,
    plan: Plan,
    terms: Terms,
    answer: Sender<StepResult>,
    memory: Rc<Reservation>,
    /// A member that needs receipts shares no attempt.
    receipts: Option<Receipts>,
}

/// What the steps of a coordinator inherit from its members.
#[derive(Clone, Copy)]
struct Terms {
    /// The shard from whose log the position in a client's session comes.
    shard: u32,
    deadline: Instant,
    /// True if the answer of the decision must not be lost.
    is_patient: bool,
    /// True if the answer waits until all shards have executed their parts. Only then can a node fetch their messages and changes.
    awaits_finish: bool,
}

impl Gateway {
    /// Runs a client's request with the directive `RINGKV.TRANSACTION`, and sends its answer later.
    pub(in crate::driver) fn answer_transaction(self, origin: Origin, request: Request) {
        runtime::spawn(async move {
            // A new task runs at once, and the connection has not counted the request yet.
            runtime::yield_now().await;
            let result = match request.op.is_write() {
                true => result_of(self.call(Mode::Proxy, request.namespace, request.shard, request.op).await),
                false => Err(Refusal::Invalid {
                    why: "a transaction across shards must be sent as a write".to_owned(),
                }),
            };
            self.driver.clients.renew_time();
            self.driver.clients.reply(origin.connection, Reply { id: request.id, result });
            // The connection may wait for a turn to read on.
            self.driver.inbox.tick();
        })
        .detach();
    }

    /// Begins such a program, which was sent to this shard.
    pub(super) fn start_transaction(&self, shard: u32, op: Op, receipts: Option<Receipts>) -> State {
        let is_patient = needs_patience(&op);
        let Op::Execute { program, consistency } = op else { unreachable!("a transaction is a program") };
        let (plan, memory) = match self.admit_transaction(shard, &program) {
            Ok(admitted) => admitted,
            Err(refusal) => return State::Ended(Err(GatewayError::Refused(refusal))),
        };
        let deadline = Instant::now() + Duration::from_millis(self.config().limits.request_timeout_ms);
        let awaits_finish = receipts.is_some() || plan.publishes_in_parts();
        let (terms, gateway) = (Terms { shard, deadline, is_patient, awaits_finish }, self.clone());
        let line_up = move |gateway: &Gateway, plan| {
            let (answer, answered) = flume::bounded(1);
            gateway.line_up(Member { program, plan, terms, receipts, answer, memory: Rc::new(memory) });
            async { answered.into_recv_async().await.unwrap_or(Err(Refusal::Timeout)) }
        };
        let Access::Read(consistency) = consistency else {
            let result = line_up(self, plan);
            return State::Sent(Box::pin(async { result.await.map_err(|it| error_of_step(it, true)) }));
        };
        State::Sent(Box::pin(async move {
            let result = match gateway.read(Reading::new(plan, consistency)).await {
                Ok(result) => result,
                Err(plan) => line_up(&gateway, plan).await,
            };
            result.map_err(|it| error_of_step(it, false))
        }))
    }

    /// Runs a transaction that only reads. Returns its plan if it must lock its keys.
    async fn read(&self, mut reading: Reading) -> Result<StepResult, Plan> {
        let shard_of = |slot| self.shard_of_slot(slot);
        let mut progress = reading.begin(&shard_of);
        loop {
            let (programs, consistency) = match progress {
                Progress::Send(programs, consistency) => (programs, consistency),
                Progress::Lock(plan) => return Err(plan),
                Progress::Done(result) => return Ok(result),
            };
            let send = |program: Program| {
                let (shard, consistency) = (shard_of(program.slot), Access::Read(consistency));
                self.call_directly(Mode::Proxy, 0, shard, Op::Execute { program, consistency })
            };
            let mut results = Vec::with_capacity(programs.len());
            for call in Vec::from_iter(programs.into_iter().map(send)) {
                results.push(result_of(call.await));
            }
            progress = reading.on_results(results, &shard_of);
        }
    }

    fn admit_transaction(&self, shard: u32, program: &Program) -> Result<(Plan, Reservation), Refusal> {
        if self.exceeds_limit(0) {
            return Err(Busy::Memory.refusal());
        }
        // A transaction that will be refused must not lock keys first.
        if program.stamp().is_some() && self.shard_of_slot(program.slot) != shard {
            return Err(Refusal::WrongShard { epoch: self.epoch() });
        }
        if program.stamp().is_some() && !self.is_local(shard) {
            return Err(Refusal::NotLeader { leader: self.leader_of(shard), epoch: self.epoch() });
        }
        let bytes = COORDINATOR_BYTES + program.pieces().map(|it| ARGUMENT_BYTES + it.len()).sum::<usize>();
        let memory = Budget::new(self.node_state(), self.config()).reserve(Reserving::Transaction, bytes);
        let memory = memory.ok_or(Busy::Memory.refusal())?;
        let mut plan = Plan::new(program)?;
        if plan.spans_databases() && !self.level().spans_databases() {
            let why = "a request can use several databases as soon as all nodes of the cluster are upgraded";
            return Err(Refusal::Invalid { why: why.to_owned() });
        }
        plan.is_long = is_unbounded(program) || program.pieces().nth(SHORT_ARGS_MAX).is_some();
        plan.has_old_coordinators = self.level() < level::LARGE_REQUESTS;
        Ok((plan, memory))
    }

    fn shards_of(&self, plan: &Plan) -> Vec<u32> {
        let parts = plan.parts(&|slot| self.shard_of_slot(slot));
        parts.into_iter().map(|(slot, _)| self.shard_of_slot(slot)).collect()
    }

    fn line_up(&self, member: Member) {
        self.driver.calls.transactions.recent.borrow_mut().note(&member.plan);
        if !member.plan.may_join() || member.receipts.is_some() {
            return self.attempt_alone(member);
        }
        let (mut shards, mut lines) =
            (self.shards_of(&member.plan), self.driver.calls.transactions.lines.borrow_mut());
        if member.plan.is_wide(shards.len()) {
            shards.clear();
        }
        let is_new = !lines.contains_key(&shards);
        lines.entry(shards.clone()).or_default().push(member);
        drop(lines);
        if is_new {
            runtime::spawn(self.clone().serve_line(shards)).detach();
        }
    }

    /// Starts the attempts of a line, until it is empty.
    async fn serve_line(self, shards: Vec<u32>) {
        loop {
            let members = {
                let mut lines = self.driver.calls.transactions.lines.borrow_mut();
                let Some(waiting) = lines.get_mut(&shards).filter(|waiting| !waiting.is_empty()) else {
                    return drop(lines.remove(&shards));
                };
                let bytes_max = if shards.is_empty() { WIDE_BYTES_MAX } else { JOINED_BYTES_MAX };
                let (mut bytes, value_bytes_max) =
                    (0, crate::width::usize_of(self.config().limits.value_bytes_max));
                let fits = |member: &&Member| {
                    bytes += member.program.payload_bytes();
                    bytes <= bytes_max.min(value_bytes_max / 4)
                };
                let count = waiting.iter().take(MEMBERS_MAX).take_while(fits).count().max(1);
                Vec::from_iter(waiting.drain(..count))
            };
            let (turn, is_over) = flume::bounded::<()>(0);
            runtime::spawn(self.clone().attempt(members, Some(turn))).detach();
            // Nothing is ever sent: the channel closes when the clients have their answers.
            runtime::within(LINE_WAIT_MAX, is_over.recv_async()).await;
        }
    }

    /// Runs some transactions as one. Drops `turn` at their outcome.
    async fn attempt(self, mut members: Vec<Member>, turn: Option<Sender<()>>) {
        let terms = Terms {
            is_patient: members.iter().any(|it| it.terms.is_patient),
            awaits_finish: members.iter().any(|it| it.terms.awaits_finish),
            ..members[0].terms
        };
        let receipts = members[0].receipts.clone();
        // The plan outlives the members.
        let _memory = Vec::from_iter(members.iter().map(|it| it.memory.clone()));
        let mut plan = members
            .iter_mut()
            .map(|it| std::mem::take(&mut it.plan))
            .reduce(Plan::joined)
            .expect("it has one");
        plan.prefer_home(|slot| self.driver.calls.transactions.recent.borrow().is_hot(*slot));
        // While a shard has no leader, the transaction could only keep keys of the others locked.
        let (mut shards, mut pause) = (self.shards_of(&plan), MAP_PAUSE);
        shards.push(self.shard_of_slot(plan.home()));
        let is_silent = |shard: &u32| {
            !self.is_local(*shard) && !self.leader_of(*shard).is_some_and(|it| self.is_alive(it))
        };
        // Not every member needs that shard.
        if members.len() > 1 && shards.iter().any(is_silent) {
            return self.attempt_separately(members);
        }
        while let Some(shard) = shards.iter().find(|shard| !self.has_leader(**shard)) {
            if Instant::now() >= terms.deadline {
                let why = format!("shard {shard} has no leader, so the transaction had no effect");
                return members
                    .iter()
                    .for_each(|it| drop(it.answer.send(Err(Refusal::Unavailable { why: why.clone() }))));
            }
            wait_for_map(&mut pause).await;
        }
        let (coordinator, mut open) =
            (Coordinator::new(plan, self.driver.calls.transactions.fence_ms.get()), Some((members, turn)));
        self.coordinate(coordinator, terms, receipts, |outcome| {
            let (members, _turn) = open.take().expect("a transaction has one outcome");
            match outcome {
                Outcome::Answers(answers) => {
                    members.iter().zip(answers).for_each(|(it, answer)| drop(it.answer.send(answer)))
                }
                Outcome::Separately => self.attempt_separately(members),
            }
        })
        .await;
    }

    fn attempt_separately(&self, members: Vec<Member>) {
        // They may have waited for a shard that only another member needs.
        let deadline = Instant::now() + Duration::from_millis(self.config().limits.request_timeout_ms);
        for member in members {
            let plan = Plan::new(&member.program).expect("it was planned before");
            self.attempt_alone(Member { plan, terms: Terms { deadline, ..member.terms }, ..member });
        }
    }

    fn attempt_alone(&self, member: Member) {
        let attempt: std::pin::Pin<Box<dyn Future<Output = ()>>> =
            Box::pin(self.clone().attempt(vec![member], None));
        runtime::spawn(attempt).detach();
    }

    /// Ends an attempt whose coordinator seems dead, unless that is under way.
    pub(in crate::driver) fn resolve_transaction(self, coordinator: Coordinator) {
        let (fingerprint, mut resolving) =
            (coordinator.fingerprint(), self.driver.calls.transactions.resolving.borrow_mut());
        if resolving.len() >= RESOLVING_MAX || !resolving.insert(fingerprint) {
            return;
        }
        drop(resolving);
        runtime::spawn(async move {
            // A new task runs at once, and the core is still in its turn.
            runtime::yield_now().await;
            let terms = Terms { shard: 0, deadline: Instant::now(), is_patient: false, awaits_finish: false };
            self.coordinate(coordinator, terms, None, drop).await;
            self.driver.calls.transactions.resolving.borrow_mut().remove(&fingerprint);
        })
        .detach();
    }

    async fn coordinate(
        &self,
        mut coordinator: Coordinator,
        terms: Terms,
        receipts: Option<Receipts>,
        mut on_outcome: impl FnMut(Outcome),
    ) {
        let (mut deadline, mut pause, is_long) = (terms.deadline, MAP_PAUSE, coordinator.is_long());
        let mut outcome = None;
        loop {
            let next = coordinator.next(&Outlook {
                shard_of: &|slot| self.shard_of_slot(slot),
                new_id: &|| u128::from_le_bytes(random_bytes()),
                wall_ms: crate::driver::clock::wall_ms(),
                is_late: Instant::now() >= deadline,
            });
            outcome = outcome.or_else(|| coordinator.take_outcome());
            let may_wait = terms.awaits_finish && matches!(next, Next::Send(_));
            outcome.take_if(|it| !(may_wait && has_committed(it))).into_iter().for_each(&mut on_outcome);
            match next {
                Next::Send(programs) => {
                    let (begun, mut results) = (Instant::now(), Vec::with_capacity(programs.len()));
                    let send = |program: Program| {
                        let is_decision = || Step::of(&program).is_some_and(|step| step.kind == Kind::Decide);
                        let is_patient = is_long || (terms.is_patient && is_decision());
                        (program.slot, self.send_step(program, terms.shard, is_patient))
                    };
                    for (slot, call) in Vec::from_iter(programs.into_iter().map(send)) {
                        let result = result_of(call.await);
                        receipts.iter().zip(&result).for_each(|(all, answer)| all.add_step(slot, answer));
                        results.push(result);
                    }
                    // The request timeout limits the waits for locks and leaders, not the work of long commands.
                    if is_long && results.iter().any(Result::is_ok) {
                        deadline = (deadline + begun.elapsed()).min(terms.deadline + PATIENCE);
                    }
                    coordinator.on_results(results);
                }
                Next::Pause => wait_for_map(&mut pause).await,
                Next::Forget(attempt) => self.forget(attempt).await,
                Next::Done => {
                    return self.driver.calls.transactions.fence_ms.update(|it| it.max(coordinator.fence_ms));
                }
            }
        }
    }

    /// The first attempt of a shard waits for the others, and sends their step.
    async fn forget(&self, attempt: Attempt) {
        let (shard, finished) = (self.shard_of_slot(attempt.home), &self.driver.calls.transactions.finished);
        match finished.borrow_mut().entry(shard) {
            Entry::Occupied(others) => return others.into_mut().push(attempt),
            Entry::Vacant(first) => _ = first.insert(Vec::new()),
        }
        runtime::sleep(FORGET_PAUSE).await;
        let others = finished.borrow_mut().remove(&shard).unwrap_or_default();
        let _ = self.send_step(forgetting(attempt, &others), shard, false).await;
    }

    /// A step with a client's session goes to the shard that the client has chosen.
    fn send_step(&self, program: Program, chosen: u32, is_patient: bool) -> Call {
        let has_session = program.stamp().is_some();
        let shard = if has_session { chosen } else { self.shard_of_slot(program.slot) };
        let op = Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) };
        match (has_session, is_patient) {
            (false, false) => return self.call_directly(Mode::Proxy, 0, shard, op),
            (false, true) => return self.call_patiently(Mode::Proxy, 0, shard, op),
            (true, _) => {}
        }
        // The client repeats it, wherever the leader is then.
        let mut call = self.open_call(Mode::Proxy, shard, &op);
        call.state = self.send_here(0, shard, op);
        call
    }
}

fn has_committed(outcome: &Outcome) -> bool {
    let has_replies = |answer: &StepResult| matches!(answer, Ok(Answer::Executed { replies: Some(all), .. }) if !crate::machine::Replies::are_discarded(all));
    matches!(outcome, Outcome::Answers(answers) if answers.iter().any(has_replies))
}

async fn wait_for_map(pause: &mut Duration) {
    runtime::sleep(*pause).await;
    *pause = MAP_PAUSE_MAX.min(*pause * 2);
}

fn error_of_step(refusal: Refusal, is_write: bool) -> GatewayError {
    match refusal.may_have_executed() {
        true if is_write => GatewayError::Indeterminate { cause: refusal.to_string() },
        true if refusal == Refusal::Timeout => {
            GatewayError::TimedOut { last: "a shard did not answer".to_owned() }
        }
        _ => GatewayError::Refused(refusal),
    }
}

fn result_of(result: Result<Answer, GatewayError>) -> StepResult {
    result.map_err(|error| match error {
        GatewayError::Refused(refusal) => refusal,
        GatewayError::Indeterminate { .. } => Refusal::Timeout,
        error @ (GatewayError::TimedOut { .. } | GatewayError::NotHere { .. }) => {
            Refusal::Unavailable { why: error.to_string() }
        }
    })
}
