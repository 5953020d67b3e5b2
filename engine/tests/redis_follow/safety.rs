//! A move neither loses, overwrites nor leaves out data without an error.

use std::io::{Read, Write};
use std::net::TcpStream;

use net::ClientError;
use net::protocol::Refusal;
use net::resp::Value;

use super::{arrives, follow, has, load, redis_cluster, start};
use crate::harness::{
    Cluster, Process, Redis, SOON, Settings, Signal, Source, cut_at, load_command, scratch, until,
    with_client,
};

#[track_caller]
pub fn is_refused(reply: &Value) {
    let is_it = |text: &str| text.starts_with("READONLY") && text.contains("ringkv load --abandon");
    assert!(matches!(reply, Value::Error(text) if is_it(text)), "{reply:?}");
}

fn one_shard(cluster: &Cluster) -> Redis {
    Redis::connect(cluster.node(1).resp_one_shard)
}

/// Returns the command that loads a library whose one function has its name.
fn library(name: &str, result: u32) -> String {
    format!(
        "FUNCTION LOAD REPLACE #!lua\tname={name}\nredis.register_function('{name}',function()\treturn\t{result}\tend)"
    )
}

pub fn replica_of(master: &Source) -> Source {
    let options = format!("--replicaof {} {}", master.address.ip(), master.address.port());
    let replica = Source::start(Source::SYSTEM, &options);
    until("the replica", SOON, || match master.client().ask_all(&["SET first 1", "WAIT 1 1000"]).pop() {
        Some(Value::Integer(1)) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    replica
}

/// Tries each kind of write in database 0, which has the keys `{a}n` and `{a}list`.
fn refuses_all_writes(mut client: Redis) {
    let staged = "EVAL for\ti=1,9\tdo\tredis.call('set',KEYS[1],string.rep(i,60000))\tend 1 {a}n";
    for write in [
        "SET order:1 new",
        "INCR {a}n",
        "DEL {a}n",
        "MSET a 1 b 2 c 3 d 4",
        "EXPIRE {a}n 1",
        "BLPOP {a}list 1",
        "EVAL return\tredis.call('incr',KEYS[1]) 1 {a}n",
        staged,
        "FLUSHDB",
        "FLUSHALL",
    ] {
        is_refused(&client.ask(write));
    }
    is_refused(&client.ask_all(&["MULTI", "INCR a", "INCR b", "INCR c", "EXEC"])[4]);
    let replies = client.ask_all(&["SET {a}1 1", "SET {a}2 2", "GET {a}n", "SET {a}3 3"]);
    [0, 1, 3].into_iter().for_each(|at| is_refused(&replies[at]));
    assert_eq!(replies[2], Value::bulk("1"));
    assert_eq!(client.ask("EVAL return\tredis.call('llen',KEYS[1]) 1 {a}list"), Value::Integer(1));
    assert_eq!(client.ask_all(&["SELECT 1", "SET {a}own 1"]), [Value::OK; 2]);
}

#[test]
fn target_refuses_other_writers_until_the_move_ends() {
    let settings = Settings { nodes: 1, shards: 3, one_shard: true, ..Settings::steady() };
    let mut cluster = Cluster::start(Settings { value_bytes_max: 64 << 10, ..settings });
    let source = Source::start(Source::SYSTEM, "");
    source.client().ask_all(&["SET {a}n 1", "RPUSH {a}list x"]);
    let moves = [format!("{}/0", source.url()), format!("{}/0 --sharded", source.url())];
    let mut followers = moves.each_ref().map(|it| follow(&cluster, it));
    followers.iter().for_each(|it| it.wait_to_say("is complete"));
    refuses_all_writes(one_shard(&cluster));
    let mut plain = Redis::connect(cluster.node(1).resp);
    refuses_all_writes(Redis::connect(cluster.node(1).resp));
    for write in ["MOVE {a}own 0", "COPY {a}own {a}own DB 0"] {
        is_refused(&plain.ask_all(&["SELECT 1", write])[1]);
    }
    let puts = with_client(cluster.endpoints(), async |client| {
        futures_lite::future::zip(client.put("{a}1", "1"), client.put("{a}2", "2")).await
    });
    for put in [puts.0, puts.1] {
        assert!(matches!(put, Err(ClientError::Refused(Refusal::Conflict { .. }))), "{put:?}");
    }
    let (mut http, mut response) =
        (TcpStream::connect(cluster.node(1).http).expect("it listens"), String::new());
    let request =
        "PUT /v1/kv/a HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: 1\r\n\r\n1";
    http.write_all(request.as_bytes()).and_then(|()| http.read_to_string(&mut response)).expect("a response");
    has(&response, &["409", "READONLY"]);

    cut_at(&cluster, 16_383);
    cluster.node_mut(1).kill();
    cluster.node_mut(1).start();
    cluster.wait_until_all_shards_have_leaders();
    let mut plain = Redis::connect(cluster.node(1).resp);
    (0..20).for_each(|key| is_refused(&plain.ask(&format!("SET {key} 1"))));
    is_refused(&one_shard(&cluster).ask("SET order:1 new"));
    moves.iter().for_each(|it| has(&load(&cluster, 0, &format!("{it} --compare")), &["equal in all 2 keys"]));

    load(&cluster, 0, &format!("{} --finish", moves[0]));
    assert_eq!(one_shard(&cluster).ask("INCR {a}n"), Value::Integer(2));
    is_refused(&plain.ask("INCR {a}n"));
    load(&cluster, 0, "--abandon --sharded --namespace 0");
    (0..20).for_each(|key| assert_eq!(plain.ask(&format!("SET {key} 1")), Value::OK));
    assert_eq!(followers.each_mut().map(Process::wait_exit), [Some(0), Some(1)]);
    assert_eq!(plain.ask("INCR {a}n"), Value::Integer(2));
}

#[test]
fn new_leader_refuses_other_writers() {
    let (mut cluster, source) = (start(3), Source::start(Source::SYSTEM, ""));
    let follower = follow(&cluster, &format!("{}/0", source.url()));
    follower.wait_to_say("is complete");
    drop(follower);
    let leader = cluster.wait_until_all_shards_have_leaders()[&1];
    cluster.node_mut(leader).kill();
    let mut client = Redis::connect(cluster.node(leader % 3 + 1).resp_one_shard);
    is_refused(&until("a new leader", SOON, || match client.ask("SET order:1 new") {
        Value::Error(text) if !text.contains("READONLY") => Err(text),
        reply => Ok(reply),
    }));
}

#[test]
fn copy_survives_a_server_that_restarts_empty() {
    let (cluster, source) = (start(1), Source::start(Source::SYSTEM, ""));
    source.client().ask("EVAL for\ti=1,1000\tdo\tredis.call('set',i,i)\tend 0");
    let mut follower = follow(&cluster, &source.url());
    follower.wait_to_say("is complete");
    is_refused(&one_shard(&cluster).ask("SET order:1 new"));
    let address = source.address;
    drop(source);
    let mut restart = std::process::Command::new(Source::SYSTEM);
    let dir = scratch();
    restart.args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()]);
    restart.args(["--protected-mode", "no"]).current_dir(dir.path());
    let source = Process::start(restart);
    assert_eq!(follower.wait_exit(), Some(1));
    has(&follower.log(), &["restarted or replaced", "nothing was deleted", "--abandon"]);
    for task in ["--follow", "--finish", "--output=text"] {
        has(&load(&cluster, 1, &format!("redis://{address} {task}")), &["nothing was deleted"]);
    }
    has(&load(&cluster, 1, &format!("redis://{address}/0 --namespace 5 --replace")), &["is under way"]);
    drop(source);
    has(&load(&cluster, 0, "--abandon --one-shard --namespace 5"), &["the copied keys stay"]);
    let replies = one_shard(&cluster).ask_all(&["SET order:1 new", "DBSIZE", "SELECT 15", "SET a 1"]);
    assert_eq!(replies, [Value::OK, Value::Integer(1001), Value::OK, Value::OK]);
    has(&load(&cluster, 1, "--abandon"), &["no move"]);
}

