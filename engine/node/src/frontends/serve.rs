//! Serves the ports of the front ends: the first core accepts, and spreads the connections over all cores.

use std::cell::OnceCell;
use std::io::{Read, Write};
use std::mem;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use net::transport::runtime;

use super::http::requests::Requests;
use super::http::socket as http_socket;
use super::redis::{Registry, socket as redis_socket};
use crate::access::watch::STARTING;
use crate::driver::early::EarlyPort;
use crate::driver::gateway::Gateway;
use crate::driver::listeners::accept_sockets;
use crate::driver::{ConnectionSlot, MeshMessage, Port, Protocol, ServeFrontend, Service, Visitor};

/// The front ends of one core, before their start.
pub(crate) struct Frontends {
    /// The Redis connections of the node.
    redis: Arc<Registry>,
    /// Counts the HTTP requests of the node.
    http: Arc<Requests>,
    /// Empty except on the first core.
    sockets: Sockets,
}

/// The listening sockets of the front ends.
#[derive(Default)]
pub(crate) struct Sockets {
    pub all: Vec<(Service, TcpListener)>,
    /// Answers HTTP until the first core serves.
    pub early: Vec<EarlyPort>,
}

/// The front ends of one core, after their start.
struct Serving {
    gateway: Gateway,
    registry: Arc<Registry>,
    http: Rc<http_socket::HttpServer>,
    /// Shared by the Redis connections of this core. Created for the first of them.
    redis: OnceCell<Rc<redis_socket::RedisServer>>,
}

impl Frontends {
    /// Returns the front ends of all `cores` of a node. The first core accepts the connections.
    pub fn all(cores: u32, mut sockets: Sockets) -> Vec<Frontends> {
        let (redis, http) = (Arc::<Registry>::default(), Arc::<Requests>::default());
        (0..cores)
            .map(|_| Frontends { redis: redis.clone(), http: http.clone(), sockets: mem::take(&mut sockets) })
            .collect()
    }

    /// Starts to accept connections. Returns the function that serves connections from other cores.
    pub(crate) fn start(self, gateway: Gateway) -> ServeFrontend {
        redis_socket::follow_readiness(&gateway, &self.redis);
        let http = http_socket::HttpServer::new(gateway.config(), self.http);
        let serving =
            Rc::new(Serving { gateway, registry: self.redis, http: Rc::new(http), redis: OnceCell::new() });
        drop(self.sockets.early);
        for (service, listener) in self.sockets.all {
            if service == Service::Redis(Port::OneShard)
                && let Some(address) = &serving.gateway.config().listen.resp_one_shard
            {
                serving.registry.open_one_shard(address);
            }
            runtime::spawn(accept(serving.clone(), service, listener)).detach();
        }
        Box::new(move |visitor, slot| serving.serve(visitor, slot))
    }
}

impl Serving {
    /// Serves a connection that this or another core has accepted.
    fn serve(&self, visitor: Visitor, slot: ConnectionSlot) {
        let gateway = || self.gateway.clone();
        let new = || Rc::new(redis_socket::RedisServer::new(gateway(), self.registry.clone()));
        let redis = || self.redis.get_or_init(new).clone();
        match visitor {
            Visitor::New(Service::Http, fd) => {
                runtime::spawn(http_socket::serve(gateway(), self.http.clone(), fd, slot))
            }
            Visitor::New(Service::Redis(port), fd) => {
                let (gateway, redis) = (gateway(), redis());
                if gateway.guard().is_confirmed() {
                    runtime::spawn(redis_socket::serve(redis, port, fd, slot))
                } else {
                    runtime::spawn(async move {
                        match gateway.wait_for_confirmed_users().await {
                            true => redis_socket::serve(redis, port, fd, slot).await,
                            false => refuse(fd, &format!("LOADING {STARTING}")),
                        }
                    })
                }
            }
            Visitor::Moving(packed) => runtime::spawn(redis_socket::resume(redis(), packed, slot)),
        }
        .detach();
    }
}

/// Accepts connections for another protocol, and distributes them over the cores.
async fn accept(serving: Rc<Serving>, service: Service, listener: TcpListener) {
    let mesh = serving.gateway.mesh();
    let mut next_core = 0;
    let admit = |fd: OwnedFd| {
        let Some(slot) = take_slot(&serving, service) else {
            serving.registry.rejected.fetch_add(1, Ordering::Relaxed);
            return refuse(fd, "ERR max number of clients reached");
        };
        let core = next_core;
        next_core = (next_core + 1) % mesh.cores();
        match core {
            core if core == mesh.core => serving.serve(Visitor::New(service, fd), slot),
            core => mesh.send(core, MeshMessage::Frontend(Visitor::New(service, fd), slot)),
        }
    };
    accept_sockets(listener, admit).await;
}

/// Takes a slot for one more connection of another protocol. If there is none, a client that has not logged in
/// is disconnected, or a Redis client that never sent a command. Otherwise an HTTP client gets a slot for health
/// requests only.
fn take_slot(serving: &Serving, service: Service) -> Option<ConnectionSlot> {
    let mesh = serving.gateway.mesh();
    let limit = mesh.node.connections_max();
    if service == Service::Http {
        let (slot, excess) = mesh.take_slot(Protocol::Http, limit);
        return Some(if excess == 0 || mesh.node.anonymous.close_oldest() {
            slot
        } else {
            mesh.probe_slot()
        });
    }
    let (slot, excess) = mesh.take_slot(Protocol::Redis, limit);
    (excess == 0 || mesh.node.anonymous.close_oldest() || redis_socket::close_silent(&serving.registry))
        .then_some(slot)
}

/// Refuses a Redis client. The error is sent only if this needs no waiting.
fn refuse(fd: OwnedFd, error: &str) {
    let mut stream = TcpStream::from(fd);
    let sent = stream.set_nonblocking(true).and_then(|()| {
        // Closing a socket with unread input resets the connection, and the client may then miss the error.
        let _ = stream.read(&mut [0; 4096]);
        stream.write_all(format!("-{error}\r\n").as_bytes())
    });
    tracing::debug!(sent = sent.is_ok(), error, "refused a Redis connection");
}
