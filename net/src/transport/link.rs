//! The part of connection handling that the clients of all runtimes share: the meaning of frames, the reasons
//! for an end, and the detection of silence.

use crate::client::core::{ConnectionId, Event};
use crate::client::{ClientConfig, ConnectError};
use crate::credentials::secret::WrongSecret;
use crate::credentials::{Credentials, tls};
use crate::frame::{Frame, FrameError, FrameKind, FrameTooLong};
use crate::protocol::{
    ClientHello, DecodeError, Encoder, ErrorCode, ErrorReport, HelloReply, PROTOCOL_VERSIONS, decode_error,
    decode_hello_reply, decode_reply,
};
use bytes::BytesMut;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

/// Reasons why a connection to a server ended.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The socket failed.
    #[error("{0}")]
    Io(io::Error),
    /// One end did not accept the certificate or the cluster secret of the other.
    #[error("{0}")]
    Untrusted(String),
    /// The server sent something that is not a frame.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The server sent an invalid message.
    #[error("{0}")]
    Decode(#[from] DecodeError),
    /// The client's hello is too long.
    #[error("{0}")]
    Hello(#[from] FrameTooLong),
    /// The server closed the connection, with a reason.
    #[error("the server reported: {0}")]
    Reported(ErrorReport),
    /// The server closed the connection.
    #[error("closed")]
    Closed,
    /// The server closed the connection in the middle of a frame.
    #[error("closed in the middle of a frame")]
    Truncated,
    /// The host name has no address.
    #[error("{0}")]
    Unresolved(String),
}

impl LinkError {
    /// Returns the event for the end of a client's connection.
    pub(super) fn into_event(self, connection: ConnectionId) -> Event {
        match self {
            LinkError::Untrusted(why)
            | LinkError::Reported(ErrorReport { code: ErrorCode::Unauthenticated, message: why }) => {
                Event::Rejected { connection, why }
            }
            // The message says whether the node is starting or stopping.
            LinkError::Reported(ErrorReport { code: ErrorCode::ShuttingDown, message: why }) => {
                Event::Closed { connection, why }
            }
            LinkError::Frame(FrameError::NotAFrame { found: [b'H', b'T'] }) => {
                Event::WrongPort { connection, why: "this is an HTTP port".to_owned() }
            }
            // A port for other nodes cannot use the hello of a client.
            LinkError::Frame(FrameError::RedisPort { .. })
            | LinkError::Reported(ErrorReport { code: ErrorCode::BadMessage, .. }) => {
                Event::WrongPort { connection, why: self.to_string() }
            }
            error => Event::Closed { connection, why: error.to_string() },
        }
    }
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> LinkError {
        tls::describe_error(&error).map_or(LinkError::Io(error), LinkError::Untrusted)
    }
}

impl From<WrongSecret> for LinkError {
    fn from(error: WrongSecret) -> LinkError {
        LinkError::Untrusted(error.to_string())
    }
}

/// Appends a client's hello.
pub(super) fn write_hello(
    wants_core: Option<u32>,
    is_node: bool,
    credentials: &Credentials,
    frame_bytes_max: u32,
    out: &mut BytesMut,
) -> Result<(), FrameTooLong> {
    let hello = ClientHello { versions: PROTOCOL_VERSIONS, wants_core, login: credentials.login.clone() };
    Encoder::new(frame_bytes_max).hello_of(&hello, is_node, out)
}

/// Reads a server's answer to the hello.
pub(super) fn read_hello(frame: &Frame) -> Result<HelloReply, LinkError> {
    Ok(decode_hello_reply(unless_error(frame)?)?)
}

/// Returns the frame, or the error that it reports.
pub(super) fn unless_error(frame: &Frame) -> Result<&Frame, LinkError> {
    if frame.kind == FrameKind::Error { Err(LinkError::Reported(decode_error(frame)?)) } else { Ok(frame) }
}

/// Returns the event of a later frame; `None` if the client can ignore the frame.
pub(super) fn event_of(id: ConnectionId, frame: &Frame) -> Result<Option<Event>, LinkError> {
    match frame.kind {
        FrameKind::Reply => Ok(Some(match decode_reply(frame) {
            Ok(reply) => Event::Reply { connection: id, reply },
            Err(error) => {
                tracing::warn!(%error, "cannot decode a reply");
                Event::Garbled { connection: id, id: frame.id }
            }
        })),
        FrameKind::Error => Err(LinkError::Reported(decode_error(frame)?)),
        other => {
            tracing::debug!(kind = ?other, "ignored a frame");
            Ok(None)
        }
    }
}

/// Returns the settings with their usable endpoints. The client would try the others until its time limit.
pub(super) fn checked(config: ClientConfig) -> Result<ClientConfig, ConnectError> {
    if config.endpoints.is_empty() {
        return Err(ConnectError::NoEndpoints);
    }
    let endpoints = crate::notation::usable_endpoints(&config.endpoints, |why| tracing::warn!("{why}"));
    Ok(ClientConfig { endpoints: endpoints.map_err(|last| ConnectError::Unreachable { last })?, ..config })
}

/// Returns the seed of a client's random choices.
pub(super) fn seed(config: &ClientConfig) -> u64 {
    config.seed.unwrap_or_else(|| RandomState::new().build_hasher().finish())
}

/// Makes the kernel detect that the other host is gone (tcp(7)). Without this, a connection whose peer
/// vanished without closing it lasts forever, or for minutes after a partition has healed.
pub(super) fn detect_silence(stream: &impl AsRawFd, silence_max: Duration) -> io::Result<()> {
    let millis = libc::c_int::try_from(silence_max.as_millis()).unwrap_or(libc::c_int::MAX);
    let seconds = (millis / 4000).max(1);
    let options = [
        (libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1),
        (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, seconds),
        (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, seconds),
        (libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 3),
        (libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, millis),
    ];
    options.into_iter().try_for_each(|(level, option, value)| set_option(stream, level, option, &value))
}

/// Time for which a client may take none of its replies.
#[cfg(feature = "glommio")]
const CLIENT_PAUSE_MAX_MS: libc::c_int = 600_000;

/// Changes the options of [`detect_silence`] for the server's end of a client connection.
#[cfg(feature = "glommio")]
pub(super) fn tune_for_client(stream: &impl AsRawFd) -> io::Result<()> {
    const UNSENT_BYTES_MAX: libc::c_int = 128 << 10;
    // This timeout also runs while a live client does not read, so it is long. The probes find a host that is gone
    // sooner, but only if no replies wait for it.
    set_option(stream, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, &CLIENT_PAUSE_MAX_MS)?;
    // Otherwise the kernel keeps megabytes for each slow reader, and charges them to the node's container.
    set_option(stream, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, &UNSENT_BYTES_MAX)
}

/// Calls setsockopt(2). `T` must be the C type of the option.
pub(super) fn set_option<T>(
    stream: &impl AsRawFd,
    level: libc::c_int,
    option: libc::c_int,
    value: &T,
) -> io::Result<()> {
    let length = libc::socklen_t::try_from(size_of::<T>()).expect("a few bytes");
    // SAFETY: the kernel reads the value, which lives through the call; the stream keeps its descriptor open.
    let result = unsafe {
        libc::setsockopt(stream.as_raw_fd(), level, option, std::ptr::from_ref(value).cast(), length)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
#[cfg(feature = "glommio")]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_client_that_pauses_reading_keeps_its_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = |is_client: bool| {
            let reader = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut server, _) = listener.accept().unwrap();
            detect_silence(&server, Duration::from_millis(300)).unwrap();
            if is_client {
                tune_for_client(&server).unwrap();
            }
            server.set_nonblocking(true).unwrap();
            while server.write(&vec![0; 64 << 10]).is_ok() {}
            (reader, server)
        };
        let ((_client, to_client), (_peer, to_peer)) = (connect(true), connect(false));
        let is_broken = |stream: &TcpStream| stream.take_error().unwrap().is_some();
        let timed_out = (0..300).any(|_| {
            std::thread::sleep(Duration::from_millis(100));
            is_broken(&to_peer)
        });
        assert!(timed_out, "a closed window counts as silence");
        std::thread::sleep(Duration::from_millis(500));
        assert!(!is_broken(&to_client));
    }
}
