//! All kinds of events at once, on real processes, repeatedly, and under load by every protocol: disks that fill up, damaged
//! files, old disks, clones, blocked log output, wrong clocks, nodes that stall, signals, too many connections, garbage,
//! restarts, moves, splits and other numbers of replicas. Each start draws the cores of the node. Its files are so small that the
//! collector always runs. No process ends by itself, no acknowledged write is lost, no read is stale, pipelines keep their order, a fault explains
//! each error, and no shard with a healthy majority is without writes for long. A backup runs all the time, and is restored.
//!
//! ```text
//!   storm/plan      schedule of the faults, drawn from the seed
//!     fault         effect of each fault on a node, and its end
//!     abuse         too many connections, garbage, and peers that do not belong to the cluster
//!     restart       SIGTERM or kill -9, and the next start
//!     damage        flipped bits, truncated files and unreadable sectors
//!     copies        old disks and clones
//!     reshape       moves, splits, and the number of replicas
//!     site          the cluster: small disks, test clocks, pipes for logs
//!   storm/load      clients that write and read, each with one access pattern
//!     access        the client library, the two Redis ports, HTTP
//!     probe, lock   stale reads and outages of each shard; locks that are held too long or too briefly
//!     pipeline      the order of the commands in Redis pipelines
//!     databases     transactions and MOVE over two Redis databases
//!     collections   scripts with a constant sum beside expiring fields; lists, sets and hashes
//!     drawn         commands from the command table, compared with a keyspace in memory
//!     transactions  transfers and lists across shards; the sum in restores to random times
//!     migration     a move from a real Redis, and a client with a cache
//!     visitor       new connections to every port, also while a node starts
//!     shared        shared state of the clients: acknowledged data and errors
//!   storm/verify    the data at the end
//!   storm/journal   timeline of faults and findings
//! ```
//!
//! The default run causes each fault once, and then has a few rounds of several faults. The soak and `tools/storm` go on for
//! a given time. Environment variables: `RINGKV_STORM_SECONDS`,
//! `RINGKV_STORM_SEED`, `RINGKV_STORM_RESTORES` (number of restores to random times), `RINGKV_STORM_ONLY` (names of faults, separated by commas), `RINGKV_STORM_SLOWDOWN`
//! (factor for the pauses of most clients), `RINGKV_STORM_JSON` (path of the results), and `RINGKV_STORM_BIN` (a copy
//! of `ringkv`, which no build replaces during a long run).

#[path = "storm/storm.rs"]
mod storm;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use engine_sim::sim::history::Nanos;
use serde_json::{Value, json};
use storm::{
    Active, DAMAGE, DRAWN, Fault, Journal, Load, Plan, Shared, Site, TRANSACTIONS, Who, check_replicas,
    has_values, restore_at_random, settled_map, verify,
};

use crate::harness::{
    Operator, Process, Said, Settings, Signal, extent, from_environment, raise_open_files, time_limit, until,
    within,
};

/// Longest time without an acknowledged write for a shard with a healthy majority.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The same while files are damaged: a shard may have to repair a replica first.
const REPAIR_MAX: Duration = Duration::from_secs(10);
/// Time within which a scrub finds no more damage.
const SCRUB_MAX: Duration = Duration::from_secs(60);
/// Time within which the cluster has recovered after a round of faults.
const RECOVERY_MAX: Duration = Duration::from_secs(20);
/// Pause between two rounds of faults in the soak.
const QUIET: Duration = Duration::from_secs(1);
/// A sleep that takes this long means that the host was too busy or stalled.
const STANDSTILL: Duration = Duration::from_millis(500);
/// Number of times that processes may end and are restarted; after that, the run ends.
const DEATHS_MAX: u32 = 10;
/// Duration of the soak.
const SOAK_SECONDS: u64 = 180;
/// A run of this duration restores its backup to [`LONG_RESTORES`] random times, and a shorter one to one.
const LONG_SECONDS: u64 = 1200;
const LONG_RESTORES: u64 = 20;
/// Rounds of several faults in the default run.
const MIXED_ROUNDS: u32 = 2;

