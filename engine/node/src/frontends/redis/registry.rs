//! The Redis connections of all cores of a node, for `CLIENT` and `INFO`. Not on the hot path: a
//! connection updates its row once per wake-up.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Instant;

use super::command_stats::CommandStats;
use super::config::Settings;
use super::key_counts::KeyCounts;
use super::monitor::Monitors;
use super::sentinel::Sentinel;
use super::slow_log::SlowLog;
use super::tracking::{self, Notice, Notices};
use super::vitals::Vitals;
use crate::blocking::Interruption;
use crate::driver::messages::{Hub, Mailbox};
use crate::host::striped::Striped;
use crate::lock;

/// All Redis connections, and their total statistics.
#[derive(Debug, Default)]
pub struct Registry {
    next_id: AtomicU64,
    rows: Mutex<BTreeMap<u64, Arc<Row>>>,
    /// Number of connections since the start or the last `CONFIG RESETSTAT`.
    pub received: AtomicU64,
    /// What the connections have counted since then.
    pub(super) traffic: Striped<Traffic>,
    /// Number of connections since then that were refused at the limit.
    pub(crate) rejected: AtomicU64,
    /// Number of expired keys that the shards have removed since then, while this node led them.
    pub(super) expired: AtomicU64,
    /// Number of keys in the whole cluster.
    pub all_keys: KeyCounts,
    /// Number of keys in the shards that this node leads.
    pub led_keys: KeyCounts,
    pub(super) leaderships: super::leaderships::Leaderships,
    /// Number of keys in the one-shard databases.
    pub(super) one_shard_keys: KeyCounts,
    /// The parameters of Redis that clients have set.
    pub(super) settings: Settings,
    /// The health and the load of the node.
    pub vitals: Vitals,
    pub(super) command_stats: CommandStats,
    pub(super) slow_log: SlowLog,
    pub(super) monitors: Monitors,
    pub(super) sentinel: Sentinel,
    pub(super) tracking: tracking::Table,
    /// Number of error replies since then, by the first word of the error.
    errors: Striped<Mutex<BTreeMap<String, u64>>>,
    /// Number of connections whose command waits for an element.
    pub(super) blocked: AtomicUsize,
    /// The blocked commands that may take several elements.
    lines: Mutex<BTreeSet<Place>>,
    messages: OnceLock<Arc<Hub>>,
}

#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub commands: AtomicU64,
    pub bytes_in: AtomicU64,
    pub bytes_out: AtomicU64,
}

/// A place among the commands that wait for the same keys: their line, the time of arrival, and the connection.
pub(super) type Place = (u64, Instant, u64);

/// Limit on the number of different errors that are counted separately.
const ERRORS_MAX: usize = 128;

/// One connection.
#[derive(Debug)]
pub struct Row {
    /// The connection's id.
    pub id: u64,
    /// The client's address.
    pub peer: String,
    /// The local address.
    pub local: String,
    /// The file descriptor.
    pub fd: i32,
    /// Start of the connection, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    detail: Mutex<Detail>,
    /// True after `CLIENT KILL` from another connection.
    is_killed: AtomicBool,
    waits: Mutex<Waits>,
    pub(super) notices: Notices,
}

/// What a connection waits for.
#[derive(Clone, Debug, Default)]
struct Waits {
    /// Ends the blocked command, if there is one.
    unblock: Option<flume::Sender<Interruption>>,
    /// Number of channels, patterns and shard channels.
    subscriptions: [usize; 3],
    /// The messages that wait for room in the output.
    mailbox: Weak<Mailbox>,
    /// While it tracks keys: the connection that gets its invalidations, or 0.
    redirect: Option<u64>,
}

/// The variable state of a connection.
#[derive(Clone, Debug, Default)]
pub struct Detail {
    /// The name set by the client.
    pub name: String,
    /// The user.
    pub user: String,
    /// The client library, as stated by the client.
    pub library: String,
    /// The version of the client library.
    pub library_version: String,
    /// The selected namespace.
    pub namespace: u8,
    /// Number of commands queued in the transaction; `None` without a transaction.
    pub queued: Option<usize>,
    /// True if the client asked to be excluded from eviction.
    pub no_evict: bool,
    /// True if the client reads from followers.
    pub follower: bool,
    /// The version of the RESP protocol.
    pub version: u8,
    /// The last command.
    pub command: &'static str,
    /// True after the client has sent a command, and the password if one is required.
    pub served: bool,
    /// Time of the last activity, in milliseconds since the Unix epoch.
    pub active_ms: u64,
    /// Bytes received and not yet processed.
    pub unread_bytes: usize,
    /// Bytes not yet sent.
    pub unsent_bytes: usize,
}

