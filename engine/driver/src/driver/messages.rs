//! Publish/subscribe on one node: who has subscribed to what, here and on the other nodes.
//!
//! ```text
//!   PUBLISH ─▶ log of a shard ─▶ buffer of its leader ─▶ follow ─▶ Hub ─▶ Mailbox ─▶ connection, on any core
//!                                                                   ▲
//!                               subscriptions of the other nodes ─ exchange
//! ```
//!
//! A transaction publishes in the shard of its keys, so any shard may have messages of any channel. While a node has
//! subscribers, its first core therefore follows all shards. Without subscribers, it sends nothing.
//!
//! Invariant: a subscriber gets every message of its channels, in the order of each shard's log, or its mailbox is closed.

mod exchange;
mod follow;
pub mod inquiry;
mod mailbox;
mod notifications;
pub mod progress;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

use bytes::Bytes;
use net::map::SlotRange;

use crate::machine::redis::{Message, glob};
use exchange::{Peer, Remote};
pub use mailbox::{Letter, Mailbox};
pub use notifications::Scope;

/// Limits on the names that a client may subscribe to. A match takes up to the product of both in steps.
pub const CHANNEL_BYTES_MAX: usize = 16 << 10;
pub const PATTERN_BYTES_MAX: usize = 1 << 10;

/// The kind of name to which a client subscribes. The numbers are sent to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Channel = 0,
    Pattern = 1,
    ShardChannel = 2,
}

impl Topic {
    pub const ALL: [Topic; 3] = [Topic::Channel, Topic::Pattern, Topic::ShardChannel];
}

/// A value for each subscribed name.
#[derive(Debug, Default)]
struct Names<T>([HashMap<Bytes, T>; 3]);

impl<T> Names<T> {
    fn of(&self, topic: Topic) -> &HashMap<Bytes, T> {
        &self.0[topic as usize]
    }

    fn of_mut(&mut self, topic: Topic) -> &mut HashMap<Bytes, T> {
        &mut self.0[topic as usize]
    }

    /// Returns the subscriptions that get a message, and those whose pattern takes too long to say.
    fn matching(&self, channel: &[u8], is_sharded: bool) -> impl Iterator<Item = (Match<'_>, &T)> {
        let exact = self.of(if is_sharded { Topic::ShardChannel } else { Topic::Channel }).get(channel);
        let has_patterns = !is_sharded && channel.len() <= CHANNEL_BYTES_MAX;
        let patterns = has_patterns.then(|| self.of(Topic::Pattern)).into_iter().flatten();
        let patterns = patterns.filter_map(move |(pattern, it)| {
            let mut steps = MATCH_STEPS_PER_BYTE * (pattern.len() + channel.len());
            match glob::Matching::new(pattern, channel, false).advance(&mut steps) {
                Some(matches) => matches.then_some((Match::Pattern(pattern), it)),
                None => Some((Match::TooSlow, it)),
            }
        });
        exact.map(|it| (Match::Exact, it)).into_iter().chain(patterns)
    }
}

/// Limit on the steps of a match, for each byte of the pattern and the channel. Matching runs on an executor, and could
/// otherwise take the product of both lengths.
const MATCH_STEPS_PER_BYTE: usize = 64;

/// The reason why a subscription concerns a message.
enum Match<'a> {
    Exact,
    Pattern(&'a Bytes),
    TooSlow,
}

/// Wakes a task on any core. Rings before the task waits count as one.
#[derive(Clone, Debug)]
pub struct Bell(flume::Sender<()>, flume::Receiver<()>);

impl Default for Bell {
    fn default() -> Bell {
        let (sender, receiver) = flume::bounded(1);
        Bell(sender, receiver)
    }
}

impl Bell {
    pub fn ring(&self) {
        let _ = self.0.try_send(());
    }

    pub async fn rung(&self) {
        let _ = self.1.recv_async().await;
    }
}

/// Tasks on any core that wait for the state behind a lock to change.
#[derive(Debug, Default)]
struct Waiting(Vec<flume::Sender<()>>);

