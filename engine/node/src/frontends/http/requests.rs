//! Statistics of the requests to each route, for all cores of the node. Every core can update the counters.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::route;
use crate::core::{BUCKETS, Durations};
use crate::host::striped::Striped;

/// Number of status classes: 1xx to 5xx.
const KINDS: usize = 5;

/// The statistics of all routes, and of requests to unknown paths.
#[derive(Debug)]
pub struct Requests {
    routes: Vec<Striped<Figures>>,
}

#[derive(Debug, Default)]
struct Figures {
    by_kind: [AtomicU64; KINDS],
    buckets: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
}

impl Default for Requests {
    fn default() -> Requests {
        Requests { routes: (0..=route::paths().len()).map(|_| Striped::default()).collect() }
    }
}

impl Requests {
    /// Records a request: its path, the status of the reply, and the time from the request's head to the
    /// reply.
    pub fn record(&self, path: &str, status: u16, took: Duration) {
        let figures = self.routes[route::number_of(path).unwrap_or(self.routes.len() - 1)].own();
        let kind = usize::from(status / 100).clamp(1, KINDS) - 1;
        let us = u64::try_from(took.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX);
        figures.by_kind[kind].fetch_add(1, Ordering::Relaxed);
        figures.buckets[Durations::bucket_of(us)].fetch_add(1, Ordering::Relaxed);
        figures.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Returns for each route with requests: its path, the number of replies by status class (starting with
    /// 1xx), and the durations.
    pub fn read(&self) -> impl Iterator<Item = (&'static str, [u64; KINDS], Durations)> {
        let paths = route::paths().chain(["other"]);
        self.routes.iter().zip(paths).filter_map(move |(figures, path)| {
            let buckets = std::array::from_fn(|bucket| figures.sum(|it| &it.buckets[bucket]));
            let durations =
                Durations { buckets, count: buckets.iter().sum(), sum_us: figures.sum(|it| &it.sum_us) };
            let by_kind = std::array::from_fn(|kind| figures.sum(|it| &it.by_kind[kind]));
            (durations.count > 0).then_some((path, by_kind, durations))
        })
    }
}
