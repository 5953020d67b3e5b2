//! The cluster of a storm: its nodes have small disks, test clocks, logs that go through a pipe to a reader
//! that can be stopped, and few descriptors. Features that this host does not support are left out and
//! reported.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use net::ClientConfig;
use net::blocking::Client;

use super::Who;
use super::load::spawn;
use super::random::Random;
use crate::harness::{Cluster, Node, Settings, Signal, SmallDisk, TestClock, clocks_missing};

/// Size of a node's disk: several times what the load needs.
const DISK_BYTES: u64 = 1 << 30;
/// Limit on the open files of a node: about the default of most hosts.
pub const DESCRIPTORS: u64 = 2048;
/// Limit on the wait for the answer to an operator.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Number of log lines to show for a process that has ended.
const LAST_LINES: usize = 12;
const LINE_CHARS_MAX: usize = 300;
/// Byte that fills the pipe while it is not read; it does not occur in logs.
const FILLER: u8 = 0;

/// A cluster and the equipment of its nodes.
pub struct Site {
    /// The nodes.
    pub cluster: Cluster,
    /// The settings in their configurations. Those of `cluster` count the shards that splits have added.
    pub configured: Settings,
    equipment: Vec<Equipment>,
    /// Nodes whose process has ended, or is being stopped.
    pub down: BTreeSet<u64>,
    /// The nodes whose files may be damaged until the next clean scrub. Only the first may lose parts of its log.
    pub exposed: [u64; 2],
    /// Number of clean scrubs so far.
    pub scrubs: u32,
    /// The library for test clocks and unreadable sectors, unless this host cannot compile it.
    preloaded: Option<PathBuf>,
    operator: Option<Client>,
    /// Draws the executor and the cores of each start.
    executors: Random,
}

/// Equipment of one node.
pub struct Equipment {
    /// The disk, or the reason why this host supports none.
    pub disk: Result<SmallDisk, String>,
    clock: Option<Mutex<TestClock>>,
    /// The number of the last clean scrub that the node made on io_uring; see `sectors.c`.
    scrub_on_io_uring: u32,
    /// Destination of the log.
    pub log: LogPipe,
}

impl Site {
    /// Starts the nodes and waits until every shard has a leader.
    pub fn start(settings: Settings, seed: u64) -> Site {
        let cluster = Cluster::prepare(settings.clone());
        let equip = |node: &Node| {
            let dir = node.config_path().with_file_name("");
            Equipment {
                disk: SmallDisk::mount(&node.data_dir(), DISK_BYTES),
                clock: clocks_missing().is_none().then(|| Mutex::new(TestClock::new(&dir))),
                scrub_on_io_uring: 0,
                log: LogPipe::default(),
            }
        };
        let equipment = cluster.nodes().iter().map(equip).collect();
        let preloaded = clocks_missing().is_none().then(|| TestClock::library("storm", &["storm/sectors.c"]));
        let mut site = Site {
            cluster,
            configured: settings,
            equipment,
            down: BTreeSet::new(),
            exposed: [1, 2],
            scrubs: 0,
            preloaded,
            operator: None,
            executors: Random::new(seed),
        };
        (1..=site.cluster.settings.nodes).for_each(|node| site.start_node(node));
        site.cluster.wait_until_all_shards_have_leaders();
        let config =
            ClientConfig { request_timeout: ANSWER_MAX, ..ClientConfig::new(site.cluster.endpoints()) };
        site.operator = Some(Client::connect(config).expect("an endpoint answers"));
        site
    }

    /// Returns the client that reads and changes the cluster map.
    pub fn operator(&self) -> &Client {
        self.operator.as_ref().expect("connected at the start")
    }

    /// Starts or restarts a node.
    pub fn start_node(&mut self, id: u64) {
        let equipment = &mut self.equipment[usize::try_from(id - 1).expect("few nodes")];
        self.down.remove(&id);
        let node = self.cluster.node_mut(id);
        if let Some(program) = std::env::var_os("RINGKV_STORM_BIN") {
            node.program = program.into();
        }
        node.io_uring_error = *self.executors.pick(&[None, None, Some(libc::EPERM), Some(libc::ENOSYS)]);
        node.set_cores(1 + self.executors.below(self.configured.cores.into()));
        let log = node.config_path().with_file_name("log");
        node.start_with(|command| {
            if let Some(library) = &self.preloaded {
                equipment.clock().apply_in(library, command);
            }
            command.env("RINGKV_STORM_SCRUBS", equipment.scrub_on_io_uring.to_string());
            equipment.log.attach(command, &log);
            allow_descriptors(command, DESCRIPTORS);
            // Ctrl-C must reach only the test, which stops its nodes itself.
            command.process_group(0);
        });
    }

    /// Notes that a scrub has found no damage.
    pub fn note_clean_scrub(&mut self) {
        self.scrubs += 1;
        for (node, equipment) in self.cluster.nodes().iter().zip(&mut self.equipment) {
            if node.io_uring_error.is_none() {
                equipment.scrub_on_io_uring = self.scrubs;
            }
        }
    }

    /// Sends a signal to a node, unless its process has ended.
    pub fn signal(&self, id: u64, signal: Signal) {
        if !self.down.contains(&id) {
            self.cluster.node(id).signal(signal);
        }
    }

