//! Clients that connect to every port of every node again and again, also while the node starts or stops.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::BytesMut;
use net::protocol::{ClientHello, Encoder, PROTOCOL_VERSIONS};

use super::load::spawn;
use super::shared::Shared;
use crate::harness::Cluster;

/// Number of connections of one visit. A node spreads them over its cores.
const CONNECTIONS: usize = 3;
/// Time between two visits, and between two attempts while the port is closed.
const PACE: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_millis(10);
/// Time after which a client gives up.
const PATIENCE: Duration = Duration::from_secs(2);

/// Starts the clients.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>) -> Vec<JoinHandle<()>> {
    let mut hello = BytesMut::new();
    let any_core = ClientHello { versions: PROTOCOL_VERSIONS, wants_core: None, login: None };
    Encoder::new(4096).client_hello(&any_core, &mut hello).expect("a hello is short");
    let mut threads = Vec::new();
    for node in cluster.nodes() {
        for (by, address, request) in [
            ("binary visitor", node.binary, &hello[..]),
            ("redis visitor", node.resp, &b"GET visited\r\n"[..]),
            ("redis cluster visitor", node.resp_cluster, &b"GET visited\r\n"[..]),
            ("http visitor", node.http, &b"GET /v1/kv/visited HTTP/1.1\r\nhost: localhost\r\n\r\n"[..]),
        ] {
            let (shared, request) = (Arc::clone(shared), request.to_vec());
            threads.push(spawn(&format!("{by} {}", node.id), move || {
                while shared.is_running() {
                    let visited = visit(address, &request).inspect(|()| shared.succeeded(by));
                    let is_closed =
                        visited.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
                    shared.pause(if is_closed { RETRY } else { PACE });
                }
            }));
        }
    }
    threads
}

/// Sends a request on each of several new connections, and waits for the beginnings of the answers.
fn visit(address: SocketAddr, request: &[u8]) -> io::Result<()> {
    let mut streams = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut stream = TcpStream::connect_timeout(&address, PATIENCE)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(request)?;
        streams.push(stream);
    }
    streams.iter_mut().try_for_each(|stream| stream.read_exact(&mut [0]))
}
