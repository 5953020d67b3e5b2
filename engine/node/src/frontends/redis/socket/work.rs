//! Commands in progress on a Redis connection, and their replies.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use net::resp::Value;

use super::answers::{Answered, executed, finished, unexpected};
use crate::frontends::redis::values::value_bytes;
use crate::frontends::redis::{Finish, Session};
use crate::pipeline::split;

/// The way in which a command gets its reply from that of its call.
pub(super) enum Work {
    Reply(Value),
    Call,
    Watch(Vec<(u8, Bytes)>),
    Execute(Vec<Option<Value>>),
    /// The complete reply of a transaction, until it is taken.
    Answered(Option<Answered>),
    Task(Pin<Box<dyn Future<Output = Value>>>),
    Finished(Box<Work>, Finish),
}

impl Work {
    /// Adds changes to the reply.
    pub fn finished(self, finish: Finish) -> Work {
        Work::Finished(Box::new(self), finish)
    }

    /// Returns the size of the replies that the session has built itself, and of its copies of keys.
    pub fn bytes(&self) -> usize {
        match self {
            Work::Reply(value) => value_bytes(value),
            Work::Execute(parts) => parts.iter().flatten().map(value_bytes).sum(),
            Work::Answered(reply) => reply.as_ref().map_or(0, Answered::bytes),
            Work::Watch(keys) => keys.iter().map(|(_, key)| key.len()).sum(),
            Work::Call | Work::Task(_) => 0,
            Work::Finished(work, _) => work.bytes(),
        }
    }

    /// Returns the reply of the command, given that of its call. Only a task, which has no call,
    /// may be pending.
    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        reply: Option<Answered>,
        session: &mut Session,
    ) -> Poll<Answered> {
        let value = match self {
            Work::Reply(value) => std::mem::replace(value, Value::Null),
            Work::Call => return Poll::Ready(reply.expect("it has a call")),
            Work::Watch(keys) => {
                let replies = match reply {
                    Some(Answered::Written(all)) => split(all),
                    error => error.into_iter().collect(),
                };
                watched(replies.into_iter().map(Answered::into_value), std::mem::take(keys), session)
            }
            Work::Execute(parts) => return Poll::Ready(executed(std::mem::take(parts), reply)),
            Work::Answered(reply) => return Poll::Ready(reply.take().expect("it is polled once")),
            Work::Task(task) => return task.as_mut().poll(cx).map(Answered::Value),
            Work::Finished(work, finish) => {
                return work.poll(cx, reply, session).map(|reply| finished(finish, reply));
            }
        };
        Poll::Ready(Answered::Value(value))
    }
}

/// Handles the versions of the watched keys.
fn watched(mut values: impl Iterator<Item = Value>, keys: Vec<(u8, Bytes)>, session: &mut Session) -> Value {
    for (namespace, key) in keys {
        match values.next() {
            Some(Value::Integer(version)) => {
                session.watched.add(namespace, key, u64::try_from(version).unwrap_or_default());
            }
            other => {
                session.watched.has_failed = true;
                return other.filter(|it| matches!(it, Value::Error(_))).unwrap_or_else(unexpected);
            }
        }
    }
    Value::OK
}
