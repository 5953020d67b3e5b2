//! Limits on what the session builds or keeps, and its answers to health checks.

use std::time::Duration;

use super::*;
use crate::frontends::redis::vitals::Observation;

fn is_too_long(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.contains("longer than 16777216 bytes"))
}

#[test]
fn own_replies_of_a_transaction_are_limited_and_its_other_commands_still_run() {
    for (command, count) in [("COMMAND", 1000), ("INFO server", 1000), ("CLIENT HELP", 20_000)] {
        let mut client = Client::plain();
        client.reply("MULTI");
        for _ in 0..count {
            client.reply(command);
        }
        client.reply("SELECT 3");
        client.reply("GET foo");
        let Action::Execute(Some(_), mut parts, _) = client.say("EXEC") else { panic!() };
        client.finish(&mut parts);
        let replies: Vec<Value> = parts.into_iter().flatten().collect();
        let answered = replies.iter().take_while(|reply| !is_too_long(reply)).count();
        assert!((10..count).contains(&answered), "{answered} of {command}");
        assert!(replies[answered..count].iter().all(is_too_long), "{command}");
        assert_eq!((&replies[count], client.session.namespace), (&Value::OK, 3));
    }
}

#[test]
fn kept_arguments_do_not_refer_to_the_receive_buffer() {
    let mut client = Client::plain();
    let buffer = Bytes::from(b"WATCHINCRfoo".to_vec());
    let watch = client.session.command(vec![buffer.slice(..5), buffer.slice(9..)], &client.node);
    client.reply("MULTI");
    client.session.command(vec![buffer.slice(5..9), buffer.slice(9..)], &client.node);
    assert!(matches!(watch, Action::Watch(..)) && buffer.is_unique());
}

#[test]
fn patterns_and_lists_of_names_are_limited() {
    let mut client = Client::plain();
    let pattern = format!("*[{}]", "z".repeat(300));
    assert!(client.error(&format!("COMMAND LIST FILTERBY PATTERN {pattern}")).contains("256 bytes"));
    assert!(client.error(&format!("CONFIG GET {pattern}")).contains("256 bytes"));
    assert!(client.error(&format!("COMMAND DOCS{}", " set".repeat(513))).contains("512 command names"));
    let keys = format!("COMMAND GETKEYSANDFLAGS DEL{}", " k".repeat(40_000));
    assert!(client.error(&keys).contains("32768 arguments"));
    let names = format!("CONFIG GET{} notify-keyspace-*", " maxmemory".repeat(100));
    let Value::Map(found) = client.reply(&names) else { panic!() };
    assert_eq!(found.len(), 2, "plain names do not count");
}

#[test]
fn a_node_that_is_down_fails_health_checks_but_not_logins() {
    let mut client = Client::new(true, None);
    for seconds in [1, 9] {
        let (uptime, obstacle) = (Duration::from_secs(seconds), Some("no majority".to_owned()));
        client.node.registry.vitals.observe(Observation { uptime, obstacle, ..Observation::default() });
    }
    assert_eq!(client.error("PING"), "CLUSTERDOWN no majority");
    assert!(client.text("INFO replication").contains("role:none\r\n"));
    assert!(client.text("CLUSTER INFO").starts_with("cluster_state:fail"));
    assert!(matches!(client.reply("HELLO 3"), Value::Map(_)));
    assert_eq!(client.reply("SELECT 1"), Value::OK);
}

#[test]
fn info_counts_reachable_replicas_and_not_nodes() {
    assert!(Client::plain().text("INFO replication").contains("connected_slaves:0\r\n"));
}

#[test]
fn commands_that_move_or_save_data_work_or_name_a_substitute() {
    let mut client = Client::plain();
    let [asking, plain] =
        ["restore-asking", "RESTORE"].map(|name| client.say(&format!("{name} foo 0 payload REPLACE")));
    assert_eq!(format!("{asking:?}"), format!("{plain:?}"));
    for line in ["SAVE", "bgsave SCHEDULE", "SYNC", "PSYNC ? -1", "MIGRATE host 1 k 0 1"] {
        let error = client.error(line);
        let substitute = if line.starts_with("MIGRATE") { "`ringkv dump`" } else { "`ringkv backup create`" };
        assert!(error.starts_with("ERR unknown command") && error.contains(substitute), "{error}");
    }
}
