//! The HTTP port of real nodes: every route, through any node and during a change of leader; invalid
//! requests; and clients that are slow on purpose.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::client;
use crate::client::{Http, Response, percent_encode};
use crate::harness::{Cluster, MIB, Settings, until};

/// Time within which an answer arrives on loopback, even during an election.
const SOON: Duration = Duration::from_secs(20);

fn open(cluster: &Cluster, node: u64) -> Http {
    Http::connect(cluster.node(node).http, SOON)
}

/// Returns the path of a key below `/v1/kv/`.
fn kv(key: &[u8]) -> String {
    format!("/v1/kv/{}", percent_encode(key))
}

#[track_caller]
fn expect(response: &Response, status: u16, words: &str) {
    let body = String::from_utf8_lossy(&response.body);
    assert!(
        response.status == status && body.contains(words),
        "{status} `{words}`: {} {body}",
        response.status
    );
}

#[test]
fn every_route_matches_the_openapi_document() {
    let cluster = Cluster::start(Settings { cores: 2, ..Settings::default() });
    let document = open(&cluster, 1).get("/openapi.json").json();
    let mut checked = client::Checked::new(&document);
    let mut http = open(&cluster, 2);
    let form = ("content-type", "application/x-www-form-urlencoded");
    // Any node may answer each request, so the test writes and reads keys of all shards.
    for number in 0..20 {
        let (key, value) = (format!("key {number}"), format!("value {number}"));
        let set = json!({ "key": key, "value": value, "ttl": 500 });
        let stored = checked.request(&mut http, "POST", "/set", &[], set.to_string().as_bytes());
        expect(&stored, 200, "\"ok\":true");
        let read = checked.request(&mut http, "GET", &format!("/get?key=key+{number}"), &[], b"");
        assert_eq!(read.json()["value"], value);
        let body = format!("key=raft{number}&value=%ff{number}");
        expect(&checked.request(&mut http, "POST", "/raft/write", &[form], body.as_bytes()), 200, "true");
        let read = checked.request(&mut http, "GET", &format!("/raft/read?key=raft{number}"), &[], b"");
        assert!(read.json()["value_base64"].is_string(), "{read:?}");
    }
    expect(&checked.request(&mut http, "GET", "/get?key=nothing", &[], b""), 404, "no_key");
    // This node's replica may lag. A follower read waits until it has the key.
    expect(&http.get("/get?key=key+1&consistency=follower"), 200, "value 1");
    let stale = checked.request(&mut http, "GET", "/get?key=key+1&consistency=stale", &[], b"").json();
    assert!(stale["freshness"]["applied_index"].as_u64().is_some_and(|index| index > 0), "{stale}");
    let deleted = checked.request(&mut http, "DELETE", "/delete?key=key+3", &[], b"").json();
    assert_eq!(deleted, json!({ "deleted": true }));
    let deleted = checked.request(&mut http, "DELETE", "/delete?key=key+3", &[], b"").json();
    assert_eq!(deleted, json!({ "deleted": false }));
    expect(&checked.request(&mut http, "DELETE", "/v1/keys?prefix=none", &[], b""), 200, "\"deleted\":0");
    expect(&checked.request(&mut http, "GET", "/v1/cluster", &[], b""), 200, "\"cluster\":\"tested\"");
    expect(&checked.request(&mut http, "GET", "/v1/hot-keys", &[], b""), 200, "\"hidden\":0");
    expect(&checked.request(&mut http, "GET", "/v1/overview?seconds=300", &[], b""), 200, "\"history\"");
    expect(&checked.request(&mut http, "GET", "/v1/overview?seconds=301", &[], b""), 400, "from 0 to 300");
    expect(&checked.request(&mut http, "GET", "/health", &[], b""), 200, "\"node\":2");
    expect(&checked.request(&mut http, "GET", "/status", &[], b""), 200, "\"cores\"");
    expect(&checked.request(&mut http, "GET", "/", &[], b""), 200, "<!doctype html>");
    expect(&checked.request(&mut http, "GET", "/page.js", &[], b""), 200, "/v1/cluster");
    until("the node to be ready", SOON, || match http.get("/ready").status {
        200 => Ok(()),
        status => Err(format!("{status}")),
    });
    expect(&checked.request(&mut http, "GET", "/ready", &[], b""), 200, "true");
    until("the node to be dispensable", SOON, || {
        match checked.request(&mut http, "GET", "/can-stop", &[], b"") {
            Response { status: 200, .. } => Ok(()),
            response => Err(response.json().to_string()),
        }
    });
    let metrics = checked.request(&mut http, "GET", "/metrics", &[], b"");
    for name in [
        "ringkv_requests_total{core=\"1\"} ",
        "ringkv_shard_committed_index{core=\"0\",shard=\"2\"} ",
        "ringkv_http_requests_total{route=\"/delete\",status=\"2xx\"} ",
        "ringkv_http_request_seconds_count{route=\"/delete\"} ",
    ] {
        expect(&metrics, 200, name);
    }
    assert_eq!(checked.request(&mut http, "GET", "/openapi.json", &[], b"").json(), document);
    checked_kv(&mut checked, &mut http);
    checked.all_were_used(&["/v1/scan", "/v1/transaction", "/v1/watch"]);
}

