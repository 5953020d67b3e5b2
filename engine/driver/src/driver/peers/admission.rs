//! Decides whether the process at the other end of a new connection is its node, or runs on a copy of the node's data
//! directory. The process at the address in the cluster map has precedence.

use net::peer::{PeerHello, Run};
use net::protocol::{ErrorCode, ErrorReport};

use super::Peers;
use crate::core::Event;
use crate::driver::clients::report;
use crate::driver::{copies, handshake};
use crate::lock;

impl Peers {
    /// Returns the description of this process for a node.
    pub fn introduce(&self, node: u64) -> Run {
        lock(&self.runs).introduce(node)
    }

    /// Admits a process of `node` with the data directory `store`. Processes of earlier releases have no `run`.
    pub async fn admit(&self, node: u64, store: u64, run: Option<Run>) -> Result<(), ErrorReport> {
        let (Some(run), Some(known)) = (run, self.map.node(node)) else { return Ok(()) };
        let (is_admitted, is_old) = {
            let runs = lock(&self.runs);
            (runs.has_admitted(node, &run), runs.knows_later(node, store, &run))
        };
        let has_moved = run.address != known.peer_addr;
        if !is_admitted && (has_moved || self.is_linked(node)) {
            let other =
                handshake::ask_identity(&self.config, (self.store(), None), node, &known.peer_addr).await;
            match other.map(|(_, _, reply)| reply) {
                Ok(reply) if reply.run.as_ref().is_some_and(|other| other.id == run.id) => {}
                // That is a duplicate node id, which `accept` refuses.
                Ok(reply) if reply.store.store != store => return Ok(()),
                Err(_) if !(has_moved && is_old) => {}
                _ => return Err(report(ErrorCode::WrongCluster, copies::sighting(node, &run.address))),
            }
        }
        if lock(&self.runs).admit(node, store, &run) {
            tracing::error!(
                witness = node,
                "the data directory is an old copy: another node has known this one in a later state. {}",
                copies::CATCHING_UP
            );
        }
        Ok(())
    }

    /// Handles the run in a hello that only asks for this node's identity.
    pub(crate) fn on_question(&self, hello: &PeerHello, run: &Run) {
        let mut runs = lock(&self.runs);
        if run.is_copy {
            tracing::warn!("{}", copies::sighting(hello.node, &run.address));
        } else if runs.has_admitted(hello.node, run) {
            runs.admit(hello.node, hello.store.store, run);
        }
    }

    /// Tells the core if the node was set back. Call it before the core gets any message of a connection.
    pub(crate) fn report_set_back(&self) {
        if lock(&self.runs).was_set_back() && !self.knows_set_back.replace(true) {
            self.inbox.push(Event::SetBack);
        }
    }
}
