//! Fetches the messages of all shards while the node has subscribers. It runs on the first core.
//!
//! Each shard has a task that asks its leader for the messages after a log index. Indexes are the same on all replicas,
//! so a new leader continues where the old one stopped. It makes no difference whether this node has a replica, and a
//! replica that lags here delays nothing.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::protocol::{Access, Answer, Op, Program, ReadConsistency};
use net::resp::{Value, decode_value};
use net::transport::runtime;

use super::notifications::Notifier;
use super::{Bell, Hub, Mailbox};
use crate::cluster::notifications::Flags;
use crate::cluster::settings;
use crate::driver::gateway::{Gateway, Mode};
use crate::driver::{Driver, executor};
use crate::machine::names::MESSAGES;
use crate::machine::redis::Message;

/// Time for which a leader holds a request without messages.
const HOLD_MS: u64 = 2_000;
/// Pause after a failed request.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Pause between two looks at the cluster map.
const LOOK: Duration = Duration::from_millis(50);
/// Time for which the node goes on after its last subscriber. Many clients subscribe for one message at a time.
const LINGER: Duration = Duration::from_secs(2);
/// Positions that are no index: the present, and the split that made the shard.
const NOW: &str = "$";
const BIRTH: u64 = 0;

/// The position of this node in the messages of a shard.
struct Cursor {
    gateway: Gateway,
    shard: u32,
    /// The first slot of the shard, which it keeps in a split.
    slot: u16,
    /// The index up to which the messages are delivered.
    after: Cell<Option<u64>>,
    /// Rings when that has changed.
    moved: Bell,
}

/// A leader's answer.
enum Fetched {
    /// The messages up to an index, and the channels that have lost some.
    Messages(u64, Vec<Message>, Vec<Bytes>),
    /// The leader no longer has all the messages that were asked for.
    Gap,
}

/// The tasks of a node with subscribers. Dropping them ends them.
#[derive(Default)]
struct Tasks {
    /// By the first slot of the shard.
    shards: BTreeMap<u16, (Rc<Cursor>, runtime::Task<()>)>,
    nodes: BTreeMap<u64, runtime::Task<()>>,
    notifier: Option<Notifier>,
    /// Serves [`Hub::caught_up`].
    catching_up: Option<runtime::Task<()>>,
}

impl Driver {
    /// Serves the subscribers of the node, as long as it runs.
    pub(in crate::driver) async fn follow_messages(self: Rc<Self>) {
        let hub = &self.mesh.node.messages;
        loop {
            hub.demand.rung().await;
            if !hub.read().subscribers.is_empty() {
                self.serve_subscribers().await;
            }
        }
    }

    /// Returns when the node has had no subscribers for some time, or stops.
    async fn serve_subscribers(self: &Rc<Self>) {
        let hub = &self.mesh.node.messages;
        let (mut tasks, mut needed_at) = (Tasks::default(), Instant::now());
        let (mut epoch, mut users, mut version) = (0, self.clients.guard.epoch(), 0);
        hub.write().is_serving = true;
        loop {
            if epoch != self.map.epoch() {
                epoch = self.map.epoch();
                self.follow_map(&mut tasks);
            }
            if users != self.clients.guard.epoch() {
                users = self.clients.guard.epoch();
                // Each connection checks its permissions when it wakes.
                hub.each_subscriber(|mailbox| mailbox.bell.ring());
            }
            tasks.notifier.iter().for_each(Notifier::follow_leaders);
            let has_positions = tasks.shards.values().all(|(cursor, _)| cursor.after.get().is_some())
                && tasks.notifier.as_ref().is_none_or(|notifier| notifier.is_ready.get());
            {
                let mut state = hub.write();
                if std::mem::replace(&mut version, state.version) != state.version
                    || !state.subscribers.is_empty()
                {
                    needed_at = Instant::now();
                }
                if needed_at.elapsed() >= LINGER || self.clients.is_draining() {
                    (state.is_following, state.notified_epoch, state.peers) = (false, 0, BTreeMap::new());
                    (state.is_serving, state.led) = (false, None);
                    return state.note_progress();
                }
                state.is_following = has_positions || (state.is_following && state.notified_epoch == epoch);
                if has_positions && std::mem::replace(&mut state.notified_epoch, epoch) != epoch {
                    state.peers.values_mut().for_each(|peer| peer.note(&[]));
                    state.note_progress();
                }
            }
            // A task rings when it has found its position.
            executor::within(LOOK, hub.demand.rung()).await;
        }
    }

