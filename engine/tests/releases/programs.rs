//! The examples of the manual's first release compile and run, with the endpoints as an argument.

#[path = "programs/blocking_example.rs"]
mod blocking_example;
#[path = "programs/glommio_example.rs"]
mod glommio_example;
#[path = "programs/tokio_example.rs"]
mod tokio_example;

use super::done;
use crate::harness::{Cluster, Settings};

#[test]
fn the_examples_run() {
    let cluster = Cluster::start(Settings { shards: 2, ..Settings::default() });
    let endpoints = cluster.endpoints().join(",");
    blocking_example::main(&endpoints).expect("the blocking example");
    assert_eq!(done(&cluster, "scan key-").out.lines().count(), 100);
    glommio_example::main(&endpoints).expect("the example for glommio");
    assert_eq!(done(&cluster, "get greeting").out, "hi\n");
    assert_eq!(done(&cluster, "get session --namespace 3").out, "alice\n");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(tokio_example::main(&endpoints)).expect("the example for tokio");
    assert_eq!(done(&cluster, "get key-42").out, "42\n");
}
