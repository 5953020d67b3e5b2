//! The sizes for machines of all kinds.

use std::path::Path;

use engine_node::host::descriptors::Share;

use super::*;
use crate::cli::settings::{self, Node, SHIPPED, Settings};

const GIB: u64 = 1024 * MIB;

fn machine(cpus: u32, memory_bytes: u64) -> Option<Machine> {
    Some(Machine {
        physical_cores: cpus,
        is_container: false,
        cpus,
        memory_bytes: Some(memory_bytes),
        may_be_shared: false,
        lockable_cores: u32::MAX,
        open_files: 1 << 20,
    })
}

fn on(cpus: u32, memory_bytes: u64) -> Request {
    let machine = machine(cpus, memory_bytes);
    Request {
        cores: None,
        shards: None,
        memory_bytes: None,
        no_pin: false,
        machine,
        sharers: 1,
        decides_for_all: true,
    }
}

/// Returns the configuration as a node reads it from the written text, and the report.
fn sized(nodes: u16, request: Request) -> (Config, String) {
    sized_by(size, nodes, request)
}

fn sized_by(size: fn(&Config, &Request) -> Sizing, nodes: u16, request: Request) -> (Config, String) {
    let nodes = (1..=nodes).map(|id| Node::local(id.into(), 7050 + id / 10 * 20 + id % 10)).collect();
    let settings = Settings { nodes, cores: request.cores, shards: request.shards, ..Settings::default() };
    let mut document = settings::shipped();
    settings.fill(&mut document).unwrap();
    let parse = |document: &DocumentMut| Config::parse(&document.to_string(), Path::new("test")).unwrap();
    let sizing = size(&parse(&document), &request);
    sizing.fill(&mut document);
    (parse(&document).with_cores(sizing.config.cores()), sizing.report)
}

fn shape(nodes: u16, request: Request) -> (u32, u32) {
    let (config, _) = sized(nodes, request);
    (config.cores(), config.cluster.shards)
}

#[test]
fn cores_and_shards_follow_the_cpus() {
    let shapes = [1, 2, 3, 4, 8, 16, 32, 256].map(|cpus| shape(3, on(cpus, 64 * GIB)));
    assert_eq!(shapes, [(1, 16), (1, 16), (2, 18), (3, 18), (6, 18), (12, 36), (24, 72), (32, 96)]);
    assert_eq!([1, 2, 5].map(|nodes| shape(nodes, on(16, 64 * GIB)).1), [36, 48, 60]);
}

#[test]
fn nodes_on_one_host_divide_it() {
    let (shared, report) = sized(3, Request { sharers: 3, ..on(24, 48 * GIB) });
    let (alone, _) = sized(3, on(8, 16 * GIB));
    assert_eq!((shared.cores(), shared.storage.cache_bytes), (6, alone.storage.cache_bytes));
    assert!(report.contains("of 24 CPUs, divided among 3 nodes"), "{report}");
}

#[test]
fn only_a_node_with_its_own_host_asks_for_pinning() {
    let pins = |nodes, request| sized(nodes, request).0.node.pin;
    let alone = on(8, 16 * GIB);
    assert!(pins(1, alone) && !pins(1, Request { machine: None, ..alone }));
    let container = alone.machine.map(|machine| Machine { is_container: true, ..machine });
    assert!(!pins(1, Request { machine: container, ..alone }));
    assert!(sized_by(size_added, 1, alone).0.node.pin);
    assert!(!pins(3, alone) && !pins(1, Request { sharers: 2, ..alone }));
    assert!(!pins(1, Request { no_pin: true, ..alone }));
    assert!(pins(1, Request { cores: Some(Cores::Fixed(8)), ..alone }));
    let (config, report) = sized(1, Request { cores: Some(Cores::Fixed(9)), ..alone });
    assert!(!config.node.pin && report.contains("pin     false: there are more cores than CPUs"), "{report}");
}

#[test]
fn small_and_unknown_machines_get_the_shipped_file() {
    let base = Config::parse(SHIPPED, Path::new("test")).unwrap();
    for request in
        [Request { sharers: 3, ..on(2, 24 * GIB) }, Request { machine: None, sharers: 3, ..on(1, 1) }]
    {
        let mut document = settings::shipped();
        size(&base, &request).fill(&mut document);
        assert_eq!(document.to_string(), SHIPPED);
    }
}

#[test]
fn founders_on_different_machines_agree_on_the_shards() {
    for (cpus, memory_bytes, cores) in [(1, GIB, 1), (16, 4 * GIB, 4), (64, 512 * GIB, 32)] {
        let request = Request { decides_for_all: false, ..on(cpus, memory_bytes) };
        assert_eq!(shape(3, request), (cores, 16));
        let (config, report) = sized(3, Request { cores: Some(Cores::Fixed(8)), ..request });
        assert!(config.cluster.shards == 16 && report.contains("--shards 24 on every node"), "{report}");
    }
}

#[test]
fn cores_follow_a_machine_that_no_other_node_shares() {
    let is_auto = |request| sized(1, request).0.has_auto_cores();
    let (alone, shared) = (on(8, 16 * GIB), Request { sharers: 2, ..on(8, 16 * GIB) });
    assert!(is_auto(alone) && is_auto(Request { machine: None, ..alone }));
    assert!(!is_auto(shared) && is_auto(Request { cores: Some(Cores::Auto), ..shared }));
    assert!(!is_auto(Request { cores: Some(Cores::Fixed(2)), ..alone }));
}

