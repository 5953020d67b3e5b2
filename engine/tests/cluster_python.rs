//! The Python client (`net/python`), installed with pip. Its own tests run against real nodes, which this file
//! starts, kills and freezes for them.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use crate::harness::{Cluster, RINGKV, SOON, Secured, Settings, Signal, repository};

/// Installs the client if it has changed, and returns the Python that has it.
fn installed_python() -> String {
    let mut install = Command::new(repository().join("tools/python/install"));
    let output = install.stderr(Stdio::inherit()).output().expect("the tool starts");
    assert!(output.status.success(), "cannot install the client; the reason is above");
    String::from_utf8(output.stdout).expect("a path").trim_end().to_owned()
}

/// Returns the command that runs these modules or classes of `net/python/tests`.
fn unittest(tests: &[&str]) -> Command {
    let mut command = Command::new(installed_python());
    command
        .args(["-B", "-m", "unittest"])
        .args(tests)
        .env("PYTHONPATH", repository().join("net/python/tests"));
    command
}

/// Runs tests against a new cluster, and carries out the orders that they print.
fn passes_with_cluster(tests: &[&str]) {
    let mut command = unittest(tests);
    let mut cluster = Cluster::start(Settings { cores: 2, ..Settings::default() });
    command.env("RINGKV_ENDPOINTS", cluster.endpoints().join(","));
    command.env("RINGKV_BIN", RINGKV);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Python starts");
    let mut confirmations = child.stdin.take().expect("a pipe was asked for");
    for line in BufReader::new(child.stdout.take().expect("a pipe was asked for")).lines() {
        carry_out(&mut cluster, &line.expect("orders are text"));
        writeln!(confirmations, "done").expect("the test waits for this");
    }
    assert!(child.wait().expect("a child can be waited for").success(), "{tests:?} failed; see above");
}

fn carry_out(cluster: &mut Cluster, order: &str) {
    let (action, id) = order.split_once(' ').expect("an action and a node");
    let id: u64 = id.parse().expect("the number of a node");
    match action {
        "kill" => cluster.node_mut(id).kill(),
        "freeze" => cluster.node(id).signal(Signal::Stop),
        "start" => {
            cluster.node_mut(id).start();
            cluster.wait_until_caught_up(id, SOON);
        }
        "resume" => cluster.node(id).signal(Signal::Continue),
        "recreate" => {
            cluster.kill_all();
            (1..=cluster.settings.nodes).for_each(|id| cluster.node_mut(id).wipe());
            cluster.start_until_led();
        }
        _ => panic!("unknown order: {order}"),
    }
}

#[test]
fn vectors_and_rules_pass() {
    let status = unittest(&["test_vectors", "test_rules", "test_connecting"]).status();
    assert!(status.expect("Python starts").success());
}

#[test]
fn methods_work() {
    passes_with_cluster(&["test_cluster.Methods", "test_cluster.Identity"]);
}

#[test]
fn listings_watches_and_locks_work() {
    passes_with_cluster(&["test_watch"]);
}

#[test]
fn transactions_span_shards() {
    passes_with_cluster(&["test_transactions.Transactions"]);
}

#[test]
fn failover_loses_and_repeats_nothing() {
    passes_with_cluster(&["test_failover.Failover", "test_failover.Timeouts"]);
}

#[test]
fn tls_and_logins_work() {
    let mut command = unittest(&["test_security"]);
    let cluster = Secured::start("--tls");
    cluster.add_user("app", "+@read +@write ~app:*");
    cluster.run(
        "echo app-password > app.password; ringkv init --out other --cluster other --tls --node 1=10.0.0.9",
    );
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.binary.to_string()).collect();
    command.env("RINGKV_ENDPOINTS", endpoints.join(",")).current_dir(cluster.path(""));
    assert!(command.status().expect("Python starts").success());
}

#[test]
fn examples_of_the_manual_work() {
    let python = installed_python();
    Secured::prepare().run(&format!(
        "TMPDIR=$HOME exec '{python}' -B '{root}/tools/tests/manual_examples.py'",
        root = repository().display()
    ));
}
