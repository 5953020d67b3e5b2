//! The start of a Redis connection, the time for its login, and its end.

use std::future::poll_fn;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use net::transport::Detached;

use super::{Connection, Node, Phase, Port, READ_BYTES_MIN, RedisServer, wall_us};
use crate::frontends::redis::pubsub::Change;

/// A connection is closed after this time without any sign of life from the client's host.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Time limit for the TLS handshake and the login, if one is required.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for a closing connection to deliver its queued replies.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a connection until its end.
pub(crate) async fn serve(server: Rc<RedisServer>, port: Port, fd: OwnedFd) -> io::Result<()> {
    let tls = server.gateway.config().security.credentials.tls.as_ref();
    let stream = Detached::accepted(fd, tls).attach(SILENCE_MAX)?;
    stream.tune_for_client()?;
    let row = server.registry().enter(
        stream.peer_address(),
        stream.local_address(),
        stream.as_raw_fd(),
        wall_us() / 1000,
    );
    let mut connection = Connection::new(server.clone(), port, stream, row.clone());
    let memory = connection.memory.clone();
    let ended = memory.run(pin!(connection.serve())).await;
    connection.stop_waiting();
    if ended.is_none() {
        connection.stream.reset();
    }
    server.registry().leave(row.id);
    ended.unwrap_or(Ok(()))
}

impl Connection {
    async fn serve(&mut self) -> io::Result<()> {
        let mut awaited = None;
        if !self.session.is_authenticated() {
            awaited = Some(self.server.gateway.node_state().anonymous.enter(&self.stream));
            self.memory.set_anonymous(true);
            let login = poll_fn(|cx| match self.poll(cx) {
                Poll::Pending if !self.session.is_authenticated() => Poll::Pending,
                _ => Poll::Ready(Ok(())),
            });
            if glommio::timer::timeout(LOGIN_TIMEOUT, login).await.is_err() {
                self.phase = Phase::Broken;
            }
            awaited.take_if(|_| self.session.is_authenticated());
            self.memory.set_anonymous(awaited.is_some());
        }
        poll_fn(|cx| self.poll(cx)).await;
        self.stop_waiting();
        let ended = glommio::timer::timeout(CLOSE_TIMEOUT, async { Ok(self.end().await) }).await;
        drop(awaited);
        ended.unwrap_or(Ok(()))
    }

    /// Ends the blocking command, `MONITOR` and the subscriptions.
    fn stop_waiting(&mut self) {
        (self.blocking, self.monitor) = (None, None);
        if self.subscribed.is_some() {
            self.begin_change(Change::Reset);
        }
    }

    /// Delivers the remaining replies and closes the connection. After an error message, it waits until the
    /// client closes too: closing with unread input would discard the message.
    async fn end(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.lanes.finish(cx)).await;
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
                glommio::executor().yield_if_needed().await;
            }
        }
        Ok(())
    }
}
