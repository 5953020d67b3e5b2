//! Access to the ports of a node: web pages and clients that may not use them.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use net::Login;
use net::protocol::{ClientHello, PROTOCOL_VERSIONS};
use net::resp::Value;

use crate::client::{Http, Response, probe};
use crate::harness::{Cluster, Incoming, Node, RINGKV, Redis, Settings, Wire, until};

const SOON: Duration = Duration::from_secs(20);

/// Sends a request as the browser does for a page of `origin` that calls the node `host`.
fn from_page(cluster: &Cluster, method: &str, target: &str, host: &str, origin: Option<&str>) -> Response {
    let mut http = Http::connect(cluster.node(1).http, SOON);
    let origin = origin.map_or_else(String::new, |origin| format!("origin: {origin}\r\n"));
    let body = if method == "POST" { "key=a&value=planted" } else { "" };
    let length = body.len();
    let head =
        format!("{method} {target} HTTP/1.1\r\nhost: {host}\r\n{origin}content-length: {length}\r\n\r\n");
    http.send(format!("{head}{body}").as_bytes());
    http.receive(false).expect("an answer")
}

#[test]
fn web_sites_can_neither_read_nor_write() {
    let cluster = Cluster::start(Settings::default());
    let port = cluster.node(1).http.port();
    let own = format!("localhost:{port}");
    assert_eq!(from_page(&cluster, "POST", "/raft/write", &own, Some(&format!("http://{own}"))).status, 200);
    // DNS rebinding: the name of the site leads to this node, so for the browser both have the same origin.
    let rebound = format!("evil.example:{port}");
    let origin = format!("http://{rebound}");
    for target in ["/get?key=a", "/v1/kv/a", "/v1/scan", "/status", "/metrics", "/v1/cluster", "/"] {
        for origin in [None, Some(&*origin)] {
            let refused = from_page(&cluster, "GET", target, &rebound, origin);
            assert_eq!(refused.status, 403, "{target}");
            let why = refused.json()["message"].to_string();
            assert!(why.contains("`evil.example`") && why.contains("http_hosts"), "{why}");
        }
    }
    let planted = from_page(&cluster, "POST", "/raft/write", &rebound, Some(&origin));
    assert_eq!(planted.status, 403);
    assert_eq!(from_page(&cluster, "GET", "/health", &rebound, None).status, 200, "a probe with any name");
    // Other origins cannot read answers, except for the status pages of the other nodes.
    let reader = |origin: &str| {
        let answer = from_page(&cluster, "GET", "/status", &own, Some(origin));
        answer.header("access-control-allow-origin").map(str::to_owned)
    };
    let other_node = format!("http://{}", cluster.node(2).http);
    assert_eq!(reader(&other_node), Some(other_node.clone()));
    assert_eq!(reader("http://evil.example"), None);
    assert_eq!(reader("http://localhost:3000"), None);
    let image = from_page(&cluster, "GET", "/v1/kv/a", &own, None);
    assert_eq!(image.header("cross-origin-resource-policy"), Some("same-origin"));
    assert_eq!(image.header("x-content-type-options"), Some("nosniff"));
}

