//! The gateway's part of scripts: it finds their texts, and sends them to a leader that lacks them.
//!
//! A node knows the scripts that its clients have sent, and those that it has read from the stored library. It learns of
//! `SCRIPT FLUSH` and of changed functions by reading two counters there. Such a check is a lease: it is good for
//! [`FUNCTIONS_LEASE`] from its start, and a command that changes functions replies only after that time. So no node runs
//! an old function after the reply. An old script is harmless, because its name is its hash, so its lease is longer, and
//! neither a flush nor a script waits long for it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_lite::future::or;
use net::protocol::{
    Access, Answer, Op, Oversize, Program, ProgramCommand, ReadConsistency, Refusal, WriteConsistency,
};
use net::resp::{self, Value, Version};
use net::transport::client::Target;
use net::transport::runtime;
use net::{Client, ClientError};
use script::Sha;

use super::clock::wall_ms;
use super::executor;
use super::gateway::{Gateway, GatewayError, Mode};
use crate::lock;
use crate::machine::directive::{self, LIBRARY};
use crate::scripting::library::{self, CHANGES, FLUSHED, FUNCTIONS, LIBRARIES, SCRIPTS};
use crate::scripting::request::{self, LACKS_TEXT, NO_FUNCTION, NO_SCRIPT, Naming};
use crate::scripting::texts::{self, Texts};
use crate::width::u64_of;

const FUNCTIONS_LEASE: Duration = Duration::from_millis(50);
/// The wait for the end of all leases is longer by this, because the clocks of nodes run at different rates.
/// It also covers [`RECENT`].
const LEASE_MARGIN: Duration = Duration::from_millis(3);
/// Time for which a core repeats its last lookups without the lock of the node, and their number.
const RECENT: Duration = Duration::from_millis(1);
const RECENT_MAX: usize = 16;
const SCRIPTS_LEASE: Duration = Duration::from_secs(1);
/// Time for which a known script waits for a check. Scripts must run while the library's shard has no leader.
const CHECK_WAIT_MAX: Duration = Duration::from_millis(100);
/// Limit on the attempts to read a function that keeps moving between libraries.
const LOOKUPS_MAX: usize = 4;
/// Number of questions about a forwarded script within one request timeout.
const PROBES: u32 = 10;

/// The scripts and functions that a node knows.
#[derive(Default)]
pub(super) struct Known(Mutex<State>);

/// The lookups that a core has made since some time, within one millisecond of the wall clock. A flush compares that clock with
/// the time at which a text was sent.
#[derive(Default)]
pub(super) struct Recent {
    since: Option<(Instant, u64)>,
    /// What a command has named in which way, and what was found.
    lookups: Vec<(Naming, Bytes, Sha, Bytes)>,
}

impl Recent {
    /// Forgets old lookups. Returns the time from which the others are.
    fn renew(&mut self) -> Instant {
        let now = (Instant::now(), wall_ms());
        if self.since.take_if(|(at, ms)| now.0 - *at >= RECENT || *ms != now.1).is_some() {
            self.lookups.clear();
        }
        self.since.get_or_insert(now).0
    }

    fn find(&self, naming: Naming, name: &[u8]) -> Option<(Sha, Bytes)> {
        let found = self.lookups.iter().find(|it| it.0 == naming && it.1 == name);
        found.map(|(.., sha, text)| (*sha, text.clone()))
    }

    /// Adds a lookup that began when [`Self::renew`] returned `since`.
    fn add(&mut self, since: Instant, naming: Naming, name: &[u8], (sha, text): &(Sha, Bytes)) {
        if self.since.is_some_and(|(at, _)| at == since) && self.lookups.len() < RECENT_MAX {
            // The text gets a count of references for this core alone.
            let text = Bytes::from_owner(text.clone());
            self.lookups.push((naming, Bytes::copy_from_slice(name), *sha, text));
        }
    }
}

#[derive(Default)]
struct State {
    scripts: Texts,
    /// By name in lower case: the library of each function. All are of the same count of changes.
    functions: BTreeMap<Vec<u8>, Sha>,
    libraries: Texts,
    counters: Counters,
    /// The start of the check that found the counters, and the end of the first one that found this count of changes.
    checked_at: Option<Instant>,
    changed_at: Option<Instant>,
    /// The start of the last check in the background.
    renewed_at: Option<Instant>,
    /// The last time at which a check for a script failed or took too long.
    failed_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counters {
    flushed_ms: u64,
    changes: u64,
}

impl State {
    /// Takes over the result of a check, unless a later one was faster.
    fn observe(&mut self, begun: Instant, counters: Counters) {
        if self.checked_at.is_some_and(|checked_at| checked_at > begun) {
            return;
        }
        if counters.flushed_ms != self.counters.flushed_ms {
            self.scripts.remove_sent_until(counters.flushed_ms);
        }
        if counters.changes != self.counters.changes || self.changed_at.is_none() {
            (self.functions, self.libraries) = Default::default();
            self.changed_at = Some(Instant::now());
        }
        (self.counters, self.checked_at) = (counters, Some(begun));
    }
}

fn is_within(at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < time)
}

