//! Scripts that move amounts between the fields of a hash while its other fields expire, and collections of each type.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use net::resp::Value;

use super::access::{Failure, Outcome, Redis};
use super::load::{count_once, spawn};
use super::random::Random;
use super::shared::Shared;
use crate::harness::Cluster;

/// Number of hashes with transfers.
pub const BANKS: usize = 2;
/// Number of their clients. Each has the counter with its number, and shares only the hash with others: a shared counter would
/// order their scripts even if the version of the hash failed to.
pub const TELLERS: usize = 8;
/// Number of scripts that a client sends without a pause, so that they read writes of others that are not committed yet.
const BURST: usize = 8;
const ACCOUNTS: u64 = 8;
/// Number of members from which a collection has several pages, and stops growing.
const MEMBERS: usize = 300;

/// Adds a field that soon expires, and moves an amount between two others. It also moves 1 to a counter, so the sum of the
/// fields and the counters is always 0.
const TRANSFER: &str = "
    local bank, counter, from, to, amount = KEYS[1], KEYS[2], ARGV[1], ARGV[2], tonumber(ARGV[3])
    redis.call('HSETEX', bank, 'PX', ARGV[5], 'FIELDS', 1, ARGV[4], 0)
    redis.call('HSET', bank, from, (redis.call('HGET', bank, from) or 0) - amount - 1)
    redis.call('HSET', bank, to, (redis.call('HGET', bank, to) or 0) + amount)
    return redis.call('INCR', counter)";
const SUM: &str = "
    local sum = 0
    for at = 2, #KEYS do sum = sum + (redis.call('GET', KEYS[at]) or 0) end
    for _, value in ipairs(redis.call('HVALS', KEYS[1])) do sum = sum + value end
    return sum";

/// The commands that add a member, remove one, and list all. `KEY` and `MEMBER` stand for these.
const TYPES: [[&str; 3]; 4] = [
    ["RPUSH KEY MEMBER", "LREM KEY 1 MEMBER", "LRANGE KEY 0 -1"],
    ["SADD KEY MEMBER", "SREM KEY MEMBER", "SMEMBERS KEY"],
    ["ZADD KEY 0 MEMBER", "ZREM KEY MEMBER", "ZRANGE KEY 0 -1"],
    ["HSET KEY MEMBER value", "HDEL KEY MEMBER", "HKEYS KEY"],
];

/// A collection that only one client writes.
pub struct Collection {
    key: String,
    commands: [&'static str; 3],
    members: BTreeSet<Bytes>,
    /// Members whose last write has an unknown outcome. It may take effect at any time.
    doubtful: BTreeSet<Bytes>,
}

/// Starts the clients.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>, seed: u64) -> Vec<JoinHandle<()>> {
    let start = |number: usize| {
        let ports = cluster.nodes().iter().map(|it| if number % 3 == 2 { it.resp_cluster } else { it.resp });
        let (shared, redis) = (Arc::clone(shared), Redis::new(ports.collect(), number));
        let random = Random::new(seed ^ (number as u64 + 1) << 56);
        spawn(&format!("collections {number}"), move || match TYPES.get(number) {
            Some(commands) => collect(&shared, redis, *commands, random),
            None => transfer(&shared, redis, number - TYPES.len(), random),
        })
    };
    (0..TYPES.len() + TELLERS).map(start).collect()
}

/// Returns the key of a counter. That of a teller is in the slot of its hash.
pub fn counter_key(number: usize) -> String {
    if number < TELLERS {
        format!("{{bank-{}}}counter-{number}", number % BANKS)
    } else {
        format!("counter-{number}")
    }
}

/// Runs a script on the counters of these tellers, and on their hash.
fn evaluate(redis: &mut Redis, script: &str, tellers: &[usize], arguments: &[String]) -> Outcome<Value> {
    let hash = format!("bank-{}", tellers[0] % BANKS);
    let mut words = vec!["EVAL".to_owned(), script.to_owned(), (1 + tellers.len()).to_string(), hash.clone()];
    words.extend(tellers.iter().copied().map(counter_key));
    redis.command(&hash, &Vec::from_iter(words.iter().chain(arguments).map(String::as_bytes)))
}

/// Checks that the transfers have neither made nor lost an amount.
pub fn check_sum(redis: &mut Redis, bank: usize) -> Outcome<()> {
    match evaluate(redis, SUM, &Vec::from_iter((bank..TELLERS).step_by(BANKS)), &[])? {
        Value::Integer(0) => Ok(()),
        sum => Err(Failure::Absurd(format!("the transfers in bank-{bank} add up to {sum:?} instead of 0"))),
    }
}

