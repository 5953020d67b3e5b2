//! A lock: a key with a time to live, whose value names its holder.
//!
//! Each command changes the key only if it is absent or has the holder's value, so it may be repeated after any error. The
//! fencing token is the version of the write that took the lock. The versions of a key only grow.
//!
//! Invariant: the holder counts the lock as lost before the cluster lets it expire. It measures from before its request, and
//! leaves a tenth of the time for the rates of clocks, and for stopping its work.
//!
//! A failed attempt costs a log entry too. So after a release each waiter pauses, and writes only if the lock stays free. A pause
//! is the duration of a write, times the logarithm of a random number. However many wait, only a few then end their pauses within
//! one write of the first.

use std::time::Duration;

use ::tokio::sync::watch;
use ::tokio::task::JoinHandle;
use ::tokio::time::{Instant, sleep, sleep_until, timeout_at};
use bytes::Bytes;
use futures_lite::future;

use super::Client;
use crate::client::ClientError;
use crate::credentials::random_bytes;
use crate::keys::Database;
use crate::keys::changes::{Event, Filter};
use crate::keys::watch::Start;
use crate::protocol::{Access, ReadConsistency, Refusal, WriteConsistency};
use crate::resp::Value;
use crate::transport::keys::{Watcher, execute};

/// The shortest and the longest time to live. A lock must outlast an election.
const TTL_MIN: Duration = Duration::from_secs(2);
const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Pause after a failed renewal, or a failed attempt to take the lock.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A waiter draws from so many times more numbers after each lost race, up to the limit. Each release that it lets pass takes
/// such a part of them away, so that newcomers cannot starve it.
const NUMBERS_FACTOR: u16 = 8;
const NUMBERS_MAX: u16 = 512;
/// A write that takes longer has probably met an election.
const WRITE_MAX: Duration = Duration::from_millis(50);

/// True for the errors that a client outwaits. A claim recognizes its own value, so an unknown outcome is among them.
#[must_use]
pub fn is_passing(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::TimedOut { .. }
            | ClientError::Indeterminate { .. }
            | ClientError::Overloaded { .. }
            | ClientError::Refused(Refusal::DiskFull { .. } | Refusal::SessionExpired)
    )
}

/// One client's wish for a lock.
#[derive(Clone, Debug)]
pub struct Claim {
    client: Client,
    database: Database,
    key: Bytes,
    holder: Bytes,
    ttl: Duration,
}

