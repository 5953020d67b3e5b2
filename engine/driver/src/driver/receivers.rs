//! The tasks that receive from the storage threads and from the other cores.

use std::rc::Rc;

use net::transport::runtime;

use super::{Driver, MeshMessage, ServeFrontend, listeners};
use crate::core::Event;
use crate::host::fatal::{self, Reason};

impl Driver {
    pub(super) async fn receive_from_store(self: Rc<Self>) {
        while let Ok(batch) = self.store.events.recv_async().await {
            batch.into_iter().for_each(|event| self.inbox.push(event));
        }
        fatal::abort(Reason::ThreadGone { thread: "apply" });
    }

    pub(super) async fn receive_from_cores(self: Rc<Self>, serve_frontend: ServeFrontend) {
        loop {
            self.on_message(self.mesh.receive().await, &serve_frontend);
        }
    }

    fn on_message(self: &Rc<Self>, message: MeshMessage, serve_frontend: &ServeFrontend) {
        match message {
            MeshMessage::Client(handoff, caller, slot) => {
                listeners::serve_client(self, handoff, caller, slot)
            }
            MeshMessage::Frontend(visitor, slot) => serve_frontend(visitor, slot),
            MeshMessage::Relay(handoff, target) => {
                runtime::spawn(self.clone().relay(handoff, target)).detach();
            }
            MeshMessage::Peer(handoff, hello) => listeners::serve_peer(self, handoff, *hello),
            MeshMessage::Request(origin, request) => {
                self.inbox.push_forwarded(Event::Request { origin, request })
            }
            MeshMessage::Reply(connection, reply) => self.inbox.push(Event::Forwarded { connection, reply }),
            MeshMessage::Status(status) => self.inbox.push(Event::Sibling(status)),
            MeshMessage::FoundEmpty(shard) => self.inbox.push(Event::FoundEmpty(shard)),
            MeshMessage::PeerCores(node, cores) => self.inbox.push(Event::PeerCores { node, cores }),
            MeshMessage::Map(news) => self.inbox.push(Event::Map(news)),
            MeshMessage::Reports(reports) => self.inbox.push(Event::Reports(reports)),
            MeshMessage::Stores(core, figures) => self.on_store_stats(core, figures),
            MeshMessage::SplitMessage(message) => self.inbox.push(Event::SplitMessage(message)),
            MeshMessage::Reload(config) => self.reload(&config),
            MeshMessage::Stop => self.stop(),
        }
    }
}
