//! Load of a storm: clients of all protocols, each with one access pattern. Each answer is checked
//! immediately as far as possible; the rest needs the whole history and is checked later, see
//! [`Shared::check_registers`].

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use engine_sim::sim::history::{Action, Answer, End, Record};
use net::resp::Value;

use super::access::{Access, Failure, Json, Library, Outcome, Redis};
use super::collections::counter_key;
use super::random::Random;
use super::shared::{Kept, Shared};
use super::{collections, drawn, lock, pipeline, probe, visitor, watch};
use crate::harness::{Cluster, Node, noise, token_of, value_of};

/// Number of registers in use.
const REGISTERS: u64 = 6;
/// Time to live that must not end during the run.
const HOURS: Duration = Duration::from_secs(6 * 3600);
/// Number of keys that a client overwrites and deletes continuously.
const CHURNED: u64 = 100;
/// Maximum length of their values.
const CHURNED_BYTES_MAX: u64 = 256 << 10;
/// The same for a client whose keys change rarely.
const HOARDED: u64 = 1000;
const HOARDED_BYTES_MAX: u64 = 20 << 10;

/// The running clients.
pub struct Load {
    threads: Vec<JoinHandle<()>>,
}

/// One client.
struct Client {
    shared: Arc<Shared>,
    access: Box<dyn Access>,
    /// Its protocol.
    by: &'static str,
    number: u32,
    random: Random,
    last_token: u64,
}

/// Access pattern of a client.
type Habit = fn(Client);

impl Load {
    /// Starts clients of every protocol.
    pub fn start(cluster: &Cluster, shared: &Arc<Shared>, seed: u64) -> Load {
        let endpoints = cluster.endpoints();
        let addresses = |address: fn(&Node) -> std::net::SocketAddr| {
            cluster.nodes().iter().map(address).collect::<Vec<_>>()
        };
        let access = |by: &'static str, number: usize| -> Box<dyn Access> {
            match by {
                "library" => Box::new(Library::connect(&endpoints, true)),
                "library without sessions" => Box::new(Library::connect(&endpoints, false)),
                "redis" => Box::new(Redis::new(addresses(|node| node.resp), number)),
                "redis cluster" => Box::new(Redis::new(addresses(|node| node.resp_cluster), number)),
                _ => Box::new(Json::new(addresses(|node| node.http), number)),
            }
        };
        let habits: [(&'static str, Habit); 16] = [
            ("library", share_registers),
            ("library", share_registers),
            ("library without sessions", share_registers),
            ("redis", share_registers),
            ("redis cluster", share_registers),
            ("http", share_registers),
            ("library", keep),
            ("redis", keep),
            ("redis cluster", keep),
            ("http", keep),
            ("library", churn),
            ("redis", churn),
            ("http", churn),
            ("library", hoard),
            ("redis", hoard),
            ("redis cluster", hoard),
        ];
        let mut load = Load { threads: Vec::new() };
        for (number, (by, habit)) in habits.into_iter().enumerate() {
            let seat = u32::try_from(number).expect("few clients");
            let client = Client {
                shared: Arc::clone(shared),
                access: access(by, number),
                by,
                number: seat,
                random: Random::new(seed ^ u64::from(seat) << 32),
                last_token: u64::from(seat + 1) << 32,
            };
            load.also(&format!("{by} {number}"), move || habit(client));
        }
        for start in 0..4 {
            let (by, addresses) = match start % 2 {
                0 => ("redis", addresses(|node| node.resp)),
                _ => ("redis cluster", addresses(|node| node.resp_cluster)),
            };
            let (shared, redis, random) =
                (Arc::clone(shared), Redis::new(addresses, start), Random::new(seed + start as u64));
            load.also(&format!("counter {start}"), move || count_up(&shared, redis, by, random));
        }
        load.threads.extend(collections::start(cluster, shared, seed));
        load.threads.extend(super::databases::start(cluster, shared));
        load.threads.extend(drawn::start(cluster, shared, seed));
        load.threads.extend(probe::start(cluster, shared));
        load.threads.extend(lock::start(cluster, shared));
        load.threads.extend(pipeline::start(cluster, shared, seed));
        load.threads.extend(watch::start(cluster, shared));
        load.threads.extend(super::migration::start(cluster, shared, seed));
        load.threads.extend(super::transactions::start(cluster, shared, seed));
        load.threads.extend(visitor::start(cluster, shared));
        load
    }

    /// Starts another thread that ends together with the clients.
    pub fn also(&mut self, name: &str, work: impl FnOnce() + Send + 'static) {
        self.threads.push(spawn(name, work));
    }

    /// Waits for the clients, which must have been stopped. Returns the names of those that panicked.
    pub fn finish(self) -> Vec<String> {
        let end = |thread: JoinHandle<()>| {
            let name = thread.thread().name().unwrap_or_default().to_owned();
            thread.join().is_err().then_some(name)
        };
        self.threads.into_iter().filter_map(end).collect()
    }
}

/// Starts a named thread.
pub(super) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    thread::Builder::new().name(name.to_owned()).spawn(work).expect("a thread starts")
}

