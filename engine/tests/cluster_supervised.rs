//! Nodes under ordinary supervisors: probes from the first second, signals, blocked log output, and few
//! open files.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use crate::client::{Http, Response, probe};
use crate::harness::{Cluster, Node, Said, Settings, send_signal, until};

/// Time within which a node on a busy host starts or answers.
const SOON: Duration = Duration::from_secs(60);

fn signal(node: &Node, signal: libc::c_int) {
    send_signal(node.pid().cast_signed(), signal);
}

/// Sends a request on a new connection, as probes do.
fn ask(address: SocketAddr, target: &str) -> io::Result<Response> {
    Http::try_connect(address, SOON)?.try_get(target)
}

/// Waits until a probe is answered with this status and a body that contains `words`.
#[track_caller]
fn wait_for(address: SocketAddr, target: &str, status: u16, words: &str) -> String {
    until(target, SOON, || match probe(address, target, status)?.text() {
        text if text.contains(words) => Ok(text),
        text => Err(text),
    })
}

#[track_caller]
fn put(address: SocketAddr, key: &str, value: &str) {
    let mut http = Http::connect(address, SOON);
    let stored = http.request("PUT", &format!("/v1/kv/{key}"), &[], value.as_bytes());
    assert_eq!(stored.status, 200, "{}", stored.text());
}

fn metric(address: SocketAddr, name: &str) -> Option<u64> {
    let text = ask(address, "/metrics").ok()?.text();
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line?.parse().ok()
}

#[test]
fn a_node_that_waits_for_its_peers_is_healthy_but_not_ready() {
    let mut cluster = Cluster::prepare(Settings::default());
    cluster.node_mut(1).start();
    let http = cluster.node(1).http;
    wait_for(http, "/health?t=1", 200, "waiting for the nodes [2, 3]");
    let ready = ask(http, "/ready").expect("it answers");
    assert!(ready.status == 503 && ready.text().contains("waiting"), "{}", ready.text());
    assert_eq!(ask(http, "/get?key=a").expect("it answers").status, 503);
    // A silent connection must not prevent answers to others.
    let _silent = TcpStream::connect(http).expect("the port is open");
    wait_for(http, "/health", 200, "starting");
    cluster.node_mut(2).start();
    cluster.node_mut(3).start();
    cluster.wait_until_all_shards_have_leaders();
    for node in cluster.nodes() {
        wait_for(node.http, "/ready?t=1", 200, "true");
        wait_for(node.http, "/health", 200, "serving");
    }
}

#[test]
fn a_shard_without_a_leader_does_not_make_nodes_unready() {
    let settings = Settings { nodes: 5, shards: 5, replicas: 2, engine: "memory", ..Settings::default() };
    let mut cluster = Cluster::prepare(settings);
    cluster.start_all();
    for node in cluster.nodes() {
        wait_for(node.http, "/ready", 200, "\"shards_without_leader\":[]");
    }
    // The two shards of this node have one replica left, on one of the other nodes, and so no majority.
    cluster.node_mut(4).kill();
    let others: Vec<SocketAddr> = cluster.nodes()[..3].iter().map(|node| node.http).collect();
    until("a node to miss a leader", SOON, || {
        let answers = others.iter().map(|http| ask(*http, "/ready").map_err(|error| error.to_string()));
        let answers = answers.collect::<Result<Vec<Response>, String>>()?;
        let reported: Vec<String> = answers.iter().map(Response::text).collect();
        assert!(answers.iter().all(|answer| answer.status == 200), "a node became unready: {reported:?}");
        match reported.iter().any(|reported| !reported.contains("\"shards_without_leader\":[]")) {
            true => Ok(()),
            false => Err(format!("{reported:?}")),
        }
    });
}

#[test]
fn a_node_that_reaches_no_majority_is_unready() {
    let mut cluster = Cluster::start(Settings { engine: "memory", ..Settings::default() });
    wait_for(cluster.node(1).http, "/ready", 200, "true");
    cluster.node_mut(2).kill();
    cluster.node_mut(3).kill();
    wait_for(cluster.node(1).http, "/ready", 503, "no majority");
    wait_for(cluster.node(1).http, "/health", 200, "serving");
}

