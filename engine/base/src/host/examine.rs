//! Detailed examination of the host: everything that [`super::check`] requires for a start, plus settings
//! that make a node slow or less safe. It changes nothing, except that it writes and deletes a small file in
//! the data directory.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::certificates::{Expiry, expiries};
use super::cgroup::Limits;
use super::descriptors::{self, Division};
use super::ports::{bind_each, is_exposed};
use super::space::reserve_bytes;
use super::uring::{self, Obstacle};
use super::{LOCKED_KIB_PER_CORE, files, locked_limit_kib, may_lock_memory, pinning, registered_kib};
use crate::config::{Address, Config, EngineKind, WalIo};

mod kernel;
mod memory;

pub use memory::{needed_memory_bytes, usable_memory_bytes};

/// Result of one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No problem.
    Good,
    /// A node runs, but not as well as it could.
    Advice,
    /// A node does not run, or not safely.
    Fault,
    /// The value cannot be determined on this machine.
    Unknown,
}

/// Result of one check, with explanations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Subject of the check.
    pub subject: &'static str,
    /// Severity.
    pub verdict: Verdict,
    /// Observed value.
    pub found: String,
    /// Advice.
    pub remedy: Option<String>,
}

impl Finding {
    fn good(subject: &'static str, found: impl Into<String>) -> Finding {
        Finding { subject, verdict: Verdict::Good, found: found.into(), remedy: None }
    }

    fn advice(subject: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { subject, verdict: Verdict::Advice, found: found.into(), remedy: Some(remedy.into()) }
    }

    fn fault(subject: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { subject, verdict: Verdict::Fault, found: found.into(), remedy: Some(remedy.into()) }
    }

    fn unknown(subject: &'static str, found: impl Into<String>) -> Finding {
        Finding { subject, verdict: Verdict::Unknown, found: found.into(), remedy: None }
    }
}

const MIB: u64 = 1 << 20;

/// Runs all checks.
#[must_use]
pub fn examine(config: &Config) -> Vec<Finding> {
    let mut findings =
        vec![kernel::version(), build(), io_uring(config), open_files(config, descriptors::limit())];
    findings.extend(resources(config));
    // The finding about CPUs points out too many cores.
    findings.extend((config.cores() <= usable_cpus()).then(|| cores(config, usable_cpus())));
    findings.extend(pinning::describe(config).map(|found| Finding::good("pinning", found)));
    findings.extend(kernel::settings());
    findings.extend(config.remarks().iter().map(|remark| match remark {
        _ if remark.starts_with("raft.lease") => {
            Finding::advice("configuration", remark, "remove raft.lease")
        }
        _ => Finding::advice("configuration", remark, "if it is meant as a variable, write its value"),
    }));
    findings.extend(disk(config));
    findings.extend(ports(config));
    findings.extend(config.security.credentials.tls.iter().flat_map(expiries).map(certificate));
    findings.extend(config.security.secret_files().filter_map(secret_file));
    findings
}

/// Returns the number of CPUs that this process can keep busy, within the limit of its container or service.
#[must_use]
pub fn usable_cpus() -> u32 {
    std::thread::available_parallelism().map_or(1, |count| count.get().try_into().unwrap_or(u32::MAX))
}

/// Returns the number of cores for a node that has `cpus` CPUs to itself. A quarter is left to flushes, compactions, the
/// collector and the kernel's network stack.
#[must_use]
pub fn cores_for(cpus: u32) -> u32 {
    (cpus - cpus.div_ceil(4)).max(1)
}

/// Points out too few cores.
fn cores(config: &Config, cpus: u32) -> Finding {
    let cores = config.cores();
    let found = format!("{cores} core(s) on {cpus} CPUs");
    let own = cpus / config.nodes_on_host();
    let is_few = cores <= own / 4 || (cores == 1 && cores_for(own) > 1);
    // An operator who pins the cores has chosen their number.
    if !is_few || !config.node.cpus.is_empty() || config.has_auto_cores() {
        return Finding::good("cores", found);
    }
    Finding::advice(
        "cores",
        found,
        "to use more CPUs, write cores = \"auto\" under [node], and restart the node",
    )
}

/// Checks the memory and the CPU time that the process may use.
fn resources(config: &Config) -> [Finding; 3] {
    let limits = Limits::read();
    [
        locked_memory(config.cores(), locked_limit_kib(), may_lock_memory()),
        cpus(config, limits.cpu_millis),
        memory::check(config, limits.memory_bytes),
    ]
}

/// Logs a warning for each limit of the host that lets a node start, but slows it down or may end it later.
pub fn warn_of_limits(config: &Config) {
    let matters = |it: &Finding| it.subject != "locked memory" || uring::obstacle().is_none();
    for Finding { subject, found, remedy, .. } in
        resources(config).into_iter().filter(matters).chain(log_place(config))
    {
        if let Some(remedy) = remedy {
            tracing::warn!("{subject}: {found}; {remedy}");
        }
    }
}

