//! Impersonates a node on the peer port and sends arbitrary messages.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::BytesMut;
use net::frame::{FrameDecoder, FrameKind};
use net::peer::{
    GroupMessage, PEER_VERSIONS, PeerEncoder, PeerHello, PeerHelloReply, Purpose, StoreInfo,
    decode_peer_hello_reply,
};
use net::version::Level;

use super::node::Node;

const PATIENCE: Duration = Duration::from_secs(3);

/// A connection to a peer port.
pub struct FakePeer {
    stream: TcpStream,
    encoder: PeerEncoder,
}

impl FakePeer {
    /// Returns the handshake of a core of a node.
    pub fn hello(node: u64, cluster_id: &str) -> PeerHello {
        PeerHello {
            versions: PEER_VERSIONS,
            node,
            core: 0,
            cluster_id: cluster_id.to_owned(),
            wants_core: 0,
            purpose: Purpose::Messages,
            store: StoreInfo::default(),
            vote_hold_ms: 500,
            level: Level(u16::MAX),
            relay_to: None,
            run: None,
        }
    }

    /// Returns the handshake of a core of a running node, with the id of its data directory, which the node
    /// reports to any process.
    pub fn imitate(node: &Node, cluster_id: &str, asker: u64) -> io::Result<PeerHello> {
        let identity = PeerHello { purpose: Purpose::Identity, ..FakePeer::hello(asker, cluster_id) };
        let store = FakePeer::dial(node.peer, &identity)?.wait_accepted()?.store;
        Ok(PeerHello { store, ..FakePeer::hello(node.id, cluster_id) })
    }

    /// Connects and sends the handshake without waiting for the answer.
    pub fn dial(address: SocketAddr, hello: &PeerHello) -> io::Result<FakePeer> {
        let stream = TcpStream::connect_timeout(&address, PATIENCE)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        let mut fake_peer = FakePeer { stream, encoder: PeerEncoder::new(1 << 20, 64 << 20) };
        let mut frame = BytesMut::new();
        fake_peer.encoder.hello(hello, &mut frame).expect("a hello within the frame limit");
        fake_peer.stream.write_all(&frame)?;
        Ok(fake_peer)
    }

    /// Waits for the answer to the handshake.
    pub fn wait_accepted(&mut self) -> io::Result<PeerHelloReply> {
        let mut decoder = FrameDecoder::new(64 << 10, 64 << 20);
        loop {
            if let Some(frame) = decoder.next_frame().map_err(io::Error::other)? {
                return match frame.kind {
                    FrameKind::PeerHelloReply => decode_peer_hello_reply(&frame).map_err(io::Error::other),
                    other => Err(io::Error::other(format!("instead of a hello came {other:?}"))),
                };
            }
            match self.stream.read(decoder.unfilled())? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => decoder.advance(count),
            }
        }
    }

    /// Sends messages in as few frames as possible.
    pub fn send(&mut self, messages: &[GroupMessage]) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        self.encoder.messages(messages, &mut bytes).map_err(io::Error::other)?;
        self.stream.write_all(&bytes)
    }

    /// Waits until the node has closed the connection, and ignores what it sends before.
    pub fn wait_closed(mut self) -> io::Result<()> {
        let mut said = [0; 4096];
        loop {
            match self.stream.read(&mut said) {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}
