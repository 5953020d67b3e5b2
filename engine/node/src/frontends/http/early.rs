//! The HTTP port while the node starts. The node may wait for other nodes, join a cluster or read a long log,
//! but supervisors check from the first second whether the process is alive. A thread answers until the first
//! core takes over the listener. The same kind of thread refuses Redis clients while the node waits.

use super::probes;
use crate::config::Config;
use crate::driver::Progress;
use net::credentials::tls::{FIRST_BYTE, Tls};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Number of connections served at the same time; more wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 16;
/// Time limit for a client to send its request, and again to receive the answer.
const CLIENT_MAX: Duration = Duration::from_secs(2);
/// Size limit of a request head.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Pause after a failed accept, and between checks while there are too many connections.
const PAUSE: Duration = Duration::from_millis(20);
/// Time for which Redis clients wait in the kernel's queue. It covers an ordinary start, because scripts do not retry.
const REDIS_GRACE: Duration = Duration::from_secs(5);

/// The protocol of a port.
#[derive(Clone, Copy)]
enum Speaks {
    Http { node: u64 },
    Redis,
}

/// The thread that answers. It ends when this value is dropped.
pub struct EarlyHttp {
    /// Closing this end stops the thread.
    stop: Option<UnixStream>,
    thread: Option<JoinHandle<()>>,
}

impl EarlyHttp {
    /// Starts to answer on `listener`, which stays open.
    pub fn start(listener: &TcpListener, config: &Config, progress: Progress) -> io::Result<EarlyHttp> {
        spawn(listener, Speaks::Http { node: config.node.id }, config, progress)
    }
}

/// Answers all Redis clients on `listener` with `LOADING` after [`REDIS_GRACE`], and closes their connections.
pub(crate) fn refuse_redis(
    listener: &TcpListener,
    config: &Config,
    progress: Progress,
) -> io::Result<EarlyHttp> {
    spawn(listener, Speaks::Redis, config, progress)
}

fn spawn(
    listener: &TcpListener,
    speaks: Speaks,
    config: &Config,
    progress: Progress,
) -> io::Result<EarlyHttp> {
    let listener = listener.try_clone()?;
    let (stop, stopped) = UnixStream::pair()?;
    let tls = config.security.credentials.tls.clone();
    let answer = move || {
        if matches!(speaks, Speaks::Http { .. }) || wait(None, &stopped, Some(REDIS_GRACE)) {
            accept(&listener, &stopped, speaks, tls.as_ref(), &progress);
        }
    };
    let thread = thread::Builder::new().name("early-port".to_owned()).spawn(answer)?;
    Ok(EarlyHttp { stop: Some(stop), thread: Some(thread) })
}

impl Drop for EarlyHttp {
    /// Waits until the thread accepts no more connections, which takes no time; open ones are still answered.
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // The thread has no state to lose.
            drop(thread.join());
        }
    }
}

fn accept(
    listener: &TcpListener,
    stopped: &UnixStream,
    speaks: Speaks,
    tls: Option<&Tls>,
    progress: &Progress,
) {
    // The thread of each open connection has a clone.
    let open = Arc::new(());
    while wait(Some(listener), stopped, None) {
        // No other thread accepts connections here, so this does not block.
        let accepted = listener.accept();
        let Ok((stream, _)) = accepted else {
            thread::sleep(PAUSE);
            continue;
        };
        let (counted, doing, tls) = (open.clone(), progress.get(), tls.cloned());
        let serve = move || {
            // The client may have disconnected.
            drop(serve(stream, tls, speaks, &doing));
            drop(counted);
        };
        drop(thread::Builder::new().name("early-port".to_owned()).spawn(serve));
        while Arc::strong_count(&open) > CONNECTIONS_MAX {
            if !wait(None, stopped, Some(PAUSE)) {
                return;
            }
        }
    }
}

/// Waits for a connection, or only for `limit` to pass. Returns false if the thread must stop.
fn wait(listener: Option<&TcpListener>, stopped: &UnixStream, limit: Option<Duration>) -> bool {
    let watch = |fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    // The kernel ignores negative descriptors.
    let mut polls = [watch(listener.map_or(-1, AsRawFd::as_raw_fd)), watch(stopped.as_raw_fd())];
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

/// True if an empty line ends the head of the request. Some simple probes end lines with LF alone.
fn is_complete(head: &[u8]) -> bool {
    head.windows(4).any(|window| window == b"\r\n\r\n") || head.windows(2).any(|window| window == b"\n\n")
}

/// Answers one request, with TLS if the client begins with it.
fn serve(stream: TcpStream, tls: Option<Tls>, speaks: Speaks, doing: &str) -> io::Result<()> {
    let deadline = Instant::now() + CLIENT_MAX;
    stream.set_write_timeout(Some(CLIENT_MAX))?;
    stream.set_read_timeout(Some(CLIENT_MAX))?;
    let mut first = [0];
    stream.peek(&mut first)?;
    let mut stream = Timed { stream, deadline };
    if let Some(tls) = tls.filter(|_| first == [FIRST_BYTE]) {
        let session = rustls::ServerConnection::new(tls.server()).map_err(io::Error::other)?;
        let mut secured = rustls::StreamOwned::new(session, &mut stream);
        speaks.answer(&mut secured, doing)?;
        secured.conn.send_close_notify();
        secured.flush()?;
    } else {
        speaks.answer(&mut stream, doing)?;
    }
    if matches!(speaks, Speaks::Redis) {
        // Closing a socket with unread commands resets the connection, and the client may then miss the error.
        stream.stream.shutdown(Shutdown::Write)?;
        io::copy(&mut stream, &mut io::sink())?;
    }
    Ok(())
}

impl Speaks {
    fn answer(self, stream: &mut (impl Read + Write), doing: &str) -> io::Result<()> {
        match self {
            Speaks::Http { node } => answer(stream, node, doing),
            Speaks::Redis => {
                stream.write_all(format!("-LOADING the node is starting: {doing}\r\n").as_bytes())
            }
        }
    }
}

/// A socket whose reads fail after a deadline.
struct Timed {
    stream: TcpStream,
    deadline: Instant,
}

impl Read for Timed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // This fails if no time is left.
        self.stream.set_read_timeout(Some(self.deadline.saturating_duration_since(Instant::now())))?;
        self.stream.read(buffer)
    }
}

impl Write for Timed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads the head of one request, and answers it.
fn answer(stream: &mut (impl Read + Write), node: u64, doing: &str) -> io::Result<()> {
    let mut head = Vec::new();
    while !is_complete(&head) {
        if head.len() > HEAD_BYTES_MAX {
            return Ok(());
        }
        let mut buffer = [0; 4096];
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            count => head.extend_from_slice(&buffer[..count]),
        }
    }
    stream.write_all(&probes::answer_early(&head, node, doing))
}
