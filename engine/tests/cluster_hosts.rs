//! Nodes on unusual hosts: block devices, file systems and containers.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};
use std::ptr::null;
use std::{fs, io};

use net::protocol::{Mutation, Op, WriteConsistency};
use net::resp::Value;
use tempfile::TempDir;

use crate::client::Http;
use crate::harness::{
    Cluster, MIB, Node, RINGKV, Redis, SOON, Said, Settings, SmallDisk, Strace, Wire, confine, cut_at,
    limit_locked_memory, raise_open_files, repository, scratch, until,
};

const IO_URING_CALLS: [&str; 3] = ["io_uring_setup", "io_uring_enter", "io_uring_register"];

/// Creates a directory with these files and contents.
fn mock(files: &[(&str, &str)]) -> TempDir {
    let dir = scratch();
    for (name, text) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("it is writable");
        fs::write(path, format!("{text}\n")).expect("it is writable");
    }
    dir
}

/// True if the test may mount; otherwise it says that the test is skipped.
fn is_root() -> bool {
    // SAFETY: geteuid(2) cannot fail and touches no memory.
    let is_root = unsafe { libc::geteuid() } == 0;
    if !is_root {
        eprintln!("SKIPPED, for only root may mount");
    }
    is_root
}

/// Lets only this command see the directory `mock` at `place`. If that fails, the command does not start.
fn replace(command: &mut Command, place: &str, mock: &Path) {
    let place = CString::new(place).expect("a path");
    let mock = CString::new(mock.as_os_str().as_bytes()).expect("a path");
    // SAFETY: between fork and exec the closure makes three system calls and allocates nothing.
    unsafe {
        command.pre_exec(move || {
            let is_done = libc::unshare(libc::CLONE_NEWNS) == 0
                && libc::mount(null(), c"/".as_ptr(), null(), libc::MS_REC | libc::MS_PRIVATE, null()) == 0
                && libc::mount(mock.as_ptr(), place.as_ptr(), null(), libc::MS_BIND, null()) == 0;
            if is_done { Ok(()) } else { Err(io::Error::last_os_error()) }
        });
    }
}

/// Returns the line of `ringkv doctor` about `subject`.
fn doctor(node: &Node, subject: &str, prepare: impl FnOnce(&mut Command)) -> String {
    let mut command = node.command("doctor");
    prepare(&mut command);
    let text = Said::run(&mut command).out;
    let line = text.lines().find(|line| line.get(7..).is_some_and(|rest| rest.starts_with(subject)));
    line.unwrap_or_else(|| panic!("nothing about {subject}: {text}")).to_owned()
}

/// Starts the only node, and checks that it takes a write.
fn serves(cluster: &mut Cluster, prepare: impl FnOnce(&mut Command)) {
    let node = cluster.node_mut(1);
    let before = node.says("the node is serving");
    node.start_with(prepare);
    until("the node to serve", SOON, || {
        assert!(node.is_running(), "the node has ended");
        if node.says("the node is serving") > before { Ok(()) } else { Err("it starts".to_owned()) }
    });
    cluster.wait_until_all_shards_have_leaders();
    assert_eq!(Redis::connect(cluster.node(1).resp).ask("SET key value"), Value::OK);
}

fn assert_log_is_direct(node: &Node) {
    let segments = node.open_files(|path| path.extension().is_some_and(|it| it == "wal"));
    assert!(!segments.is_empty() && segments.iter().all(|(_, flags)| flags & libc::O_DIRECT != 0));
}

fn run(command: &mut Command) -> String {
    Said::run(command).exits(0).out
}

#[test]
fn a_node_starts_if_the_first_device_of_its_kind_is_a_partition() {
    if !is_root() {
        return;
    }
    let mut cluster = Cluster::prepare(Settings::single(1));
    let data = cluster.node(1).data_dir();
    let disk = SmallDisk::mount(&data, 256 * MIB).expect("a loop device");
    let major = libc::major(data.metadata().expect("it is mounted").dev());
    let devices = mock(&[(format!("{major}:0/partition").as_str(), "16")]);
    let prepare = |command: &mut Command| replace(command, "/sys/dev/block", devices.path());
    serves(&mut cluster, prepare);
    assert_log_is_direct(cluster.node(1));

    // With the real devices, glommio opens the same log.
    cluster.kill_all();
    serves(&mut cluster, |_| {});
    assert_log_is_direct(cluster.node(1));
    cluster.kill_all();
    drop(disk);
}

