//! Commands from the command table: alone, pipelined, in transactions and in scripts. Each client has its own keys, and a keyspace
//! in memory must give the same replies.
//!
//! A client reads the shard's time before and after each job, from the time to live of a key. If an expiry may have fallen between
//! these times, or a fault has left the outcome unknown, it begins again with other keys.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine_sim::sim::commands::{Commands, at_time, compare, next_expiry, scripted_reply};
use net::resp::{self, Value, Version};
use redis::memory::Memory;
use redis::resp2;
use redis::table::{self, CommandFlags};

use super::access::{Failure, Outcome, Redis, read_reply, redis_failure};
use super::load::spawn;
use super::random::Random;
use super::shared::Shared;
use crate::harness::{Cluster, Node, encode_command};

/// What the clients count when the model agrees: the five forms of a job, and jobs that follow an expiry.
pub const DRAWN: [&str; 6] =
    ["drawn command", "drawn pipeline", "drawn transaction", "drawn script", "drawn mixture", "drawn expiry"];
/// A mixture is a pipeline of a command, a transaction, and perhaps a script. That begins with this call.
const SCRIPTED_FROM: usize = 3;
/// The time to live of the key that shows the time. It outlasts its jobs.
const CLOCK_MS: u64 = 3_600_000;
/// The model's time at the first job. Small numbers are then times of the past, as they are in the cluster.
const START_MS: u64 = 1 << 40;
/// A time of day in 2100. Keys that expire then stay, whatever the nodes' clocks show.
const DISTANT_MS: u64 = 4_102_444_800_000;
/// Number of jobs on the same keys.
const JOBS: usize = 150;
/// A job waits for an expiry that is this near.
const NEAR_MS: u64 = 30;
/// Parts of the names of commands whose reply or effect depends on the exact time.
const TIMED: [&str; 7] = ["spop", "ttl", "expiretime", "xpending", "xinfo", "claim", "dump"];

/// Starts a client on each Redis port.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>, seed: u64) -> Vec<JoinHandle<()>> {
    let ports: [fn(&Node) -> SocketAddr; 3] = [|it| it.resp, |it| it.resp_cluster, |it| it.resp_one_shard];
    let start = |(number, port): (usize, fn(&Node) -> SocketAddr)| {
        let mut redis = Redis::new(cluster.nodes().iter().map(port).collect(), number);
        let (shared, mut random) = (Arc::clone(shared), Random::new(seed ^ (number as u64 + 1) << 48));
        spawn(&format!("drawn {number}"), move || {
            while shared.is_running() {
                let seed = random.below(u64::MAX);
                Keys::new(&mut redis, seed, number).run(&shared, &mut random);
            }
        })
    };
    ports.into_iter().enumerate().map(start).collect()
}

/// The keys of one hash tag.
struct Keys<'a> {
    redis: &'a mut Redis,
    tag: String,
    commands: Commands,
    model: Memory,
    is_cluster_port: bool,
    is_redis_port: bool,
    /// The longest job. The cluster's expiries are at most this much later than the model's.
    slack_ms: u64,
    /// The commands so far, with their times, for a finding.
    sent: String,
}

