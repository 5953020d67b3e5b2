//! Keyspace notifications: while the node has subscribers and `notify-keyspace-events` is set, its first core watches the changes
//! of all shards, and publishes them to the subscribers of this node alone.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::FutureExt;
use net::keys::changes::{Changes, Event, Filter, Mark, Poll};
use net::keys::watch::Start;
use net::keys::{Database, Item};
use net::transport::keys::{Caller, Watcher};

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
    /// Dropping only this lets the task return how far it has published; nothing if its flags are off.
    _running: flume::Sender<()>,
    task: glommio::Task<Marks>,
}

impl Notifier {
    /// Starts a task that continues exactly where an `earlier` one with other flags ends.
    pub fn start(gateway: Gateway, flags: Flags, earlier: Option<Notifier>) -> Notifier {
        let (is_ready, (_running, stopped)) = (Rc::new(Cell::new(!flags.are_on())), flume::bounded(0));
        let (earlier, on_ready) = (earlier.map(|it| (it.flags, it.task)), is_ready.clone());
        let task = glommio::spawn_local(async move {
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
            if flags.are_on() { follow(&gateway, flags, watcher, &stopped).await } else { Marks::new() }
        });
        Notifier { flags, is_ready, _running, task }
    }
}

fn filter_of(flags: Flags) -> Filter {
    Filter { key: flags.classes().into(), has_notifications: true, ..Filter::default() }
}

async fn watch(gateway: &Gateway, flags: Flags) -> Watcher<Gateway> {
    loop {
        match Watcher::start(gateway.clone(), Database::default(), filter_of(flags), &Start::Now).await {
            Ok(watcher) => return watcher,
            Err(_) => glommio::timer::sleep(RETRY_PAUSE).await,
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
                    glommio::executor().yield_if_needed().await;
                }
                reached.extend([slot].into_iter().chain(split).map(|slot| (slot, next)));
            }
            _ => {
                reached.insert(slot, mark);
                glommio::timer::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn follow(
    gateway: &Gateway,
    flags: Flags,
    mut watcher: Watcher<Gateway>,
    stopped: &flume::Receiver<()>,
) -> Marks {
    let mut stop = std::pin::pin!(async {
        let _ = stopped.recv_async().await;
        None
    });
    while let Some(event) = stop.as_mut().or(async { Some(watcher.next().await) }).await {
        match event {
            Ok(Event::Put(item)) => {
                publish(gateway, flags, &item);
                glommio::executor().yield_if_needed().await;
            }
            Ok(Event::Reset) => {
                // A client that subscribes again must not fall into the same gap.
                while !watcher.watch.is_located() {
                    if watcher.step().await.is_err() {
                        glommio::timer::sleep(RETRY_PAUSE).await;
                    }
                }
                close_subscribers(gateway);
            }
            Ok(_) => {}
            Err(_) => glommio::timer::sleep(RETRY_PAUSE).await,
        }
    }
    watcher.watch.marks().collect()
}

fn close_subscribers(gateway: &Gateway) {
    let closed = gateway.node_state().messages.close_notified();
    tracing::warn!(
        closed,
        "closed the subscribers of keyspace notifications: this node has missed changes that a shard no longer has; select \
         fewer events with notify-keyspace-events"
    );
}

fn publish(gateway: &Gateway, flags: Flags, item: &Item) {
    let event = item.value.as_ref().and_then(|code| redis::Event::of_code(*code.first()?));
    let (Ok(key), Some(event)) = (StoredKey::parse(&item.key), event) else { return };
    let is_in = |scope| match scope {
        Scope::Sharded => key.space() == Space::Sharded,
        Scope::Led => key.space() == Space::Sharded && gateway.is_local(gateway.shard_of_slot(key.slot())),
        Scope::OneShard => key.space() == Space::OneShard,
    };
    let (name, event) = (key.user_key(), event.name().as_bytes());
    for (letter, kind, subject, payload) in [(b'K', "space", name, event), (b'E', "event", event, name)] {
        if flags.has(letter) {
            let channel = [format!("__key{kind}@{}__:", key.namespace()).as_bytes(), subject].concat().into();
            let message = Message { channel, payload: Bytes::copy_from_slice(payload), is_sharded: false };
            gateway.node_state().messages.deliver_to(&message, Some(key.namespace()), is_in);
        }
    }
}

impl Hub {
    /// Closes the subscribers that may have missed a notification, and returns the number of their subscriptions.
    fn close_notified(&self) -> usize {
        let state = self.read();
        let channels = state.local.of(Topic::Channel).iter().filter(|(name, _)| name.starts_with(CHANNELS));
        let patterns = state.local.of(Topic::Pattern).iter().filter(|(pattern, _)| {
            let literal = glob::literal_prefix(pattern);
            literal.starts_with(CHANNELS) || CHANNELS.starts_with(literal)
        });
        let mailboxes = Vec::from_iter(channels.chain(patterns).flat_map(|(_, it)| it.values()));
        mailboxes.iter().for_each(|mailbox| mailbox.close());
        mailboxes.len()
    }

    /// Waits until the subscribers of this node get the notifications that the cluster map of an epoch selects.
    pub async fn notifying(&self, epoch: u64) {
        self.demand.ring();
        self.until(|state| state.subscribers.is_empty() || state.notified_epoch >= epoch).await;
    }
}