/// Requests as load balancers, monitors and proxies send them.
#[test]
fn probes_and_proxies_are_answered() {
    let cluster = Cluster::start(Settings::default());
    for node in [2, 1] {
        until("the node to be ready", SOON, || match open(&cluster, node).get("/ready").status {
            200 => Ok(()),
            status => Err(format!("node {node}: {status}")),
        });
    }
    let mut http = open(&cluster, 1);
    for target in ["/health?t=1", "/ready?t=1", "/status?t=1", "/v1/cluster?t=1", "/health/", "//ready"] {
        assert_eq!(http.get(target).status, 200, "{target}");
        assert_eq!(http.request("HEAD", target, &[], b"").status, 200, "{target}");
    }
    let name = format!("http://{}/health", cluster.node(1).http);
    assert_eq!(http.get(&name).status, 200, "a proxy may send the whole address");
    let many: Vec<(String, String)> = (0..200).map(|n| (format!("x-proxy-{n}"), "v".to_owned())).collect();
    let many: Vec<(&str, &str)> = many.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    assert_eq!(http.request("GET", "/health", &many, b"").status, 200, "each proxy adds headers");
    for plain in ["GET /health HTTP/1.0\r\n\r\n", "OPTIONS / HTTP/1.0\r\n\r\n", "GET /ready HTTP/1.1\n\n"] {
        let mut old = open(&cluster, 2);
        old.send(plain.as_bytes());
        let status = old.receive(false).expect("an answer").status;
        assert!((200..300).contains(&status), "{plain:?}: {status}");
    }

    // A proxy that compresses answers marks their tags.
    let stored = http.request("PUT", "/v1/kv/a", &[], b"one");
    let tag = stored.header("etag").expect("a version").to_owned();
    let (weak, zipped) = (format!("W/{tag}"), format!("{}-gzip\"", tag.trim_end_matches('"')));
    for tag in [&weak, &zipped, "*"] {
        assert_eq!(http.request("GET", "/v1/kv/a", &[("if-none-match", tag)], b"").status, 304, "{tag}");
    }
    assert_eq!(http.request("PUT", "/v1/kv/a", &[("if-match", &weak)], b"two").status, 200);
    assert_eq!(http.request("PUT", "/v1/kv/a", &[("if-match", &weak)], b"three").status, 412);
    // A condition that cannot be read must not be ignored.
    assert_eq!(http.request("PUT", "/v1/kv/a", &[("if-match", "\"\u{e9}\"")], b"three").status, 400);
    assert_eq!(http.get("/v1/kv/a").body, b"two");
    // A page that was loaded through a proxy, which names itself as the host.
    let through = [("origin", "https://kv.example"), ("x-forwarded-host", "kv.example")];
    assert_eq!(http.request("GET", "/v1/kv/a", &through, b"").status, 200);
    assert_eq!(http.request("GET", "/v1/kv/a", &through[..1], b"").status, 403);
}