impl Keys<'_> {
    fn new(redis: &mut Redis, seed: u64, port: usize) -> Keys<'_> {
        let (tag, model) = (format!("{{drawn-{seed}}}"), Memory::default());
        let mut commands = Commands::new(seed, &tag);
        commands.wall_ms = DISTANT_MS;
        Keys {
            redis,
            tag,
            commands,
            model,
            is_cluster_port: port == 1,
            is_redis_port: port == 2,
            slack_ms: 0,
            sent: String::new(),
        }
    }

    fn run(mut self, shared: &Shared, random: &mut Random) {
        for _ in (0..JOBS).take_while(|_| shared.is_running()) {
            let from = shared.journal.now();
            let outcome = self.job(shared, random);
            shared.pause(Duration::from_millis(30));
            match outcome {
                Ok(true) => {}
                Ok(false) => break,
                Err(Failure::Refused(error)) if is_limit(&error) => break,
                Err(failure) => return shared.failed("drawn", from, &failure),
            }
        }
        let keys =
            self.model.entries().filter(|(namespace, ..)| *namespace == 0).map(|(_, key, _)| key.clone());
        let delete = Vec::from_iter(["DEL".into(), self.clock().into()].into_iter().chain(keys));
        let from = shared.journal.now();
        if let Err(failure) = self.send(&[delete]) {
            shared.failed("drawn", from, &failure);
        }
    }

    /// Sends a job, and checks its replies. Returns false if the model cannot tell what happened.
    fn job(&mut self, shared: &Shared, random: &mut Random) -> Outcome<bool> {
        let kind = *random.pick(&DRAWN[..5]);
        let count = if kind == "drawn command" { 1 } else { 2 + random.below(4) };
        let mut calls = Vec::from_iter((0..count).map(|_| self.draw(kind)));
        // No drawn command makes a string so long that it gets pages.
        if random.below(30) == 0 {
            let (key, bit) = (format!("{}d", self.tag), (270_000 + random.below(9_000)).to_string());
            calls[0] = vec!["SETBIT".into(), key.into(), bit.into(), "1".into()];
        }
        let begun_ms = self.time()?;
        let passed_ms = begun_ms.saturating_sub(self.slack_ms).max(self.model.now_ms);
        if self.expires_by(passed_ms) {
            shared.succeeded("drawn expiry");
        }
        self.model = at_time(&self.model, passed_ms);
        if self.expires_by(begun_ms + NEAR_MS) {
            return Ok(true);
        }
        let mut replies = match kind {
            "drawn transaction" => self.transaction(calls.clone())?,
            "drawn script" => items(self.send(&[self.commands.script(calls.clone())])?.pop())?,
            "drawn mixture" => self.mixture(&calls)?,
            _ => self.send(&calls)?,
        }
        .into_iter();
        let ended_ms = self.time()?;
        (self.slack_ms, self.model.now_ms) = (self.slack_ms.max(ended_ms - begun_ms), begun_ms);
        for (position, call) in calls.into_iter().enumerate() {
            if self.expires_by(ended_ms) {
                return Ok(false);
            }
            let words = call.iter().map(|arg| arg.strip_prefix(self.tag.as_bytes()).unwrap_or(arg));
            let words = Vec::from_iter(words.map(|arg| arg[..arg.len().min(16)].escape_ascii().to_string()));
            self.sent +=
                &format!("\n{} to {} ms: {}", begun_ms - START_MS, ended_ms - START_MS, words.join(" "));
            // Outside a script, MOVE and COPY reach other databases.
            self.model.is_one_shard = self.is_redis_port
                && (kind == "drawn script" || !["MOVE", "COPY"].iter().any(|it| call[0] == it));
            let expected = self.model.run(0, &call);
            let expected = match kind {
                "drawn script" => scripted_reply(&call, expected),
                "drawn mixture" if position >= SCRIPTED_FROM => scripted_reply(&call, expected),
                _ => resp2::reshape(&call, expected),
            };
            let reply = replies.next().ok_or_else(|| Failure::Absurd(format!("a {kind} lacks a reply")))?;
            if let Some(difference) = compare(&call, reply.clone(), as_received(&expected)) {
                return match reply {
                    Value::Error(error) if !is_of_command(&error) => Err(redis_failure(error)),
                    _ => {
                        Err(Failure::Absurd(format!("in a {kind}, {difference}; the commands:{}", self.sent)))
                    }
                };
            }
        }
        shared.succeeded(kind);
        Ok(true)
    }

    /// Returns a command that neither waits, nor needs an exact time.
    fn draw(&mut self, kind: &str) -> Vec<Bytes> {
        loop {
            let call = self.commands.draw();
            let spec = table::resolve(&call).expect("a command of the table");
            let has = |words: &[&str]| call.iter().any(|arg| words.iter().any(|word| arg == word));
            let is_timed = TIMED.iter().any(|part| spec.name.contains(part))
                || (spec.name.contains("expire") && has(&["GT", "LT"]))
                || (spec.name == "xadd" && has(&["*"]));
            let is_queued = matches!(kind, "drawn transaction" | "drawn mixture");
            let needs_databases =
                (self.is_cluster_port || (self.is_redis_port && is_queued)) && has(&["MOVE", "DB"]);
            if !is_timed && !needs_databases && !spec.flags.contains(CommandFlags::BLOCKING) {
                return call;
            }
        }
    }

    fn expires_by(&self, time_ms: u64) -> bool {
        next_expiry(&self.model).is_some_and(|expiry_ms| expiry_ms <= time_ms)
    }

    fn clock(&self) -> String {
        format!("{}clock", self.tag)
    }

    /// Returns the time of a new log entry, as the model counts it.
    fn time(&mut self) -> Outcome<u64> {
        let line = |line: &str| Vec::from_iter(line.split(' ').map(|word| Bytes::from(word.to_owned())));
        let clock = self.clock();
        let lines =
            [format!("INCR {clock}"), format!("PEXPIRE {clock} {CLOCK_MS} NX"), format!("PTTL {clock}")];
        match self.transaction(lines.iter().map(|it| line(it)).collect())?.pop() {
            Some(Value::Integer(left_ms)) if left_ms > 0 => Ok(START_MS + CLOCK_MS - left_ms.unsigned_abs()),
            other => Err(Failure::Absurd(format!("PTTL {clock} is answered with {other:?}"))),
        }
    }

    fn transaction(&mut self, calls: Vec<Vec<Bytes>>) -> Outcome<Vec<Value>> {
        // A transaction does not follow redirections, because MULTI gets none.
        if self.is_cluster_port {
            self.redis.command(&self.tag, &[b"EXISTS", self.tag.as_bytes()])?;
        }
        let mut replies =
            self.send(&[vec![vec!["MULTI".into()]], calls, vec![vec!["EXEC".into()]]].concat())?;
        let last = replies.pop();
        match replies.into_iter().find(|reply| matches!(reply, Value::Error(_))) {
            Some(error) => items(Some(error)),
            None => items(last),
        }
    }

    fn mixture(&mut self, calls: &[Vec<Bytes>]) -> Outcome<Vec<Value>> {
        let (plain, scripted) = calls.split_at(SCRIPTED_FROM.min(calls.len()));
        let mut request =
            [&plain[..1], &[vec!["MULTI".into()]], &plain[1..], &[vec!["EXEC".into()]]].concat();
        request.extend((!scripted.is_empty()).then(|| self.commands.script(scripted.to_vec())));
        let mut replies = self.send(&request)?;
        let of_script = if scripted.is_empty() { Vec::new() } else { items(replies.pop())? };
        let last = replies.pop();
        let refusal = replies.drain(1..).find(|reply| matches!(reply, Value::Error(_)));
        Ok([replies, items(refusal.or(last))?, of_script].concat())
    }

    fn send(&mut self, calls: &[Vec<Bytes>]) -> Outcome<Vec<Value>> {
        let request =
            calls.iter().flat_map(|call| encode_command(&Vec::from_iter(call.iter().map(|arg| &arg[..]))));
        self.redis.pipeline(&self.tag, &Vec::from_iter(request), calls.len())
    }
}

/// True for the error of a limit that the model lacks: on the memory of `LCS`, or on the replies that are kept for a retry.
fn is_limit(error: &str) -> bool {
    error.contains("proto-max-bulk-len") || error.contains("too long to keep for a retry")
}

/// True for an error that the model must have too.
fn is_of_command(error: &str) -> bool {
    error.starts_with("ERR") && !error.starts_with("ERR timed out") && !is_limit(error)
}

/// Returns the replies within that of a transaction or a script.
fn items(reply: Option<Value>) -> Outcome<Vec<Value>> {
    match reply {
        Some(Value::Array(replies)) => Ok(replies),
        Some(Value::Error(error)) => Err(redis_failure(error)),
        other => Err(Failure::Absurd(format!("a transaction or a script is answered with {other:?}"))),
    }
}

/// Returns a reply without the types that RESP2 lacks.
fn as_received(reply: &Value) -> Value {
    let mut encoded = BytesMut::new();
    resp::encode(reply, Version::Resp2, &mut encoded);
    read_reply(&mut &encoded[..]).expect("a reply")
}
