//! A watch as server-sent events.
//!
//! A task of its own takes the answers of the shards, also while the client reads nothing. So all that waits for a slow client
//! counts as memory of its connection.

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flume::r#async::RecvStream;
use futures_lite::FutureExt;
use net::keys::changes::Filter;
use net::keys::watch::Start;
use net::transport::keys::Watcher;
use net::transport::runtime;

use super::authorize::denied;
use super::memory::Memory;
use super::pages::failed;
use super::programs::Database;
use super::stream::Line;
use crate::access::Caller;
use crate::driver::executor::within;
use crate::driver::gateway::Gateway;
use crate::frontends::http::event_source::{CONTENT_TYPE, RETRY, failure};
use crate::frontends::http::reply::{Problem, Reply};
use crate::frontends::http::scan;

/// Silence after which the position is sent. It keeps proxies from closing the connection, and shows that the client is gone.
const QUIET_MAX: Duration = Duration::from_secs(5);
/// A piece of the body ends with the event that reaches this size.
const PIECE_BYTES: usize = 16 << 10;
/// Room for a usual event.
const EVENT_BYTES: usize = 512;
/// Memory of the poll for one shard, on this node, in addition to its key.
const POLL_BYTES: usize = 1 << 10;

/// The pieces of a body that has no end. Dropping it ends the watch.
pub(super) struct Events {
    pub pieces: RecvStream<'static, Bytes>,
    _task: runtime::Task<()>,
}

/// Starts a watch. Returns the head of the reply with the first piece, and the later ones.
pub(super) async fn open(
    database: Database<'_>,
    filter: Filter,
    start: &Start,
    caller: Caller,
    line: &Line,
) -> Result<(Reply, Events), Problem> {
    let (gateway, memory) = (database.gateway.clone(), line.memory.clone());
    let watcher =
        Watcher::start(gateway.clone(), database.keys(), filter.clone(), start).await.map_err(failed)?;
    let start = format!("{RETRY}id: {}\n\n", watcher.watch.position());
    // The last header keeps nginx from collecting the events.
    let reply = Reply::new(200, CONTENT_TYPE, start).with("x-accel-buffering", "no");
    let (sender, pieces) = flume::bounded(0);
    let source = Source { gateway, watcher, filter, namespace: database.namespace, caller, memory };
    Ok((reply, Events { pieces: pieces.into_stream(), _task: runtime::spawn(source.run(sender)) }))
}

struct Source {
    gateway: Gateway,
    watcher: Watcher<Gateway>,
    filter: Filter,
    namespace: u8,
    caller: Caller,
    memory: Rc<Memory>,
}

impl Source {
    async fn run(mut self, sender: flume::Sender<Bytes>) {
        let Err(problem) = self.send_events(&sender).await else { return };
        drop(self.watcher);
        self.memory.replying(0);
        let _ = sender.send_async(failure(problem).into()).await;
    }

    async fn send_events(&mut self, sender: &flume::Sender<Bytes>) -> Result<(), Problem> {
        let polls_bytes = (POLL_BYTES + self.filter.key.len()) * self.watcher.watch.shards();
        let mut last_sent = Instant::now();
        while !self.gateway.is_draining() {
            let mut piece = self.next_piece();
            if piece.is_empty() {
                self.memory.replying(polls_bytes);
                match within(QUIET_MAX.saturating_sub(last_sent.elapsed()), self.watcher.step()).await {
                    Some(stepped) => {
                        stepped.map_err(failed)?;
                        continue;
                    }
                    // An idle watch advances too.
                    None => piece = format!("id: {}\n\n", self.watcher.watch.position()).into(),
                }
            }
            let range = self.filter.range();
            self.caller
                .check(|user| user.check_range(self.namespace, &range, self.filter.has_values))
                .map_err(denied)?;
            let (bytes, mut sent) = (piece.capacity(), sender.send_async(piece.into()));
            loop {
                self.memory.replying(polls_bytes + bytes + self.watcher.watch.bytes());
                let is_sent = async { Ok((&mut sent).await.is_ok()) };
                let stepped = async { self.watcher.step().await.map(|()| false) };
                if is_sent.or(stepped).await.map_err(failed)? {
                    break;
                }
                if sender.is_disconnected() {
                    return Ok(());
                }
            }
            last_sent = Instant::now();
            runtime::yield_if_needed().await;
        }
        Ok(())
    }

    /// Takes the events that wait.
    fn next_piece(&mut self) -> Vec<u8> {
        let (watch, mut piece) = (&mut self.watcher.watch, Vec::new());
        let push = |piece: &mut Vec<u8>, texts: [&str; 3]| {
            texts.into_iter().for_each(|text| piece.extend_from_slice(text.as_bytes()));
        };
        while piece.len() < PIECE_BYTES
            && let Some(event) = watch.next_event()
        {
            piece.reserve(EVENT_BYTES);
            push(&mut piece, ["event: ", event.name(), "\ndata: "]);
            match event.item() {
                Some(item) => serde_json::to_writer(&mut piece, &scan::listed(item)).expect("names are text"),
                None => piece.extend_from_slice(b"{}"),
            }
            push(&mut piece, ["\nid: ", &watch.position(), "\n\n"]);
        }
        piece
    }
}
