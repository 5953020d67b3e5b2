//! Clients that work and record their operations.
//!
//! Three kinds run on one executor. *Workers* execute all operations on a few shared keys, which produces the
//! history to check. From time to time, a worker also writes a new key once, which must never be missing
//! afterwards. *Probes* write to one shard each, continuously, to detect when a shard accepts no writes.
//!
//! Half of the workers send no session stamps, so their writes have an unknown outcome if a leader dies; the
//! others retry.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use glommio::{ExecutorJoinHandle, LocalExecutorBuilder, Placement};
use net::protocol::{Expected, ReadConsistency};
use net::transport::client::Swap;
use net::types::Value;
use net::{Client, ClientConfig, ClientError};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::deadline::until;
use super::library::with_client;
use super::register::{token_of, value_of};
use super::wire::key_in;
use engine_sim::sim::history::{Action, Answer, End, History, Nanos, Record};

/// Number of parallel reads when all written keys are checked.
const READERS: usize = 32;

/// Parameters of a load.
#[derive(Clone, Debug)]
pub struct LoadConfig {
    /// Number of workers.
    pub workers: u32,
    /// Number of shared keys.
    pub keys: u64,
    /// Pause of a worker between two operations.
    pub pause: Duration,
    /// Seed of all random choices.
    pub seed: u64,
}

impl Default for LoadConfig {
    fn default() -> LoadConfig {
        LoadConfig { workers: 8, keys: 12, pause: Duration::from_millis(3), seed: 1 }
    }
}

/// Results of a load.
#[derive(Default)]
pub struct LoadResult {
    /// History of the operations on the shared keys.
    pub history: History,
    /// Keys that were written once and acknowledged, with the numbers of their values.
    pub written: Vec<(Bytes, u64)>,
}

impl LoadResult {
    /// Checks that no acknowledged write is lost, and that the history is linearizable.
    #[track_caller]
    pub fn check(self, endpoints: Vec<String>) {
        assert_kept(endpoints, self.written);
        if let Err(violation) = self.history.check() {
            panic!("not linearizable: {violation}");
        }
    }
}

/// Time for which a shard accepted no writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outage {
    /// The longest time without an acknowledged write.
    pub longest: Duration,
    /// The shard.
    pub shard: u32,
}

/// Acknowledged probes by shard: start and acknowledgement of each.
type Probes = BTreeMap<u32, Vec<(Nanos, Nanos)>>;

/// Running clients.
pub struct Load {
    shared: Arc<Shared>,
    executor: Option<ExecutorJoinHandle<LoadResult>>,
}

impl Load {
    /// Starts the clients on a separate executor.
    pub fn start(endpoints: Vec<String>, config: LoadConfig) -> Load {
        let shared = Arc::new(Shared {
            started: Instant::now(),
            stop: AtomicBool::new(false),
            probes: Mutex::default(),
            acknowledged: AtomicU64::new(0),
            failed: Mutex::default(),
            unexpected_errors: Mutex::default(),
            config,
        });
        let of_clients = Arc::clone(&shared);
        let executor = LocalExecutorBuilder::new(Placement::Unbound)
            .name("test-load")
            .spawn(move || run(of_clients, endpoints))
            .expect("an executor starts");
        Load { shared, executor: Some(executor) }
    }

    /// Returns writes with a session that failed after all retries of the library, as text.
    pub fn failed(&self) -> Vec<String> {
        self.shared.failed.lock().expect("the load has not panicked").clone()
    }

    /// Returns errors of workers that no retry could have fixed, as text.
    pub fn unexpected_errors(&self) -> Vec<String> {
        self.shared.unexpected_errors.lock().expect("the load has not panicked").clone()
    }

    /// Returns the latencies of the probes acknowledged within a period, sorted.
    pub fn latencies(&self, from: Nanos, to: Nanos) -> Vec<Duration> {
        let mut latencies: Vec<Duration> = self
            .acknowledged_within(from, to)
            .iter()
            .map(|(invoked, at)| Duration::from_nanos(at - invoked))
            .collect();
        latencies.sort_unstable();
        latencies
    }

    /// Returns the longest time within a period without an acknowledged probe of any shard.
    pub fn longest_silence(&self, from: Nanos, to: Nanos) -> Duration {
        let mut times: Vec<Nanos> = self.acknowledged_within(from, to).iter().map(|(_, at)| *at).collect();
        times.extend([from, to]);
        times.sort_unstable();
        let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().expect("two at least");
        Duration::from_nanos(longest)
    }