impl Client {
    fn token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    /// Records the end of an operation on a key that started at `from`. Only operations that add data prove
    /// that a shard accepts writes: deletes work even when disks are full.
    fn note<T>(&self, key: &str, from: u64, adds: bool, outcome: &Outcome<T>) {
        match outcome {
            Ok(_) => {
                self.shared.succeeded(self.by);
                if adds {
                    self.shared.written(key);
                }
            }
            Err(failure) => {
                self.shared.failed(self.by, from, failure);
                // After a refusal, the client waits a little, like any well-behaved client.
                self.shared.pause(Duration::from_millis(50));
            }
        }
    }
}

/// Executes all operations on a few shared keys and records them.
fn share_registers(mut client: Client) {
    let mut known: HashMap<String, Option<u64>> = HashMap::new();
    while client.shared.is_running() {
        let generation = client.shared.generation();
        let key = format!("register-{generation}-{}", client.random.below(REGISTERS));
        let token = client.token();
        let expected = known.get(&key).copied().flatten();
        let action = match client.random.below(20) {
            0..7 => Action::Put(token),
            7..15 => Action::Get,
            15 => Action::Delete,
            _ => Action::Swap { expected, new: (!token.is_multiple_of(8)).then_some(token) },
        };
        let invoked = client.shared.journal.now();
        let Some(outcome) = perform(&mut *client.access, &key, action) else { continue };
        client.note(&key, invoked, matches!(action, Action::Put(_)), &outcome);
        let end = match outcome {
            Ok(answer) => {
                if let Answer::Found(found) = answer {
                    known.retain(|other, _| {
                        *other == key || other.starts_with(&format!("register-{generation}-"))
                    });
                    known.insert(key.clone(), found);
                }
                End::Ok { at: client.shared.journal.now(), answer, version: None }
            }
            Err(Failure::Refused(_)) => End::Failed,
            Err(_) => End::Indeterminate,
        };
        client.shared.record(generation, Record { key, client: client.number, invoked, action, end });
        client.shared.pause(Duration::from_millis(4));
    }
}

/// Executes an action. Returns `None` if the protocol does not support it.
fn perform(access: &mut dyn Access, key: &str, action: Action) -> Option<Outcome<Answer>> {
    Some(match action {
        Action::Get => access.get(key).map(|found| Answer::Found(found.map(|value| token_of(&value)))),
        Action::Put(token) => access.put(key, &value_of(token), None).map(|()| Answer::Stored),
        Action::Delete => access.delete(key).map(Answer::Deleted),
        Action::Swap { expected, new } => {
            access.swap(key, expected.map(value_of), new.map(value_of))?.map(Answer::Swapped)
        }
    })
}

/// Writes keys once, which must exist from then on, and checks existing ones.
fn keep(mut client: Client) {
    while client.shared.is_running() {
        let token = client.token();
        let lives_for_hours = token.is_multiple_of(3);
        let key = format!("{}-{token:x}", if lives_for_hours { "hours" } else { "kept" });
        let from = client.shared.journal.now();
        let stored = client.access.put(&key, &value_of(token), lives_for_hours.then_some(HOURS));
        client.note(&key, from, true, &stored);
        if stored.is_ok() {
            let kept = Kept { key, token, at: client.shared.journal.now(), by: client.by };
            client.shared.kept.lock().expect("not poisoned").push(kept);
        }
        look_after_kept(&mut client);
        client.shared.pause(Duration::from_millis(100));
    }
}

fn look_after_kept(client: &mut Client) {
    let (place, kept) = {
        let kept = client.shared.kept.lock().expect("not poisoned");
        if kept.is_empty() {
            return;
        }
        let place = usize::try_from(client.random.below(kept.len() as u64)).expect("within a vector");
        (place, kept[place].clone())
    };
    let from = client.shared.journal.now();
    let found = client.access.get(&kept.key);
    client.note(&kept.key, from, false, &found);
    let Ok(found) = found else { return };
    if found.as_ref() != Some(&value_of(kept.token)) {
        let what = format!("a write is lost: {kept} reads by {} as {}", client.by, shown(found.as_ref()));
        client.shared.journal.wrong_since(from, what);
        // Remove the key, so that it is reported only once.
        let mut all = client.shared.kept.lock().expect("not poisoned");
        if all.get(place).is_some_and(|other| other.key == kept.key) {
            all.swap_remove(place);
        }
    }
}

/// Describes a value in a few words.
pub fn shown(value: Option<&Bytes>) -> String {
    match value {
        None => "absent".to_owned(),
        Some(value) => format!("{} bytes that begin {:?}", value.len(), value.slice(..value.len().min(16))),
    }
}

/// Changes a few keys often, with values of all sizes.
fn churn(mut client: Client) {
    let mut own: Vec<Owned> = (0..CHURNED).map(|_| Owned::default()).collect();
    while client.shared.is_running() {
        let bytes = client.random.below(CHURNED_BYTES_MAX) >> client.random.below(12);
        use_own_key(&mut client, &mut own, bytes);
        client.shared.pause(Duration::from_millis(20));
    }
    hand_over(&client, own);
}

