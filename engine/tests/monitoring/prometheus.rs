//! A real Prometheus with the files of `tools/monitoring`. The expressions are the shipped ones; a minute takes two seconds.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use super::{SOON, shipped};
use crate::client::percent_encode;
use crate::harness::{Node, scratch, until};

/// The factor by which all durations are shorter.
const SPEED: u64 = 30;

/// The server; it ends when it is dropped.
pub struct Prometheus {
    child: Child,
    address: SocketAddr,
    _dir: TempDir,
}

impl Prometheus {
    /// Starts a server that scrapes `nodes`. With `credentials`, the directory that has the authority and the password, it
    /// uses the example's lines for certificates.
    pub fn start(program: &Path, nodes: &[Node], credentials: Option<PathBuf>) -> Prometheus {
        let dir = scratch();
        let files = credentials.as_deref().unwrap_or(dir.path());
        let mut config = scale_durations(&shipped("prometheus.yml"));
        for node in nodes {
            let example = format!("\"127.0.0.1:{}\"", 8080 + node.id);
            assert!(config.contains(&example), "{config}");
            config = config.replace(&example, &format!("\"{}\"", node.http));
        }
        for key in ["scheme:", "tls_config:", "basic_auth:"].iter().filter(|_| credentials.is_some()) {
            config = config.replace(&format!("# {key}"), key);
        }
        fs::write(files.join("prometheus.yml"), config).expect("a writable folder");
        fs::write(files.join("alerts.yml"), scale_durations(&shipped("alerts.yml")))
            .expect("a writable folder");
        let log = dir.path().join("log");
        // setpriv ends the server even if the test is killed.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(program).arg("--web.listen-address=127.0.0.1:0");
        command.arg("--config.file").arg(files.join("prometheus.yml"));
        command.arg("--storage.tsdb.path").arg(dir.path().join("data"));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log).expect("a new file"));
        let child = command.spawn().expect("Prometheus starts");
        let address = until("Prometheus to start", SOON, || {
            let log = fs::read_to_string(&log).expect("the log is text");
            let line = log.lines().find(|line| line.contains("Listening on"));
            let address =
                line.and_then(|line| line.split(' ').find_map(|word| word.strip_prefix("address=")));
            let address = address.filter(|_| log.contains("Server is ready")).and_then(|it| it.parse().ok());
            address.ok_or(log)
        });
        Prometheus { child, address, _dir: dir }
    }

    /// Returns the `data` of a route of the API.
    #[track_caller]
    pub fn api(&self, route: &str) -> Value {
        // With HTTP/1.0, the body has no chunks and ends with the connection.
        let request = format!("GET /api/v1/{route} HTTP/1.0\r\n\r\n");
        let mut stream = TcpStream::connect(self.address).expect("Prometheus listens");
        stream
            .set_read_timeout(Some(SOON))
            .and_then(|()| stream.write_all(request.as_bytes()))
            .expect("a socket");
        let response = io::read_to_string(stream).expect("Prometheus answers");
        let (_, body) = response.split_once("\r\n\r\n").expect("a head");
        let mut answer: Value = serde_json::from_str(body).expect(body);
        assert_eq!(answer["status"], "success", "{answer}");
        answer["data"].take()
    }

    /// Returns the series of an instant query, without those that are not a number.
    #[track_caller]
    pub fn query(&self, query: &str) -> Vec<Value> {
        let data = self.api(&format!("query?query={}", percent_encode(query.as_bytes())));
        let series = data["result"].as_array().expect("a vector");
        series.iter().filter(|series| series["value"][1] != "NaN").cloned().collect()
    }

    /// Waits until a query returns data.
    #[track_caller]
    pub fn wait_for_data(&self, query: &str) {
        until(query, SOON, || if self.query(query).is_empty() { Err("no data".to_owned()) } else { Ok(()) });
    }

    /// Waits until an alert fires for exactly these values of a label.
    #[track_caller]
    pub fn wait_for_alert(&self, alert: &str, label: &str, expected: &[String]) {
        until(&format!("{alert} to fire for {expected:?}"), SOON, || {
            let firing = self.query(&format!("ALERTS{{alertname='{alert}', alertstate='firing'}}"));
            let found: BTreeSet<&str> = firing.iter().filter_map(|it| it["metric"][label].as_str()).collect();
            let is_expected = found == expected.iter().map(String::as_str).collect();
            is_expected.then_some(()).ok_or_else(|| format!("it fires for {found:?}"))
        });
    }

    /// Returns the rules, as the server has loaded them.
    pub fn rules(&self) -> Vec<Value> {
        let data = self.api("rules");
        let groups = data["groups"].as_array().expect("groups");
        groups.iter().flat_map(|group| group["rules"].as_array().expect("rules")).cloned().collect()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // It may already have ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Shortens every word that is a duration in seconds, minutes or hours.
fn scale_durations(text: &str) -> String {
    let scale = |word: &str| {
        let (number, unit) = word.split_at_checked(word.len().checked_sub(1)?)?;
        let (_, unit_ms) =
            [("s", 1000), ("m", 60_000), ("h", 3_600_000)].into_iter().find(|it| it.0 == unit)?;
        Some(format!("{}ms", number.parse::<u64>().ok()? * unit_ms / SPEED))
    };
    let is_separator = |letter: char| !letter.is_alphanumeric() && letter != '_';
    let pieces = text.split_inclusive(is_separator).map(|piece| {
        let word = piece.trim_end_matches(is_separator);
        scale(word).map_or_else(|| piece.to_owned(), |scaled| scaled + &piece[word.len()..])
    });
    pieces.collect()
}

#[test]
fn scaling_changes_only_durations() {
    let scaled = scale_durations("for: 15s\nexpr: rate(a_5m[1h] offset 2m) > 0.8 * 3600");
    assert_eq!(scaled, "for: 500ms\nexpr: rate(a_5m[120000ms] offset 4000ms) > 0.8 * 3600");
}