#[test]
fn memory_that_may_be_shared_only_shrinks_the_cache() {
    let cache = |memory_bytes, may_be_shared| {
        let machine = machine(2, memory_bytes).map(|machine| Machine { may_be_shared, ..machine });
        sized(3, Request { machine, ..on(1, 1) }).0.storage.cache_bytes
    };
    assert!(cache(64 * GIB, false) > 640 * MIB);
    assert_eq!(cache(64 * GIB, true), 640 * MIB);
    assert!(cache(GIB, true) < 640 * MIB);
}

#[test]
fn two_to_four_peers_count() {
    // The number of a node's replicas counts too, so it must stay the same.
    let cache = |nodes| sized(nodes, Request { shards: Some(8), ..on(8, 32 * GIB) }).0.storage.cache_bytes;
    assert_eq!((cache(1), cache(100)), (cache(3), cache(5)));
    assert!(cache(3) > cache(5) && cache(5) > 640 * MIB);
}

#[test]
fn options_are_obeyed() {
    let request =
        Request { cores: Some(Cores::Fixed(5)), shards: Some(7), memory_bytes: Some(20 * GIB), ..on(2, GIB) };
    let (config, _) = sized(3, request);
    assert_eq!((config.cores(), config.cluster.shards), (5, 7));
    assert!((19 * GIB..=20 * GIB).contains(&examine::needed_memory_bytes(&config)));
    assert_eq!(shape(9, Request { cores: Some(Cores::Fixed(512)), ..on(2, GIB) }), (512, SHARDS_MAX));
}

#[test]
fn the_scarcest_resource_limits_the_cores() {
    let large = machine(128, 512 * GIB).unwrap();
    for (machine, why) in [
        (Machine { memory_bytes: Some(8 * GIB), ..large }, "memory for no more"),
        (Machine { physical_cores: 4, ..large }, "each physical core"),
        (Machine { lockable_cores: 16, ..large }, "locked memory"),
        (Machine { open_files: 4096, ..large }, "open files"),
    ] {
        let (config, report) = sized(3, Request { machine: Some(machine), sharers: 2, ..on(1, 1) });
        assert!((2..=16).contains(&config.cores()) && report.contains(why), "{report}");
        let share = Share::of_config(&config, machine.open_files);
        assert!(!share.is_short && share.connections >= 512, "{share}");
        assert_eq!(
            report.contains("give --cores 32"),
            ["locked memory", "open files"].contains(&why),
            "{report}"
        );
    }
}

#[test]
fn unsuitable_options_are_pointed_out() {
    let good = Request {
        cores: Some(Cores::Fixed(2)),
        shards: Some(6),
        memory_bytes: Some(8 * GIB),
        sharers: 3,
        ..on(6, 24 * GIB)
    };
    assert!(!sized(3, good).1.contains("but"));
    for (request, warning) in [
        (Request { cores: Some(Cores::Fixed(3)), ..good }, "only 6 CPUs, divided among 3 nodes"),
        (Request { shards: Some(5), ..good }, "6 cores, so some of them will lead no shard"),
        (Request { memory_bytes: Some(9 * GIB), ..good }, "only 24576 MiB, divided among 3 nodes"),
    ] {
        let (_, report) = sized(3, request);
        assert!(report.contains(warning), "{report}");
    }
    let (_, report) = sized_by(size_added, 1, Request { cores: Some(Cores::Fixed(4)), ..on(8, GIB) });
    assert!(
        report.contains("fewer cores with --cores") && report.contains("shards  the running"),
        "{report}"
    );
}

#[test]
fn all_names_of_this_machine_share_it() {
    let all = [&format!("{}:1", host_name()), "127.0.0.1:2", "other.invalid:3"].map(str::to_owned);
    assert_eq!(all.each_ref().map(|own| sharers(&own.parse().unwrap(), all.iter())), [2, 2, 1]);
}

#[test]
fn every_node_fits_its_memory() {
    for (nodes, cpus) in [(1, 1), (1, 16), (3, 2), (3, 4), (3, 16), (5, 64)] {
        for memory_bytes in [1, 2, 3, 4, 8, 16, 64, 1024].map(|gib| gib * GIB) {
            let (config, report) = sized(nodes, on(cpus, memory_bytes));
            let needed = examine::needed_memory_bytes(&config);
            assert!((memory_bytes / 8 * 5..=memory_bytes).contains(&needed), "{memory_bytes}: {report}");
            let storage = &config.storage;
            assert!(
                storage.write_buffer_bytes > u64::from(config.cores()) * config.storage.replay_bytes,
                "{report}"
            );
        }
    }
    let (_, report) = sized(1, on(1, 128 * MIB));
    assert!(report.contains("give the node more memory"), "{report}");
}

#[test]
fn memory_needs_a_unit() {
    assert_eq!(["512MiB", "2G", "2Gi"].map(memory_bytes), [Ok(512 * MIB), Ok(2 * GIB), Ok(2 * GIB)]);
    for wrong in ["", "16", "GiB", "0G", "-1G", "1.5G", "2GB", "99999999999G", "2é"] {
        assert!(memory_bytes(wrong).is_err(), "{wrong}");
    }
}
