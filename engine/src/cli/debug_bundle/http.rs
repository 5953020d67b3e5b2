//! Fetches a document from the HTTP port of a node.
//!
//! The request is HTTP/1.0, so the response has no chunks, and the node closes the connection after it.

use std::io;

use anyhow::{Context, Result, anyhow, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use engine_node::width::u64_of;
use net::credentials::tls;
use net::{ClientConfig, Login};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::cli::executor;

/// Limit on the length of a response; a longer one counts as incomplete. The metrics of 4,096 shards take about 7 MiB.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A complete response.
#[derive(Debug)]
pub struct Response {
    status: u16,
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the body if the status is 200. An error's body is not repeated, because it may name the user.
    pub fn success(self) -> Result<Vec<u8>> {
        let status = self.status;
        ensure!(
            !matches!(status, 401 | 403),
            "HTTP status {status}; log in as a user that was added with `--can monitor`"
        );
        ensure!(status == 200, "HTTP status {status}");
        Ok(self.body)
    }

    fn parse(received: &[u8]) -> Option<Response> {
        let end = received.windows(4).position(|window| window == b"\r\n\r\n")?;
        let (head, body) = (str::from_utf8(&received[..end]).ok()?.to_lowercase(), &received[end + 4..]);
        let status = head.strip_prefix("http/1.")?.split(' ').nth(1)?.parse().ok()?;
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:"))?;
        (length.trim().parse() == Ok(body.len())).then(|| Response { status, body: body.to_vec() })
    }
}

/// Requests `path` with the credentials and the timeout of a client.
pub async fn get(address: &str, path: &str, access: &ClientConfig) -> Result<Response> {
    let login = access.credentials.login.as_ref().map(|Login { user, password }| {
        format!("authorization: Basic {}\r\n", STANDARD.encode(format!("{user}:{password}")))
    });
    let request = format!("GET {path} HTTP/1.0\r\nhost: {address}\r\n{}\r\n", login.unwrap_or_default());
    let talk = async {
        let socket = TcpStream::connect(address).await?;
        let Some(own) = &access.credentials.tls else { return exchange(socket, &request).await };
        let connected = TlsConnector::from(own.client()).connect(tls::server_name(address)?, socket).await;
        let explain =
            |error: io::Error| tls::describe_error(&error).map_or_else(|| error.into(), |why| anyhow!(why));
        exchange(connected.map_err(explain)?, &request).await
    };
    executor::within(access.request_timeout, talk).await.context("no answer in time")?
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> Result<Response> {
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut received = Vec::new();
    let ended = stream.take(u64_of(RESPONSE_BYTES_MAX)).read_to_end(&mut received).await;
    // How the connection ended matters only if the response is not complete.
    Response::parse(&received).ok_or_else(|| match ended {
        Ok(_) => anyhow!("the response is incomplete, or not HTTP"),
        Err(error) => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_must_be_complete() {
        let whole = b"HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nbody";
        assert_eq!(Response::parse(whole).unwrap().success().unwrap(), b"body");
        assert!((0..whole.len()).all(|length| Response::parse(&whole[..length]).is_none()));
    }
}
