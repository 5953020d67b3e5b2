//! Turns the notices of a connection into invalidations, at the places that its [`Cache`] chooses.
//!
//! The reply to a write of a cached key waits until the node has the changes of that write. So its invalidation leaves with the reply,
//! whichever keys a script has written, and a write without an effect has none.

use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::BoxedLocal;
use net::resp::{Value, Version, encode};

use super::pubsub::OUTPUT_BYTES_MAX;
use super::{Connection, Decided, Entry, Phase, Work};
use crate::driver::BatchTime;
use crate::driver::gateway::Receipts;
use crate::frontends::redis::socket::tasks::invalidations::catch_up;
use crate::frontends::redis::tracking::{Cache, Change, Client, Keys, Notice, Table};
use crate::frontends::redis::values::{bulk, number, value_bytes};
use crate::frontends::redis::{Action, Row, Session};
use crate::width::u64_of;

/// Number of receipts that an idle connection keeps. A later change without one only causes a needless invalidation.
const IDLE_RECEIPTS: usize = 16;
/// Limit on the invalidations that wait at a connection of another user. Beyond it, the redirecting one is closed.
const FOREIGN_BYTES_MAX: usize = 1 << 20;

/// The state of a connection that tracks keys.
#[derive(Default)]
pub(super) struct Tracked {
    cache: Cache,
    receipts: Receipts,
    /// The last command whose changes have arrived, or will have when the wait has ended.
    settled: u64,
    wait: Option<BoxedLocal<()>>,
}

/// A connection as the client of its cache.
struct Facts<'a>(&'a Session, &'a Table, &'a Receipts);

impl Client for Facts<'_> {
    fn skips_own(&self) -> bool {
        self.0.tracking.as_ref().is_some_and(|it| it.options.skips_own)
    }

    fn has_made(&self, Change { key, namespace, entry, .. }: &Change) -> bool {
        entry.is_some_and(|(index, slots)| self.2.cover(index, slots, *namespace, key))
    }

    fn forget(&self, key: &Bytes) -> bool {
        let Facts(session, table, _) = self;
        session.is_broadcast() || table.remove(session.row.id, session.space, key)
    }
}

impl Connection {
    /// Like [`Self::begin`], for a session that tracks keys.
    #[cold]
    pub(super) fn begin_tracked(&mut self, cx: &mut Context<'_>, decided: Decided, time: &BatchTime) {
        let (session, table) = (&mut self.session, &self.server.registry.tracking);
        let is_broadcast = session.is_broadcast();
        let Some(tracking) = session.tracking.as_mut().filter(|_| session.transaction.is_none()) else {
            return self.begin(cx, decided, time);
        };
        // A discarded transaction or a refused command uses no key.
        let keys = Some(tracking.take_keys()).filter(|_| !matches!(decided.action, Action::Reply(_)));
        let keys =
            Keys { is_blocking: matches!(decided.action, Action::Block(_)), ..keys.unwrap_or_default() };
        let bytes_max = self.server.gateway.config().tracking_bytes_max();
        for key in keys.reads.iter().filter(|_| !is_broadcast) {
            table.add(session.row.id, session.space, key.clone(), bytes_max);
        }
        // The connections of a pool may share one cache.
        let invalidates =
            keys.has_undeclared || keys.writes.iter().any(|key| table.is_cached(session.space, key));
        self.lane.receipts = Some(self.tracked.get_or_insert_default().receipts.clone());
        let before = self.under_way.len();
        self.begin(cx, decided, time);
        if let Some(tracked) = &mut self.tracked
            && self.under_way.len() > before
            && (invalidates || keys.bytes > 0)
        {
            tracked.cache.begin(self.ended + u64_of(self.under_way.len()), keys, invalidates);
        }
    }

