//! Runs the unit tests of the Python programs in `tools`.

use std::process::Command;

fn run(module: &str) {
    let mut python = Command::new("python3");
    python.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tools")).env("PYTHONPATH", "tests");
    let status = python.args(["-B", "-m", "unittest", module]).status();
    assert!(status.expect("Python starts").success());
}

#[test]
fn request_cost_calculates_and_reports() {
    run("test_request_cost");
}

#[test]
fn compare_plans_and_counts() {
    run("test_compare");
}

#[test]
fn api_comparison_finds_breaks() {
    run("test_public_api");
}

#[test]
fn quickstart_names_the_limit() {
    run("test_first_run");
}

#[test]
fn the_index_of_the_tools_is_complete() {
    run("test_index");
}
