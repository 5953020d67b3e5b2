//! The first steps of a user: `ringkv demo`, `ringkv serve --data`, and what the command line says while nodes are missing.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::harness::{Cluster, RINGKV, SOON, Secured, Settings, confine, send_signal, until};

/// A command that runs in the foreground of a user's terminal.
struct Running {
    child: Child,
    output: PathBuf,
}

impl Running {
    fn start(home: &Secured, arguments: &str) -> Running {
        Running::start_with(home, arguments, |_| {})
    }

    /// Starts `ringkv` in the home directory, with its temporary files in `tmp` there.
    fn start_with(home: &Secured, arguments: &str, prepare: impl FnOnce(&mut Command)) -> Running {
        fs::create_dir_all(home.path("tmp")).expect("the test folder is writable");
        let output = (0..).map(|count| home.path(&format!("output-{count}"))).find(|path| !path.exists());
        let output = output.expect("an unused name");
        let file = File::create(&output).expect("the test folder is writable");
        let mut command = Command::new(RINGKV);
        command.args(arguments.split_whitespace()).current_dir(home.path("")).stdin(Stdio::null());
        command.env_clear().env("HOME", home.path("")).env("TMPDIR", home.path("tmp"));
        command.stdout(file.try_clone().expect("a descriptor to spare")).stderr(file);
        // SAFETY: between fork and exec the closure makes two system calls and allocates nothing.
        unsafe {
            command.pre_exec(|| {
                // The tests may run under nohup.
                libc::signal(libc::SIGHUP, libc::SIG_DFL);
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                Ok(())
            });
        }
        prepare(&mut command);
        Running { child: command.spawn().expect("the binary starts"), output }
    }

    fn said(&self) -> String {
        fs::read_to_string(&self.output).expect("a text")
    }

    /// Returns the output once it contains `words`.
    #[track_caller]
    fn wait_for(&mut self, words: &str) -> String {
        until(words, SOON, || {
            let (ended, said) = (self.child.try_wait().expect("a child"), self.said());
            assert!(said.contains(words) || ended.is_none(), "it has ended without `{words}`:\n{said}");
            if said.contains(words) { Ok(said) } else { Err(said) }
        })
    }

    /// Waits until a demo is ready, and returns the process ids of its nodes.
    #[track_caller]
    fn nodes(&mut self) -> Vec<u32> {
        let said = self.wait_for("Press Ctrl-C");
        let rows = said.lines().filter(|line| line.matches("127.0.0.1:").count() == 3);
        rows.map(|row| row.split(' ').next_back().and_then(|pid| pid.parse().ok()).expect(row)).collect()
    }

    fn wait_exit(&mut self) -> Option<i32> {
        until("the end", SOON, || self.child.try_wait().expect("a child").ok_or_else(|| self.said())).code()
    }

    #[track_caller]
    fn stop(mut self, signal: libc::c_int) {
        send_signal(self.child.id().cast_signed(), signal);
        assert_eq!(self.wait_exit(), Some(0), "{}", self.said());
    }

    #[track_caller]
    fn fails_with(mut self, words: &str) {
        assert!(self.wait_exit() == Some(3) && self.said().contains(words), "{}", self.said());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process may already have ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns an offset at which the ports of three nodes are free. Tests run at once, so each has its own `place`, 0 to 4.
fn free_offset(place: u16) -> u16 {
    let is_free = |offset: &u16| {
        let mut ports =
            [7050, 7060, 62790, 63790, 64790, 8080].into_iter().flat_map(|base| base + 1..=base + 3);
        ports.all(|port| TcpListener::bind(("127.0.0.1", port + offset)).is_ok())
    };
    (200 + 20 * place..736).step_by(100).find(is_free).expect("one of them is free")
}

fn is_running(pid: &u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| !status.contains("State:\tZ"))
}

fn entries(dir: &Path) -> usize {
    fs::read_dir(dir).expect("a directory").count()
}

#[test]
fn demo_serves_its_printed_commands() {
    let (home, offset) = (Secured::prepare(), free_offset(0));
    // This installs the profile of another cluster, which the printed commands must not use.
    home.run("ringkv init --out shop --tls --node 1=10.0.0.1");
    // Many users try the demo in a container.
    let mut demo =
        Running::start_with(&home, &format!("demo --port-offset {offset}"), |it| confine(it, libc::EPERM));
    let nodes = demo.nodes();
    assert!(nodes.len() == 3 && nodes.iter().all(is_running), "{}", demo.said());
    let name = format!("demo-{}", 7051 + offset);
    let guess = home.try_run("ringkv set user:1 Ada").expect_err("either cluster may be meant");
    assert!(guess.contains(&format!("several profiles ({name}, local)")), "{guess}");
    assert_eq!(home.run(&format!("ringkv set user:1 Ada --profile {name}")), "OK");
    // A cluster at the default address needs no profile.
    home.run("mv .config/ringkv/local hidden");
    let guess = home.try_run("ringkv set user:1 Ada").expect_err("either cluster may be meant");
    assert!(guess.contains(&format!("several profiles ({name}, none)")), "{guess}");
    home.run("mv hidden .config/ringkv/local");
    let said = demo.said().replace("--seconds 5", "--seconds 1 --warmup 0 --rate 200");
    let commands: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("    ")).collect();
    let [set, get, redis, curl, status, bench, kill] = commands[..] else { panic!("{said}") };
    let url = said.split_whitespace().find(|word| word.starts_with("redis://")).expect("a Redis URL");
    let url = url.trim_end_matches(',');
    assert_eq!(said.matches("redis://").count(), said.matches(url).count(), "{said}");
    assert_eq!(home.run(&format!("redis-cli -u {url} msetnx a 1 b 2")), "1");
    until("the URL in the status", SOON, || home.try_run(&format!("{status} | grep -F {url}")));
    assert!(said.contains("separate keys"), "{said}");
    let megabytes = home.run("du -sm tmp | cut -f1").parse::<u32>().expect("a number");
    assert!(megabytes <= 4 * 190, "the demo takes {megabytes} MiB, more than it requires to be free");
    assert_eq!([set, get, redis, curl].map(|command| home.run(command)), ["OK", "hello", "hello", "hello"]);
    home.run(&format!("{status}\n{bench}\n{kill}"));
    demo.wait_for("Node 3 has ended");
    assert_eq!(home.run(get), "hello");
    demo.wait_for("Node 3 is starting again");
    home.run(&format!("{status} --wait 60"));
    demo.stop(libc::SIGINT);
    assert!(!nodes.iter().any(is_running) && entries(&home.path("tmp")) == 0);
}

