//! The ports while a node starts: a thread for each tells clients why the node does not serve. They try again, or ask another
//! node. This module has that thread, and its work for the binary port. The front ends have the work for their ports.

use std::io;
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use net::protocol::ErrorCode;
use net::transport::{Connection, runtime};

use super::authenticate::read_hello;
use super::clients::report;
use super::pending_connections::PendingConnections;
use super::{Listeners, Progress, executor, listeners};
use crate::config::Config;

/// Time for which clients wait in the kernel's queue: most starts are quick, and then serve them.
const GRACE: Duration = Duration::from_secs(3);
/// Pause between two checks whether the wait has ended.
const LOOK_PAUSE: Duration = Duration::from_millis(20);

/// A thread that answers on a port, which stays open after it. The thread ends when this value is dropped.
pub struct EarlyPort {
    /// Closing this end stops the thread.
    stop: Option<UnixStream>,
    thread: Option<JoinHandle<()>>,
}

/// Tells the thread of an [`EarlyPort`] when to end.
pub struct Stop(UnixStream);

impl EarlyPort {
    /// Runs `work` on a new thread. It must return as soon as [`Stop::wait`] returns false.
    pub fn spawn(work: impl FnOnce(Stop) + Send + 'static) -> io::Result<EarlyPort> {
        let (stop, stopped) = UnixStream::pair()?;
        let thread = thread::Builder::new().name("early-port".to_owned()).spawn(|| work(Stop(stopped)))?;
        Ok(EarlyPort { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for EarlyPort {
    /// Waits until the thread accepts no more connections.
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // The thread has no state to lose.
            drop(thread.join());
        }
    }
}

impl Stop {
    /// Waits for a connection, or only for `limit` to pass. Returns false if the thread must stop.
    pub fn wait(&self, listener: Option<&TcpListener>, limit: Option<Duration>) -> bool {
        let watch = |fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        // The kernel ignores negative descriptors.
        let mut polls = [watch(listener.map_or(-1, AsRawFd::as_raw_fd)), watch(self.0.as_raw_fd())];
        let limit_ms = limit.map_or(-1, |limit| limit.as_millis().try_into().unwrap_or(libc::c_int::MAX));
        loop {
            // SAFETY: the kernel reads and writes the two structures, which live through the call.
            let ready = unsafe { libc::poll(polls.as_mut_ptr(), 2, limit_ms) };
            match ready {
                0 => return true,
                1.. => return polls[1].revents == 0,
                _ if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
                _ => return false,
            }
        }
    }
}

/// Refuses all clients of the binary port after `GRACE`.
pub fn refuse_binary(listeners: &Listeners, config: Arc<Config>) -> io::Result<EarlyPort> {
    let sockets = listeners.binary.iter().map(TcpListener::try_clone).collect::<io::Result<Vec<_>>>()?;
    let progress = listeners.progress.clone();
    EarlyPort::spawn(move |stop| {
        if !stop.wait(None, Some(GRACE)) {
            return;
        }
        let ended = executor::run_client(move || async move {
            // These tasks end with the executor.
            for socket in sockets {
                runtime::spawn(refuse_clients(socket, config.clone(), progress.clone())).detach();
            }
            while stop.wait(None, Some(Duration::ZERO)) {
                executor::pause(LOOK_PAUSE).await;
            }
        });
        if let Err(error) = ended {
            tracing::warn!(%error, "cannot tell clients of the binary port that the node is starting");
        }
    })
}

async fn refuse_clients(listener: TcpListener, config: Arc<Config>, progress: Progress) {
    let pending = Rc::new(PendingConnections::new(listeners::PENDING_MAX));
    let refuse = |mut connection: Connection| {
        let (config, progress, pending) = (config.clone(), progress.clone(), pending.clone());
        let answer = async move {
            let refusal = match read_hello(&mut connection, &config.security.credentials).await {
                Ok(None) => return,
                Ok(Some(_)) => {
                    report(ErrorCode::ShuttingDown, format!("the node is starting: {}", progress.get()))
                }
                Err(refusal) => refusal,
            };
            listeners::refuse(connection, &refusal).await;
        };
        runtime::spawn(async move { pending.hear(answer).await }).detach();
    };
    listeners::accept_each(listener, &config, listeners::CLIENT_HELLO_BYTES_MAX, refuse).await;
}