/// Starts a node on a file system that `mkfs` makes, on a loop device with sectors of this size.
fn serves_on(mkfs: &str, sector_bytes: u32) -> Cluster {
    let mut cluster = Cluster::prepare(Settings::single(1));
    let (data, scratch) = (cluster.node(1).data_dir(), mock(&[]));
    // The first disk gives this thread its own mounts, and keeps loop device 0 in use with small sectors.
    let first = SmallDisk::mount(&scratch.path().join("first"), 8 * MIB).expect("a loop device");
    let image = scratch.path().join("image");
    fs::File::create(&image).and_then(|file| file.set_len(256 * MIB)).expect("it is writable");
    fs::create_dir(&data).expect("it is writable");
    run(Command::new(mkfs).args(["-q", "-F", "-b", "4096"]).arg(&image));
    let device =
        run(Command::new("losetup").args(["-f", "--show", "-b", &sector_bytes.to_string()]).arg(&image));
    let mounted = Command::new("mount").arg(device.trim()).arg(&data).status();
    // The kernel releases the device when its last user has ended.
    run(Command::new("losetup").args(["-d", device.trim()]));
    assert!(mounted.is_ok_and(|status| status.success()));
    serves(&mut cluster, |_| {});
    cluster.kill_all();
    run(Command::new("umount").arg("--lazy").arg(&data));
    drop(first);
    cluster
}

#[test]
fn a_node_starts_on_a_file_system_without_fallocate() {
    if is_root() {
        serves_on("mkfs.ext3", 512);
    }
}

#[test]
fn large_sectors_cause_no_error_in_the_log() {
    if is_root() {
        assert_eq!(serves_on("mkfs.ext4", 4096).node(1).says("ERROR"), 0);
    }
}

#[test]
fn doctor_and_the_start_know_the_limits_of_a_container() {
    if !is_root() {
        return;
    }
    let groups = fs::read_to_string("/proc/self/cgroup").expect("control groups");
    let first = [
        ("memory/memory.limit_in_bytes", "33554432"),
        ("cpu/cpu.cfs_quota_us", "50000"),
        ("cpu/cpu.cfs_period_us", "100000"),
    ];
    let second = [("memory.max", "33554432"), ("cpu.max", "50000 100000")];
    // A host has one of the two versions, or both.
    let versions = [(":memory:", &first[..]), ("0::", &second[..])];
    let versions: Vec<_> = versions.iter().filter(|(sign, _)| groups.contains(sign)).collect();
    assert!(!versions.is_empty(), "{groups}");
    for (_, files) in versions {
        let (mut cluster, limits) = (Cluster::prepare(Settings::single(1)), mock(files));
        let prepare = |command: &mut Command| replace(command, "/sys/fs/cgroup", limits.path());
        let memory = doctor(cluster.node(1), "memory", prepare);
        assert!(memory.starts_with("FAULT") && memory.contains(" 32 MiB (the limit of"), "{memory}");
        let cpus = doctor(cluster.node(1), "CPUs", prepare);
        assert!(cpus.starts_with("advice") && cpus.contains("0.50"), "{cpus}");
        serves(&mut cluster, prepare);
        let node = cluster.node(1);
        assert_eq!((node.says("memory: 32 MiB"), node.says("raise the CPU limit")), (1, 1));
    }
}

/// Returns the names and CPUs of the node's threads that may not use all its CPUs, apart from the kernel's workers.
fn pinned_threads(node: &Node) -> Vec<(String, String)> {
    let read = |dir: &Path| {
        let status = fs::read_to_string(dir.join("status")).ok()?;
        let field = |name: &str| Some(status.lines().find_map(|it| it.strip_prefix(name))?.trim().to_owned());
        Some((field("Name:")?, field("Cpus_allowed_list:")?))
    };
    let process = Path::new("/proc").join(node.pid().to_string());
    let (_, all) = read(&process).expect("the node runs");
    let threads = fs::read_dir(process.join("task")).expect("the node runs").flatten();
    let threads = threads.filter_map(|thread| read(&thread.path()));
    threads.filter(|(name, cpus)| *cpus != all && !name.starts_with("iou-")).collect()
}

