//! A connection with subscriptions: it changes them in the node's tables, and sends the messages of its mailbox.
//!
//! A subscription is confirmed when no later message can be missed, and the other nodes count it. Messages wait until
//! then, so that none comes before its confirmation. The changes of a pipeline take effect as they arrive, and wait together.
//!
//! A confirmed subscription ends only when the mailbox has the messages that were committed before its end arrived.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use flume::r#async::RecvFut;
use futures_lite::future::BoxedLocal;
use net::resp::{Value, Version, encode};

use super::{Action, Connection, Decided, Phase, ROUNDS_MAX, Work};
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

const UNDELIVERED: &str =
    "CLUSTERDOWN cannot fetch the last messages while a shard has no leader; some may be missing";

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
    /// True if it had a subscription at its last confirmation.
    is_confirmed: bool,
    /// The wait for the last messages, and true if it has ended since the commands in the input arrived.
    catching_up: Option<BoxedLocal<bool>>,
    has_caught_up: bool,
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
        if matches!(change, Change::Reset) {
            return Some(self.reset());
        }
        let is_added = matches!(change, Change::Subscribe(..));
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
                is_confirmed: false,
                catching_up: None,
                has_caught_up: false,
            })
        });
        // The user may have lost a channel while the command waited for earlier ones.
        subscribed.epoch = 0;
        let hub = self.server.gateway.node_state().messages.clone();
        let version = hub.change(&subscribed.mailbox, &names, is_added);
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

    /// Executes the `RESET` of a subscriber.
    fn reset(&mut self) -> Value {
        let count = self.subscribed.as_ref().map_or(0, |it| it.mailbox.count());
        (0..count).for_each(|_| _ = self.take_message(self.session.version()));
        if self.subscribed.as_ref().is_some_and(|it| it.mailbox.is_closed()) {
            self.phase = Phase::Broken;
        }
        self.end_subscriptions();
        let trace = std::mem::take(&mut self.session.trace);
        self.session.reset(&*self.server);
        self.session.trace = trace;
        self.decoder.set_authenticated(self.session.is_authenticated());
        Value::Simple("RESET".into())
    }

    pub(super) fn end_subscriptions(&mut self) {
        let Some(subscribed) = self.subscribed.take() else { return };
        let (names, _) = self.session.subscriber.apply(Change::Reset);
        self.session.row.set_subscriptions(self.session.subscriber.counts());
        self.server.gateway.node_state().messages.change(&subscribed.mailbox, &names, false);
    }

    /// True if a change must wait for the last messages.
    pub(super) fn needs_last_messages(&self, change: &Change) -> bool {
        !matches!(change, Change::Subscribe(..))
            && self.subscribed.as_ref().is_some_and(|it| it.is_confirmed && !it.has_caught_up)
    }

    /// Fetches the last messages for a change that waits for nothing else.
    fn poll_last_messages(&mut self, cx: &mut Context<'_>) {
        let is_needed = matches!(&self.waiting, Some(Decided { action: Action::PubSub(change), .. }) if self.needs_last_messages(change));
        let Some(subscribed) = self.subscribed.as_mut().filter(|_| is_needed && self.under_way.is_empty())
        else {
            return;
        };
        let gateway = &self.server.gateway;
        let wait = subscribed.catching_up.get_or_insert_with(|| {
            let hub = gateway.node_state().messages.clone();
            let limit = Duration::from_millis(gateway.config().limits.request_timeout_ms);
            Box::pin(async move { within(limit, hub.caught_up()).await == Some(true) })
        });
        let Poll::Ready(has_caught_up) = wait.as_mut().poll(cx) else { return };
        (subscribed.catching_up, subscribed.has_caught_up) = (None, has_caught_up);
        if let Some(waiting) = self.waiting.as_mut().filter(|_| !has_caught_up) {
            waiting.action = Action::Close(Value::error(UNDELIVERED));
        }
        cx.waker().wake_by_ref();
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
                Some(next) if matches!(&next.action, Action::PubSub(change) if !matches!(change, Change::Reset) && !self.needs_last_messages(change)) =>
                {
                    self.begin(cx, next, &BatchTime::default());
                    started += 1;
                }
                Some(next) => self.waiting = Some(next),
                None if self.phase != Phase::Open || rounds == ROUNDS_MAX => break,
                None => match self.receive(cx) {
                    Poll::Ready(Ok(())) => {
                        rounds += 1;
                        self.subscribed.iter_mut().for_each(|it| it.has_caught_up = false);
                    }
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
            subscribed.has_caught_up = false;
            subscribed.is_confirmed = self.session.subscriber.is_active();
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
    #[inline]
    pub(super) fn poll_messages(&mut self, cx: &mut Context<'_>) -> bool {
        self.subscribed.is_some() && self.poll_mailbox(cx)
    }

    fn poll_mailbox(&mut self, cx: &mut Context<'_>) -> bool {
        self.poll_last_messages(cx);
        let Some(subscribed) = &mut self.subscribed else { return false };
        while Pin::new(&mut subscribed.news).poll(cx).is_ready() {
            subscribed.news = subscribed.mailbox.news();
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
