//! The Redis port of one core: its connections, and their access to the node.
//!
//! One task per connection does all its work, once per wake-up: it takes the available answers, starts all
//! commands that have arrived, and sends the replies in the order of the commands.

mod answers;
mod blocking;
mod connection;
mod lane;
mod lookups;
mod record;
mod refusals;
mod tasks;
mod wait;
mod work;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::BytesMut;
use net::map::ClusterMap;
use net::resp::DecoderLimits;

use super::{Facts, Node, Registry};
use crate::access::Guard;
use crate::config::Address;
use crate::driver::client_memory::Budget;
use crate::driver::gateway::{Gateway, Mode};
use crate::host;
use crate::pipeline::Longest;
use crate::width::usize_of;

pub(crate) use connection::lifetime::{resume, serve};
pub(crate) use tasks::follow_readiness;

/// Limit on the size of a request, unless two values need more.
const REQUEST_BYTES_MAX: usize = 128 << 20;
/// Redis takes a longer argument for a mistake in the protocol. A shorter one that exceeds a limit gets an error that names it.
const BULK_BYTES_MAX: usize = 512 << 20;
/// Size that every request may have in addition to two values.
const REQUEST_ROOM_BYTES: usize = 16 << 20;

/// Time without a command after which a new connection may be closed to make room for another one.
const SILENT_FOR_MS: u64 = 3_000;

/// Closes the oldest connection whose client has never sent a command, or has not sent the password. Returns
/// true if there was one. Redis allows clients to be silent forever; so does this node, as long as it has
/// room.
pub(crate) fn close_silent(registry: &Registry) -> bool {
    registry.disconnect_silent((wall_us() / 1000).saturating_sub(SILENT_FOR_MS), shut_down)
}

/// Ends both directions of a connection in the registry, which wakes its task on any core.
fn shut_down(fd: i32) {
    // SAFETY: shutdown(2) accesses no memory. The registry lists a connection only as long as its
    // descriptor is open.
    unsafe { libc::shutdown(fd, libc::SHUT_RDWR) };
}

/// Lets the clients of Sentinel follow the node's [`super::vitals`]. Call this after each observation.
fn guide_sentinel_clients(gateway: &Gateway, registry: &Registry) {
    for port in registry.sentinel.observe(gateway.uptime(), gateway.live_nodes(), &registry.vitals) {
        tracing::warn!(%port, "closing the connections of a Redis port, so that the clients of Sentinel move to another node");
        // Each connection finds the end of its input, and still answers the commands that it has started.
        registry.each_at(&port, |fd| {
            // SAFETY: as in `shut_down`.
            unsafe { libc::shutdown(fd, libc::SHUT_RD) };
        });
    }
}

/// The state that all Redis connections of a core share.
pub(crate) struct RedisServer {
    gateway: Gateway,
    /// The Redis connections of the node.
    registry: Arc<Registry>,
    limits: DecoderLimits,
    longest: Longest,
    output_bytes_max: usize,
    /// The shared receive buffer: idle connections need none of their own.
    pool: RefCell<BytesMut>,
    budget: Budget,
    recorder: record::Recorder,
}

impl RedisServer {
    pub fn new(gateway: Gateway, registry: Arc<Registry>) -> RedisServer {
        let limits = &gateway.config().limits;
        let bulk_bytes_max = usize_of(limits.value_bytes_max.max(limits.key_bytes_max));
        let output_bytes_max = usize_of(limits.connection_bytes_max);
        // A command that writes more than may be in flight would never succeed.
        let request_bytes_max = usize_of(limits.inflight_bytes_max / 4 * 3).min(REQUEST_BYTES_MAX);
        registry.use_messages(&gateway.node_state().messages);
        registry.sentinel.configure(gateway.config());
        RedisServer {
            limits: DecoderLimits {
                bulk_bytes_max: bulk_bytes_max.max(BULK_BYTES_MAX),
                request_bytes_max: request_bytes_max.max(2 * bulk_bytes_max + REQUEST_ROOM_BYTES),
                ..DecoderLimits::default()
            },
            longest: Longest {
                key_bytes: usize_of(limits.key_bytes_max),
                value_bytes: usize_of(limits.value_bytes_max),
            },
            output_bytes_max,
            pool: RefCell::default(),
            budget: Budget::new(gateway.node_state(), gateway.config()),
            recorder: record::Recorder::new(&registry),
            registry,
            gateway,
        }
    }

    fn mode(cluster: bool) -> Mode {
        if cluster { Mode::LocalOnly } else { Mode::Proxy }
    }
}

pub(super) fn wall_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

impl Node for RedisServer {
    fn id(&self) -> u64 {
        self.gateway.config().node.id
    }

    fn wall_us(&self) -> u64 {
        wall_us()
    }

    fn shard_of_slot(&self, slot: u16) -> u32 {
        self.gateway.shard_of_slot(slot)
    }

    fn leader_of(&self, shard: u32) -> Option<u64> {
        self.gateway.leader_of(shard)
    }

    fn hosts(&self, shard: u32) -> bool {
        self.gateway.hosts(shard)
    }

    fn cluster_address(&self, node: u64) -> Option<String> {
        self.gateway.node(node)?.resp_cluster_addr
    }

    fn is_linked(&self, node: u64) -> bool {
        node == self.id() || self.gateway.is_alive(node)
    }

    fn map(&self) -> ClusterMap {
        self.gateway.map()
    }

    fn guard(&self) -> &Arc<Guard> {
        self.gateway.guard()
    }

    fn password(&self) -> Option<&str> {
        self.gateway.config().resp.password.reveal()
    }

    fn allows_debug(&self) -> bool {
        self.gateway.config().resp.debug_commands
    }

    fn value_bytes_max(&self) -> usize {
        self.longest.value_bytes
    }

    fn key_bytes_max(&self) -> usize {
        self.longest.key_bytes
    }

    fn client_bytes_max(&self) -> usize {
        usize_of(self.gateway.config().limits.client_bytes_max)
    }

    fn registry(&self) -> &Registry {
        &self.registry
    }

    fn cached_scripts(&self) -> usize {
        self.gateway.cached_scripts()
    }

    fn evicted_clients(&self) -> u64 {
        self.gateway.node_state().client_memory.closed()
    }

    fn shut_down(&self, fd: i32) {
        shut_down(fd);
    }

    fn facts(&self, on_cluster_port: bool) -> Facts {
        let config = self.gateway.config();
        let map = self.map();
        let listen = if on_cluster_port { &config.listen.resp_cluster } else { &config.listen.resp };
        Facts {
            node: config.node.id,
            on_cluster_port,
            bind: listen.as_ref().map(|address| address.host().to_owned()).unwrap_or_default(),
            port: listen.as_ref().map_or(0, Address::port),
            dir: config.node.data_dir.display().to_string(),
            uptime_s: self.gateway.uptime().as_secs(),
            wall_us: wall_us(),
            cores: self.gateway.mesh().cores(),
            connections_max: self.gateway.node_state().connections_max(),
            resident_bytes: host::resident_bytes(),
            led: map.shards.iter().filter(|shard| shard.leader == Some(config.node.id)).count(),
            cpu_us: crate::host::cpu_us(),
        }
    }
}
