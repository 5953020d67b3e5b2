//! Transactions over several shards through the Rust client, HTTP and the command line.
//!
//! Of four shards, the key `b` is in the first, and `a` in the last.

use std::time::Duration;

use ringkv::{
    Client, Command, Comparison, Error, Expected, Mutation, MutationOutcome, PutOptions, Swap, Transaction,
    WriteConsistency,
};
use serde_json::{Value, json};

use crate::client::{Checked, Http};
use crate::cluster_watch::connect;
use crate::harness::{Cluster, MIB, Redis, Said, Secured, Settings, exchange, until};

const SOON: Duration = Duration::from_secs(30);

fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    Command::new(words.next().expect("a name")).args(words)
}

fn transaction(lines: &[&str]) -> Transaction {
    lines.iter().map(|line| command(line)).fold(Transaction::new(), Transaction::command)
}

#[test]
fn rust_client_spans_shards() {
    let cluster = Cluster::start(Settings::default());
    let (runtime, client) = connect(&cluster);
    runtime.block_on(async {
        commands_span_shards(&client.with_namespace(200)).await;
        conditions_decide(&client).await;
    });
}

async fn commands_span_shards(client: &Client) {
    // The client knows only the first key of this command.
    assert_eq!(client.transaction(transaction(&["MSET a 10 b 0"])).await, Ok(Some(())));
    let version = client.get("a").await.unwrap().map(|value| value.version);
    let transfer = transaction(&["DECRBY a 3", "INCRBY b 3"]).watch("a", version);
    assert_eq!(client.transaction(transfer.clone()).await, Ok(Some((7, 3))));
    assert_eq!(client.transaction::<()>(transfer).await, Ok(None));
    assert_eq!(client.transaction(transaction(&["GET b", "MGET a b"])).await, Ok(Some((3, vec![7, 3]))));
    let renamed = client.transaction::<()>(transaction(&["RENAME a b"])).await;
    assert!(renamed.as_ref().is_err_and(|error| !error.may_have_executed()), "{renamed:?}");
    let script = transaction(&["EVAL return(1) 1 a", "DEL b"]);
    let refused = client.transaction::<()>(script.clone()).await;
    assert!(matches!(&refused, Err(Error::Command(why)) if why.contains("had no effect")), "{refused:?}");
    let script = script.if_version("a", Comparison::Greater, 0);
    assert!(matches!(client.transaction::<()>(script).await, Err(Error::Refused(_))));
}

async fn conditions_decide(client: &Client) {
    use Comparison::{Equal, Greater, Less, NotEqual};
    let version = client.put("a", "m").await.unwrap();
    let (count, mut executed) = (|| transaction(&["INCR b"]), 0);
    for (guarded, holds) in [
        (count().if_version("a", Equal, version), true),
        (count().if_version("a", NotEqual, version), false),
        (count().if_version("a", Less, version + 1), true),
        (count().if_version("a", Greater, version), false),
        (count().if_version("missing", Equal, 0), true),
        (count().if_value("a", Equal, "m").if_value("a", Less, "n").if_value("a", Greater, "l"), true),
        (count().if_value("a", Equal, "m").if_value("a", NotEqual, "m"), false),
        (count().if_value("missing", NotEqual, "m"), false),
        (count().if_version("b", Greater, 0), true),
    ] {
        executed += i32::from(holds);
        assert_eq!(
            client.transaction(guarded.clone()).await,
            Ok(holds.then_some((executed,))),
            "{guarded:?}"
        );
    }
}

