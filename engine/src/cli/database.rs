//! Databases, and Redis commands on them. Only commands reach collections and the Redis databases.

use std::time::{Duration, Instant};

use std::fmt;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
pub use engine_node::machine::directive::Space;
use net::keys::Range;
use net::keys::list::List;
use net::protocol::{
    Access, NAMESPACES, Program, ProgramCommand, ReadConsistency, Watched, WriteConsistency,
};
use net::resp::{self, Value};
use net::transport::keys::Lister;

use super::{Client, Usage, executor};

/// Time for which a command waits to give a hint.
const HINT_WAIT_MAX: Duration = Duration::from_secs(2);

/// A command and its arguments.
pub(super) type Command = Vec<Bytes>;

/// The access of all commands that write: they are answered only after their commit.
pub(super) const WRITE: Access = Access::Write(WriteConsistency::Strong);

/// A namespace of a space. The order is that of a dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Database {
    /// The space.
    pub space: Space,
    /// The number in it.
    pub namespace: u8,
}

/// An error reply to a command.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct ErrorReply(pub String);

impl Database {
    /// Returns a sharded namespace.
    pub fn sharded(namespace: u8) -> Database {
        Database { space: Space::Sharded, namespace }
    }

    /// Fails if there is no such database.
    pub(super) fn checked(self) -> Result<Database> {
        if self.space == Space::OneShard && self.namespace >= NAMESPACES {
            bail!(Usage(format!("there is no {self}; give a --namespace from 0 to {}", NAMESPACES - 1)));
        }
        Ok(self)
    }

    /// Returns it as listings and watches name it.
    pub(super) fn keys(self) -> net::keys::Database {
        net::keys::Database { namespace: self.namespace, is_one_shard: self.space == Space::OneShard }
    }

    /// Returns the slot whose shard holds a key.
    pub(super) fn slot_of(self, key: &[u8]) -> u16 {
        self.space.owner_slot(self.namespace, key)
    }

    /// Returns the transaction of these commands, whose keys belong to `slot`.
    pub(super) fn program(self, slot: u16, commands: impl IntoIterator<Item = Command>) -> Program {
        let directive = self.space.directive().filter(|_| self.space == Space::OneShard);
        let commands = commands.into_iter().map(|args| ProgramCommand { namespace: self.namespace, args });
        Program { slot, watched: Vec::new(), commands: directive.into_iter().chain(commands).collect() }
    }

    /// Returns the condition that a key has this version.
    pub(super) fn watch(self, key: Bytes, version: u64) -> Watched {
        Watched { namespace: self.namespace, key, version }
    }

    /// Runs commands on one key as a transaction, and returns their replies. An error reply is an [`ErrorReply`].
    pub(super) async fn run<const COUNT: usize>(
        self,
        client: &Client,
        key: &[u8],
        commands: [Command; COUNT],
        access: Access,
    ) -> Result<[Value; COUNT]> {
        let replies = execute(client, self.program(self.slot_of(key), commands), access).await?;
        let replies = replies.context("the cluster's answer is empty")?;
        if let Some((_, error)) = first_error(&replies) {
            return Err(error.into());
        }
        replies.try_into().map_err(|replies| unreadable(&replies))
    }

    /// Returns a string with its version. A collection is an error that begins with `WRONGTYPE`.
    pub(super) async fn get(
        self,
        client: &Client,
        key: &Bytes,
        consistency: ReadConsistency,
    ) -> Result<Option<net::Value>> {
        if self.space == Space::Sharded {
            return Ok(client.with_namespace(self.namespace).get_with(key.clone(), consistency).await?);
        }
        let commands = [command("GET", [key.clone()]), version_of(key)];
        match self.run(client, key, commands, Access::Read(consistency)).await? {
            [Value::Bulk(data), version] => Ok(Some(net::Value { data, version: number(&version)? })),
            _ => Ok(None),
        }
    }

    /// Returns the database of the other kind with this number.
    pub(super) fn twin(self) -> Option<Database> {
        let space = if self.space == Space::Sharded { Space::OneShard } else { Space::Sharded };
        (self.namespace < NAMESPACES).then_some(Database { space, ..self })
    }

    /// Says that this database, and not its twin, has `what`.
    pub(super) fn print_hint(self, what: &str) {
        let Some(asked) = self.twin() else { return };
        let verb = if self.space == Space::OneShard { "add" } else { "leave out" };
        eprintln!("ringkv: hint: {self} is separate from {asked}, and has {what}; {verb} --one-shard");
    }

