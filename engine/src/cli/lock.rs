//! `ringkv lock`.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use futures_lite::FutureExt;
use net::tokio::lock::{self, Claim};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Data, UNKNOWN, Usage, bytes, executor, seconds, text};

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
    /// Give up with exit code 1 after so many seconds; 0 to try only once. Default: wait without a limit.
    #[arg(long, value_parser = seconds(0..=u64::from(u32::MAX)))]
    wait: Option<u64>,
    #[command(flatten)]
    data: Data,
}

/// What ends the wait for the command.
enum Wake {
    Child,
    Signal(libc::c_int),
    Lost,
}

impl Lock {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let (name, ttl, database) = (bytes(self.name), Duration::from_secs(self.ttl), self.data.database()?);
        let shown = text::printable(&name);
        if name.is_empty() {
            Err(Usage("the name of the lock is empty".to_owned()))?;
        }
        let claim = Claim::new(self.data.connect().await?, database.keys(), name, ttl)?;
        let taken = match self.wait {
            None => Some(claim.acquire().await?),
            Some(0) => claim.try_acquire().await?,
            Some(wait) => executor::within(Duration::from_secs(wait), claim.acquire()).await.transpose()?,
        };
        let Some(lock) = taken else {
            eprintln!(
                "ringkv: another client holds the lock {shown}; `ringkv get` shows its host and process"
            );
            return Ok(ExitCode::from(1));
        };
        let status = supervise(&self.command, &lock, ttl / 20).await;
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
        let code = status?.and_then(|status| status.code().or(status.signal().map(|signal| 128 + signal)));
        Ok(ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)))
    }
}

/// Runs the command until it ends. If the lock is lost, gives it `grace` to end, and returns `None`.
async fn supervise(command: &[OsString], lock: &lock::Lock, grace: Duration) -> Result<Option<ExitStatus>> {
    let mut ended = signal(SignalKind::child())?;
    let listen = |number| Ok((number, signal(SignalKind::from_raw(number))?));
    let signals = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP].into_iter();
    let signals = signals.filter(|number| !engine_node::host::signals::is_ignored(*number));
    let mut signals = signals.map(listen).collect::<io::Result<Vec<(libc::c_int, Signal)>>>()?;
    let (mut child, has_group) =
        spawn(command, lock.token()).with_context(|| format!("cannot run {}", command[0].display()))?;
    let pid = libc::pid_t::try_from(child.id())?;
    // SAFETY: kill(2) accesses no memory. The child has not been waited for, so the id is still its own.
    let send = |signal| unsafe { libc::kill(if has_group { -pid } else { pid }, signal) };
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        let wake = std::future::poll_fn(|context| {
            let received = signals
                .iter_mut()
                .find_map(|(number, it)| it.poll_recv(context).is_ready().then_some(*number));
            received
                .map(Wake::Signal)
                .map_or_else(|| ended.poll_recv(context).map(|_| Wake::Child), Into::into)
        });
        let lost = async {
            lock.lost().await;
            Wake::Lost
        };
        match wake.or(lost).await {
            Wake::Child => {}
            // The terminal has sent Ctrl-C to the command too.
            Wake::Signal(libc::SIGINT) if !has_group => {}
            Wake::Signal(number) => drop(send(number)),
            Wake::Lost => break,
        }
    }
    send(libc::SIGTERM);
    executor::pause(grace).await;
    send(libc::SIGKILL);
    child.wait()?;
    Ok(None)
}

/// Starts the command. Returns true if it has a process group of its own, so that its children can be stopped with it. A
/// command that may read the terminal must stay in the foreground group.
fn spawn(command: &[OsString], token: u64) -> io::Result<(Child, bool)> {
    let has_group = !io::IsTerminal::is_terminal(&io::stdin());
    let mut process = Command::new(&command[0]);
    process.args(&command[1..]).env("RINGKV_LOCK_TOKEN", token.to_string());
    if has_group {
        process.process_group(0);
    }
    // Nothing renews the lock once this process is killed.
    // SAFETY: prctl(2) with these arguments accesses no memory, and may be called between fork and exec.
    unsafe {
        process.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(())
        });
    }
    Ok((process.spawn()?, has_group))
}