#[test]
fn rust_client_reaches_a_redis_database() {
    let cluster = Cluster::start(Settings { nodes: 1, one_shard: true, ..Settings::default() });
    let (runtime, namespace) = connect(&cluster);
    let client = namespace.with_redis_database(3);
    let mut redis = Redis::when_serving(cluster.node(1).resp_one_shard, 0);
    redis.ask("SELECT 3");
    redis.ask("SET greeting hello");
    runtime.block_on(async {
        assert_eq!(client.get("greeting").await.unwrap().unwrap().data, "hello");
        assert_eq!(client.with_namespace(3).exists("greeting").await, Ok(false));
        assert!(matches!(namespace.with_redis_database(19).get("greeting").await, Err(Error::Refused(_))));
        for client in [&namespace, &client] {
            strings_behave(client).await;
            conditions_decide(client).await;
        }
        assert_eq!(
            client.transaction(transaction(&["RENAME a b", "EVAL return(1) 2 a b"])).await,
            Ok(Some((true, 1)))
        );
        let keys = client.scan_prefix("").sorted().try_collect().await.unwrap();
        assert_eq!(Vec::from_iter(keys.into_iter().map(|item| item.key)), ["b", "greeting"]);
        let mut watch = client.watch("job").start().await.unwrap();
        let lock = client.lock("job", SOON).await.unwrap();
        assert_eq!(watch.next().await.unwrap().name(), "put");
        assert_eq!(lock.release().await, Ok(true));
        assert_eq!(client.execute(command("BLPOP a c 0.05")).await, Ok(None::<()>));
        assert_eq!(client.delete_prefix("g").await, Ok(1));
    });
    assert_eq!(
        redis.ask("MGET b greeting"),
        ringkv::Reply::Array(vec![ringkv::Reply::bulk("m"), ringkv::Reply::Null])
    );
    // A get and a put need the same permissions as in a namespace.
    for (user, may_write) in [("set", true), ("get", false)] {
        assert_eq!(redis.ask(&format!("ACL SETUSER {user} on >secret ~b +{user}")), ringkv::Reply::OK);
        let config = ringkv::Config::new(&cluster.node(1).binary.to_string()).login(user, "secret");
        runtime.block_on(async {
            let client = Client::connect(config).await.unwrap().with_redis_database(3);
            assert_eq!(client.put("b", "n").await.is_ok(), may_write);
            assert_eq!(client.get("b").await.is_ok(), !may_write);
            assert!(client.execute::<u64>(command("RINGKV.VERSION a")).await.is_err());
        });
    }
}

/// Checks what is the same in both kinds of databases.
async fn strings_behave(client: &Client) {
    let mismatch = |current| Ok(Swap::Mismatch { current });
    assert_eq!(client.compare_and_swap("{k}", Expected::Version(0), "1").await, mismatch(None));
    let options = PutOptions { ttl: Some(Duration::from_secs(900)), ..PutOptions::default() };
    let version = client.put_with("{k}", "1", options).await.unwrap();
    assert!(client.execute::<i64>(command("TTL {k}")).await.unwrap() > 0);
    for wrong in [Expected::Absent, Expected::Version(version + 1), Expected::Value("2".into())] {
        assert_eq!(client.compare_and_swap("{k}", wrong, "3").await, mismatch(Some(version)));
    }
    let swapped = client.compare_and_swap("{k}", Expected::Value("1".into()), "2").await;
    let value = client.get("{k}").await.unwrap().unwrap();
    assert_eq!((swapped, &value.data[..]), (Ok(Swap::Done { version: value.version }), &b"2"[..]));
    assert!(client.get_stale("{k}").await.unwrap().1.is_some());
    let batch = |expected| {
        let put = Mutation::Put { key: "{k}2".into(), value: "v".into(), ttl_ms: Some(u64::MAX) };
        let swap = Mutation::CompareAndSwap { key: "{k}".into(), expected, new: None };
        client.batch(vec![put, swap], WriteConsistency::Strong)
    };
    let refused = [MutationOutcome::NotApplied, MutationOutcome::NotSwapped { current: Some(value.version) }];
    assert_eq!(batch(Expected::Absent).await.unwrap(), refused);
    assert_eq!(client.exists("{k}2").await, Ok(false));
    let done = batch(Expected::Version(value.version)).await.unwrap();
    let version = client.get("{k}2").await.unwrap().unwrap().version;
    assert_eq!(done, [MutationOutcome::Put { version }, MutationOutcome::Swapped { version }]);
    assert_eq!([client.delete("{k}").await, client.delete("{k}2").await], [Ok(false), Ok(true)]);
    assert_eq!(client.execute(command("SADD {k} a")).await, Ok(1));
    assert!(matches!(client.get("{k}").await, Err(Error::Refused(why)) if why.contains("WRONGTYPE")));
    assert_eq!(client.delete("{k}").await, Ok(true));
}

#[test]
fn http_delivers_the_replies_of_a_write_at_the_memory_limit() {
    let cluster =
        Cluster::start(Settings { nodes: 1, cores: 1, inflight_bytes_max: 4 * MIB, ..Settings::default() });
    let open = || Http::connect(cluster.node(1).http, SOON);
    let value = vec![b'v'; 1 << 20];
    assert_eq!(open().request("PUT", "/v1/kv/long", &[], &value).status, 200);
    // Bodies that lack their last byte keep their memory.
    let mut unfinished = Vec::new();
    until("the memory for bodies to be used up", SOON, || {
        let mut http = open();
        http.send(
            format!("PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\ncontent-length: {MIB}\r\n\r\n").as_bytes(),
        );
        http.send(&value[1..]);
        unfinished.push(http);
        let status = open().get("/v1/kv/long").status;
        if status == 503 { Ok(()) } else { Err(format!("a long read has status {status}")) }
    });
    let body = json!({"then": [["GETDEL", "long"]]}).to_string();
    let response = open().request("POST", "/v1/transaction", &[], body.as_bytes());
    assert_eq!(response.status, 200);
    assert_eq!(response.json()["replies"][0].as_str().map(str::len), Some(value.len()));
}