impl Registry {
    /// Adds a connection.
    pub fn enter(&self, peer: String, local: String, fd: i32, now_ms: u64) -> Arc<Row> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed) + 1;
        self.received.fetch_add(1, Ordering::Relaxed);
        let detail = Detail { version: 2, command: "NULL", active_ms: now_ms, ..Detail::default() };
        let (detail, is_killed) = (Mutex::new(detail), AtomicBool::new(false));
        let row = Arc::new(Row {
            id,
            peer,
            local,
            fd,
            since_ms: now_ms,
            detail,
            is_killed,
            waits: Mutex::default(),
            notices: Notices::default(),
        });
        lock(&self.rows).insert(id, row.clone());
        row
    }

    /// Removes a connection.
    pub fn leave(&self, id: u64) {
        lock(&self.rows).remove(&id);
    }

    /// Removes the oldest connection that started before `before_ms` and was never served, and closes it.
    /// Returns false if there is none.
    pub(crate) fn disconnect_silent(&self, before_ms: u64, close: impl FnOnce(i32)) -> bool {
        let mut rows = lock(&self.rows);
        let came = rows.iter().take_while(|(_, row)| row.since_ms <= before_ms);
        let silent = came.filter(|(_, row)| !row.detail().served).map(|(id, _)| *id).next();
        let Some(row) = silent.and_then(|id| rows.remove(&id)) else { return false };
        close(row.fd);
        true
    }

    /// Removes the connections that `wanted` selects, closes them, and returns their number. The lock is held meanwhile: a
    /// connection needs it to leave, so its descriptor cannot be that of another one by now.
    pub(super) fn kill(&self, wanted: impl Fn(&Row) -> bool, close: impl Fn(i32)) -> usize {
        let mut rows = lock(&self.rows);
        let before = rows.len();
        rows.retain(|_, row| {
            let is_wanted = wanted(row);
            if is_wanted {
                row.is_killed.store(true, Ordering::SeqCst);
                close(row.fd);
            }
            !is_wanted
        });
        before - rows.len()
    }

    /// Calls `act` with the descriptor of each connection to a local port. The lock is held meanwhile, as in [`Self::kill`].
    pub(super) fn each_at(&self, port: &str, act: impl Fn(i32)) {
        lock(&self.rows).values().filter(|row| row.local_port() == port).for_each(|row| act(row.fd));
    }

    /// Like [`Self::each_at`], for all ports.
    pub(super) fn each(&self, act: impl Fn(i32)) {
        lock(&self.rows).values().for_each(|row| act(row.fd));
    }

    pub(super) fn row(&self, id: u64) -> Option<Arc<Row>> {
        lock(&self.rows).get(&id).cloned()
    }

    /// Returns the most bytes that a connection has not processed yet, and the most that one has not sent.
    pub(super) fn longest_buffers(&self) -> (usize, usize) {
        lock(&self.rows).values().map(|row| row.detail()).fold((0, 0), |(input, output), detail| {
            (input.max(detail.unread_bytes), output.max(detail.unsent_bytes))
        })
    }

    /// Returns the bytes that were received, and those that were sent.
    pub(super) fn all_bytes(&self) -> [u64; 2] {
        [self.traffic.sum(|it| &it.bytes_in), self.traffic.sum(|it| &it.bytes_out)]
    }

    /// Tells the connections that have had no command since `before_ms`.
    pub(super) fn tell_idle(&self, before_ms: u64) {
        let rows = Vec::from_iter(lock(&self.rows).values().cloned());
        rows.iter()
            .filter(|row| row.detail().active_ms < before_ms)
            .for_each(|row| row.notices.put(Notice::Idle));
    }

    /// Number of connections.
    pub fn count(&self) -> usize {
        lock(&self.rows).len()
    }

    /// Returns one line for each connection that `wanted` selects.
    pub fn list(&self, now_ms: u64, wanted: impl Fn(&Row) -> bool) -> String {
        let rows: Vec<Arc<Row>> = lock(&self.rows).values().filter(|row| wanted(row)).cloned().collect();
        rows.iter().map(|row| row.line(now_ms) + "\n").collect()
    }

    /// Notes that a connection's command has blocked, with the way to end it; or that it has ended.
    pub(super) fn set_blocked(&self, row: &Row, unblock: Option<flume::Sender<Interruption>>) {
        let is_blocked = unblock.is_some();
        match (std::mem::replace(&mut lock(&row.waits).unblock, unblock), is_blocked) {
            (None, true) => drop(self.blocked.fetch_add(1, Ordering::Relaxed)),
            (Some(_), false) => drop(self.blocked.fetch_sub(1, Ordering::Relaxed)),
            _ => {}
        }
        // The wait does not count as idle time.
        row.detail().active_ms = super::socket::wall_us() / 1000;
    }

    /// Takes a place in a line, or gives it up.
    pub(super) fn set_in_line(&self, place: Place, is_in_line: bool) {
        let mut lines = lock(&self.lines);
        if is_in_line {
            lines.insert(place)
        } else {
            lines.remove(&place)
        };
    }

    /// True if no earlier command is in the same line.
    pub(super) fn is_first(&self, place: Place) -> bool {
        lock(&self.lines).range(..place).next_back().is_none_or(|earlier| earlier.0 != place.0)
    }

    /// Ends the blocked command of a connection. Returns false if it has none.
    pub(super) fn unblock(&self, id: u64, why: Interruption) -> bool {
        let Some(row) = self.row(id) else { return false };
        let Some(unblock) = lock(&row.waits).unblock.take() else { return false };
        self.blocked.fetch_sub(1, Ordering::Relaxed);
        unblock.send(why).is_ok()
    }

    /// Connects the registry with the subscriptions of its node.
    pub(super) fn use_messages(&self, hub: &Arc<Hub>) {
        self.messages.get_or_init(|| hub.clone());
    }

    /// Returns the subscriptions of the cluster.
    pub(super) fn messages(&self) -> &Hub {
        self.messages.get_or_init(Arc::default)
    }

    /// Counts an error reply by the first word of its text.
    pub(crate) fn note_error(&self, word: &str) {
        let mut errors = lock(self.errors.own());
        if let Some(count) = errors.get_mut(word) {
            *count += 1;
        } else if errors.len() < ERRORS_MAX {
            errors.insert(word.to_owned(), 1);
        }
    }

    /// Returns the number of error replies by the first word of their text.
    pub fn errors(&self) -> Vec<(String, u64)> {
        let mut all = BTreeMap::new();
        for part in self.errors.all() {
            lock(part).iter().for_each(|(word, count)| *all.entry(word.clone()).or_default() += count);
        }
        all.into_iter().collect()
    }

    pub(super) fn all_commands(&self) -> u64 {
        self.traffic.sum(|it| &it.commands)
    }

    /// Resets the statistics.
    pub fn reset(&self) {
        let own = [&self.received, &self.rejected, &self.expired];
        for counter in
            self.traffic.all().flat_map(|it| [&it.commands, &it.bytes_in, &it.bytes_out]).chain(own)
        {
            counter.store(0, Ordering::Relaxed);
        }
        self.errors.all().for_each(|part| lock(part).clear());
        self.command_stats.reset();
    }
}

