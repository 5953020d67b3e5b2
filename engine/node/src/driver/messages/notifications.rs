//! Keyspace notifications: while the node has subscribers and `notify-keyspace-events` is set, its first core watches the changes
//! of all shards, and publishes them to the subscribers of this node alone.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use net::keys::Database;
use net::keys::changes::{Event, Filter};
use net::keys::watch::Start;
use net::transport::keys::Watcher;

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
pub(crate) enum Scope {
    #[default]
    Sharded,
    /// Those of the shards that this node leads, because a cluster client subscribes at every node.
    Led,
    OneShard,
}

/// The task that publishes them. Dropping it ends the task.
pub(super) struct Notifier {
    pub flags: Flags,
    /// True once no later change can be missed.
    pub is_ready: Rc<Cell<bool>>,
    _task: Option<glommio::Task<()>>,
}

impl Notifier {
    pub fn start(gateway: Gateway, flags: Flags) -> Notifier {
        let is_ready = Rc::new(Cell::new(!flags.are_on()));
        let task = flags.are_on().then(|| glommio::spawn_local(follow(gateway, flags, is_ready.clone())));
        Notifier { flags, is_ready, _task: task }
    }
}

async fn follow(gateway: Gateway, flags: Flags, is_ready: Rc<Cell<bool>>) {
    let filter = Filter { key: flags.classes().into(), has_notifications: true, ..Filter::default() };
    let hub = &gateway.node_state().messages;
    let mut watcher = loop {
        match Watcher::start(gateway.clone(), Database::default(), filter.clone(), &Start::Now).await {
            Ok(watcher) => break watcher,
            Err(_) => glommio::timer::sleep(RETRY_PAUSE).await,
        }
    };
    is_ready.set(true);
    hub.demand.ring();
    loop {
        match watcher.next().await {
            Ok(Event::Put(item)) => {
                let event = item.value.and_then(|code| redis::Event::of_code(*code.first()?));
                if let (Ok(key), Some(event)) = (StoredKey::parse(&item.key), event) {
                    publish(&gateway, flags, key, event);
                }
                glommio::executor().yield_if_needed().await;
            }
            Ok(Event::Reset) => {
                // A client that subscribes again must not fall into the same gap.
                while !watcher.watch.is_located() {
                    if watcher.step().await.is_err() {
                        glommio::timer::sleep(RETRY_PAUSE).await;
                    }
                }
                let closed = hub.close_notified();
                tracing::warn!(
                    closed,
                    "closed the subscribers of keyspace notifications: this node has missed changes that a shard no longer \
                     has; select fewer events with notify-keyspace-events"
                );
            }
            Ok(_) => {}
            Err(_) => glommio::timer::sleep(RETRY_PAUSE).await,
        }
    }
}

fn publish(gateway: &Gateway, flags: Flags, key: StoredKey<'_>, event: redis::Event) {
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
            gateway.node_state().messages.deliver_to(&message, is_in);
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