#[test]
fn http_spans_shards() {
    let cluster = Cluster::start(Settings::default());
    let mut http = Http::connect(cluster.node(2).http, SOON);
    let mut checked = Checked::new(&http.get("/openapi.json").json());
    let mut post = |query: &str, body: Value| {
        let target = format!("/v1/transaction{query}");
        // A status of 413 ends the connection.
        let mut http = Http::connect(cluster.node(2).http, SOON);
        let response = checked.request(&mut http, "POST", &target, &[], body.to_string().as_bytes());
        (response.status, response.json())
    };
    let binary = json!({"base64": "/wA="});
    assert_eq!(post("", json!({"then": [["MSET", "a", 10, "b", 1], ["RINGKV.VERSION", "a"]]})).0, 400);
    assert_eq!(post("", json!({"then": [["SPUBLISH", "news", "x"]]})).0, 400);
    assert_eq!(post("", json!({"then": [["MSET", "a", 10, "b", binary]]})).0, 200);
    let (_, stored) = post("", json!({"then": [["GET", "b"], ["RINGKV.VERSION", "a"]]}));
    let guarded = json!({
        "if": [{"key": "a", "version": stored["replies"][1]}, {"key_base64": "Yg==", "operator": ">", "value": "z"}],
        "then": [["INCRBY", "a", -3], ["INCR", "b"], ["MGET", "b", "missing"]],
    });
    let replies = json!([7, {"error": "ERR value is not an integer or out of range"}, [binary, null]]);
    assert_eq!(post("", guarded.clone()), (200, json!({"replies": replies})));
    assert_eq!(post("", guarded).0, 412);

    let long = "x".repeat(4000);
    let (status, problem) = post("", json!({"then": [["DEL", "a"], ["SET", "b", long], ["LCS", "b", "b"]]}));
    assert!(status == 413 && problem["message"].to_string().contains("had no effect"), "{problem}");
    let read = json!([["GET", "a"], ["EXISTS", "b"]]);
    assert_eq!(post("", json!({"then": read})).1, json!({"replies": ["7", 1]}));
    assert_eq!(post("", json!({"then": read, "namespace": 1})).1, json!({"replies": [null, 0]}));
    let absent = json!({"if": [{"key": "b", "version": 0}], "then": [["INCR", "a"], ["RENAME", "a", "b"]]});
    assert_eq!(post("?one_shard=true", absent.clone()), (200, json!({"replies": [1, "OK"]})));
    assert_eq!(post("?one_shard=true", absent).0, 412);

    let body = br#"{"then": [["INCR", "a"]]}"#;
    assert_eq!(http.request("POST", "/v1/transaction", &[("if-match", "*")], body).status, 400);
    let foreign = [("origin", "http://elsewhere.example")];
    assert_eq!(http.request("POST", "/v1/transaction", &foreign, body).status, 403);
    let follower = cluster.wait_until_all_shards_have_leaders()[&4] % 3 + 1;
    let (mut http, redirect) =
        (Http::connect(cluster.node(follower).http, SOON), [("ringkv-route", "redirect")]);
    assert_eq!(http.request("POST", "/v1/transaction", &redirect, body).status, 307);
}

#[test]
fn http_checks_each_condition_and_command() {
    let cluster = Secured::start("--tls");
    cluster.add_user("reader", "+get ~a ~b");
    cluster.add_user("writer", "+set ~a ~b");
    let on = |key: &str| json!([{"key": key, "version": 0}]);
    for (user, body, status) in [
        ("reader", json!({"if": on("a"), "then": [["GET", "b"]]}), "200"),
        ("reader", json!({"if": on("c"), "then": [["GET", "b"]]}), "403"),
        ("reader", json!({"then": [["GET", "a"], ["SET", "b", 1]]}), "403"),
        ("writer", json!({"if": on("a"), "then": [["SET", "b", 1]]}), "403"),
        ("writer", json!({"then": [["SET", "a", 1], ["SET", "c", 1]]}), "403"),
        ("writer", json!({"then": [["SET", "a", 1], ["SET", "b", 1]]}), "200"),
    ] {
        let request = format!(
            "POST /v1/transaction HTTP/1.1\r\nauthorization: Bearer {user}:{user}-password\r\ncontent-length: {}\r\n\r\n{body}",
            body.to_string().len()
        );
        let response = exchange(cluster.nodes[0].http, Some(&cluster.tls()), request);
        let response = String::from_utf8_lossy(&response);
        assert_eq!(&response[9..12], status, "{user}: {body}: {response}");
    }
}

