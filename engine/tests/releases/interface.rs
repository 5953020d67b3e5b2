//! The commands, options, configuration keys, routes, metrics and JSON fields of every release still exist, unless they
//! are retired.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use engine_node::config::Config;
use serde_json::Value;

use super::{done, releases};
use crate::client::Http;
use crate::harness::{Cluster, RINGKV, Redis, Said, Settings, keys_of, until};

/// Commands, and options of commands, that no longer exist. The changelog says what replaces each of them.
const RETIRED: [&str; 13] = [
    "ringkv admin add-replica",
    "ringkv admin remove-replica",
    "ringkv admin compact --shard=",
    "ringkv admin describe --shard=",
    "ringkv admin snapshot --shard=",
    "ringkv admin transfer-leader --shard=",
    "ringkv admin transfer-leader --node=",
    "ringkv admin join --watch",
    "ringkv admin leave --watch",
    "ringkv admin move --watch",
    "ringkv admin rebalance --watch",
    "ringkv admin split --watch",
    "ringkv init --password=",
];

/// Returns the recorded lines of one kind, of all releases, without the name of the kind.
fn recorded(kind: &str) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for release in releases() {
        let text = fs::read_to_string(release.join("interface.txt")).expect("a text");
        let prefix = format!("{kind} ");
        let found: Vec<_> = text.lines().filter_map(|line| line.strip_prefix(&prefix)).collect();
        assert!(!found.is_empty(), "{} has no line about a {kind}", release.display());
        lines.extend(found.into_iter().map(str::to_owned));
    }
    lines
}

/// Returns the recorded lines of one kind that fail the check, and are not retired.
fn missing(kind: &str, mut exists: impl FnMut(&str) -> bool) -> Vec<String> {
    let is_retired = |line: &str| RETIRED.iter().any(|retired| line.starts_with(retired));
    recorded(kind)
        .into_iter()
        .filter(|line| !is_retired(line) && !exists(line))
        .map(|line| format!("{kind} {line}"))
        .collect()
}

/// Lets a program parse a command line, without executing it.
fn help(line: &str) -> Said {
    let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
    let program = Path::new(RINGKV).with_file_name(program);
    assert!(program.exists(), "build {} first", program.display());
    Said::run(Command::new(program).args(arguments.split_whitespace()).arg("--help"))
}

/// True if the last word of the line is accepted: `--flag`, `--option=value`, or `--option=` for any value.
fn is_accepted(line: &str) -> bool {
    if !line.ends_with('=') {
        return help(line).code == Some(0);
    }
    let ran = help(&format!("{line}1"));
    // An option may take several values.
    ran.code == Some(0) || ran.error.contains("invalid value '1'") || ran.error.contains("but 1 was provided")
}

#[test]
fn recorded_commands_and_options_are_accepted() {
    for wrong in
        ["ringkv admin unknown", "ringkv get --unknown=", "ringkv get --output=xml", "ringkv dump --all="]
    {
        assert!(!is_accepted(wrong), "{wrong}");
    }
    let is_read = |line: &str| {
        let (command, variable) = line.rsplit_once(' ').expect("a command and a variable");
        help(command).out.contains(&format!("{variable}="))
    };
    let gone =
        [missing("command", is_accepted), missing("option", is_accepted), missing("variable", is_read)];
    assert!(gone.concat().is_empty(), "no longer accepted: {:#?}", gone.concat());
}

#[test]
fn retired_commands_and_options_are_refused() {
    let accepted = Vec::from_iter(RETIRED.into_iter().filter(|line| is_accepted(line)));
    assert!(accepted.is_empty(), "{accepted:#?}");
}