    /// Returns the equipment of a node.
    pub fn equipment(&self, id: u64) -> &Equipment {
        &self.equipment[usize::try_from(id - 1).expect("few nodes")]
    }

    /// Returns what explains a silence: the end of a node's log, or the last warnings and errors of all nodes about a shard.
    pub fn warnings_about(&self, who: Who) -> Vec<String> {
        let field = match who {
            Who::Node(node) => return self.last_words(node),
            Who::Shard(shard) => format!("shard={shard}"),
        };
        let is_about = |line: &&str| !line.contains(" INFO ") && line.split(' ').any(|word| word == field);
        let mut found = Vec::new();
        for node in self.cluster.nodes() {
            let log = node.log();
            let lines = log.lines().rev().filter(is_about).take(LAST_LINES / 2);
            found.extend(lines.map(|line| format!("node {}: {line:.LINE_CHARS_MAX$}", node.id)));
        }
        found.reverse();
        found
    }

    /// Returns the end of a node's log.
    pub fn last_words(&self, id: u64) -> Vec<String> {
        last_words(self.cluster.node(id))
    }
}

/// Returns the end of a node's log.
pub fn last_words(node: &Node) -> Vec<String> {
    let log = node.log();
    let lines: Vec<&str> = log.lines().collect();
    let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
    last.iter().map(|line| line.chars().take(LINE_CHARS_MAX).collect()).collect()
}

impl Equipment {
    /// Returns the clocks.
    pub fn clock(&self) -> MutexGuard<'_, TestClock> {
        let clock = self.clock.as_ref().expect("what needs clocks is left out where there are none");
        clock.lock().expect("not poisoned")
    }
}

/// Sets the limit on open files of a process.
fn allow_descriptors(command: &mut Command, count: u64) {
    let limit = libc::rlimit { rlim_cur: count, rlim_max: count };
    // SAFETY: between fork and exec the closure makes one system call and allocates nothing.
    unsafe {
        command.pre_exec(move || match libc::setrlimit(libc::RLIMIT_NOFILE, &limit) {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        });
    }
}

/// A pipe for the output of a node, and a reader that copies it to a file unless it is stopped.
#[derive(Default)]
pub struct LogPipe {
    /// True while the reader is stopped. Locked while it reads.
    stopped: Arc<Mutex<bool>>,
    /// Reading end of the pipe, which also allows the test to fill it.
    reading: Option<Arc<File>>,
}

impl LogPipe {
    /// Connects the output of a process to a new pipe, which is read until the process ends.
    fn attach(&mut self, command: &mut Command, into: &Path) {
        let mut ends = [0; 2];
        // SAFETY: pipe2(2) fills in the two numbers; both descriptors are new, and owned once, right here.
        let (reading, writing) = unsafe {
            assert_eq!(libc::pipe2(ends.as_mut_ptr(), libc::O_CLOEXEC), 0, "{}", io::Error::last_os_error());
            (File::from_raw_fd(ends[0]), OwnedFd::from_raw_fd(ends[1]))
        };
        command.stdout(writing.try_clone().expect("a descriptor to spare")).stderr(writing);
        let file =
            OpenOptions::new().create(true).append(true).open(into).expect("the test folder is writable");
        let (reading, stopped) = (Arc::new(reading), Arc::clone(&self.stopped));
        self.reading = Some(Arc::clone(&reading));
        spawn("log reader", move || read_log(&reading, &stopped, file));
    }

    fn state(&self) -> MutexGuard<'_, bool> {
        self.stopped.lock().expect("a reader does not panic")
    }

    /// Stops the reader and fills the pipe, so that the node cannot write another line.
    pub fn stop(&self) {
        let mut stopped = self.state();
        *stopped = true;
        let reading = self.reading.as_ref().expect("the node was started");
        let path = format!("/proc/self/fd/{}", reading.as_raw_fd());
        // Open the pipe again, so that only this descriptor is non-blocking.
        let pipe = OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(path);
        let mut pipe = pipe.expect("a pipe can be opened by its number");
        while pipe.write(&[FILLER]).is_ok() {}
    }

    /// Lets the reader continue.
    pub fn go_on(&self) {
        *self.state() = false;
    }
}

fn read_log(mut pipe: &File, stopped: &Mutex<bool>, mut into: File) {
    let mut buffer = vec![0; 64 << 10];
    let mut poll = libc::pollfd { fd: pipe.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    loop {
        // SAFETY: the kernel fills in one structure, which lives through the call.
        let ready = unsafe { libc::poll(&raw mut poll, 1, 100) };
        if ready <= 0 {
            continue;
        }
        let stopped = stopped.lock().expect("not poisoned");
        if *stopped {
            drop(stopped);
            thread::sleep(Duration::from_millis(20));
            continue;
        }
        match pipe.read(&mut buffer) {
            // The process has ended, or the pipe is broken.
            Ok(0) | Err(_) => return,
            Ok(count) => {
                let text: Vec<u8> = buffer[..count].iter().copied().filter(|byte| *byte != FILLER).collect();
                into.write_all(&text).expect("the test folder is writable");
            }
        }
    }
}