#[test]
fn keys_that_arrive_before_the_hold_are_kept() {
    let cluster = start(1);
    // The server delays its answer to the follower, which has found the target empty.
    let source = Source::start(Source::SYSTEM, "--repl-diskless-sync yes --repl-diskless-sync-delay 1000");
    source.client().ask("SET order:1 old");
    let mut follower = follow(&cluster, &source.url());
    until("the follower to ask", SOON, || match format!("{:?}", source.client().ask("INFO replication")) {
        info if info.contains("connected_slaves:1") => Ok(()),
        info => Err(info),
    });
    let mut client = one_shard(&cluster);
    assert_eq!(client.ask("SET order:1 new"), Value::OK);
    source.client().ask("CONFIG SET repl-diskless-sync-delay 0");
    assert_eq!(follower.wait_exit(), Some(1));
    has(&follower.log(), &["nothing was written", "order:1"]);
    assert_eq!(client.ask_all(&["GET order:1", "SET order:2 new"]), [Value::bulk("new"), Value::OK]);
}

#[test]
fn finish_repeats_no_flush_that_the_follower_has_applied_meanwhile() {
    let (cluster, master) = (start(1), Source::start(Source::SYSTEM, ""));
    let replica = replica_of(&master);
    let url = format!("{}/0", replica.url());
    let follower = follow(&cluster, &url);
    follower.wait_to_say("is complete");
    let mut pauser = replica.client();
    assert_eq!(pauser.ask("CLIENT PAUSE 600000 WRITE"), Value::OK);
    master.client().ask_all(&["FLUSHDB", "SET last 1"]);
    // The command has read the follower's place when it begins to wait.
    let mut finish = Process::start(load_command(&cluster.endpoints(), &format!("{url} --finish")));
    finish.wait_to_say("waiting until the replica");
    finish.signal(Signal::Stop);
    pauser.ask("CLIENT UNPAUSE");
    arrives(&cluster, &follower, "last", "1");
    finish.signal(Signal::Continue);
    assert_eq!(finish.wait_exit(), Some(0), "{}", finish.log());
    assert_eq!(one_shard(&cluster).ask("GET last"), Value::bulk("1"));
}

