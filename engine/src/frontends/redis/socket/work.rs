//! Commands in progress on a Redis connection, and their replies.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use net::resp::Value;

use super::RedisServer;
use super::answers::{Answered, answered, each, executed, failed, merged, unexpected};
use crate::driver::gateway::{self, GatewayError};
use crate::frontends::redis::{Call, Merge, Part, Session, Shape};

/// One command in progress.
pub(super) enum Work {
    Reply(Value),
    /// Collected; it is sent to the shard before the end of the wake-up.
    Unasked(Box<Call>),
    Call {
        call: gateway::Call,
        shape: Shape,
        slot: u16,
    },
    /// One of several commands that were sent as one batch. They must be polled in order.
    Member {
        batch: Rc<RefCell<Batch>>,
        slot: u16,
    },
    Calls {
        parts: Vec<PartCall>,
        merge: Merge,
    },
    Watch {
        parts: Vec<PartCall>,
        keys: Vec<(u8, Bytes)>,
    },
    Execute {
        call: Option<(gateway::Call, u16)>,
        parts: Vec<Option<Value>>,
    },
    /// A transaction over several shards.
    ExecuteEach {
        programs: Vec<ShardProgram>,
        parts: Vec<Part>,
    },
    Task(Pin<Box<dyn Future<Output = Value>>>),
}

/// The part of a transaction that one shard executes.
pub(super) struct ShardProgram {
    pub call: gateway::Call,
    pub slot: u16,
    /// The replies that are not taken yet, or the error of the whole program.
    pub replies: Option<Result<VecDeque<Answered>, Value>>,
}

impl ShardProgram {
    fn take_reply(&mut self) -> Value {
        match &mut self.replies {
            Some(Ok(replies)) => replies.pop_front().map_or_else(unexpected, Answered::into_value),
            Some(Err(error)) => error.clone(),
            None => unexpected(),
        }
    }
}

/// One of several calls for a command.
pub(super) struct PartCall {
    pub call: gateway::Call,
    pub shape: Shape,
    pub slot: u16,
    pub value: Option<Value>,
}

/// Commands that were sent as one batch.
pub(super) struct Batch {
    call: gateway::Call,
    /// The replies that are not taken yet.
    result: Option<Result<VecDeque<Answered>, GatewayError>>,
}

impl Batch {
    pub fn new(call: gateway::Call) -> Rc<RefCell<Batch>> {
        Rc::new(RefCell::new(Batch { call, result: None }))
    }

    /// Returns the reply to the next command of the batch, whose key is in `slot`.
    fn poll_next(&mut self, cx: &mut Context<'_>, slot: u16, server: &RedisServer) -> Poll<Answered> {
        if self.result.is_none() {
            let Poll::Ready(result) = Pin::new(&mut self.call).poll(cx) else { return Poll::Pending };
            self.result = Some(result.map(each));
        }
        Poll::Ready(match self.result.as_mut().expect("just set") {
            Ok(replies) => replies.pop_front().unwrap_or_else(|| Answered::Value(unexpected())),
            Err(error) => Answered::Value(failed(error, slot, server)),
        })
    }
}

impl Work {
    /// Takes the call out, if it is not sent yet. The caller must replace this value before it is polled.
    pub fn take_unasked(&mut self) -> Option<Call> {
        match std::mem::replace(self, Work::Reply(Value::Null)) {
            Work::Unasked(call) => Some(*call),
            other => {
                *self = other;
                None
            }
        }
    }

    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        server: &RedisServer,
        session: &mut Session,
    ) -> Poll<Answered> {
        let value = match self {
            Work::Reply(value) => std::mem::replace(value, Value::Null),
            Work::Call { call, shape, slot } => {
                return Pin::new(call).poll(cx).map(|result| match result {
                    Ok(answer) => answered(*shape, answer),
                    Err(error) => Answered::Value(failed(&error, *slot, server)),
                });
            }
            Work::Unasked(_) => unreachable!("what is gathered is asked before anything is polled"),
            Work::Member { batch, slot } => return batch.borrow_mut().poll_next(cx, *slot, server),
            Work::Calls { parts, merge } => {
                let Poll::Ready(values) = poll_parts(parts, cx, server) else { return Poll::Pending };
                merged(merge, values)
            }
            Work::Watch { parts, keys } => {
                let Poll::Ready(values) = poll_parts(parts, cx, server) else { return Poll::Pending };
                watched(values, std::mem::take(keys), session)
            }
            Work::Execute { call: None, parts } => executed(std::mem::take(parts), None),
            Work::Execute { call: Some((call, slot)), parts } => {
                let Poll::Ready(result) = Pin::new(call).poll(cx) else { return Poll::Pending };
                match result {
                    Ok(answer) => executed(std::mem::take(parts), Some(answer)),
                    Err(error) => failed(&error, *slot, server),
                }
            }
            Work::ExecuteEach { programs, parts } => {
                if poll_programs(programs, cx, server).is_pending() {
                    return Poll::Pending;
                }
                executed_each(programs, std::mem::take(parts))
            }
            Work::Task(task) => return task.as_mut().poll(cx).map(Answered::Value),
        };
        Poll::Ready(Answered::Value(value))
    }
}

fn poll_parts(parts: &mut [PartCall], cx: &mut Context<'_>, server: &RedisServer) -> Poll<Vec<Value>> {
    for part in parts.iter_mut().filter(|part| part.value.is_none()) {
        if let Poll::Ready(result) = Pin::new(&mut part.call).poll(cx) {
            part.value = Some(match result {
                Ok(answer) => answered(part.shape, answer).into_value(),
                Err(error) => failed(&error, part.slot, server),
            });
        }
    }
    if parts.iter().any(|part| part.value.is_none()) {
        return Poll::Pending;
    }
    Poll::Ready(parts.iter_mut().filter_map(|part| part.value.take()).collect())
}

fn poll_programs(programs: &mut [ShardProgram], cx: &mut Context<'_>, server: &RedisServer) -> Poll<()> {
    for program in programs.iter_mut().filter(|program| program.replies.is_none()) {
        if let Poll::Ready(result) = Pin::new(&mut program.call).poll(cx) {
            program.replies = Some(result.map(each).map_err(|error| failed(&error, program.slot, server)));
        }
    }
    if programs.iter().all(|program| program.replies.is_some()) { Poll::Ready(()) } else { Poll::Pending }
}

/// Returns the reply of a transaction over several shards. If a shard did not execute its part, each of its
/// commands has the error.
fn executed_each(programs: &mut [ShardProgram], parts: Vec<Part>) -> Value {
    let reply = |part| match part {
        Part::Known(value) => value,
        Part::Next(from, merge) => {
            let values = from.iter().map(|program| programs[*program].take_reply()).collect();
            merged(&merge, values)
        }
    };
    Value::Array(parts.into_iter().map(reply).collect())
}

/// Handles the versions of the watched keys.
fn watched(values: Vec<Value>, keys: Vec<(u8, Bytes)>, session: &mut Session) -> Value {
    let mut versions = Vec::with_capacity(keys.len());
    for (value, (namespace, key)) in values.into_iter().zip(keys) {
        match value {
            Value::Integer(version) => {
                versions.push((namespace, key, u64::try_from(version).unwrap_or_default()));
            }
            Value::Error(_) => return value,
            _ => return Value::error("ERR internal error: the shard's answer does not match the request"),
        }
    }
    session.watch_versions(versions);
    Value::OK
}
