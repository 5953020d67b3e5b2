//! The one-shard port, and the commands of feature level 6 on all ports.

use net::protocol::Program;

use super::*;
use crate::frontends::redis::action::Amendment;
use crate::pipeline::{Longest, Outlook, Pipeline};

pub(super) fn on(port: Port) -> Client {
    let mut client = Client::plain();
    client.node.registry.open_one_shard(&"127.0.0.1:62791".parse().unwrap());
    client.session = Session::new(port, client.session.row.clone(), &client.node);
    client
}

fn call(client: &mut Client, line: &str) -> Call {
    match client.say(line) {
        Action::Call(call) | Action::Amended(call, _) | Action::Execute(Some(call), _, _) => call,
        other => panic!("{line}: {other:?}"),
    }
}

/// Returns the slot of a program, and the names of its commands.
fn summary(op: &Op) -> (u16, String) {
    let Op::Execute { program: Program { slot, commands, .. }, .. } = op else { panic!("{op:?}") };
    let names: Vec<_> = commands.iter().map(|command| String::from_utf8_lossy(&command.args[0])).collect();
    (*slot, names.join(" "))
}

#[test]
fn any_keys_go_to_the_slot_of_their_database() {
    let mut client = on(Port::OneShard);
    client.reply("SELECT 9");
    for line in ["GET foo", "MGET foo bar", "RENAME foo bar", "ZUNION 2 foo bar", "SCAN 0", "PUBLISH news hi"]
    {
        let name = line.split(' ').next().unwrap();
        assert_eq!(summary(&call(&mut client, line).op), (9 * 1024, format!("RINGKV.ONESHARD {name}")));
    }
    let flush = client.say("FLUSHALL");
    assert!(matches!(flush, Action::Task(Task::Flush { namespace: None })), "{flush:?}");
    assert!(client.text("INFO server").contains("tcp_port:62791\r\n"));
    client.reply("RESET");
    assert_eq!(summary(&call(&mut client, "GET foo").op), (0, "RINGKV.ONESHARD GET".to_owned()));
}

#[test]
fn transaction_that_lists_keys_uses_one_database() {
    let mut client = on(Port::OneShard);
    for line in ["MULTI", "SELECT 1", "SET foo 1", "KEYS *", "DEL bar", "SELECT 2"] {
        client.reply(line);
    }
    assert_eq!(summary(&call(&mut client, "EXEC").op), (1024, "RINGKV.ONESHARD SET KEYS DEL".to_owned()));
    client.finish(&mut vec![None; 5]);
    for line in ["MULTI", "SET foo 1", "SELECT 3", "DBSIZE"] {
        client.reply(line);
    }
    assert!(client.error("EXEC").contains("must use no other"));
    assert_eq!(client.session.namespace, 2, "nothing was executed");
}

#[test]
fn counted_keys_decide_the_slot() {
    let mut client = on(Port::Plain);
    assert_eq!(call(&mut client, "ZUNION 2 {a}1 {a}2 WITHSCORES").slot, slot_of(b"a"));
    assert_eq!(call(&mut client, "XREAD COUNT 1 STREAMS s 0").slot, slot_of(b"s"));
    let error = client.error("ZUNIONSTORE {a}1 1 b");
    assert!(error.starts_with("CROSSSLOT ") && error.contains("port 62791"), "{error}");
}

#[test]
fn replies_are_amended_also_in_a_transaction() {
    let mut client = on(Port::Plain);
    for line in ["MULTI", "PING", "PUBLISH news hi", "ZPOPMIN z", "ZCARD z"] {
        client.reply(line);
    }
    let Action::Execute(Some(call), _, amendments) = client.say("EXEC") else { panic!() };
    assert!(call.writes && call.spans, "the message goes into the log of another slot");
    let reshape = Amendment::Reshape(vec!["ZPOPMIN".into(), "z".into()]);
    assert_eq!(amendments, [(1, Amendment::Receivers(0)), (2, reshape)]);
    client.reply("HELLO 3");
    assert!(matches!(client.say("ZPOPMIN z"), Action::Call(_)));
}

#[test]
fn commands_that_arrive_together_become_one_program() {
    let mut client = on(Port::OneShard);
    let lines = ["PUBLISH news hi", "LPOP a 10", "HDEL b f", "SET c 1", "SORT a STORE d", "GET c"];
    let (mut pipeline, longest) = (Pipeline::default(), Longest { key_bytes: 1 << 10, value_bytes: 1 << 20 });
    lines.into_iter().for_each(|line| pipeline.push(call(&mut client, line)));
    let op = pipeline
        .next(&Outlook { longest, room: 1 << 20, serves: &|_, _| true, has_leader: &|_| true })
        .unwrap()
        .op;
    assert_eq!(summary(&op).1, "RINGKV.ONESHARD RINGKV.BATCH PUBLISH LPOP HDEL SET SORT");
}

#[test]
fn encoding_settings_are_remembered_under_both_names() {
    let mut client = Client::plain();
    assert_eq!(client.reply("CONFIG SET list-max-ziplist-size 4"), Value::OK);
    assert!(client.error("CONFIG SET list-max-listpack-size 5 maxmemory 1").contains("immutable"));
    assert!(client.error("CONFIG SET list-max-listpack-size many").contains("integer"));
    let pair = |name: &'static str| (Value::bulk(name), Value::bulk("4"));
    let both = Value::Map(vec![pair("list-max-listpack-size"), pair("list-max-ziplist-size")]);
    assert_eq!(client.reply("CONFIG GET list-max-*"), both);
}

#[test]
fn the_default_limit_of_small_hashes_is_that_of_redis() {
    let limit = vec![(Value::bulk("hash-max-listpack-entries"), Value::bulk("512"))];
    assert_eq!(Client::plain().reply("CONFIG GET hash-max-listpack-entries"), Value::Map(limit));
}