#[test]
fn demo_data_survives_a_restart() {
    let (home, offset) = (Secured::prepare(), free_offset(1));
    let mut demo = Running::start(&home, &format!("demo --nodes 2 --data kept --port-offset {offset}"));
    let nodes = demo.nodes();
    home.run(&format!("ringkv set key value --endpoints 127.0.0.1:{}", 7051 + offset));
    Running::start(&home, "demo --data kept").fails_with("another demo is running");
    demo.stop(libc::SIGTERM);
    assert!(nodes.len() == 2 && !nodes.iter().any(is_running));
    assert_eq!(home.run("cat kept/node-*/log | grep -c 'the node has stopped'"), "2");
    Running::start(&home, "demo --data kept --nodes 3").fails_with("has a demo with 2 node(s)");
    // The nodes find each other at new ports.
    let mut demo = Running::start(&home, &format!("demo --data kept --port-offset {}", offset + 1));
    assert_eq!(demo.nodes().len(), 2);
    assert_eq!(home.run(&format!("ringkv get key --endpoints 127.0.0.1:{}", 7053 + offset)), "value");
    demo.stop(libc::SIGHUP);
    assert!(home.path("kept/node-2/data/IDENTITY").exists());
}

#[test]
fn killed_demo_leaves_nothing_behind() {
    let (home, offset) = (Secured::prepare(), free_offset(2));
    let arguments = format!("demo --nodes 1 --port-offset {offset}");
    let mut killed = Running::start(&home, &arguments);
    let nodes = killed.nodes();
    // A second demo does not take the ports or the directory of the first.
    Running::start(&home, &arguments).fails_with("--port-offset");
    drop(killed);
    until("the node to end", SOON, || if is_running(&nodes[0]) { Err("it runs".to_owned()) } else { Ok(()) });
    assert_eq!(entries(&home.path("tmp")), 1);
    home.run("mkdir tmp/ringkv-demo-of-the-user");
    let mut next = Running::start(&home, &arguments);
    next.nodes();
    next.stop(libc::SIGHUP);
    assert_eq!(home.run("ls -A tmp"), "ringkv-demo-of-the-user");
}

#[test]
fn demo_runs_without_direct_io() {
    let (home, offset) = (Secured::prepare(), free_offset(3));
    // The mount exists only for the demo, and ends with it.
    let in_memory = |size: &str| {
        format!(
            "mkdir -p tmp; unshare --user --map-root-user --mount sh -c \
             'mount -t tmpfs -o size={size} tmpfs tmp && TMPDIR=tmp exec timeout 120 ringkv demo --nodes 1 --port-offset {offset}'"
        )
    };
    let error = home.try_run(&in_memory("64m")).expect_err("the disk is too small");
    assert!(error.contains("need 380 MiB") && error.contains("--data"), "{error}");
    let said = home.run(&format!(
        "{} >said 2>&1 & demo=$!; trap 'kill $demo; wait' EXIT
         until grep -qs Ctrl-C said; do kill -0 $demo || {{ cat said; exit 1; }}; sleep 0.1; done
         ringkv set key value --endpoints 127.0.0.1:{}; cat said",
        in_memory("512m"),
        7051 + offset
    ));
    assert!(said.starts_with("OK") && said.contains("page cache"), "{said}");
}

#[test]
fn demo_explains_a_port_in_use() {
    let (home, offset) = (Secured::prepare(), free_offset(4));
    let arguments = format!("demo --port-offset {offset}");
    for port in [8083 + offset, 62791 + offset] {
        let _taken = TcpListener::bind(("127.0.0.1", port)).expect("it was free");
        Running::start(&home, &arguments).fails_with(&format!("listens on 127.0.0.1:{port}"));
    }
    assert_eq!(entries(&home.path("tmp")), 0);
}

