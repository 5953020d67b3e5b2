//! The HTTP and Redis ports while the node starts. The node may wait for other nodes, join a cluster or read a long log, but
//! supervisors check from the first second whether the process is alive. So threads answer, which need no executor.

use std::cell::Cell;
use std::future::ready;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread;
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::rt::ReadBufCursor;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use net::credentials::tls::{FIRST_BYTE, Tls};

use super::http::probes;
use crate::config::Config;
use crate::driver::Progress;
use crate::driver::early::{EarlyPort, Stop};

/// Number of connections served at the same time; more wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 16;
/// Time limit for a client to send its request, and again to receive the answer.
const CLIENT_MAX: Duration = Duration::from_secs(2);
/// Size limit of a request head.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Number of headers that a request may have; each proxy on the way adds some.
const HEADERS_MAX: usize = 256;
/// Pause after a failed accept, and between checks while there are too many connections.
const PAUSE: Duration = Duration::from_millis(20);
/// Time for which Redis clients wait in the kernel's queue. It covers an ordinary start, because scripts do not retry.
const REDIS_GRACE: Duration = Duration::from_secs(5);

/// The protocol of a port.
#[derive(Clone, Copy)]
pub(crate) enum Speaks {
    /// Requests are answered.
    Http { node: u64 },
    /// All clients get `LOADING` after [`REDIS_GRACE`], and their connections are closed.
    Redis,
}

/// Answers on `listener`, until the result is dropped.
pub(crate) fn answer_port(
    listener: &TcpListener,
    speaks: Speaks,
    config: &Config,
    progress: Progress,
) -> io::Result<EarlyPort> {
    let (listener, tls) = (listener.try_clone()?, config.security.credentials.tls.clone());
    EarlyPort::spawn(move |stop| {
        if matches!(speaks, Speaks::Http { .. }) || stop.wait(None, Some(REDIS_GRACE)) {
            accept(&listener, &stop, speaks, tls.as_ref(), &progress);
        }
    })
}

/// Accepts connections until the stop. Those that are open then are still answered.
fn accept(listener: &TcpListener, stop: &Stop, speaks: Speaks, tls: Option<&Tls>, progress: &Progress) {
    // The thread of each open connection has a clone.
    let open = Arc::new(());
    while stop.wait(Some(listener), None) {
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
            if !stop.wait(None, Some(PAUSE)) {
                return;
            }
        }
    }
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
    // Closing a socket with unread bytes resets the connection, and the client may then miss the answer.
    stream.stream.shutdown(Shutdown::Write)?;
    io::copy(&mut stream, &mut io::sink()).map(drop)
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

/// Reads the head of one HTTP request, and answers it.
fn answer(stream: &mut (impl Read + Write), node: u64, doing: &str) -> io::Result<()> {
    let has_head = Cell::new(false);
    let service = service_fn(|request: Request<Incoming>| {
        has_head.set(true);
        let header = |name: &str| request.headers().get(name)?.to_str().ok();
        let reply = probes::starting(request.method().as_str(), request.uri().path(), header, node, doing);
        let head = Response::builder().status(reply.status).header("content-type", reply.content_type);
        let head = reply.headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
        ready(
            head.header("cache-control", "no-cache").body(String::from_utf8_lossy(&reply.body).into_owned()),
        )
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .serve_connection(Blocking { stream, has_head: &has_head }, service);
    futures_lite::future::block_on(connection).map_err(io::Error::other)
}

/// A blocking stream with hyper's traits. Its input ends with the head of a request, so that no answer waits for a body.
struct Blocking<'a, S> {
    stream: &'a mut S,
    has_head: &'a Cell<bool>,
}

impl<S: Read> hyper::rt::Read for Blocking<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        mut room: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.has_head.get() {
            let mut buffer = vec![0; room.remaining()];
            let count = self.stream.read(&mut buffer)?;
            room.put_slice(&buffer[..count]);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Write> hyper::rt::Write for Blocking<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(self.stream.write(bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.stream.flush())
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    fn answered(request: &str) -> String {
        let (mut client, mut server) = UnixStream::pair().unwrap();
        client.write_all(request.as_bytes()).unwrap();
        drop(answer(&mut server, 7, "waiting for node 2"));
        drop(server);
        io::read_to_string(client).unwrap()
    }

    #[test]
    fn a_starting_node_is_healthy_but_not_ready() {
        let text = |target: &str| answered(&format!("GET {target} HTTP/1.1\r\nhost: x\r\n\r\n"));
        for target in ["/health?t=1", "/health/", "http://node-7:8081/health"] {
            let health = text(target);
            assert!(health.starts_with("HTTP/1.1 200 ") && health.contains("\"node\":7"), "{health}");
        }
        for target in ["/ready", "/get?key=a", "/metrics", "/v1/watch?key=a", "http://node-7:8081"] {
            let answer = text(target);
            assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("waiting for node 2"), "{answer}");
        }
        assert!(
            answered("HEAD /health HTTP/1.1\r\n\r\n").ends_with("\r\n\r\n"),
            "an answer to HEAD has no body"
        );
        assert!(answered("GET /health HTTP/1.0\n\n").contains(" 200 OK"), "simple probes end lines with LF");
        assert!(answered("é\r\n\r\n").starts_with("HTTP/1.1 400 "));
    }

    #[test]
    fn an_answer_does_not_wait_for_the_body() {
        let answer = answered("PUT /v1/keys/a HTTP/1.1\r\ncontent-length: 9\r\nexpect: 100-continue\r\n\r\n");
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
    }

    #[test]
    fn starting_node_lets_a_browser_reconnect_at_its_position() {
        let answer = answered(
            "GET /v1/watch?key=a HTTP/1.1\r\nAccept: text/event-stream\r\nLast-Event-ID: 1-2\r\n\r\n",
        );
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n"), "{answer}");
        assert!(
            answer.contains("\nretry: 1000\nid: 1-2\nevent: failed\ndata: {\"error\":\"starting\""),
            "{answer}"
        );
        assert!(answer.ends_with("}\n\n"), "{answer}");
    }
}