/// Changes many keys with large values. They exceed the caches, and live long enough to be moved by the collector.
fn hoard(mut client: Client) {
    let mut own: Vec<Owned> = (0..HOARDED).map(|_| Owned::default()).collect();
    while client.shared.is_running() {
        let bytes = client.random.below(HOARDED_BYTES_MAX);
        use_own_key(&mut client, &mut own, bytes);
        // The collector needs garbage however slow the other clients are.
        thread::sleep(Duration::from_millis(12));
    }
    hand_over(&client, own);
}

/// Checks, deletes, extends or overwrites one of the client's own keys.
fn use_own_key(client: &mut Client, own: &mut [Owned], bytes: u64) {
    let number = usize::try_from(client.random.below(own.len() as u64)).expect("few keys");
    let owned = &mut own[number];
    let key = owned.key(client.number, number);
    let from = client.shared.journal.now();
    match client.random.below(8) {
        0 | 1 => {
            let found = client.access.get(&key);
            client.note(&key, from, false, &found);
            if let Ok(found) = found
                && found != owned.value
            {
                let (found, expected) = (shown(found.as_ref()), shown(owned.value.as_ref()));
                let what = format!("{key} reads by {} as {found}, and must be {expected}", client.by);
                client.shared.journal.wrong_since(from, what);
                owned.abandon();
            }
        }
        2 => {
            let deleted = client.access.delete(&key);
            client.note(&key, from, false, &deleted);
            owned.learn(None, &deleted);
        }
        3 => {
            let tail = noise(client.token(), 100);
            let Some(appended) = client.access.append(&key, &tail) else { return };
            client.note(&key, from, true, &appended);
            let value = [owned.value.clone().unwrap_or_default(), tail].concat();
            owned.learn(Some(value.into()), &appended);
        }
        _ => {
            let value = noise(client.token(), 8 + usize::try_from(bytes).expect("small"));
            let stored = client.access.put(&key, &value, None);
            client.note(&key, from, true, &stored);
            owned.learn(Some(value), &stored);
        }
    }
}

/// Leaves the client's keys to the checks at the end.
fn hand_over(client: &Client, own: Vec<Owned>) {
    let keys = own.into_iter().enumerate().map(|(number, it)| (it.key(client.number, number), it.value));
    client.shared.owned.lock().expect("not poisoned").extend(keys);
}

/// A key that only one client writes.
#[derive(Default)]
struct Owned {
    /// Part of its name, which changes when the key is abandoned.
    life: u32,
    value: Option<Bytes>,
}

impl Owned {
    fn key(&self, client: u32, number: usize) -> String {
        format!("owned-{client}-{number}-{}", self.life)
    }

    fn learn<T>(&mut self, value: Option<Bytes>, outcome: &Outcome<T>) {
        match outcome {
            Ok(_) => self.value = value,
            Err(Failure::Refused(_)) => {}
            Err(_) => self.abandon(),
        }
    }

    /// Switches to a new name: a write with an unknown outcome could still take effect at any time.
    fn abandon(&mut self) {
        *self = Owned { life: self.life + 1, value: None };
    }
}

/// Increments the shared counters that belong to no script.
fn count_up(shared: &Shared, mut redis: Redis, by: &'static str, mut random: Random) {
    let numbers = Vec::from_iter(collections::TELLERS..shared.counters.len());
    while shared.is_running() {
        let number = *random.pick(&numbers);
        let key = counter_key(number);
        count_once(shared, by, number, || redis.command(&key, &[b"INCR", key.as_bytes()]));
        shared.pause(Duration::from_millis(10));
    }
}

/// Sends a command that increments a counter, and returns true if it has succeeded. The answer must lie between the
/// increments acknowledged before it and all attempts.
pub(super) fn count_once(
    shared: &Shared,
    by: &'static str,
    number: usize,
    send: impl FnOnce() -> Outcome<Value>,
) -> bool {
    let (key, counter) = (counter_key(number), &shared.counters[number]);
    let from = shared.journal.now();
    let before = counter.acknowledged.load(Ordering::SeqCst);
    counter.attempted.fetch_add(1, Ordering::SeqCst);
    let failure = match send() {
        Ok(Value::Integer(value)) => {
            shared.succeeded(by);
            shared.written(&key);
            counter.acknowledged.fetch_add(1, Ordering::SeqCst);
            let most = counter.attempted.load(Ordering::SeqCst);
            let value = u64::try_from(value).unwrap_or(0);
            if value <= before || value > most {
                let what = format!(
                    "{key} was counted up to {value}; {before} increments had been acknowledged before, {most} were ever sent"
                );
                shared.journal.wrong_since(from, what);
            }
            return true;
        }
        Ok(other) => Failure::Absurd(format!("an increment is answered with {other:?}")),
        Err(failure) => failure,
    };
    shared.failed(by, from, &failure);
    shared.pause(Duration::from_millis(50));
    false
}
