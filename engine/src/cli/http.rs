//! Fetches a document from the HTTP port of a node.

use std::io;

use anyhow::{Context, Result, anyhow, ensure};
use net::ClientConfig;
use net::credentials::tls;
use reqwest::redirect::Policy;

use crate::cli::executor;

/// Limit on the length of a body. The metrics of 4,096 shards take about 7 MiB.
const BODY_BYTES_MAX: usize = 64 << 20;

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
}

/// Requests `path` with the credentials and the timeout of a client.
pub async fn get(address: &str, path: &str, access: &ClientConfig) -> Result<Response> {
    // The login is for the node alone, and a machine may have no certificates of its own.
    let builder = reqwest::Client::builder().no_proxy().redirect(Policy::none());
    let (scheme, builder) = match &access.credentials.tls {
        Some(tls) => ("https", builder.tls_backend_preconfigured((*tls.client()).clone())),
        None => ("http", builder.tls_certs_only([])),
    };
    let mut request = builder.build()?.get(format!("{scheme}://{address}{path}"));
    if let Some(login) = &access.credentials.login {
        request = request.basic_auth(&login.user, Some(&login.password));
    }
    let talk = async {
        let (mut response, mut body) = (request.send().await.map_err(explain)?, Vec::new());
        while let Some(chunk) = response.chunk().await.map_err(explain)? {
            body.extend_from_slice(&chunk);
            ensure!(body.len() <= BODY_BYTES_MAX, "the response is longer than {BODY_BYTES_MAX} bytes");
        }
        Ok(Response { status: response.status().as_u16(), body })
    };
    executor::within(access.request_timeout, talk).await.context("no answer in time")?
}

/// Returns the first cause of an error, with advice if TLS has failed.
fn explain(error: reqwest::Error) -> anyhow::Error {
    let error = anyhow::Error::from(error);
    let advice = error.chain().filter_map(|it| it.downcast_ref::<io::Error>()).find_map(|outer| {
        // The library wraps the error of a handshake once more.
        tls::describe_error(outer.get_ref().and_then(|it| it.downcast_ref()).unwrap_or(outer))
    });
    anyhow!(advice.unwrap_or_else(|| error.root_cause().to_string()))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    /// Returns the result of a request to a server that sends these bytes.
    fn fetched(sent: &'static str) -> Result<Vec<u8>> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            assert!(BufReader::new(&stream).lines().any(|line| line.unwrap().is_empty()));
            stream.write_all(sent.as_bytes()).unwrap();
        });
        let response = executor::run(get(&address, "/metrics", &ClientConfig::new(vec![address.clone()])));
        server.join().unwrap();
        response.unwrap()?.success()
    }

    #[test]
    fn response_must_be_complete() {
        assert_eq!(fetched("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbody").unwrap(), b"body");
        for cut in ["", "HTTP/1.1 200 OK\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbod"] {
            assert!(fetched(cut).is_err(), "{cut}");
        }
    }

    #[test]
    fn redirect_is_not_followed() {
        let error =
            fetched("HTTP/1.1 307 Moved\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n").unwrap_err();
        assert_eq!(error.to_string(), "HTTP status 307");
    }
}
