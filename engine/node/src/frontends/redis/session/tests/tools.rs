//! `MONITOR`, and the other commands of administration tools.

use super::*;

/// Runs commands on a node with a monitor, and returns what a user with these rules sees of them.
fn monitored(commands: &[&str], rules: &str) -> Vec<String> {
    let mut client = Client::plain();
    let (first, _news) = client.node.registry.monitors.enter(7);
    for command in commands {
        client.say(command);
        client.node.registry.monitors.add(&client.session, 12_000_034);
    }
    let user = User::parse(rules).unwrap();
    let lines = (first..).map_while(|position| client.node.registry.monitors.line(position, &user));
    let text = |line: Value| match line {
        Value::Simple(text) => text.replace("12.000034 ", "").replace(" 127.0.0.1:5", ""),
        other => panic!("{other:?}"),
    };
    lines.map(text).collect()
}

#[test]
fn monitor_shows_commands_without_passwords_and_refused_or_administrative_ones() {
    let commands = [
        "SET k a\"'\\\n\x07é",
        "AUTH me secret",
        "HELLO 2 AUTH me secret",
        "NOSUCH secret",
        "GET",
        "CONFIG GET dir",
    ];
    let expected = [
        r#"[0] "SET" "k" "a\"'\\\n\a\xc3\xa9""#,
        r#"[0] "AUTH" "(redacted)" "(redacted)""#,
        r#"[0] "HELLO" "2" "AUTH" "(redacted)" "(redacted)""#,
    ];
    assert_eq!(monitored(&commands, "~* +@all"), expected);
}

#[test]
fn monitor_hides_the_arguments_of_other_databases_also_in_a_transaction() {
    let lines = monitored(&["MULTI", "GET a", "SELECT 1", "GET b"], "~* db=0 +@all");
    assert_eq!(
        lines,
        [r#"[0] "MULTI""#, r#"[0] "GET" "a""#, r#"[1] "SELECT" "(redacted)""#, r#"[1] "GET" "(redacted)""#]
    );
}

#[test]
fn monitors_keep_a_limited_queue_and_none_when_they_have_left() {
    let mut client = Client::plain();
    client.say(&format!("DEL{}", format!(" {}", "k".repeat(200)).repeat(40)));
    let (monitors, user) = (&client.node.registry.monitors, User::default());
    let (first, news) = monitors.enter(7);
    (0..2000).for_each(|_| monitors.add(&client.session, 0));
    assert!(monitors.has_dropped(first) && monitors.line(first, &user).is_none() && news.len() == 1);
    assert!(monitors.line(first + 1999, &user).is_some());
    monitors.leave(7);
    assert!(!monitors.is_used() && monitors.line(first + 1999, &user).is_none());
}

#[test]
fn commands_that_are_not_offered_say_what_to_do() {
    let mut client = Client::plain();
    for (line, advice) in [
        ("REPLICAOF old 6379", "--follow"),
        ("CLUSTER SET-CONFIG-EPOCH 1", "`ringkv admin`"),
        ("MODULE LOAD x", "no modules"),
        ("CLIENT NOSUCH", "Try CLIENT HELP"),
    ] {
        let error = client.error(line);
        assert!(error.starts_with("ERR unknown ") && error.contains(advice), "{error}");
    }
}

#[test]
fn cluster_commands_about_a_node_know_only_its_id() {
    let mut client = Client::new(true, None);
    let id = client.text("CLUSTER MYSHARDID");
    assert_eq!(client.reply(&format!("CLUSTER REPLICAS {id}")), Value::Array(Vec::new()));
    assert_eq!(client.reply(&format!("CLUSTER COUNT-FAILURE-REPORTS {id}")), Value::Integer(0));
    assert_eq!(client.error("CLUSTER SLAVES 7"), "ERR Unknown node 7");
}
