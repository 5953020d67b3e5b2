//! A TCP connection on glommio, with or without TLS.
//!
//! A server's handshake runs as part of its first reads, so the time limits of each protocol apply to it. A client that
//! does not begin with TLS is not disconnected here: the protocol sees [`Socket::lacks_tls`], and can send an error that
//! the client understands.
//!
//! futures-rustls is not used, because its sessions cannot move to another executor, and because it makes one system call
//! per 4 KiB received and, on glommio, per record sent.

use std::cell::RefCell;
use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_lite::future::poll_fn;

use super::link::{self, detect_silence};
use super::readiness::Watched;
use crate::credentials::tls::{FIRST_BYTE, NodeNames, server_name};
use crate::credentials::{Certificate, Subject, Tls};

/// Limit on the bytes that are encrypted, or received, for one system call.
const BATCH_BYTES_MAX: usize = 128 << 10;
/// Limit on the pieces of one system call; the kernel accepts 1,024.
const PIECES_MAX: usize = 256;
/// Number of bytes received at once, even if the caller has less room.
const RECEIVE_BYTES_MIN: usize = 4 << 10;
const SEND_FLAGS: libc::c_int = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;

thread_local! {
    /// The buffer for encrypted data that all sockets of an executor share.
    static RECEIVED: RefCell<Vec<u8>> = RefCell::new(vec![0; BATCH_BYTES_MAX]);
}

/// The socket itself may be in blocking mode, so each call says that it must not wait.
type Stream = Watched<TcpStream>;

/// A connection of this executor.
#[derive(Debug)]
pub struct Socket {
    stream: Stream,
    layer: Layer,
}

/// A connection that moves between executors.
#[derive(Debug)]
pub struct Detached {
    fd: OwnedFd,
    layer: Layer,
}

#[derive(Debug)]
enum Layer {
    Plain,
    /// The server has TLS, and the client has sent nothing yet.
    Expected(Tls),
    /// The server has TLS, but the client does not use it.
    Lacking,
    Tls(Box<Session>),
}

#[derive(Debug)]
struct Session {
    tls: rustls::Connection,
    node_names: NodeNames,
    /// Encrypted data for which the last read had no room.
    unread: Vec<u8>,
    /// Bytes of the caller's data that are encrypted, but not completely sent.
    writing: usize,
}

impl Detached {
    /// Wraps an accepted socket. With `tls`, its client must begin with a TLS handshake.
    #[must_use]
    pub fn accepted(fd: OwnedFd, tls: Option<&Tls>) -> Detached {
        Detached { fd, layer: tls.cloned().map_or(Layer::Plain, Layer::Expected) }
    }

    /// Takes the connection over on the current executor. It counts as broken when the other host has been silent for
    /// `silence_max`.
    ///
    /// # Errors
    /// Those of setsockopt(2): the socket is already dead. Those of epoll(7): a limit is reached.
    pub fn attach(self, silence_max: Duration) -> io::Result<Socket> {
        let stream = TcpStream::from(self.fd);
        stream.set_nodelay(true)?;
        detect_silence(&stream, silence_max)?;
        Ok(Socket { stream: Watched::socket(stream)?, layer: self.layer })
    }

    /// Like [`Self::attach`], for a connection that keeps its settings.
    ///
    /// # Errors
    /// Those of epoll(7), with the socket.
    #[doc(hidden)] // Internal.
    pub fn reattach(self) -> Result<Socket, (io::Error, TcpStream)> {
        Ok(Socket { stream: Watched::try_socket(self.fd.into())?, layer: self.layer })
    }
}

impl Socket {
    /// Performs the TLS handshake as the client of the server at `host:port`.
    pub(super) async fn start_tls(&mut self, tls: &Tls, address: &str) -> io::Result<()> {
        let client = rustls::ClientConnection::new(tls.client(), server_name(address)?);
        let mut session = Session::new(client.map_err(io::Error::other)?.into(), tls, &[]);
        // The server sends no data before the client does.
        poll_fn(|cx| match session.poll_read(&self.stream, cx, &mut [0]) {
            Poll::Pending if session.tls.is_handshaking() => Poll::Pending,
            Poll::Pending => Poll::Ready(Ok(())),
            Poll::Ready(read) => Poll::Ready(read.and(Err(io::ErrorKind::ConnectionAborted.into()))),
        })
        .await?;
        self.layer = Layer::Tls(session);
        Ok(())
    }

    /// Drops the TLS session without a message. The other end must do so at the same point of the stream.
    pub(super) fn leave_tls(&mut self) {
        self.layer = Layer::Plain;
    }

    /// Takes the connection from this executor. It keeps its descriptor.
    #[doc(hidden)] // Internal.
    #[must_use]
    pub fn release(self) -> Detached {
        Detached { fd: self.stream.into_io().into(), layer: self.layer }
    }