#[test]
fn new_copy_leaves_a_move_alone_that_has_finished_meanwhile() {
    let cluster = start(1);
    let options = "--repl-diskless-sync yes --repl-diskless-sync-delay 0 --rdb-key-save-delay 3000000";
    let (source, mut client) = (Source::start(Source::SYSTEM, options), one_shard(&cluster));
    let url = format!("{}/0", source.url());
    source.client().ask("SET order:1 old");
    client.ask("SET replaced 1");
    let mut first = Process::start(load_command(&cluster.endpoints(), &format!("{url} --replace")));
    client.ask_until("EXISTS replaced", SOON, |it| *it == Value::Integer(0));
    first.signal(Signal::Stop);
    // The second command finds an incomplete copy, and then waits for the server.
    source.client().ask("CONFIG SET repl-diskless-sync-delay 1000 rdb-key-save-delay 0");
    let mut second = follow(&cluster, &url);
    until("the second command to ask", SOON, || {
        match format!("{:?}", source.client().ask("INFO replication")) {
            info if info.contains("connected_slaves:2") => Ok(()),
            info => Err(info),
        }
    });
    first.signal(Signal::Continue);
    assert_eq!(first.wait_exit(), Some(0), "{}", first.log());
    assert_eq!(client.ask("SET order:1 new"), Value::OK);
    source.client().ask("CONFIG SET repl-diskless-sync-delay 0");
    assert_eq!(second.wait_exit(), Some(1), "{}", second.log());
    has(&second.log(), &["an earlier move is finished"]);
    assert_eq!(client.ask("GET order:1"), Value::bulk("new"));
}

