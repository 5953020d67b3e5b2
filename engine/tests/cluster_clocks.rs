//! Clocks that are wrong, jump or stop: no stale reads, no keys that expire early, no locks that stay.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::protocol::{Answer, Op, ReadConsistency, Refusal};

use crate::harness::{
    Cluster, HostClock, Relay, Settings, Signal, TestClock, extent, key_in, time_limit, until, with_client,
};

const DAY: Duration = Duration::from_secs(86_400);
const HOUR_MS: u64 = 3_600_000;
/// Time for an operation that needs a commit or an election, even on a busy host.
const SOON: Duration = Duration::from_secs(40);

/// Starts a cluster in which each node has its own test clock.
fn start(settings: Settings) -> (Cluster, BTreeMap<u64, TestClock>) {
    let mut cluster = Cluster::prepare(settings);
    let clocks = start_nodes(&mut cluster);
    cluster.wait_for_preferred_leaders();
    (cluster, clocks)
}

fn start_nodes(cluster: &mut Cluster) -> BTreeMap<u64, TestClock> {
    let mut clocks = BTreeMap::new();
    for id in 1..=cluster.settings.nodes {
        let node = cluster.node_mut(id);
        let dir = node.config_path().parent().expect("it lies in the node's folder").to_owned();
        let clock = TestClock::new(&dir);
        node.start_with(|command| clock.apply(command));
        clocks.insert(id, clock);
    }
    clocks
}

/// Sends a command to a node's Redis port; the answer must be an integer or a short text.
fn redis(address: SocketAddr, command: &str) -> Result<String, String> {
    let ask = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(format!("{command}\r\n").as_bytes())?;
        let mut reader = BufReader::new(stream);
        let mut line = String::new();
        reader.read_line(&mut line)?;
        if let Some(bytes) = line.trim_end().strip_prefix('$').filter(|bytes| *bytes != "-1") {
            let bytes: u64 = bytes.parse().expect("a length");
            line.clear();
            reader.take(bytes).read_to_string(&mut line)?;
        }
        Ok::<String, std::io::Error>(line.trim_end().to_owned())
    };
    match ask().map_err(|error| error.to_string())? {
        error if error.starts_with('-') => Err(error),
        answer => Ok(answer),
    }
}

fn asked(address: SocketAddr, command: &str) -> String {
    until(command, SOON, || redis(address, command))
}

/// Checks that new locks expire after their two seconds, and not earlier.
fn assert_locks_expire(cluster: &Cluster, label: &str) {
    for number in 0..8 {
        let (lock, address) = (format!("lock-{label}-{number}"), cluster.node(number % 3 + 1).resp);
        let begun = Instant::now();
        assert_eq!(asked(address, &format!("SET {lock} held NX PX 2000")), "+OK");
        if redis(address, &format!("SET {lock} taken NX PX 2000")) == Ok("+OK".to_owned()) {
            let held = begun.elapsed();
            assert!(held >= Duration::from_millis(1_400), "{label}: a lock of 2 s was free after {held:?}");
        }
        if number > 0 {
            continue;
        }
        until(&format!("a lock to be free ({label})"), time_limit(Duration::from_secs(8)), || {
            match redis(address, &format!("SET {lock} again NX PX 2000"))? {
                taken if taken == "+OK" => Ok(()),
                other => Err(other),
            }
        });
        let held = begun.elapsed();
        assert!(held >= Duration::from_millis(1_400), "{label}: a lock of 2 s was free after {held:?}");
    }
}

#[test]
fn a_wall_clock_that_was_wrong_for_a_moment_changes_nothing() {
    let (cluster, mut clocks) = start(Settings::default());
    let address = |node: u64| cluster.node(node).resp;
    for number in 0..40 {
        assert_eq!(asked(address(1), &format!("SET key{number} v PX {}", 6 * HOUR_MS)), "+OK");
    }
    let by_hour = asked(address(1), "PEXPIRETIME key0");
    for (label, nodes) in [("one node", vec![1]), ("all nodes", vec![1, 2, 3])] {
        let set = |clocks: &mut BTreeMap<u64, TestClock>, ahead| {
            let chosen = clocks.iter_mut().filter(|(node, _)| nodes.contains(node));
            chosen.for_each(|(_, clock)| clock.shift(HostClock::Wall, DAY, ahead));
        };
        set(&mut clocks, true);
        // All replicas use the time of these entries; every 64th entry deletes expired keys.
        // A slow machine writes fewer of them, because after five seconds a shard would adopt the wrong time.
        let begun = Instant::now();
        for number in (0..300).take_while(|_| begun.elapsed() < Duration::from_secs(2)) {
            asked(address(number % 3 + 1), &format!("SET other{number} v"));
        }
        set(&mut clocks, false);
        for number in 0..40 {
            let found = asked(address(number % 3 + 1), &format!("GET key{number}"));
            assert_eq!(found, "v", "{label}: a key with hours to live is gone");
        }
        assert_locks_expire(&cluster, &label.replace(' ', "-"));
    }
    // Nodes remember the wrong clocks of the others for up to ten seconds. If this test took longer than five
    // since all clocks were set, the shard has adopted their time of day, and needs a while to return.
    until("the time of the expiry to be what it was", SOON, || {
        let found = redis(address(2), "PEXPIRETIME key0")?;
        if found == by_hour { Ok(()) } else { Err(format!("{found} instead of {by_hour}")) }
    });
}

