//! Probes: one for each shard and node, on a connection with the binary protocol that stays open whatever the
//! node does. They detect when a shard accepts no writes, without the retries of a client library, and
//! whether a node that was stopped or cut off answers reads with old data.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine_sim::sim::history::Nanos;
use net::protocol::{Answer, MutationOutcome, Reply};
use net::types::RequestId;

use super::journal::Who;
use super::load::spawn;
use super::shared::Shared;
use crate::harness::{Cluster, Incoming, Wire, get_op, put_op};

/// Time between two requests.
const PACE: Duration = Duration::from_millis(100);
/// Limit on the unanswered requests of a connection: a node may be stopped for long.
const UNANSWERED_MAX: usize = 400;

/// A probe of one shard at one node.
struct Probe {
    shared: Arc<Shared>,
    node: u64,
    address: SocketAddr,
    shard: u32,
    key: Bytes,
    /// Latest version of the key that was acknowledged to any probe.
    newest: Arc<AtomicU64>,
}

/// A pending request: its start, and for a read the latest version known at that time.
struct Asked {
    at: Nanos,
    newest: Option<u64>,
}

/// Starts the probes.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>) -> Vec<JoinHandle<()>> {
    let mut threads = Vec::new();
    for shard in shared.map.shards.iter().filter(|shard| shard.slots.is_some()) {
        let newest = Arc::new(AtomicU64::new(0));
        for node in cluster.nodes() {
            let probe = Probe {
                shared: Arc::clone(shared),
                node: node.id,
                address: node.binary,
                shard: shard.id,
                key: shared.key_in(shard.id, "probe-"),
                newest: Arc::clone(&newest),
            };
            threads.push(spawn(&format!("probe {}/{}", shard.id, node.id), move || probe.run()));
        }
    }
    threads
}

impl Probe {
    fn run(self) {
        while self.shared.is_running() {
            if let Ok((wire, _)) = Wire::connect(self.address, None) {
                // If the connection breaks, the next round creates a new one.
                let _ = self.ask(wire);
            }
            thread::sleep(PACE);
        }
    }

    fn ask(&self, mut wire: Wire) -> io::Result<()> {
        let mut asked: BTreeMap<RequestId, Asked> = BTreeMap::new();
        while self.shared.is_running() {
            if asked.len() < UNANSWERED_MAX {
                let (write, read) = (put_op(self.key.clone(), "probe"), get_op(self.key.clone()));
                let at = self.shared.journal.now();
                asked.insert(wire.send(self.shard, write)?, Asked { at, newest: None });
                let newest = Some(self.newest.load(Ordering::SeqCst));
                let at = self.shared.journal.now();
                asked.insert(wire.send(self.shard, read)?, Asked { at, newest });
            }
            let next = Instant::now() + PACE;
            while let Some(left) = next.checked_duration_since(Instant::now()) {
                match wire.receive(left) {
                    Ok(Incoming::Reply(reply)) => {
                        if let Some(asked) = asked.remove(&reply.id) {
                            self.judge(&asked, reply);
                        }
                    }
                    Ok(_) => return Ok(()),
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn judge(&self, asked: &Asked, reply: Reply) {
        self.shared.answered(Who::Node(self.node));
        match (reply.result, asked.newest) {
            (Ok(Answer::Written { outcomes, .. }), None) => {
                self.shared.answered(Who::Shard(self.shard));
                if let [MutationOutcome::Put { version }] = outcomes[..] {
                    self.newest.fetch_max(version, Ordering::SeqCst);
                }
            }
            (Ok(Answer::Value { value, .. }), Some(newest)) => {
                let version = value.map_or(0, |value| value.version);
                if version < newest {
                    let (node, shard) = (self.node, self.shard);
                    let what = format!(
                        "a read is stale: node {node} answered for shard {shard} with version {version}, when {newest} had been acknowledged before it was asked"
                    );
                    self.shared.journal.wrong_since(asked.at, what);
                }
            }
            // This node does not lead or cannot serve now; the other probes cover the shard.
            _ => {}
        }
    }
}