    /// Returns the longest time within a period without an acknowledged probe, for the shard where it was
    /// longest.
    pub fn worst_outage(&self, from: Nanos, to: Nanos) -> Outage {
        let probes = self.shared.probes.lock().expect("the load has not panicked");
        let outages = probes.iter().map(|(shard, acknowledged)| {
            let times = acknowledged.iter().map(|(_, at)| *at).filter(|at| (from..=to).contains(at));
            let times: Vec<Nanos> = std::iter::once(from).chain(times).chain([to]).collect();
            let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().expect("two at least");
            Outage { longest: Duration::from_nanos(longest), shard: *shard }
        });
        outages.max().expect("there are shards")
    }

    fn acknowledged_within(&self, from: Nanos, to: Nanos) -> Vec<(Nanos, Nanos)> {
        let probes = self.shared.probes.lock().expect("the load has not panicked");
        let all = probes.values().flatten().copied();
        all.filter(|(_, at)| (from..=to).contains(at)).collect()
    }

    /// Returns the current time on the clock of the history.
    pub fn now(&self) -> Nanos {
        self.shared.now()
    }

    /// Waits until every shard has acknowledged a write that started after `from`. Returns the outage of each
    /// shard.
    pub fn wait_until_writes_flow(&self, from: Nanos, limit: Duration) -> Vec<Outage> {
        until("every shard to take writes", limit, || {
            let probes = self.shared.probes.lock().expect("the load has not panicked");
            if probes.is_empty() {
                return Err("the clients are not connected yet".to_owned());
            }
            probes.iter().map(|(shard, acknowledged)| outage(*shard, acknowledged, from)).collect()
        })
    }

    /// Waits until `count` more operations of the workers were acknowledged.
    pub fn wait_for_operations(&self, count: u64, limit: Duration) {
        let goal = self.shared.acknowledged.load(Ordering::Relaxed) + count;
        until("the clients to get work done", limit, || {
            match self.shared.acknowledged.load(Ordering::Relaxed) {
                now if now >= goal => Ok(()),
                now => Err(format!("{} of {count} operations are missing", goal - now)),
            }
        });
    }

    /// Stops the clients and returns their results.
    ///
    /// # Panics
    /// If a client panicked.
    pub fn finish(mut self) -> LoadResult {
        self.shared.stop.store(true, Ordering::Relaxed);
        let executor = self.executor.take().expect("a load is finished once");
        executor.join().expect("the clients end without a panic")
    }