#[test]
fn recorded_configurations_are_accepted() {
    for release in releases() {
        let path = release.join("ringkv.toml");
        let text = fs::read_to_string(&path).expect("a text");
        Config::parse(&text, &path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        // Optional keys are in comments. Some of them name files, so only their names and types are checked.
        let is_key = |line: &&str| line.split(' ').nth(1) == Some("=");
        let lines = text.lines().map(|line| line.strip_prefix("# ").filter(is_key).unwrap_or(line));
        let with_optional = lines.collect::<Vec<_>>().join("\n");
        assert!(with_optional.contains("\nzone = "), "{with_optional}");
        toml::from_str::<Config>(&with_optional)
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
}

/// True if a document has a field. `*` in the path stands for any item.
fn has_field(value: &Value, path: &[&str]) -> bool {
    match (path, value) {
        ([], _) => true,
        (["*", rest @ ..], Value::Array(items)) => items.iter().any(|item| has_field(item, rest)),
        (["*", rest @ ..], Value::Object(items)) => items.values().any(|item| has_field(item, rest)),
        ([name, rest @ ..], _) => value.get(name).is_some_and(|inner| has_field(inner, rest)),
    }
}

/// True if the OpenAPI document has `METHOD PATH` or `METHOD PATH PARAMETER`. Another test compares the document with
/// the answers of the server.
fn has_route(document: &Value, line: &str) -> bool {
    let words: Vec<&str> = line.split(' ').collect();
    let item = &document["paths"][words[1]];
    let operation = &item[words[0]];
    let mut parameters = [item, operation].into_iter().filter_map(|it| it["parameters"].as_array()).flatten();
    let is_named = |parameter: &Value, name: &str| {
        let referred = parameter["$ref"].as_str().and_then(|pointer| document.pointer(&pointer[1..]));
        referred.unwrap_or(parameter)["name"] == name
    };
    operation.is_object() && words.get(2).is_none_or(|name| parameters.any(|it| is_named(it, name)))
}

#[test]
fn recorded_routes_metrics_and_fields_are_served() {
    let cluster = Cluster::start(Settings { shards: 2, ..Settings::default() });
    // Some metrics exist only after the first requests.
    for key in ["a", "b", "c"] {
        done(&cluster, &format!("set {key} value"));
        done(&cluster, &format!("get {key}"));
    }
    let mut redis = Redis::connect(cluster.node(1).resp);
    redis.ask("GET a");
    let commands = keys_of(&redis.ask("COMMAND LIST"));
    let mut http = Http::connect(cluster.node(1).http, Duration::from_secs(20));
    let document = http.get("/openapi.json").json();
    let gone = [
        missing("route", |line| has_route(&document, line)),
        missing("redis", |name| commands.contains(name)),
    ];
    assert!(gone.concat().is_empty(), "no longer served: {:#?}", gone.concat());

    // The statistics of the storage engines and the load are collected now and then.
    until("all recorded metrics and fields", Duration::from_secs(20), || {
        let printed = ["status", "admin map", "admin describe"].map(|command| {
            let out = super::ringkv(&cluster, &format!("{command} --output json")).out;
            (command, serde_json::from_str::<Value>(&out).expect("one JSON document"))
        });
        let is_printed = |line: &str| {
            let (command, path) = line.split_once(" /").expect("a command and a path");
            let path: Vec<&str> = path.split('/').collect();
            printed.iter().any(|(name, value)| *name == command && has_field(value, &path))
        };
        let metrics = String::from_utf8(http.get("/metrics").body).expect("a text");
        let has_label = |line: &str| {
            let (name, label) = line.split_once(' ').expect("a metric and a label");
            let mut samples =
                metrics.lines().filter_map(|sample| sample.strip_prefix(name)?.strip_prefix('{'));
            samples.any(|labels| labels.split(',').any(|pair| pair.starts_with(&format!("{label}="))))
        };
        let has_metric = |line: &str| metrics.contains(&format!("# TYPE {line}\n"));
        let gone = [missing("metric", has_metric), missing("label", has_label), missing("field", is_printed)]
            .concat();
        if gone.is_empty() { Ok(()) } else { Err(format!("{gone:#?}")) }
    });
}