#[test]
fn serve_data_keeps_keys_and_edits() {
    let home = Secured::prepare();
    let own = format!("--node 1={}", home.run("echo 10.0.0.1"));
    let mut node = Running::start(&home, &format!("serve --data store {own} --shards 2 --cores 1 --no-pin"));
    assert!(node.wait_for("the node is serving").contains("as nodes join"));
    node.wait_for("node.pin is false");
    let said = node.wait_for("is for HTTP");
    assert!(said.contains(":62791 is for Redis") && said.matches("redis://").count() == 1, "{said}");
    home.run("ringkv set key value --endpoints 10.0.0.1:7051");
    node.stop(libc::SIGTERM);
    let serves_the_key = |arguments: &str| {
        let mut node = Running::start(&home, &format!("serve --data moved {arguments}"));
        node.wait_for("the node is serving");
        assert_eq!(home.run("redis-cli -h 10.0.0.1 -p 63792 get key"), "value");
        node.stop(libc::SIGTERM);
    };
    home.run("sed -i 's/:63791/:63792/; /^http = /d; s/^open = false/open = true/' store/ringkv.toml");
    home.run("mv store moved; mkdir data");
    serves_the_key(&own);
    home.run("grep -q '^open = false' moved/ringkv.toml && ! grep '^http = ' moved/ringkv.toml");
    home.run(
        r#"mv moved/data larger; sed -i "s|^data_dir = .*|data_dir = '$HOME/larger'|" moved/ringkv.toml"#,
    );
    serves_the_key("--cores 2");
    home.run("test -d larger/core-1/shard-1");

    // Refused options do not stay.
    home.run("cp moved/ringkv.toml before");
    Running::start(&home, "serve --data moved --shards 3").fails_with("cannot be changed");
    Running::start(&home, "serve --data moved --bind 192.0.2.1").fails_with("cannot listen");
    Running::start(&home, &format!("serve --data new {own} --replicas 3")).fails_with("lists only this node");
    home.run("cmp moved/ringkv.toml before; test ! -e new/ringkv.toml");
}

#[test]
fn waiting_node_tells_clients_why() {
    let mut cluster = Cluster::prepare(Settings::default());
    cluster.node_mut(1).start();
    let endpoint = cluster.node(1).binary.to_string();
    let get = || {
        let mut command = Command::new(RINGKV);
        command.args(["get", "key", "--timeout", "1", "--profile", "none", "--endpoints", &endpoint]);
        command.output().expect("the binary starts")
    };
    until("the reason", SOON, || {
        let error = String::from_utf8_lossy(&get().stderr).into_owned();
        if error.contains("waiting for the nodes [2, 3]") { Ok(()) } else { Err(error) }
    });
    (2..=3).for_each(|id| cluster.node_mut(id).start());
    cluster.wait_until_all_shards_have_leaders();
    until("an answer", SOON, || {
        if get().status.code() == Some(1) { Ok(()) } else { Err(format!("{:?}", get())) }
    });
}

#[test]
fn status_and_profile_follow_a_lost_node() {
    let mut cluster = Secured::start("--tls --replicas 2");
    // Each of the 3 shards has a leader and 2 replicas. The meta shard does not count.
    let sums =
        "ringkv status | awk '$2 ~ /:7051$/ { leads += $3; replicas += $4 } END { print leads, replicas }'";
    until("the counts", SOON, || {
        Some(cluster.run(sums)).filter(|it| it == "3 6").ok_or_else(|| cluster.run(sums))
    });

    let listed = |cluster: &Secured, profile: &str| {
        cluster.run(&format!("grep -o '[.][0-9]:7051' {profile}/profile.toml | cut -c2 | paste -s -d,"))
    };
    cluster.run("ringkv init --out shop --node 4=10.0.0.4; ringkv admin leave 3 --dry-run");
    assert_eq!(
        [listed(&cluster, "shop/admin"), listed(&cluster, ".config/ringkv/shop")],
        ["1,2,3,4", "1,2,3"]
    );
    cluster.run("ringkv admin leave 3 --no-wait; ringkv admin leave 3 --cancel");
    assert_eq!([listed(&cluster, "shop/admin"), listed(&cluster, ".config/ringkv/shop")], ["1,2,3,4", "1,2"]);
    let progress = cluster.run("ringkv admin rebalance --wait; ringkv admin rebalance --wait 2>&1");
    assert!(progress.contains("waiting for the cluster") && !progress.contains("0 of 0"), "{progress}");

    // The client library would try until its timeout, and then report that.
    cluster.nodes[2].kill();
    let report = cluster.try_run("ringkv status").expect_err("a node is down");
    assert!(report.contains("Connection refused") && !report.contains("in time"), "{report}");
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill());
    let error = cluster.try_run("timeout 9 ringkv status").expect_err("all nodes are down");
    assert!(error.contains("cannot connect to any node") && error.contains("Connection refused"), "{error}");
    assert_eq!(error.matches("Connection refused").count(), 2, "each address of the profile: {error}");
}
