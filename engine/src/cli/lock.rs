//! `ringkv lock`.

mod guard;

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use futures_lite::FutureExt;
use net::ConnectError;
use net::tokio::lock::{self, Claim};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Data, UNKNOWN, Usage, bytes, executor, seconds, text};
pub use guard::Guard;

#[derive(Debug, Args)]
pub struct Lock {
    /// The key of the lock.
    name: OsString,
    /// The command and its arguments. RINGKV_LOCK_TOKEN has the fencing token, which grows with each holder.
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
    /// Seconds after which the lock is free if this process cannot renew it.
    #[arg(long, default_value_t = 10, value_parser = seconds(2..=86_400))]
    ttl: u64,
    /// Give up with exit code 1 after so many seconds; 0 to try only once. Default: wait without a limit, also while the
    /// cluster is unreachable.
    #[arg(long, value_parser = seconds(0..=u64::from(u32::MAX)))]
    wait: Option<u64>,
    #[command(flatten)]
    data: Data,
}

/// Limit on the time between SIGTERM and SIGKILL.
const GRACE_MAX: Duration = Duration::from_secs(5);
/// Limit on the wait for killed processes, if the lock is lost.
const KILL_WAIT: Duration = Duration::from_secs(2);
/// Pause after a failed attempt to take the lock.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// What ends the wait for the command.
enum Wake {
    Child,
    Signal(libc::c_int),
    Lost,
    GraceOver,
}

impl Lock {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let (shown, ttl) = (text::printable(&bytes(self.name.clone())), Duration::from_secs(self.ttl));
        if self.name.is_empty() {
            Err(Usage("the name of the lock is empty".to_owned()))?;
        }
        let Some(lock) = self.take(ttl).await? else {
            eprintln!(
                "ringkv: the lock {shown} is taken, because this key exists; `ringkv get` shows its holder"
            );
            return Ok(ExitCode::from(1));
        };
        let status = supervise(&self.command, &lock, (ttl / 20).min(GRACE_MAX)).await;
        if matches!(status, Ok(None)) {
            eprintln!(
                "ringkv: the lock {shown} was deleted or could not be renewed, so the command was stopped"
            );
            return Ok(ExitCode::from(UNKNOWN));
        }
        match lock.release().await {
            Ok(true) => {}
            Ok(false) => {
                eprintln!("ringkv: the lock {shown} was lost while the command ran");
                return status.map(|_| ExitCode::from(UNKNOWN));
            }
            Err(error) => {
                eprintln!("ringkv: warning: cannot release the lock {shown}, so it will expire: {error}")
            }
        }
        Ok(guard::exit_code(status?.expect("the lock was not lost")))
    }

    /// Waits for the lock. Returns `None` if another client still holds it after `--wait`.
    async fn take(&self, ttl: Duration) -> Result<Option<lock::Lock>> {
        let (database, begun) = (self.data.database()?.keys(), Instant::now());
        let left = || self.wait.map_or(Duration::MAX, Duration::from_secs).saturating_sub(begun.elapsed());
        let (mut claim, mut is_failing) = (None, false);
        loop {
            let attempt = async {
                let claim = match &claim {
                    Some(claim) => claim,
                    None => {
                        let client = self.data.clone().connect().await?;
                        &*claim.insert(Claim::new(client, database, bytes(self.name.clone()), ttl)?)
                    }
                };
                // This has no limit of its own, so that a cluster that does not answer is not taken for a holder.
                let taken = claim.try_acquire().await?;
                is_failing = false;
                if taken.is_some() || left().is_zero() {
                    return anyhow::Ok(taken);
                }
                Ok(executor::within(left(), claim.wait()).await.transpose()?)
            };
            match attempt.await {
                Err(error) if is_passing(&error) && !left().is_zero() => {
                    if !std::mem::replace(&mut is_failing, true) {
                        eprintln!("ringkv: warning: {error}; still waiting for the lock");
                    }
                    executor::pause(RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
    }
}

fn is_passing(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(lock::is_passing)
        || matches!(error.downcast_ref(), Some(ConnectError::Unreachable { .. }))
}

/// Runs the command until all its processes have ended. If the lock is lost, gives them `grace` to end, and returns `None`.
async fn supervise(command: &[OsString], lock: &lock::Lock, grace: Duration) -> Result<Option<ExitStatus>> {
    let mut ended = signal(SignalKind::child())?;
    let listen = |number| Ok((number, signal(SignalKind::from_raw(number))?));
    let signals =
        guard::PASSED_ON.into_iter().filter(|number| !engine_node::host::signals::is_ignored(*number));
    let mut signals = signals.map(listen).collect::<io::Result<Vec<(libc::c_int, Signal)>>>()?;
    let child = Guard::start(command, lock.token()).context("cannot start the guard of the command")?;
    let mut loss = async {
        lock.lost().await;
        Wake::Lost
    }
    .boxed_local();
    let (mut status, mut is_lost) = (None, false);
    let status = loop {
        guard::reap(child, &mut status);
        if let Some(status) = status {
            break status;
        }
        let wake = std::future::poll_fn(|context| {
            let received = signals
                .iter_mut()
                .find_map(|(number, it)| it.poll_recv(context).is_ready().then_some(*number));
            received
                .map(Wake::Signal)
                .map_or_else(|| ended.poll_recv(context).map(|_| Wake::Child), Into::into)
        });
        match wake.or(&mut loss).await {
            Wake::Child => {}
            // The terminal has sent it to the command too.
            Wake::Signal(libc::SIGINT | libc::SIGQUIT) if io::IsTerminal::is_terminal(&io::stdin()) => {
                guard::send(child, guard::END_REST)
            }
            Wake::Signal(number) => guard::send(child, number),
            Wake::Lost => {
                is_lost = true;
                guard::send(child, libc::SIGTERM);
                loss = async {
                    executor::pause(grace).await;
                    Wake::GraceOver
                }
                .boxed_local();
            }
            Wake::GraceOver => break ExitStatus::from_raw(libc::SIGKILL),
        }
    };
    // A guard that was killed has left its processes to this one.
    let begun = Instant::now();
    while status.signal().is_some() && guard::reap(child, &mut Some(status)) {
        if is_lost && begun.elapsed() > KILL_WAIT {
            eprintln!(
                "ringkv: warning: some processes of the command cannot be killed, and run without the lock"
            );
            break;
        }
        guard::signal_descendants(libc::SIGKILL);
        executor::pause(guard::KILL_PAUSE).await;
    }
    Ok((!is_lost).then_some(status))
}