    /// Like [`Load::finish`], and checks that the clients have had no errors of this kind so far.
    #[track_caller]
    pub fn finish_without(self, errors: fn(&Load) -> Vec<String>) -> LoadResult {
        let errors = errors(&self);
        let result = self.finish();
        assert!(errors.is_empty(), "{} errors, such as {}", errors.len(), errors[0]);
        result
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        // If a test fails, its clients must not retry forever.
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// Returns the longest time after `from` without an acknowledged write. Fails if no write that started after
/// `from` was acknowledged yet.
fn outage(shard: u32, acknowledged: &[(Nanos, Nanos)], from: Nanos) -> Result<Outage, String> {
    if !acknowledged.iter().any(|(invoked, _)| *invoked >= from) {
        return Err(format!("shard {shard} takes no writes"));
    }
    let mut longest = 0;
    let mut last = from;
    for &(_, at) in acknowledged.iter().filter(|(_, at)| *at >= from) {
        longest = longest.max(at - last);
        last = at;
    }
    Ok(Outage { longest: Duration::from_nanos(longest), shard })
}

/// Reads every key and compares its value. Returns the differences as text.
pub fn read_back(endpoints: Vec<String>, written: Vec<(Bytes, u64)>) -> Vec<String> {
    with_client(endpoints, async move |client| {
        let written = Rc::new(written);
        let readers: Vec<_> = (0..READERS)
            .map(|reader| {
                let (client, written) = (client.clone(), Rc::clone(&written));
                glommio::spawn_local(async move {
                    let mut wrong = Vec::new();
                    for (key, token) in written.iter().skip(reader).step_by(READERS) {
                        let found = client.get(key.clone()).await;
                        match &found {
                            Ok(Some(value)) if value.data == value_of(*token) => {}
                            other => {
                                wrong.push(format!("{key:?} should hold number {token}, and is {other:?}"))
                            }
                        }
                    }
                    wrong
                })
            })
            .collect();
        let mut wrong = Vec::new();
        for reader in readers {
            wrong.extend(reader.await);
        }
        wrong
    })
}

/// Checks that [`read_back`] finds all values.
#[track_caller]
pub fn assert_kept(endpoints: Vec<String>, written: Vec<(Bytes, u64)>) {
    let lost = read_back(endpoints, written);
    assert!(lost.is_empty(), "{} acknowledged writes are lost, such as {}", lost.len(), lost[0]);
}

/// Writes one key for each number, one after the other. Returns the keys with the numbers of their values.
pub fn write_kept(endpoints: Vec<String>, tokens: std::ops::Range<u64>) -> Vec<(Bytes, u64)> {
    with_client(endpoints, async move |client| {
        let written = Vec::from_iter(tokens.map(|token| (Bytes::from(format!("kept-{token}")), token)));
        for (key, token) in &written {
            client.put(key.clone(), value_of(*token)).await.expect("the cluster takes writes");
        }
        written
    })
}

/// Writes the key and value that `pair` returns for each number below `count`, with several tasks.
pub fn put_in_parallel<F>(endpoints: Vec<String>, writers: u64, count: u64, pair: F)
where
    F: Fn(u64) -> (Bytes, Bytes) + Copy + Send + 'static,
{
    with_client(endpoints, async move |client| {
        let write = |writer| {
            let client = client.clone();
            glommio::spawn_local(async move {
                for (key, value) in (writer..count).step_by(writers.try_into().expect("few")).map(pair) {
                    client.put(key, value).await.expect("the cluster takes writes");
                }
            })
        };
        for writer in Vec::from_iter((0..writers).map(write)) {
            writer.await;
        }
    });
}

/// State shared by all clients of a load.
struct Shared {
    started: Instant,
    stop: AtomicBool,
    probes: Mutex<Probes>,
    acknowledged: AtomicU64,
    failed: Mutex<Vec<String>>,
    unexpected_errors: Mutex<Vec<String>>,
    config: LoadConfig,
}

impl Shared {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn now(&self) -> Nanos {
        u64::try_from(self.started.elapsed().as_nanos()).expect("a test ends within centuries")
    }
}

async fn run(shared: Arc<Shared>, endpoints: Vec<String>) -> LoadResult {
    let result = Rc::new(RefCell::new(LoadResult::default()));
    let connect = async |sessions| {
        let config = ClientConfig { sessions, ..ClientConfig::new(endpoints.clone()) };
        Client::connect(config).await.expect("an endpoint answers")
    };
    let mut tasks = Vec::new();
    let prober = connect(true).await;
    let map = prober.cluster_map();
    for shard in map.shards.iter().filter(|shard| shard.slots.is_some()) {
        let key = key_in(&map, shard.id, "probe-");
        shared.probes.lock().expect("not poisoned").insert(shard.id, Vec::new());
        tasks.push(glommio::spawn_local(probe(Arc::clone(&shared), prober.clone(), shard.id, key)));
    }
    for number in 0..shared.config.workers {
        let worker = Worker {
            client: connect(number % 2 == 0).await,
            number,
            random: SplitMix64::seed_from_u64(shared.config.seed.wrapping_mul(1_000_003) ^ u64::from(number)),
            known: HashMap::new(),
            next_token: (u64::from(number) + 1) << 32,
            shared: Arc::clone(&shared),
            result: Rc::clone(&result),
        };
        tasks.push(glommio::spawn_local(worker.work()));
    }
    for task in tasks {
        task.await;
    }
    Rc::try_unwrap(result).map(RefCell::into_inner).unwrap_or_else(|_| unreachable!("all workers have ended"))
}

async fn probe(shared: Arc<Shared>, client: Client, shard: u32, key: Bytes) {
    while shared.is_running() {
        let invoked = shared.now();
        match client.put(key.clone(), "probe").await {
            Ok(_) => {
                let at = shared.now();
                let mut probes = shared.probes.lock().expect("not poisoned");
                probes.get_mut(&shard).expect("entered at the start").push((invoked, at));
            }
            Err(error) => shared.failed.lock().expect("not poisoned").push(format!("shard {shard}: {error}")),
        }
        glommio::timer::sleep(Duration::from_millis(10)).await;
    }
}

struct Worker {
    client: Client,
    number: u32,
    random: SplitMix64,
    /// Last value that this worker saw of each key.
    known: HashMap<u64, Option<u64>>,
    next_token: u64,
    shared: Arc<Shared>,
    result: Rc<RefCell<LoadResult>>,
}

impl Worker {
    async fn work(mut self) {
        while self.shared.is_running() {
            if self.random.next_u64().is_multiple_of(5) {
                self.write_once().await;
            } else {
                self.operate().await;
            }
            glommio::timer::sleep(self.shared.config.pause).await;
        }
    }

    fn token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }

    async fn write_once(&mut self) {
        let token = self.token();
        let key = Bytes::from(format!("once-{token:x}"));
        if self.client.put(key.clone(), value_of(token)).await.is_ok() {
            self.shared.acknowledged.fetch_add(1, Ordering::Relaxed);
            self.result.borrow_mut().written.push((key, token));
        }
    }

    async fn operate(&mut self) {
        let number = self.random.next_u64() % self.shared.config.keys;
        let key = format!("register-{number}");
        let token = self.token();
        let action = match self.random.next_u64() % 20 {
            0..7 => Action::Put(token),
            7..14 => Action::Get,
            14 => Action::Delete,
            _ => {
                let expected = self.known.get(&number).copied().flatten();
                let new = (!self.random.next_u64().is_multiple_of(8)).then_some(token);
                Action::Swap { expected, new }
            }
        };
        let invoked = self.shared.now();
        let result = self.perform(&key, action).await;
        let end = match result {
            Ok((answer, version)) => {
                self.shared.acknowledged.fetch_add(1, Ordering::Relaxed);
                self.learn(number, action, answer);
                End::Ok { at: self.shared.now(), answer, version }
            }
            Err(error) => {
                if !is_retriable(&error) {
                    let surprise = format!("{action:?} of {key}: {error}");
                    self.shared.unexpected_errors.lock().expect("not poisoned").push(surprise);
                }
                end_of(&error)
            }
        };
        let record = Record { key, client: self.number, invoked, action, end };
        self.result.borrow_mut().history.extend([record]);
    }

    async fn perform(&mut self, key: &str, action: Action) -> Result<(Answer, Option<u64>), ClientError> {
        let client = &self.client;
        let key = Bytes::copy_from_slice(key.as_bytes());
        Ok(match action {
            Action::Get => {
                let consistency = match self.random.next_u64() % 3 {
                    0 => ReadConsistency::Follower,
                    _ => ReadConsistency::Linearizable,
                };
                let found: Option<Value> = client.get_with(key, consistency).await?;
                let version = found.as_ref().map(|value| value.version);
                (Answer::Found(found.map(|value| token_of(&value.data))), version)
            }
            Action::Put(token) => (Answer::Stored, Some(client.put(key, value_of(token)).await?)),
            Action::Delete => (Answer::Deleted(client.delete(key).await?), None),
            Action::Swap { expected, new } => {
                let expected = expected.map_or(Expected::Absent, |token| Expected::Value(value_of(token)));
                match client.compare_and_swap(key, expected, new.map(value_of)).await? {
                    Swap::Done { version } => (Answer::Swapped(true), Some(version)),
                    Swap::Mismatch { .. } => (Answer::Swapped(false), None),
                }
            }
        })
    }

    fn learn(&mut self, number: u64, action: Action, answer: Answer) {
        let content = match (action, answer) {
            (_, Answer::Found(found)) => found,
            (Action::Put(token), _) => Some(token),
            (Action::Swap { new, .. }, Answer::Swapped(true)) => new,
            // The value is unknown, so the next swap expects no value, which is as good a guess as any.
            _ => None,
        };
        self.known.insert(number, content);
    }
}

/// Converts an error of the library to the end of the operation. The tests check that the library's
/// classification is correct.
fn end_of(error: &ClientError) -> End {
    match error {
        ClientError::Indeterminate { .. } => End::Indeterminate,
        ClientError::UnexpectedAnswer | ClientError::TooLarge { .. } => panic!("{error}"),
        _ => End::Failed,
    }
}

/// True if another attempt may succeed or the outcome is unknown.
fn is_retriable(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::Indeterminate { .. } | ClientError::TimedOut { .. } | ClientError::Overloaded { .. }
    )
}