fn transfer(shared: &Shared, mut redis: Redis, teller: usize, mut random: Random) {
    // A wrong sum stays, and is reported once.
    let mut is_balanced = true;
    while shared.is_running() {
        for _ in 0..BURST {
            let [from, to] = [(); 2].map(|()| format!("account-{}", random.below(ACCOUNTS)));
            let [amount, field, ttl_ms] =
                [100, u64::MAX, 900].map(|bound| (1 + random.below(bound)).to_string());
            let send = || evaluate(&mut redis, TRANSFER, &[teller], &[from, to, amount, field, ttl_ms]);
            if !count_once(shared, "script", teller, send) {
                break;
            }
        }
        let from = shared.journal.now();
        if is_balanced && let Err(failure) = check_sum(&mut redis, teller % BANKS) {
            is_balanced = !matches!(failure, Failure::Absurd(_));
            shared.failed("script", from, &failure);
        }
        shared.pause(Duration::from_millis(200));
    }
}

fn collect(shared: &Shared, mut redis: Redis, commands: [&'static str; 3], mut random: Random) {
    let key = format!("collection-{}", &commands[0][..4]);
    let mut collection = Collection { key, commands, members: BTreeSet::new(), doubtful: BTreeSet::new() };
    for number in (0u64..).take_while(|_| shared.is_running()) {
        let from = shared.journal.now();
        let outcome = match random.below(20) {
            0 => collection.check(&mut redis),
            draw if draw < 4 || collection.members.len() >= MEMBERS => {
                let members = Vec::from_iter(collection.members.iter().cloned());
                if members.is_empty() {
                    continue;
                }
                collection.write(&mut redis, random.pick(&members).clone(), false)
            }
            // Some members are large enough for value files.
            _ => {
                let padding =
                    "x".repeat(usize::try_from(random.below(4096) >> random.below(8)).expect("small"));
                collection.write(&mut redis, format!("{number:012}{padding}").into(), true)
            }
        };
        match outcome {
            Ok(()) => shared.succeeded("collection"),
            Err(failure) => {
                shared.failed("collection", from, &failure);
                if matches!(failure, Failure::Absurd(_)) {
                    return;
                }
            }
        }
        shared.pause(Duration::from_millis(15));
    }
    shared.collections.lock().expect("not poisoned").push(collection);
}

impl Collection {
    fn send(&self, redis: &mut Redis, command: &str, member: &[u8]) -> Outcome<Value> {
        let words = command.split(' ').map(|word| match word {
            "KEY" => self.key.as_bytes(),
            "MEMBER" => member,
            word => word.as_bytes(),
        });
        redis.command(&self.key, &Vec::from_iter(words))
    }

    /// Adds or removes a member.
    fn write(&mut self, redis: &mut Redis, member: Bytes, adds: bool) -> Outcome<()> {
        let outcome = self.send(redis, self.commands[usize::from(!adds)], &member).map(drop);
        match outcome {
            Ok(()) if adds => drop(self.members.insert(member)),
            Ok(()) => drop(self.members.remove(&member)),
            Err(Failure::Refused(_)) => {}
            Err(_) => {
                self.members.remove(&member);
                self.doubtful.insert(member);
            }
        }
        outcome
    }

    /// Checks that the collection has each of its members once, and no others.
    pub fn check(&self, redis: &mut Redis) -> Outcome<()> {
        let Value::Array(found) = self.send(redis, self.commands[2], b"")? else {
            return Err(Failure::Absurd(format!("{} is not answered with a list", self.commands[2])));
        };
        let member = |reply| match reply {
            Value::Bulk(member) => Ok(member),
            other => Err(Failure::Absurd(format!("{} has the member {other:?}", self.key))),
        };
        let mut found = found.into_iter().map(member).collect::<Outcome<Vec<Bytes>>>()?;
        found.retain(|member| !self.doubtful.contains(member));
        found.sort();
        if found.iter().eq(&self.members) {
            return Ok(());
        }
        let lost = self.members.iter().filter(|member| found.binary_search(member).is_err()).count();
        let (key, all) = (&self.key, self.members.len());
        Err(Failure::Absurd(format!("{key} has {} members, and lacks {lost} of its {all}", found.len())))
    }
}
