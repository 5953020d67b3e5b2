//! The tasks that receive from the storage threads and from the other cores.

use std::rc::Rc;

use super::{Driver, MeshMessage, Message, ServeFrontend, Visitor, listeners};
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
            match self.mesh.receive_any().await {
                Message::Released(message) => self.on_message(message, &serve_frontend),
                Message::Frontend(visitor, slot) => serve_frontend(visitor, slot),
                Message::Status(status) => self.inbox.push(Event::Sibling(status)),
                Message::FoundEmpty(shard) => self.inbox.push(Event::FoundEmpty(shard)),
                Message::Relay(handoff, target) => {
                    glommio::spawn_local(self.clone().relay(handoff, target)).detach();
                }
            }
        }
    }

    fn on_message(self: &Rc<Self>, message: MeshMessage, serve_frontend: &ServeFrontend) {
        match message {
            MeshMessage::Client(handoff, caller, slot) => {
                listeners::serve_client(self, handoff, caller, slot)
            }
            MeshMessage::Frontend(kind, fd, slot) => serve_frontend(Visitor::New(kind.service(), fd), slot),
            MeshMessage::Peer(handoff, hello) => listeners::serve_peer(self, handoff, hello),
            MeshMessage::Request(origin, request) => {
                self.inbox.push_forwarded(Event::Request { origin, request })
            }
            MeshMessage::Reply(connection, reply) => self.inbox.push(Event::Forwarded { connection, reply }),
            MeshMessage::Map(news) => self.inbox.push(Event::Map(news)),
            MeshMessage::Reports(reports) => self.inbox.push(Event::Reports(reports)),
            MeshMessage::Stores(core, figures) => self.on_store_stats(core, figures),
            MeshMessage::SplitMessage(message) => self.inbox.push(Event::SplitMessage(message)),
            MeshMessage::Reload(config) => self.reload(&config),
            MeshMessage::Stop => self.stop(),
        }
    }
}