#[test]
fn log_filter_selects_modules_by_their_paths() {
    let mut cluster =
        Cluster::prepare(Settings { log_level: "off,engine_core=debug", ..Settings::single(2) });
    cluster.node_mut(1).start();
    wait_for(cluster.node(1).http, "/ready", 200, "true");
    assert_eq!(cluster.node_mut(1).stop(SOON).code(), Some(0));
    let log = cluster.node(1).log();
    assert!(log.contains("the Raft role of this replica changed"), "{log}");
    assert!(log.lines().all(|line| line.contains(" engine_core::")), "{log}");
}

#[test]
fn status_and_metrics_name_the_commit() {
    let mut cluster = Cluster::prepare(Settings::single(2));
    cluster.node_mut(1).start();
    let http = cluster.node(1).http;
    wait_for(http, "/ready", 200, "true");
    let program = format!("/proc/{}/exe", cluster.node(1).pid());
    let version = Command::new(program).arg("--version").output().expect("the program runs").stdout;
    let version = String::from_utf8_lossy(&version);
    let commit = version.split(['(', ')']).nth(1).expect("a commit in parentheses");
    wait_for(http, "/status", 200, &format!(r#""commit":"{commit}""#));
    wait_for(http, "/metrics", 200, &format!(r#",commit="{commit}"}} 1"#));
}

#[test]
fn a_node_with_blocked_log_output_continues() {
    let mut cluster = Cluster::prepare(Settings { log_level: "debug", ..Settings::single(2) });
    let (mut reader, writer) = io::pipe().expect("a pipe");
    cluster.node_mut(1).start_with(|command| {
        command.stderr(writer);
    });
    let http = cluster.node(1).http;
    wait_for(http, "/ready", 200, "true");
    // Each of these requests produces a log line.
    until("the queue of the log to be full", SOON, || {
        for _ in 0..200 {
            let mut garbage = TcpStream::connect(http).expect("the node accepts");
            garbage.write_all(b"this is no HTTP\r\n\r\n").expect("the node reads");
            drop(garbage.read_to_end(&mut Vec::new()));
        }
        match metric(http, "ringkv_log_lines_dropped_total") {
            Some(1..) => Ok(()),
            other => Err(format!("dropped: {other:?}")),
        }
    });
    (0..20).for_each(|number| put(http, &format!("key{number}"), "value"));
    // The reader continues.
    let (sender, reported) = channel();
    thread::spawn(move || {
        let (mut text, mut buffer) = (Vec::new(), vec![0; 1 << 16]);
        while let Ok(count @ 1..) = reader.read(&mut buffer) {
            text.extend_from_slice(&buffer[..count]);
            if String::from_utf8_lossy(&text).contains("dropped log lines") {
                break;
            }
        }
        // From here on, no process reads the log.
        drop(sender.send(reader));
    });
    let unread = reported.recv_timeout(SOON).expect("the node says that lines were dropped");
    assert_eq!(cluster.node_mut(1).stop(SOON).code(), Some(0));
    drop(unread);
}

#[test]
fn a_node_without_standard_output_and_error_runs() {
    let mut cluster = Cluster::prepare(Settings::single(2));
    // SAFETY: the closure runs between fork and exec and makes two system calls, which allocate nothing.
    cluster.node_mut(1).start_with(|command| unsafe {
        command.pre_exec(|| {
            libc::close(libc::STDOUT_FILENO);
            libc::close(libc::STDERR_FILENO);
            Ok(())
        });
    });
    wait_for(cluster.node(1).http, "/ready", 200, "true");
    put(cluster.node(1).http, "key", "value");
    assert_eq!(cluster.node_mut(1).stop(SOON).code(), Some(0));
    // A closed pipe, and a full disk.
    let (reader, writer) = io::pipe().expect("a pipe");
    drop(reader);
    let full = fs::File::options().write(true).open("/dev/full").expect("Linux has one");
    cluster.node_mut(1).start_with(|command| {
        command.stdout(full).stderr(writer);
    });
    wait_for(cluster.node(1).http, "/ready", 200, "true");
    assert_eq!(cluster.node_mut(1).stop(SOON).code(), Some(0));
}

#[test]
fn sighup_reads_the_configuration_again() {
    let cluster = Cluster::start(Settings::single(2));
    let node = cluster.node(1);
    wait_for(node.http, "/ready", 200, "true");
    // The limit of the configuration, or less if the host allows few open files.
    let connections_max = metric(node.http, "ringkv_connections_max");
    assert!(connections_max > Some(300), "{connections_max:?}");
    let before = fs::read_to_string(node.config_path()).expect("its configuration");
    let write = |text: &str| fs::write(node.config_path(), text).expect("the test folder is writable");
    let changed = before.replace("connections_max = 20000", "connections_max = 300");
    write(&changed.replace("pool_max = 4", "pool_max = 5").replace("level = \"info\"", "level = \"debug\""));
    signal(node, libc::SIGHUP);
    node.wait_to_say("limits.connections_max, log.level", 1);
    node.wait_to_say("take effect after a restart of the node keys=\"wal.pool_max\"", 1);
    assert_eq!(metric(node.http, "ringkv_connections_max"), Some(300));
    write("this is no configuration");
    signal(node, libc::SIGHUP);
    node.wait_to_say("the new configuration is invalid", 1);
    write(&before);
    signal(node, libc::SIGHUP);
    until("the old limit", SOON, || match metric(node.http, "ringkv_connections_max") {
        now if now == connections_max => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // Signals sent by log rotation have no effect.
    signal(node, libc::SIGUSR1);
    signal(node, libc::SIGUSR2);
    signal(node, libc::SIGPIPE);
    node.wait_to_say("no effect signal=12", 1);
    put(node.http, "key", "value");
}

#[test]
fn a_second_sigterm_does_not_interrupt_the_shutdown() {
    let mut cluster = Cluster::start(Settings::single(2));
    let node = cluster.node(1);
    let text = fs::read_to_string(node.config_path()).expect("its configuration");
    cluster.node_mut(1).kill();
    let node = cluster.node(1);
    fs::write(node.config_path(), text.replace("[node]\n", "[node]\ndrain_ms = 8000\n")).expect("writable");
    let socket = node.config_path().with_file_name("notify");
    let supervisor = UnixDatagram::bind(&socket).expect("a free address");
    cluster.node_mut(1).start_with(|command| _ = command.env("NOTIFY_SOCKET", &socket));
    let node = cluster.node(1);
    wait_for(node.http, "/ready", 200, "true");
    signal(node, libc::SIGTERM);
    wait_for(node.http, "/ready", 503, "the node is stopping");
    put(node.http, "key", "while it stops");
    signal(node, libc::SIGTERM);
    node.wait_to_say("already shutting down", 1);
    signal(node, libc::SIGINT);
    assert_eq!(cluster.node_mut(1).wait_exit(SOON).code(), Some(0));
    assert_eq!(cluster.node(1).says("stopped before all data was flushed"), 0);
    supervisor.set_nonblocking(true).expect("a socket");
    for expected in ["READY=1", "STOPPING=1\nEXTEND_TIMEOUT_USEC=23000000"] {
        let mut state = [0; 64];
        let length = supervisor.recv(&mut state).expect("the node has reported its state");
        assert_eq!(String::from_utf8_lossy(&state[..length]), expected);
    }
    // The documented way to end a node immediately.
    cluster.node_mut(1).start();
    wait_for(cluster.node(1).http, "/get?key=key", 200, "while it stops");
    signal(cluster.node(1), libc::SIGQUIT);
    assert_eq!(cluster.node_mut(1).wait_exit(SOON).signal(), Some(libc::SIGQUIT));
}

#[test]
fn sigquit_ends_a_background_job() {
    let mut cluster = Cluster::start(Settings::single(2));
    cluster.node_mut(1).kill();
    // SAFETY: the closure runs between fork and exec and makes one system call, which allocates nothing.
    cluster.node_mut(1).start_with(|command| unsafe {
        command.pre_exec(|| {
            libc::signal(libc::SIGQUIT, libc::SIG_IGN);
            Ok(())
        });
    });
    wait_for(cluster.node(1).http, "/ready", 200, "true");
    signal(cluster.node(1), libc::SIGQUIT);
    assert_eq!(cluster.node_mut(1).wait_exit(SOON).signal(), Some(libc::SIGQUIT));
}

/// Sets the limit on open files of a process before it starts.
fn limit_files(command: &mut Command, files: u64) {
    // SAFETY: the closure runs between fork and exec and makes one system call, which allocates nothing.
    unsafe {
        command.pre_exec(move || {
            let limit = libc::rlimit { rlim_cur: files, rlim_max: files };
            match libc::setrlimit(libc::RLIMIT_NOFILE, &limit) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        });
    }
}

#[test]
fn connections_that_have_queued_up_leave_open_files_to_the_engine() {
    engine_node::host::raise_limits();
    let mut cluster = Cluster::prepare(Settings { nodes: 1, cores: 1, ..Settings::default() });
    cluster.node_mut(1).start_with(|command| limit_files(command, 1024));
    let node = cluster.node(1);
    wait_for(node.http, "/ready", 200, "true");
    signal(node, libc::SIGSTOP);
    let connect = |port| (0..1000).map_while(move |_| TcpStream::connect_timeout(&port, SOON).ok());
    let held = Vec::from_iter([node.http, node.peer].into_iter().flat_map(connect));
    signal(node, libc::SIGCONT);
    // This request stands at the end of the queue.
    wait_for(node.http, "/ready", 200, "true");
    signal(node, libc::SIGTERM);
    let node = cluster.node_mut(1);
    assert_eq!(node.wait_exit(SOON).code(), Some(0));
    assert_eq!(node.says("Too many open files"), 0, "with {} connections", held.len());
}

#[test]
fn clients_cannot_use_up_the_open_files_of_the_engine() {
    engine_node::host::raise_limits();
    let mut cluster = Cluster::prepare(Settings::single(16));
    cluster.node_mut(1).start_with(|command| limit_files(command, 1024));
    let node = cluster.node(1);
    wait_for(node.http, "/ready", 200, "true");
    node.wait_to_say("(1024 allowed: ", 1);
    let reported = doctor_findings(node);
    assert!(node.says(&reported) > 0, "the doctor says otherwise: {reported}");
    // Open more client connections than the node has descriptors, and keep them open. The node may refuse any
    // of them.
    let mut held = Vec::new();
    for _ in 0..500 {
        for address in [node.binary, node.resp, node.http] {
            held.extend(TcpStream::connect(address));
        }
    }
    assert!(held.len() > 1024, "{}", held.len());
    // Every database can still write its tables and link value files; otherwise the node would exit.
    let keys: Vec<String> = (0..64).map(|number| format!("key{number}")).collect();
    drop(held.drain(..30));
    for key in &keys {
        until("a write", SOON, || match Http::try_connect(node.http, SOON) {
            Ok(mut http) => {
                let stored = http.request("PUT", &format!("/v1/kv/{key}"), &[], &[b'v'; 2000]);
                if stored.status == 200 { Ok(()) } else { Err(stored.text()) }
            }
            Err(error) => Err(error.to_string()),
        });
    }
    signal(node, libc::SIGTERM);
    let node = cluster.node_mut(1);
    assert_eq!(node.wait_exit(SOON).code(), Some(0));
    assert_eq!((node.says("Too many open files"), node.says("fatal")), (0, 0));
    drop(held);
}

#[test]
fn node_takes_no_more_cores_than_it_has_open_files_for() {
    let mut cluster = Cluster::start(Settings { cores: 1, ..Settings::single(2) });
    cluster.kill_all();
    cluster.node(1).set_cores(32);
    cluster.node_mut(1).start_with(|command| limit_files(command, 1024));
    wait_for(cluster.node(1).http, "/ready", 200, "true");
    assert_eq!(cluster.node(1).says("keeps its 1 core(s) instead of 32, because the limit on open files"), 1);
}

/// Returns the findings of `ringkv doctor` about open files, for a node with the same limit.
fn doctor_findings(node: &Node) -> String {
    let mut doctor = node.command("doctor --output json");
    limit_files(&mut doctor, 1024);
    let reported = Said::run(&mut doctor).json();
    let findings = reported["findings"].as_array().expect("a list");
    let files = findings.iter().find(|finding| finding["subject"] == "open files").expect("it is looked at");
    files["found"].as_str().expect("text").to_owned()
}

/// Lets node 1 found its cluster in this directory. The harness would look for it with the test's own home and working directory.
fn found_in(cluster: &mut Cluster, dir: &std::path::Path) {
    cluster.node_mut(1).founds = false;
    engine_node::data_dir::permission::give(dir, Duration::ZERO).expect("the test folder is writable");
}

#[test]
fn a_node_finds_its_data_from_every_working_directory() {
    let mut cluster = Cluster::prepare(Settings::single(2));
    let (http, absolute) = (cluster.node(1).http, cluster.node(1).data_dir());
    let config = fs::read_to_string(cluster.node(1).config_path()).expect("a configuration");
    let home = absolute.parent().expect("the node's directory").to_owned();
    let elsewhere = home.join("elsewhere");
    fs::create_dir(&elsewhere).expect("the test folder is writable");
    found_in(&mut cluster, &absolute);
    for (round, (typed, working)) in
        [("data", &home), ("data", &elsewhere), ("~/data", &elsewhere)].iter().enumerate()
    {
        let config = config.replace(&format!("{absolute:?}"), &format!("{typed:?}"));
        fs::write(cluster.node(1).config_path(), config).expect("the test folder is writable");
        cluster.node_mut(1).start_with(|command| {
            command.current_dir(working).env("HOME", &home);
        });
        wait_for(http, "/ready", 200, "true");
        if round == 0 {
            put(http, "key", "value");
        }
        assert_eq!(ask(http, "/v1/kv/key").expect("an answer").text(), "value", "{typed} from {working:?}");
        cluster.node_mut(1).kill();
    }
    // An earlier release has put the data into a directory with the name `~`.
    fs::create_dir(elsewhere.join("~")).expect("the test folder is writable");
    fs::rename(&absolute, elsewhere.join("~/data")).expect("the node has data");
    cluster.node_mut(1).start_with(|command| {
        command.current_dir(&elsewhere).env("HOME", &home);
    });
    assert!(!cluster.node_mut(1).wait_exit(SOON).success());
    assert!(cluster.node(1).says("which has data of a node; write the whole path") > 0 && !absolute.exists());
    let config = config.replace(&format!("{absolute:?}"), &format!("{:?}", elsewhere.join("~/data")));
    fs::write(cluster.node(1).config_path(), config).expect("the test folder is writable");
    cluster.node_mut(1).start_with(|_| {});
    wait_for(http, "/v1/kv/key", 200, "value");
}

#[test]
fn a_data_dir_with_a_tilde_lies_in_the_home_directory() {
    let mut cluster = Cluster::prepare(Settings::single(2));
    let (http, absolute) = (cluster.node(1).http, cluster.node(1).data_dir());
    let working = absolute.parent().expect("the node's directory").to_owned();
    let home = working.join("home");
    found_in(&mut cluster, &home.join("ringkv"));
    let config = fs::read_to_string(cluster.node(1).config_path()).expect("a configuration");
    let config = config.replace(&format!("{absolute:?}"), "\"~/ringkv\"");
    fs::write(cluster.node(1).config_path(), config).expect("the test folder is writable");
    cluster.node_mut(1).start_with(|command| {
        command.current_dir(&working).env("HOME", &home);
    });
    wait_for(http, "/ready", 200, "true");
    assert!(!working.join("~").exists(), "the node has made a directory with the name `~`");
    assert!(home.join("ringkv/IDENTITY").exists());
}
