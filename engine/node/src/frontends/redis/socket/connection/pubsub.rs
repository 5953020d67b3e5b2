//! A connection with subscriptions: it changes them in the node's tables, and sends the messages of its mailbox.
//!
//! A subscription is confirmed when no later message can be missed, and the other nodes count it. Messages wait until
//! then, so that none comes before its confirmation. The changes of a pipeline take effect as they arrive, and wait together.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use flume::r#async::RecvFut;
use futures_lite::future::BoxedLocal;
use net::resp::{Value, Version, encode};

use super::{Action, Connection, Phase, ROUNDS_MAX, Work};
use crate::driver::BatchTime;
use crate::driver::executor::within;
use crate::driver::messages::{Mailbox, Scope};
use crate::frontends::redis::Port;
use crate::frontends::redis::pubsub::{Change, push_of};
use crate::frontends::redis::sentinel;
use crate::frontends::redis::values::value_bytes;

/// Time limit for the other nodes to learn of a change. Only the counts in their replies depend on it.
const ANNOUNCE_MAX: Duration = Duration::from_millis(250);
/// Messages stay in the mailbox, where subscribers share them, while the connection has this much to send.
pub(super) const OUTPUT_BYTES_MAX: usize = 128 << 10;

/// The state of a connection that has used a command of publish/subscribe.
pub(super) struct Subscribed {
    mailbox: Arc<Mailbox>,
    news: RecvFut<'static, ()>,
    /// Ends when the node announces itself to the clients of Sentinel.
    announcement: RecvFut<'static, ()>,
    /// The epoch of the users that allowed the subscriptions.
    epoch: u64,
    /// The changes in progress. They are the last commands of the connection.
    changes: VecDeque<Changing>,
    /// The sum of their earlier letters.
    earlier_letters: usize,
}

struct Changing {
    /// `None` if the node cannot follow all shards.
    confirmations: BoxedLocal<Option<Vec<Value>>>,
    /// Number of messages that are sent between the change before and this one.
    earlier_letters: usize,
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
            let mut mailbox = Mailbox::new(self.session.row.id);
            mailbox.scope = match self.session.port() {
                Port::Plain => Scope::Sharded,
                Port::Cluster => Scope::Led,
                Port::OneShard => Scope::OneShard,
            };
            let mailbox = Arc::new(mailbox);
            self.session.row.set_mailbox(&mailbox);
            Box::new(Subscribed {
                news: mailbox.news(),
                announcement: self.server.registry.sentinel.next_announcement(),
                mailbox,
                epoch: 0,
                changes: VecDeque::new(),
                earlier_letters: 0,
            })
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
        let begun = Instant::now();
        let confirmations = Box::pin(async move {
            // This begins only when the earlier changes have ended.
            let left = ANNOUNCE_MAX.saturating_sub(begun.elapsed());
            if is_added {
                within(limit, hub.following()).await?;
            }
            within(left, hub.announced(version)).await;
            Some(confirmations)
        });
        // No message of a channel may follow the confirmation of its end. None may precede that of its start either, and
        // another core may have delivered one already.
        let letters = if is_added { 0 } else { subscribed.mailbox.count() };
        let earlier_letters = letters.saturating_sub(subscribed.earlier_letters);
        subscribed.earlier_letters += earlier_letters;
        subscribed.changes.push_back(Changing { confirmations, earlier_letters });
        None
    }

    /// Begins the changes that follow one in progress, and returns their number. Any other command waits.
    pub(super) fn join_changes(&mut self, cx: &mut Context<'_>) -> usize {
        let (mut started, mut rounds) = (0, 0);
        while self.subscribed.as_ref().is_some_and(|it| !it.changes.is_empty())
            && self.waiting.is_none()
            && self.phase <= Phase::Ended
            && self.is_within_limits()
        {
            match self.decide() {
                Some(next)
                    if matches!(
                        next.action,
                        Action::PubSub(Change::Subscribe(..) | Change::Unsubscribe(..))
                    ) =>
                {
                    self.begin(cx, next, &BatchTime::default());
                    started += 1;
                }
                Some(next) => self.waiting = Some(next),
                None if self.phase != Phase::Open || rounds == ROUNDS_MAX => break,
                None => match self.receive(cx) {
                    Poll::Ready(Ok(())) => rounds += 1,
                    Poll::Ready(Err(_)) => self.phase = Phase::Broken,
                    Poll::Pending => break,
                },
            }
        }
        started
    }

    /// Sends the confirmations of the changes that have ended. They are sent even after `CLIENT REPLY OFF`.
    pub(super) fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(subscribed) = &mut self.subscribed
            && let Some(change) = subscribed.changes.front_mut()
        {
            let (confirmations, letters) =
                (ready!(change.confirmations.as_mut().poll(cx)), change.earlier_letters);
            let at = self.under_way.len() - subscribed.changes.len();
            subscribed.changes.pop_front();
            subscribed.earlier_letters -= letters;
            let entry = &mut self.under_way[at];
            entry.silent = confirmations.is_some();
            let (Some(confirmations), version) = (confirmations, entry.version) else {
                entry.work =
                    Work::Reply(Value::error("CLUSTERDOWN cannot subscribe while a shard has no leader"));
                subscribed.changes.clear();
                self.under_way.range_mut(at + 1..).for_each(|later| later.silent = true);
                (self.phase, self.waiting) = (self.phase.max(Phase::Closing), None);
                break;
            };
            for _ in 0..letters {
                self.take_message(version);
            }
            for push in &confirmations {
                self.output.append(value_bytes(push), |output| encode(push, version, output));
            }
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
        if self
            .waiting
            .as_ref()
            .is_some_and(|decided| matches!(decided.action, Action::PubSub(Change::Reset)))
        {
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
        if !subscribed.changes.is_empty() || self.phase > Phase::Ended {
            return false;
        }
        while self.session.subscriber.has_channel(sentinel::SWITCH)
            && Pin::new(&mut subscribed.announcement).poll(cx).is_ready()
        {
            subscribed.announcement = self.server.registry.sentinel.next_announcement();
            if let Some(push) = self.session.announcement(&*self.server) {
                let version = self.session.version();
                self.output.append(value_bytes(&push), |output| encode(&push, version, output));
            }
        }
        while self.output.len() < OUTPUT_BYTES_MAX {
            if !self.take_message(self.session.version()) {
                return false;
            }
        }
        true
    }

    /// Moves one message to the output. Returns false if there is none.
    fn take_message(&mut self, version: Version) -> bool {
        let Some(letter) = self.subscribed.as_ref().and_then(|it| it.mailbox.take()) else { return false };
        let is_visible = letter.key().is_none_or(|(database, key)| {
            self.session.caller.user().is_some_and(|user| user.may_know(Some(database), key))
        });
        if is_visible && !sentinel::RESERVED.into_iter().any(|channel| letter.message.channel[..] == *channel)
        {
            self.output.append(letter.bytes(), |output| encode(&push_of(&letter), version, output));
        }
        true
    }
}