    /// Prepares the server's end of a client connection: the client may pause reading for any time, and the kernel
    /// keeps little unsent data for it.
    ///
    /// # Errors
    /// Those of setsockopt(2): the socket is already dead.
    pub fn tune_for_client(&self) -> io::Result<()> {
        link::tune_for_client(self)
    }

    /// Returns the bytes of encrypted data that wait to be sent or decrypted.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let Layer::Tls(session) = &self.layer else { return 0 };
        session.writing + session.unread.len()
    }

    /// True if the server has TLS, but the client does not use it. The server must not accept its credentials.
    #[must_use]
    pub fn lacks_tls(&self) -> bool {
        matches!(self.layer, Layer::Expected(_) | Layer::Lacking)
    }

    /// True until the TLS handshake is complete, or it is clear that there is none.
    #[must_use]
    pub fn is_handshaking(&self) -> bool {
        match &self.layer {
            Layer::Plain | Layer::Lacking => false,
            Layer::Expected(_) => true,
            Layer::Tls(session) => session.tls.is_handshaking(),
        }
    }

    /// Returns the owner of the other end's verified certificate, once the handshake is complete.
    #[must_use]
    pub fn subject(&self) -> Option<Subject> {
        let Layer::Tls(session) = &self.layer else { return None };
        let chain = session.tls.peer_certificates().filter(|_| !session.tls.is_handshaking())?;
        Some(session.node_names.owner(&Certificate::parse(chain.first()?)?))
    }

    /// Returns the address of the other end; empty if the connection is gone.
    #[must_use]
    pub fn peer_address(&self) -> String {
        self.stream.io().peer_addr().map(address_text).unwrap_or_default()
    }

    /// Returns the address of this end.
    #[must_use]
    pub fn local_address(&self) -> String {
        self.stream.io().local_addr().map(address_text).unwrap_or_default()
    }

    /// Waits until a read may find data.
    pub(super) fn poll_readable(&self, cx: &Context<'_>) -> Poll<()> {
        match self.layer {
            // The session may hold data, or have a handshake to send.
            Layer::Tls(_) => Poll::Ready(()),
            _ => self.stream.poll_read(cx, |_| Ok(())).map(drop),
        }
    }

    /// Receives data. Returns 0 if the other end sends nothing more.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, room: &mut [u8]) -> Poll<io::Result<usize>> {
        match &mut self.layer {
            Layer::Plain | Layer::Lacking => receive(&self.stream, cx, room),
            Layer::Tls(session) => session.poll_read(&self.stream, cx, room),
            Layer::Expected(tls) => {
                let count = ready!(receive(&self.stream, cx, room))?;
                if room[..count].first() != Some(&FIRST_BYTE) {
                    self.layer = Layer::Lacking;
                    return Poll::Ready(Ok(count));
                }
                let server = rustls::ServerConnection::new(tls.server()).map_err(io::Error::other)?;
                self.layer = Layer::Tls(Session::new(server.into(), tls, &room[..count]));
                self.poll_read(cx, room)
            }
        }
    }

    /// Sends data. Returns the number of bytes that the kernel has taken, so no flush is needed.
    ///
    /// After `Pending`, the data of the next call must begin with the same bytes: they may already be encrypted.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    /// Like [`Socket::poll_write`], for data in several pieces. The first piece must not be empty.
    pub(super) fn poll_write_vectored(
        &mut self,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let pieces = &pieces[..pieces.len().min(PIECES_MAX)];
        let Layer::Tls(session) = &mut self.layer else {
            return match (Sender { stream: &self.stream, cx }).write_vectored(pieces) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
                sent => Poll::Ready(sent),
            };
        };
        if session.writing == 0 {
            session.writing = session.tls.writer().write_vectored(pieces)?;
        }
        ready!(session.poll_send(&self.stream, cx))?;
        Poll::Ready(Ok(std::mem::take(&mut session.writing)))
    }

    /// Ends both directions, and lets the close discard unsent data. Otherwise the kernel would keep them for as long
    /// as the other end does not read.
    pub fn reset(&mut self) {
        let at_once = libc::linger { l_onoff: 1, l_linger: 0 };
        let _ = link::set_option(self, libc::SOL_SOCKET, libc::SO_LINGER, &at_once);
        self.shutdown(Shutdown::Both);
    }

    /// Ends one or both directions immediately.
    pub fn shutdown(&mut self, how: Shutdown) {
        if how != Shutdown::Read
            && let Layer::Tls(session) = &mut self.layer
            && session.writing == 0
        {
            session.tls.send_close_notify();
            let _ = session.poll_send(&self.stream, &mut Context::from_waker(Waker::noop()));
        }
        let how = match how {
            Shutdown::Read => libc::SHUT_RD,
            Shutdown::Write => libc::SHUT_WR,
            Shutdown::Both => libc::SHUT_RDWR,
        };
        // SAFETY: shutdown(2) accesses no memory, and the stream keeps its descriptor open during the call. It
        // fails only on a connection that is already closed, which is the intended state.
        let _ = unsafe { libc::shutdown(self.as_raw_fd(), how) };
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.stream.io().as_raw_fd()
    }
}

