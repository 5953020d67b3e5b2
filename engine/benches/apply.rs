//! Measures the cost of applying a 4 KiB put in CPU time of the whole process. This includes the apply
//! thread, flushes and compactions, but not the creation of the entries.
//!
//! `cargo bench -p ringkv-engine --bench apply`. One iteration applies [`PUTS`] puts in batches of the given
//! size, so a time in milliseconds divided by 32.768 gives microseconds per put. The time includes a flush at
//! the end of each iteration, which is why iterations are that long.

#![allow(missing_docs, reason = "criterion's macros write functions without any")]

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use criterion::measurement::{Measurement, ValueFormatter, WallTime};
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use engine_node::machine::command::{KeyPlace, Mutation, NewValue, Session, encode};
use engine_node::machine::{Machine, MachineEntry};
use engine_node::store::{MemEngine, RocksConfig, RocksEngine, RocksShared, StorageEngine};
use raft::{ConfState, EntryKind};

const VALUE_BYTES: usize = 4096;
/// Number of keys per machine: small enough for overwrites, so that garbage collection is measured too.
const KEYS: u64 = 20_000;
/// Puts per iteration: enough to fill the budget of all memtables.
const PUTS: u64 = 32_768;
/// Number of replicas on the core; they receive batches in turn.
const REPLICAS: usize = 16;

/// CPU time of the process, user and system, over all threads.
struct ProcessCpu;

fn cpu_time(who: libc::c_int) -> Duration {
    // SAFETY: an all-zero rusage is valid, and getrusage writes nothing but it.
    let usage = unsafe {
        let mut usage = std::mem::zeroed::<libc::rusage>();
        assert_eq!(libc::getrusage(who, &raw mut usage), 0, "getrusage knows both targets");
        usage
    };
    let part = |time: libc::timeval| {
        let seconds = u64::try_from(time.tv_sec).expect("time is not negative");
        Duration::from_secs(seconds) + Duration::from_micros(time.tv_usec.unsigned_abs())
    };
    part(usage.ru_utime) + part(usage.ru_stime)
}

impl Measurement for ProcessCpu {
    type Intermediate = Duration;
    type Value = Duration;

    fn start(&self) -> Duration {
        cpu_time(libc::RUSAGE_SELF)
    }

    fn end(&self, start: Duration) -> Duration {
        cpu_time(libc::RUSAGE_SELF) - start
    }

    fn add(&self, one: &Duration, other: &Duration) -> Duration {
        *one + *other
    }

    fn zero(&self) -> Duration {
        Duration::ZERO
    }

    fn to_f64(&self, value: &Duration) -> f64 {
        WallTime.to_f64(value)
    }

    fn formatter(&self) -> &dyn ValueFormatter {
        WallTime.formatter()
    }
}

/// Machines that receive batches of puts in turn.
struct Load {
    machines: Vec<Machine>,
    value: Vec<u8>,
    turn: usize,
    random: u64,
    with_sessions: bool,
}

impl Load {
    fn new(engines: Vec<Arc<dyn StorageEngine>>, with_sessions: bool) -> Self {
        let machines = engines
            .into_iter()
            .map(|engine| Machine::open(engine, ConfState::default()).expect("a machine"))
            .collect();
        // The bytes vary, because some devices and file systems treat uniform data specially.
        let value = (0..VALUE_BYTES).map(|at| (at * 131 % 251).to_le_bytes()[0]).collect();
        Self { machines, value, turn: 0, random: 1, with_sessions }
    }

    /// Creates the entries of the next batch for the current machine.
    fn entries(&mut self, batch: u64) -> Vec<MachineEntry> {
        let first = self.machines[self.turn].applied().index + 1;
        let indexes: Range<u64> = first..first + batch;
        indexes.map(|index| self.entry(index)).collect()
    }

    fn entry(&mut self, index: u64) -> MachineEntry {
        // xorshift64: any distribution over the keys is good enough.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let key = format!("user{:012}", self.random % KEYS);
        let place = KeyPlace { namespace: 0, slot: 7 };
        let put = Mutation::Put { place, key: key.as_bytes(), value: NewValue::plain(&self.value) };
        // Simulates 50 clients with 32 writes in flight each.
        let session = Session {
            client: index % 50,
            sequence: index,
            acked_below: index.saturating_sub(1600),
            since: None,
        };
        let payload = encode(index, index, self.with_sessions.then_some(session), &[put]);
        MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: true }
    }

    /// Applies `puts` puts and flushes the memtables. Returns the CPU time, without that for creating
    /// entries.
    fn run(&mut self, puts: u64, batch: u64) -> Duration {
        let start = cpu_time(libc::RUSAGE_SELF);
        let mut making = Duration::ZERO;
        for _ in 0..puts / batch {
            let before = cpu_time(libc::RUSAGE_THREAD);
            let entries = self.entries(batch);
            making += cpu_time(libc::RUSAGE_THREAD) - before;
            self.machines[self.turn].apply(&entries).expect("apply");
            self.turn = (self.turn + 1) % self.machines.len();
        }
        for machine in &self.machines {
            machine.engine().flush().expect("flush");
        }
        cpu_time(libc::RUSAGE_SELF) - start - making
    }
}

fn benches(criterion: &mut Criterion<ProcessCpu>) {
    let mut group = criterion.benchmark_group("put-4KiB");
    group.sample_size(10).warm_up_time(Duration::from_secs(1)).measurement_time(Duration::from_secs(5));
    group.throughput(Throughput::Elements(PUTS));
    for batch in [16_u64, 64] {
        for (name, replicas, with_sessions) in
            [("rocks", 1, false), ("rocks-16-replicas", REPLICAS, false), ("rocks-sessions", 1, true)]
        {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let shared = RocksShared::new(RocksConfig::default()).expect("the shared parts");
            let open = |replica: usize| -> Arc<dyn StorageEngine> {
                let folder = folder.path().join(replica.to_string());
                Arc::new(RocksEngine::open(&folder, &shared).expect("an engine"))
            };
            let mut load = Load::new((0..replicas).map(open).collect(), with_sessions);
            group.bench_function(BenchmarkId::new(name, batch), |bencher| {
                bencher.iter_custom(|iterations| load.run(iterations * PUTS, batch));
            });
        }
        let mut load = Load::new(vec![Arc::new(MemEngine::new())], false);
        group.bench_function(BenchmarkId::new("memory", batch), |bencher| {
            bencher.iter_custom(|iterations| load.run(iterations * PUTS, batch));
        });
    }
    group.finish();
}

criterion_group! {
    name = apply;
    config = Criterion::default().with_measurement(ProcessCpu).without_plots();
    targets = benches
}
criterion_main!(apply);
