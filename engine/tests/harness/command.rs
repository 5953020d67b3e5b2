//! Runs `ringkv` and other programs to their end, and checks their exit codes and output.

use std::ffi::OsStr;
use std::io::Write;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

/// Path of the program under test.
pub const RINGKV: &str = env!("CARGO_BIN_EXE_ringkv");
/// The dummy secret of the S3 server. No output of `ringkv` may contain it.
pub const S3_SECRET: &str = "dummy-secret-key";

/// Returns `ringkv` with these arguments. It uses neither the endpoints nor the profile of the user who runs the tests.
pub fn command(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    let mut command = Command::new(RINGKV);
    command.args(arguments).env_remove("RINGKV_ENDPOINTS").env("RINGKV_PROFILE", "none").stdin(Stdio::null());
    command
}

/// The exit code and the output of a command.
#[derive(Debug)]
pub struct Said {
    /// `None` if a signal has ended the command.
    pub code: Option<i32>,
    /// Standard output as text.
    pub out: String,
    /// Standard output as it was written.
    pub bytes: Vec<u8>,
    /// Standard error.
    pub error: String,
    line: String,
}

impl Said {
    /// Runs a command.
    #[track_caller]
    pub fn run(command: &mut Command) -> Said {
        let output = command.output();
        Said::new(command, output.unwrap_or_else(|error| panic!("{command:?} (tools/setup): {error}")))
    }

    /// Runs a command with this standard input.
    pub fn fed(command: &mut Command, input: &[u8]) -> Said {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program starts");
        // A command may close its input without reading it.
        let _ = child.stdin.take().expect("it was piped").write_all(input);
        Said::new(command, child.wait_with_output().expect("it ends"))
    }

    /// Runs a command that must end with this exit code.
    #[track_caller]
    pub fn of(mut command: Command, code: i32) -> Said {
        Said::run(&mut command).exits(code)
    }

    fn new(command: &Command, output: Output) -> Said {
        let [out, error] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it).into_owned());
        let line = format!("{:?} {:?}", command.get_program(), Vec::from_iter(command.get_args()));
        Said { code: output.status.code(), out, bytes: output.stdout, error, line }
    }

    /// Prints the command and its output, which the test runner shows if the test fails.
    pub fn shown(self) -> Said {
        eprintln!("$ {:.500}: {:?}\n{:.4000}{:.4000}", self.line, self.code, self.out, self.error);
        self
    }

    /// Checks the exit code, and that the command has not shown the secret for S3.
    #[track_caller]
    pub fn exits(self, code: i32) -> Said {
        let all = format!("{}: {}", self.line, self.all());
        assert!(self.code == Some(code), "{:?} instead of {code}: {all}", self.code);
        assert!(!all.contains(S3_SECRET), "{all}");
        self
    }

    /// Returns standard output, followed by standard error.
    pub fn all(&self) -> String {
        format!("{}{}", self.out, self.error)
    }

    /// Returns the exit code and all output.
    pub fn outcome(&self) -> (Option<i32>, String) {
        (self.code, self.all())
    }

    /// Checks that the output contains these words.
    #[track_caller]
    pub fn has(&self, words: &str) -> &Said {
        let Said { out, error, .. } = self;
        assert!(out.contains(words) || error.contains(words), "`{words}` is missing in: {out}{error}");
        self
    }

    /// Checks that standard error contains these words.
    #[track_caller]
    pub fn complains(&self, words: &str) {
        assert!(self.error.contains(words), "{}: `{words}` is missing in: {}", self.line, self.error);
    }

    /// Returns the document on standard output.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.bytes).expect("one JSON document")
    }
}
