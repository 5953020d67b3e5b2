//! Requests that need Redis commands: all those for Redis databases, and some conditional writes.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::protocol::{
    Access, Answer, Freshness, Op, Program, ProgramCommand, ReadConsistency, Watched, WriteConsistency,
};
use net::resp::{self, Value};

use super::handle::{Done, call, unexpected};
use crate::driver::executor;
use crate::driver::gateway::Gateway;
use crate::frontends::http::reply::Problem;
use crate::frontends::http::route::Read;
use crate::machine::directive::Space;
use crate::machine::names::VERSION;

/// Time for which a miss waits for its hint.
const HINT_WAIT_MAX: Duration = Duration::from_millis(200);
/// Hints take at most one part in this many of a core's time, so that a slow shard does not slow the misses of other shards.
const HINT_SHARE: u32 = 20;
/// Hints may take their share of this time at once.
const HINT_BURST: Duration = Duration::from_secs(20);

/// A namespace of a space, and the way to it.
#[derive(Clone, Copy)]
pub(super) struct Database<'a> {
    pub gateway: &'a Gateway,
    pub space: Space,
    pub namespace: u8,
}

impl Database<'_> {
    pub fn keys(self) -> net::keys::Database {
        net::keys::Database { namespace: self.namespace, is_one_shard: self.space == Space::OneShard }
    }

    /// Returns a hint if the database of the other kind with this number has `what` a request has missed. Permissions are the
    /// same in both. `has_it` should read the nearest replica, because misses may be frequent.
    pub async fn hint(self, what: &str, has_it: impl AsyncFnOnce(Self) -> bool) -> Option<String> {
        let (space, kind, advice) = match self.space {
            Space::Sharded => (Space::OneShard, "Redis database", "add one_shard=true"),
            _ => (Space::Sharded, "namespace", "leave out one_shard"),
        };
        thread_local! {
            /// The time up to which this core has used its share.
            static USED: Cell<Instant> = Cell::new(Instant::now());
        }
        let begun = Instant::now();
        if USED.get() > begun + HINT_BURST {
            return None;
        }
        let has_it = executor::within(HINT_WAIT_MAX, has_it(Database { space, ..self })).await;
        USED.set(USED.get().max(begun) + HINT_SHARE * begun.elapsed());
        has_it?.then(|| format!("{kind} {} is separate, and has {what}; {advice}", self.namespace))
    }

    /// Returns the problem that a key does not exist.
    pub async fn no_key(self, key: &Bytes) -> Problem {
        let has_it = async |twin: Self| {
            let found = twin.read(key, vec![version_of(key)], ReadConsistency::Stale).await;
            found.is_ok_and(|(replies, _)| replies != [Value::Integer(0)])
        };
        let with_hint = |hint| Problem::new(404, "no_key", format!("the key does not exist here; {hint}"));
        self.hint("this key", has_it).await.map_or_else(Problem::no_key, with_hint)
    }

    /// Returns a string; a collection is a conflict.
    pub async fn get(self, read: &Read) -> Result<(Option<net::Value>, Option<Freshness>), Problem> {
        let (key, consistency) = (read.key.clone(), read.consistency);
        if self.space == Space::Sharded {
            let shard = self.gateway.shard_of_key(&key);
            return match call(self.gateway, self.namespace, shard, Op::Get { key, consistency }).await? {
                Answer::Value { value, freshness } => Ok((value, freshness)),
                _ => Err(unexpected()),
            };
        }
        let commands = vec![vec!["GET".into(), key.clone()], version_of(&key)];
        let (replies, freshness) = self.read(&key, commands, consistency).await?;
        let value = match &replies[..] {
            [Value::Null, ..] => None,
            [Value::Bulk(data), version] => {
                Some(net::Value { data: data.clone(), version: number(version)? })
            }
            _ => return Err(unexpected()),
        };
        Ok((value, freshness))
    }

    /// Returns the version and the length of a string, without reading its data. A missing key is a problem too.
    pub async fn describe(self, read: &Read) -> Result<(u64, u64, Option<Freshness>), Problem> {
        let commands = vec![version_of(&read.key), vec!["STRLEN".into(), read.key.clone()]];
        let (replies, freshness) = self.read(&read.key, commands, read.consistency).await?;
        match &replies[..] {
            [Value::Integer(0), _] => Err(Problem::no_key()),
            [version, bytes] => Ok((number(version)?, number(bytes)?, freshness)),
            _ => Err(unexpected()),
        }
    }

    /// Returns the current version of a key of any type.
    pub async fn version(self, key: &Bytes) -> Result<Option<u64>, Problem> {
        let (replies, _) = self.read(key, vec![version_of(key)], ReadConsistency::Linearizable).await?;
        Ok(Some(number(replies.first().ok_or_else(unexpected)?)?).filter(|version| *version != 0))
    }

    /// Stores a value, or removes the key if there is none. With a `version`, which is 0 for an absent key, the key must
    /// have it; otherwise this returns the version found.
    pub async fn write(
        self,
        key: &Bytes,
        value: Option<Bytes>,
        ttl_ms: Option<u64>,
        version: Option<u64>,
    ) -> Result<Result<Done, Option<u64>>, Problem> {
        let command = match value {
            Some(value) => {
                let expiry = ttl_ms.into_iter().flat_map(|ttl_ms| ["PX".into(), ttl_ms.to_string().into()]);
                ["SET".into(), key.clone(), value].into_iter().chain(expiry).collect()
            }
            None => vec!["DEL".into(), key.clone()],
        };
        // The index in the answer to a repeated request is not that of the write.
        let mut program = self.program(key, vec![command, version_of(key)]);
        program.watched.extend(version.map(|version| Watched {
            namespace: self.namespace,
            key: key.clone(),
            version,
        }));
        let Some((replies, _)) = self.execute(program, Access::Write(WriteConsistency::Strong)).await? else {
            return Ok(Err(self.version(key).await?));
        };
        match &replies[..] {
            [Value::Integer(removed), _] if version.is_none() => Ok(Ok(Done::Removed(*removed > 0))),
            [_, version] => Ok(Ok(Done::Stored(number(version)?))),
            _ => Err(unexpected()),
        }
    }

    /// Runs commands that only read, in the shard of `key`.
    pub async fn read(
        self,
        key: &[u8],
        commands: Vec<Vec<Bytes>>,
        consistency: ReadConsistency,
    ) -> Result<(Vec<Value>, Option<Freshness>), Problem> {
        self.execute(self.program(key, commands), Access::Read(consistency)).await?.ok_or_else(unexpected)
    }

    fn program(self, key: &[u8], commands: Vec<Vec<Bytes>>) -> Program {
        let commands = commands.into_iter().map(|args| ProgramCommand { namespace: self.namespace, args });
        let commands = self.space.directive().into_iter().chain(commands).collect();
        Program { slot: self.space.owner_slot(self.namespace, key), watched: Vec::new(), commands }
    }

    /// Returns `None` if a watched key has changed. An error reply is a problem.
    async fn execute(
        self,
        program: Program,
        consistency: Access,
    ) -> Result<Option<(Vec<Value>, Option<Freshness>)>, Problem> {
        let shard = self.gateway.shard_of_slot(program.slot);
        let answer = call(self.gateway, self.namespace, shard, Op::Execute { program, consistency }).await?;
        let Answer::Executed { replies, freshness, .. } = answer else { return Err(unexpected()) };
        let Some(mut encoded) = replies else { return Ok(None) };
        let mut replies = Vec::new();
        while let Some(reply) = resp::decode_value(&mut encoded).map_err(|_| unexpected())? {
            match reply {
                Value::Error(why) => return Err(Problem::conflict(&why)),
                reply => replies.push(reply),
            }
        }
        Ok(Some((replies, freshness)))
    }
}

/// Returns the command that replies with the version of a key, or 0.
pub(super) fn version_of(key: &Bytes) -> Vec<Bytes> {
    vec![VERSION.into(), key.clone()]
}

/// Returns the version in a reply.
pub(super) fn number(reply: &Value) -> Result<u64, Problem> {
    match reply {
        Value::Integer(number) => u64::try_from(*number).map_err(|_| unexpected()),
        _ => Err(unexpected()),
    }
}
