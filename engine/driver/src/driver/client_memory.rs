//! The memory of all client connections of a node: unread replies and unfinished requests, over all protocols
//! and cores (`limits.client_bytes_max`).
//!
//! Each connection reports the size of its buffers to its `Account`.
//!
//! | total | what happens |
//! |---|---|
//! | above three quarters of the limit | memory is *scarce*: connections that hold some take no further requests |
//! | above the limit | the connections that hold most are closed; the others pause until that memory is free |
//!
//! A command that takes far more memory than its request, or outlives its connection, needs a `Reservation` before it starts.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Poll, Waker, ready};
use std::time::{Duration, Instant};

use net::transport::runtime::Timer;

use super::NodeState;
use crate::config::Config;
use crate::lock;
use crate::width::{u64_of, usize_of};

/// Limit on the unread replies of a connection, and on its requests in progress, while memory is scarce.
pub const SCARCE_BYTES_MAX: usize = 64 << 10;
/// Smaller changes are not reported, so that ordinary requests write nothing that the cores share.
const STEP_BYTES: usize = 8 << 10;
/// A connection whose memory has not changed for this long is stalled, and counts as if it held
/// `STALLED_WEIGHT` times as much. Otherwise many slow readers could displace a client that is just sending one
/// long value.
const STALLED_AFTER: Duration = Duration::from_secs(1);
const STALLED_WEIGHT: usize = 16;
/// Time for which a connection waits while the total is above the limit.
const PAUSE: Duration = Duration::from_millis(1);
/// Minimum time between two log lines about closed connections.
const LOG_PAUSE: Duration = Duration::from_secs(10);

static PURGE: OnceLock<fn()> = OnceLock::new();

/// Sets the function that makes the allocator return its free memory to the system. An allocator keeps free memory
/// for the thread that used it. Without a purge, each core could keep as much as the limit of the node.
pub fn set_purge(purge: fn()) {
    PURGE.get_or_init(|| purge);
}

/// The accounts of a node.
#[derive(Debug, Default)]
pub struct ClientMemory {
    /// The sum of all reservations and accounts, including those of connections that are being closed.
    bytes: AtomicUsize,
    reserved_bytes: AtomicUsize,
    closed: AtomicU64,
    /// Bytes of the connections that were closed because of the limit since the last purge.
    unpurged_bytes: AtomicUsize,
    accounts: Mutex<Accounts>,
}

#[derive(Debug, Default)]
struct Accounts {
    open: BTreeMap<u64, Arc<Holder>>,
    next: u64,
    logged_at: Option<Instant>,
}

/// The part of an account that other cores see.
#[derive(Debug)]
struct Holder {
    protocol: &'static str,
    address: String,
    bytes: AtomicUsize,
    changed_at: Mutex<Instant>,
    is_anonymous: AtomicBool,
    is_node: AtomicBool,
    is_closed: AtomicBool,
    /// The task of the connection.
    waker: Mutex<Option<Waker>>,
}

impl ClientMemory {
    /// Returns the bytes that all connections hold.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Counts a connection that was closed at a limit on its own memory.
    pub fn note_closed(&self) {
        self.closed.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of connections that were closed because they held too much.
    pub fn closed(&self) -> u64 {
        self.closed.load(Ordering::Relaxed)
    }

    /// Closes connections until the others hold less than `bytes_max`.
    fn shed(&self, bytes_max: usize, now: Instant) {
        let mut accounts = lock(&self.accounts);
        let open = accounts.open.values().filter(|it| !it.is_closed.load(Ordering::Relaxed));
        let mut holders: Vec<_> = open.map(|it| (it.bytes.load(Ordering::Relaxed), it.clone())).collect();
        let mut total = self.reserved_bytes.load(Ordering::Relaxed);
        total += holders.iter().map(|(bytes, _)| bytes).sum::<usize>();
        if total <= bytes_max {
            return;
        }
        holders.sort_by_cached_key(|(bytes, holder)| {
            let is_stalled = now.saturating_duration_since(*lock(&holder.changed_at)) >= STALLED_AFTER;
            // Clients without a password must not displace the others. A login needs little memory.
            let goes_first = *bytes > SCARCE_BYTES_MAX && holder.is_anonymous.load(Ordering::Relaxed);
            // The connection of another node carries the requests of many clients.
            let is_client = !holder.is_node.load(Ordering::Relaxed) && *bytes > 0;
            Reverse((goes_first, is_client, if is_stalled { bytes * STALLED_WEIGHT } else { *bytes }))
        });
        let mut count = 0;
        // Freeing a little more than necessary keeps this scan of all connections rare.
        while total > bytes_max - bytes_max / 32 {
            let (bytes, holder) = &holders[count];
            holder.is_closed.store(true, Ordering::Relaxed);
            total -= bytes;
            count += 1;
        }
        let closed_total = self.closed.fetch_add(u64_of(count), Ordering::Relaxed) + u64_of(count);
        let logs = accounts.logged_at.is_none_or(|at| now.saturating_duration_since(at) >= LOG_PAUSE);
        if logs {
            accounts.logged_at = Some(now);
        }
        drop(accounts);
        holders[..count].iter().filter_map(|(_, it)| lock(&it.waker).take()).for_each(Waker::wake);
        if logs {
            let (held_bytes, first) = &holders[0];
            tracing::warn!(
                client = %first.address,
                protocol = first.protocol,
                held_bytes,
                closed_total,
                "closed a client connection: unread replies and unfinished requests exceed \
                 limits.client_bytes_max; let clients read while they send, or raise the limit"
            );
        }
    }
}

/// The accounts of a node and their limit. Clones share the accounts.
#[derive(Clone, Debug)]
pub struct Budget {
    memory: Arc<ClientMemory>,
    bytes_max: usize,
}

impl Budget {
    pub fn new(node: &NodeState, config: &Config) -> Budget {
        Budget { memory: node.client_memory.clone(), bytes_max: usize_of(config.limits.client_bytes_max) }
    }