#[test]
fn command_line_spans_shards() {
    let cluster = Cluster::start(Settings::default());
    let at_limit = format!("DEL a\nSET b {}\nLCS b b", "x".repeat(4000));
    for (arguments, input, code, begins) in [
        (r#"--if-version|a|=|0|SET a -5|SET b "x y\xff""#, "", 0, "OK\nOK\n"),
        ("--if-version|a|=|0|DEL a b", "", 1, "ringkv: a condition is false"),
        ("--if-value|a|=|-5|--if-value|b|<|x|--output|json|DEL a b", "", 1, "{\"executed\":false}\n"),
        ("--if-value|a|=|-5|--if-version|b|>|0", "INCR a\n\nGET b\nGET c", 0, "-4\nx y\\xff\n(nil)\n"),
        ("--output|json|MGET a b", "", 0, r#"{"executed":true,"replies":[["-4",{"hex":"782079ff"}]]}"#),
        ("INCR a|INCR b", "", 5, "-3\n(error) ERR value is not an integer"),
        ("", &at_limit, 3, "ringkv: Transaction discarded at a limit"),
        ("", "*2\r\n$3\r\nGET\r\n$1\r\na\r\n", 0, "-3\n"),
        ("", "\u{feff}GET a\r\nGET c\r\n", 0, "-3\n(nil)\n"),
        ("", "GET a\n\nSET a", 2, "ringkv: line 3: wrong number of arguments"),
        ("--one-shard|--if-version|a|=|0|INCR a|RENAME a b", "", 0, "1\nOK\n"),
        ("--namespace|1|EXISTS a b", "", 0, "0\n"),
        ("", "", 2, "ringkv: a transaction needs at least one command"),
        ("", "*2\r\n$3\r\nGET\r\n", 2, "ringkv: "),
        ("SET|a|1", "", 2, "ringkv: command 1: wrong number of arguments"),
        ("GET a\nDEL b", "", 2, "ringkv: a command must be one line"),
        ("SET a \"1", "", 2, "ringkv: cannot read the commands"),
        ("--if-version|a|==|1|GET a", "", 2, "ringkv: the operator"),
        ("--if-version|a|=|x|GET a", "", 2, "ringkv: `x` is not a version"),
    ] {
        let mut command = cluster.command(["transaction"]);
        let said = Said::fed(command.args(arguments.split_terminator('|')), input.as_bytes()).exits(code);
        assert!(said.all().starts_with(begins), "{arguments}: {}", said.all());
    }
}

#[test]
fn publish_counts_the_subscribers() {
    let cluster = Cluster::start(Settings { nodes: 1, ..Settings::default() });
    let (runtime, client) = connect(&cluster);
    let mut subscriber = Redis::connect(cluster.node(1).resp);
    subscriber.ask("SUBSCRIBE news");
    let run = |transaction| runtime.block_on(client.transaction::<Vec<i64>>(transaction));
    let lines = ["PUBLISH other x", "INCRBY a 5", "publish news x", "SPUBLISH news x", "INCRBY a 2"];
    assert_eq!(run(transaction(&lines)), Ok(Some(vec![0, 5, 1, 0, 7])));
    let guarded =
        transaction(&["INCRBY b 4", "PUBLISH news x", "INCR a"]).if_version("a", Comparison::Greater, 0);
    assert_eq!(run(guarded), Ok(Some(vec![4, 1, 8])));
}

#[test]
fn counting_subscribers_changes_no_other_reply_of_a_forwarded_pipeline() {
    let cluster = Cluster::start(Settings { nodes: 3, ..Settings::default() });
    let mut subscriber = Redis::connect(cluster.node(1).resp);
    subscriber.ask("SUBSCRIBE news");
    for node in 1..=3 {
        let mut client = Redis::connect(cluster.node(node).resp);
        client.ask("SET {a}lock held");
        let take = "SETNX {a}lock mine";
        let replies = client.ask_all(&["MULTI", "INCR {a}n", "PUBLISH news x", "EXEC", take, take, take]);
        assert_eq!(replies[4..], vec![net::resp::Value::Integer(0); 3], "node {node}: {replies:?}");
    }
}
