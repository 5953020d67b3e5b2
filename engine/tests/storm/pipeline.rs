//! Redis pipelines. Their commands must take effect in their order: each reply is that of a client that waits after every command,
//! and the log of each shard has the writes in the same order. After a failure, the keys must be as after some prefix.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use net::ClientConfig;
use net::blocking::Client;
use net::resp::Value;

use super::access::{Failure, Redis, redis_failure};
use super::load::spawn;
use super::random::Random;
use super::shared::Shared;
use crate::harness::{Cluster, encode_command};

const PLAIN: &str = "redis pipeline";
/// Number of keys and of commands in a pipeline.
const KEYS: usize = 4;
const COMMANDS: usize = 24;
/// Time between two pipelines of a client.
const PACE: Duration = Duration::from_millis(100);

/// Kinds of commands. The nodes execute `Append` and `Strlen` as programs, and the others as plain operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Set,
    Append,
    Del,
    Get,
    Strlen,
}

/// A command, and the number of its key. A write has its own position in the pipeline as its value.
type Command = (Kind, usize);

/// The value of a key, and the position of the command that wrote it last.
type Written = Option<(String, usize)>;

/// Starts a client for each Redis port of each node.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>, seed: u64) -> Vec<JoinHandle<()>> {
    let mut threads = Vec::new();
    for node in cluster.nodes() {
        for (by, address) in [(PLAIN, node.resp), ("redis cluster pipeline", node.resp_cluster)] {
            let number = threads.len() as u64;
            let client =
                Client::connect(ClientConfig::new(cluster.endpoints())).expect("an endpoint answers");
            let (shared, random) = (Arc::clone(shared), Random::new(seed ^ (number + 1) << 48));
            threads.push(spawn(&format!("{by} {}", node.id), move || {
                run(&shared, &client, by, address, random)
            }));
        }
    }
    threads
}

fn run(shared: &Shared, client: &Client, by: &'static str, address: SocketAddr, mut random: Random) {
    let mut redis = Redis::new(vec![address], 0);
    let shards: Vec<u32> = shared.map.shards.iter().filter(|it| it.slots.is_some()).map(|it| it.id).collect();
    let mut below = |bound: usize| usize::try_from(random.below(bound as u64)).expect("below a count");
    for round in (0u64..).take_while(|_| shared.is_running()) {
        shared.pause(PACE);
        // Each pipeline has new keys, because a write with an unknown outcome may take effect at any time.
        let shard = shards[below(shards.len())];
        let is_spread = by == PLAIN && round % 2 == 1;
        let places = [(); KEYS].map(|()| if is_spread { shards[below(shards.len())] } else { shard });
        let key = |number: usize| {
            shared.key_in(places[number], &format!("piped-{}-{round}-{number}-", address.port()))
        };
        let keys: Vec<_> = (0..KEYS).map(key).collect();
        let kinds = [Kind::Set, Kind::Set, Kind::Append, Kind::Del, Kind::Get, Kind::Get, Kind::Strlen];
        let commands: Vec<Command> =
            (0..COMMANDS).map(|_| (kinds[below(kinds.len())], below(KEYS))).collect();
        let encoded = commands.iter().enumerate().map(|(at, (kind, key))| request(*kind, &keys[*key], at));
        // The client remembers a leader for each slot of this key, so all pipelines of a shard share it.
        let route = shared.key_in(shard, "route-");
        let from = shared.journal.now();
        let sent =
            redis.pipeline(&String::from_utf8_lossy(&route), &encoded.collect::<Vec<_>>().concat(), COMMANDS);
        let replies = match sent {
            Ok(replies) => replies,
            Err(failure) => {
                shared.failed(by, from, &failure);
                continue;
            }
        };
        let error =
            replies.iter().find_map(|reply| if let Value::Error(text) = reply { Some(text) } else { None });
        let mut checked = check_replies(&commands, &replies);
        if let Some(error) = error {
            shared.failed(by, from, &redis_failure(error.clone()));
            let read = encode_command(&Vec::from_iter(
                [&b"MGET"[..]].into_iter().chain(keys.iter().map(|key| &key[..])),
            ));
            if by == PLAIN
                && !error.starts_with("OOM")
                && let Ok([Value::Array(found)]) = redis.pipeline("", &read, 1).as_deref()
            {
                checked = checked.and_then(|()| check_prefix(&commands, &replies, found));
            }
        } else if let Ok(found) =
            keys.iter().map(|key| client.get(key.clone())).collect::<Result<Vec<_>, _>>()
        {
            let stored =
                |value: net::Value| (String::from_utf8_lossy(&value.data).into_owned(), value.version);
            let found: Vec<_> = found.into_iter().map(|value| value.map(stored)).collect();
            checked = checked.and_then(|()| check_stored(&commands, &found, places));
            shared.succeeded(by);
        }
        if let Err(why) = checked {
            let what = format!("a {by} took effect out of order: {why}");
            let details = vec![format!("{keys:?}"), format!("{commands:?}"), format!("{replies:?}")];
            shared.journal.wrong((from, shared.journal.now()), what, details);
        }
    }
}

fn value_at(position: usize) -> String {
    format!("{position},")
}

fn request(kind: Kind, key: &[u8], position: usize) -> Vec<u8> {
    let (name, value) = (format!("{kind:?}"), value_at(position));
    let words = [name.as_bytes(), key, value.as_bytes()];
    encode_command(&words[..if matches!(kind, Kind::Set | Kind::Append) { 3 } else { 2 }])
}

