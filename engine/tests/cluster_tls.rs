//! Clusters with certificates or a cluster secret: their setup, new certificates under load, and attackers.

#[path = "tls/own_authority.rs"]
mod own_authority;
#[path = "tls/revocation.rs"]
mod revocation;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use net::blocking::Client;
use net::credentials::{Secret, Tls, TlsFiles};
use net::map::{ClusterMap, NodeInfo, encode_map};
use net::peer::{GroupBody, GroupMessage, PeerEncoder, PeerHello, Purpose};
use net::protocol::{
    ClientHello, ClusterOp, Encoder, ErrorCode, Op, PROTOCOL_VERSIONS, Refusal, Request, decode_error,
    decode_reply,
};
use net::resp::Value;
use net::{ConnectError, FrameKind, RequestId};

use crate::harness;
use crate::harness::{
    FakePeer, Secured, exchange, frames_of, is_soak, replies_of, repository, until, with_config,
};

const SOON: Duration = Duration::from_secs(30);

/// Returns the code blocks of the documentation in a language.
fn documented(language: &str) -> Vec<&'static str> {
    let blocks = include_str!("../../docs/security.md").split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)).collect()
}

#[test]
fn the_commands_of_the_documentation_work() {
    let mut install = Command::new(repository().join("tools/verify/redis-clients"));
    assert!(install.args(["--install", "--only", "redis-py"]).status().expect("the tool starts").success());
    let [init, add_users, clients, certificate, change_users, renew, add_node] = documented("sh")[..] else {
        panic!("the documentation has other commands now")
    };
    let mut cluster = Secured::prepare();
    cluster.run(&format!("{} --tls", init.trim()));
    assert_eq!(cluster.run("find shop .config/ringkv -perm /077"), "", "only the owner can read the files");
    cluster.start_node(1, &[]);
    for scheme in ["http", "https"] {
        let probe = format!("curl -fsS --cacert shop/ca.pem {scheme}://10.0.0.1:8081/health");
        assert!(until("a starting node to answer", SOON, || cluster.try_run(&probe)).contains("starting"));
    }
    (2..=3).for_each(|id| cluster.start_node(id, &[]));
    until("the users to be added", SOON, || cluster.try_run(add_users));
    assert_eq!(cluster.run(clients).matches("hello").count(), 3);
    let python = format!(
        "'{root}/target/venv/bin/python' <<'END'{}END",
        documented("python")[0],
        root = repository().display()
    );
    assert_eq!(cluster.run(&python), "b'hello'");
    let scrape = "curl -fsS --cacert shop/ca.pem -u prometheus:$(cat prometheus.password) https://10.0.0.2:8081/metrics";
    assert!(cluster.run(scrape).contains("ringkv_certificate_expiry_timestamp_seconds{of=\"node\"}"));
    assert!(cluster.run(certificate).ends_with("hello\nreports\nhello"));

    let status = cluster.try_run("ringkv status --profile shop/user-reports").unwrap_err();
    assert!(status.contains("--can monitor") && !status.contains("down"), "{status}");
    cluster.run(change_users);
    let get = |file| {
        cluster.try_run(&format!(
            "RINGKV_USER=app RINGKV_PASSWORD=$(cat {file}) ringkv get app:greeting --one-shard"
        ))
    };
    assert_eq!(get("app.password.new").as_deref(), Ok("hello"));
    assert!(get("app.password").unwrap_err().contains("wrong user name or password"));

    let again = "ringkv user add reports --can read --certificate-only";
    assert!(cluster.try_run(again).unwrap_err().contains("--trust-old-certificates"));
    cluster.run(&format!("{again} --trust-old-certificates"));

    cluster.run(renew);
    let added = cluster.run(add_node);
    assert!(
        added.contains("--join") && added.contains("the running cluster keeps its own number"),
        "{added}"
    );
    cluster.start_node(4, &["--join", &cluster.nodes[0].binary.to_string()]);
    until("the new node to know the users", SOON, || cluster.try_run(&scrape.replace("0.2:", "0.4:")));
}