    /// Gives each shard and each other node of the map its task.
    fn follow_map(self: &Rc<Self>, tasks: &mut Tasks) {
        let (map, hub) = (self.map.get(), &self.mesh.node.messages);
        let is_start = tasks.shards.is_empty();
        // A child has a higher number than its parent.
        for (shard, slot) in map.shards.iter().filter_map(|shard| Some((shard.id, shard.slots?.first))) {
            let below = tasks.shards.range(..=slot).next_back().map(|(_, (cursor, _))| cursor.clone());
            if below.as_ref().is_some_and(|cursor| cursor.shard == shard) {
                continue;
            }
            let parent = below.filter(|_| !is_start);
            let after = Cell::new(parent.is_some().then_some(BIRTH));
            let cursor = Rc::new(Cursor {
                gateway: Gateway::new(self.clone()),
                shard,
                slot,
                after,
                moved: Bell::default(),
            });
            let task = runtime::spawn(cursor.clone().follow(parent));
            tasks.shards.insert(slot, (cursor, task));
        }
        let flags = Flags(settings::NOTIFICATIONS.get(&map).unwrap_or(0));
        if tasks.notifier.as_ref().is_none_or(|notifier| notifier.flags != flags) {
            tasks.notifier = Some(Notifier::start(Gateway::new(self.clone()), flags, tasks.notifier.take()));
        }
        let cursors = tasks.shards.values().map(|(cursor, _)| cursor.clone()).collect();
        let notified = tasks.notifier.as_ref().expect("it has just started").waiter();
        tasks.catching_up = Some(runtime::spawn(catch_up(hub.clone(), cursors, notified)));
        tasks.nodes.retain(|id, _| map.node(*id).is_some());
        hub.write().peers.retain(|id, _| map.node(*id).is_some());
        for node in map.nodes.iter().filter(|node| node.id != self.config.node.id) {
            tasks.nodes.entry(node.id).or_insert_with(|| self.report_subscriptions(node.id));
        }
    }
}

/// Serves [`Hub::caught_up`]. The calls that gather during one round share the next.
async fn catch_up(hub: Arc<Hub>, cursors: Vec<Rc<Cursor>>, notified: impl AsyncFn()) {
    loop {
        let asked = hub.read().asked;
        if asked == hub.read().served {
            hub.hurry.rung().await;
            continue;
        }
        let all = cursors.iter().cloned().map(|cursor| async move { cursor.caught_up().await });
        futures_lite::future::zip(executor::together(all), notified()).await;
        let mut state = hub.write();
        state.served = asked;
        state.note_progress();
    }
}

impl Cursor {
    fn hub(&self) -> &Hub {
        &self.gateway.node_state().messages
    }

