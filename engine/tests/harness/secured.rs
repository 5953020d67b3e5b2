//! A cluster that is set up with `ringkv init --out shop`, as an operator does it.
//!
//! Commands name the nodes `10.0.0.1` and so on, as the documentation does. These are replaced by loopback addresses before
//! a command runs.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use net::credentials::{Tls, TlsFiles, tls};
use net::resp::{Value, decode_value};
use net::{ClientConfig, Frame, FrameDecoder, Profile};
use tempfile::TempDir;

use super::deadline::until;
use super::node::Node;
use super::settings::Addresses;
use super::turn::{SLOTS, slot, take_turn};

const SOON: Duration = Duration::from_secs(30);

/// The nodes, and the operator's home directory.
pub struct Secured {
    /// The nodes, ordered by id.
    pub nodes: Vec<Node>,
    /// The first three numbers of their addresses.
    pub network: String,
    dir: TempDir,
    _turn: File,
}

impl Secured {
    /// Creates an empty home directory.
    pub fn prepare() -> Secured {
        let _turn = take_turn();
        let dir = super::scratch();
        let network = (std::process::id() * u32::from(SLOTS) + u32::from(slot())) % 256;
        Secured { nodes: Vec::new(), network: format!("127.77.{network}."), dir, _turn }
    }

    /// Starts three nodes, with more options of `ringkv init`.
    pub fn start(options: &str) -> Secured {
        let mut cluster = Secured::prepare();
        cluster.run(&format!(
            "ringkv init --out shop --cluster shop --shards 3 --no-sizing {options} --node 1=10.0.0.1 --node 2=10.0.0.2 --node 3=10.0.0.3"
        ));
        cluster.start_all();
        cluster
    }

    /// Starts the first three nodes, and waits until they serve.
    pub fn start_all(&mut self) {
        (1..=3).for_each(|id| self.start_node(id, &[]));
        self.wait_until_healthy();
    }

    /// Starts a node, with more arguments of `ringkv serve`. Its log is smaller than by default, and its data is in
    /// `data/node-N` of the home directory.
    pub fn start_node(&mut self, id: usize, arguments: &[&str]) {
        if self.nodes.len() < id {
            let address = |port| format!("{}{id}:{port}", self.network).parse().expect("an address");
            let addresses = Addresses::of(&[7051, 7061, 63791, 64791, 8081, 62791].map(address));
            self.nodes.push(Node::new(id as u64, addresses, self.path(&format!("shop/node-{id}"))));
            self.run(&format!(
                "sed -i 's/^segment_bytes = [0-9]*/segment_bytes = 20971520/; s/^pool_min = 4/pool_min = 2/; s/^pool_max = [0-9]*/pool_max = 2/' shop/node-{id}/ringkv.toml
                 sed -i \"s|^data_dir = .data/|data_dir = \\\"$HOME/data/|\" shop/node-{id}/ringkv.toml"
            ));
        }
        self.nodes[id - 1].start_with(|command| {
            command.current_dir(self.dir.path()).args(arguments);
        });
    }

    /// Waits until all nodes answer, and all shards have leaders.
    pub fn wait_until_healthy(&self) {
        until("the cluster to be healthy", SOON, || {
            self.try_run("ringkv status --profile shop/node-1 --timeout 2")
        });
    }

    /// Returns a path in the home directory.
    pub fn path(&self, relative: &str) -> PathBuf {
        self.dir.path().join(relative)
    }