/// Checks that the program was built with the settings of `.cargo/config.toml`. `cargo install --git` does not read that
/// file, and `RUSTFLAGS` replaces a part of it.
fn build() -> Finding {
    let has_features = cfg!(all(target_feature = "sse4.2", target_feature = "pclmulqdq"));
    judge_build(
        has_features || !cfg!(target_arch = "x86_64"),
        option_env!("AWS_LC_SYS_NO_JITTER_ENTROPY").is_some(),
    )
}

fn judge_build(has_features: bool, has_fast_seed: bool) -> Finding {
    let lacks = [
        (!has_features).then_some("the CPU features sse4.2 and pclmulqdq, so checksums may be slower"),
        (!has_fast_seed).then_some("AWS_LC_SYS_NO_JITTER_ENTROPY, so TLS starts slowly"),
    ];
    match lacks.into_iter().flatten().collect::<Vec<_>>().join(", and without ") {
        lacks if lacks.is_empty() => Finding::good("build", "with the settings of .cargo/config.toml"),
        lacks => Finding::advice(
            "build",
            format!("without {lacks}"),
            "build in a clone of the repository and without RUSTFLAGS, so that cargo uses .cargo/config.toml",
        ),
    }
}

fn certificate(expiry: Expiry) -> Finding {
    match expiry.remedy {
        None => Finding::good("certificates", expiry.text),
        Some(remedy) if expiry.is_valid => Finding::advice("certificates", expiry.text, remedy),
        Some(remedy) => Finding::fault("certificates", expiry.text, remedy),
    }
}

fn secret_file(path: &Path) -> Option<Finding> {
    let is_public = fs::metadata(path).ok()?.permissions().mode() & 0o004 != 0;
    let path = path.display();
    is_public
        .then(|| Finding::advice("secrets", format!("{path} is world-readable"), format!("chmod 600 {path}")))
}

fn io_uring(config: &Config) -> Finding {
    match Obstacle::find(config) {
        None => Finding::good("io_uring", "available"),
        Some(Obstacle { cause, remedy }) => {
            Finding::advice("io_uring", format!("{cause}; a node uses epoll instead"), remedy)
        }
    }
}

fn locked_memory(cores: u32, limit_kib: u64, is_exempt: bool) -> Finding {
    let cores = u64::from(cores.max(1));
    let needed = LOCKED_KIB_PER_CORE * cores;
    let wanted = registered_kib(cores);
    let remedy = "raise memlock: `ulimit -l unlimited`, LimitMEMLOCK=infinity in the systemd unit, or linux-tuning/limits.conf";
    let found = |what: String| format!("the limit is {limit_kib} KiB; {cores} core(s) {what}");
    match limit_kib {
        ..LOCKED_KIB_PER_CORE => {
            Finding::advice("locked memory", found(format!("need {needed} KiB for io_uring")), remedy)
        }
        limit if is_exempt || limit >= u64::MAX / 1024 => Finding::good("locked memory", "no limit"),
        limit if limit < needed => Finding::advice(
            "locked memory",
            found(format!("need {needed} KiB for io_uring, on some kernels")),
            remedy,
        ),
        limit if limit < wanted => {
            let what = format!("need {wanted} KiB to register the log's buffers, which saves CPU time");
            Finding::advice("locked memory", found(what), remedy)
        }
        _ => Finding::good("locked memory", found(format!("use up to {wanted} KiB"))),
    }
}

/// Divides the open files in the same way as a start of the node.
fn open_files(config: &Config, limit: u64) -> Finding {
    let files = Division::of_config(config, limit);
    let remedy = "raise nofile: LimitNOFILE=1048576 in the systemd unit or linux-tuning/limits.conf";
    match (files.share.is_short, files.share.is_limited()) {
        (true, _) => Finding::fault("open files", files.to_string(), remedy),
        (false, true) => Finding::advice("open files", files.to_string(), remedy),
        (false, false) => Finding::good("open files", files.to_string()),
    }
}

