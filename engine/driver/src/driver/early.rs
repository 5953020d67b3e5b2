//! The binary port while a starting node waits for other nodes or for its operator: clients are told why it does not serve.
//! They try again, or ask another node.

use std::io;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use flume::RecvTimeoutError;
use net::protocol::ErrorCode;
use net::transport::Connection;

use super::authenticate::read_hello;
use super::clients::report;
use super::pending_connections::PendingConnections;
use super::{Listeners, Progress, executor, listeners};
use crate::config::Config;

/// Time for which clients wait in the kernel's queue: most starts are quick, and then serve them.
const GRACE: Duration = Duration::from_secs(3);
/// Pause between two checks whether the wait has ended.
const LOOK_PAUSE: Duration = Duration::from_millis(20);

/// The thread that refuses clients. It ends when this value is dropped.
pub struct EarlyBinary {
    /// Closing this end stops the thread.
    stop: Option<flume::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl EarlyBinary {
    /// Refuses all clients of the binary port after [`GRACE`]. The port stays open.
    pub fn start(listeners: &Listeners, config: Arc<Config>) -> io::Result<EarlyBinary> {
        let sockets = listeners.binary.iter().map(TcpListener::try_clone).collect::<io::Result<Vec<_>>>()?;
        let (progress, (stop, stopped)) = (listeners.progress.clone(), flume::bounded::<()>(1));
        let work = move || {
            if !matches!(stopped.recv_timeout(GRACE), Err(RecvTimeoutError::Timeout)) {
                return;
            }
            let ended = executor::run_client(move || async move {
                // These tasks end with the executor.
                for socket in sockets {
                    glommio::spawn_local(refuse_clients(socket, config.clone(), progress.clone())).detach();
                }
                while !stopped.is_disconnected() {
                    executor::pause(LOOK_PAUSE).await;
                }
            });
            if let Err(error) = ended {
                tracing::warn!(%error, "cannot tell clients of the binary port that the node is starting");
            }
        };
        let thread = thread::Builder::new().name("early-binary".to_owned()).spawn(work)?;
        Ok(EarlyBinary { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for EarlyBinary {
    /// Waits until the thread accepts no more connections.
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // The thread has no state to lose.
            drop(thread.join());
        }
    }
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
        glommio::spawn_local(async move { pending.hear(answer).await }).detach();
    };
    listeners::accept_each(listener, &config, listeners::CLIENT_HELLO_BYTES_MAX, refuse).await;
}