impl Claim {
    /// Creates a claim.
    ///
    /// # Errors
    /// A refusal if the time to live is too short or too long.
    pub fn new(client: Client, database: Database, key: Bytes, ttl: Duration) -> Result<Claim, ClientError> {
        if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
            let why = "the time to live of a lock must be from 2 seconds to 24 hours".to_owned();
            return Err(ClientError::Refused(Refusal::Invalid { why }));
        }
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let unique = u128::from_le_bytes(random_bytes());
        let holder = format!("{}:{}:{unique:032x}", host.trim(), std::process::id()).into();
        Ok(Claim { client, database, key, holder, ttl })
    }

    /// Takes the lock, unless another client holds it.
    ///
    /// # Errors
    /// [`ClientError`]; the lock may then stay taken for its time to live.
    pub async fn try_acquire(&self) -> Result<Option<Lock>, ClientError> {
        loop {
            let sent = Instant::now();
            let version = vec!["RINGKV.VERSION".into(), self.key.clone()];
            let commands = vec![self.set(["NX".into()]), self.renewal(), version];
            match &self.run(commands).await?[..] {
                [_, Value::Null, _] => return Ok(None),
                // Too little of its time is left.
                [_, _, Value::Integer(_)] if sent.elapsed() > self.ttl / 2 => {}
                [_, _, Value::Integer(version)] => {
                    let (sender, until) = watch::channel(self.held_until(sent));
                    let renewals = ::tokio::spawn(self.clone().renew(sent, sender));
                    return Ok(Some(Lock {
                        token: version.unsigned_abs(),
                        until,
                        renewals,
                        claim: Some(self.clone()),
                    }));
                }
                _ => return Err(ClientError::UnexpectedAnswer),
            }
        }
    }

    /// Waits for the lock, also while the cluster is away.
    ///
    /// # Errors
    /// As for [`Claim::try_acquire`], except those that [pass](is_passing).
    pub async fn acquire(&self) -> Result<Lock, ClientError> {
        loop {
            match self.wait().await {
                Err(error) if is_passing(&error) => sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
    }

    /// Waits for the lock until the first error.
    ///
    /// # Errors
    /// As for [`Claim::try_acquire`].
    pub async fn wait(&self) -> Result<Lock, ClientError> {
        // The read also gives the waiters a lead over a holder that comes back at once.
        let (version, read) =
            (vec!["RINGKV.VERSION".into(), self.key.clone()], Access::Read(ReadConsistency::Linearizable));
        let is_free = execute(&self.client, self.database, &self.key, vec![version], read).await?
            == [Value::Integer(0)];
        if is_free && let Some(lock) = self.try_acquire().await? {
            return Ok(lock);
        }
        let filter = Filter { key: self.key.clone(), ..Filter::default() };
        let mut watcher = Watcher::start(self.client.clone(), self.database, filter, &Start::Now).await?;
        let mut numbers = 1;
        loop {
            let sent = Instant::now();
            if let Some(lock) = self.try_acquire().await? {
                return Ok(lock);
            }
            wait_until_free(&mut watcher, sent.elapsed().min(WRITE_MAX), &mut numbers).await?;
            numbers = NUMBERS_MAX.min(numbers * NUMBERS_FACTOR);
        }
    }

    fn set<const COUNT: usize>(&self, condition: [Bytes; COUNT]) -> Vec<Bytes> {
        let ttl_ms = self.ttl.as_millis().to_string().into();
        ["SET".into(), self.key.clone(), self.holder.clone(), "PX".into(), ttl_ms]
            .into_iter()
            .chain(condition)
            .collect()
    }

    fn renewal(&self) -> Vec<Bytes> {
        self.set(["IFEQ".into(), self.holder.clone()])
    }

    fn held_until(&self, sent: Instant) -> Instant {
        sent + self.ttl - self.ttl / 10
    }

    async fn run(&self, commands: Vec<Vec<Bytes>>) -> Result<Vec<Value>, ClientError> {
        execute(&self.client, self.database, &self.key, commands, Access::Write(WriteConsistency::Strong))
            .await
    }

    /// Renews the lock until it is lost.
    async fn renew(self, mut renewed: Instant, until: watch::Sender<Instant>) {
        loop {
            sleep_until(renewed + self.ttl / 4).await;
            let sent = Instant::now();
            match timeout_at(self.held_until(renewed), self.run(vec![self.renewal()])).await {
                Ok(Ok(replies)) if replies == [Value::OK] && Instant::now() < self.held_until(renewed) => {
                    renewed = sent;
                    until.send_replace(self.held_until(sent));
                }
                Ok(Err(_)) if Instant::now() + RETRY_PAUSE < self.held_until(renewed) => {
                    sleep(RETRY_PAUSE).await
                }
                _ => return,
            }
        }
    }

    async fn release(self) -> Result<bool, ClientError> {
        let command = vec!["DELIFEQ".into(), self.key.clone(), self.holder.clone()];
        Ok(self.run(vec![command]).await? == [Value::Integer(1)])
    }
}

/// Waits until a lock that is taken has stayed free for a random pause.
async fn wait_until_free(
    watcher: &mut Watcher<Client>,
    write: Duration,
    numbers: &mut u16,
) -> Result<(), ClientError> {
    let mut pause = Duration::MAX;
    // A timer of no length would take up to a millisecond, which is the lead that a waiter has over a newcomer.
    let end_of = async |pause: Duration| {
        if !pause.is_zero() {
            sleep(pause).await;
        }
        None
    };
    while let Some(event) = future::or(async { Some(watcher.next().await) }, end_of(pause)).await {
        match event? {
            Event::Put(_) if pause == Duration::MAX => {}
            Event::Put(_) => {
                (pause, *numbers) = (Duration::MAX, (*numbers - numbers.div_ceil(NUMBERS_FACTOR)).max(1))
            }
            Event::Synced => {}
            _ => pause = write.mul_f64(f64::from(u16::from_le_bytes(random_bytes()) % *numbers).ln_1p()),
        }
    }
    Ok(())
}

/// A lock that was taken. A task renews it. Dropping it releases it in the background.
#[derive(Debug)]
pub struct Lock {
    token: u64,
    /// The time until which it is certainly held. The channel closes when it is lost.
    until: watch::Receiver<Instant>,
    renewals: JoinHandle<()>,
    claim: Option<Claim>,
}

impl Lock {
    /// Returns the fencing token.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// True unless the lock may be lost.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.until.has_changed().is_ok() && Instant::now() < *self.until.borrow()
    }

    /// Waits until the lock may be lost.
    pub async fn lost(&self) {
        let mut until = self.until.clone();
        while until.changed().await.is_ok() {}
    }

    /// Releases the lock. Returns false if it was lost before.
    ///
    /// # Errors
    /// [`ClientError`]; the lock then expires.
    pub async fn release(mut self) -> Result<bool, ClientError> {
        self.renewals.abort();
        self.claim.take().expect("only a release takes the claim").release().await
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.renewals.abort();
        if let (Some(claim), Ok(runtime)) = (self.claim.take(), ::tokio::runtime::Handle::try_current()) {
            runtime.spawn(claim.release());
        }
    }
}