fn command(args: &[&[u8]]) -> ProgramCommand {
    ProgramCommand { namespace: 0, args: args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect() }
}

fn replies_of(answer: &Answer) -> &[u8] {
    if let Answer::Executed { replies: Some(replies), .. } = answer { replies } else { &[] }
}

fn decoded(answer: Answer) -> Vec<Value> {
    let Answer::Executed { replies: Some(mut replies), .. } = answer else { return Vec::new() };
    std::iter::from_fn(|| resp::decode_value(&mut replies).ok().flatten()).collect()
}

fn unavailable(why: &str) -> GatewayError {
    GatewayError::Refused(Refusal::Unavailable { why: why.to_owned() })
}

impl Gateway {
    /// Returns the number of scripts that this node knows.
    pub fn cached_scripts(&self) -> usize {
        self.known().scripts.len()
    }

    fn known(&self) -> MutexGuard<'_, State> {
        lock(&self.node_state().scripts.0)
    }

    /// Sends a program with scripts. It is sent a second time only if it certainly has had no effect.
    pub(super) async fn call_scripts(
        self,
        mut mode: Mode,
        shard: u32,
        mut op: Op,
    ) -> Result<Answer, GatewayError> {
        let Op::Execute { program, .. } = &mut op else { unreachable!("only programs have scripts") };
        let (first, namespace) =
            (directive::split(program).0.len(), program.commands.last().map_or(0, |it| it.namespace));
        let mut texts = BTreeMap::new();
        for command in &mut program.commands[first..] {
            texts.extend(self.resolve(&mut command.args).await?);
        }
        let commands = &program.commands[first..];
        // A script without keys has no slot to which its client could be redirected.
        if request::is_keyless(program) {
            mode = Mode::Proxy;
        }
        let only = if let ([only], []) = (commands, &program.watched[..]) {
            request::naming(&only.args)
        } else {
            None
        };
        if let Some((naming, _)) = only.filter(|_| texts.is_empty()) {
            let error = Value::error(if naming == Naming::Function { NO_FUNCTION } else { NO_SCRIPT });
            let mut replies = BytesMut::new();
            resp::encode(&error, Version::Resp3, &mut replies);
            return Ok(Answer::Executed { index: 0, replies: Some(replies.freeze()), freshness: None });
        }
        let mut answer = self.call_directly(mode, namespace, shard, op.clone()).await?;
        let sha = texts.keys().next().copied();
        if replies_of(&answer) == LACKS_TEXT {
            let Op::Execute { program, .. } = &mut op else { unreachable!("it was a program before") };
            request::add_texts(program, texts.into_values());
            answer = self.call_directly(mode, namespace, shard, op).await?;
        }
        if replies_of(&answer) == LACKS_TEXT {
            let limit = u64_of(texts::BYTES_MAX / 2);
            return Err(GatewayError::Refused(Refusal::TooLarge { what: Oversize::Request, limit }));
        }
        if let Some(sha) =
            sha.filter(|_| only.is_some() && replies_of(&answer).starts_with(b"-ERR Error compiling"))
        {
            self.known().scripts.remove(sha);
        }
        Ok(answer)
    }

    /// Forwards a program with scripts through a patient client. It outlives the request timeout only while its leader
    /// confirms that a large script is entering the log. These answers also keep the connection from counting as silent.
    pub(super) async fn forward_scripts(
        &self,
        client: &Client,
        target: Target,
        op: Op,
    ) -> Result<Answer, ClientError> {
        let Op::Execute { program, consistency: Access::Write(_) } = &op else {
            return client.call(target, op).await;
        };
        let (slot, timeout) = (program.slot, Duration::from_millis(self.config().limits.request_timeout_ms));
        let give_up = async {
            // By then, the client has ended a request that was certainly not executed.
            let mut end = Instant::now() + timeout + timeout / PROBES;
            while let Some(left) = end.checked_duration_since(Instant::now()) {
                executor::pause(left.min(timeout / PROBES)).await;
                let consistency = Access::Read(ReadConsistency::Linearizable);
                let probe =
                    client.call(Target::Key, Op::Execute { program: request::progress(slot), consistency });
                let answer = executor::within(end.saturating_duration_since(Instant::now()), probe).await;
                if matches!(answer, Some(Ok(answer)) if replies_of(&answer).starts_with(b":1")) {
                    end = end.max(Instant::now() + timeout);
                }
            }
            Err(ClientError::Indeterminate { cause: "no answer in time".to_owned() })
        };
        or(client.call(target, op), give_up).await
    }

    /// Gives a command the form of `scripting::request`, and returns the text of its script.
    async fn resolve(&self, args: &mut [Bytes]) -> Result<Option<(Sha, Bytes)>, GatewayError> {
        let Some((naming, is_read_only)) = request::naming(args) else { return Ok(None) };
        let since = self.recent_scripts().renew();
        let recent = self.recent_scripts().find(naming, &args[1]);
        let is_recent = recent.is_some();
        let found = match naming {
            Naming::Text => {
                let (sha, text) = (recent.map_or_else(|| Sha::of(&args[1]), |(sha, _)| sha), args[1].clone());
                // The leader probably knows what this node has sent before.
                if is_recent || self.known().scripts.insert(sha, &text, wall_ms()) {
                    if !is_recent {
                        self.recent_scripts().add(since, naming, &text, &(sha, Bytes::new()));
                    }
                    args[0] = Bytes::from_static(if is_read_only { b"EVALSHA_RO" } else { b"EVALSHA" });
                    args[1] = sha.to_string().into();
                }
                return Ok(Some((sha, text)));
            }
            _ if is_recent => recent,
            Naming::Hash => match Sha::parse(&args[1]) {
                Some(sha) => self.find_script(sha).await?.map(|text| (sha, text)),
                None => None,
            },
            Naming::Function => self.find_function(&args[1].to_ascii_lowercase()).await?,
        };
        if let Some(found) = found.as_ref().filter(|_| !is_recent) {
            self.recent_scripts().add(since, naming, &args[1], found);
        }
        match &found {
            Some((sha, _)) if naming == Naming::Function => args[1] = request::qualified(*sha, &args[1]),
            Some(_) => {}
            None => args[1] = Bytes::new(),
        }
        Ok(found)
    }

    async fn find_script(&self, sha: Sha) -> Result<Option<Bytes>, GatewayError> {
        if self.known().scripts.get(sha).is_some() {
            self.check_scripts().await;
            if let Some(text) = self.known().scripts.get(sha) {
                return Ok(Some(text));
            }
        }
        let (counters, replies) =
            self.read_library([command(&[b"HGET", SCRIPTS, sha.to_string().as_bytes()])]).await?;
        let [Value::Bulk(text)] = &replies[..] else { return Ok(None) };
        let mut known = self.known();
        if known.counters == counters {
            // Any flush drops it.
            known.scripts.insert(sha, text, 0);
        }
        Ok(Some(text.clone()))
    }

    async fn find_function(&self, name: &[u8]) -> Result<Option<(Sha, Bytes)>, GatewayError> {
        if self.known().functions.contains_key(name) {
            if !self.renew(FUNCTIONS_LEASE) {
                self.read_library([]).await?;
            }
            let mut known = self.known();
            let sha = known.functions.get(name).copied();
            if let Some(found) = sha.and_then(|sha| Some((sha, known.libraries.get(sha)?))) {
                return Ok(Some(found));
            }
        }
        let mut library = Bytes::new();
        for _ in 0..LOOKUPS_MAX {
            let commands = [command(&[b"HGET", FUNCTIONS, name]), command(&[b"HGET", LIBRARIES, &library])];
            let (counters, replies) = self.read_library(commands).await?;
            match &replies[..] {
                [Value::Bulk(owner), Value::Bulk(code)] if *owner == library => {
                    let (sha, mut known) = (Sha::of(code), self.known());
                    if known.counters == counters {
                        known.libraries.insert(sha, code, 0);
                        known.functions.insert(name.to_vec(), sha);
                    }
                    return Ok(Some((sha, code.clone())));
                }
                [Value::Bulk(owner), _] => library = owner.clone(),
                _ => return Ok(None),
            }
        }
        Err(unavailable("the function is being replaced; try again"))
    }

    /// Returns true if the last check is still good for `lease`. In its second half, the next one begins.
    fn renew(&self, lease: Duration) -> bool {
        let mut known = self.known();
        if is_within(known.checked_at, lease / 2) {
            return true;
        }
        let is_good = is_within(known.checked_at, lease);
        if is_good && !is_within(known.renewed_at, lease / 2) {
            known.renewed_at = Some(Instant::now());
            drop(known);
            drop(self.begin_check());
        }
        is_good
    }

    /// Begins a check that goes on if nobody waits for it.
    fn begin_check(&self) -> runtime::JoinHandle<bool> {
        let gateway = self.clone();
        runtime::spawn(async move { gateway.read_library([]).await.is_ok() }).detach()
    }

    /// Learns of a flush, unless that was tried lately or takes long.
    async fn check_scripts(&self) {
        if self.renew(SCRIPTS_LEASE) || is_within(self.known().failed_at, SCRIPTS_LEASE) {
            return;
        }
        if executor::within(CHECK_WAIT_MAX, self.begin_check()).await != Some(Some(true)) {
            self.known().failed_at = Some(Instant::now());
        }
    }

    /// Checks the counters, and returns them with the replies of commands that read the same state of the library.
    async fn read_library(
        &self,
        commands: impl IntoIterator<Item = ProgramCommand>,
    ) -> Result<(Counters, Vec<Value>), GatewayError> {
        let first = [directive::new(LIBRARY, []), command(&[b"GET", FLUSHED]), command(&[b"GET", CHANGES])];
        let program =
            Program { slot: 0, watched: Vec::new(), commands: first.into_iter().chain(commands).collect() };
        let (begun, consistency) = (Instant::now(), Access::Read(ReadConsistency::Linearizable));
        let call =
            self.call_directly(Mode::Proxy, 0, self.shard_of_slot(0), Op::Execute { program, consistency });
        let mut replies = decoded(call.await?);
        if replies.len() < 2 || replies.iter().any(|reply| matches!(reply, Value::Error(_))) {
            return Err(unavailable("the stored scripts cannot be read"));
        }
        let number = |reply: &Value| match reply {
            Value::Bulk(text) => {
                std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
            }
            _ => 0,
        };
        let counters = Counters { flushed_ms: number(&replies[0]), changes: number(&replies[1]) };
        self.known().observe(begun, counters);
        Ok((counters, replies.split_off(2)))
    }

    /// Returns for each hash whether `EVALSHA` would find its script.
    pub async fn scripts_exist(&self, hashes: &[Bytes]) -> Result<Vec<bool>, GatewayError> {
        let shas: Vec<Option<Sha>> = hashes.iter().map(|hash| Sha::parse(hash)).collect();
        let exists = |sha: &Sha| command(&[b"HEXISTS", SCRIPTS, sha.to_string().as_bytes()]);
        let mut stored = self.read_library(shas.iter().flatten().map(exists)).await?.1.into_iter();
        let mut known = self.known();
        let mut is_known =
            |sha: Sha| stored.next() == Some(Value::Integer(1)) || known.scripts.get(sha).is_some();
        Ok(shas.into_iter().map(|sha| sha.is_some_and(&mut is_known)).collect())
    }

    /// Lets the leader of the library execute a `SCRIPT` or `FUNCTION` command with this name in the table.
    pub async fn call_library(
        &self,
        name: &str,
        args: Vec<Bytes>,
        writes: bool,
    ) -> Result<Value, GatewayError> {
        let consistency = match writes {
            true => Access::Write(WriteConsistency::Strong),
            false => Access::Read(ReadConsistency::Linearizable),
        };
        let text = args.last().cloned().unwrap_or_default();
        let op = Op::Execute { program: library::program(args), consistency };
        let reply = decoded(self.call_directly(Mode::Proxy, 0, self.shard_of_slot(0), op).await?).pop();
        let reply = reply.ok_or_else(|| unavailable("the reply of the shard cannot be read"))?;
        match name {
            _ if !writes || matches!(reply, Value::Error(_)) => {}
            "script|load" => drop(self.known().scripts.insert(Sha::of(&text), &text, wall_ms())),
            "script|flush" => {
                // If this fails, the next check may drop a script that is sent in the same millisecond.
                let _ = self.read_library([]).await;
                self.known().scripts.remove_sent_until(u64::MAX);
                executor::pause(RECENT).await;
            }
            _ => {
                // The leases from before the last change are over if this node has known of that for long enough.
                let changed_at = self.read_library([]).await.ok().and_then(|_| self.known().changed_at);
                let waited = changed_at.map_or(Duration::ZERO, |at| at.elapsed());
                if let Some(rest) = (FUNCTIONS_LEASE + LEASE_MARGIN).checked_sub(waited) {
                    executor::pause(rest).await;
                }
            }
        }
        Ok(reply)
    }

    /// Stops the slow scripts of all shards. Returns true if there was one.
    pub async fn kill_scripts(&self) -> Result<bool, GatewayError> {
        let kill = |(shard, slots): (u32, net::map::SlotRange)| {
            let commands = vec![request::caller(None, Version::Resp3, false), command(&[b"SCRIPT", b"KILL"])];
            let program = Program { slot: slots.first, watched: Vec::new(), commands };
            let consistency = Access::Read(ReadConsistency::Linearizable);
            self.call_directly(Mode::Proxy, 0, shard, Op::Execute { program, consistency })
        };
        let mut result = Ok(false);
        for call in self.shards().into_iter().map(kill).collect::<Vec<_>>() {
            match call.await {
                Ok(answer) if replies_of(&answer).starts_with(b"+") => result = Ok(true),
                Err(error) if result == Ok(false) => result = Err(error),
                _ => {}
            }
        }
        result
    }
}