/// Returns a node with `node.pin`, which has not started.
fn asking_to_pin() -> Cluster {
    let cluster = Cluster::prepare(Settings::single(1));
    cluster.node(1).edit_config("[node]\n", "[node]\npin = true\n");
    cluster
}

#[test]
fn pinning_restricts_only_the_executor() {
    let mut cluster = asking_to_pin();
    serves(&mut cluster, |_| {});
    let node = cluster.node(1);
    // The executor starts a script thread after it was pinned.
    assert_eq!(Redis::connect(node.resp).ask("EVAL return(1) 0"), Value::Integer(1));
    let line = doctor(node, "pinning", |_| {});
    let (_, choice) = line.split_once("the running node are ").expect(&line);
    assert_eq!(node.wait_to_say(&format!("the executors are {choice}"), 1), 1);
    let Some(cpu) = choice.strip_prefix("pinned to the CPUs [").and_then(|it| it.strip_suffix(']')) else {
        // The tests run under a quota, or beside a pinned node.
        assert!(choice.contains("CPU limit") || choice.contains("another node"), "{choice}");
        assert_eq!(pinned_threads(node), []);
        return;
    };
    // With one CPU, all threads have the same mask.
    let has_several = std::thread::available_parallelism().expect("CPUs").get() > 1;
    let executor = has_several.then(|| ("core-0".to_owned(), cpu.to_owned()));
    until("the other threads to have all CPUs", SOON, || {
        let pinned = pinned_threads(node);
        if pinned == executor.as_slice() { Ok(()) } else { Err(format!("{pinned:?}")) }
    });
    let metrics = metrics_of(node);
    assert!(metrics.contains(&format!("ringkv_loop_pinned_cpu{{core=\"0\"}} {cpu}\n")), "{metrics}");
}

#[test]
fn quota_prevents_pinning() {
    if !is_root() {
        return;
    }
    let limits = mock(&[
        ("cpu.max", "50000 100000"),
        ("cpu/cpu.cfs_quota_us", "50000"),
        ("cpu/cpu.cfs_period_us", "100000"),
    ]);
    let mut cluster = asking_to_pin();
    serves(&mut cluster, |command| replace(command, "/sys/fs/cgroup", limits.path()));
    assert_eq!(pinned_threads(cluster.node(1)), []);
    // Doctor runs outside of that limit.
    let line = doctor(cluster.node(1), "pinning", |_| {});
    assert!(line.contains("running node are not pinned") && line.contains("CPU limit"), "{line}");
}

#[test]
fn unfinished_binary_requests_count_against_the_default_limit_of_the_node() {
    raise_open_files();
    let cluster = Cluster::start(Settings::single(1));
    let node = cluster.node(1);
    let mutations = vec![Mutation::Put { key: "key".into(), value: vec![0; 1_000_000].into(), ttl_ms: None }];
    let write = Op::Write { session: None, consistency: WriteConsistency::Strong, mutations };
    // A node reserves the announced length of a request: here 600 MB in all, and the limit is 512 MiB.
    let begin = |_| {
        let mut wire = node.wire();
        let (_, frame) = wire.encode(1, 0, write.clone());
        wire.send_bytes(&frame[..1_000]).expect("the connection is open");
        wire.stream().set_nonblocking(true).expect("a socket");
        wire
    };
    let wires: Vec<Wire> = (0..600).map(begin).collect();
    let is_open = |wire: &&Wire| {
        wire.stream().peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    };
    until("the node to close connections", SOON / 3, || match wires.iter().filter(is_open).count() {
        ..=536 => Ok(()),
        open => Err(format!("it keeps {open} unfinished requests of 1 MB")),
    });
    assert_eq!(Redis::connect(node.resp).ask("SET key value"), Value::OK);
}