/// `quota_millis` is the limit of the control group on CPU time, in thousandths of one CPU.
fn cpus(config: &Config, quota_millis: Option<u64>) -> Finding {
    let allowed = pinning::allowed_cpus();
    if let Some(cpu) = config.node.cpus.iter().find(|cpu| !allowed.contains(cpu)) {
        let found = format!("node.cpus contains CPU {cpu}, but this process may only use {allowed:?}");
        return Finding::fault("CPUs", found, "correct node.cpus or the CPU set of the service");
    }
    let cores = usize::try_from(config.cores()).unwrap_or(usize::MAX);
    let found = format!("{} CPUs for the {cores} core(s) of the node", allowed.len());
    if cores > allowed.len() {
        return Finding::advice("CPUs", found, "lower node.cores to the number of CPUs");
    }
    let Some(millis) = quota_millis else { return Finding::good("CPUs", found) };
    let found = format!(
        "{found}; the container or service may use the time of {}.{:02}",
        millis / 1000,
        millis % 1000 / 10
    );
    if millis < 1000 * u64::from(config.cores()) {
        let remedy = "raise the CPU limit to at least node.cores: above its limit the whole node pauses, and may lose its \
                      leaderships";
        return Finding::advice("CPUs", found, remedy);
    }
    Finding::good("CPUs", found)
}

fn disk(config: &Config) -> Vec<Finding> {
    let folder = existing(&config.node.data_dir);
    let direct = direct_io(&folder, config.wal.io);
    [file_system(&folder), free_space(&folder, config), direct].into_iter().chain(log_place(config)).collect()
}

/// Reports a log whose segments cannot become value files, because a hard link cannot leave its file system.
fn log_place(config: &Config) -> Option<Finding> {
    let device = |dir: &Path| dir.metadata().ok().map(|about| about.dev());
    let is_apart = |core: &PathBuf| device(&core.join("wal")).is_some_and(|log| Some(log) != device(core));
    let mut cores = (0..config.cores()).map(|core| config.node.data_dir.join(format!("core-{core}")));
    let core = cores.find(is_apart).filter(|_| config.storage.engine == EngineKind::Rocksdb)?;
    let found = format!(
        "{} is on another file system than the data, so large values are written twice",
        core.join("wal").display()
    );
    let remedy = "stop the node, and move the log to the file system of the data; see docs/operations.md";
    Some(Finding::advice("log place", found, remedy))
}

/// Returns the directory, or its nearest existing parent: a node creates its own.
pub(super) fn existing(folder: &Path) -> PathBuf {
    let whole = std::path::absolute(folder).unwrap_or_else(|_| folder.to_owned());
    let found = whole.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("/"));
    found.to_owned()
}

fn file_system(folder: &Path) -> Finding {
    let Some(stat) = statfs(folder) else {
        return Finding::unknown(
            "file system",
            format!("cannot determine the file system of {}", folder.display()),
        );
    };
    let place = folder.display();
    let named = |name: &str| format!("{name} ({place})");
    let remedy = "put node.data_dir on XFS or ext4; see linux-tuning/README.md, 'Disk'";
    match stat.f_type {
        0xEF53 => Finding::good("file system", named("ext4")),
        0x5846_5342 => Finding::good("file system", named("XFS")),
        libc::TMPFS_MAGIC => {
            Finding::fault("file system", named("tmpfs, which loses its data at a reboot"), remedy)
        }
        0x6969 => Finding::fault("file system", named("NFS, a network file system"), remedy),
        0x794c_7630 => Finding::advice("file system", named("overlay, the container's own layer"), remedy),
        0x9123_683E => Finding::advice("file system", named("btrfs, which copies on every write"), remedy),
        0x2FC1_2FC1 => Finding::advice("file system", named("ZFS, which copies on every write"), remedy),
        other => {
            Finding::advice("file system", named(&format!("unknown type {other:#x}, not tested")), remedy)
        }
    }
}

fn statfs(folder: &Path) -> Option<libc::statfs> {
    let path = CString::new(folder.as_os_str().as_bytes()).ok()?;
    // SAFETY: all-zero is a valid value of the structure, which holds numbers alone.
    let mut stat: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path ends with a zero byte and lives through the call, which writes only the structure.
    (unsafe { libc::statfs(path.as_ptr(), &mut stat) } == 0).then_some(stat)
}

fn free_space(folder: &Path, config: &Config) -> Finding {
    let Ok(files::Space { free, total }) = files::space(folder) else {
        return Finding::unknown("disk space", "the system does not report it");
    };
    // The log may grow to this size before old segments are deleted, and compaction writes a new table before
    // it deletes old ones.
    let wanted = u64::from(config.cores()) * config.wal.retain_bytes + 1024 * MIB;
    let reserve = reserve_bytes(config, total);
    if free < reserve {
        let found = format!(
            "{} MiB are free; below {} MiB a node refuses writes that add data",
            free / MIB,
            reserve / MIB
        );
        return Finding::fault("disk space", found, "free some disk space, or lower storage.free_bytes_min");
    }
    let found = format!("{} MiB are free; the logs alone may use {} MiB", free / MIB, wanted / MIB);
    if free < wanted {
        return Finding::advice("disk space", found, "free some disk space, or lower wal.retain_bytes");
    }
    Finding::good("disk space", found)
}

