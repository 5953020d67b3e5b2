//! Keyspace notifications: while the node has subscribers and `notify-keyspace-events` is set, its first core watches the changes
//! of all shards, and publishes them to the subscribers of this node alone.
//!
//! On the cluster port, each event belongs to the node that leads its shard. Two nodes do not learn of a new leader at the same event, so
//! both close the subscribers that could miss one or get it twice.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::FutureExt;
use net::keys::changes::{Changes, Event, Filter, Mark, Poll};
use net::keys::watch::Start;
use net::keys::{Database, Item};
use net::transport::keys::{Caller, Watcher};
use net::transport::runtime;

use super::progress::Progress;
use super::{Hub, Topic};
use crate::cluster::notifications::Flags;
use crate::driver::gateway::Gateway;
use crate::machine::command::StoredKey;
use crate::machine::directive::Space;
use crate::machine::redis::{self, Message, glob};

/// Pause after a failed request.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The start of the names of all their channels.
const CHANNELS: &[u8] = b"__key";

/// The keys whose notifications a subscriber gets, which depend on its port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    #[default]
    Sharded,
    /// Those of the shards that this node leads, because a cluster client subscribes at every node.
    Led,
    OneShard,
}

/// The marks of a watch, by the first slots of their shards.
type Marks = BTreeMap<u16, Mark>;

/// The task that publishes them. Dropping it ends the task.
pub(super) struct Notifier {
    pub flags: Flags,
    /// True once no later change can be missed.
    pub is_ready: Rc<Cell<bool>>,
    gateway: Gateway,
    progress: Arc<Progress>,
    /// Dropping only this lets the task return how far it has published; nothing if its flags are off.
    _running: flume::Sender<()>,
    task: runtime::Task<Marks>,
}

impl Notifier {
    /// Starts a task that continues exactly where an `earlier` one with other flags ends.
    pub fn start(gateway: Gateway, flags: Flags, earlier: Option<Notifier>) -> Notifier {
        let (is_ready, (_running, stopped)) = (Rc::new(Cell::new(!flags.are_on())), flume::bounded(0));
        let (earlier, on_ready) = (earlier.map(|it| (it.flags, it.task)), is_ready.clone());
        let progress = Arc::<Progress>::default();
        let shared = (gateway.clone(), progress.clone());
        let task = runtime::spawn(async move {
            let (gateway, progress) = shared;
            let (earlier_flags, reached) = match earlier {
                Some((flags, task)) => (flags, task.await),
                None => Default::default(),
            };
            let watcher =
                if flags.are_on() || !reached.is_empty() { Some(watch(&gateway, flags).await) } else { None };
            on_ready.set(true);
            gateway.node_state().messages.demand.ring();
            let Some(watcher) = watcher else { return Marks::new() };
            catch_up(&gateway, earlier_flags, reached, &watcher.watch.marks().collect()).await;
            if flags.are_on() {
                follow(&gateway, flags, watcher, &progress, &stopped).await
            } else {
                Marks::new()
            }
        });
        Notifier { flags, is_ready, gateway, progress, _running, task }
    }

    /// Returns a function that waits until the changes that are committed by then are published.
    pub fn waiter(&self) -> impl AsyncFn() + use<> {
        let (gateway, flags, progress) = (self.gateway.clone(), self.flags, self.progress.clone());
        async move || {
            if flags.are_on() {
                progress.until(|marks| !marks.is_empty()).await;
                progress.catch_up(&gateway, &filter_of(flags), |_| true).await;
            }
        }
    }

    /// Takes note of the shards that this node leads now.
    pub fn follow_leaders(&self) {
        let (gateway, hub) = (&self.gateway, &self.gateway.node_state().messages);
        let led = gateway.shards().into_iter().filter(|(shard, _)| gateway.is_local(*shard));
        let led = Vec::from_iter(led.map(|(_, slots)| slots));
        if hub.read().led.as_ref() == Some(&led) {
            return;
        }
        let earlier = hub.write().led.replace(led).filter(|_| self.flags.are_on());
        if let closed @ 1.. = earlier.map_or(0, |_| hub.close_notified(|scope| scope == Scope::Led)) {
            tracing::info!(
                closed,
                "closed the subscribers of keyspace notifications on the cluster port: this node leads other shards now"
            );
        }
    }
}

fn filter_of(flags: Flags) -> Filter {
    Filter { key: flags.classes().into(), has_notifications: true, ..Filter::default() }
}

async fn watch(gateway: &Gateway, flags: Flags) -> Watcher<Gateway> {
    loop {
        match Watcher::start(gateway.clone(), Database::default(), filter_of(flags), &Start::Now).await {
            Ok(watcher) => return watcher,
            Err(_) => runtime::sleep(RETRY_PAUSE).await,
        }
    }
}

