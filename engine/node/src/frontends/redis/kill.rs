//! `CLIENT KILL`: closes Redis connections of this node, on any core.

use bytes::Bytes;
use net::resp::Value;

use super::registry::Row;
use super::session::{Node, SYNTAX, Session, integer};
use crate::access::users::DEFAULT;

/// The conditions that a connection must meet, all at once.
#[derive(Default)]
struct Filter<'a> {
    id: Option<u64>,
    peer: Option<&'a [u8]>,
    local: Option<&'a [u8]>,
    user: Option<&'a [u8]>,
    /// True if the client asked for a type of connection that RingKV does not have.
    is_of_other_type: bool,
    /// True for `TYPE pubsub`, false for `TYPE normal`.
    is_subscriber: Option<bool>,
    includes_self: bool,
}

impl Session {
    /// Answers `CLIENT KILL`, given the arguments after these words. The own connection is closed after the reply.
    pub(super) fn kill(&mut self, args: &[Bytes], node: &dyn Node) -> Value {
        let filter = match args {
            [peer] => Filter { peer: Some(&peer[..]), includes_self: true, ..Filter::default() },
            _ => match Filter::parse(args, node) {
                Ok(filter) => filter,
                Err(error) => return Value::Error(error),
            },
        };
        let is_other = |row: &Row| row.id != self.row.id && filter.matches(row);
        let others = node.registry().kill(is_other, |fd| node.shut_down(fd));
        let kills_self = filter.includes_self && filter.matches(&self.row);
        self.is_ending |= kills_self;
        match (args.len(), others + usize::from(kills_self)) {
            (1, 0) => Value::error("ERR No such client"),
            (1, _) => Value::OK,
            (_, count) => Value::Integer(i64::try_from(count).unwrap_or(i64::MAX)),
        }
    }
}

impl<'a> Filter<'a> {
    /// Parses pairs of an option and its value. The error is the reply of Redis.
    fn parse(args: &'a [Bytes], node: &dyn Node) -> Result<Filter<'a>, String> {
        let mut filter = Filter::default();
        for pair in args.chunks(2) {
            let [option, value] = pair else { return Err(SYNTAX.to_owned()) };
            let is = |word: &str| value.eq_ignore_ascii_case(word.as_bytes());
            let shown = || String::from_utf8_lossy(&value[..value.len().min(128)]).replace(['\r', '\n'], " ");
            match option.to_ascii_lowercase().as_slice() {
                b"id" => match integer(value).map(u64::try_from) {
                    Some(Ok(id @ 1..)) => filter.id = Some(id),
                    _ => return Err("ERR client-id should be greater than 0".to_owned()),
                },
                b"addr" => filter.peer = Some(&value[..]),
                b"laddr" => filter.local = Some(&value[..]),
                b"user" if node.guard().user(value).is_some() => filter.user = Some(&value[..]),
                b"user" => return Err(format!("ERR No such user '{}'", shown())),
                b"type" if ["normal", "master", "replica", "slave", "pubsub"].into_iter().any(is) => {
                    filter.is_of_other_type = !is("normal") && !is("pubsub");
                    filter.is_subscriber = Some(is("pubsub"));
                }
                b"type" => return Err(format!("ERR Unknown client type '{}'", shown())),
                b"skipme" if is("yes") || is("no") => filter.includes_self = is("no"),
                _ => return Err(SYNTAX.to_owned()),
            }
        }
        Ok(filter)
    }

    fn matches(&self, row: &Row) -> bool {
        // As in Redis, a client that has not logged in counts as `default`.
        let is_user = |user: &[u8]| match row.detail().user.as_bytes() {
            [] => user == DEFAULT.as_bytes(),
            own => user == own,
        };
        !self.is_of_other_type
            && self.is_subscriber.is_none_or(|wanted| wanted == row.is_subscriber())
            && self.id.is_none_or(|id| id == row.id)
            && self.peer.is_none_or(|peer| peer == row.peer.as_bytes())
            && self.local.is_none_or(|local| local == row.local.as_bytes())
            && self.user.is_none_or(is_user)
    }
}
