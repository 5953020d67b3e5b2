//! Limits on taking, sending and receiving snapshots, for all cores of a node: how many at a time, how many
//! bytes per second, and how much disk space stays free. Client requests have priority: a rate that the operator
//! has not chosen holds only while they keep the node busy, and rises while their writes stay fast.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::config::{Config, Snapshot};
use crate::lock;
use crate::width::{u64_of, usize_of};

/// Burst after a pause, as time at the full rate. It is short, because a pause usually means that the
/// executor was busy.
const BURST: Duration = Duration::from_millis(5);
/// Time for which the node counts as busy after a core has said so. That must exceed the pause between two such reports.
const BUSY_STAYS: Duration = Duration::from_secs(1);
/// Such a rate rises by its first value in each of these times, up to this multiple.
const RISE_TIME: Duration = Duration::from_secs(2);
const RISE_MAX: u32 = 8;
/// Time for which disk space is left to a refused snapshot. Its sender tries again at least every minute.
const WANTED_FOR: Duration = Duration::from_secs(120);
/// Time between two collections of garbage for such snapshots. Each one reads all keys of the node.
const COLLECT_PAUSE: Duration = Duration::from_secs(300);

/// The limits of the node; all clones share them.
#[derive(Clone)]
pub struct Transfers {
    /// Permits to send a snapshot, and to receive one.
    pub(super) sending: Slots,
    pub(super) receiving: Slots,
    sent: Arc<Mutex<Rate>>,
    /// Rate at which files of snapshots are read for their checksums; the same as for sending.
    summed: Arc<Mutex<Rate>>,
    received: Arc<Mutex<Rate>>,
    /// The disk space that must stay free.
    pub(super) reserve_bytes: u64,
    taking: Arc<Mutex<()>>,
    shortage: Arc<Mutex<Shortage>>,
    own_bytes: Arc<AtomicUsize>,
}

/// The latest refusal of a snapshot for lack of disk space.
#[derive(Default)]
struct Shortage {
    /// The free bytes that it needs, and its time.
    wanted: Option<(u64, Instant)>,
    collected_at: Option<Instant>,
}

impl Transfers {
    /// Creates the limits from the configuration. Receiving leaves `reserve_bytes` of the disk free.
    pub fn new(config: &Snapshot, reserve_bytes: u64) -> Transfers {
        let rate = |bytes_per_s| Arc::new(Mutex::new(Rate::fixed(bytes_per_s)));
        Transfers {
            sending: Slots::new(config.concurrent_max),
            receiving: Slots::new(config.concurrent_max),
            sent: rate(config.send_bytes_per_s),
            summed: rate(config.send_bytes_per_s),
            received: rate(config.receive_bytes_per_s),
            reserve_bytes,
            taking: Arc::default(),
            shortage: Arc::default(),
            own_bytes: Arc::default(),
        }
    }

    /// Applies the rates of a configuration.
    pub fn set_rates(&self, config: &Config) {
        let (has_send_rate, has_receive_rate) = config.has_snapshot_rates();
        let rates = [
            (&self.sent, config.snapshot.send_bytes_per_s, has_send_rate),
            (&self.summed, config.snapshot.send_bytes_per_s, has_send_rate),
            (&self.received, config.snapshot.receive_bytes_per_s, has_receive_rate),
        ];
        for (rate, bytes_per_s, is_fixed) in rates {
            let mut rate = lock(rate);
            (rate.bytes_per_s, rate.is_fixed) = (bytes_per_s, is_fixed);
        }
    }

    /// Notes that clients keep a core busy, and whether their writes are slow.
    pub(super) fn note_busy(&self, now: Instant, is_slow: bool) {
        for mut rate in [&self.sent, &self.summed, &self.received].map(|rate| lock(rate)) {
            rate.busy_until = Some(now + BUSY_STAYS);
            rate.rises_since.take_if(|_| is_slow);
        }
    }

    /// Returns the time to wait before `bytes` may be sent.
    pub(super) fn pause_sending(&self, bytes: usize) -> Duration {
        pause(&self.sent, bytes)
    }

    /// Returns the time to wait after `bytes` were received, before more is read.
    pub(super) fn pause_receiving(&self, bytes: usize) -> Duration {
        pause(&self.received, bytes)
    }

