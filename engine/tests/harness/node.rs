//! Controls one `ringkv` process: its files, its start and end, and its resource usage.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use engine_node::config::Config;
use engine_node::data_dir::permission::{self, PermissionError};

use super::command::{RINGKV, Said, command};
use super::deadline::until;
use super::settings::Addresses;
use super::status::NodeStatus;
use super::wire::{self, Wire};

/// Time within which a killed process is gone.
const DEATH: Duration = Duration::from_secs(10);
/// Number of log lines to show when a test fails.
const SHOWN_LINES: usize = 40;

/// Signals for a process.
#[derive(Clone, Copy, Debug)]
pub enum Signal {
    /// Pause the process until [`Signal::Continue`].
    Stop,
    /// Resume the process.
    Continue,
    /// Ask the process to stop.
    Terminate,
    /// Report a closed terminal, or ask the process to reload its configuration.
    HangUp,
}

impl Signal {
    /// Sends the signal to a child that was not waited for.
    pub(super) fn send(self, child: u32) {
        let number = match self {
            Signal::Stop => libc::SIGSTOP,
            Signal::Continue => libc::SIGCONT,
            Signal::Terminate => libc::SIGTERM,
            Signal::HangUp => libc::SIGHUP,
        };
        super::send_signal(child.cast_signed(), number);
        if number == libc::SIGSTOP {
            // The threads of the process work on until one of them has handled the signal.
            super::deadline::until("the process to stand still", Duration::from_secs(30), || {
                let status = std::fs::read_to_string(format!("/proc/{child}/status")).expect("a child");
                let is_still =
                    ["T", "t", "Z"].iter().any(|state| status.contains(&format!("State:\t{state}")));
                if is_still { Ok(()) } else { Err(status) }
            });
        }
    }
}

/// One node.
pub struct Node {
    /// Its id.
    pub id: u64,
    /// Address for clients with the binary protocol.
    pub binary: SocketAddr,
    /// Address for the other nodes.
    pub peer: SocketAddr,
    /// Address for Redis clients.
    pub resp: SocketAddr,
    /// Address for Redis Cluster clients.
    pub resp_cluster: SocketAddr,
    /// Address for HTTP.
    pub http: SocketAddr,
    /// Address for Redis clients of the one-shard databases, if `Settings::one_shard` opens it.
    pub resp_one_shard: SocketAddr,
    dir: PathBuf,
    /// Binary of its next start.
    pub program: PathBuf,
    /// True if its next start gets the permission to found a cluster. At first, node 1 has it.
    pub founds: bool,
    /// If set, its next start is [confined](super::confine) with this error.
    pub io_uring_error: Option<i32>,
    child: Option<Child>,
}

impl Node {
    /// Creates a node whose files are in `dir`, without starting it.
    pub fn new(id: u64, addresses: Addresses, dir: PathBuf) -> Node {
        let Addresses { binary, peer, resp, resp_cluster, http, resp_one_shard } = addresses;
        // `tools/verify/arm64` gives a program that runs under emulation.
        let program = std::env::var_os("RINGKV_TEST_NODE").map_or(RINGKV.into(), PathBuf::from);
        Node {
            id,
            binary,
            peer,
            resp,
            resp_cluster,
            http,
            resp_one_shard,
            dir,
            program,
            founds: id == 1,
            io_uring_error: None,
            child: None,
        }
    }

    /// Returns its addresses.
    pub fn addresses(&self) -> Addresses {
        let Node { binary, peer, resp, resp_cluster, http, resp_one_shard, .. } = *self;
        Addresses { binary, peer, resp, resp_cluster, http, resp_one_shard }
    }

    /// Changes its addresses for the next start. The caller must also change its configuration.
    pub fn set_addresses(&mut self, addresses: Addresses) {
        assert!(self.child.is_none(), "node {} runs", self.id);
        let Addresses { binary, peer, resp, resp_cluster, http, resp_one_shard } = addresses;
        (self.binary, self.peer, self.http) = (binary, peer, http);
        (self.resp, self.resp_cluster, self.resp_one_shard) = (resp, resp_cluster, resp_one_shard);
    }

    /// Returns its data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the directory of a core's log.
    pub fn wal_dir(&self, core: u32) -> PathBuf {
        self.data_dir().join(format!("core-{core}")).join("wal")
    }

