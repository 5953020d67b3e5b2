//! One tab of a headless Chromium, controlled with the DevTools protocol: JSON messages that end with a zero byte.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::SOON;

/// With these, the browser connects to nothing but loopback.
const FLAGS: [&str; 10] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-pipe",
];

/// The browser. It ends when its connection is closed, so also if the test is killed.
pub struct Browser {
    child: Child,
    connection: BufReader<UnixStream>,
    session: Option<Value>,
    calls: u64,
    /// Uncaught exceptions of the page.
    pub exceptions: Vec<Value>,
    _profile: TempDir,
}

impl Browser {
    /// Starts the browser, and loads a page.
    pub fn open(program: &Path, url: &str) -> Browser {
        // The path must be short, because the browser creates a socket below it.
        let profile = tempfile::tempdir().expect("a writable folder");
        let (ours, theirs) = UnixStream::pair().expect("descriptors to spare");
        ours.set_read_timeout(Some(SOON)).expect("a socket");
        // The browser reads descriptor 3, and writes descriptor 4.
        let mut command = Command::new("sh");
        command.args(["-c", "exec \"$@\" 3<&0 4>&0 </dev/null", "sh"]).arg(program).args(FLAGS);
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        command.env("HOME", profile.path()).env("TMPDIR", profile.path());
        // SAFETY: geteuid(2) cannot fail and touches no memory.
        if unsafe { libc::geteuid() } == 0 {
            // Chromium's sandbox does not work for root.
            command.arg("--no-sandbox");
        }
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        let child = command.spawn().expect("the browser starts");
        drop(command);
        let connection = BufReader::new(ours);
        let mut browser =
            Browser { child, connection, session: None, calls: 0, exceptions: Vec::new(), _profile: profile };
        let tab = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attach = json!({"targetId": tab["targetId"], "flatten": true});
        browser.session = Some(browser.call("Target.attachToTarget", attach)["sessionId"].take());
        browser.call("Runtime.enable", json!({}));
        browser.call("Page.navigate", json!({"url": url}));
        browser
    }

    /// Returns the value of a JavaScript expression.
    #[track_caller]
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let mut answer =
            self.call("Runtime.evaluate", json!({"expression": expression, "returnByValue": true}));
        assert!(answer["exceptionDetails"].is_null(), "{expression}: {answer}");
        answer["result"]["value"].take()
    }

    /// Returns the visible text of an element; it is empty while the element does not exist.
    pub fn text(&mut self, id: &str) -> String {
        let text = self.evaluate(&format!("document.getElementById('{id}')?.innerText"));
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Returns the visible cells of a table below the heading `name`.
    pub fn column(&mut self, table: &str, name: &str) -> Vec<String> {
        let cells = self.evaluate(&format!(
            "{{ const [head, ...rows] = document.getElementById('{table}')?.rows ?? [];
                const at = [...head?.cells ?? []].findIndex(cell => cell.innerText === '{name}');
                rows.map(row => row.cells[at]).filter(cell => cell?.checkVisibility()).map(cell => cell.innerText) }}"
        ));
        serde_json::from_value(cells).expect("a list of texts")
    }

    #[track_caller]
    fn call(&mut self, method: &str, params: Value) -> Value {
        self.calls += 1;
        let mut request = json!({"id": self.calls, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        self.connection.get_mut().write_all(format!("{request}\0").as_bytes()).expect("the browser runs");
        loop {
            let mut bytes = Vec::new();
            self.connection.read_until(0, &mut bytes).expect("the browser answers in time");
            assert_eq!(bytes.pop(), Some(0), "the browser has ended");
            let mut message: Value = serde_json::from_slice(&bytes).expect("a message");
            if message["id"] == self.calls {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].take();
            }
            if message["method"] == "Runtime.exceptionThrown" {
                self.exceptions.push(message);
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Its other processes would go on writing to the profile while that is deleted.
        let group = libc::pid_t::try_from(self.child.id()).expect("process ids are positive and small");
        // SAFETY: kill(2) touches no memory; the group is that of a child not waited for, so the id is still its own.
        unsafe { libc::kill(-group, libc::SIGKILL) };
        let _ = self.child.wait();
    }
}
