//! An S3 server on loopback: `rclone serve s3`, which keeps each object in a file.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use tempfile::TempDir;

use super::command::S3_SECRET;
use super::deadline::until;
use super::ports;
use super::process::Process;

/// The dummy key id of the server.
pub(super) const KEY_ID: &str = "dummy-access-key";
/// The place of a backup.
pub(super) const URL: &str = "s3://bucket/shop";

/// The server and its files.
pub struct S3 {
    /// Listen address.
    pub address: SocketAddr,
    program: PathBuf,
    server: Option<Process>,
    dir: TempDir,
}

impl S3 {
    /// Starts a server with an empty bucket. Returns `None`, with a message, if `tools/setup` has not installed it.
    pub fn start() -> Option<S3> {
        let cache = env::var_os("XDG_CACHE_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
        let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache")));
        let program = cache.map(|dir| dir.join("ringkv/rclone/bin/rclone"));
        let Some(program) = program.filter(|program| program.is_file()) else {
            eprintln!("SKIPPED: rclone is missing; run tools/setup");
            return None;
        };
        let dir = super::scratch();
        fs::create_dir_all(dir.path().join("buckets/bucket")).expect("the test folder is writable");
        let mut s3 = S3 { address: ports::free(1)[0], program, server: None, dir };
        s3.resume();
        Some(s3)
    }

    /// Kills the server. Unlike S3, it may leave a part of an object that it is receiving.
    pub fn stop(&mut self) {
        self.server.take().expect("the server runs").kill();
    }

    /// Starts the server again, with the same address and objects.
    pub fn resume(&mut self) {
        let mut command = Command::new(&self.program);
        command.env_clear().env("HOME", self.dir.path());
        command.args(["serve", "s3", "--dir-cache-time=1s"]).arg(self.dir.path().join("buckets"));
        command.args([format!("--addr={}", self.address), format!("--auth-key={KEY_ID},{S3_SECRET}")]);
        self.server = Some(Process::start(command));
        until("the S3 server to listen", Duration::from_secs(60), || {
            TcpStream::connect(self.address).map_err(|error| error.to_string())
        });
    }

    /// Returns the folder with the objects of the backup. The server sees a new file after a second.
    pub fn folder(&self) -> PathBuf {
        self.dir.path().join("buckets/bucket/shop")
    }
}
