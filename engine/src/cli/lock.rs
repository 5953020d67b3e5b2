//! `ringkv lock`.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};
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

/// Limit on the time between SIGTERM and SIGKILL.
const GRACE_MAX: Duration = Duration::from_secs(5);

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
        // The first attempt has no limit of its own, so that a cluster that does not answer is not taken for a holder.
        let taken = match (claim.try_acquire().await?, self.wait.map(Duration::from_secs)) {
            (None, None) => Some(claim.acquire().await?),
            (None, Some(wait)) if !wait.is_zero() => {
                executor::within(wait, claim.acquire()).await.transpose()?
            }
            (taken, _) => taken,
        };
        let Some(lock) = taken else {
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
        let code = status?.and_then(|status| status.code().or(status.signal().map(|signal| 128 + signal)));
        Ok(ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)))
    }
}

/// Runs the command until it ends. If the lock is lost, gives it `grace` to end, and returns `None`.
async fn supervise(command: &[OsString], lock: &lock::Lock, grace: Duration) -> Result<Option<ExitStatus>> {
    let mut ended = signal(SignalKind::child())?;
    let listen = |number| Ok((number, signal(SignalKind::from_raw(number))?));
    let signals =
        [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM, libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2].into_iter();
    let signals = signals.filter(|number| !engine_node::host::signals::is_ignored(*number));
    let mut signals = signals.map(listen).collect::<io::Result<Vec<(libc::c_int, Signal)>>>()?;
    let child =
        spawn(command, lock.token()).with_context(|| format!("cannot run {}", command[0].display()))?;
    loop {
        if let Some(status) = reap(child) {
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
            // The terminal has sent it to the command too.
            Wake::Signal(libc::SIGINT | libc::SIGQUIT) if io::IsTerminal::is_terminal(&io::stdin()) => {}
            Wake::Signal(number) => signal_descendants(number),
            Wake::Lost => break,
        }
    }
    signal_descendants(libc::SIGTERM);
    executor::pause(grace).await;
    signal_descendants(libc::SIGKILL);
    Ok(None)
}

/// Waits for the children that have ended, adopted ones too. Returns the status of `child` if it is among them.
fn reap(child: u32) -> Option<ExitStatus> {
    let mut status = 0;
    loop {
        // SAFETY: waitpid(2) writes only `status`.
        match u32::try_from(unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) }) {
            Ok(0) | Err(_) => return None,
            Ok(pid) if pid == child => return Some(ExitStatus::from_raw(status)),
            Ok(_) => {}
        }
    }
}

/// Sends a signal to the command and to all that it has started. They have no process group of their own, because they may
/// need the terminal.
fn signal_descendants(number: libc::c_int) {
    let with_parent = |entry: io::Result<std::fs::DirEntry>| {
        let stat = std::fs::read(entry.ok()?.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let parent = stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse::<u32>().ok()?;
        Some((stat.split(' ').next()?.parse::<u32>().ok()?, parent))
    };
    let mut others = Vec::from_iter(std::fs::read_dir("/proc").into_iter().flatten().filter_map(with_parent));
    let mut parents = vec![std::process::id()];
    while let Some(next) = parents.pop() {
        for (pid, _) in others.extract_if(.., |(_, parent)| *parent == next) {
            // SAFETY: kill(2) accesses no memory.
            unsafe { libc::kill(pid.cast_signed(), number) };
            parents.push(pid);
        }
    }
}

/// Starts the command, and returns its process id. This process adopts the command's orphans, so that they can be stopped too.
fn spawn(command: &[OsString], token: u64) -> io::Result<u32> {
    let mut process = Command::new(&command[0]);
    process.args(&command[1..]).env("RINGKV_LOCK_TOKEN", token.to_string());
    // SAFETY: prctl(2) with these arguments accesses no memory, and may be called between fork and exec.
    unsafe {
        libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1);
        // Nothing renews the lock once this process is killed.
        process.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(())
        });
    }
    Ok(process.spawn()?.id())
}
