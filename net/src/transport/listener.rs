//! Listening sockets. The standard library binds them, because glommio's own bind sets `SO_REUSEPORT`. With
//! that option, a second server on the same port steals connections instead of failing to start.

use super::readiness::Watched;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use tokio::sync::Mutex;

/// A bound, listening socket of this executor.
#[derive(Debug)]
pub struct Listener {
    listener: Watched<std::net::TcpListener>,
    /// Lets one task at a time wait for the socket.
    waiting: Mutex<()>,
    address: SocketAddr,
}

impl Listener {
    /// Binds and listens. Call this on the executor that will accept.
    ///
    /// # Errors
    /// Those of bind(2); a port in use is [`io::ErrorKind::AddrInUse`].
    pub fn bind(address: SocketAddr) -> io::Result<Listener> {
        Listener::from_std(std::net::TcpListener::bind(address)?)
    }

    /// Takes over a socket that was bound earlier. Call this on the executor that will accept.
    ///
    /// # Errors
    /// Those of getsockname(2) and of epoll(7): the socket is not bound, or a limit is reached.
    pub fn from_std(listener: std::net::TcpListener) -> io::Result<Listener> {
        let address = listener.local_addr()?;
        listener.set_nonblocking(true)?;
        Ok(Listener { listener: Watched::socket(listener)?, waiting: Mutex::new(()), address })
    }

    /// Returns the bound address, with the port that the system chose if port 0 was requested.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the next connection, which belongs to no executor yet: pass it to
    /// [`Connection::from_fd`](super::Connection::from_fd) on the core that should own it.
    ///
    /// # Errors
    /// Those of accept(2). `EMFILE` and the like are temporary: pause, then accept again.
    pub async fn accept(&self) -> io::Result<OwnedFd> {
        let _turn = self.waiting.lock().await;
        let (stream, _) = poll_fn(|cx| self.listener.poll_read(cx, std::net::TcpListener::accept)).await?;
        Ok(stream.into())
    }
}