    /// Sends the invalidations that follow the last reply. Returns false if the next reply must wait for its own.
    #[cold]
    pub(super) fn may_reply(&mut self, cx: &mut Context<'_>) -> bool {
        self.take_notices(Vec::new());
        let Some(tracked) = &mut self.tracked else { return true };
        let next = self.ended + 1;
        if next > tracked.settled
            && tracked.cache.commands().next().is_some_and(|it| it.number == next && it.invalidates)
        {
            let work = &mut self.under_way[0].work;
            if let Work::Task(task) = work {
                let Poll::Ready(reply) = task.as_mut().poll(cx) else { return false };
                *work = Work::Reply(reply);
            }
            if !self.begin_wait() {
                return false;
            }
        }
        if let Some(tracked) = &mut self.tracked
            && let Some(wait) = &mut tracked.wait
        {
            if wait.as_mut().poll(cx).is_pending() {
                return false;
            }
            tracked.wait = None;
            self.take_notices(self.session.row.notices.take());
        }
        self.phase != Phase::Broken
    }

    /// Begins one wait for the changes of all commands that have their answers. Returns false if there are none.
    fn begin_wait(&mut self) -> bool {
        let left = |answers: &mut usize, entry: &Entry| {
            answers.checked_sub(entry.has_call.into()).map(|it| *answers = it)
        };
        let last =
            self.ended + u64_of(self.under_way.iter().scan(self.lane.pipeline.answered(), left).count());
        let Some(tracked) = self.tracked.as_mut().filter(|_| last > self.ended) else { return false };
        let mut all = Keys::default();
        for Keys { slots, is_anywhere, .. } in
            tracked.cache.commands().filter(|it| it.number <= last && it.invalidates).map(|it| &it.keys)
        {
            all.slots.extend(slots);
            all.is_anywhere |= is_anywhere;
        }
        let (server, id) = (self.server.clone(), self.session.row.id);
        tracked.settled = last;
        tracked.wait = Some(Box::pin(async move {
            let (gateway, table) = (&server.gateway, &server.registry.tracking);
            let limit = Duration::from_millis(gateway.config().limits.request_timeout_ms);
            if !catch_up(gateway, table, limit, |slots| all.may_write_in(slots)).await {
                table.drop_keys(Some(id), &Notice::Lost);
            }
        }));
        true
    }

    /// Handles the notices. Returns true if they wait for room in the output.
    #[cold]
    pub(super) fn poll_notices(&mut self) -> bool {
        let notices = &self.session.row.notices;
        if self.output.len() >= OUTPUT_BYTES_MAX && !notices.are_lost() {
            return notices.has_any();
        }
        self.take_notices(notices.take());
        if self.under_way.is_empty() {
            self.tracked.iter().for_each(|tracked| tracked.receipts.trim(IDLE_RECEIPTS));
            if self.session.tracking.is_none() {
                (self.tracked, self.lane.receipts) = (None, None);
            }
        }
        false
    }

    /// Sends the invalidations of the commands that have ended, and of these notices.
    fn take_notices(&mut self, notices: Vec<Notice>) {
        let mut untracked = None;
        let Tracked { cache, receipts, .. } =
            self.tracked.as_deref_mut().unwrap_or_else(|| untracked.get_or_insert_default());
        let (facts, mut others) =
            (Facts(&self.session, &self.server.registry.tracking, receipts), Vec::new());
        cache.end(self.ended, &facts);
        let has_notices = !notices.is_empty();
        for notice in notices {
            match notice {
                Notice::Changed(change) => cache.on_change(change, &facts),
                Notice::Dropped(key) => cache.on_dropped(key),
                Notice::Flushed => cache.on_flushed(),
                other => others.push(other),
            }
        }
        others.extend((has_notices && cache.is_full()).then_some(Notice::Lost));
        let stale = cache.take_stale();
        self.invalidate(stale);
        for notice in others {
            match notice {
                Notice::Redirected(keys) => self.send_invalidation(keys, true),
                Notice::Idle => self.close_if_idle(),
                _ => self.close_stale(),
            }
        }
    }