impl Row {
    /// True if the connection must start no further command.
    pub(super) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::SeqCst)
    }

    pub(super) fn local_port(&self) -> &str {
        self.local.rsplit(':').next().unwrap_or_default()
    }

    /// Publishes the number of the connection's channels, patterns and shard channels.
    pub(super) fn set_subscriptions(&self, counts: [usize; 3]) {
        lock(&self.waits).subscriptions = counts;
    }

    /// Lets the unread messages count as output of the connection, as long as the mailbox exists.
    pub(super) fn set_mailbox(&self, mailbox: &Arc<Mailbox>) {
        lock(&self.waits).mailbox = Arc::downgrade(mailbox);
    }

    pub(super) fn set_tracking(&self, redirect: Option<u64>) {
        lock(&self.waits).redirect = redirect;
    }

    pub(super) fn is_subscriber(&self) -> bool {
        lock(&self.waits).subscriptions != [0; 3]
    }

    /// Locks the variable state.
    pub fn detail(&self) -> MutexGuard<'_, Detail> {
        lock(&self.detail)
    }

    /// Returns the connection's line of `CLIENT LIST`.
    pub fn line(&self, now_ms: u64) -> String {
        let detail = self.detail().clone();
        let seconds = |since: u64| now_ms.saturating_sub(since) / 1000;
        let Waits { unblock, subscriptions: [sub, psub, ssub], mailbox, redirect } =
            lock(&self.waits).clone();
        let flags = [
            (sub + psub + ssub > 0, 'P'),
            (detail.queued.is_some(), 'x'),
            (unblock.is_some(), 'b'),
            (redirect.is_some(), 't'),
            (detail.follower, 'r'),
            (detail.no_evict, 'e'),
        ];
        let flags: String = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).collect();
        let flags = if flags.is_empty() { "N" } else { &flags };
        let multi = detail.queued.map_or(-1, |queued| i64::try_from(queued).unwrap_or(i64::MAX));
        let redirect = redirect.map_or(-1, u64::cast_signed);
        let mut line = format!("id={} addr={} laddr={} fd={} ", self.id, self.peer, self.local, self.fd);
        let output = detail.unsent_bytes + mailbox.upgrade().map_or(0, |mailbox| mailbox.bytes());
        let total = detail.unread_bytes + output;
        write!(
            line,
            "name={} age={} idle={} flags={flags} db={} sub={sub} psub={psub} ssub={ssub} multi={multi} qbuf={} \
             qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl={} oll=0 omem={output} tot-mem={total} events=r cmd={} user={} redir={redirect} resp={} \
             lib-name={} lib-ver={}",
            detail.name,
            seconds(self.since_ms),
            seconds(detail.active_ms),
            detail.namespace,
            detail.unread_bytes,
            detail.unsent_bytes,
            detail.command,
            if detail.user.is_empty() { "default" } else { &detail.user },
            detail.version,
            detail.library,
            detail.library_version,
        )
        .expect("writing to a string");
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_connection_without_a_command_is_closed() {
        let registry = Registry::default();
        let enter = |fd, since_ms| registry.enter(String::new(), String::new(), fd, since_ms);
        enter(3, 10).detail().served = true;
        enter(4, 20);
        enter(5, 30);
        enter(6, 90);
        let mut closed = Vec::new();
        for _ in 0..3 {
            registry.disconnect_silent(50, |fd| closed.push(fd));
        }
        assert_eq!((closed, registry.count()), (vec![4, 5], 2));
    }
}
