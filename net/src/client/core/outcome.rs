//! Outcomes of an attempt (answered, refused, lost, overdue), and what they mean for its request.
//!
//! ```text
//!   refused, not executed      try again (elsewhere, later), or give up: it did not take effect
//!   lost, or refused in doubt  a read, or a write with a stamp: try again; else Indeterminate
//!   overdue                    sent or in doubt: Indeterminate, after the patience if there is one; else TimedOut
//!   busy, and little time left TimedOut, without another attempt
//! ```

use super::connections::Phase;
use super::operations::{OpId, Operation, State};
use super::{ClientCore, ConnectionId, Effect, LOOKUP_PENDING};
use crate::client::{ClientError, ConnectError};
use crate::credentials::Login;
use crate::protocol::{Access, Answer, Op, Oversize, Refusal, Reply, WriteConsistency};
use crate::types::{Nanos, RequestId};
use rand_xoshiro::rand_core::Rng;
use std::time::Duration;

/// Limit on redirects followed without a pause. More of them mean that two nodes name each other as leader.
const REDIRECTS_MAX: u32 = 3;

/// Pauses before the next attempt.
enum Pause {
    /// No pause.
    None,
    /// No pause the first time, then growing pauses.
    Short,
    /// Growing pauses, at least this long.
    AtLeast(Duration),
    /// Growing pauses, at most this long.
    AtMost(Duration),
}

/// Time in which a requested map normally arrives.
const MAP_PAUSE: Duration = Duration::from_millis(15);

/// What is still needed of an operation after its removal.
pub(super) struct Ended {
    pub(super) state: State,
    pub(super) may_have_executed: bool,
    token: u64,
    /// Reason why the last attempt failed.
    last: Option<String>,
}

impl ClientCore {
    /// Handles [`Event::Reply`](super::Event::Reply). A driver that calls this directly saves the copies of the event.
    #[inline]
    pub(crate) fn on_reply(&mut self, id: ConnectionId, reply: Reply, now: Nanos) {
        if matches!(reply.result, Ok(Answer::ClusterMap(_)) | Err(_)) {
            self.leaders.clear();
        }
        let Some(op) = self.answered(id, reply.id, now) else { return };
        match reply.result {
            Ok(answer) => {
                if let Answer::ClusterMap(map) = &answer {
                    let from = self.connections.get(id).and_then(|connection| connection.node);
                    self.install_map(map.clone(), from, now);
                }
                self.learn_position(op, &answer, now);
                if let Some(ended) = self.detach(op) {
                    self.complete(op, ended, Ok(answer));
                }
            }
            Err(refusal) => self.on_refusal(op, id, refusal, now),
        }
        self.pump(id, now);
    }

    pub(super) fn on_garbled(&mut self, id: ConnectionId, request: RequestId, now: Nanos) {
        let Some(op) = self.answered(id, request, now) else { return };
        if let Some(operation) = self.operations.get_mut(op) {
            operation.doubt();
            self.fail(op, ClientError::UnexpectedAnswer);
        }
        self.pump(id, now);
    }

    pub(super) fn on_unsendable(&mut self, request: RequestId, length: u64, limit: u32, now: Nanos) {
        let Some((op, operation)) = self.operations.by_request(request) else { return };
        if let State::InFlight(id) = operation.state {
            self.take_off(op, id);
            self.fail(
                op,
                ClientError::TooLarge { what: Oversize::Request, actual: length, limit: u64::from(limit) },
            );
            self.pump(id, now);
        }
    }

    pub(super) fn on_closed(&mut self, id: ConnectionId, why: &str, now: Nanos) {
        let Some(connection) = self.connections.remove(id) else { return };
        self.health.failed(&connection.address, now, &mut self.random);
        let why = format!("{}: {why}", connection.address);
        if self.table.is_none() && self.endpoints.contains(&connection.address) {
            self.unreached.insert(connection.address, why.clone());
        }
        for op in self.operations.ids() {
            let Some(operation) = self.operations.get_mut(op) else { continue };
            let sent = operation.state == State::InFlight(id);
            if !sent && operation.state != State::Queued(id) {
                continue;
            }
            operation.state = State::Idle;
            self.on_lost(op, sent, why.clone(), now);
        }
        if self.table.is_some() {
            self.fetch_map(now);
        }
    }

    /// Handles a failed authentication. A single node may have an expired certificate, or may not know a new user yet.
    pub(super) fn on_rejected(&mut self, id: ConnectionId, why: &str, now: Nanos) {
        let login = self.config.credentials.login.as_ref();
        let remark = login.and_then(|login| Login::remark(&login.password));
        let remark = remark.map(|remark| format!(" ({remark})")).unwrap_or_default();
        self.rule_out(id, &format!("{why}{remark}"), Refusal::Denied { why: why.to_owned() });
        self.on_closed(id, why, now);
    }