#[test]
fn move_from_a_replica_ends_only_with_the_writes_of_its_master() {
    let (cluster, master) = (start(1), Source::start(Source::SYSTEM, ""));
    let replica = replica_of(&master);
    has(
        &load(&cluster, 1, &format!("{} --check", replica.url())),
        &["is a replica", &master.address.to_string()],
    );
    let moves = [0, 1].map(|to| format!("{}/0 --namespace {to}", replica.url()));
    let followers = moves.each_ref().map(|it| follow(&cluster, it));
    followers.iter().for_each(|it| it.wait_to_say("is complete"));
    // The pause also holds the writes of the master back.
    let mut pauser = replica.client();
    assert_eq!(pauser.ask("CLIENT PAUSE 600000 WRITE"), Value::OK);
    master.client().ask("EVAL for\ti=1,100\tdo\tredis.call('set',i,i)\tend 0");
    let mut finish = Process::start(load_command(&cluster.endpoints(), &format!("{} --finish", moves[0])));
    finish.wait_to_say("waiting until the replica");
    pauser.ask("CLIENT UNPAUSE");
    assert_eq!(finish.wait_exit(), Some(0), "{}", finish.log());
    assert_eq!(one_shard(&cluster).ask("DBSIZE"), Value::Integer(101));

    drop(master);
    for arguments in [format!("{} --finish", moves[1]), format!("{}/0 --namespace 2", replica.url())] {
        let mut process = Process::start(load_command(&cluster.endpoints(), &arguments));
        assert_ne!(process.wait_exit(), Some(0));
        has(&process.log(), &["may lack writes of its master"]);
    }
}

#[test]
fn libraries_of_others_stay_and_copied_ones_follow_the_server() {
    let (cluster, source) = (start(1), Source::start(Source::SYSTEM, ""));
    let (mut own, mut server, url) = (one_shard(&cluster), source.client(), source.url());
    let calls = |client: &mut Redis| {
        let replies = client.ask_all(&["FCALL shop 0", "FCALL mail 0", "FCALL other 0"]);
        Vec::from_iter(replies.into_iter().map(|it| if let Value::Integer(it) = it { it } else { 0 }))
    };
    own.ask_all(&[&library("shop", 1), &library("other", 1)]);
    server.ask_all(&[&library("shop", 2), &library("mail", 2), "SET n 1"]);
    has(&load(&cluster, 1, &format!("{url} --follow")), &["library \"shop\"", "--replace"]);
    assert_eq!(calls(&mut own), [1, 0, 1]);
    assert_eq!(own.ask_all(&["INCR n", "DEL n"]), [Value::Integer(1), Value::Integer(1)]);

    let follower = follow(&cluster, &format!("{url} --replace"));
    arrives(&cluster, &follower, "n", "1");
    server.ask_all(&[&library("mail", 3), "INCR n"]);
    arrives(&cluster, &follower, "n", "2");
    assert_eq!(calls(&mut own), [2, 3, 1]);
    drop(follower);
    server.ask_all(&["FUNCTION FLUSH", &library("shop", 4), "INCR n"]);
    let words = ["library \"mail\" is missing on the server", "library \"shop\" has another code"];
    has(&load(&cluster, 1, &format!("{url} --compare")), &words);
    let mut follower = follow(&cluster, &url);
    arrives(&cluster, &follower, "n", "3");
    assert_eq!(calls(&mut own), [4, 0, 1]);
    load(&cluster, 0, &format!("{url} --compare"));

    // A client of the cluster has replaced the copy.
    own.ask(&library("shop", 5));
    server.ask(&library("shop", 6));
    assert_eq!(follower.wait_exit(), Some(1));
    assert_eq!(calls(&mut own), [5, 0, 1]);
    own.ask("FUNCTION DELETE shop");
    load(&cluster, 0, &format!("{url} --finish"));
    assert_eq!(calls(&mut own), [6, 0, 1]);
}

