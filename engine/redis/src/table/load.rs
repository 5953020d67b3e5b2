//! Loads the table of commands. It is compiled into the program, so any error in it is a bug.

use bitflags::Flags;
use serde_json::Value as Json;

use super::{CommandFlags, CommandSpec, ProgramRules};
use feature_level::Level;

const COMMANDS: &str = include_str!("commands.json");

/// Returns the commands in the order of the file, which is sorted by name.
pub(super) fn commands() -> Vec<CommandSpec> {
    let file: Json = serde_json::from_str(COMMANDS).expect("the table of commands is JSON");
    file.as_array().expect("a list of commands").iter().map(spec).collect()
}

fn spec(entry: &Json) -> CommandSpec {
    let docs = &entry["docs"];
    let mut own: CommandFlags = flags(&entry["flags"]).expect("a command has flags");
    if entry["internal"] == true {
        own |= CommandFlags::INTERNAL;
    }
    CommandSpec {
        name: text(&entry["name"]),
        arity: number(&entry["arity"]).expect("a command has an arity"),
        flags: own,
        first_key: number(&entry["keys"][0]).unwrap_or(0),
        last_key: number(&entry["keys"][1]).unwrap_or(0),
        step: number(&entry["keys"][2]).unwrap_or(0),
        has_short_reply: entry["short_reply"] == true,
        program: flags(&entry["program"]).unwrap_or(ProgramRules::empty()),
        acl_categories: texts(&entry["acl"]),
        tips: texts(&entry["tips"]),
        group: text(&docs["group"]),
        level: Level(u16::try_from(entry["level"].as_u64().unwrap_or(0)).expect("levels are small")),
        subcommands: list(&entry["subcommands"]).iter().map(spec).collect(),
        event: crate::Event::of_command(&text(&entry["name"])),
        key_specs: Json::Array(list(&entry["key_specs"]).to_vec()),
        docs: docs.clone(),
    }
}

fn flags<F: Flags>(names: &Json) -> Option<F> {
    let flag = |name: &Json| {
        let name = name.as_str().expect("a flag is a word").to_uppercase();
        F::from_name(&name).unwrap_or_else(|| panic!("the table names an unknown flag: {name}"))
    };
    let add = |all: F, name| all.union(flag(name));
    Some(names.as_array()?.iter().fold(F::empty(), add))
}

fn number(value: &Json) -> Option<i32> {
    value.as_i64().map(|number| i32::try_from(number).expect("positions are small"))
}

fn text(value: &Json) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn texts(value: &Json) -> Vec<String> {
    list(value).iter().map(text).collect()
}

fn list(value: &Json) -> &[Json] {
    value.as_array().map_or(&[], Vec::as_slice)
}