    /// Returns the limit on a frame that a connection can hold without being closed.
    pub fn frame_bytes_max(&self) -> u32 {
        u32::try_from(self.bytes_max).unwrap_or(u32::MAX)
    }

    /// Reserves memory for a command; `None` if all reservations would exceed the share of its kind.
    pub fn reserve(&self, kind: Reserving, bytes: usize) -> Option<Reservation> {
        // However low the limit is, a command can run alone.
        let (memory, bytes) = (&self.memory, bytes.min(self.bytes_max / 4));
        let eighths = match kind {
            Reserving::Wait if bytes > SCARCE_BYTES_MAX => 4,
            Reserving::Wait => 5,
            Reserving::Transaction => 6,
        };
        let add = |reserved: usize| Some(reserved + bytes).filter(|sum| *sum <= self.bytes_max / 8 * eighths);
        memory.reserved_bytes.fetch_update(Ordering::AcqRel, Ordering::Acquire, add).ok()?;
        if memory.bytes.fetch_add(bytes, Ordering::AcqRel) + bytes > self.bytes_max {
            memory.shed(self.bytes_max, Instant::now());
        }
        Some(Reservation { memory: memory.clone(), bytes })
    }

    /// Opens the account of a connection. `protocol` and `address` identify it in the log.
    pub fn open(&self, protocol: &'static str, address: String) -> Account {
        let holder = Arc::new(Holder {
            protocol,
            address,
            bytes: AtomicUsize::new(0),
            changed_at: Mutex::new(Instant::now()),
            is_anonymous: AtomicBool::new(false),
            is_node: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            waker: Mutex::new(None),
        });
        let mut accounts = lock(&self.memory.accounts);
        accounts.next += 1;
        let number = accounts.next;
        accounts.open.insert(number, holder.clone());
        Account { budget: self.clone(), number, holder, bytes: Cell::new(0) }
    }
}

/// The commands that reserve memory. Waits may last for ever, so they leave room for transactions, and large ones for small ones.
#[derive(Clone, Copy, Debug)]
pub enum Reserving {
    Wait,
    Transaction,
}

/// The memory of one command. It counts until it is dropped.
#[derive(Debug)]
pub struct Reservation {
    memory: Arc<ClientMemory>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.reserved_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
        self.memory.bytes.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// The memory of one connection. It counts until the account is dropped.
#[derive(Debug)]
pub struct Account {
    budget: Budget,
    number: u64,
    holder: Arc<Holder>,
    bytes: Cell<usize>,
}

impl Account {
    /// Returns the bytes that are counted for the connection.
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Reports the bytes that the connection holds now. This may close any connection, including this one.
    pub fn set(&self, bytes: usize) {
        if bytes.abs_diff(self.bytes.get()) >= STEP_BYTES {
            self.change(bytes, Instant::now());
        }
    }

    /// Notes whether the client still has to log in.
    pub fn set_anonymous(&self, is_anonymous: bool) {
        self.holder.is_anonymous.store(is_anonymous, Ordering::Relaxed);
    }

    /// Notes that the client is another node, whose connection is closed last.
    pub(crate) fn set_node(&self) {
        self.holder.is_node.store(true, Ordering::Relaxed);
    }

    /// True if the connection should hold at most [`SCARCE_BYTES_MAX`], as far as it can choose.
    pub fn is_scarce(&self) -> bool {
        self.budget.memory.bytes() > self.budget.bytes_max / 4 * 3
    }

    /// Runs all work of the connection. Returns `None` if the connection must be closed because of the limit.
    /// The caller must then drop its buffers and this account without waiting, because all clients wait for that.
    pub async fn run<F: Future>(&self, mut work: Pin<&mut F>) -> Option<F::Output> {
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        *lock(&self.holder.waker) = Some(waker);
        let mut pause: Option<Timer> = None;
        poll_fn(|context| {
            if self.is_closed() {
                return Poll::Ready(None);
            }
            // Without a pause, every task that is ready could grow before the closed ones get to run.
            while self.budget.memory.bytes() > self.budget.bytes_max {
                ready!(Pin::new(pause.get_or_insert_with(|| Timer::new(PAUSE))).poll(context));
                pause = None;
            }
            pause = None;
            work.as_mut().poll(context).map(Some)
        })
        .await
    }