impl Waiting {
    /// Returns a channel that closes at the next change. Nothing is ever sent.
    fn add(&mut self) -> flume::Receiver<()> {
        // Tasks that have given up must not pile up while a shard has no leader.
        if self.0.len().is_power_of_two() {
            self.0.retain(|sender| !sender.is_disconnected());
        }
        let (sender, woken) = flume::bounded(0);
        self.0.push(sender);
        woken
    }

    fn wake(&mut self) {
        self.0.clear();
    }
}

/// The subscriptions of the cluster, as far as this node knows them. All threads of a node share it.
#[derive(Debug, Default)]
pub struct Hub {
    state: RwLock<State>,
    /// Rings when the node gets its first subscriber.
    demand: Bell,
    /// Rings for each [`Hub::caught_up`].
    hurry: Bell,
}

#[derive(Debug, Default)]
struct State {
    /// The subscribers of each name, by the id of their connection.
    local: Names<BTreeMap<u64, Arc<Mailbox>>>,
    /// All subscribers, with the number of their subscriptions.
    subscribers: BTreeMap<u64, (Arc<Mailbox>, usize)>,
    /// Number of changes of `local`.
    version: u64,
    /// True while the first core fetches messages.
    is_serving: bool,
    /// True while the node has a position in every shard, and so misses no message.
    is_following: bool,
    /// The epoch of the last map whose keyspace notifications the node follows.
    notified_epoch: u64,
    /// What the other nodes know of `local`.
    peers: BTreeMap<u64, Peer>,
    /// The subscriptions of the other nodes.
    remote: BTreeMap<u64, Remote>,
    /// The numbers of the calls of [`Hub::caught_up`], and of those whose messages are delivered.
    asked: u64,
    served: u64,
    /// The slots whose keyspace notifications the cluster port gets.
    led: Option<Vec<SlotRange>>,
    /// Tasks that wait for one of these.
    settling: Waiting,
}

impl State {
    fn remote(&self) -> impl Iterator<Item = &Names<usize>> {
        self.remote.values().filter_map(|remote| remote.current(Instant::now()))
    }

    /// Lets the waiting tasks check their conditions again.
    fn note_progress(&mut self) {
        self.settling.wake();
    }
}

impl Hub {
    /// Adds a connection's subscriptions, or removes them. Returns the version for [`Hub::announced`].
    pub fn change(&self, mailbox: &Arc<Mailbox>, names: &[(Topic, Bytes)], is_added: bool) -> u64 {
        let state = &mut *self.write();
        if names.is_empty() {
            return 0;
        }
        if state.subscribers.is_empty() {
            self.demand.ring();
        }
        let (_, count) = state.subscribers.entry(mailbox.id).or_insert_with(|| (mailbox.clone(), 0));
        for (topic, name) in names {
            let subscribers = state.local.of_mut(*topic).entry(name.clone()).or_default();
            if is_added {
                *count += usize::from(subscribers.insert(mailbox.id, mailbox.clone()).is_none());
            } else {
                *count -= usize::from(subscribers.remove(&mailbox.id).is_some());
            }
            if subscribers.is_empty() {
                state.local.of_mut(*topic).remove(name);
            }
        }
        if *count == 0 {
            state.subscribers.remove(&mailbox.id);
        }
        state.peers.values_mut().for_each(|peer| peer.note(names));
        state.version += 1;
        state.version
    }

    /// Waits until the subscribers of this node get every message that is published from now on.
    pub async fn following(&self) {
        self.until(|state| state.is_following).await;
    }

    /// Waits until the nodes that can be reached know a change.
    pub async fn announced(&self, version: u64) {
        self.until(|state| !state.peers.values().any(|peer| peer.awaits(version))).await;
    }