/// Counter of the bytes that the collector has moved out of sparse files.
const MOVED_BYTES: &str = "ringkv_value_moved_bytes_total";

/// Set by Ctrl-C: the run ends early and prints its results.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

extern "C" fn interrupt(_: libc::c_int) {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

/// State of one run.
struct Storm {
    site: Site,
    operator: Operator,
    /// The event of the damage since the last clean scrub, if there is any.
    damage: Option<usize>,
    journal: Arc<Journal>,
    shared: Arc<Shared>,
    active: Vec<Active>,
    /// For each shard and node, the longest healthy time without an answer, and its start.
    silences: BTreeMap<Who, (Duration, Nanos)>,
    /// Nodes whose process has ended, with the corresponding event in the journal.
    ended_nodes: Vec<(u64, usize)>,
    deaths: u32,
    checked: usize,
    /// For each node, the bytes that its collector has moved over all starts, and the last value of its counter.
    moved: BTreeMap<u64, (u64, u64)>,
}

impl Storm {
    /// Checks processes, histories and outages.
    fn watch(&mut self) {
        for node in 1..=self.site.cluster.settings.nodes {
            if !self.site.down.contains(&node) && !self.site.cluster.node_mut(node).is_running() {
                self.note_end(node);
            }
        }
        self.checked += self.shared.check_registers(false);
        if !self.shared.is_running() {
            // The clients have stopped, so there are no more answers.
            return;
        }
        for (who, from, to) in self.shared.gaps(time_limit(SILENCE_MAX) * 4) {
            let healthy = self.journal.healthy(who, from, to);
            let longest = self.silences.entry(who).or_default();
            *longest = (*longest).max((healthy, from));
            let is_damaged = self.journal.had((from, to), |fault| fault == DAMAGE);
            if healthy > time_limit(if is_damaged { REPAIR_MAX } else { SILENCE_MAX }) {
                let whole = Duration::from_nanos(to - from);
                let what = match who {
                    Who::Shard(shard) => format!(
                        "shard {shard} took no writes for {whole:.1?}; a majority of the nodes was healthy for {healthy:.1?} of that"
                    ),
                    Who::Node(node) => format!(
                        "node {node} sent no answer for {whole:.1?}, and was healthy for {healthy:.1?} of that time"
                    ),
                };
                self.journal.wrong((from, to), what, self.site.warnings_about(who));
            }
        }
    }

    /// Returns, for each shard and node, the longest time without an acknowledged write or an answer while it
    /// was healthy.
    fn longest_silences(&self) -> Value {
        let reported = |(who, (longest, from)): (&Who, &(Duration, Nanos))| {
            let from = Duration::from_nanos(*from).as_secs_f64();
            json!({"who": format!("{who:?}"), "ms": longest.as_millis() as u64, "from_s": from})
        };
        self.silences.iter().map(reported).collect()
    }

    /// Records that a process has ended, which is an error. It is restarted after the current faults, so that
    /// the run can find more.
    fn note_end(&mut self, node: u64) {
        self.deaths += 1;
        let status = self.site.cluster.node_mut(node).wait_exit(Duration::from_secs(1));
        let now = self.journal.now();
        // Its last lines are still in the pipe.
        thread::sleep(Duration::from_millis(200));
        let log = self.site.last_words(node);
        self.journal.wrong((now, now), format!("the process of node {node} ended: {status}"), log);
        let text = format!("node {node} is started again after the faults");
        let event = self.journal.begin("down", text, BTreeSet::from([node]));
        self.site.down.insert(node);
        self.ended_nodes.push((node, event));
    }

    /// Restarts the processes that have ended. Call it only while no fault is active.
    fn revive(&mut self) {
        for (node, event) in std::mem::take(&mut self.ended_nodes) {
            self.site.start_node(node);
            self.journal.end(event);
        }
    }

    fn is_running(&self) -> bool {
        !INTERRUPTED.load(Ordering::Relaxed) && self.deaths < DEATHS_MAX
    }

    /// Runs one round: several faults at once, from the start of the first to the end of the last.
    fn round(&mut self, plan: &mut Plan) {
        let leaders: Vec<u64> = self.site.cluster.leaders().unwrap_or_default().into_values().collect();
        for planned in plan.next(&leaders, self.site.exposed) {
            if planned.fault.damages() && self.damage.is_none() {
                let [first, second] = self.site.exposed;
                let text = format!("node {first} may have lost any file, and node {second} any but its log");
                self.damage = Some(self.journal.begin(DAMAGE, text, BTreeSet::from([first])));
            }
            self.active.push(Active::begin(&mut self.site, &self.journal, planned));
        }
        while !self.active.is_empty() {
            self.watch();
            let all_end = !self.is_running();
            for active in self.active.extract_if(.., |active| all_end || active.is_over()) {
                active.end(&mut self.site, &self.journal);
            }
            let may_change_replicas = !self.active.iter().any(Active::needs_three_replicas);
            for active in &mut self.active {
                active.go_on(&mut self.site, &self.journal, may_change_replicas);
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until moves and splits have ended, every shard has a leader, and every replica has all committed entries.
    fn recover(&mut self) {
        let from = self.journal.now();
        let limit = time_limit(RECOVERY_MAX);
        let healed = within(limit, || {
            self.watch();
            if self.deaths >= DEATHS_MAX {
                return Ok(());
            }
            self.revive();
            let silent = self.shared.silent_since(from);
            if self.shared.is_running() && !silent.is_empty() {
                return Err(format!("no answers from {silent:?}"));
            }
            let map = settled_map(self.site.operator())?;
            self.site.cluster.settings.shards = u32::try_from(map.shards.len() - 1).expect("few shards");
            check_replicas(&self.site.cluster, &map)
        });
        if let Err(complaint) = healed {
            let what = format!("all is not well {limit:?} after the last fault: {complaint}");
            self.journal.wrong((from, self.journal.now()), what, Vec::new());
        }
        thread::sleep(extent(QUIET / 4, QUIET));
        for node in self.site.cluster.nodes() {
            let Ok(now) = node.metric(MOVED_BYTES) else { continue };
            let (sum, last) = self.moved.entry(node.id).or_default();
            // The counter begins at 0 after each start.
            *sum += now.checked_sub(*last).unwrap_or(now);
            *last = now;
        }
    }

    /// Checks that the nodes repair all damage. Until then it stays, and meets the faults of later rounds. Returns true if
    /// no damage is left, so that other nodes may be damaged next.
    fn scrub(&mut self) -> bool {
        let Some(event) = self.damage.filter(|_| self.deaths < DEATHS_MAX) else {
            return self.damage.is_none();
        };
        let from = self.journal.now();
        let scrubbed = within(SCRUB_MAX, || {
            self.watch();
            self.revive();
            let said = Said::run(&mut self.operator.command("admin scrub --wait"));
            if said.code == Some(0) { Ok(()) } else { Err(said.all()) }
        });
        match scrubbed {
            Ok(()) => {
                self.journal.end(event);
                self.site.note_clean_scrub();
                self.damage = None;
            }
            Err(said) => {
                self.journal.wrong((from, self.journal.now()), format!("damage stays: {said}"), Vec::new())
            }
        }
        self.damage.is_none()
    }

    /// Runs rounds for that many seconds, or those of the default run if it is 0. Returns true if the run was long enough
    /// to cover everything.
    fn run(&mut self, mut plan: Plan, seconds: u64) -> bool {
        let (begun, mut mixed) = (Instant::now(), 0);
        self.site.exposed = plan.expose();
        while self.is_running()
            && if seconds == 0 { mixed < MIXED_ROUNDS } else { begun.elapsed().as_secs() < seconds }
        {
            mixed += u32::from(plan.has_had_all());
            self.round(&mut plan);
            // Some rounds meet a cluster that has not recovered from the last one.
            if plan.one_in(3) && self.ended_nodes.is_empty() {
                continue;
            }
            self.recover();
            if plan.one_in(3) && self.scrub() {
                self.site.exposed = plan.expose();
            }
        }
        self.recover();
        self.scrub();
        if seconds == 0 { mixed == MIXED_ROUNDS } else { begun.elapsed().as_secs() >= 60 }
    }

    /// Checks that a complete run has tested what it claims to.
    fn check_coverage(&self, faults: &[Fault], is_complete: bool) {
        let now = self.journal.now();
        let wrong = |what: &str| self.journal.wrong((now, now), what.to_owned(), Vec::new());
        let says = |what| self.site.cluster.nodes().iter().map(|node| node.says(what)).sum::<usize>();
        let (splits, moves) = (says("split the shard"), says("removing this node's replica"));
        let moved: Vec<u64> = self.moved.values().map(|(sum, _)| *sum).collect();
        self.journal.note(&format!(
            "{splits} replicas were split, {moves} moved, {} snapshots installed; the collectors moved {moved:?} bytes",
            says("installed a snapshot")
        ));
        if !is_complete {
            return;
        }
        if moved.iter().sum::<u64>() == 0 {
            wrong("the collectors have moved no value");
        }
        for kind in
            DRAWN.into_iter().chain(["cache: invalidation"]).filter(|kind| self.shared.successes(kind) == 0)
        {
            wrong(&format!("the model has checked no {kind}"));
        }
        for kind in TRANSACTIONS.into_iter().filter(|kind| self.shared.successes(kind) == 0) {
            wrong(&format!("no client has completed a {kind}"));
        }
        if faults.contains(&Fault::Rot) && says("damaged") == 0 {
            wrong("no node has noticed any damage");
        }
        for (fault, count) in [(Fault::Split, splits), (Fault::Move, moves)] {
            if faults.contains(&fault) && count == 0 {
                wrong(&format!("no {} was completed", fault.name()));
            }
        }
    }

    /// Checks the data of the cluster, also after a restart, and those of the backup.
    fn check_data(&mut self, backup: Process, seconds: u64, seed: u64) {
        verify(&self.shared, &self.site.cluster, "at the end");
        self.restart();
        verify(&self.shared, &self.site.cluster, "after a restart of all nodes");
        let restores = if seconds >= LONG_SECONDS { LONG_RESTORES } else { 1 };
        self.restore(backup, from_environment("RINGKV_STORM_RESTORES", restores), seed);
    }

    /// Checks the objects of the backup, and the data of nodes that are restored from it: to its end, and to random times.
    fn restore(&self, backup: Process, restores: u64, seed: u64) {
        let from = self.journal.now();
        // The commands of the operator panic if they fail, but the findings must still be written.
        let restored = panic::catch_unwind(AssertUnwindSafe(|| {
            self.operator.wait_for_present();
            backup.kill();
            self.operator.run(0, "backup verify URL --key key");
            if let Some(kept) = self.shared.kept.lock().expect("the clients have ended").last() {
                let get = format!("backup get URL --key key {} --dump one.dump", kept.key);
                self.operator.run(0, &get).has("1 keys as of");
            }
            self.journal.note("the backup is verified, and has supplied one key");
            let (restored, _) = self.operator.restore_beside(&self.site.cluster, "");
            verify(&self.shared, &restored, "in the restored backup");
            drop(restored);
            restore_at_random(&self.shared, &self.operator, &self.site.cluster, restores, seed);
        }));
        if restored.is_err() {
            let what = "the backup cannot be restored: see above".to_owned();
            self.journal.wrong((from, self.journal.now()), what, Vec::new());
        }
    }

    /// Stops all nodes in order and starts them again.
    fn restart(&mut self) {
        self.watch();
        self.revive();
        let nodes: Vec<u64> = (1..=self.site.cluster.settings.nodes).collect();
        for node in &nodes {
            self.site.signal(*node, Signal::Terminate);
        }
        for id in &nodes {
            let node = self.site.cluster.node_mut(*id);
            let ended = within(RECOVERY_MAX, || match node.is_running() {
                true => Err(format!("node {id} was stopped and still runs after {RECOVERY_MAX:?}")),
                false => Ok(()),
            });
            if ended.is_err() {
                node.kill_soon();
            }
            let status = node.wait_exit(RECOVERY_MAX);
            if !status.success() {
                let what = ended.err().unwrap_or_else(|| format!("node {id} was stopped: {status}"));
                let now = self.journal.now();
                self.journal.wrong((now, now), what, self.site.last_words(*id));
            }
        }
        let offsets = Vec::from_iter(self.site.cluster.nodes().iter().map(|node| node.log_bytes()));
        nodes.iter().for_each(|node| self.site.start_node(*node));
        self.recover();
        for (node, offset) in self.site.cluster.nodes().iter().zip(offsets).filter(|_| self.damage.is_none())
        {
            if let Some(line) = node.log_from(offset).lines().find(|line| line.contains("damaged")) {
                let what = format!("the start of node {} finds damage after a clean scrub", node.id);
                self.journal.wrong((self.journal.now(), self.journal.now()), what, vec![line.to_owned()]);
            }
        }
    }
}

/// Detects that this host is too busy or stalled, so that the nodes are not blamed for delays.
fn watch_host(shared: &Shared) {
    while shared.is_running() {
        let before = Instant::now();
        thread::sleep(Duration::from_millis(20));
        if before.elapsed() > STANDSTILL {
            shared.journal.stood_still(before.elapsed());
        }
    }
}

/// Returns the requested faults that this host supports, and the reasons why others are left out.
fn choose(asked: Vec<Fault>, site: &Site, journal: &Journal) -> (Vec<Fault>, Vec<String>) {
    let mut left_out = Vec::new();
    let possible = asked.into_iter().filter(|fault| {
        let missing = fault.missing(site);
        left_out.extend(missing.iter().map(|why| format!("{}: {why}", fault.name())));
        missing.is_none()
    });
    let possible = possible.collect();
    left_out
        .iter()
        .for_each(|fault| journal.note(&format!("LEFT OUT, as this host does not allow it: {fault}")));
    (possible, left_out)
}

fn write_findings(storm: &Storm, seed: u64, left_out: &[String]) {
    let path = std::env::var_os("RINGKV_STORM_JSON");
    let path = path.unwrap_or_else(|| concat!(env!("CARGO_TARGET_TMPDIR"), "/storm/findings.json").into());
    let folder = Path::new(&path).parent().expect("a file lies in a folder");
    fs::create_dir_all(folder).expect("the folder of the findings can be made");
    let (timeline, findings) = storm.journal.document();
    let (answered, errors) = storm.shared.document();
    let document = json!({
        "ok": findings.as_array().is_some_and(Vec::is_empty),
        "seed": seed,
        "seconds": Duration::from_nanos(storm.journal.now()).as_secs(),
        "left_out": left_out,
        "answered": answered,
        "registers_checked": storm.checked,
        "collector_moved_bytes": storm.moved.values().map(|(sum, _)| sum).sum::<u64>(),
        "longest_silences": storm.longest_silences(),
        "findings": findings,
        "errors": errors,
        "timeline": timeline,
    });
    let text = serde_json::to_string_pretty(&document).expect("plain data can be written");
    fs::write(&path, text + "\n").expect("RINGKV_STORM_JSON names a file that can be written");
    for node in storm.site.cluster.nodes() {
        let copy = folder.join(format!("node-{}.log", node.id));
        fs::write(copy, node.log()).expect("the folder of the findings can be written");
    }
    println!("answered: {}", document["answered"]);
    for silence in document["longest_silences"].as_array().into_iter().flatten() {
        println!("longest time without an answer though healthy: {silence}");
    }
    println!("findings, timeline, errors and the nodes' logs: {}", folder.display());
}

#[test]
fn nodes_survive_all_faults_at_the_same_time() {
    let seconds = from_environment("RINGKV_STORM_SECONDS", extent(0, SOAK_SECONDS));
    let seed = from_environment("RINGKV_STORM_SEED", 1);
    // SAFETY: the handler only stores to an atomic.
    unsafe { libc::signal(libc::SIGINT, interrupt as *const () as libc::sighandler_t) };
    // This process has more connections than any node.
    raise_open_files();
    let slowdown = u32::try_from(from_environment("RINGKV_STORM_SLOWDOWN", 1)).expect("a small factor");
    // The test suite leaves moves out, because they need a fourth node.
    let in_suite = |_| Fault::ALL.into_iter().filter(|fault| *fault != Fault::Move).collect();
    let asked = std::env::var("RINGKV_STORM_ONLY").map_or_else(in_suite, |names| Fault::parse_all(&names));
    let nodes = if asked.contains(&Fault::Move) { 4 } else { 3 };
    let cores = u32::try_from(from_environment("RINGKV_STORM_CORES", 3)).expect("a few cores");
    let settings = Settings { nodes, replicas: 3, cores, compression: None, ..Settings::small_files() };
    let site = Site::start(Settings { one_shard: true, ..settings }, seed);
    let operator = Operator::of(&site.cluster);
    // A long run also renews the bases, and prunes.
    let backup = operator.start_backup("--keep 5m");
    let journal = Arc::new(Journal::start(site.cluster.settings.nodes));
    let (faults, left_out) = choose(asked, &site, &journal);
    let shared = Arc::new(Shared::new(Arc::clone(&journal), site.cluster.map(), 16, slowdown));
    let mut load = Load::start(&site.cluster, &shared, seed);
    let watcher = Arc::clone(&shared);
    load.also("host", move || watch_host(&watcher));
    let mut storm = Storm {
        site,
        operator,
        damage: None,
        journal,
        shared,
        active: Vec::new(),
        silences: BTreeMap::new(),
        ended_nodes: Vec::new(),
        deaths: 0,
        checked: 0,
        moved: BTreeMap::new(),
    };
    storm.recover();
    until("the nodes to store large values", SCRUB_MAX, || {
        storm.site.cluster.nodes().iter().all(has_values).then_some(()).ok_or_else(String::new)
    });
    let is_complete = storm.run(Plan::new(faults.clone(), nodes, seed), seconds);
    storm.watch();
    storm.shared.stop();
    for client in load.finish() {
        let now = storm.journal.now();
        storm.journal.wrong((now, now), format!("the client `{client}` panicked: see above"), Vec::new());
    }
    storm.checked += storm.shared.check_registers(true);
    storm.check_coverage(&faults, is_complete);
    // A cluster whose nodes keep ending would let each check wait for its time limit.
    if storm.deaths < DEATHS_MAX {
        storm.check_data(backup, seconds, seed);
    }
    write_findings(&storm, seed, &left_out);
    let repeat = |faults: &BTreeSet<&'static str>| {
        let names = Fault::ALL.map(Fault::name);
        let names: Vec<&str> = names.into_iter().filter(|name| faults.contains(name)).collect();
        let only = if names.is_empty() { String::new() } else { format!(" --only {}", names.join(",")) };
        let seconds = if seconds == 0 { SOAK_SECONDS } else { seconds };
        format!("tools/storm --seconds {seconds} --seed {seed} --cores {cores} --slowdown {slowdown}{only}")
    };
    let summary = storm.journal.summary(repeat);
    // Stop everything before the result is printed, so that no output follows it.
    drop(storm);
    assert!(summary.is_empty(), "something was wrong:\n{summary}");
}