    fn is_closed(&self) -> bool {
        self.holder.is_closed.load(Ordering::Relaxed)
    }

    fn change(&self, bytes: usize, now: Instant) {
        let Budget { memory, bytes_max } = &self.budget;
        let before = self.bytes.replace(bytes);
        self.holder.bytes.store(bytes, Ordering::Relaxed);
        *lock(&self.holder.changed_at) = now;
        // The ordering makes every account in the total visible to the core that finds the total too high.
        if bytes < before {
            memory.bytes.fetch_sub(before - bytes, Ordering::AcqRel);
        } else if memory.bytes.fetch_add(bytes - before, Ordering::AcqRel) + (bytes - before) > *bytes_max {
            memory.shed(*bytes_max, now);
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        // Another core may have the last reference to the holder, and must not drop this core's task.
        lock(&self.holder.waker).take();
        let (Budget { memory, bytes_max }, bytes) = (&self.budget, self.bytes.get());
        lock(&memory.accounts).open.remove(&self.number);
        memory.bytes.fetch_sub(bytes, Ordering::AcqRel);
        if self.is_closed()
            && memory.unpurged_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > bytes_max / 8
        {
            memory.unpurged_bytes.store(0, Ordering::Relaxed);
            if let Some(purge) = PURGE.get() {
                purge();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn accounts<const COUNT: usize>() -> (Budget, [Account; COUNT]) {
        let budget = Budget { memory: Arc::default(), bytes_max: 100 * MIB };
        let accounts = std::array::from_fn(|_| budget.open("test", String::new()));
        (budget, accounts)
    }

    #[test]
    fn the_connection_that_holds_most_is_closed() {
        let (budget, [small, large, growing]) = accounts();
        let now = Instant::now();
        small.change(10 * MIB, now);
        large.change(60 * MIB, now);
        assert!(!small.is_scarce());
        growing.change(30 * MIB, now);
        assert!(small.is_scarce() && budget.memory.closed() == 0);
        growing.change(31 * MIB, now);
        assert_eq!([&small, &large, &growing].map(Account::is_closed), [false, true, false]);
        growing.change(40 * MIB, now);
        assert_eq!(budget.memory.closed(), 1, "memory that is about to be freed closes no other connection");
        drop(large);
        assert_eq!(budget.memory.bytes(), 50 * MIB);
    }

    #[test]
    fn stalled_connections_are_closed_before_a_larger_active_one() {
        let (budget, stalled) = accounts::<50>();
        let (idle, active) = (budget.open("test", String::new()), budget.open("test", String::new()));
        let now = Instant::now();
        idle.change(16 << 10, now);
        stalled.iter().for_each(|account| account.change(MIB * 19 / 10, now));
        active.change(8 * MIB, now + STALLED_AFTER);
        assert!(!active.is_closed() && !idle.is_closed());
        assert_eq!(stalled.iter().filter(|account| account.is_closed()).count(), 4);
    }

    #[test]
    fn clients_that_have_not_logged_in_are_closed_first() {
        let (_, [known, anonymous, logging_in]) = accounts();
        let now = Instant::now();
        [&anonymous, &logging_in].into_iter().for_each(|account| account.set_anonymous(true));
        logging_in.change(16 << 10, now);
        anonymous.change(10 * MIB, now);
        known.change(90 * MIB, now);
        assert_eq!([&known, &anonymous, &logging_in].map(Account::is_closed), [false, true, false]);
    }

    #[test]
    fn reservations_leave_room_for_other_kinds_and_displace_connections() {
        let (budget, [account]) = accounts();
        account.set(30 * MIB);
        let fill = |kind, bytes| Vec::from_iter(std::iter::from_fn(|| budget.reserve(kind, bytes)));
        let all = [fill(Reserving::Wait, MIB), fill(Reserving::Wait, MIB / 16)];
        assert_eq!((all[0].len(), all[1].len(), account.is_closed()), (50, 200, false));
        let transactions = fill(Reserving::Transaction, MIB);
        assert_eq!((transactions.len(), account.is_closed()), (12, true));
        drop((all, transactions, account));
        assert_eq!(budget.memory.bytes(), 0);
        assert!(budget.reserve(Reserving::Wait, 1000 * MIB).is_some());
    }

    #[test]
    fn small_changes_add_up() {
        let (budget, [account]) = accounts();
        (0..=MIB).step_by(1024).for_each(|bytes| account.set(bytes));
        assert_eq!(budget.memory.bytes(), MIB);
        account.set(0);
        assert_eq!(budget.memory.bytes(), 0);
    }
}