#[test]
fn the_usual_limit_on_locked_memory_costs_one_line() {
    let mut cluster = Cluster::prepare(Settings::single(1));
    serves(&mut cluster, |command| limit_locked_memory(command, 8 << 20));
    let node = cluster.node(1);
    assert_eq!((node.says("registering buffers"), node.says("locked memory: the limit is 8192 KiB")), (0, 1));
}

#[test]
fn the_heap_has_no_huge_pages() {
    let mut cluster = Cluster::prepare(Settings::single(1));
    serves(&mut cluster, |_| {});
    let maps = fs::read_to_string(format!("/proc/{}/smaps", cluster.node(1).pid())).expect("a process");
    // The buffers for direct I/O are one allocation of 32 MiB. Newer kernels exclude stacks by themselves.
    let mut kib: u64 = 0;
    let is_excluded = maps.lines().any(|line| {
        let size =
            line.strip_prefix("Size:").and_then(|size| size.trim_end_matches("kB").trim().parse().ok());
        kib = size.unwrap_or(kib);
        line.starts_with("VmFlags:") && line.contains(" nh") && kib >= 32 << 10
    });
    let setting = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled");
    assert_eq!(is_excluded, setting.is_ok_and(|setting| !setting.contains("[never]")));
}

/// Runs the binary in a process in which these system calls fail.
fn without(calls: &str, errno: &str, node: &Node, arguments: &[&str]) -> Output {
    let mut command = Command::new("timeout");
    command.args(["-s", "KILL", "60", "strace", "-f", "-o", "/dev/null", "-e", &format!("trace={calls}")]);
    command.args(["-e", &format!("inject={calls}:error={errno}")]).arg(&node.program).args(arguments);
    command.env("RINGKV_ENDPOINTS", node.binary.to_string()).env("RINGKV_PROFILE", "none");
    command.output().expect("strace starts")
}

fn can_trace() -> bool {
    Strace::missing().inspect(|why| eprintln!("SKIPPED: {why}")).is_none()
}

/// Checks that the only node serves on epoll, and that all places which tell so name the cause and the remedy.
fn serves_on_epoll(cluster: &mut Cluster, prepare: impl Fn(&mut Command), cause: &str, remedy: &str) {
    serves(cluster, &prepare);
    let node = cluster.node(1);
    assert_log_is_direct(node);
    node.wait_to_say(&format!("the node runs without io_uring ({cause}"), 1);
    let endpoint = node.binary.to_string();
    let status = run(Command::new(RINGKV).args([
        "status",
        "--wait",
        "30",
        "--profile",
        "none",
        "--endpoints",
        &endpoint,
    ]));
    assert!(status.contains(&format!("node 1 runs without io_uring ({cause}")), "{status}");
    let mut doctor = node.command("doctor");
    prepare(&mut doctor);
    let examined = Said::run(&mut doctor).out;
    assert!([node.log(), status, examined].iter().all(|text| text.contains(cause) && text.contains(remedy)));
    assert!(metrics_of(node).contains("\nringkv_io_uring 0\n"));
    assert_eq!((node.says("io_uring for"), node.says("locked memory:")), (0, 0), "one warning is enough");
    cluster.kill_all();
}

fn metrics_of(node: &Node) -> String {
    String::from_utf8(Http::connect(node.http, SOON).get("/metrics").body).expect("text")
}

#[test]
fn node_serves_without_io_uring_and_says_why() {
    let mut cluster = Cluster::prepare(Settings::single(1));
    for errno in [libc::EPERM, libc::ENOSYS] {
        serves_on_epoll(
            &mut cluster,
            |command| confine(command, errno),
            "io_uring_setup: ",
            "seccomp profile",
        );
    }
    let little = |command: &mut Command| limit_locked_memory(command, 256 << 10);
    serves_on_epoll(&mut cluster, little, "the limit on locked memory is 256 KiB", "ulimit -l");
    cluster.node(1).edit_config("[node]\n", "[node]\nio_uring = false\n");
    serves_on_epoll(&mut cluster, |_| {}, "node.io_uring is false", "remove that setting");
    cluster.node(1).edit_config("io_uring = false\n", "");
    serves(&mut cluster, |_| {});
    assert!(metrics_of(cluster.node(1)).contains("\nringkv_io_uring 1\n"));
}