    /// Prints a hint if the twin has the key. The question needs no other permission than `get` does.
    pub(super) async fn point_to_twin(self, client: &Client, key: &Bytes, consistency: ReadConsistency) {
        let Some(twin) = self.twin() else { return };
        let asked = twin.run(client, key, [command("GET", [key.clone()])], Access::Read(consistency));
        match executor::within(HINT_WAIT_MAX, asked).await {
            Some(Ok([Value::Bulk(_)])) => twin.print_hint("this key"),
            Some(Err(error)) if is_wrong_type(&error) => twin.print_hint("this key"),
            _ => {}
        }
    }

    /// Prints a hint if the twin has keys in the range. The question needs no other permission than `scan` does.
    pub(super) async fn point_to_twin_range(
        self,
        client: &Client,
        range: Range,
        consistency: ReadConsistency,
    ) {
        let Some(twin) = self.twin() else { return };
        let one = List { limit: 1, ..List::of(range) };
        let mut lister = Lister::new(client.clone(), twin.keys(), one, None, consistency);
        if let Some(Ok(Some(_))) = executor::within(HINT_WAIT_MAX, lister.peek()).await {
            twin.print_hint("such keys");
        }
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.space {
            Space::Sharded => write!(f, "namespace {}", self.namespace),
            Space::OneShard => write!(f, "Redis database {}", self.namespace),
            Space::Library => f.write_str("the stored scripts"),
        }
    }
}

/// Returns a command.
pub(super) fn command(name: &'static str, args: impl IntoIterator<Item = Bytes>) -> Command {
    std::iter::once(Bytes::from(name)).chain(args).collect()
}

/// Returns the command that replies with the version of a key, or 0.
pub(super) fn version_of(key: &Bytes) -> Command {
    command(engine_node::machine::names::VERSION, [key.clone()])
}

/// Executes a program, and returns its replies; `None` if a watched key has changed.
pub(super) async fn execute(client: &Client, program: Program, access: Access) -> Result<Option<Vec<Value>>> {
    let Some(mut encoded) = client.execute(program, access).await? else { return Ok(None) };
    let mut replies = Vec::new();
    while let Some(reply) = resp::decode_value(&mut encoded).context("the cluster's answer cannot be read")? {
        replies.push(reply);
    }
    Ok(Some(replies))
}

/// Returns the first error reply, and its position.
pub(super) fn first_error(replies: &[Value]) -> Option<(usize, ErrorReply)> {
    replies.iter().enumerate().find_map(|(position, reply)| match reply {
        Value::Error(text) => Some((position, ErrorReply(text.clone()))),
        _ => None,
    })
}

/// Returns the number in a reply, which must not be negative.
pub(super) fn number(reply: &Value) -> Result<u64> {
    let number = if let Value::Integer(number) = reply { u64::try_from(*number).ok() } else { None };
    number.ok_or_else(|| unreadable(reply))
}

/// Returns the error for replies of an unexpected form.
pub(super) fn unreadable(replies: &impl fmt::Debug) -> anyhow::Error {
    anyhow::anyhow!("the cluster's answer cannot be read: {replies:?}")
}

/// True if a request for strings has met a collection.
pub(super) fn is_wrong_type(error: &anyhow::Error) -> bool {
    let text = match (error.downcast_ref(), error.downcast_ref()) {
        (Some(net::ClientError::Refused(net::protocol::Refusal::Conflict { why })), _) => why,
        (_, Some(ErrorReply(text))) => text,
        _ => return false,
    };
    text.starts_with("WRONGTYPE")
}

/// Fails unless the cluster soon has a feature level. It may be about to raise it.
pub(super) async fn require_level(client: &Client, needed: net::version::Level, what: &str) -> Result<()> {
    const WAIT: Duration = Duration::from_secs(10);
    let (begun, mut level) = (Instant::now(), client.cluster_map().level);
    while level < needed {
        anyhow::ensure!(
            begun.elapsed() < WAIT,
            "{what} need feature level {needed}, but the cluster has {level}; start or upgrade all nodes, and \
             remove any cluster.level_max"
        );
        super::executor::pause(Duration::from_millis(100)).await;
        level = client.fetch_cluster_map().await?.level;
    }
    Ok(())
}