/// Writes and reads until `work` ends, without a failed request. Returns the P99 of the writes.
fn under_load(client: &Client, work: impl FnOnce() + Send) -> Duration {
    let mut latencies = Vec::new();
    thread::scope(|scope| {
        let work = scope.spawn(work);
        while latencies.is_empty() || !work.is_finished() {
            let (key, value) =
                (format!("key-{}", latencies.len() % 100), format!("{:4096}", latencies.len()));
            let begun = Instant::now();
            client.put(key.clone(), value.clone()).expect("no write fails");
            latencies.push(begun.elapsed());
            assert_eq!(client.get(key).expect("no read fails").expect("it was written").data, value);
        }
    });
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

#[test]
fn certificates_and_their_authority_are_replaced_under_load() {
    let cluster = Secured::start("--tls --cores 2");
    cluster.run("cp -r shop/admin old");
    let config = cluster.profile("admin");
    let tls = config.credentials.tls.clone().expect("it has TLS");
    let count = |text: &str| cluster.nodes.iter().map(|node| node.says(text)).collect::<Vec<_>>();
    let lost = count("lost the connection");
    // Until all nodes have logged a text once more, new Redis connections write to all shards.
    let step = |script: &str, text: &str| {
        let before = count(text);
        cluster.run(script);
        tls.reload().expect("the administrator's files are valid");
        until(text, SOON, || {
            for node in &cluster.nodes {
                assert_eq!(
                    replies_of(exchange(node.resp, Some(&tls), "MSET a 1 b 2 c 3\r\n")),
                    [Value::OK],
                    "{script}"
                );
            }
            count(text)
                .iter()
                .zip(&before)
                .all(|(now, before)| now > before)
                .then_some(())
                .ok_or(String::new())
        });
    };
    under_load(&Client::connect(config).unwrap(), || {
        step("ringkv cert renew shop --days 5", "the certificate of this node expires in 4 days");
        assert!(
            cluster
                .run("ringkv doctor --config shop/node-1/ringkv.toml || true")
                .contains("ringkv cert renew")
        );
        step(
            "for node in shop/node-*; do mv $node/cert.pem $node/kept; cp old/cert.pem $node; done",
            "is not the key of",
        );
        cluster.run("for node in shop/node-*; do mv $node/kept $node/cert.pem; done");
        step("ringkv cert new-authority shop", "loaded new certificates");
        assert!(
            cluster.try_run("ringkv cert drop-old-authority shop").is_err(),
            "it would lock all nodes out"
        );
        step("ringkv cert renew shop", "loaded new certificates");
        cluster.run("cp shop/ca.pem old; ringkv get a --profile old");
        step("ringkv cert drop-old-authority shop", "loaded new certificates");
    });
    assert_eq!(count("lost the connection"), lost);
    assert!(cluster.try_run("ringkv get a --profile old").unwrap_err().contains("authentication failed"));
    assert_eq!(cluster.run("ringkv get a"), "1", "the installed profile was renewed too");
}

#[test]
fn a_node_does_not_start_with_the_wrong_files() {
    let cluster = Secured::prepare();
    cluster.run("ringkv init --out shop --tls --no-sizing; ringkv init --out other --tls");
    for (mistake, expected) in [
        ("cp shop/node-2/*.pem node", "belongs to `node 2`"),
        ("cp shop/node-2/key.pem node", "is not the key of"),
        ("cp other/ca.pem node", "cannot be verified"),
        (": > node/cert.pem", "no certificate"),
        ("sed -i /^key_file/d node/ringkv.toml", "set either all of"),
        ("sed -i s/127.0.0.1/10.0.0.9/ node/ringkv.toml", "cert renew"),
    ] {
        let script = format!(
            "rm -rf node; cp -r shop/node-1 node; {mistake}; timeout 20 ringkv serve --config node/ringkv.toml"
        );
        let error = cluster.try_run(&script).unwrap_err();
        assert!(error.contains(expected), "{mistake}: {error}");
    }
}

#[test]
fn long_values_and_snapshots_pass_through_tls() {
    let mut cluster = Secured::start("--tls");
    cluster.nodes[2].kill();
    let value: Vec<u8> = (0..7_000_000_u32).map(|number| (number % 251) as u8).collect();
    std::fs::write(cluster.path("value"), &value).unwrap();
    let client = Client::connect(cluster.profile("admin")).unwrap();
    client.put("a", value.clone()).unwrap();
    let read = with_config(cluster.profile("admin"), async |client| client.get("a").await);
    assert!(read.unwrap().unwrap().data == value);
    // A slow reader makes the node wait in the middle of TLS records.
    cluster.run(
        "cd shop/admin; tls='--cacert ca.pem --cert cert.pem --key key.pem'
         curl -fsS $tls -T ../../value https://10.0.0.1:8081/v1/kv/b
         redis-cli --tls $tls -h 10.0.0.2 -p 63791 -x set c < ../../value
         curl -fsS $tls --limit-rate 10M https://10.0.0.2:8081/v1/kv/c | cmp - ../../value
         redis-cli --tls $tls -h 10.0.0.1 -p 63791 get b | cmp -n 7000000 - ../../value",
    );
    cluster.start_node(3, &[]);
    until("the log to be compacted", SOON, || {
        cluster.try_run("ringkv admin compact 1 --no-wait")?;
        let shard = client.describe_shard(1).map_err(|error| error.to_string())?;
        // Only the leader is sure to compact its log, so it must be the preferred one, which stays.
        (shard.node == 2 && shard.first_index > 1).then_some(()).ok_or(format!("{shard:?}"))
    });
    cluster.nodes[2].kill();
    cluster.run("rm -r data/node-3");
    cluster.start_node(3, &[]);
    cluster.nodes[2].wait_to_say_within("installed a snapshot", 1, SOON);
}

/// Returns what an attacker sends: three openings for the peer port, followed by a heartbeat and a map of the far future,
/// and a request to join for the binary port.
fn forgeries(map: &ClusterMap) -> Vec<BytesMut> {
    let forged = encode_map(&ClusterMap { epoch: 1_000_000, ..map.clone() });
    let bodies = [GroupBody::Heartbeat { commit: 0, round: 1 }, GroupBody::Map { map: forged }];
    let messages =
        bodies.map(|body| GroupMessage { group: 0, from: 1, to: 3, term: 1_000_000, body, time_ms: None });
    let mut all = Vec::from([Purpose::Messages, Purpose::Snapshot, Purpose::Identity].map(|purpose| {
        let (mut encoder, mut bytes) = (PeerEncoder::new(1 << 20, 1 << 20), BytesMut::new());
        encoder.hello(&PeerHello { purpose, ..FakePeer::hello(1, "shop") }, &mut bytes).unwrap();
        encoder.messages(&messages, &mut bytes).unwrap();
        bytes
    }));
    let (mut encoder, mut bytes) = (Encoder::new(1 << 20), BytesMut::new());
    encoder
        .client_hello(&ClientHello { versions: PROTOCOL_VERSIONS, wants_core: None, login: None }, &mut bytes)
        .unwrap();
    let op = Op::Cluster(ClusterOp::Join { node: NodeInfo { id: 9, ..map.nodes[0].clone() } });
    encoder
        .request(&Request { id: RequestId(1), shard: 0, epoch: map.epoch, namespace: 0, op }, &mut bytes)
        .unwrap();
    all.push(bytes);
    all
}

/// Makes 1,000 attempts in a second, if the machine can. Returns the P99 of the writes meanwhile.
fn for_a_second(client: &Client, attempt: impl Fn(usize) + Sync) -> Duration {
    under_load(client, || {
        let begun = Instant::now();
        for number in 0..1000_u16 {
            thread::sleep(Duration::from_millis(number.into()).saturating_sub(begun.elapsed()));
            attempt(number.into());
        }
    })
}

/// Makes 2,000 attempts, in these ways: with some TLS or none, and with bytes before the hello. The soak makes 10,000 more,
/// and prints the latency of writes during the attack, and in quiet seconds. The attacker shares the CPUs with the nodes, so it
/// also prints the latency while the attacker uses a port of this process instead.
fn attack(cluster: &Secured, ways: &[(Option<Tls>, BytesMut)]) {
    let client = Client::connect(cluster.profile("admin")).unwrap();
    let (node, forgeries) = (&cluster.nodes[2], forgeries(&client.cluster_map()));
    let attempt = |number: usize| {
        let (kind, (tls, before)) = (number % 4, &ways[number / 4 % ways.len()]);
        let port = if kind == 3 { node.binary } else { node.peer };
        let frames = frames_of(exchange(port, tls.as_ref(), [&before[..], &forgeries[kind]].concat()));
        assert!(frames.iter().all(|frame| frame.kind != FrameKind::PeerHelloReply), "attempt {number}");
        match frames.last() {
            Some(last) if last.kind == FrameKind::Reply => {
                assert!(matches!(decode_reply(last).unwrap().result, Err(Refusal::Denied { .. })));
            }
            Some(last) => assert_eq!(decode_error(last).unwrap().code, ErrorCode::Unauthenticated),
            None => assert!(tls.is_some(), "only a failed TLS handshake has no answer"),
        }
    };
    let logged = node.log_bytes();
    for _ in 0..2 {
        for_a_second(&client, attempt);
    }
    if is_soak() {
        let decoy = TcpListener::bind("127.0.0.1:0").unwrap();
        let elsewhere = decoy.local_addr().unwrap();
        thread::spawn(move || {
            decoy.incoming().flatten().for_each(|mut stream| _ = stream.read(&mut [0; 8192]))
        });
        let control = |number: usize| {
            exchange(elsewhere, ways[number / 4 % ways.len()].0.as_ref(), &forgeries[number % 4]);
        };
        let quiet = || under_load(&client, || thread::sleep(Duration::from_secs(1)));
        let mut rounds =
            [(); 10].map(|()| [quiet(), for_a_second(&client, control), for_a_second(&client, attempt)]);
        for (at, name) in ["quiet", "attack on another process", "attack on a node"].into_iter().enumerate() {
            rounds.sort_unstable_by_key(|round| round[at]);
            println!("median P99 of writes, {name}: {:?}", rounds[5][at]);
        }
    }
    let map = client.cluster(ClusterOp::Map { epoch: None }).unwrap().map.unwrap();
    assert!(map.nodes.len() == 3 && map.epoch < 1000 && client.describe_shard(0).unwrap().term < 1000);
    node.wait_to_say("more failures", 1);
    assert!(node.log_bytes() - logged < 100_000, "the log is limited");
}

#[test]
fn a_program_without_the_certificate_of_a_node_cannot_take_part() {
    let cluster = Secured::start("--tls");
    cluster.add_user("app", "~* +@all -@admin");
    cluster.run(
        "ringkv cert user shop app; ringkv init --out other --tls; cat shop/ca.pem other/ca.pem > both.pem",
    );
    let identity = Some((cluster.path("other/node-1/cert.pem"), cluster.path("other/node-1/key.pem")));
    let foreign = Tls::load(TlsFiles { ca: cluster.path("both.pem"), identity }).unwrap();
    let tls_of = |profile| cluster.profile(profile).credentials.tls;
    attack(
        &cluster,
        &[None, Some(cluster.tls()), Some(foreign), tls_of("user-app")].map(|tls| (tls, BytesMut::new())),
    );

    // The same bytes are accepted with the certificate of node 1, but not with that of another node.
    let hello = &forgeries(&Client::connect(cluster.profile("admin")).unwrap().cluster_map())[2];
    let answer =
        |profile| frames_of(exchange(cluster.nodes[2].peer, tls_of(profile).as_ref(), hello))[0].kind;
    assert_eq!([answer("node-1"), answer("node-2")], [FrameKind::PeerHelloReply, FrameKind::Error]);
    let error = cluster.try_run("ringkv status --profile other/admin --endpoints 10.0.0.1:7051").unwrap_err();
    assert!(error.contains("its authority is unknown"), "clients verify the node: {error}");
}

#[test]
fn a_program_without_the_cluster_secret_cannot_take_part() {
    let mut cluster = Secured::start("");
    let guess = Secret::new(&"0".repeat(64)).unwrap();
    // A nonce has the length of a proof.
    let random_proof = [guess.challenge().1, guess.challenge().1].concat();
    attack(
        &cluster,
        &[(None, BytesMut::new()), (None, guess.challenge().1), (None, random_proof[..].into())],
    );
    let mut config = cluster.profile("admin");
    config.credentials.secret = Some(guess);
    assert!(matches!(Client::connect(config), Err(ConnectError::Rejected { .. })));

    cluster
        .run("ringkv init --out shop --no-sizing --node 4=10.0.0.4; sed -i 's/^secret_file/#&/' shop/node-4/ringkv.toml");
    let join = ["--join", &cluster.nodes[0].binary.to_string()];
    cluster.start_node(4, &join);
    assert!(!cluster.nodes[3].wait_exit(SOON).success() && cluster.nodes[3].says("cluster secret") > 0);
    cluster.run("sed -i 's/^#secret_file/secret_file/' shop/node-4/ringkv.toml");
    cluster.start_node(4, &join);
    until("the new node to serve", SOON, || cluster.try_run("curl -fsS 10.0.0.4:8081/ready"));
}

#[test]
fn connections_without_a_login_keep_no_user_out() {
    let cluster = Secured::start("--tls");
    let node = &cluster.nodes[0];
    cluster.run("sed -i 's/^connections_max = 20000/connections_max = 64/' shop/node-1/ringkv.toml");
    node.signal(harness::Signal::HangUp);
    node.wait_to_say_within("reloaded the configuration", 1, SOON);
    let mut idle = Vec::new();
    for port in [node.resp, node.http, node.binary, node.resp_cluster, node.http, node.peer] {
        for number in 0..100 {
            let mut stream = TcpStream::connect(port).expect("the kernel accepts connections");
            // Every other client begins a handshake. The node may have closed the connection already.
            let _ = stream.write_all(&[0x16][..number % 2]);
            idle.push(stream);
        }
        // The connections above would end by themselves after 5 to 30 seconds.
        until("users to be served", Duration::from_secs(4), || {
            cluster.try_run(
                "cd shop/admin; tls='--cacert ca.pem --cert cert.pem --key key.pem'
                 curl -fsS http://10.0.0.1:8081/health
                 curl -fsS $tls https://10.0.0.1:8081/status
                 redis-cli --tls $tls -h 10.0.0.1 -p 63791 ping | grep PONG
                 ringkv set a b --endpoints 10.0.0.1:7051 --timeout 2",
            )
        });
    }
}

#[test]
fn node_that_has_left_stalls_no_client() {
    let mut cluster = Secured::prepare();
    // A request that waits for its timeout would outlast the test.
    cluster.run(
        "ringkv init --out shop --cluster shop --shards 1 --no-sizing --tls --replicas 2 \
           --node 1=10.0.0.1 --node 2=10.0.0.2 --node 3=10.0.0.3
         sed -i 's/^request_timeout_ms = [0-9]*/request_timeout_ms = 600000/' shop/node-1/ringkv.toml
         grep -q 'request_timeout_ms = 600000' shop/node-1/ringkv.toml",
    );
    cluster.start_all();
    let ends = cluster.run(
        "tls='--cacert shop/admin/ca.pem --cert shop/admin/cert.pem --key shop/admin/key.pem'
         timeout 100 redis-cli --tls $tls -h 10.0.0.1 -p 63791 -r -1 -i 0.02 incr n > counts 2>&1 & writer=$!
         timeout 100 redis-cli --tls $tls -h 10.0.0.1 -p 63791 subscribe news > /dev/null 2>&1 & subscriber=$!
         ringkv admin leave 1 >&2
         for client in $writer $subscriber; do wait $client || echo $?; done
         curl -s -m 30 $tls -o /dev/null -w '%{http_code}' -d v -X PUT https://10.0.0.1:8081/v1/kv/k",
    );
    assert_eq!(ends, "1\n1\n503", "both Redis connections are closed");
    // Each write has got an answer, or was not read.
    assert_eq!(cluster.run("ringkv get n"), cluster.run("grep -E '^[0-9]+$' counts | tail -1"));
}