#[test]
fn the_status_page_shows_no_markup_from_other_nodes() {
    let cluster = Cluster::start(Settings::default());
    cluster.wait_for_preferred_leaders();
    let page = from_page(&cluster, "GET", "/", "localhost", None);
    let policy = page.header("content-security-policy").expect("a policy");
    assert!(policy.contains("script-src 'self';"), "{policy}");
    let folder = "tests/http/status_page.js";
    let script = "node/src/frontends/http/page.js";
    let own = cluster.node(1).http.to_string();
    let run = Command::new("node").args([folder, script, &own, "2"]).output().expect("node (tools/setup)");
    let (shown, errors) = (String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
    assert!(run.status.success(), "{errors}");
    assert!(
        shown.contains("nodes: ") && shown.contains("shards: ") && shown.contains("img src=x"),
        "{shown}"
    );
    assert!(!shown.contains("<img"), "{shown}");
    assert!(shown.contains("Node 3 catches up: 200 MiB left, 10 MiB/s, about 20 s"), "{shown}");
}

#[test]
fn ports_that_other_machines_can_use_need_a_permission() {
    let mut cluster = Cluster::prepare(Settings::single(1));
    let config = cluster.node(1).config_path();
    let local = fs::read_to_string(&config).expect("the configuration exists");
    let port = cluster.node(1).binary.port();
    let (own, everywhere) =
        (format!("binary = \"127.0.0.1:{port}\""), format!("binary = \"0.0.0.0:{port}\""));
    let exposed = local.replacen(&own, &everywhere, 1);
    assert_ne!(exposed, local);
    let permitted = format!("{exposed}\n[security]\nopen = true\n");
    let set = |text: &str| fs::write(&config, text).expect("the test folder is writable");
    let refused = |cluster: &mut Cluster| {
        let before = cluster.node(1).log().len();
        cluster.node_mut(1).start();
        assert_eq!(cluster.node_mut(1).wait_exit(SOON).code(), Some(3));
        let log = cluster.node(1).log()[before..].to_owned();
        assert!(log.contains(&format!("0.0.0.0:{port}")) && log.contains("open = true"), "{log}");
    };
    let served = |cluster: &mut Cluster| {
        cluster.start_until_led();
        cluster.node_mut(1).stop(SOON);
    };
    set(&exposed);
    refused(&mut cluster);
    refused(&mut cluster);
    set(&permitted);
    served(&mut cluster);
    set(&exposed);
    refused(&mut cluster);
    // A node of an earlier version served these ports without a permission, and must survive the upgrade.
    let identity = cluster.node(1).data_dir().join("IDENTITY");
    let known = fs::read_to_string(&identity).expect("it was written");
    fs::write(&identity, known.replace("access_checked = true\n", "")).expect("the test folder is writable");
    served(&mut cluster);
    assert_eq!(cluster.node(1).wait_to_say("other machines can read and change all data", 1), 1, "a warning");
    // It has the exception until its ports need none.
    set(&local);
    served(&mut cluster);
    set(&exposed);
    refused(&mut cluster);
}

/// Starts a cluster whose nodes have `resp.password`. The harness cannot ask such nodes for their status.
pub(crate) fn start_with_password(settings: Settings) -> Cluster {
    let mut cluster = Cluster::prepare(settings);
    cluster.start_all();
    cluster.nodes().iter().for_each(wait_until_ready);
    cluster
}

fn wait_until_ready(node: &Node) {
    until("the node to be ready", 3 * SOON, || probe(node.http, "/ready", 200));
}

fn default_login(password: &str) -> Login {
    Login { user: "default".to_owned(), password: password.to_owned() }
}

#[test]
fn password_protects_all_client_ports_and_nodes_still_forward() {
    let settings =
        Settings { shards: 3, engine: "memory", resp: "password = \"secret\"", ..Settings::default() };
    let mut cluster = Cluster::prepare(settings);
    // Each node has a password of its own.
    cluster.node(2).edit_config("\"secret\"", "\"other\"");
    cluster.start_all();
    cluster.nodes().iter().for_each(wait_until_ready);
    let endpoint = cluster.node(1).binary.to_string();
    let ringkv = |password: &str, line: &str| {
        let mut command = Command::new(RINGKV);
        command.args(line.split(' ')).args(["--profile", "none", "--endpoints", &endpoint]);
        command.env("RINGKV_PASSWORD", password).output().unwrap()
    };
    for (node, password) in cluster.nodes().iter().zip(["secret", "other", "secret"]) {
        let mut redis = Redis::connect(node.resp);
        assert_eq!(redis.ask(&format!("AUTH {password}")), Value::OK);
        // The keys are in all shards, so the node forwards some of them.
        redis.ask_until("MSET a 1 b 2 c 3", SOON, |it| *it == Value::OK);
        let mut http = Http::connect(node.http, SOON);
        for target in ["/v1/kv/a", "/v1/scan", "/status", "/metrics"] {
            assert_eq!(http.get(target).status, 401, "{target}");
            let right = format!("default:{password}");
            for (login, status) in [("default:wrong", 401), ("nobody:x", 401), (right.as_str(), 200)] {
                let bearer = format!("Bearer {login}");
                let header = [("authorization", bearer.as_str())];
                assert_eq!(http.request("GET", target, &header, b"").status, status, "{target} as {login}");
            }
        }
        assert_eq!(http.get("/health").status, 200);
        let refused = Wire::connect(node.binary, None).err().expect("no login was given").to_string();
        assert!(refused.contains("requires a login"), "{refused}");
    }
    assert!(!ringkv("wrong", "user list").status.success());

    let joined = cluster.add_node();
    cluster.node(2).edit_config("\"other\"", "\"secret\"");
    cluster.node_mut(2).kill();
    cluster.node_mut(2).start();
    // The new node has another password of its own, and gets that of the cluster from its environment.
    cluster.node(joined).edit_config("\"secret\"", "\"own\"");
    cluster.node_mut(joined).start_with(|command| {
        command.args(["--join", endpoint.as_str()]).env("RINGKV_PASSWORD", "secret");
    });
    cluster.nodes().iter().for_each(wait_until_ready);
    assert_eq!(String::from_utf8_lossy(&ringkv("secret", "get b").stdout).trim(), "2");
}

/// Opens connections that send nothing.
fn silent(port: SocketAddr, count: usize) -> Vec<TcpStream> {
    (0..count).map(|_| TcpStream::connect(port).expect("the kernel accepts connections")).collect()
}

#[test]
fn clients_that_do_not_identify_themselves_use_up_no_connections() {
    let resp = "password = \"secret\"";
    let settings = Settings { connections_max: 64, resp, ..Settings::single(1) };
    let cluster = start_with_password(settings);
    let node = cluster.node(1);
    // Without the password, a connection ends after 30 seconds, also if it sends commands.
    let begun = Instant::now();
    let redis = |request: &[u8]| {
        let mut client = TcpStream::connect(node.resp).expect("the node accepts connections");
        client.set_read_timeout(Some(2 * SOON)).expect("a timeout can be set");
        client.write_all(request).expect("the node reads");
        client
    };
    let (mut unknown, mut known) = (redis(b"PING\r\n"), redis(b"AUTH secret\r\n"));
    let mut answer = [0; 5];
    known.read_exact(&mut answer).expect("a reply");
    known.write_all(b"RESET\r\n").expect("the node reads");
    let mut answer = String::new();
    unknown.read_to_string(&mut answer).expect("the node closes the connection");
    assert!(answer.starts_with("-NOAUTH") && begun.elapsed() > Duration::from_secs(25), "{answer}");

    let waiting = silent(node.binary, 200);
    let (mut wire, login) =
        (Wire::dial(node.binary).expect("the port is open"), Some(default_login("secret")));
    wire.send_hello(&ClientHello { versions: PROTOCOL_VERSIONS, wants_core: None, login })
        .expect("the node reads");
    let heard = wire.receive(SOON);
    assert!(matches!(heard, Ok(Incoming::Hello(_))), "{heard:?}");
    drop((waiting, wire));

    let waiting = silent(node.http, 64);
    until("an HTTP client to be served", SOON, || {
        let answer =
            Http::connect(node.http, SOON).try_get("/openapi.json").map_err(|error| error.to_string())?;
        if answer.status == 200 { Ok(()) } else { Err(format!("{answer:?}")) }
    });
    drop(waiting);

    known.write_all(b"AUTH secret\r\n").expect("the node reads");
    let mut answers = [0; 13];
    known.read_exact(&mut answers).expect("the client has sent the password before");
    assert_eq!(&answers, b"+RESET\r\n+OK\r\n");
}

#[test]
fn control_characters_from_clients_do_not_reach_the_log() {
    let cluster = Cluster::start(Settings::single(1));
    Redis::connect(cluster.node(1).resp).ask("ACL DELUSER a\u{9b}2J\u{7f}\u{202e}b");
    let log = until("the audit line", SOON, || {
        Some(cluster.node(1).log()).filter(|log| log.contains("remove user a")).ok_or(String::new())
    });
    assert!(log.contains(r"remove user a\u009b2J\u007f\u202eb"), "{log}");
    assert!(!log.contains(|character: char| character.is_control() && character != '\n'), "{log}");
}
