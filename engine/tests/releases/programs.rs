//! The examples of the client libraries run.

// The test calls `run` of each example, and not `main`, which reads the arguments of the process.
#![allow(dead_code)]

#[path = "../../../net/examples/blocking.rs"]
mod blocking_example;
#[path = "../../../net/examples/glommio.rs"]
mod glommio_example;
#[path = "../../../net/examples/tokio.rs"]
mod tokio_example;

use super::done;
use crate::harness::{Cluster, Settings};

#[test]
fn the_examples_run() {
    let cluster = Cluster::start(Settings { shards: 2, ..Settings::default() });
    let endpoints = cluster.endpoints().join(",");
    blocking_example::run(&endpoints).expect("the blocking example");
    assert_eq!(done(&cluster, "scan key-").out.lines().count(), 100);
    glommio_example::run(&endpoints).expect("the example for glommio");
    assert_eq!(done(&cluster, "get greeting").out, "hi\n");
    assert_eq!(done(&cluster, "get session --namespace 3").out, "alice\n");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(tokio_example::run(&endpoints)).expect("the example for tokio");
    assert_eq!(done(&cluster, "get key-42").out, "42\n");
}
