//! Locks when processes or nodes fail, and with many waiters. `cluster_watch` has their ordinary use.

use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::time::Duration;

use net::resp::Value;
use ringkv::{Client, Command, Config};
use tokio::runtime::Runtime;

use crate::harness::{Cluster, Redis, SOON, Settings, send_signal, until};

/// A `ringkv lock` with a shell script, in a process group of its own.
struct Job {
    child: Child,
    output: Lines<BufReader<Box<dyn Read>>>,
}

impl Job {
    /// Both streams of the script and of `ringkv` go to `output`.
    fn start(cluster: &Cluster, options: &[&str], script: &str) -> Job {
        let (reader, writer) = std::io::pipe().unwrap();
        let mut command = cluster.command([&["lock"], options, &["job", "sh", "-c", script]].concat());
        command.stdin(Stdio::piped()).stdout(writer.try_clone().unwrap()).stderr(writer).process_group(0);
        let reader: Box<dyn Read> = Box::new(reader);
        Job { child: command.spawn().unwrap(), output: BufReader::new(reader).lines() }
    }

    /// Returns the rest of the next line that has this text.
    fn read(&mut self, text: &str) -> String {
        let mut lines = self.output.by_ref().map(Result::unwrap).inspect(|line| eprintln!("{line}"));
        lines.find_map(|line| Some(line.split_once(text)?.1.to_owned())).expect(text)
    }

    fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    fn code(&mut self) -> Option<i32> {
        until("the end of `ringkv lock`", SOON, || self.child.try_wait().unwrap().ok_or_else(String::new))
            .code()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

#[test]
fn lock_is_held_until_the_last_process_has_ended() {
    let cluster = Cluster::start(Settings::single(1));
    let mut redis = Redis::connect(cluster.node(1).resp);
    // The worker ends when the test writes a line. Its shell ends at a signal, or by itself.
    let worker = "sh -c 'trap \"\" TERM; echo working; read line <&3'";
    for (script, code) in
        [(format!("exec 3<&0; {worker}; exit 9"), 143), (format!("exec 3<&0; {worker} & exit 7"), 7)]
    {
        let mut job = Job::start(&cluster, &["--ttl", "600"], &script);
        job.read("working");
        if code == 143 {
            send_signal(job.pid(), libc::SIGTERM);
        }
        job.read("holding the lock");
        assert_eq!(redis.ask("EXISTS job"), Value::Integer(1));
        writeln!(job.child.stdin.as_ref().unwrap()).unwrap();
        assert_eq!((job.code(), redis.ask("EXISTS job")), (Some(code), Value::Integer(0)));
    }
}

#[test]
fn no_process_survives_a_kill_or_the_loss_of_the_lock() {
    let cluster = Cluster::start(Settings::single(1));
    let mut redis = Redis::connect(cluster.node(1).resp);
    // The worker is an orphan in another session, and ignores SIGTERM.
    let script =
        "echo guard $PPID; (setsid sh -c 'trap \"\" TERM; echo worker $$; exec sleep 100' &); sleep 100";
    for (victim, code) in [("ringkv", None), ("group", None), ("guard", Some(137)), ("key", Some(4))] {
        redis.ask("DEL job");
        let mut job = Job::start(&cluster, &["--ttl", "8"], script);
        let (guard, worker) = (job.read("guard ").parse().unwrap(), format!("/proc/{}", job.read("worker ")));
        until("the guard to leave the group", SOON, || {
            // SAFETY: getpgid(2) touches no memory.
            (unsafe { libc::getpgid(guard) } == guard).then_some(()).ok_or_else(String::new)
        });
        match victim {
            "ringkv" => send_signal(job.pid(), libc::SIGKILL),
            "group" => send_signal(-job.pid(), libc::SIGKILL),
            "guard" => send_signal(guard, libc::SIGKILL),
            _ => drop(redis.ask("DEL job")),
        }
        assert_eq!(job.code(), code, "{victim}");
        let is_gone = || !std::fs::exists(&worker).unwrap();
        assert!(code.is_none() || is_gone(), "{victim}");
        until("the end of the worker", SOON, || is_gone().then_some(()).ok_or(victim.to_owned()));
    }
}

fn connect(cluster: &Cluster, timeout: Duration) -> (Runtime, Client) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let config = || Config::from(cluster.endpoints().join(",").as_str()).timeout(timeout);
    let client =
        until("a client", SOON, || runtime.block_on(Client::connect(config())).map_err(|it| it.to_string()));
    (runtime, client)
}

#[test]
fn waits_outlast_an_outage() {
    let mut cluster = Cluster::start(Settings::single(1));
    let mut redis = Redis::connect(cluster.node(1).resp);
    redis.ask_all(&["SET job holder", "SET other holder", "XADD stream 1 old 1"]);
    let (runtime, client) = connect(&cluster, Duration::from_secs(1));
    let (locker, reader) = (client.clone(), client);
    let requests = |cluster: &Cluster| cluster.node(1).metric("ringkv_requests_total").unwrap();
    let before = requests(&cluster);
    let read = Command::new("XREAD").args(["BLOCK", "0", "STREAMS", "stream", "1"]);
    let read = runtime.spawn(async move { reader.execute::<ringkv::Reply>(read).await });
    until("the read to wait", SOON, || {
        (requests(&cluster) > before + 4).then_some(()).ok_or_else(String::new)
    });
    let lock = runtime.spawn(async move { locker.lock("other", SOON).await });
    let mut early = Job::start(&cluster, &["--timeout", "1"], "true");
    until("the standbys to wait", SOON, || {
        (requests(&cluster) > before + 20).then_some(()).ok_or_else(String::new)
    });

    cluster.kill_all();
    let mut late = Job::start(&cluster, &["--timeout", "1"], "true");
    early.read("still waiting");
    late.read("still waiting");
    assert_eq!(Job::start(&cluster, &["--timeout", "1", "--wait", "2"], "true").code(), Some(3));
    assert!(!lock.is_finished() && !read.is_finished());

    cluster.start_until_led();
    Redis::connect(cluster.node(1).resp).ask_all(&["DEL job", "DEL other", "XADD stream 2 new 1"]);
    assert_eq!((early.code(), late.code()), (Some(0), Some(0)));
    until("the library", SOON, || {
        (lock.is_finished() && read.is_finished()).then_some(()).ok_or_else(String::new)
    });
    assert!(runtime.block_on(lock).unwrap().unwrap().is_held());
    assert!(format!("{:?}", runtime.block_on(read).unwrap().unwrap()).contains("new"));
}

#[test]
fn few_of_many_waiters_write_at_a_release() {
    const WAITERS: u64 = 100;
    let cluster = Cluster::start(Settings::single(1));
    let (runtime, client) = connect(&cluster, SOON);
    let ttl = Duration::from_secs(3600);
    let first = runtime.block_on(client.lock("job", ttl)).unwrap();
    let wait = |_| {
        let client = client.clone();
        runtime.spawn(async move {
            let lock = client.lock("job", ttl).await.unwrap();
            // All waiters see that the lock is taken again.
            tokio::time::sleep(Duration::from_millis(10)).await;
            let token = lock.token();
            assert_eq!(lock.release().await, Ok(true));
            token
        })
    };
    let (waiters, first_token) = (Vec::from_iter((0..WAITERS).map(wait)), first.token());
    assert_eq!(runtime.block_on(first.release()), Ok(true));
    let last_token = waiters.into_iter().map(|waiter| runtime.block_on(waiter).unwrap()).max().unwrap();
    // A token is an index in the log. If all waiters wrote each time, a holder would cost over 50 entries.
    let entries = last_token - first_token;
    eprintln!("{entries} log entries for {WAITERS} holders");
    assert!(entries < 15 * WAITERS, "{entries}");
}

#[test]
fn holder_that_comes_back_at_once_starves_no_waiter() {
    let cluster = Cluster::start(Settings::single(1));
    let ((runtime, client), ttl) = (connect(&cluster, SOON), Duration::from_secs(3600));
    let (holder, (count, mut rounds)) = (client.clone(), tokio::sync::watch::channel(0));
    runtime.spawn(async move {
        loop {
            let lock = holder.lock("job", ttl).await.unwrap();
            count.send_modify(|rounds| *rounds += 1);
            tokio::time::sleep(Duration::from_millis(10)).await;
            lock.release().await.unwrap();
        }
    });
    runtime.block_on(async {
        for _ in 0..10 {
            rounds.mark_unchanged();
            rounds.changed().await.unwrap();
            client.lock("job", ttl).await.unwrap().release().await.unwrap();
        }
    });
    assert!(*rounds.borrow() < 300, "{rounds:?}");
}