impl Session {
    fn new(mut tls: rustls::Connection, own: &Tls, received: &[u8]) -> Box<Session> {
        tls.set_buffer_limit(Some(BATCH_BYTES_MAX));
        Box::new(Session { tls, node_names: own.node_names.clone(), unread: received.to_vec(), writing: 0 })
    }

    fn poll_read(
        &mut self,
        stream: &Stream,
        cx: &mut Context<'_>,
        room: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let unread = std::mem::take(&mut self.unread);
        let mut decrypted = self.decrypt(&unread, room);
        let mut received_bytes = 0;
        loop {
            // Sends the handshake, or an alert. A waiting writer does that itself, and its waker must not be replaced.
            if self.writing == 0 {
                let _ = self.poll_send(stream, cx);
            }
            if let Some(count) = decrypted? {
                return Poll::Ready(Ok(count));
            }
            if received_bytes >= BATCH_BYTES_MAX {
                // Endless records without data must not keep the other tasks from running.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            decrypted = ready!(RECEIVED.with_borrow_mut(|buffer| {
                let buffer = &mut buffer[..room.len().clamp(RECEIVE_BYTES_MIN, BATCH_BYTES_MAX)];
                let count = ready!(receive(stream, cx, buffer))?;
                received_bytes += count;
                // Many clients close without a TLS alert. All protocols detect incomplete messages themselves.
                Poll::Ready(if count == 0 { Ok(Some(0)) } else { self.decrypt(&buffer[..count], room) })
            }));
        }
    }

    /// Decrypts into `room`, and keeps the rest of `encrypted`. Returns the number of bytes: 0 at the end of the
    /// stream, and `None` if more must be received first.
    fn decrypt(&mut self, mut encrypted: &[u8], room: &mut [u8]) -> io::Result<Option<usize>> {
        let mut filled = 0;
        while filled < room.len() {
            match self.tls.reader().read(&mut room[filled..]) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if encrypted.is_empty() => return Ok((filled > 0).then_some(filled)),
                Err(_) => {
                    self.tls.read_tls(&mut encrypted)?;
                    self.tls.process_new_packets().map_err(io::Error::other)?;
                }
            }
        }
        self.unread = encrypted.to_vec();
        Ok(Some(filled))
    }

    /// Sends all encrypted records.
    fn poll_send(&mut self, stream: &Stream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut Sender { stream, cx }) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Poll::Pending,
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Adapts a stream to `Write`. `WouldBlock` means that the task will be woken.
struct Sender<'a, 'b> {
    stream: &'a Stream,
    cx: &'a mut Context<'b>,
}

impl Sender<'_, '_> {
    fn result(&self, sent: isize) -> io::Result<usize> {
        count_of(sent).inspect_err(|_| self.stream.await_room(self.cx))
    }
}

impl Write for Sender<'_, '_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        // SAFETY: the kernel only reads the data, which live through the call.
        self.result(unsafe {
            libc::send(self.stream.io().as_raw_fd(), data.as_ptr().cast(), data.len(), SEND_FLAGS)
        })
    }

    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        if let [only] = records {
            return self.write(only);
        }
        // SAFETY: zeroes are a valid `msghdr`, and `IoSlice` has the layout of `iovec`. The kernel only reads the
        // records, which live through the call.
        let sent = unsafe {
            let mut message: libc::msghdr = std::mem::zeroed();
            message.msg_iov = records.as_ptr().cast_mut().cast();
            message.msg_iovlen = records.len();
            libc::sendmsg(self.stream.io().as_raw_fd(), &raw const message, SEND_FLAGS)
        };
        self.result(sent)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn receive(stream: &Stream, cx: &Context<'_>, room: &mut [u8]) -> Poll<io::Result<usize>> {
    let count = ready!(stream.poll_read(cx, |io| {
        // SAFETY: the kernel writes only into `room`, which lives through the call.
        count_of(unsafe {
            libc::recv(io.as_raw_fd(), room.as_mut_ptr().cast(), room.len(), libc::MSG_DONTWAIT)
        })
    }))?;
    if (1..room.len()).contains(&count) {
        stream.note_emptied();
    }
    Poll::Ready(Ok(count))
}

/// Converts the result of a system call that has just returned.
fn count_of(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// Formats an address. A port for IPv6 also accepts IPv4, with addresses such as `::ffff:10.0.0.1`.
fn address_text(address: SocketAddr) -> String {
    SocketAddr::new(address.ip().to_canonical(), address.port()).to_string()
}