#[test]
fn each_forbidden_call_of_io_uring_is_found() {
    if !can_trace() {
        return;
    }
    let cluster = Cluster::prepare(Settings::single(1));
    let (node, config) = (cluster.node(1), cluster.node(1).config_path());
    for (call, errno) in IO_URING_CALLS.into_iter().zip(["EPERM", "ENOSYS", "EPERM"]) {
        let output = without(call, errno, node, &["doctor", "--config", config.to_str().expect("text")]);
        let text = String::from_utf8_lossy(&output.stdout);
        let is_its = |line: &str| line.starts_with("advice") && line.contains(&format!("{call}: "));
        assert!(text.lines().any(is_its), "{text}");
    }
}

#[test]
fn client_commands_need_no_io_uring() {
    if !can_trace() {
        return;
    }
    let (cluster, scratch) = (Cluster::start(Settings::single(1)), mock(&[]));
    let dump = scratch.path().join("dump").display().to_string();
    let ringkv = |arguments: &[&str]| {
        let output = without(&IO_URING_CALLS.join(","), "EPERM", cluster.node(1), arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    ringkv(&["set", "key", "value"]);
    ringkv(&["dump", &dump]);
    ringkv(&["del", "key"]);
    ringkv(&["load", &dump]);
    assert_eq!(ringkv(&["get", "key"]).trim(), "value");
    assert!(ringkv(&["scan"]).contains("key"));
    ringkv(&["status"]);
    ringkv(&["admin", "snapshot", "1", "--wait"]);
}

#[test]
fn a_slow_new_segment_is_not_called_a_full_disk() {
    if !can_trace() {
        return;
    }
    let (cluster, scratch) = (Cluster::start(Settings::single(1)), mock(&[]));
    let node = cluster.node(1);
    // Creating or recycling a segment ends with a sync of its directory.
    let directory = node.wal_dir(0).display().to_string();
    let delay = ["-e", "trace=fsync", "-e", "inject=fsync:delay_enter=3000000", "-P", &directory];
    let strace = Strace::follow(&[node.pid()], &scratch.path().join("trace"), &delay.map(str::to_owned));
    let (mut redis, write) = (Redis::connect(node.resp), format!("SET key {}", "v".repeat(1_000_000)));
    until("the log to wait for a segment", 2 * SOON, || {
        redis.ask(&write);
        assert_eq!(node.says("disk is full"), 0);
        if node.says("creating a log segment is slow") > 0 { Ok(()) } else { Err("no warning".to_owned()) }
    });
    drop(strace);
}

#[test]
fn a_split_causes_no_warning_about_snapshots() {
    let cluster = Cluster::start(Settings::single(1));
    cut_at(&cluster, 16_000);
    assert_eq!(cluster.node(1).says("installed snapshot"), 0);
}

#[test]
fn tuning_never_lowers_a_higher_value() {
    if !is_root() {
        return;
    }
    let root = mock(&[
        ("proc/net/core/somaxconn", "65535"),
        ("proc/net/ipv4/tcp_rmem", "8192\t262144\t6291456"),
        ("proc/vm/swappiness", "60"),
        ("etc/sysctl.d/README", ""),
        ("sys/README", ""),
    ]);
    let script = |name: &str| {
        let mut command = Command::new(repository().join("linux-tuning").join(name));
        for (place, mock) in [("/proc/sys", "proc"), ("/sys", "sys"), ("/etc", "etc")] {
            replace(&mut command, place, &root.path().join(mock));
        }
        run(command.env("RINGKV_TUNING_STATE", root.path().join("state")));
    };
    let read = |name: &str| fs::read_to_string(root.path().join(name));
    // The second run changes nothing, and must keep the settings of the first.
    for _ in 0..2 {
        script("apply");
        let installed = read("etc/sysctl.d/90-ringkv.conf").expect("it was installed");
        let settings: Vec<&str> = installed.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(settings, ["vm.swappiness = 1", "net.ipv4.tcp_rmem = 8192 262144 16777216"]);
    }
    script("revert");
    assert_eq!(read("proc/vm/swappiness").expect("a setting"), "60\n");
    assert!(read("etc/sysctl.d/90-ringkv.conf").is_err());
}