    pub(super) fn on_wrong_port(&mut self, id: ConnectionId, why: &str, now: Nanos) {
        self.rule_out(id, why, Refusal::Unavailable { why: why.to_owned() });
        self.on_closed(id, why, now);
    }

    /// Notes that further attempts at an address will fail too. Ends the search for the cluster if that is so for all endpoints.
    fn rule_out(&mut self, id: ConnectionId, why: &str, refusal: Refusal) {
        if let (None, Some(fetch), Some(connection)) = (&self.table, self.map_fetch, self.connections.get(id))
        {
            let (addresses, last) = &mut self.rejected;
            addresses.insert(connection.address.clone());
            *last = Some(format!("{}: {why}", connection.address));
            if self.endpoints.iter().all(|endpoint| addresses.contains(endpoint)) {
                self.fail(fetch, ClientError::Refused(refusal));
            }
        }
    }

    pub(super) fn on_deadline(&mut self, now: Nanos) {
        for (id, why) in self.connections.overdue(now, self.config.silence_timeout) {
            self.close(id, why, now);
        }
        while let Some(&(at, op)) = self.deadlines.front() {
            if at > now && self.operations.contains(op) {
                break;
            }
            self.deadlines.pop_front();
            self.extend_or_expire(op, at, now);
        }
        while let Some(&(_, op)) = self.extended.front().filter(|(at, _)| *at <= now) {
            self.extended.pop_front();
            self.expire(op, now);
        }
        // This loop ends: pauses are never zero, so an operation that is parked again is parked later than
        // now.
        while let Some(&(at, op)) = self.parked.first().filter(|(at, _)| *at <= now) {
            self.parked.remove(&(at, op));
            self.dispatch(op, now);
        }
        self.check_stalls(now);
    }

    /// Ends an operation with this error, or with [`ClientError::Indeterminate`] if it may have been
    /// executed.
    pub(super) fn fail(&mut self, op: OpId, error: ClientError) {
        let Some(ended) = self.detach(op) else { return };
        let error = if ended.may_have_executed {
            ClientError::Indeterminate { cause: error.to_string() }
        } else {
            error
        };
        self.complete(op, ended, Err(error));
    }

    /// Ends an operation for which [`Operation::is_too_late`] holds, so that [`ClientError::is_busy`] does too.
    #[cold]
    pub(super) fn fail_as_busy(&mut self, op: OpId) {
        self.fail(op, ClientError::TimedOut { last: "busy, and too little time is left to try".to_owned() });
    }

    /// Removes an operation from everything that refers to it, and tells the session that it will not be sent again.
    #[inline]
    pub(super) fn detach(&mut self, op: OpId) -> Option<Ended> {
        let operation = self.operations.get_mut(op)?;
        if let Some(stamp) = operation.request.op.stamp() {
            self.session.settle(&stamp);
        }
        match operation.state {
            State::InFlight(id) => {
                if let Some(connection) = self.connections.get_mut(id) {
                    connection.released(operation.window_bytes);
                }
            }
            State::Parked(at) => {
                self.parked.remove(&(at, op));
            }
            State::Idle | State::Queued(_) => {}
        }
        let ended = Ended {
            state: operation.state,
            may_have_executed: operation.may_have_executed(),
            token: operation.token,
            last: operation.last.take(),
        };
        self.operations.remove(op);
        while let Some((_, first)) = self.deadlines.front()
            && !self.operations.contains(*first)
        {
            self.deadlines.pop_front();
        }
        Some(ended)
    }

    /// Reports the end of an operation that has been detached.
    #[inline]
    pub(super) fn complete(&mut self, op: OpId, ended: Ended, result: Result<Answer, ClientError>) {
        if self.map_fetch != Some(op) {
            self.effects.push_back(Effect::Complete { op, token: ended.token, result });
            return;
        }
        self.map_fetch = None;
        if let (Err(error), None) = (result, &self.table) {
            let (_, rejection) = std::mem::take(&mut self.rejected);
            let last =
                rejection.or(self.take_unreached()).or(ended.last).unwrap_or_else(|| error.to_string());
            let error = match error {
                ClientError::Refused(Refusal::Denied { .. }) => ConnectError::Rejected { last },
                _ => ConnectError::Unreachable { last },
            };
            self.effects.push_back(Effect::Unreachable { error });
        }
    }