/// Executes the commands one after the other. Returns their replies, and the keys afterwards.
fn execute(commands: &[Command]) -> (Vec<Value>, [Written; KEYS]) {
    let mut keys: [Written; KEYS] = Default::default();
    let length = |value: &str| Value::Integer(value.len().try_into().expect("a short value"));
    let replies = commands.iter().enumerate().map(|(position, (kind, key))| {
        let before = keys[*key].clone().map(|(value, _)| value);
        match kind {
            Kind::Set => {
                keys[*key] = Some((value_at(position), position));
                Value::OK
            }
            Kind::Append => {
                let value = before.unwrap_or_default() + &value_at(position);
                length(&keys[*key].insert((value, position)).0)
            }
            Kind::Del => Value::Integer(keys[*key].take().is_some().into()),
            Kind::Get => before.map_or(Value::Null, |it| Value::Bulk(it.into())),
            Kind::Strlen => length(&before.unwrap_or_default()),
        }
    });
    (replies.collect(), keys)
}

/// Checks the replies before the first error. After an error, the state of the keys is unknown.
fn check_replies(commands: &[Command], replies: &[Value]) -> Result<(), String> {
    let (expected, _) = execute(commands);
    let answered = replies.iter().take_while(|reply| !matches!(reply, Value::Error(_)));
    match answered.zip(&expected).enumerate().find(|(_, (reply, expected))| reply != expected) {
        Some((position, (reply, expected))) => {
            Err(format!("reply {position} is {reply:?} instead of {expected:?}"))
        }
        None => Ok(()),
    }
}

/// Checks that the keys after an error are as after the answered commands, and perhaps some of those with an unknown outcome.
fn check_prefix(commands: &[Command], replies: &[Value], found: &[Value]) -> Result<(), String> {
    let error =
        |reply: &Value| if let Value::Error(text) = reply { Some(redis_failure(text.clone())) } else { None };
    let answered = replies.iter().take_while(|reply| error(reply).is_none()).count();
    let unknown =
        replies[answered..].iter().take_while(|it| matches!(error(it), Some(Failure::Unknown(_)))).count();
    let value = |key: Written| key.map_or(Value::Null, |it| Value::Bulk(it.0.into()));
    match (answered..=answered + unknown).any(|count| execute(&commands[..count]).1.map(value) == found) {
        true => Ok(()),
        false => Err(format!("no prefix leaves {found:?}")),
    }
}

/// Checks the value and the version of each key after a pipeline without errors. Versions are positions in the logs of the `shards`.
fn check_stored(
    commands: &[Command],
    found: &[Option<(String, u64)>],
    shards: [u32; KEYS],
) -> Result<(), String> {
    let mut writes = Vec::new();
    for (key, pair) in execute(commands).1.iter().zip(found).enumerate() {
        match pair {
            (None, None) => {}
            (Some((expected, position)), Some((value, version))) if expected == value => {
                writes.push((shards[key], *position, *version));
            }
            (expected, found) => return Err(format!("key {key} is {found:?} instead of {expected:?}")),
        }
    }
    writes.sort_unstable();
    match writes.windows(2).find(|pair| pair[0].0 == pair[1].0 && pair[0].2 > pair[1].2) {
        Some(pair) => Err(format!("the log has command {} before command {}", pair[1].1, pair[0].1)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_sees_a_later_write_is_found() {
        let commands = [(Kind::Set, 0), (Kind::Get, 0), (Kind::Del, 0), (Kind::Strlen, 0)];
        let replies = |read: Value| [Value::OK, read, Value::Integer(1), Value::Integer(0)];
        assert_eq!(check_replies(&commands, &replies(Value::Bulk("0,".into()))), Ok(()));
        let why = check_replies(&commands, &replies(Value::Null)).unwrap_err();
        assert!(why.starts_with("reply 1 is"), "{why}");
        assert_eq!(check_replies(&commands, &replies(Value::Error("CLUSTERDOWN".to_owned()))), Ok(()));
    }

    #[test]
    fn write_behind_a_failure_is_found() {
        let commands = [(Kind::Set, 0), (Kind::Set, 1)];
        let check = |error: &str, first: Value| {
            let found = [first, Value::bulk("1,"), Value::Null, Value::Null];
            check_prefix(&commands, &[Value::error(error), Value::error(error)], &found).is_ok()
        };
        assert!(check("INDETERMINATE x", Value::bulk("0,")) && !check("INDETERMINATE x", Value::Null));
        assert!(!check("CLUSTERDOWN x", Value::bulk("0,")));
    }

    #[test]
    fn a_write_that_overtakes_one_of_another_key_is_found() {
        let commands = [(Kind::Set, 0), (Kind::Set, 1), (Kind::Append, 0)];
        let stored = |value: &str, first, second| {
            check_stored(
                &commands,
                &[Some((value.to_owned(), first)), Some(("1,".to_owned(), second)), None, None],
                [1; KEYS],
            )
        };
        assert_eq!((stored("0,2,", 9, 8), stored("0,2,", 8, 8)), (Ok(()), Ok(())));
        assert_eq!(stored("0,2,", 8, 9), Err("the log has command 2 before command 1".to_owned()));
        assert!(stored("0,", 9, 8).is_err(), "the last write is lost");
    }
}
