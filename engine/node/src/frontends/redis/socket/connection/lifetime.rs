//! The start of a Redis connection, the time for its login, and its end.

use std::any::Any;
use std::future::poll_fn;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use net::transport::{Detached, runtime};

use super::moving::Packed;
use super::{Connection, Node, Phase, READ_BYTES_MIN, RedisServer, Session, wall_us};
use crate::driver::{ConnectionSlot, MeshMessage, Visitor};
use crate::frontends::redis::Port;

/// A connection is closed after this time without any sign of life from the client's host.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Time limit for the TLS handshake and the login, if one is required.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for a closing connection to deliver its queued replies.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a new connection until it ends or moves.
pub(crate) async fn serve(server: Rc<RedisServer>, port: Port, fd: OwnedFd, slot: ConnectionSlot) {
    let tls = server.gateway.config().security.credentials.tls.as_ref();
    let stream = Detached::accepted(fd, tls).attach(SILENCE_MAX);
    let Ok(stream) = stream.and_then(|it| it.tune_for_client().map(|()| it)).inspect_err(log_failure) else {
        return;
    };
    let (peer, local) = (stream.peer_address(), stream.local_address());
    let row = server.registry().enter(peer, local, stream.as_raw_fd(), wall_us() / 1000);
    let session = Session::new(port, row, &*server);
    run(Connection::new(server, stream, session), slot).await;
}

/// Like [`serve`], for a connection that another core has packed.
pub(crate) async fn resume(server: Rc<RedisServer>, packed: Box<dyn Any + Send>, slot: ConnectionSlot) {
    let packed: Box<Packed> = packed.downcast().expect("only Redis connections move");
    if let Ok(connection) = packed.unpack(server).inspect_err(log_failure) {
        run(connection, slot).await;
    }
}

async fn run(mut connection: Connection, slot: ConnectionSlot) {
    let (server, memory) = (connection.server.clone(), connection.memory.clone());
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    connection.session.row.notices.wake_with(Some(waker));
    let ended = memory.run(pin!(connection.serve())).await;
    connection.session.row.notices.wake_with(None);
    match ended {
        Some(Ok(Some(core))) => {
            let visitor = Visitor::Moving(Box::new(connection.pack()));
            return server.gateway.mesh().send(core, MeshMessage::Frontend(visitor, slot));
        }
        Some(ended) => drop(ended.inspect_err(log_failure)),
        None => connection.stream.reset(),
    }
    connection.stop_waiting();
    server.registry().leave(connection.session.row.id);
}

fn log_failure(error: &io::Error) {
    tracing::debug!(%error, "a Redis connection failed");
}

impl Connection {
    /// Returns the core to which the connection must move, unless it has ended.
    async fn serve(&mut self) -> io::Result<Option<u32>> {
        let mut awaited = None;
        if !self.session.is_authenticated() {
            awaited = Some(self.server.gateway.node_state().anonymous.enter(&self.stream));
            self.memory.set_anonymous(true);
            let login = poll_fn(|cx| match self.poll(cx) {
                Poll::Pending if !self.session.is_authenticated() => Poll::Pending,
                _ => Poll::Ready(()),
            });
            if runtime::within(LOGIN_TIMEOUT, login).await.is_none() {
                self.phase = Phase::Broken;
            }
            awaited.take_if(|_| self.session.is_authenticated());
            self.memory.set_anonymous(awaited.is_some());
        }
        let end_or_move = |cx: &mut Context<'_>| match self.poll(cx) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => self.destination().map_or(Poll::Pending, |core| Poll::Ready(Some(core))),
        };
        if let Some(core) = poll_fn(end_or_move).await {
            return Ok(Some(core));
        }
        self.stop_waiting();
        let ended = runtime::within(CLOSE_TIMEOUT, self.end()).await;
        drop(awaited);
        ended.unwrap_or(Ok(())).map(|()| None)
    }

    /// Ends the blocking command, `MONITOR`, tracking and the subscriptions.
    fn stop_waiting(&mut self) {
        (self.blocking, self.monitor) = (None, None);
        self.session.stop_tracking(&*self.server);
        self.end_subscriptions();
    }

    /// Delivers the remaining replies and closes the connection. After an error message, it waits until the
    /// client closes too: closing with unread input would discard the message.
    async fn end(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.lane.finish(cx)).await;
        poll_fn(|cx| {
            self.flush(cx);
            if self.output.is_empty() || self.phase == Phase::Broken {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
        self.stream.shutdown(Shutdown::Write);
        if self.phase == Phase::Closing {
            let mut discarded = vec![0; READ_BYTES_MIN];
            while poll_fn(|cx| self.stream.poll_read(cx, &mut discarded)).await? > 0 {
                runtime::yield_if_needed().await;
            }
        }
        Ok(())
    }
}