    /// Returns the replica directories of a core.
    pub fn replica_folders(&self, core: u32) -> Vec<PathBuf> {
        let entries =
            fs::read_dir(self.data_dir().join(format!("core-{core}"))).into_iter().flatten().flatten();
        let named = |path: &PathBuf| {
            path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("shard-"))
        };
        entries.map(|entry| entry.path()).filter(named).collect()
    }

    /// Deletes all stored data, like a new disk.
    pub fn wipe(&mut self) {
        assert!(self.child.is_none(), "node {} runs", self.id);
        fs::remove_dir_all(self.data_dir()).expect("a node that has run has data");
    }

    /// Kills the process, and starts it again without its data.
    pub fn restart_wiped(&mut self) {
        self.kill();
        self.wipe();
        self.start();
    }

    /// Counts the occurrences of `what` in its log.
    pub fn says(&self, what: &str) -> usize {
        self.log().matches(what).count()
    }

    /// Waits until its log has `what` at least so many times, and returns how often. A thread of the node writes the log, so
    /// a line can appear after the effect that a test has waited for.
    #[track_caller]
    pub fn wait_to_say(&self, what: &str, times: usize) -> usize {
        self.wait_to_say_within(what, times, Duration::from_secs(30))
    }

    /// Like [`Node::wait_to_say`], with another limit.
    #[track_caller]
    pub fn wait_to_say_within(&self, what: &str, times: usize, limit: Duration) -> usize {
        until(&format!("node {} to log {what:?}", self.id), limit, || match self.says(what) {
            found if found >= times => Ok(found),
            found => Err(format!("{found} of {times} lines")),
        })
    }

    /// Returns the path of its configuration file.
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("ringkv.toml")
    }

    /// Replaces all occurrences of `from` in its configuration file. There must be one.
    #[track_caller]
    pub fn edit_config(&self, from: &str, to: &str) {
        let text = fs::read_to_string(self.config_path()).expect("the configuration is there");
        assert!(text.contains(from), "`{from}` is not in the configuration");
        fs::write(self.config_path(), text.replace(from, to)).expect("the test folder is writable");
    }

    /// Writes `node.cores` for the next start.
    pub fn set_cores(&self, cores: impl std::fmt::Display) {
        let text = fs::read_to_string(self.config_path()).expect("the configuration is there");
        let (before, rest) = text.split_once("\ncores = ").expect("`[node]` comes first");
        let (_, after) = rest.split_once('\n').expect("more sections follow");
        fs::write(self.config_path(), format!("{before}\ncores = {cores}\n{after}"))
            .expect("the test folder is writable");
    }

    /// Returns `ringkv` with the words of a line, and with the node's configuration.
    pub fn command(&self, line: &str) -> Command {
        let mut command = command(line.split(' '));
        command.arg("--config").arg(self.config_path());
        command
    }

    /// Runs a [`Node::command`] that must end with this exit code.
    #[track_caller]
    pub fn run(&self, code: i32, line: &str) -> Said {
        Said::of(self.command(line), code)
    }

    /// Returns its log over all starts.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Returns the length of its log.
    pub fn log_bytes(&self) -> u64 {
        fs::metadata(self.log_path()).map_or(0, |about| about.len())
    }

    /// Returns its log from byte `start` on.
    pub fn log_from(&self, start: u64) -> String {
        let mut bytes = Vec::new();
        let read = fs::File::open(self.log_path()).and_then(|mut file| {
            file.seek(SeekFrom::Start(start))?;
            file.read_to_end(&mut bytes)
        });
        read.map_or_else(|_| String::new(), |_| String::from_utf8_lossy(&bytes).into_owned())
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Starts the process.
    pub fn start(&mut self) {
        self.start_with(|_| {});
    }

    /// Starts the process, which joins the cluster through the nodes with these binary addresses.
    pub fn start_joining(&mut self, through: &[String]) {
        self.start_with(|command| {
            command.arg("--join").arg(through.join(","));
        });
    }

    /// Starts the process after `prepare` has changed the command. Call this from a thread that outlives the
    /// node: the process is killed when the thread that started it ends.
    pub fn start_with(&mut self, prepare: impl FnOnce(&mut Command)) {
        assert!(self.child.is_none(), "node {} runs already", self.id);
        let mut command = serve_command(&self.program, &self.config_path(), &self.log_path());
        self.io_uring_error.into_iter().for_each(|errno| super::confine(&mut command, errno));
        prepare(&mut command);
        // This waits for the start, because a test may mount a disk first, or correct the configuration.
        if self.founds
            && let Ok(config) = Config::load(&self.config_path())
        {
            let given = permission::give(&config.node.data_dir, Duration::ZERO);
            self.founds = !matches!(given, Ok(()) | Err(PermissionError::HasData(_)));
        }
        self.child = Some(command.spawn().expect("the server's binary starts"));
    }

    /// Returns the process id. The process must have been started and not waited for.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node was started").id()
    }

    /// Kills the process without warning, so that it cannot flush anything.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("a node that is killed was started");
        child.kill().expect("a child can be killed");
        child.wait().expect("a killed child ends");
    }

    /// Kills the process without waiting for its end, so that several can die at the same time. Call
    /// [`Node::wait_exit`] afterwards.
    pub fn kill_soon(&mut self) {
        self.child
            .as_mut()
            .expect("a node that is killed was started")
            .kill()
            .expect("a child can be killed");
    }

    /// True from a start until the wait for its end.
    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        signal.send(self.pid());
    }

    /// Asks the process to stop, and waits for its end.
    pub fn stop(&mut self, limit: Duration) -> ExitStatus {
        self.signal(Signal::Terminate);
        self.wait_exit(limit)
    }

    /// Starts the process, which must end with exit code 3 and log all of `words`. Returns the log of this start.
    #[track_caller]
    pub fn fails_to_start(
        &mut self,
        limit: Duration,
        prepare: impl FnOnce(&mut Command),
        words: &[&str],
    ) -> String {
        let before = self.log_bytes();
        self.start_with(prepare);
        let (status, log) = (self.wait_exit(limit), self.log_from(before));
        assert!(status.code() == Some(3) && !log.contains("panicked"), "{status}: {log}");
        for word in words {
            assert!(log.contains(word), "`{word}` is not in what the node said:\n{log}");
        }
        log
    }

    /// Waits for the process to end by itself.
    pub fn wait_exit(&mut self, limit: Duration) -> ExitStatus {
        let child = self.child.as_mut().expect("a node that ends was started");
        let status =
            until("the node to end", limit, || match child.try_wait().expect("a child can be waited for") {
                Some(status) => Ok(status),
                None => Err("it still runs".to_owned()),
            });
        self.child = None;
        status
    }

    /// True if the process was started and still runs.
    pub fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Returns its resident memory in bytes.
    pub fn resident_bytes(&self) -> u64 {
        self.memory("VmRSS:")
    }

    /// Returns its highest resident memory in bytes.
    pub fn resident_peak_bytes(&self) -> u64 {
        self.memory("VmHWM:")
    }

    fn memory(&self, field: &str) -> u64 {
        let status =
            fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("a running process has one");
        let line =
            status.lines().find_map(|line| line.strip_prefix(field)).expect("the kernel reports memory use");
        let kib: u64 = line.trim().trim_end_matches(" kB").parse().expect("a number of KiB");
        kib * 1024
    }

    /// Returns the open files whose path satisfies `wanted`, with their open flags.
    pub fn open_files(&self, wanted: impl Fn(&Path) -> bool) -> Vec<(PathBuf, i32)> {
        let fds = format!("/proc/{}/fd", self.pid());
        let mut found = Vec::new();
        for entry in fs::read_dir(fds).expect("a running process has descriptors").flatten() {
            // Descriptors may appear and disappear during the listing.
            let Ok(path) = fs::read_link(entry.path()) else { continue };
            let info = format!("/proc/{}/fdinfo/{}", self.pid(), entry.file_name().to_string_lossy());
            let Ok(info) = fs::read_to_string(info) else { continue };
            let flags = info.lines().find_map(|line| line.strip_prefix("flags:")).map(str::trim);
            let Some(Ok(flags)) = flags.map(|flags| i32::from_str_radix(flags, 8)) else { continue };
            if wanted(&path) {
                found.push((path, flags));
            }
        }
        found
    }

    /// Connects to its binary port.
    #[track_caller]
    pub fn wire(&self) -> Wire {
        Wire::connect(self.binary, None).expect("the node takes connections").0
    }

    /// Returns its status.
    pub fn status(&self) -> io::Result<NodeStatus> {
        wire::status(self.binary, Duration::from_secs(2))
    }

    /// Returns the sum of all series of a metric.
    pub fn metric(&self, name: &str) -> io::Result<u64> {
        let mut stream = TcpStream::connect(self.http)?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")?;
        let text = io::read_to_string(stream)?;
        let series = text.lines().filter_map(|line| line.strip_prefix(name));
        let values = series.filter(|rest| rest.starts_with([' ', '{']));
        let sum =
            values.filter_map(|rest| rest.rsplit(' ').next()?.parse().ok()).reduce(|sum: u64, it| sum + it);
        sum.ok_or_else(|| io::Error::other(format!("node {} has no metric {name}", self.id)))
    }

    /// Prints the end of its log.
    pub fn show_log(&self) {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let shown = &lines[lines.len().saturating_sub(SHOWN_LINES)..];
        eprintln!("---- node {} ({} lines of log, the last {}) ----", self.id, lines.len(), shown.len());
        for line in shown {
            eprintln!("{line}");
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may already have ended.
            let _ = child.kill();
            let reaped = super::within(DEATH, || match child.try_wait() {
                Ok(None) => Err("still there".to_owned()),
                _ => Ok(()),
            });
            if reaped.is_err() {
                eprintln!("process {} of node {} does not end", child.id(), self.id);
            }
        }
    }
}

fn serve_command(program: &Path, config: &Path, log: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("serve").arg("--config").arg(config);
    supervised(command, log)
}

/// Makes a command write to `log`, and end with the thread that starts it.
pub(super) fn supervised(mut command: Command, log: &Path) -> Command {
    let log = open_log(log);
    command.stdin(Stdio::null()).stdout(log.try_clone().expect("a descriptor to spare")).stderr(log);
    command.env("RUST_BACKTRACE", "1");
    // SAFETY: the closure runs between fork and exec and makes one system call, which allocates nothing.
    unsafe {
        command.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        });
    }
    command
}

fn open_log(path: &Path) -> File {
    OpenOptions::new().create(true).append(true).open(path).expect("the test folder is writable")
}
