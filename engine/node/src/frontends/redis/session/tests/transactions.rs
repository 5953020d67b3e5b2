//! Failed watches, and the commands of a transaction that no shard executes.

use net::protocol::Program;
use script::Sha;

use super::one_shard::on;
use super::*;
use crate::machine::directive;

fn exec(client: &mut Client, lines: &[&str]) -> Action {
    client.reply("MULTI");
    lines.iter().for_each(|line| assert_eq!(client.reply(line), Value::Simple("QUEUED".into()), "{line}"));
    client.say("EXEC")
}

fn is_aborted(action: &Action) -> bool {
    matches!(action, Action::Reply(Value::Error(error)) if error.starts_with("EXECABORT "))
}

fn program_of(action: Action) -> Program {
    let Action::Execute(Some(Call { op: Op::Execute { program, .. }, .. }), ..) = action else {
        panic!("{action:?}")
    };
    program
}

#[test]
fn exec_executes_nothing_after_a_failed_watch() {
    for watch in ["WATCH", "WATCH foo", "WATCH bar foo"] {
        let mut client = Client::new(true, None);
        client.error(watch);
        assert!(matches!(client.say("WATCH bar"), Action::Watch(..)));
        let action = exec(&mut client, &["CLIENT SETNAME me", "SET bar 1"]);
        assert!(is_aborted(&action) && client.session.name.is_empty(), "{watch}");
        program_of(exec(&mut client, &["SET bar 1"]));
        client.error(watch);
        client.reply("UNWATCH");
        program_of(exec(&mut client, &["SET bar 1"]));
    }
    let mut client = Client::plain();
    client.reply("MULTI");
    assert_eq!(client.error("WATCH a"), "ERR WATCH inside MULTI is not allowed");
    assert!(is_aborted(&client.say("EXEC")));
}

#[test]
fn watched_keys_are_bounded() {
    let mut client = Client::plain();
    let watch = |count, length| String::from_iter((0..count).map(|key| format!(" {key:0length$}")));
    let Action::Watch(call, keys) = client.say(&format!("WATCH{}", watch(65_000, 8))) else { panic!() };
    assert!(call.spans && keys.len() == 65_000);
    for too_many in [watch(140_000, 8), watch(200, 60_000)] {
        assert!(client.error(&format!("WATCH{too_many}")).contains("watch fewer keys"));
        assert!(is_aborted(&exec(&mut client, &["SET bar 1"])));
    }
}

#[test]
fn commands_with_an_effect_wait_for_the_shard() {
    let mut client = Client::plain();
    let lines = ["CLIENT GETNAME", "CLIENT SETNAME me", "CONFIG SET hz 20", "SET foo 1", "CLIENT GETNAME"];
    let Action::Execute(Some(_), mut parts, _) = exec(&mut client, &lines) else { panic!() };
    let hz = |value: &'static str| Value::Map(vec![(Value::bulk("hz"), Value::bulk(value))]);
    assert_eq!((client.reply("CLIENT GETNAME"), client.reply("CONFIG GET hz")), (Value::Null, hz("10")));
    client.finish(&mut parts);
    assert_eq!(parts, [Some(Value::Null), Some(Value::OK), Some(Value::OK), None, Some(Value::bulk("me"))]);
    assert_eq!(client.reply("CONFIG GET hz"), hz("20"));
    exec(&mut client, &["PING", "SET foo 1"]);
    assert!(client.session.rest.is_none(), "it shares its request with the rest of its pipeline");
}

#[test]
fn evalsha_sees_the_loads_and_flushes_of_its_transaction() {
    let sha = Sha::of(b"return").to_string();
    let call = format!("EVALSHA {sha} 0");
    let lines = [&call, "SCRIPT LOAD return", &call, &call, "SCRIPT FLUSH", &call];
    let program = program_of(exec(&mut Client::plain(), &lines));
    let names = Vec::from_iter(directive::split(&program).1.iter().map(|it| it.args[1].clone()));
    assert_eq!(names, [&sha[..], "return", &sha[..], ""]);
}

#[test]
fn command_that_cannot_be_atomic_must_be_alone() {
    let cases = [(Port::Plain, "FLUSHDB"), (Port::Plain, "KEYS *"), (Port::OneShard, "FLUSHALL")];
    for (port, line) in cases.into_iter().chain([(Port::OneShard, "FUNCTION FLUSH")]) {
        let mut client = on(port);
        let Action::Reply(Value::Error(error)) = exec(&mut client, &[line, "SET a 1"]) else {
            panic!("{line}")
        };
        assert!(error.starts_with("EXECABORT ") && error.contains("outside the transaction"), "{error}");
        let Action::Execute(None, mut parts, _) = exec(&mut client, &["SELECT 1", line]) else {
            panic!("{line}")
        };
        client.finish(&mut parts);
        assert_eq!(parts, [Some(Value::OK), Some(Value::Simple("task".into()))]);
    }
}
