//! Runs the unit tests of the Python programs in `tools`.

use std::process::Command;

#[test]
fn request_cost_calculates_and_reports() {
    let mut python = Command::new("python3");
    python.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tools")).env("PYTHONPATH", "tests");
    let status = python.args(["-B", "-m", "unittest", "test_request_cost"]).status();
    assert!(status.expect("Python starts").success());
}