    /// Waits until the mailboxes have the messages and notifications that are committed by now. Returns false if the node stops.
    pub async fn caught_up(&self) -> bool {
        let asked = {
            let mut state = self.write();
            state.asked += 1;
            state.asked
        };
        self.hurry.ring();
        self.until(|state| state.served >= asked || !state.is_serving).await;
        self.read().served >= asked
    }

    async fn until(&self, is_met: impl Fn(&State) -> bool) {
        loop {
            let woken = match &mut *self.write() {
                state if is_met(state) => return,
                state => state.settling.add(),
            };
            let _ = woken.recv_async().await;
        }
    }

    /// Returns the number of subscriptions in the cluster that get a message of this channel.
    pub fn receivers(&self, channel: &[u8], is_sharded: bool) -> i64 {
        let state = self.read();
        let local = state.local.matching(channel, is_sharded).map(|(_, subscribers)| subscribers.len());
        let remote = state.remote().flat_map(|names| names.matching(channel, is_sharded)).map(|(_, it)| *it);
        i64::try_from(local.chain(remote).sum::<usize>()).unwrap_or(i64::MAX)
    }

    /// Returns the number of connections in the cluster that have subscribed to exactly this name.
    pub fn subscribers(&self, topic: Topic, name: &[u8]) -> usize {
        let state = self.read();
        let remote: usize = state.remote().filter_map(|names| names.of(topic).get(name)).sum();
        remote + state.local.of(topic).get(name).map_or(0, BTreeMap::len)
    }

    /// Returns the names that have a subscriber in the cluster.
    pub fn names(&self, topic: Topic) -> BTreeSet<Bytes> {
        let state = self.read();
        let remote = state.remote().flat_map(|names| names.of(topic).keys());
        state.local.of(topic).keys().chain(remote).cloned().collect()
    }

    /// Returns the number of this node's subscribers, and that of their names of each [`Topic`].
    pub fn local_counts(&self) -> (usize, [usize; 3]) {
        let state = self.read();
        (state.subscribers.len(), Topic::ALL.map(|topic| state.local.of(topic).len()))
    }

    /// Gives a message to its subscribers on this node.
    fn deliver(&self, message: &Message) {
        self.deliver_to(message, None, |_| true);
    }

    /// Like [`Hub::deliver`], for the subscribers of some ports. `database` is that of a keyspace notification.
    fn deliver_to(&self, message: &Message, database: Option<u8>, is_in: impl Fn(Scope) -> bool) {
        let mut shared = None;
        for (found, subscribers) in self.read().local.matching(&message.channel, message.is_sharded) {
            let pattern = match found {
                Match::Exact => None,
                Match::Pattern(pattern) => Some(pattern),
                // A subscriber loses a message only together with its connection.
                Match::TooSlow => {
                    subscribers.values().for_each(|mailbox| mailbox.close());
                    continue;
                }
            };
            // The message is a slice of a whole answer, which a slow subscriber must not keep in memory.
            let shared = shared.get_or_insert_with(|| {
                let (channel, payload) =
                    (Bytes::copy_from_slice(&message.channel), Bytes::copy_from_slice(&message.payload));
                Arc::new(Message { channel, payload, is_sharded: message.is_sharded })
            });
            for mailbox in subscribers.values().filter(|mailbox| is_in(mailbox.scope)) {
                mailbox.put(Letter { pattern: pattern.cloned(), message: shared.clone(), database });
            }
        }
    }

    /// Closes the subscribers of a channel that has lost messages, and returns the number of those that were open.
    fn close_subscribers(&self, channel: &[u8]) -> usize {
        let state = self.read();
        let found = state.local.matching(channel, false).chain(state.local.matching(channel, true));
        let open = found.flat_map(|(_, subscribers)| subscribers.values()).filter(|it| !it.is_closed());
        open.fold(0, |count, mailbox| {
            mailbox.close();
            count + 1
        })
    }

    /// Calls `act` for each subscriber of this node.
    fn each_subscriber(&self, act: impl Fn(&Mailbox)) {
        self.read().subscribers.values().for_each(|(mailbox, _)| act(mailbox));
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