    /// Runs shell commands that must succeed. Returns their standard output.
    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        self.try_run(script).unwrap_or_else(|output| panic!("{script}\n{output}"))
    }

    /// Runs shell commands. The error is all their output.
    pub fn try_run(&self, script: &str) -> Result<String, String> {
        let binaries = Path::new(super::RINGKV).parent().expect("a directory");
        let path = format!("{}:{}", binaries.display(), std::env::var("PATH").expect("there is a PATH"));
        let mut command = Command::new("bash");
        command.arg("-ec").arg(script.replace("10.0.0.", &self.network)).current_dir(self.dir.path());
        command.env_clear().env("PATH", path).env("HOME", self.dir.path()).stdin(Stdio::null());
        let said = super::Said::run(&mut command);
        if said.code == Some(0) { Ok(said.out.trim_end().to_owned()) } else { Err(said.all()) }
    }

    /// Returns the configuration of a client with a profile in `shop`.
    pub fn profile(&self, name: &str) -> ClientConfig {
        Profile::load(&self.path("shop").join(name)).expect("a profile").into()
    }

    /// Returns TLS without a client certificate.
    pub fn tls(&self) -> Tls {
        Tls::load(TlsFiles { ca: self.path("shop/ca.pem"), identity: None }).expect("an authority")
    }

    /// Adds a user whose password is `NAME-password`, and waits until all nodes know it.
    pub fn add_user(&self, name: &str, rules: &str) {
        fs::write(self.path("password"), format!("{name}-password")).expect("the test folder is writable");
        self.run(&format!(
            "export RINGKV_PROFILE=shop/admin; set -f
             ringkv user add {name} --can read --certificate-only
             ringkv user set {name} -- reset on {rules}
             ringkv user passwd {name} --password-file password"
        ));
        let tls = self.profile("admin").credentials.tls;
        for node in &self.nodes {
            until("a node to know the user", SOON, || {
                let replies =
                    replies_of(exchange(node.resp, tls.as_ref(), format!("AUTH {name} {name}-password\r\n")));
                (replies == [Value::OK]).then_some(()).ok_or(format!("{replies:?}"))
            });
        }
    }
}

impl Drop for Secured {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.nodes.iter().for_each(Node::show_log);
        }
    }
}

/// Sends bytes on a new connection, and ends the sending direction. Returns all that the node sends before the connection
/// ends or fails.
pub fn exchange(address: SocketAddr, tls: Option<&Tls>, request: impl AsRef<[u8]>) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).expect("the port is open");
    stream.set_read_timeout(Some(SOON)).and_then(|()| stream.set_nodelay(true)).expect("a socket");
    let mut received = Vec::new();
    let mut talk = || -> io::Result<usize> {
        let Some(tls) = tls else {
            // The node may answer and close before it has read everything.
            let _ = stream.write_all(request.as_ref()).and_then(|()| stream.shutdown(Shutdown::Write));
            return read_answer(&mut stream, &mut received);
        };
        let name = tls::server_name(&address.to_string())?;
        let mut session = rustls::ClientConnection::new(tls.client(), name).map_err(io::Error::other)?;
        let mut stream = rustls::Stream::new(&mut session, &mut stream);
        stream.write_all(request.as_ref())?;
        stream.flush()?;
        let _ = stream.sock.shutdown(Shutdown::Write);
        read_answer(&mut stream, &mut received)
    };
    let _ = talk();
    received
}

/// Reads to the end, or to the start of server-sent events, which have none.
fn read_answer(stream: &mut impl Read, received: &mut Vec<u8>) -> io::Result<usize> {
    let count = stream.by_ref().take(64).read_to_end(received)?;
    if String::from_utf8_lossy(received).contains("text/event-stream") {
        return Ok(count);
    }
    stream.read_to_end(received)
}

/// Decodes the frames of the binary or the peer protocol.
pub fn frames_of(received: Vec<u8>) -> Vec<Frame> {
    let mut decoder = FrameDecoder::new(0, u32::MAX);
    decoder.feed(&received);
    std::iter::from_fn(|| decoder.next_frame().expect("frames")).collect()
}

/// Decodes Redis replies.
pub fn replies_of(received: Vec<u8>) -> Vec<Value> {
    let mut bytes = Bytes::from(received);
    std::iter::from_fn(|| decode_value(&mut bytes).expect("replies")).collect()
}
