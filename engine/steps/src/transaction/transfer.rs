//! `MOVE` and `COPY` between two Redis databases, which may lie in different shards.
//!
//! One transaction reads the dump of the source with the versions of both keys. A second one stores it, unless a key has changed.

use bytes::Bytes;
use net::protocol::{
    Access, Answer, Op, Program, ProgramCommand, ReadConsistency, Watched, WriteConsistency,
};
use net::resp::Value;

use crate::machine::directive::{self, Space};
use crate::machine::names::{COPY_IN, MOVE_IN, MOVE_OUT, WATCH};
use crate::machine::redis::{NAMESPACES, integer};
use crate::pipeline::{Answered, Shape, answered, split, unexpected};

/// A valid command. Send [`Self::read`], and then what [`Self::on_read`] returns, until [`Self::on_written`] has a reply.
#[derive(Clone, Debug)]
pub struct Transfer {
    /// Each is a database and a key.
    from: (u8, Bytes),
    to: (u8, Bytes),
    is_move: bool,
    replaces: bool,
}

impl Transfer {
    /// Returns `None` for a command that the shard of the database `namespace` can answer, perhaps with an error.
    pub fn of(namespace: u8, args: &[Bytes]) -> Option<Transfer> {
        let database = |arg: &Bytes| u8::try_from(integer(arg)?).ok().filter(|it| *it < NAMESPACES);
        let (is_move, mut replaces) = (args[0].eq_ignore_ascii_case(b"move"), false);
        let to = match args {
            [_, key, to] if is_move => (database(to)?, key.clone()),
            [name, _, key, options @ ..] if name.eq_ignore_ascii_case(b"copy") => {
                let (mut options, mut to) = (options.iter(), namespace);
                while let Some(option) = options.next() {
                    match &option.to_ascii_lowercase()[..] {
                        b"replace" => replaces = true,
                        b"db" => to = database(options.next()?)?,
                        _ => return None,
                    }
                }
                (to, key.clone())
            }
            _ => return None,
        };
        (to.0 != namespace).then(|| Transfer { from: (namespace, args[1].clone()), to, is_move, replaces })
    }

    pub fn read(&self) -> Op {
        let (from, to) = (&self.from, &self.to);
        let reads = [(WATCH, from), (WATCH, to), ("EXISTS", to), ("PEXPIRETIME", from), ("DUMP", from)];
        let commands = reads.into_iter().map(|(name, key)| command(name, key, []));
        self.op(commands, Vec::new(), Access::Read(ReadConsistency::Linearizable))
    }

    /// Returns the write that follows the read.
    ///
    /// # Errors
    /// The reply of the command, if it has no effect.
    pub fn on_read(&self, answer: Answer) -> Result<Op, Value> {
        let replies = match answered(Shape::Command, answer) {
            Answered::Written(all) => Vec::from_iter(split(all).into_iter().map(Answered::into_value)),
            error => return Err(error.into_value()),
        };
        let (versions, time_ms, dump) = match &replies[..] {
            [.., Value::Null] => return Err(Value::Integer(0)),
            [_, _, Value::Integer(1), ..] if !self.replaces => return Err(Value::Integer(0)),
            [
                Value::Integer(from),
                Value::Integer(to),
                Value::Integer(_),
                Value::Integer(time_ms),
                Value::Bulk(dump),
            ] => ([from, to], *time_ms.max(&0), dump.clone()),
            _ => {
                return Err(replies
                    .into_iter()
                    .find(|it| matches!(it, Value::Error(_)))
                    .unwrap_or_else(unexpected));
            }
        };
        let watch = |((namespace, key), version): (&(u8, Bytes), &i64)| Watched {
            namespace: *namespace,
            key: key.clone(),
            version: version.cast_unsigned(),
        };
        let watched = [&self.from, &self.to].into_iter().zip(versions).map(watch).collect();
        let args = [time_ms.to_string().into(), dump, "ABSTTL".into(), "REPLACE".into()];
        let leave = self.is_move.then(|| command(MOVE_OUT, &self.from, []));
        let arrive = command(if self.is_move { MOVE_IN } else { COPY_IN }, &self.to, args);
        Ok(self.op(leave.into_iter().chain([arrive]), watched, Access::Write(WriteConsistency::Strong)))
    }

    /// Returns the reply of the command; `None` if a key has changed since the read.
    pub fn on_written(answer: Answer) -> Option<Value> {
        match answered(Shape::Command, answer) {
            Answered::Written(_) => Some(Value::Integer(1)),
            other => Some(other.into_value()).filter(|it| *it != Value::NullArray),
        }
    }

    /// Returns the owner slot of the source.
    pub fn slot(&self) -> u16 {
        Space::OneShard.owner_slot(self.from.0, &self.from.1)
    }

    fn op(
        &self,
        commands: impl Iterator<Item = ProgramCommand>,
        watched: Vec<Watched>,
        consistency: Access,
    ) -> Op {
        let directives = [directive::TRANSACTION, directive::ONE_SHARD].map(|name| directive::new(name, []));
        let commands = directives.into_iter().chain(commands).collect();
        Op::Execute { program: Program { slot: self.slot(), watched, commands }, consistency }
    }
}

fn command<const N: usize>(
    name: &'static str,
    (namespace, key): &(u8, Bytes),
    args: [Bytes; N],
) -> ProgramCommand {
    ProgramCommand {
        namespace: *namespace,
        args: [name.into(), key.clone()].into_iter().chain(args).collect(),
    }
}
