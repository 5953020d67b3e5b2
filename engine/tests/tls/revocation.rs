//! The certificates of a removed node and of the administrator are revoked without a new authority.

use bytes::BytesMut;
use engine_node::cluster::timeline::Timeline;
use net::frame::FrameWriter;
use net::peer::{PeerEncoder, PeerHello, Purpose};
use net::{Frame, FrameKind, RequestId};
use serde_json::{Value, json};

use super::SOON;
use crate::harness::{FakePeer, Secured, exchange, frames_of, until};

/// Returns whether a certificate reads a key from node 1, at the binary, the Redis and the HTTP port.
fn reads(cluster: &Secured, profile: &str) -> [bool; 3] {
    let tls = "--cacert ca.pem --cert cert.pem --key key.pem";
    [
        "ringkv get k --profile $PWD --endpoints 10.0.0.1:7051".to_owned(),
        format!("redis-cli --tls {tls} -h 10.0.0.1 -p 63791 get k"),
        format!("curl -fsS {tls} https://10.0.0.1:8081/v1/kv/k"),
    ]
    .map(|command| cluster.try_run(&format!("cd shop/{profile}; {command}")).as_deref() == Ok("value"))
}

fn wait_to_read(cluster: &Secured, profile: &str, expected: bool) {
    until("node 1 to follow the change", SOON, || {
        let found = reads(cluster, profile);
        (found == [expected; 3]).then_some(()).ok_or(format!("{profile}: {found:?}"))
    });
}

/// Sends a card to the peer port of node 1, as node 3. Returns the answers.
fn call(cluster: &Secured, purpose: Purpose, card: &Value) -> Vec<Frame> {
    let mut hello = PeerHello { purpose, ..FakePeer::hello(3, "shop") };
    hello.store.settled = true;
    let (mut bytes, text) = (BytesMut::new(), card.to_string());
    PeerEncoder::new(0, 1 << 20).hello(&hello, &mut bytes).unwrap();
    let mut frame =
        FrameWriter::begin(&mut bytes, FrameKind::PeerHello, RequestId(0), &[], text.len(), 1 << 20).unwrap();
    frame.put(text.as_bytes());
    frame.finish();
    frames_of(exchange(cluster.nodes[0].peer, cluster.profile("node-3").credentials.tls.as_ref(), bytes))
}

#[test]
fn certificates_of_a_removed_node_and_of_admin_stop_working() {
    let mut cluster = Secured::start("--tls --replicas 2");
    cluster.run("ringkv set k value");
    wait_to_read(&cluster, "node-3", true);
    cluster.run("ringkv admin leave 3 --profile shop/node-3 --endpoints 10.0.0.1:7051");
    wait_to_read(&cluster, "node-3", false);

    cluster.nodes[2].kill();
    cluster.run("rm -r data/node-3");
    cluster.start_node(3, &["--join", &cluster.nodes[0].binary.to_string()]);
    assert!(!cluster.nodes[2].wait_exit(SOON).success());
    assert!(cluster.nodes[2].says("ringkv admin join") > 0);

    // This card says that the cluster was recovered without node 1.
    let mut card = json!({"node": 3});
    assert_eq!(call(&cluster, Purpose::Messages, &card)[0].kind, FrameKind::Error);
    card = serde_json::from_slice(&call(&cluster, Purpose::Identity, &card)[1].payload).unwrap();
    (card["node"], card["timeline"]) = (json!(3), json!(Timeline::FIRST.next(5)));
    card["history"]["has_moved"] = json!(true);
    call(&cluster, Purpose::Identity, &card);

    wait_to_read(&cluster, "admin", true);
    cluster.run(
        "ringkv user add ops --can admin --certificate-only
         ringkv cert user shop ops",
    );
    wait_to_read(&cluster, "user-ops", true);
    cluster.run("ringkv user set admin off --profile shop/user-ops");
    assert_eq!(reads(&cluster, "admin"), [false; 3]);

    cluster.run("ringkv admin join --config shop/node-3/ringkv.toml --profile shop/user-ops");
    wait_to_read(&cluster, "node-3", true);
    call(&cluster, Purpose::Identity, &card);
    assert!(!cluster.nodes[0].wait_exit(SOON).success(), "the card of a member stops the node");
}
