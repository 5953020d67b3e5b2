//! The replies of `PUBLISH` in a client's program. A shard does not know the subscribers, and replies 0. So the node that has the
//! client's connection counts them, as it does for Redis clients.

use bytes::{Bytes, BytesMut};
use net::protocol::Program;
use net::resp::{Value, decode_value};

use crate::machine::directive;
use crate::machine::names::IF;

/// The publishing commands of a program: the position of each reply, and the number of subscribers.
pub(super) struct Publications(Vec<(usize, i64)>);

impl Publications {
    /// Counts the subscribers of a program's messages; `None` if it has no subscribers.
    pub fn of(program: &Program, receivers: impl Fn(&[u8], bool) -> i64) -> Option<Publications> {
        let commands = directive::split(program).1.iter().map(|command| &command.args[..]);
        // A condition has no reply.
        let replying =
            commands.filter(|args| args.first().is_none_or(|name| !name.eq_ignore_ascii_case(IF.as_bytes())));
        let count = |(position, args): (usize, &[Bytes])| {
            let [name, channel, _] = args else { return None };
            let is_sharded = name.eq_ignore_ascii_case(b"spublish");
            let count = (is_sharded || name.eq_ignore_ascii_case(b"publish"))
                .then(|| receivers(channel, is_sharded))?;
            (count > 0).then_some((position, count))
        };
        let counts = Vec::from_iter(replying.enumerate().filter_map(count));
        (!counts.is_empty()).then_some(Publications(counts))
    }

    /// Returns the program's replies with the counts. An error stays as it is.
    pub fn amend(self, mut replies: Bytes) -> Bytes {
        let (mut amended, mut counts) = (BytesMut::new(), self.0.into_iter().peekable());
        for position in 0.. {
            let mut rest = replies.clone();
            let (Some(_), Ok(Some(reply))) = (counts.peek(), decode_value(&mut rest)) else { break };
            match (counts.next_if(|(at, _)| *at == position), reply) {
                (Some((_, count)), Value::Integer(_)) => {
                    amended.extend_from_slice(format!(":{count}\r\n").as_bytes())
                }
                _ => amended.extend_from_slice(&replies[..replies.len() - rest.len()]),
            }
            replies = rest;
        }
        amended.extend_from_slice(&replies);
        amended.freeze()
    }
}