    /// Returns the memory for tracking.
    pub(super) fn tracking_bytes(&self) -> usize {
        self.tracked.as_ref().map_or(0, |it| it.cache.bytes() + it.receipts.bytes())
            + self.session.tracking.as_ref().map_or(0, |it| it.bytes())
            + self.session.row.notices.bytes()
    }

    /// Tells the client that some keys, or all, are stale.
    fn invalidate(&mut self, keys: Option<Vec<Bytes>>) {
        let Some(mut keys) = keys else { return self.route(None) };
        // Without `BCAST`, the client has named these keys itself, and Redis sends one at a time.
        if keys.is_empty() || !self.session.is_broadcast() {
            return keys.into_iter().for_each(|key| self.route(Some(vec![key])));
        }
        let Some(user) = self.session.caller.user().filter(|user| user.has_all_databases()) else {
            return self.close_stale();
        };
        keys.retain(|key| user.may_know(None, key));
        if !keys.is_empty() {
            self.route(Some(keys));
        }
    }

    /// Passes an invalidation to the connection that sends it.
    fn route(&mut self, keys: Option<Vec<Bytes>>) {
        let Some(tracking) = &mut self.session.tracking else { return };
        let Some(id) = tracking.options.redirect else { return self.send_invalidation(keys, false) };
        match self.server.registry.row(id) {
            Some(_) if id == self.session.row.id => self.send_invalidation(keys, true),
            Some(row) => {
                let notice = Notice::Redirected(keys);
                if row.notices.bytes() + notice.bytes() > FOREIGN_BYTES_MAX && !self.has_user_of(&row) {
                    return self.close_stale();
                }
                row.notices.put(notice);
            }
            None => {
                tracking.is_redirect_broken = true;
                if self.session.version() == Version::Resp3 {
                    self.send_push(vec![bulk("tracking-redir-broken"), number(id)]);
                }
            }
        }
    }

    fn send_invalidation(&mut self, keys: Option<Vec<Bytes>>, is_redirected: bool) {
        let keys = keys.map_or(Value::Null, |keys| Value::Array(keys.into_iter().map(Value::Bulk).collect()));
        if self.session.version() == Version::Resp3 {
            self.send_push(vec![bulk("invalidate"), keys]);
        } else if is_redirected && self.session.subscriber.is_active() {
            self.send_push(vec![bulk("message"), bulk("__redis__:invalidate"), keys]);
        }
    }

    fn send_push(&mut self, fields: Vec<Value>) {
        let (push, version) = (Value::Push(fields), self.session.version());
        self.output.append(value_bytes(&push), |output| encode(&push, version, output));
    }

    /// Ends the connection, and the one that gets its invalidations. Their client then empties its cache.
    fn close_stale(&mut self) {
        let redirect = self.session.tracking.as_ref().and_then(|it| it.options.redirect);
        if let Some(row) = redirect.and_then(|id| self.server.registry.row(id)) {
            row.notices.put(if self.has_user_of(&row) { Notice::Lost } else { Notice::Redirected(None) });
        }
        self.session.stop_tracking(&*self.server);
        // Started commands get their replies, or a library would send them again. Only these may wait for ever.
        let is_waiting =
            self.blocking.is_some() || self.under_way.iter().any(|it| matches!(it.work, Work::Task(_)));
        (self.phase, self.waiting) =
            (self.phase.max(if is_waiting { Phase::Broken } else { Phase::Closing }), None);
    }

    /// `REDIRECT` takes any connection, and must not let one user close those of another.
    fn has_user_of(&self, row: &Row) -> bool {
        self.session.caller.name() == Some(row.detail().user.as_str())
    }

    /// Ends the connection, unless it waits for something.
    fn close_if_idle(&mut self) {
        let is_waiting =
            !self.under_way.is_empty() || self.session.subscriber.is_active() || self.session.is_monitor;
        if !is_waiting && self.woken_us.is_none() && self.output.is_empty() && self.phase == Phase::Open {
            self.phase = Phase::Broken;
        }
    }
}
