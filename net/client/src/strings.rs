//! Reads and writes of strings in a Redis database, which only Redis commands reach.
//!
//! A program cannot say which of its conditions has failed. So a write with comparisons reads their keys, compares here, and
//! then watches the versions that it has read.

use bytes::Bytes;
use net::ClientError;
use net::protocol::{Access, Answer, Op, Watched};
use net::transport::keys::Caller;

use crate::{
    Client, Error, Expected, Freshness, FromReply, Mutation, MutationOutcome, ReadConsistency, Reply, Result,
    Value, WriteConsistency,
};

/// Limit on the attempts of a write whose keys change after each comparison, but still match at the next.
const ATTEMPTS_MAX: u32 = 32;
/// A thousand years. `SET` refuses a time that overflows, and the rest of its batch would still take effect.
const TTL_MS_MAX: u64 = 31_556_952_000_000;

/// The answer to a program that was executed.
struct Executed {
    index: u64,
    replies: std::vec::IntoIter<Reply>,
    freshness: Option<Freshness>,
}

impl Executed {
    fn next<T: FromReply>(&mut self) -> Result<T> {
        T::from_reply(self.replies.next().ok_or(ClientError::UnexpectedAnswer)?)
    }
}

pub(crate) async fn get(
    client: &Client,
    key: Bytes,
    consistency: ReadConsistency,
) -> Result<(Option<Value>, Option<Freshness>)> {
    let mut read = read(client, vec![vec!["GET".into(), key.clone()], version_of(&key)], consistency).await?;
    let (data, version) = (read.next::<Option<Bytes>>()?, read.next()?);
    Ok((data.map(|data| Value { data, version }), read.freshness))
}

pub(crate) async fn exists(client: &Client, key: Bytes) -> Result<bool> {
    read(client, vec![vec!["EXISTS".into(), key]], ReadConsistency::Linearizable).await?.next()
}

/// Applies mutations, all or none. Returns one outcome for each.
pub(crate) async fn apply(client: &Client, mutations: &[Mutation]) -> Result<Vec<MutationOutcome>> {
    let comparisons = comparisons(mutations)?;
    for _ in 0..ATTEMPTS_MAX {
        let mut watched = Vec::new();
        for &(at, key, expected) in &comparisons {
            let (version, holds) = compare(client, key, expected).await?;
            if !holds {
                let mut outcomes = vec![MutationOutcome::NotApplied; mutations.len()];
                outcomes[at] = MutationOutcome::NotSwapped { current: Some(version).filter(|it| *it > 0) };
                return Ok(outcomes);
            }
            watched.push(Watched { namespace: client.database().namespace, key: key.clone(), version });
        }
        let commands = mutations.iter().flat_map(commands_of).collect();
        if let Some(mut done) =
            run(client, commands, watched, Access::Write(WriteConsistency::Strong)).await?
        {
            return mutations.iter().map(|mutation| outcome_of(mutation, &mut done)).collect();
        }
    }
    Err(Error::Refused("the compared keys are changing too often; try again".to_owned()))
}

/// Returns the comparisons with their positions, unless one would have to see an earlier mutation.
fn comparisons(mutations: &[Mutation]) -> Result<Vec<(usize, &Bytes, &Expected)>> {
    if mutations.is_empty() {
        return Err(ClientError::EmptyBatch.into());
    }
    let mut found = Vec::new();
    for (at, mutation) in mutations.iter().enumerate() {
        let Mutation::CompareAndSwap { key, expected, .. } = mutation else { continue };
        if mutations[..at].iter().any(|earlier| earlier.key() == key) {
            let why = "in a Redis database, a comparison must precede the other writes of its key";
            return Err(Error::Refused(why.to_owned()));
        }
        found.push((at, key, expected));
    }
    Ok(found)
}

/// Returns the version of a key, or 0, and whether the key is as expected.
async fn compare(client: &Client, key: &Bytes, expected: &Expected) -> Result<(u64, bool)> {
    let consistency = ReadConsistency::Linearizable;
    if let Expected::Value(data) = expected {
        let (found, _) = get(client, key.clone(), consistency).await?;
        return Ok(found.map_or((0, false), |value| (value.version, value.data == *data)));
    }
    let version = read(client, vec![version_of(key)], consistency).await?.next()?;
    Ok((version, *expected == if version == 0 { Expected::Absent } else { Expected::Version(version) }))
}

fn commands_of(mutation: &Mutation) -> Vec<Vec<Bytes>> {
    let (key, value, ttl_ms) = match mutation {
        Mutation::Put { key, value, ttl_ms } => (key, value, *ttl_ms),
        Mutation::CompareAndSwap { key, new: Some(value), .. } => (key, value, None),
        _ => return vec![vec!["DEL".into(), mutation.key().clone()]],
    };
    let mut set = vec!["SET".into(), key.clone(), value.clone()];
    if let Some(ttl_ms) = ttl_ms {
        set.extend([Bytes::from("PX"), ttl_ms.clamp(1, TTL_MS_MAX).to_string().into()]);
    }
    // The index in the answer to a repeated request is not that of the write.
    vec![set, version_of(key)]
}

/// Takes the replies to [`commands_of`] a mutation.
fn outcome_of(mutation: &Mutation, done: &mut Executed) -> Result<MutationOutcome> {
    let existed = done.next()?;
    Ok(match mutation {
        Mutation::Put { .. } => MutationOutcome::Put { version: done.next()? },
        Mutation::CompareAndSwap { new: Some(_), .. } => MutationOutcome::Swapped { version: done.next()? },
        Mutation::CompareAndSwap { .. } => MutationOutcome::Swapped { version: done.index },
        Mutation::Delete { .. } => MutationOutcome::Deleted { existed },
    })
}

fn version_of(key: &Bytes) -> Vec<Bytes> {
    vec!["RINGKV.VERSION".into(), key.clone()]
}

async fn read(client: &Client, commands: Vec<Vec<Bytes>>, consistency: ReadConsistency) -> Result<Executed> {
    let executed = run(client, commands, Vec::new(), Access::Read(consistency)).await?;
    Ok(executed.ok_or(ClientError::UnexpectedAnswer)?)
}

/// Returns `None` if a watched key has changed. These commands fail only without effect, so an error reply is a refusal.
async fn run(
    client: &Client,
    commands: Vec<Vec<Bytes>>,
    watched: Vec<Watched>,
    access: Access,
) -> Result<Option<Executed>> {
    let database = client.database();
    let mut op = database.op(database.owner(0), commands, access);
    if let Op::Execute { program, .. } = &mut op {
        program.watched = watched;
    }
    let answer = Caller::send(client.as_net(), database.namespace, op).await?;
    let (index, freshness) = match &answer {
        Answer::Executed { replies: None, .. } => return Ok(None),
        Answer::Executed { index, freshness, .. } => (*index, *freshness),
        _ => return Err(ClientError::UnexpectedAnswer.into()),
    };
    let replies = net::keys::replies(answer).ok_or(ClientError::UnexpectedAnswer)?;
    match replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
        Some(Reply::Error(why)) => Err(Error::Refused(why.clone())),
        _ => Ok(Some(Executed { index, replies: replies.into_iter(), freshness })),
    }
}
