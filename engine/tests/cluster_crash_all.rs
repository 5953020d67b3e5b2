//! Kills all nodes at the same moment with `kill -9`, under load: after the restart, all acknowledged data
//! are there.

use std::time::Duration;

use crate::harness::{Cluster, Load, LoadConfig, Settings, extent};

/// Acknowledged operations between two crashes.
const OPERATIONS: u64 = 1_000;

fn crash_and_restart(settings: Settings) {
    let mut cluster = Cluster::start(Settings { compression: None, ..settings });
    let load = Load::start(cluster.endpoints(), LoadConfig { seed: 2, ..LoadConfig::default() });
    for round in 1..=extent(2, 5) {
        load.wait_until_writes_flow(load.now(), Duration::from_secs(20));
        load.wait_for_operations(OPERATIONS, Duration::from_secs(30));
        cluster.kill_all();
        cluster.start_until_led();
        println!("round {round}: all are back at {:?}", Duration::from_nanos(load.now()));
    }
    load.wait_until_writes_flow(load.now(), Duration::from_secs(20));
    let result = load.finish();
    println!("{} operations, {} single writes", result.history.count(|_| true), result.written.len());
    result.check(cluster.endpoints());
    cluster.wait_until_all_caught_up(Duration::from_secs(20));
}

#[test]
fn everything_acknowledged_survives_a_crash_of_all_nodes() {
    crash_and_restart(Settings::default());
}

#[test]
fn the_memory_engine_is_rebuilt_from_the_log() {
    crash_and_restart(Settings { engine: "memory", ..Settings::default() });
}

#[test]
fn everything_acknowledged_survives_a_crash_without_io_uring() {
    for (errno, cores) in [(libc::EPERM, 1), (libc::ENOSYS, 2)] {
        crash_and_restart(Settings { io_uring_error: Some(errno), cores, ..Settings::default() });
    }
}