/// Publishes the changes after the marks that were `reached`, up to those at which the next watch begins.
async fn catch_up(gateway: &Gateway, flags: Flags, mut reached: Marks, ends: &Marks) {
    while let Some((slot, mark)) = reached.pop_first() {
        // A child that the next watch does not know yet has only later changes.
        let end = ends.range(..=slot).next_back().map_or(0, |(_, end)| end.index);
        if mark.index >= end {
            continue;
        }
        let poll = Poll { filter: filter_of(flags), after: Some(mark), hold_ms: 0, bytes: u32::MAX };
        match gateway.send(0, poll.op(Database::default(), slot)).await.ok().and_then(Changes::decode) {
            Some(Changes::Gap) => return close_subscribers(gateway),
            Some(Changes::Found { events, next, split }) if next > mark => {
                for item in events.iter().filter_map(Event::item).take_while(|item| item.version <= end) {
                    publish(gateway, flags, item);
                    runtime::yield_if_needed().await;
                }
                reached.extend([slot].into_iter().chain(split).map(|slot| (slot, next)));
            }
            _ => {
                reached.insert(slot, mark);
                runtime::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn follow(
    gateway: &Gateway,
    flags: Flags,
    mut watcher: Watcher<Gateway>,
    progress: &Progress,
    stopped: &flume::Receiver<()>,
) -> Marks {
    let mut stop = std::pin::pin!(async {
        let _ = stopped.recv_async().await;
        None
    });
    loop {
        while let Some(event) = watcher.watch.next_event() {
            if let Event::Put(item) = event {
                publish(gateway, flags, &item);
                runtime::yield_if_needed().await;
            } else if event == Event::Reset {
                // A client that subscribes again must not fall into the same gap.
                while !watcher.watch.is_located() {
                    if watcher.step().await.is_err() {
                        runtime::sleep(RETRY_PAUSE).await;
                    }
                }
                close_subscribers(gateway);
            }
        }
        progress.set(watcher.watch.marks());
        match stop.as_mut().or(async { Some(watcher.step().await) }).await {
            Some(Ok(())) => {}
            Some(Err(_)) => runtime::sleep(RETRY_PAUSE).await,
            None => break,
        }
    }
    watcher.watch.marks().collect()
}

fn close_subscribers(gateway: &Gateway) {
    let closed = gateway.node_state().messages.close_notified(|_| true);
    tracing::warn!(
        closed,
        "closed the subscribers of keyspace notifications: this node has missed changes that a shard no longer has; select \
         fewer events with notify-keyspace-events"
    );
}

fn publish(gateway: &Gateway, flags: Flags, item: &Item) {
    let event = item.value.as_ref().and_then(|code| redis::Event::of_code(*code.first()?));
    let (Ok(key), Some(event)) = (StoredKey::parse(&item.key), event) else { return };
    let hub = &gateway.node_state().messages;
    let is_led = hub.read().led.iter().flatten().any(|slots| slots.contains(key.slot()));
    let is_in = |scope| match scope {
        Scope::Sharded => key.space() == Space::Sharded,
        Scope::Led => key.space() == Space::Sharded && is_led,
        Scope::OneShard => key.space() == Space::OneShard,
    };
    let (name, event) = (key.user_key(), event.name().as_bytes());
    for (letter, kind, subject, payload) in [(b'K', "space", name, event), (b'E', "event", event, name)] {
        if flags.has(letter) {
            let channel = [format!("__key{kind}@{}__:", key.namespace()).as_bytes(), subject].concat().into();
            let message = Message { channel, payload: Bytes::copy_from_slice(payload), is_sharded: false };
            hub.deliver_to(&message, Some(key.namespace()), is_in);
        }
    }
}

impl Hub {
    /// Closes the subscribers that may have missed a notification, and returns the number of their subscriptions.
    fn close_notified(&self, is_in: impl Fn(Scope) -> bool) -> usize {
        let state = self.read();
        let channels = state.local.of(Topic::Channel).iter().filter(|(name, _)| name.starts_with(CHANNELS));
        let patterns = state.local.of(Topic::Pattern).iter().filter(|(pattern, _)| {
            let literal = glob::literal_prefix(pattern);
            literal.starts_with(CHANNELS) || CHANNELS.starts_with(literal)
        });
        let mailboxes = channels.chain(patterns).flat_map(|(_, it)| it.values());
        let mailboxes = Vec::from_iter(mailboxes.filter(|mailbox| is_in(mailbox.scope)));
        mailboxes.iter().for_each(|mailbox| mailbox.close());
        mailboxes.len()
    }

    /// Waits until the subscribers of all nodes get the notifications that the cluster map of an epoch selects.
    pub async fn notifying(&self, epoch: u64) {
        self.demand.ring();
        self.until(|state| {
            (!state.is_serving && state.subscribers.is_empty()) || state.notified_epoch >= epoch
        })
        .await;
        self.until(|state| !state.remote.values().any(|remote| remote.lags(epoch))).await;
    }
}
