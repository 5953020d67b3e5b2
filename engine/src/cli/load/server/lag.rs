//! Reports how far the cluster is behind the server. The lag is the time since the server first showed an offset that is not
//! applied yet. The same thread notices when slots of a Redis Cluster move.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use flume::Sender;
use serde_json::json;

use super::connection::{Connection, Interrupted, Master, Source};
use super::feed::Block;
use crate::cli::Output;

/// Time between two looks at the offsets, and their number between two reports.
const LOOK: Duration = Duration::from_millis(100);
const LOOKS: u32 = 10;
/// Limit on the offsets that are kept of a master. Beyond it, the lag is shown too low for a while.
const SAMPLES_MAX: usize = 100_000;

/// The progress, which the threads share.
#[derive(Debug, Default)]
pub(super) struct Gauge {
    /// For each master, the offset up to which the cluster has its writes.
    pub applied: Vec<AtomicU64>,
    pub is_copying: AtomicBool,
    pub keys: AtomicU64,
    pub writes: AtomicU64,
}

struct Watched {
    address: String,
    connection: Option<Connection>,
    samples: VecDeque<(u64, Instant)>,
}

impl Watched {
    /// Returns the lag, also in bytes; `None` if the server does not answer.
    fn look(&mut self, source: &Source, applied: &AtomicU64) -> Option<(Duration, u64)> {
        let mut connection = self.connection.take().or_else(|| source.connect(&self.address).ok())?;
        let offset = connection.info("replication").ok()?.number("master_repl_offset");
        if self.samples.len() < SAMPLES_MAX && self.samples.back().is_none_or(|(last, _)| *last < offset) {
            self.samples.push_back((offset, Instant::now()));
        }
        let applied = applied.load(Relaxed);
        self.samples.drain(..self.samples.partition_point(|(offset, _)| *offset <= applied));
        self.connection = Some(connection);
        Some((
            self.samples.front().map_or(Duration::ZERO, |(_, at)| at.elapsed()),
            offset.saturating_sub(applied),
        ))
    }

    /// True if the server shows that slots move, or have moved.
    fn shows_other_slots(&mut self, masters: &[Master]) -> bool {
        match self.connection.as_mut().map(Connection::masters) {
            Some(Ok(now)) => !now.iter().map(|it| &it.slots).eq(masters.iter().map(|it| &it.slots)),
            Some(Err(error)) => error.is::<Interrupted>(),
            None => false,
        }
    }
}

/// Prints a line each second in which something has changed, until nobody takes blocks.
pub(super) fn report(
    source: &Source,
    masters: &[Master],
    gauge: &Arc<Gauge>,
    output: Output,
    blocks: &Sender<Result<Block>>,
) {
    let watched = |master: &Master| Watched {
        address: master.address.clone(),
        connection: None,
        samples: VecDeque::new(),
    };
    let (mut all, mut shown) = (Vec::from_iter(masters.iter().map(watched)), String::new());
    loop {
        let (begun, before, mut worst) =
            (Instant::now(), gauge.writes.load(Relaxed), Some((Duration::ZERO, 0)));
        for _ in 0..LOOKS {
            std::thread::sleep(LOOK);
            for (master, applied) in all.iter_mut().zip(&gauge.applied) {
                worst = master.look(source, applied).zip(worst).map(|(one, other)| one.max(other));
            }
        }
        if blocks.is_disconnected() {
            return;
        }
        if !masters[0].slots.is_empty() && all.iter_mut().any(|it| it.shows_other_slots(masters)) {
            return drop(
                blocks.send(Err(anyhow!(Interrupted("slots of the Redis Cluster are moving".into())))),
            );
        }
        let (is_copying, keys, writes) =
            (gauge.is_copying.load(Relaxed), gauge.keys.load(Relaxed), gauge.writes.load(Relaxed));
        let rate = u128::from(writes - before) * 1000 / begun.elapsed().as_millis();
        let line = match worst {
            _ if is_copying => format!("copying: {keys} keys so far"),
            Some((lag, _)) => format!("following: lag {:.1} s, {rate} writes/s", lag.as_secs_f64()),
            None => "following: the lag is unknown, because the server does not answer".to_owned(),
        };
        if output == Output::Json || line != std::mem::replace(&mut shown, line.clone()) {
            let (lag_s, lag_bytes) = worst.map(|(lag, bytes)| (lag.as_secs_f64(), bytes)).unzip();
            let state = if is_copying { "copying" } else { "following" };
            let document = json!({"state": state, "keys": keys, "writes": writes, "lag_s": lag_s, "lag_bytes": lag_bytes});
            output.show(&document, || line);
        }
    }
}
