//! Turns the notices of a connection into invalidations.
//!
//! A reply may be older than an invalidation that is sent before it. So a key that a command in progress reads is invalidated
//! again after the reply. With `NOLOOP`, the invalidation of a key that such a command writes waits for the index of its entry.

use std::collections::VecDeque;
use std::task::Context;

use bytes::Bytes;
use net::resp::{Value, Version, encode};

use super::pubsub::OUTPUT_BYTES_MAX;
use super::{Connection, Decided, Phase};
use crate::driver::BatchTime;
use crate::frontends::redis::Action;
use crate::frontends::redis::tracking::Notice;
use crate::frontends::redis::values::{bulk, number, value_bytes};
use crate::machine::early::hash;
use crate::width::u64_of;

/// Limit on the notices that wait for one command. Beyond it, the whole cache is invalidated.
const LATER_MAX: usize = 64;

/// What a connection knows of its client's cache.
#[derive(Default)]
pub(super) struct Cache {
    commands: VecDeque<Running>,
    /// True if the client has read a key since its whole cache was last invalidated.
    has_keys: bool,
}

/// A command in progress, with the hashes of its keys in ascending order.
struct Running {
    /// The number of the connection's commands that have ended when this one has.
    number: u64,
    reads: Vec<u64>,
    writes: Vec<u64>,
    later: Vec<Notice>,
}

impl Running {
    fn defer(&mut self, notice: &Notice) {
        if self.later.len() == LATER_MAX {
            self.later = vec![Notice::Lost];
        }
        self.later.push(notice.clone());
    }
}

impl Connection {
    /// Like [`Self::begin`], for a session that tracks keys.
    #[cold]
    pub(super) fn begin_tracked(&mut self, cx: &mut Context<'_>, decided: Decided, time: &BatchTime) {
        let (session, server) = (&mut self.session, &self.server);
        let Some(tracking) = session.tracking.as_mut().filter(|_| session.transaction.is_none()) else {
            return self.begin(cx, decided, time);
        };
        let keys = tracking.take_keys();
        let [mut reads, mut writes] =
            keys.each_ref().map(|keys| Vec::from_iter(keys.iter().map(|key| hash(key))));
        let bytes_max = server.gateway.config().tracking_bytes_max();
        for key in keys[0].iter().filter(|_| !tracking.options.is_broadcast) {
            server.registry.tracking.add(session.row.id, session.space, key.clone(), bytes_max);
        }
        if tracking.options.skips_own {
            self.lanes.own_entries().get_or_insert_default();
        }
        // It may wait for ever, and invalidations must not.
        if matches!(decided.action, Action::Block(_)) {
            writes.clear();
        }
        let before = self.under_way.len();
        self.begin(cx, decided, time);
        let cache = self.cache.get_or_insert_default();
        cache.has_keys |= !reads.is_empty();
        if self.under_way.len() > before && reads.len() + writes.len() > 0 {
            reads.sort_unstable();
            writes.sort_unstable();
            let number = self.ended + u64_of(self.under_way.len());
            cache.commands.push_back(Running { number, reads, writes, later: Vec::new() });
        }
    }

    /// Handles the notices. Returns true if they wait for room in the output.
    #[cold]
    pub(super) fn poll_notices(&mut self) -> bool {
        let (mut cache, mut notices) = (self.cache.take().unwrap_or_default(), Vec::new());
        let (mut keys, mut is_all) = (Vec::new(), false);
        while let Some(mut ended) = cache.commands.pop_front_if(|it| it.number <= self.ended) {
            cache.has_keys |= !ended.reads.is_empty();
            // This gap is older than the commands that have begun since, so it does not concern them.
            if ended.later.first() == Some(&Notice::Blind) {
                is_all |= std::mem::take(&mut cache.has_keys);
                ended.later.remove(0);
            }
            notices.extend(ended.later);
        }
        let is_full = self.output.len() >= OUTPUT_BYTES_MAX;
        if !is_full {
            notices.extend(self.session.row.notices.take());
        }
        // With `BCAST`, other connections may have filled the cache.
        let is_broadcast = self.session.tracking.as_ref().is_some_and(|it| it.options.is_broadcast);
        for notice in notices {
            match &notice {
                Notice::Redirected(keys) => self.send_invalidation(keys.clone(), true),
                Notice::Idle => self.close_if_idle(),
                Notice::Changed(key, index) => {
                    let hash = hash(key);
                    let has = |hashes: &[u64]| hashes.binary_search(&hash).is_ok();
                    if self.lanes.own_entries().as_ref().is_some_and(|own| own.has(hash, *index)) {
                        continue;
                    }
                    if let Some(writer) = cache.commands.iter_mut().find(|it| has(&it.writes)) {
                        writer.defer(&notice);
                        continue;
                    }
                    cache
                        .commands
                        .iter_mut()
                        .rfind(|it| has(&it.reads))
                        .into_iter()
                        .for_each(|it| it.defer(&notice));
                    keys.push(key.clone());
                }
                Notice::Lost | Notice::Blind => {
                    let is_new =
                        std::mem::take(&mut cache.has_keys) || notice == Notice::Lost || is_broadcast;
                    cache.commands.iter_mut().for_each(|it| it.later = vec![Notice::Blind]);
                    is_all |= is_new;
                }
            }
        }
        if is_all || !keys.is_empty() {
            self.invalidate((!is_all).then_some(keys));
        }
        match self.session.tracking.as_ref().map(|it| it.options.skips_own) {
            Some(true) => {}
            _ => *self.lanes.own_entries() = None,
        }
        self.cache = self.session.tracking.is_some().then_some(cache);
        is_full && self.session.row.notices.has_any()
    }

    /// Returns the memory for tracking.
    pub(super) fn tracking_bytes(&self) -> usize {
        let commands =
            self.cache.iter().flat_map(|it| &it.commands).flat_map(|it| &it.later).map(Notice::bytes);
        commands.sum::<usize>()
            + self.session.tracking.as_ref().map_or(0, |it| it.bytes())
            + self.session.row.notices.bytes()
    }

    /// Tells the client that some keys, or all, are stale.
    fn invalidate(&mut self, mut keys: Option<Vec<Bytes>>) {
        let Some(tracking) = &mut self.session.tracking else { return };
        // Without `BCAST`, the client has named these keys itself. A user that has lost a database gets no names at all.
        if tracking.options.is_broadcast {
            let user = self.session.caller.user().filter(|user| user.has_all_databases());
            keys = keys
                .zip(user)
                .map(|(keys, user)| keys.into_iter().filter(|key| user.may_know(None, key)).collect());
            if keys.as_ref().is_some_and(Vec::is_empty) {
                return;
            }
        }
        let Some(id) = tracking.options.redirect else { return self.send_invalidation(keys, false) };
        match self.server.registry.row(id) {
            Some(row) => row.notices.put(Notice::Redirected(keys)),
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

    /// Ends the connection, unless it waits for something.
    fn close_if_idle(&mut self) {
        let is_waiting =
            !self.under_way.is_empty() || self.session.subscriber.is_active() || self.session.is_monitor;
        if !is_waiting && self.woken_us.is_none() && self.output.is_empty() && self.phase == Phase::Open {
            self.phase = Phase::Broken;
        }
    }
}