#[test]
fn followers_of_two_databases_share_the_libraries() {
    let (cluster, source) = (start(1), Source::start(Source::SYSTEM, ""));
    source.client().ask(&library("shop", 1));
    let [ahead, behind] = [0, 1].map(|number| follow(&cluster, &format!("{}/{number}", source.url())));
    [&ahead, &behind].iter().for_each(|it| it.wait_to_say("is complete"));
    drop(behind);
    source.client().ask_all(&[&library("shop", 2), &library("shop", 3), "SET n 1"]);
    arrives(&cluster, &ahead, "n", "1");
    load(&cluster, 0, &format!("{}/1 --finish", source.url()));
    assert_eq!(one_shard(&cluster).ask("FCALL shop 0"), Value::Integer(3));
}

#[test]
fn other_databases_of_a_valkey_cluster_are_named() {
    let Some(program) = Source::installed("valkey-9.1") else { return };
    let (cluster, sources) = (start(1), redis_cluster(&program, "--cluster-databases 4"));
    let fill = |database: u8| {
        for source in &sources {
            let mut client = source.client();
            client.ask(&format!("SELECT {database}"));
            (0..20).for_each(|key| drop(client.ask(&format!("SET {key} 1"))));
        }
    };
    fill(0);
    let url = sources[0].url();
    let mut follower = follow(&cluster, &url);
    follower.wait_to_say("is complete");
    fill(2);
    assert_eq!(follower.wait_exit(), Some(1));
    has(&follower.log(), &["database 2"]);
    for task in ["--check", "--compare", "--finish", "--replace"] {
        has(&load(&cluster, 1, &format!("{url} {task}")), &["database 2"]);
    }
    for number in [0, 2] {
        load(&cluster, 0, &format!("{url}/{number}"));
        has(&load(&cluster, 0, &format!("{url}/{number} --compare")), &["equal in all 20 keys"]);
    }
}

#[test]
fn move_does_not_end_while_clients_write_to_the_server() {
    let (cluster, source) = (start(1), Source::start(Source::SYSTEM, ""));
    let (mut server, url) = (source.client(), format!("{}/0", source.url()));
    server.ask("EVAL for\ti=1,9000\tdo\tredis.call('mset',i,i,-i,i)\tend 0");
    let mut follower = follow(&cluster, &url);
    follower.wait_to_say("is complete");
    // Runs `--finish`, and writes until it has ended.
    let mut finish_during = |code, write: fn(u32) -> String| {
        std::thread::scope(|scope| {
            let finish = scope.spawn(|| load(&cluster, code, &format!("{url} --finish")));
            for number in (1..).take_while(|_| !finish.is_finished()) {
                server.ask_all(&Vec::from_iter(write(number).split(',')));
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            finish.join().expect("the exit code is right")
        })
    };
    has(&finish_during(1, |_| "INCR n".to_owned()), &["clients still write", "INCR \"n\"", "not finished"]);
    is_refused(&one_shard(&cluster).ask("SET own 1"));
    source.client().ask("SET after 1");
    arrives(&cluster, &follower, "after", "1");
    has(&finish_during(1, |number| format!("DEL {number}")), &["clients still write", "DEL"]);

    // Neither expiries nor the writes of another database are late.
    source.client().ask("EVAL for\ti=1,9000\tdo\tredis.call('pexpire',-i,5*i)\tend 0");
    source.client().ask("SET after 2");
    arrives(&cluster, &follower, "after", "2");
    finish_during(0, |_| "SELECT 1,INCR n".to_owned());
    assert_eq!(follower.wait_exit(), Some(0));
}