#[test]
fn a_node_with_a_wrong_clock_warns_and_leads_no_shard() {
    let (cluster, mut clocks) = start(Settings::default());
    let clock = clocks.get_mut(&2).expect("it was started");
    clock.shift(HostClock::Wall, Duration::from_secs(3_600), true);
    until("the others to lead", SOON, || {
        let leaders = cluster.leaders()?;
        let led = leaders.iter().find(|(_, leader)| **leader == 2);
        led.map_or(Ok(()), |(shard, _)| Err(format!("node 2 leads shard {shard}")))
    });
    cluster.node(2).wait_to_say_within("check the time service", 1, SOON);
    let skew = cluster.node(2).metric("ringkv_clock_skew_ms{core=\"0\"}").expect("it is reported");
    assert!(skew.abs_diff(HOUR_MS) < 60_000, "{skew}");
    clocks.get_mut(&2).expect("it was started").shift(HostClock::Wall, Duration::from_secs(3_600), false);
    cluster.wait_for_preferred_leaders();
}

#[test]
fn leader_whose_host_slept_does_not_answer_from_its_old_lease() {
    // A suspended host stops the monotonic clock; a paused virtual machine may stop the boot clock as well.
    let sleeps: [&[HostClock]; 2] = [&[HostClock::Monotonic], &[HostClock::Monotonic, HostClock::Boot]];
    assert_no_stale_reads("lease_reads = true", sleeps.into_iter().cycle().take(extent(2, 4)));
}

/// The configuration has the line that `ringkv init` of earlier releases wrote.
#[test]
fn leader_whose_clocks_all_stopped_gives_no_stale_read() {
    assert_no_stale_reads("lease = true", [&[HostClock::Wall, HostClock::Monotonic, HostClock::Boot][..]]);
}

/// Pauses the host of a leader while the others continue, and the clocks of each round do not count the pause. Its peers
/// close their connections in the meantime, so afterwards no node reports immediately that there is another
/// leader.
fn assert_no_stale_reads<'a>(raft: &'static str, sleeps: impl IntoIterator<Item = &'a [HostClock]>) {
    let mut cluster = Cluster::prepare(Settings { raft, ..Settings::default() });
    let real = cluster.node(3).peer;
    let relay = Relay::before(real);
    for id in 1..=3 {
        let path = cluster.node(id).config_path();
        let config = fs::read_to_string(&path).expect("it was just written");
        // The last occurrence is the one in the list of nodes: node 3 itself keeps its listen address.
        let (before, after) = config.rsplit_once(&real.to_string()).expect("node 3 is listed");
        fs::write(path, format!("{before}{}{after}", relay.address)).expect("the test folder is writable");
    }
    let mut clocks = start_nodes(&mut cluster);
    for (round, stopped) in sleeps.into_iter().enumerate() {
        let leaders = cluster.wait_for_preferred_leaders();
        let shard =
            *leaders.iter().find(|(shard, leader)| **shard > 0 && **leader == 3).expect("it leads one").0;
        let key = key_in(&cluster.map(), shard, "asleep");
        let (others, before, after) =
            (cluster.endpoints()[..2].to_vec(), format!("before{round}"), format!("after{round}"));
        write(others.clone(), key.clone(), before.clone());
        let mut wire = cluster.node(3).wire();
        let get = || Op::Get { key: key.clone(), consistency: ReadConsistency::Linearizable };
        // After a stall, another node may lead for a moment.
        until("node 3 to lead the shard", SOON, || {
            wire.call(shard, get()).map_err(|refusal| format!("{refusal:?}"))
        });

        let begun = Instant::now();
        cluster.node(3).signal(Signal::Stop);
        relay.cut();
        write(others, key.clone(), after.clone());
        let sent = Vec::from_iter((0..32).map(|_| wire.send(shard, get()).expect("the kernel takes it")));
        let clock = clocks.get_mut(&3).expect("it was started");
        let pause = begun.elapsed();
        stopped.iter().for_each(|which| clock.shift(*which, pause, false));
        cluster.node(3).signal(Signal::Continue);
        let mut answers =
            Vec::from_iter(sent.into_iter().map(|id| wire.reply_to(id, SOON).expect("the connection lives")));
        let woken = Instant::now();
        while woken.elapsed() < Duration::from_millis(600) && answers.len() < 1_000 {
            answers.push(wire.call(shard, get()));
        }
        relay.restore();
        let seen: Vec<&Bytes> = answers.iter().filter_map(value_of).collect();
        assert!(
            !seen.contains(&&Bytes::from(before)),
            "round {round}, {stopped:?}: a stale read: {answers:?}"
        );
    }
}

fn value_of(answer: &Result<Answer, Refusal>) -> Option<&Bytes> {
    match answer {
        Ok(Answer::Value { value: Some(value), .. }) => Some(&value.data),
        _ => None,
    }
}

fn write(endpoints: Vec<String>, key: Bytes, value: String) {
    with_client(endpoints, async move |client| {
        client.put(key, value).await.expect("a majority takes writes");
    });
}