/// True if a log in this directory can use direct I/O. The log refuses it on tmpfs, even if the kernel accepts it.
#[must_use]
pub fn has_direct_io(folder: &Path) -> bool {
    statfs(folder).is_some_and(|stat| stat.f_type != libc::TMPFS_MAGIC) && try_direct(folder).is_ok()
}

/// Writes one aligned block, bypassing the page cache.
fn try_direct(folder: &Path) -> io::Result<()> {
    let path = folder.join(format!(".ringkv-doctor-{}", std::process::id()));
    let result = write_direct(&path);
    // The file may never have been created.
    let _ = fs::remove_file(&path);
    result
}

fn direct_io(folder: &Path, io: WalIo) -> Finding {
    match (try_direct(folder), io) {
        (Ok(()), _) => Finding::good("O_DIRECT", format!("works in {}", folder.display())),
        (Err(error), _) if error.raw_os_error() != Some(libc::EINVAL) => {
            let found = format!("cannot write to {}: {error}", folder.display());
            Finding::fault("O_DIRECT", found, "give the user that runs the node write access")
        }
        (Err(_), WalIo::Buffered) => {
            Finding::good("O_DIRECT", "not supported, and not needed (wal.io = \"buffered\")")
        }
        (Err(_), WalIo::Direct) => {
            let found = format!("not supported by the file system of {}", folder.display());
            Finding::fault(
                "O_DIRECT",
                found,
                "set wal.io = \"buffered\", or move node.data_dir to XFS or ext4",
            )
        }
    }
}

#[repr(align(4096))]
struct Block([u8; 4096]);

fn write_direct(path: &Path) -> io::Result<()> {
    let mut file: File = OpenOptions::new()
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
        .open(path)?;
    let block = Box::new(Block([0; 4096]));
    file.write_all(&block.0)?;
    file.sync_all()
}

/// True if a process has locked the data directory. A node that starts meanwhile waits for this probe.
fn is_running(config: &Config) -> bool {
    File::open(config.node.data_dir.join("LOCK"))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn unusable_port(name: &str, address: &Address, error: &io::Error) -> Finding {
    let found = format!("listen.{name} = {address}: {error}");
    let remedy = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "stop the process that listens there (perhaps the node itself), or choose another port"
        }
        io::ErrorKind::AddrNotAvailable => {
            "this machine does not have this address; use one of its addresses, or 0.0.0.0"
        }
        io::ErrorKind::PermissionDenied => "choose a port of 1024 or higher",
        _ => "check the host name, or choose another address",
    };
    // The node starts without this port.
    match name == "resp_one_shard" && error.kind() == io::ErrorKind::AddrInUse {
        true => Finding::advice("ports", found, remedy),
        false => Finding::fault("ports", found, remedy),
    }
}

/// Binds every configured address in the same way as a start of the node, and releases it.
fn ports(config: &Config) -> Vec<Finding> {
    let listen = &config.listen;
    let addresses = [
        ("binary", Some(&listen.binary)),
        ("peer", Some(&listen.peer)),
        ("resp", listen.resp.as_ref()),
        ("resp_cluster", listen.resp_cluster.as_ref()),
        ("resp_one_shard", listen.resp_one_shard.as_ref()),
        ("http", listen.http.as_ref()),
    ];
    let (mut findings, mut open, mut in_use) = (Vec::new(), Vec::new(), Vec::new());
    let is_remote = |socket: &SocketAddr| !socket.ip().to_canonical().is_loopback();
    for (name, address) in addresses {
        let Some(address) = address else { continue };
        let is_reachable = match address.resolve().and_then(|sockets| bind_each(&sockets, TcpListener::bind))
        {
            Ok(bound) => bound.iter().any(is_exposed),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && is_running(config) => {
                in_use.push(name);
                address.resolve().is_ok_and(|sockets| sockets.iter().any(is_remote))
            }
            Err(error) => {
                findings.push(unusable_port(name, address, &error));
                false
            }
        };
        if is_reachable && !config.authenticates(name.starts_with("resp")) {
            open.push(address.to_string());
        }
    }
    // Another process may have one of them, if the configuration has changed since the start.
    if !in_use.is_empty() {
        let found = format!("in use, presumably by the running node: {}", in_use.join(", "));
        findings.push(Finding::unknown("ports", found));
    }
    if findings.is_empty() {
        findings.push(Finding::good("ports", "all addresses of [listen] are free"));
    }
    if !open.is_empty() {
        let found = format!("other machines can use these ports without authentication: {}", open.join(", "));
        let remedy = "set up certificates with `ringkv init --out DIR`, or let only trusted machines reach the ports \
                      and write `open = true` under [security]";
        findings.push(match config.security.open {
            true => Finding::good("access", found),
            false => Finding::fault("access", found, remedy),
        });
    }
    findings
}

#[cfg(test)]
mod tests;