    /// Notes that a snapshot was refused because it needs so many free bytes. Returns true if garbage should be collected.
    pub(super) fn want_room(&self, bytes: u64, now: Instant) -> bool {
        let mut shortage = lock(&self.shortage);
        shortage.wanted = Some((bytes, now));
        let is_due = shortage.collected_at.is_none_or(|at| now >= at + COLLECT_PAUSE);
        if is_due {
            shortage.collected_at = Some(now);
        }
        is_due
    }

    /// Returns the free bytes that a snapshot waits for.
    pub(super) fn wanted_bytes(&self, now: Instant) -> u64 {
        let wanted = lock(&self.shortage).wanted;
        wanted.filter(|(_, at)| now < *at + WANTED_FOR).map_or(0, |(bytes, _)| bytes)
    }

    /// Returns the size of the files that only snapshots keep, on all cores.
    pub(super) fn own_bytes(&self) -> usize {
        self.own_bytes.load(Ordering::Relaxed)
    }

    /// Replaces one core's part of [`Self::own_bytes`].
    pub(super) fn replace_own_bytes(&self, part: &mut usize, bytes: usize) {
        // The addition wraps too.
        self.own_bytes.fetch_add(bytes.wrapping_sub(std::mem::replace(part, bytes)), Ordering::Relaxed);
    }

    /// Waits until no other core is taking a snapshot to be kept. Blocks.
    pub(super) fn taking_turn(&self) -> MutexGuard<'_, ()> {
        lock(&self.taking)
    }

    /// Waits as long as the rate limit requires after `bytes` of a snapshot were read. Blocks.
    pub(super) fn pace_reading(&self, bytes: usize) {
        std::thread::sleep(pause(&self.summed, bytes));
    }
}

fn pause(rate: &Mutex<Rate>, bytes: usize) -> Duration {
    lock(rate).pause(bytes, Instant::now())
}

/// Permits, as tokens in a channel.
#[derive(Clone)]
pub(super) struct Slots {
    back: flume::Sender<()>,
    free: flume::Receiver<()>,
}

/// One permit, returned when it is dropped.
pub(super) struct Slot(flume::Sender<()>);

impl Drop for Slot {
    fn drop(&mut self) {
        // The channel has room for every token.
        let _ = self.0.try_send(());
    }
}

impl Slots {
    pub fn new(count: u32) -> Slots {
        let (back, free) = flume::bounded(usize_of(count));
        for _ in 0..count {
            back.try_send(()).expect("room for every token");
        }
        Slots { back, free }
    }

    pub async fn take(&self) -> Slot {
        self.free.recv_async().await.expect("the sender lives as long as the receiver");
        Slot(self.back.clone())
    }
}

/// A rate limit in bytes per second, granted in the order of the requests.
#[derive(Debug)]
struct Rate {
    /// 0: no limit.
    bytes_per_s: u64,
    /// False if the limit holds only until `busy_until`.
    is_fixed: bool,
    busy_until: Option<Instant>,
    rises_since: Option<Instant>,
    /// Time at which all granted bytes have used up their share.
    free_at: Option<Instant>,
}

impl Rate {
    fn fixed(bytes_per_s: u64) -> Rate {
        Rate { bytes_per_s, is_fixed: true, busy_until: None, rises_since: None, free_at: None }
    }

