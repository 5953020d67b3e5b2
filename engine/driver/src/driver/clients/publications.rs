//! The replies of `PUBLISH` in a client's program. A shard does not know the subscribers, and replies 0. So the node that has the
//! client's connection counts them, as it does for Redis clients.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use net::protocol::{Access, Op, ProgramCommand};
use net::resp::{Value, decode_value};

use crate::machine::directive;
use crate::machine::names::{BATCH, IF, MULTI};

/// The publishing commands of a program: the position of each reply, and the number of subscribers.
pub(super) struct Publications(Vec<(usize, i64)>);

impl Publications {
    /// Counts the subscribers of a program's messages; `None` if there are none, or if the program is not a client's.
    pub fn of(op: &Op, receivers: impl Fn(&[u8], bool) -> i64) -> Option<Publications> {
        let Op::Execute { program, consistency: Access::Write(_) } = op else { return None };
        let (directives, commands) = directive::split(program);
        if !commands.iter().any(|command| channel_of(command).is_some()) {
            return None;
        }
        // A node may look like a client. What it forwards can have one reply for several commands, and it counts the subscribers itself.
        let of_clients = [directive::SESSION, directive::TRANSACTION, directive::ONE_SHARD];
        if !directives.iter().all(|it| of_clients.contains(&&it.args[0][..]))
            || commands.iter().any(|it| is_named(it, BATCH) || is_named(it, MULTI))
        {
            return None;
        }
        let mut known = BTreeMap::new();
        // A condition has no reply.
        let counts =
            commands.iter().filter(|it| !is_named(it, IF)).enumerate().filter_map(|(position, command)| {
                let channel = channel_of(command)?;
                let count = *known.entry(channel).or_insert_with(|| receivers(channel.0, channel.1));
                (count > 0).then_some((position, count))
            });
        Some(Publications(counts.collect())).filter(|it| !it.0.is_empty())
    }

    /// Returns the program's replies with the counts. An error stays as it is.
    pub fn amend(self, mut replies: Bytes) -> Bytes {
        let (mut amended, mut counts) = (BytesMut::new(), self.0.into_iter().peekable());
        for position in 0.. {
            let mut rest = replies.clone();
            let (Some(_), Ok(Some(reply))) = (counts.peek(), decode_value(&mut rest)) else { break };
            match (counts.next_if(|(at, _)| *at == position), reply) {
                (Some((_, count)), Value::Integer(0)) => {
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

fn is_named(command: &ProgramCommand, name: &str) -> bool {
    command.args.first().is_some_and(|it| it.eq_ignore_ascii_case(name.as_bytes()))
}

/// Returns the channel on which a command publishes, and whether it is a sharded one.
fn channel_of(command: &ProgramCommand) -> Option<(&[u8], bool)> {
    let [_, channel, _] = &command.args[..] else { return None };
    let is_sharded = is_named(command, "spublish");
    (is_sharded || is_named(command, "publish")).then_some((channel, is_sharded))
}