    async fn follow(self: Rc<Self>, parent: Option<Rc<Cursor>>) {
        // A channel that has moved here must not overtake its messages in the parent.
        if let Some(parent) = parent {
            parent.caught_up().await;
        }
        let mut has_gap = false;
        loop {
            match self.fetch(self.after.get(), HOLD_MS).await {
                Fetched::Messages(through, messages, lost) => {
                    if self.after.get().is_none() {
                        self.hub().demand.ring();
                    }
                    // Only now: a client that subscribes again must not fall into the same gap.
                    if std::mem::take(&mut has_gap) {
                        self.hub().each_subscriber(Mailbox::close);
                    }
                    let closed: usize =
                        lost.iter().map(|channel| self.hub().close_subscribers(channel)).sum();
                    if closed > 0 {
                        tracing::warn!(
                            shard = self.shard,
                            closed,
                            "closed the subscribers of busy channels: this node cannot fetch their messages as fast as they \
                             are published; publish less, or use a stream"
                        );
                    }
                    for message in &messages {
                        self.hub().deliver(message);
                        runtime::yield_if_needed().await;
                    }
                    self.after.set(Some(through));
                    self.moved.ring();
                }
                Fetched::Gap => {
                    tracing::warn!(
                        shard = self.shard,
                        "closing the subscribers of this node: it has missed messages that the shard no longer has"
                    );
                    has_gap = true;
                    self.after.set(None);
                }
            }
        }
    }

    /// Waits until the messages that the shard has now are delivered, or their subscribers are closed.
    async fn caught_up(&self) {
        let end = loop {
            if let Fetched::Messages(now, ..) = self.fetch(None, 0).await {
                break now;
            }
        };
        while let after = self.after.get()
            && after < Some(end)
        {
            // The position of an idle shard is old, because its leader holds the request.
            if let Fetched::Messages(through, messages, lost) = self.fetch(after, 0).await
                && (after.is_some() && through >= end && messages.is_empty() && lost.is_empty())
            {
                return;
            }
            if self.after.get() == after {
                executor::within(RETRY_PAUSE, self.moved.rung()).await;
            }
        }
    }

    /// Asks for the messages after an index, or for the present position, until a leader answers.
    async fn fetch(&self, after: Option<u64>, hold_ms: u64) -> Fetched {
        let is_partial = after.is_some();
        let after = after.map_or_else(|| NOW.to_owned(), |index| index.to_string());
        let hold_ms = hold_ms.min(self.gateway.config().limits.request_timeout_ms / 2);
        let args = [MESSAGES.to_owned(), after, hold_ms.to_string()].map(Bytes::from);
        let args = args.into_iter().chain(is_partial.then(|| "partial".into())).collect();
        let consistency = Access::Read(ReadConsistency::Linearizable);
        let op = Op::Execute { program: Program::single(self.slot, 0, args), consistency };
        loop {
            if let Ok(Answer::Executed { replies: Some(mut reply), .. }) =
                self.gateway.call(Mode::Proxy, 0, self.shard, op.clone()).await
                && let Some(fetched) = decode_value(&mut reply).ok().flatten().and_then(Fetched::of)
            {
                return fetched;
            }
            runtime::sleep(RETRY_PAUSE).await;
        }
    }
}

impl Fetched {
    fn of(reply: Value) -> Option<Fetched> {
        let message = |value: &Value| match value {
            Value::Array(fields) => match &fields[..] {
                [Value::Bulk(channel), Value::Bulk(payload), Value::Integer(is_sharded)] => Some(Message {
                    channel: channel.clone(),
                    payload: payload.clone(),
                    is_sharded: *is_sharded != 0,
                }),
                _ => None,
            },
            _ => None,
        };
        let name = |value: &Value| if let Value::Bulk(name) = value { Some(name.clone()) } else { None };
        match reply {
            Value::Error(text) if text.starts_with("GAP") => Some(Fetched::Gap),
            Value::Array(fields) => match &fields[..] {
                [Value::Integer(through), Value::Array(messages), rest @ ..] => Some(Fetched::Messages(
                    u64::try_from(*through).ok()?,
                    messages.iter().map(message).collect::<Option<_>>()?,
                    match rest {
                        [] => Vec::new(),
                        [Value::Array(lost)] => lost.iter().map(name).collect::<Option<_>>()?,
                        _ => return None,
                    },
                )),
                _ => None,
            },
            _ => None,
        }
    }
}