    fn pause(&mut self, bytes: usize, now: Instant) -> Duration {
        let holds = self.is_fixed || self.busy_until.is_some_and(|until| now < until);
        if self.bytes_per_s == 0 || !holds {
            return Duration::ZERO;
        }
        // Fast writes prove nothing about a time without transfers.
        self.rises_since.take_if(|_| self.is_fixed || self.free_at.is_none_or(|at| now > at + RISE_TIME));
        let rises =
            now.duration_since(*self.rises_since.get_or_insert(now)).as_millis() / RISE_TIME.as_millis();
        let bytes_per_s = u128::from(self.bytes_per_s) * (1 + rises).min(RISE_MAX.into());
        let nanos = u128::from(u64_of(bytes)) * 1_000_000_000 / bytes_per_s;
        let time = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        // Unused capacity is lost, except for a short burst.
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let free_at = self.free_at.map_or(earliest, |free_at| free_at.max(earliest)) + time;
        self.free_at = Some(free_at);
        free_at.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_leave_at_the_rate_and_a_pause_is_not_made_up_for() {
        let start = Instant::now() + Duration::from_secs(1000);
        let mut rate = Rate::fixed(1_000_000);
        assert_eq!(rate.pause(5_000, start), Duration::ZERO, "a burst of 5 ms");
        assert_eq!(rate.pause(100_000, start), Duration::from_millis(100));
        assert_eq!(rate.pause(100_000, start), Duration::from_millis(200), "behind those before it");
        let later = start + Duration::from_secs(60);
        assert_eq!(rate.pause(105_000, later), Duration::from_millis(100));
        assert_eq!(Rate::fixed(0).pause(1 << 30, later), Duration::ZERO);
    }

    #[test]
    fn default_rate_holds_only_on_a_busy_node() {
        let shipped = include_str!("../../../../ringkv.toml");
        let text = shipped.replace("# receive_bytes_per_s", "receive_bytes_per_s");
        let parse = |text: &str| Config::parse(text, std::path::Path::new("ringkv.toml")).unwrap();
        let config = parse(&text);
        let (transfers, start) = (Transfers::new(&config.snapshot, 0), Instant::now());
        let limited = |now: Instant| {
            [&transfers.sent, &transfers.received].map(|it| !it.lock().unwrap().pause(1 << 30, now).is_zero())
        };
        transfers.set_rates(&config);
        assert_eq!(limited(start), [false, true], "the file states one rate");
        transfers.note_busy(start, false);
        assert_eq!([limited(start), limited(start + BUSY_STAYS)], [[true, true], [false, true]]);
        transfers.set_rates(&parse(&text.replace("# send_bytes_per_s", "send_bytes_per_s")));
        assert_eq!(limited(start + BUSY_STAYS), [true, true], "a reload has set the other");
    }

    #[test]
    fn default_rate_rises_until_writes_are_slow() {
        for (is_fixed, expected) in [(false, [100, 50, 12, 100, 50]), (true, [100; 5])] {
            let (transfers, start) = (Transfers::new(&Snapshot::default(), 0), Instant::now());
            *lock(&transfers.sent) = Rate { is_fixed, ..Rate::fixed(1_000_000) };
            let pause_ms = |second: u64| {
                let now = start + Duration::from_secs(second);
                transfers.note_busy(now, second == 20);
                (lock(&transfers.sent).pause(100_000, now) + BURST).as_millis()
            };
            let pauses = Vec::from_iter((0..=22).map(pause_ms));
            assert_eq!([0, 2, 19, 20, 22].map(|second| pauses[second]), expected);
        }
    }

    #[test]
    fn refused_snapshots_want_room_for_a_while_and_rarely_collect() {
        let (transfers, start) = (Transfers::new(&Snapshot::default(), 0), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(transfers.wanted_bytes(start), 0);
        let collects = [0, 1, 299, 300, 360].map(|seconds| transfers.want_room(7, at(seconds)));
        assert_eq!(collects, [true, false, false, true, false]);
        assert_eq!([479, 480].map(|seconds| transfers.wanted_bytes(at(seconds))), [7, 0]);
    }

    #[test]
    fn dropped_slots_are_free_again() {
        let transfers = Transfers::new(&Snapshot { concurrent_max: 2, ..Snapshot::default() }, 0);
        let take =
            || futures_lite::future::block_on(futures_lite::future::poll_once(transfers.receiving.take()));
        let (first, second) = (take(), take());
        assert!(first.is_some() && second.is_some() && take().is_none());
        drop(first);
        assert!(take().is_some());
        let send = futures_lite::future::poll_once(transfers.sending.take());
        assert!(futures_lite::future::block_on(send).is_some(), "those for sending are others");
    }

    #[test]
    fn each_limit_has_a_rate_of_its_own_over_all_cores() {
        let config = Snapshot { send_bytes_per_s: 1 << 20, receive_bytes_per_s: 0, ..Snapshot::default() };
        let transfers = Transfers::new(&config, 0);
        let other_core = transfers.clone();
        assert_eq!(transfers.pause_receiving(1 << 30), Duration::ZERO, "no limit");
        other_core.pause_sending(1000 << 20);
        assert!(
            transfers.pause_sending(1 << 20) > Duration::from_secs(900),
            "behind what the other core sends"
        );
        let begun = Instant::now();
        transfers.pace_reading(100 << 10);
        let paced = begun.elapsed();
        assert!(paced >= Duration::from_millis(90) && paced < Duration::from_secs(900), "{paced:?}");
    }
}
