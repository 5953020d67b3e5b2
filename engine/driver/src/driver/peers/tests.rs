//! Tests of the connections that other nodes make to a core.

use std::path::Path;

use glommio::LocalExecutor;
use net::frame::FrameKind;
use net::map::ClusterMap;
use net::transport::Listener;

use super::*;
use crate::core::Event;

const SOON: Duration = Duration::from_secs(5);

/// A core of node 1, in a cluster of a feature level, and a listener for its connections.
struct Node {
    peers: Rc<Peers>,
    listener: Listener,
}

impl Node {
    fn new(level: Level) -> Node {
        let text = "[node]\nid = 1\ndata_dir = \"d\"\n[listen]\nbinary = \"127.0.0.1:1\"\npeer = \"127.0.0.1:11\"\n\
                    [cluster]\nid = \"test\"\n[[cluster.nodes]]\nid = 1\nbinary = \"127.0.0.1:1\"\n\
                    peer = \"127.0.0.1:11\"\n";
        let config = Arc::new(Config::parse(text, Path::new("test")).unwrap());
        let map = CurrentMap::new(Arc::new(ClusterMap { level, ..ClusterMap::default() }));
        let (store, inbox) = (StoreInfo::default(), Rc::default());
        let peers =
            Peers::new(config, &Mesh::all(1)[0], map, store, Nanos::ZERO, ConnectionConfig::default(), inbox);
        Node { peers: Rc::new(peers), listener: Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap() }
    }

    /// Connects to this core as a core of node 2 that supports a feature level. Returns the connection, and the kind of
    /// the answer to the hello.
    async fn connect(&self, core: u32, level: Level) -> (Connection, FrameKind) {
        let config = ConnectionConfig::default();
        let mut theirs = Connection::connect(self.listener.local_addr(), SOON, config).await.unwrap();
        let ours = Connection::from_fd(self.listener.accept().await.unwrap(), config).unwrap();
        let hello = PeerHello { node: 2, core, level, ..self.peers.hello(0, Purpose::Messages) };
        glommio::spawn_local(self.peers.clone().accept(ours.into_handoff(), hello)).detach();
        let answer = theirs.read_frame().await.unwrap().unwrap();
        (theirs, answer.kind)
    }

    /// Waits until the core learns that a connection was lost. Returns true if it still counts as connected.
    async fn lost(&self) -> bool {
        let begun = Instant::now();
        while begun.elapsed() < SOON {
            match self.peers.inbox.pop() {
                Some(Event::PeerLost { node: 2, is_connected }) => return is_connected,
                Some(_) => {}
                None => glommio::timer::sleep(Duration::from_millis(5)).await,
            }
        }
        panic!("no connection was lost");
    }
}

#[test]
fn a_node_is_connected_as_long_as_it_has_any_connection() {
    LocalExecutor::default().run(async {
        let node = Node::new(Level(8));
        let (first, _) = node.connect(0, Level(8)).await;
        let (second, _) = node.connect(0, Level(8)).await;
        assert!(node.lost().await, "a newer connection has replaced the first one");
        drop(first);
        let (other, _) = node.connect(1, Level(8)).await;
        drop(second);
        assert!(node.lost().await, "the other core is still connected");
        drop(other);
        assert!(!node.lost().await);
    });
}

#[test]
fn a_node_whose_level_is_too_low_by_now_is_refused() {
    LocalExecutor::default().run(async {
        let node = Node::new(Level(9));
        let (_old, answer) = node.connect(0, Level(8)).await;
        assert_eq!((answer, node.peers.is_linked(2)), (FrameKind::Error, false));
        let (_new, answer) = node.connect(0, Level(9)).await;
        assert!(answer != FrameKind::Error && node.peers.is_linked(2), "{answer:?}");
    });
}

#[test]
fn a_commit_index_travels_with_the_next_message_or_alone_after_a_delay() {
    LocalExecutor::default().run(async {
        let node = Node::new(Level(8));
        let (mut theirs, _) = node.connect(0, Level(8)).await;
        let message = |body| GroupMessage { group: 1, from: 1, to: 2, term: 1, body, time_ms: None };
        let commit = |commit| message(GroupBody::Heartbeat { commit, round: 0 });
        let read = message(GroupBody::ReadIndexResponse { context: 1, index: Some(9) });
        let heartbeat = message(GroupBody::Heartbeat { commit: 2, round: 1 });
        // The second message of each case, and whether the two may share a frame. After a read, the follower needs the
        // commit index at once.
        for (second, may_share) in [(heartbeat, true), (commit(2), true), (read, true), (commit(9), false)] {
            let (sent, begun) = ([commit(1), second], Instant::now());
            sent.iter().for_each(|message| node.peers.send(2, 0, vec![message.clone()]));
            let was_quick = begun.elapsed() < COMMIT_DELAY;
            let mut frames: Vec<Vec<GroupMessage>> = Vec::new();
            while frames.concat().len() < sent.len() {
                frames.push(decode(&theirs.read_frame().await.unwrap().unwrap()).unwrap().0);
            }
            assert_eq!(frames.concat(), sent);
            assert!(!was_quick || (frames.len() == 1) == may_share, "{frames:?}");
        }
    });
}
