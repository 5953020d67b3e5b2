//! Connections that a third node relays.
//!
//! The dialling node and the relay authenticate each other as usual. Then both leave their TLS session, and the relay only
//! copies bytes. So the two ends perform their own handshakes, and the relay needs to know no protocol.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_lite::future::{or, poll_fn};

use super::{Connection, ConnectionConfig, Shared};
use crate::transport::attempts::first_connected;
use crate::transport::link::LinkError;
use crate::transport::names::resolve;
use crate::transport::runtime::{sleep, yield_if_needed};

/// Limit on the bytes that a relay holds for one direction of a connection.
const PIECE_BYTES_MAX: usize = 64 << 10;
/// Time for which a direction continues after the other one has ended.
const LINGER: Duration = Duration::from_secs(1);

thread_local! {
    /// The buffer that all relayed connections of an executor share.
    static PIECE: RefCell<Vec<u8>> = RefCell::new(vec![0; PIECE_BYTES_MAX]);
}

impl Connection {
    /// Connects to any address of `host:port`.
    #[doc(hidden)] // Internal.
    pub async fn connect_by_name(
        address: &str,
        timeout: Duration,
        config: ConnectionConfig,
    ) -> Result<Connection, LinkError> {
        let addresses = resolve(address, timeout).await.map_err(LinkError::Unresolved)?;
        Ok(first_connected(addresses, |address| Connection::connect(address, timeout, config), sleep).await?)
    }

    /// Turns a connection to a relay, whose answer was read, into a new one to the server at `IP:PORT`.
    #[doc(hidden)] // Internal.
    #[must_use]
    pub fn relayed_to(self, server: String) -> Connection {
        self.reader.shared.stream.borrow_mut().leave_tls();
        Connection { relayed_to: Some(server), ..self }
    }

    /// Copies bytes between the dialling node, which was sent its answer, and the server, until one of them closes.
    #[doc(hidden)] // Internal.
    pub async fn relay(self, server: Connection) -> io::Result<()> {
        let (near, far) = (&self.reader.shared, &server.reader.shared);
        near.stream.borrow_mut().leave_tls();
        or(copy(near, far), copy(far, near)).await
    }
}

async fn copy(from: &Shared, to: &Shared) -> io::Result<()> {
    while let Some(rest) = poll_fn(|cx| PIECE.with_borrow_mut(|piece| poll_copy(from, to, piece, cx))).await?
    {
        if !rest.is_empty() {
            to.send_all(&mut [IoSlice::new(&rest)]).await?;
        }
        yield_if_needed().await;
    }
    to.shutdown(Shutdown::Write);
    sleep(LINGER).await;
    Ok(())
}

/// Receives once, and sends what the kernel takes. Returns the rest; `None` at the end of the stream.
fn poll_copy(
    from: &Shared,
    to: &Shared,
    piece: &mut [u8],
    cx: &mut Context<'_>,
) -> Poll<io::Result<Option<Vec<u8>>>> {
    let count = ready!(from.stream.borrow_mut().poll_read(cx, piece))?;
    if count == 0 {
        return Poll::Ready(Ok(None));
    }
    let sent = match to.stream.borrow_mut().poll_write(cx, &piece[..count]) {
        Poll::Ready(sent) => sent?,
        Poll::Pending => 0,
    };
    Poll::Ready(Ok(Some(piece[sent..count].to_vec())))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::thread;

    use super::*;

    #[test]
    fn relay_keeps_every_byte_for_a_slow_receiver() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let pair =
            || (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap().0);
        let ((mut client, near), (mut server, far)) = (pair(), pair());
        // More than the sockets hold.
        let sent: Vec<u8> = (0..1 << 18).flat_map(|number: u32| number.to_le_bytes().repeat(16)).collect();
        thread::scope(|scope| {
            scope.spawn(|| client.write_all(&sent).and_then(|()| client.shutdown(Shutdown::Write)).unwrap());
            let received = scope.spawn(move || {
                thread::sleep(Duration::from_millis(200));
                let mut received = Vec::new();
                server.read_to_end(&mut received).map(|_| received).unwrap()
            });
            glommio::LocalExecutor::default().run(async {
                let attach =
                    |it: TcpStream| Connection::from_fd(it.into(), ConnectionConfig::default()).unwrap();
                attach(near).relay(attach(far)).await.unwrap();
            });
            assert!(received.join().unwrap() == sent);
        });
    }
}