    /// Returns what went wrong at each endpoint during the search for the cluster.
    fn take_unreached(&mut self) -> Option<String> {
        let mut failures = std::mem::take(&mut self.unreached);
        for (_, connection) in self.connections.iter() {
            let why = if connection.is_looking_up { LOOKUP_PENDING } else { "no answer" };
            let address = &connection.address;
            failures.entry(address.clone()).or_insert_with(|| format!("{address}: {why}"));
        }
        failures.into_values().reduce(|all, next| format!("{all}; {next}"))
    }

    /// Returns the operation in flight on this connection under this id, and removes it from the connection.
    fn answered(&mut self, id: ConnectionId, request: RequestId, now: Nanos) -> Option<OpId> {
        let found = self.operations.by_request(request);
        let op = found.filter(|(_, it)| it.state == State::InFlight(id)).map(|(op, _)| op);
        if let Some(op) = op {
            self.take_off(op, id);
        }
        self.connections.get_mut(id)?.heard(now);
        op
    }

    fn take_off(&mut self, op: OpId, id: ConnectionId) {
        if let Some(operation) = self.operations.get_mut(op) {
            operation.state = State::Idle;
            if let Some(connection) = self.connections.get_mut(id) {
                connection.released(operation.window_bytes);
            }
        }
    }

    fn on_refusal(&mut self, op: OpId, id: ConnectionId, refusal: Refusal, now: Nanos) {
        // The deadline was extended only for the attempt in flight, and that one was not executed.
        if self.operations.get_mut(op).is_some_and(|it| it.is_overdue && !it.doubtful)
            && !refusal.may_have_executed()
        {
            self.fail(op, ClientError::TimedOut { last: refusal.to_string() });
            return;
        }
        match refusal {
            Refusal::Busy { retry_after_ms } => {
                self.operations.get_mut(op).into_iter().for_each(Operation::note_overload);
                let pause = Duration::from_millis(u64::from(retry_after_ms));
                self.retry(op, refusal.to_string(), Pause::AtLeast(pause), now);
            }
            Refusal::NotLeader { leader, epoch } => self.on_not_leader(op, id, leader, epoch, now),
            Refusal::WrongShard { epoch } => {
                self.forget_leader(op, id);
                // A newer map is on its way and will show where to go, however often the request was tried
                // before.
                let is_behind = self.table.as_ref().is_some_and(|table| epoch > table.epoch());
                let pause = if is_behind { Pause::AtMost(MAP_PAUSE) } else { Pause::AtLeast(Duration::ZERO) };
                self.fetch_map(now);
                self.retry(op, refusal.to_string(), pause, now);
            }
            Refusal::Unavailable { .. } => {
                self.retry(op, refusal.to_string(), Pause::AtLeast(Duration::ZERO), now);
            }
            // It may take hours until there is room: the caller decides what to do until then.
            Refusal::DiskFull { .. }
            | Refusal::Invalid { .. }
            | Refusal::Denied { .. }
            | Refusal::Conflict { .. }
            | Refusal::TooLarge { .. } => {
                self.fail(op, ClientError::Refused(refusal));
            }
            Refusal::SessionExpired => self.on_session_expired(op, now),
            Refusal::PositionRequired { position } => self.on_position_required(op, position, now),
            Refusal::Timeout => self.on_lost(op, true, refusal.to_string(), now),
            Refusal::Internal { .. } => {
                if let Some(operation) = self.operations.get_mut(op) {
                    operation.doubt();
                    self.fail(op, ClientError::Refused(refusal));
                }
            }
        }
    }