/// Method, target and body of each way to change the key `k`.
const WRITES: [(&str, &str, &[u8]); 4] = [
    ("POST", "/set", br#"{"key": "k", "value": "new"}"#),
    ("POST", "/raft/write", b"key=k&value=new"),
    ("PUT", "/v1/kv/k?ttl=60", b"new"),
    ("DELETE", "/delete?key=k", b""),
];

#[test]
fn conditions_hold_on_every_route_that_writes() {
    let cluster = Cluster::start(Settings::single(1));
    let mut http = open(&cluster, 1);
    let mut checked = client::Checked::new(&http.get("/openapi.json").json());
    for (method, target, body) in WRITES {
        let stored = http.request("PUT", "/v1/kv/k", &[], b"old");
        for condition in [("if-match", "\"999999\""), ("if-none-match", "*")] {
            expect(&checked.request(&mut http, method, target, &[condition], body), 412, "mismatch");
        }
        assert_eq!(http.get("/v1/kv/k").body, b"old", "{target}");
        let current = ("if-match", stored.header("etag").expect("a version"));
        let words = if method == "DELETE" { "\"deleted\":true" } else { "version" };
        expect(&checked.request(&mut http, method, target, &[current], body), 200, words);
        assert_ne!(http.get("/v1/kv/k").body, b"old", "{target}");
    }
    let weak = br#"{"key": "k", "value": "new", "consistency": "leader"}"#;
    expect(&http.request("POST", "/set", &[("if-none-match", "*")], weak), 400, "always strong");
    expect(&http.request("GET", "/get?key=k", &[("if-match", "\"1\"")], b""), 400, "only for writes");
    assert_eq!(http.get("/v1/kv/k").status, 404);
}

#[test]
fn a_partial_upload_is_refused() {
    let cluster = Cluster::start(Settings::single(1));
    let mut http = open(&cluster, 1);
    let mut checked = client::Checked::new(&http.get("/openapi.json").json());
    http.request("PUT", "/v1/kv/k", &[], b"old");
    for (method, target, body) in WRITES.into_iter().filter(|write| write.0 != "DELETE") {
        let part = ("content-range", "bytes 6-8/9");
        expect(&checked.request(&mut http, method, target, &[part], body), 400, "Content-Range");
        assert_eq!(http.get("/v1/kv/k").body, b"old", "{target}");
    }
}

#[test]
fn no_tag_matches_an_absent_key() {
    let cluster = Cluster::start(Settings::single(1));
    let mut http = open(&cluster, 1);
    for tag in ["\"0\"", "\"18446744073709551615\"", "\"9223372036854775907\""] {
        for target in ["/v1/kv/k?ttl=60", "/v1/kv/k"] {
            expect(&http.request("PUT", target, &[("if-match", tag)], b"new"), 412, "does not exist");
        }
    }
    assert_eq!(http.get("/v1/kv/k").status, 404);
}

fn checked_kv(checked: &mut client::Checked, http: &mut Http) {
    let path = kv(b"a/b\xff");
    let stored = checked.request(http, "PUT", &path, &[], b"one\0\xff");
    let version = stored.header("etag").expect("a version").to_owned();
    let read = checked.request(http, "GET", &path, &[], b"");
    assert_eq!((read.status, &read.body[..], read.header("etag")), (200, &b"one\0\xff"[..], Some(&*version)));
    let known = checked.request(http, "GET", &path, &[("if-none-match", &version)], b"");
    assert_eq!((known.status, known.body.len()), (304, 0));
    // Compare-and-swap.
    expect(&checked.request(http, "PUT", &path, &[("if-none-match", "*")], b"two"), 412, "mismatch");
    let swapped = checked.request(http, "PUT", &path, &[("if-match", &version)], b"two");
    let newer = swapped.header("etag").expect("a version").to_owned();
    let late = checked.request(http, "PUT", &path, &[("if-match", &version)], b"three");
    assert_eq!((late.status, late.header("etag")), (412, Some(&*newer)));
    assert_eq!(checked.request(http, "PUT", &path, &[("if-match", "*")], b"four").status, 200);
    // With a time to live.
    let passing = format!("{path}?ttl=300");
    let late = checked.request(http, "PUT", &passing, &[("if-match", &version)], b"five");
    assert_eq!((late.status, late.header("etag").is_some()), (412, true));
    let current = late.header("etag").expect("a version").to_owned();
    let swapped = checked.request(http, "PUT", &passing, &[("if-match", &current)], b"five");
    assert_eq!((swapped.status, swapped.header("etag").is_some()), (200, true));
    let read = checked.request(http, "GET", &path, &[], b"");
    assert_eq!((&read.body[..], read.header("etag")), (&b"five"[..], swapped.header("etag")));
    expect(&checked.request(http, "PUT", &passing, &[("if-none-match", "*")], b"six"), 412, "mismatch");
    assert_eq!(checked.request(http, "PUT", &passing, &[("if-match", "*")], b"six").status, 200);
    expect(&checked.request(http, "DELETE", &path, &[("if-match", &newer)], b""), 412, "mismatch");
    assert_eq!(checked.request(http, "DELETE", &path, &[], b"").status, 204);
    assert_eq!(checked.request(http, "DELETE", &path, &[], b"").status, 404);
    expect(&checked.request(http, "PUT", &path, &[("if-match", "*")], b"five"), 412, "does not exist");
    assert_eq!(checked.request(http, "PUT", &path, &[("if-none-match", "*")], b"six").status, 200);
    assert_eq!(
        checked.request(http, "DELETE", &format!("{path}?consistency=eventual"), &[], b"").status,
        202
    );
    let passing = kv(b"passing");
    let first = format!("{passing}?ttl=0.2");
    assert_eq!(checked.request(http, "PUT", &first, &[("if-none-match", "*")], b"x").status, 200);
    until("the key to expire", SOON, || match http.get(&passing).status {
        404 => Ok(()),
        status => Err(format!("{status}")),
    });
    // Namespaces are separate, and keys with a TTL expire.
    assert_eq!(checked.request(http, "PUT", "/v1/kv/n?namespace=3&ttl=0.2", &[], b"x").status, 200);
    assert_eq!(checked.request(http, "GET", "/v1/kv/n", &[], b"").status, 404);
    until("the key to expire", SOON, || match http.get("/v1/kv/n?namespace=3").status {
        404 => Ok(()),
        status => Err(format!("{status}")),
    });
    let head = http.request("HEAD", &path, &[], b"");
    assert!(head.body.is_empty(), "{head:?}");
    let options = http.request("OPTIONS", &path, &[], b"");
    assert_eq!((options.status, options.header("allow")), (204, Some("GET, PUT, DELETE, HEAD, OPTIONS")));
}

#[test]
fn a_scan_sees_every_key_once_page_by_page() {
    let cluster = Cluster::start(Settings { nodes: 1, ..Settings::default() });
    let mut http = open(&cluster, 1);
    let document = http.get("/openapi.json").json();
    let mut checked = client::Checked::new(&document);
    for number in 0..150 {
        let prefix = if number % 3 == 0 { "third" } else { "other" };
        assert_eq!(http.request("PUT", &format!("/v1/kv/{prefix}:{number}"), &[], b"v").status, 200);
    }
    let mut pages = |query: &str| {
        let (mut keys, mut cursor) = (Vec::new(), String::new());
        loop {
            let page =
                checked.request(&mut http, "GET", &format!("/v1/scan?{query}{cursor}"), &[], b"").json();
            for item in page["items"].as_array().expect("items") {
                keys.push(item["key"].as_str().expect("text").to_owned());
            }
            match &page["cursor"] {
                Value::String(next) => cursor = format!("&cursor={next}"),
                _ => return keys,
            }
        }
    };
    let distinct = |mut keys: Vec<String>| {
        let all = keys.len();
        keys.sort();
        keys.dedup();
        assert_eq!(keys.len(), all, "a key came twice");
        all
    };
    assert_eq!(distinct(pages("limit=7")), 150);
    assert_eq!(distinct(pages("limit=1000&values=false")), 150);
    assert_eq!(distinct(pages("limit=3&prefix=third:")), 50);
    assert_eq!(distinct(pages("limit=10&namespace=1")), 0);
    let in_order = pages("limit=1000");
    assert_eq!(pages(&format!("limit=40&start={}", in_order[60])), in_order[60..]);
}

/// Sends a request that asks for redirects and follows them. Returns the answer and the number of redirects.
fn follow(
    checked: &mut client::Checked,
    addresses: &mut BTreeMap<String, Http>,
    first: &str,
    (method, target, body): (&str, &str, &[u8]),
) -> (Response, usize) {
    let mut address = first.to_owned();
    for hops in 0..5 {
        let node =
            addresses.get_mut(&address).unwrap_or_else(|| panic!("{address} is not the address of a node"));
        let answer = checked.request(node, method, target, &[("ringkv-route", "redirect")], body);
        if answer.status != 307 {
            return (answer, hops);
        }
        let location = answer.header("location").expect("where to").to_owned();
        let rest = location.strip_prefix("http://").and_then(|rest| rest.strip_suffix(target));
        address = rest.unwrap_or_else(|| panic!("{location} is for another request")).to_owned();
        for name in ["ringkv-shard", "ringkv-leader", "ringkv-epoch"] {
            let number = answer.header(name).and_then(|text| text.parse::<u64>().ok());
            assert!(number.is_some_and(|number| number > 0), "{name}: {answer:?}");
        }
    }
    panic!("{method} {target} is sent around in circles");
}

/// Waits until the core of a connection knows these leaders. It learns those of other cores a tick later.
fn wait_for_leaders(http: &mut Http, leaders: &BTreeMap<u32, u64>) {
    until("a core to know the leaders", SOON, || {
        let map = http.get("/v1/cluster").json();
        let known = map["shards"].as_array().expect("a list").iter().map(|shard| shard["leader"].as_u64());
        if known.eq(leaders.values().copied().map(Some)) { Ok(()) } else { Err(map.to_string()) }
    });
}

/// Counts the keys of a scan that allows redirection. A busy node ends a page early.
fn count_with_redirection(http: &mut Http) -> usize {
    let (mut listed, mut next) = (0, Some(String::new()));
    while let Some(cursor) = next {
        let target = format!("/v1/scan?limit=1000{cursor}");
        let page = http.request("GET", &target, &[("ringkv-route", "redirect")], b"").json();
        listed += page["items"].as_array().expect("items").len();
        next = page["cursor"].as_str().map(|cursor| format!("&cursor={cursor}"));
    }
    listed
}

#[test]
fn redirection_to_the_leader_on_request() {
    let cluster = Cluster::start(Settings { shards: 4, cores: 2, ..Settings::steady() });
    let leaders = cluster.wait_for_preferred_leaders();
    let mut http = open(&cluster, 1);
    let mut checked = client::Checked::new(&http.get("/openapi.json").json());
    // Use one connection to each node for everything: an unread body must not be taken for the next request.
    let mut addresses: BTreeMap<_, _> =
        [1, 2, 3].map(|node| (cluster.node(node).http.to_string(), open(&cluster, node))).into();
    wait_for_leaders(&mut http, &leaders);
    addresses.values_mut().for_each(|node| wait_for_leaders(node, &leaders));
    let first = cluster.node(1).http.to_string();
    let (mut here, mut elsewhere) = (0, Vec::new());
    for number in 0..24 {
        let (path, value) = (format!("/v1/kv/r%ff{number}"), vec![b'v'; 100 + number]);
        let put = ("PUT", &*format!("{path}?ttl=500"), &*value);
        let (stored, hops) = follow(&mut checked, &mut addresses, &first, put);
        assert_eq!(stored.status, 200, "{stored:?}");
        if hops == 0 {
            here += 1;
        } else {
            elsewhere.push(path.clone());
        }
        let (read, hops_again) = follow(&mut checked, &mut addresses, &first, ("GET", &path, b""));
        // A redirection may lead to a node that has just handed over.
        assert_eq!((read.body, hops_again > 0), (value.clone(), hops > 0));
        // Any replica may answer this request, and every node has one.
        let read = follow(
            &mut checked,
            &mut addresses,
            &first,
            ("GET", &format!("{path}?consistency=follower"), b""),
        );
        assert_eq!((read.0.body, read.1), (value, 0));
        // The key is in the body.
        let set = json!({ "key": format!("s{number}"), "value": "x" }).to_string();
        assert_eq!(
            follow(&mut checked, &mut addresses, &first, ("POST", "/set", set.as_bytes())).0.status,
            200
        );
        let form = format!("key=s{number}&value=y");
        let written = follow(&mut checked, &mut addresses, &first, ("POST", "/raft/write", form.as_bytes()));
        assert_eq!(written.0.status, 200, "{:?}", written.0);
        let delete = ("DELETE", &*format!("/delete?key=s{number}"), &b""[..]);
        expect(&follow(&mut checked, &mut addresses, &first, delete).0, 200, "\"deleted\":true");
    }
    assert!(here >= 2 && elsewhere.len() >= 8, "{here} led by node 1, {} by others", elsewhere.len());
    // Without the header, and for requests without a key, this node answers for the whole cluster.
    assert_eq!(http.get(&elsewhere[0]).status, 200);
    assert_eq!(count_with_redirection(&mut http), 24);
    expect(&http.request("GET", "/health", &[("ringkv-route", "nearest")], b""), 400, "RingKV-Route");
    // The node does not ask for a body that waits for `100-continue`, and does not read one that exceeds
    // every limit.
    for (header, length) in [("expect: 100-continue", 500_000), ("accept: */*", 1 << 30)] {
        let mut waiting = open(&cluster, 1);
        let head = format!("PUT {} HTTP/1.1\r\nhost: x\r\nringkv-route: redirect\r\n", elsewhere[0]);
        waiting.send(format!("{head}content-length: {length}\r\n{header}\r\n\r\n").as_bytes());
        let answer = waiting.receive(false).expect("an answer");
        assert_eq!((answer.status, answer.header("connection")), (307, Some("close")), "{header}");
    }
}

/// curl waits for `100 Continue` before it sends the body, also after a redirect.
#[test]
fn curl_follows_redirects_with_a_body() {
    let cluster = Cluster::start(Settings::default());
    cluster.wait_for_preferred_leaders();
    let value = "v".repeat(100_000);
    for number in 0..8 {
        let target = format!("/v1/kv/large{number}");
        let mut curl = Command::new("curl");
        curl.args(["-sSfL", "--max-time", "20", "-X", "PUT", "-H", "ringkv-route: redirect"]);
        curl.args(["-H", "expect: 100-continue", "--data-binary", &value]);
        let output =
            curl.arg(format!("http://{}{target}", cluster.node(1).http)).output().expect("curl starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(open(&cluster, 2).get(&target).body, value.as_bytes());
    }
}

#[test]
fn writers_outlive_the_loss_of_leaders() {
    let mut cluster = Cluster::start(Settings { shards: 3, ..Settings::default() });
    let mut http = open(&cluster, 1);
    for number in 0..30 {
        assert_eq!(http.request("PUT", &format!("/v1/kv/before{number}"), &[], b"v").status, 200);
    }
    cluster.node_mut(2).kill();
    let mut stored = Vec::new();
    for number in 0..60 {
        let put = http.request("PUT", &format!("/v1/kv/after{number}"), &[], number.to_string().as_bytes());
        // 504 means that the leader died during the write. No other error is allowed, because the node waits
        // for the election.
        assert!(put.status == 200 || put.status == 504, "{put:?}");
        if put.status == 200 {
            stored.push(number);
        }
    }
    assert!(stored.len() >= 50, "only {} of 60 writes were acknowledged", stored.len());
    cluster.node_mut(2).start();
    let mut other = open(&cluster, 3);
    for number in stored {
        let read = other.get(&format!("/v1/kv/after{number}"));
        assert_eq!(read.body, number.to_string().as_bytes(), "{read:?}");
    }
    cluster.wait_until_all_shards_have_leaders();
    let answer = until("node 2 to serve requests", SOON, || {
        // Its port is open before that, for health checks.
        let mut back = Http::try_connect(cluster.node(2).http, SOON).map_err(|error| error.to_string())?;
        let answer = back.get("/get?key=before7");
        if answer.status == 503 { Err(format!("{answer:?}")) } else { Ok(answer) }
    });
    assert_eq!(answer.json()["value"], "v");
}

#[test]
fn invalid_requests_get_errors_and_affect_no_other_client() {
    let cluster = Cluster::start(Settings::single(1));
    let mut other_client = open(&cluster, 1);
    assert_eq!(other_client.request("PUT", "/v1/kv/k", &[], b"v").status, 200);
    let value_max = usize::try_from(MIB).unwrap();
    // Announced length, body never sent: refused before anything is read or buffered.
    let mut announced = open(&cluster, 1);
    let before = cluster.node(1).resident_bytes();
    announced.send(b"PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 1073741824\r\n\r\n");
    expect(&announced.receive(false).expect("an answer"), 413, "larger than 1048576 bytes");
    // No announced length: refused when the limit is exceeded.
    let mut chunked = open(&cluster, 1);
    chunked.send(b"PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n");
    let chunk = [b"10000\r\n".to_vec(), vec![b'x'; 65536], b"\r\n".to_vec()].concat();
    for _ in 0..=value_max / 65536 {
        chunked.send(&chunk);
    }
    expect(&chunked.receive(false).expect("an answer"), 413, "too_large");
    let growth = cluster.node(1).resident_bytes().saturating_sub(before);
    assert!(growth < 64 * MIB, "{growth} bytes for bodies that were refused");
    // The largest allowed value, and one byte more.
    assert_eq!(other_client.request("PUT", "/v1/kv/big", &[], &vec![7; value_max]).status, 200);
    assert_eq!(other_client.get("/v1/kv/big").body.len(), value_max);
    expect(&open(&cluster, 1).request("PUT", "/v1/kv/big", &[], &vec![7; value_max + 1]), 413, "too_large");
    expect(&open(&cluster, 1).request("POST", "/set", &[], b"{\"key\": 5}"), 400, "body");
    expect(&other_client.request("GET", "/v1/kv/k?constency=stale", &[], b""), 400, "constency");
    expect(
        &other_client.request("GET", "/get?key=k", &[("origin", "http://evil.example")], b""),
        403,
        "evil",
    );
    let long_key = format!("/get?key={}", "k".repeat(65_000));
    assert_eq!(other_client.get(&long_key).status, 404, "a key that is long and allowed");
    for garbage in [&b"\x16\x03\x01\x02\x00\x01\x00\r\n\r\n"[..], b"GET\r\n\r\n", b"GET / HTTP/9.9\r\n\r\n"] {
        let mut wrong = open(&cluster, 1);
        wrong.send(garbage);
        assert_eq!(wrong.receive(false).expect("an answer").status, 400);
    }
    let mut long_head = open(&cluster, 1);
    long_head.send(format!("GET / HTTP/1.1\r\nhost: {}\r\n\r\n", "h".repeat(200_000)).as_bytes());
    assert_eq!(long_head.receive(false).expect("an answer").status, 431);
    assert_eq!(other_client.get("/v1/kv/k").body, b"v");
}

#[test]
fn pipelines_half_closed_sockets_and_many_connections_are_served() {
    let cluster = Cluster::start(Settings {
        nodes: 1,
        shards: 2,
        cores: 2,
        connections_max: 300,
        ..Settings::default()
    });
    let mut pipeline = open(&cluster, 1);
    let mut requests = Vec::new();
    for number in 0..200 {
        let body = format!("value {number}");
        requests.extend_from_slice(
            format!(
                "PUT /v1/kv/p{number} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            )
            .as_bytes(),
        );
        requests.extend_from_slice(format!("GET /v1/kv/p{number} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes());
    }
    pipeline.send(&requests);
    pipeline.finish_sending();
    for number in 0..200 {
        assert_eq!(pipeline.receive(false).expect("an answer").status, 200);
        let read = pipeline.receive(false).expect("answers come in order");
        assert_eq!(read.body, format!("value {number}").as_bytes());
    }
    // Idle connections do not affect others, up to the limit. Beyond the limit, new connections get an error,
    // and probes still get answers.
    let idle: Vec<Http> = (0..290).map(|_| open(&cluster, 1)).collect();
    let mut more = Vec::new();
    let refused = until("a connection to be turned away", SOON, || {
        let mut one_more = open(&cluster, 1);
        one_more.send(b"GET /v1/kv/p1 HTTP/1.1\r\nhost: x\r\n\r\n");
        match one_more.receive(false) {
            Ok(response) if response.status == 503 => Ok(response),
            // Keep the connection open, so that the limit is reached.
            other => {
                more.push(one_more);
                Err(format!("{other:?}"))
            }
        }
    });
    assert_eq!(refused.header("retry-after"), Some("1"));
    expect(&refused, 503, "limits.connections_max");
    for probe in ["/health", "/ready", "/metrics"] {
        assert_eq!(open(&cluster, 1).get(probe).status, 200, "{probe}");
    }
    drop((idle, more));
    until("the connections to be released", SOON, || {
        let mut http = open(&cluster, 1);
        match http.try_get("/health") {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn slow_clients_are_disconnected() {
    let cluster = Cluster::start(Settings::single(1));
    let begun = Instant::now();
    let mut half_head = open(&cluster, 1);
    half_head.send(b"GET /health HTTP/1.1\r\nhost:");
    // A client that never reads: the node stops producing answers, and its memory does not grow.
    let mut slow_reader = open(&cluster, 1);
    let value = vec![7; usize::try_from(MIB).unwrap()];
    assert_eq!(slow_reader.request("PUT", "/v1/kv/big", &[], &value).status, 200);
    let before = cluster.node(1).resident_bytes();
    slow_reader.send(&b"GET /v1/kv/big HTTP/1.1\r\nhost: x\r\n\r\n".repeat(500));
    expect(&half_head.receive(false).expect("an answer"), 408, "too_slow");
    assert!(begun.elapsed() >= Duration::from_secs(9), "cut off after {:?}", begun.elapsed());
    let growth = cluster.node(1).resident_bytes().saturating_sub(before);
    assert!(growth < 64 * MIB, "{growth} bytes for a client that reads nothing");
    until("the slow client to be disconnected", Duration::from_secs(60), || match slow_reader.is_reset() {
        true => Ok(()),
        false => Err("its connection is open".to_owned()),
    });
    assert_eq!(open(&cluster, 1).get("/health").status, 200);
}

#[test]
fn the_longest_target_is_the_documented_one() {
    let row = include_str!("../../docs/http.md").lines().find(|line| line.contains("status 414"));
    let limit = row.expect("docs/http.md states the limit").replace(',', "");
    let limit: usize = limit.split(' ').find_map(|word| word.parse().ok()).expect("a number of bytes");
    let cluster = Cluster::start(Settings::single(1));
    let status = |bytes: usize| open(&cluster, 1).get(&format!("/{}", "x".repeat(bytes - 1))).status;
    assert_eq!((status(limit), status(limit + 1)), (404, 414));
}
