//! A connection with subscriptions: it changes them in the node's tables, and sends the messages of its mailbox.
//!
//! A subscription is confirmed when no later message can be missed, and the other nodes count it. Messages wait until
//! then, so that none comes before its confirmation.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flume::r#async::RecvFut;
use futures_lite::future::BoxedLocal;
use net::resp::{Value, encode};

use super::{Connection, Phase, Step, Work};
use crate::driver::executor::within;
use crate::driver::messages::Mailbox;
use crate::frontends::redis::pubsub::{Change, push_of};
use crate::frontends::redis::socket::answers::value_bytes;

/// Time limit for the other nodes to learn of a change. Only the counts in their replies depend on it.
const ANNOUNCE_MAX: Duration = Duration::from_millis(250);
/// Messages stay in the mailbox, where subscribers share them, while the connection has this much to send.
const OUTPUT_BYTES_MAX: usize = 128 << 10;

/// The state of a connection that has used a command of publish/subscribe.
pub(super) struct Subscribed {
    mailbox: Arc<Mailbox>,
    news: RecvFut<'static, ()>,
    /// The epoch of the users that allowed the subscriptions.
    epoch: u64,
    /// The change in progress. It ends with its confirmations; `None` if the node cannot follow all shards.
    change: Option<BoxedLocal<Option<Vec<Value>>>>,
}

impl Subscribed {
    /// Returns the size of the messages that wait.
    pub fn bytes(&self) -> usize {
        self.mailbox.bytes()
    }
}

impl Connection {
    /// Begins a change of the subscriptions. Returns its reply if that is not made of confirmations.
    pub(super) fn begin_change(&mut self, change: Change) -> Option<Value> {
        let (is_added, is_reset) = (matches!(change, Change::Subscribe(..)), matches!(change, Change::Reset));
        let (names, confirmations) = self.session.subscriber.apply(change);
        self.session.row.set_subscriptions(self.session.subscriber.counts());
        let subscribed = self.subscribed.get_or_insert_with(|| {
            let mailbox = Arc::new(Mailbox::new(self.session.row.id));
            self.session.row.set_mailbox(&mailbox);
            Box::new(Subscribed { news: mailbox.news(), mailbox, epoch: 0, change: None })
        });
        // The user may have lost a channel while the command waited for earlier ones.
        subscribed.epoch = 0;
        let hub = self.server.gateway.node_state().messages.clone();
        let version = hub.change(&subscribed.mailbox, &names, is_added);
        if is_reset {
            self.subscribed = None;
            return Some(Value::Simple("RESET".into()));
        }
        let limit = Duration::from_millis(self.server.gateway.config().limits.request_timeout_ms);
        subscribed.change = Some(Box::pin(async move {
            if is_added {
                within(limit, hub.following()).await?;
            }
            within(ANNOUNCE_MAX, hub.announced(version)).await;
            Some(confirmations)
        }));
        if !is_added {
            // No message of a channel may follow the confirmation of its end.
            self.take_messages(usize::MAX);
        }
        None
    }

    /// Sends the confirmations of a change when it has ended. They are sent even after `CLIENT REPLY OFF`.
    pub(super) fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(change) = self.subscribed.as_mut().map(|it| &mut it.change) else { return Poll::Ready(()) };
        let Some(pending) = change else { return Poll::Ready(()) };
        let confirmations = ready!(pending.as_mut().poll(cx));
        *change = None;
        let entry = self.under_way.front_mut().expect("a change of subscriptions runs alone");
        entry.silent = confirmations.is_some();
        if confirmations.is_none() {
            entry.work =
                Work::Reply(Value::error("CLUSTERDOWN cannot subscribe while a shard has no leader"));
            self.phase = self.phase.max(Phase::Closing);
        }
        for push in confirmations.iter().flatten() {
            self.output.append(value_bytes(push), |output| encode(push, entry.version, output));
        }
        Poll::Ready(())
    }

    /// Moves messages to the output. Returns true if more of them wait for room there.
    pub(super) fn poll_messages(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(subscribed) = &mut self.subscribed else { return false };
        while Pin::new(&mut subscribed.news).poll(cx).is_ready() {
            subscribed.news = subscribed.mailbox.news();
        }
        // `RESET` has changed the user and the protocol, and is about to end the subscriptions.
        if self.waiting.as_ref().is_some_and(|decided| matches!(decided.step, Step::PubSub(Change::Reset))) {
            return false;
        }
        let epoch = self.server.gateway.guard().epoch();
        let is_new = std::mem::replace(&mut subscribed.epoch, epoch) != epoch;
        let is_active = self.session.subscriber.is_active();
        if subscribed.mailbox.is_closed() || is_new && is_active && !self.session.may_stay_subscribed() {
            self.phase = Phase::Broken;
            if subscribed.mailbox.take_overflow() {
                self.server.gateway.node_state().client_memory.note_closed();
                tracing::warn!(
                    client = %self.session.row.peer,
                    id = self.session.row.id,
                    user = self.session.caller.name().unwrap_or("default"),
                    "closed a subscriber: it has left 32 MiB of messages unread; let it read faster, or use a stream"
                );
            }
        }
        subscribed.change.is_none() && self.phase <= Phase::Ended && self.take_messages(OUTPUT_BYTES_MAX)
    }

    fn take_messages(&mut self, output_bytes_max: usize) -> bool {
        while self.output.len() < output_bytes_max {
            let Some(letter) = self.subscribed.as_ref().and_then(|it| it.mailbox.take()) else {
                return false;
            };
            self.output
                .append(letter.bytes(), |output| encode(&push_of(&letter), self.session.version(), output));
        }
        true
    }
}
