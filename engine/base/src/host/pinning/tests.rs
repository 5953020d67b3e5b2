use super::*;

/// Returns a whole machine, numbered as Linux does on x86: first one CPU of each physical core.
fn machine(numa_nodes: usize, cores_each: usize, threads: usize) -> Host {
    let cores = numa_nodes * cores_each;
    let cpu = |id| Cpu { id, physical: id % cores, numa: id % cores / cores_each, is_isolated: false };
    Host { allowed: (0..cores * threads).map(cpu).collect(), ..Host::default() }
}

fn within(cpus: std::ops::Range<usize>, mut host: Host) -> Host {
    host.allowed.retain(|cpu| cpus.contains(&cpu.id));
    host
}

fn chosen(cpus: &[usize]) -> Choice {
    Choice::Chosen(cpus.to_vec())
}

#[test]
fn cpu_0_is_left_out_if_there_is_room() {
    assert_eq!(choose(&machine(1, 1, 1), 1), chosen(&[0]));
    assert_eq!(choose(&machine(1, 2, 1), 1), chosen(&[1]));
    assert_eq!(choose(&machine(1, 1, 2), 1), chosen(&[1]));
    assert_eq!(choose(&machine(1, 2, 1), 2), chosen(&[0, 1]));
    assert_eq!(choose(&within(4..8, machine(1, 8, 1)), 3), chosen(&[4, 5, 6]));
}

#[test]
fn physical_cores_come_before_their_siblings() {
    assert_eq!(choose(&machine(1, 4, 2), 3), chosen(&[1, 2, 3]));
    assert_eq!(choose(&machine(1, 4, 2), 6), chosen(&[1, 2, 3, 4, 5, 6]));
    let mut adjacent = machine(1, 4, 2);
    adjacent.allowed.iter_mut().for_each(|cpu| cpu.physical = cpu.id / 2 * 2);
    assert_eq!(choose(&adjacent, 3), chosen(&[2, 4, 6]));
    assert_eq!(choose(&adjacent, 4), chosen(&[1, 2, 4, 6]));
}

#[test]
fn one_numa_node_is_filled_first() {
    assert_eq!(choose(&machine(2, 4, 2), 4), chosen(&[4, 5, 6, 7]));
    assert_eq!(choose(&machine(2, 4, 2), 6), chosen(&[1, 2, 4, 5, 6, 7]));
    assert_eq!(choose(&within(0..6, machine(2, 4, 1)), 3), chosen(&[1, 2, 3]));
}

#[test]
fn limited_or_claimed_cpus_are_not_pinned() {
    let host = || within(0..4, machine(1, 8, 1));
    assert_eq!(choose(&Host { quota_millis: Some(3999), ..host() }, 3), Choice::Unpinned(Unpinned::Quota));
    assert_eq!(choose(&Host { quota_millis: Some(4000), ..host() }, 3), chosen(&[1, 2, 3]));
    assert_eq!(choose(&host(), 5), Choice::Unpinned(Unpinned::FewCpus));
    assert_eq!(choose(&Host::default(), 1), Choice::Unpinned(Unpinned::FewCpus), "an unreadable mask");
    assert_eq!(choose(&Host { claimed: vec![3], ..host() }, 1), Choice::Unpinned(Unpinned::Claimed));
    assert_eq!(choose(&Host { claimed: vec![4], ..host() }, 1), chosen(&[1]));
}

#[test]
fn topology_is_read_or_assumed() {
    let root = tempfile::tempdir().unwrap();
    for (id, siblings) in [(3, "2-3\n"), (9, "1,9\n")] {
        let dir = root.path().join(format!("cpu{id}"));
        fs::create_dir_all(dir.join("topology")).unwrap();
        fs::create_dir(dir.join("node1")).unwrap();
        fs::write(dir.join("topology/thread_siblings_list"), siblings).unwrap();
    }
    let places = [3, 9, 5].map(|id| read_cpu(root.path(), id)).map(|cpu| (cpu.physical, cpu.numa));
    assert_eq!(places, [(2, 1), (1, 1), (5, 0)]);
}

#[test]
fn executors_get_the_isolated_cpus_of_two_sockets() {
    let root = tempfile::tempdir().unwrap();
    for Cpu { id, physical, numa, .. } in machine(2, 4, 2).allowed {
        let dir = root.path().join(format!("cpu{id}"));
        fs::create_dir_all(dir.join("topology")).unwrap();
        fs::create_dir(dir.join(format!("node{numa}"))).unwrap();
        fs::write(dir.join("topology/thread_siblings_list"), format!("{physical},{}\n", physical + 8))
            .unwrap();
    }
    let choice = |isolated: &str, cores| {
        fs::write(root.path().join("isolated"), isolated).unwrap();
        choose(
            &Host { allowed: (0..16).map(|id| read_cpu(root.path(), id)).collect(), ..Host::default() },
            cores,
        )
    };
    assert_eq!(choice("\n", 3), chosen(&[4, 5, 6]));
    assert_eq!(choice("2-3,7,10-11\n", 3), chosen(&[2, 3, 7]));
    assert_eq!(choice("2\n", 3), chosen(&[2, 4, 5]));
}

#[test]
fn claims_keep_a_second_node_unpinned_until_the_first_ends() {
    // No machine has this CPU, so the test meets neither real nodes nor another run of itself.
    let id = 1_000_000 + usize_of(std::process::id());
    let host =
        Host { allowed: vec![Cpu { id, physical: id, numa: 0, is_isolated: false }], ..Host::default() };
    let start = |node: &str| Pinning::claim_as(node, |claimed| choose(&Host { claimed, ..host.clone() }, 1));
    let [a, b, c] = ["a", "b", "c"].map(|node| format!("{node}{id}"));
    let first = start(&a);
    let second = start(&b);
    assert_eq!((first.chosen(0), second.chosen(0)), (Some(id), None));
    assert_eq!(Claims::read(&a).own, Some(chosen(&[id])));
    assert_eq!(Claims::read(&b).own, Some(Choice::Unpinned(Unpinned::Claimed)));
    drop(first);
    assert_eq!(Claims::read(&a).own, None);
    assert_eq!(start(&c).chosen(0), Some(id));
}

#[test]
fn failed_pin_leaves_the_thread_as_it_is() {
    let before = allowed_cpus();
    // The highest CPU that a mask can name.
    pin_thread(1023);
    assert_eq!(allowed_cpus(), before);
}