    fn on_not_leader(&mut self, op: OpId, id: ConnectionId, leader: Option<u64>, epoch: u64, now: Nanos) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        let shard = operation.request.shard;
        let answering = self.connections.get(id).and_then(|connection| connection.node);
        // A node that names itself as leader has just lost the leadership, or is confused.
        let hint = leader.filter(|_| leader != answering);
        let Some(table) = &mut self.table else { return };
        let known = table.map().shard(shard).and_then(|info| info.leader);
        if hint.is_some() || known == answering {
            table.set_leader(shard, hint);
        }
        if epoch > table.epoch() {
            self.fetch_map(now);
        }
        let Some(operation) = self.operations.get_mut(op) else { return };
        if hint.is_some() && operation.redirects < REDIRECTS_MAX {
            operation.redirects += 1;
            self.dispatch(op, now);
            return;
        }
        self.retry(op, "no leader known".to_owned(), Pause::AtLeast(Duration::ZERO), now);
    }

    /// Forgets a leader that says it does not have the shard: the client then asks the others, whatever the
    /// map says.
    fn forget_leader(&mut self, op: OpId, id: ConnectionId) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        let answering = self.connections.get(id).and_then(|connection| connection.node);
        if let Some(table) = &mut self.table {
            let known = table.map().shard(operation.request.shard).and_then(|info| info.leader);
            if known.is_some() && known == answering {
                table.set_leader(operation.request.shard, None);
            }
        }
    }

    /// Notes the log position of a `strong` write, which is committed when it is answered. Entries of other
    /// writes may still vanish from the log.
    fn learn_position(&mut self, op: OpId, answer: &Answer, now: Nanos) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        if let (Op::Write { consistency: WriteConsistency::Strong, .. }, Answer::Written { index, .. })
        | (
            Op::Execute { consistency: Access::Write(_), .. },
            Answer::Executed { index, .. } | Answer::Written { index, .. },
        ) = (&operation.request.op, answer)
        {
            self.positions.learn(operation.request.shard, *index, now);
        }
    }

    /// Sends a write again with the position that it lacked. No server has executed it.
    fn on_position_required(&mut self, op: OpId, position: u64, now: Nanos) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        self.positions.learn(operation.request.shard, position, now);
        // With very many clients, a position becomes too old while the leader holds the write.
        if operation.request.op.stamp().is_some_and(|stamp| !stamp.is_question()) {
            operation.note_overload();
        }
        if operation.redirects < REDIRECTS_MAX {
            operation.redirects += 1;
            self.dispatch(op, now);
            return;
        }
        self.retry(
            op,
            "the log position of the shard is unknown".to_owned(),
            Pause::AtLeast(Duration::ZERO),
            now,
        );
    }

    /// Handles a forgotten session: this attempt was not executed. If no earlier attempt was executed either,
    /// the write starts over in a new session, and asks for the position of the shard's log.
    fn on_session_expired(&mut self, op: OpId, now: Nanos) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        self.positions.forget(operation.request.shard);
        if operation.doubtful {
            self.fail(op, ClientError::Refused(Refusal::SessionExpired));
            return;
        }
        if let Some(stamp) = operation.request.op.stamp() {
            if stamp.client == self.session.client() {
                self.session = super::Session::new(self.random.next_u64());
            }
            operation.request.op.set_stamp(self.session.stamp());
        }
        self.retry(op, Refusal::SessionExpired.to_string(), Pause::Short, now);
    }

    /// Handles an attempt without an outcome. `sent`: it may have been executed.
    fn on_lost(&mut self, op: OpId, sent: bool, why: String, now: Nanos) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        if sent {
            operation.doubt();
        }
        if operation.doubtful && !operation.is_repeatable() {
            self.fail(op, ClientError::TimedOut { last: why });
            return;
        }
        // The address has a pause of its own, and a node that is up may already know the next leader.
        let asks_another = !sent
            && operation.needs_leader()
            && operation.redirects < REDIRECTS_MAX
            && self.connections.iter().any(|(_, it)| it.phase == Phase::Ready);
        operation.redirects += u32::from(asks_another);
        self.retry(op, why, if asks_another { Pause::None } else { Pause::Short }, now);
    }

    fn retry(&mut self, op: OpId, why: String, pause: Pause, now: Nanos) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        operation.last = Some(why);
        operation.retries = operation.retries.saturating_add(1);
        let retries = operation.retries;
        let pause = match pause {
            Pause::None => return self.dispatch(op, now),
            Pause::Short if retries == 1 => return self.dispatch(op, now),
            Pause::Short => self.health.backoff(retries, &mut self.random),
            Pause::AtLeast(least) => self.health.backoff(retries, &mut self.random).max(least),
            Pause::AtMost(most) => self.health.backoff(retries, &mut self.random).min(most),
        };
        self.park(op, now.after(pause));
    }

    /// Handles an operation whose request timeout has passed at `deadline`.
    fn extend_or_expire(&mut self, op: OpId, deadline: Nanos, now: Nanos) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        if operation.window_bytes.is_none() && matches!(operation.state, State::InFlight(_)) {
            operation.deadline = now.after(self.config.request_timeout);
            self.deadlines.push_back((operation.deadline, op));
        } else if !self.extension.is_zero() && operation.may_have_executed() {
            operation.is_overdue = true;
            self.extended.push_back((deadline.after(self.extension), op));
        } else {
            self.expire(op, now);
        }
    }

    fn expire(&mut self, op: OpId, now: Nanos) {
        let Some(operation) = self.operations.get_mut(op) else { return };
        let state = operation.state;
        let last = operation.last.take().unwrap_or_else(|| "no answer".to_owned());
        operation.last = Some(last.clone());
        self.fail(op, ClientError::TimedOut { last });
        if let State::InFlight(id) = state {
            self.pump(id, now);
        }
    }
}
