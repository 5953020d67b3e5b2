//! `docs/protocol.md` agrees with the schemas, the test vectors and the code.

use std::collections::BTreeMap;

use super::vectors::{frame_named, read, refusals};

const PAGE: &str = "../docs/protocol.md";

/// The definitions that only administrative tools need. The page refers to the schema for them.
const ADMINISTRATIVE: [&str; 11] = [
    "AdminAccepted",
    "ClusterCommand",
    "Member",
    "MemberProgress",
    "MemberRole",
    "ShardDescription",
    "ShardPlan",
    "SnapshotInfo",
    "Split",
    "TransferLeader",
    "User",
];

/// A table, struct, enum or union of a schema.
struct Definition {
    keyword: String,
    /// The fields or the values, as in the schema.
    items: Vec<String>,
}

fn definitions() -> BTreeMap<String, Definition> {
    let schemas = read("schema/frame.fbs") + &read("schema/client.fbs");
    let is_code = |line: &&str| !["//", "namespace ", "root_type "].iter().any(|it| line.starts_with(it));
    let code = schemas.lines().map(str::trim).filter(is_code).collect::<Vec<_>>().join(" ");
    let definition = |(head, body): (&str, &str)| {
        let head: Vec<_> = head.split_whitespace().collect();
        let items = body.split([',', ';']).map(str::trim).filter(|item| !item.is_empty());
        let definition =
            Definition { keyword: head[0].to_owned(), items: items.map(str::to_owned).collect() };
        (head[1].to_owned(), definition)
    };
    code.split('}').filter_map(|text| text.split_once('{')).map(definition).collect()
}

/// Returns the title of a definition on the page, and the first columns of its rows.
fn expected(name: &str, all: &BTreeMap<String, Definition>) -> (String, Vec<String>) {
    let Definition { keyword, items } = &all[name];
    let fields = items.iter().filter_map(|item| item.split_once(": "));
    let mut rows = Vec::new();
    let title = match keyword.as_str() {
        "table" => {
            for (field, kind) in fields {
                let kind = kind.replace(" (required)", "!").replace(" = null", "?");
                if all.get(kind.trim_end_matches('!')).is_some_and(|it| it.keyword == "union") {
                    rows.push(format!("| {} | `{field}_type` | `ubyte` |", rows.len()));
                }
                rows.push(format!("| {} | `{field}` | `{kind}` |", rows.len()));
            }
            format!("Table `{name}`")
        }
        "struct" => {
            let (mut end, mut alignment) = (0_usize, 1);
            for (field, kind) in fields {
                let sizes = [("ulong", 8), ("uint", 4), ("ushort", 2)];
                let size = sizes.into_iter().find(|(it, _)| *it == kind).map_or(1, |(_, size)| size);
                let offset = end.next_multiple_of(size);
                rows.push(format!("| {offset} | `{field}` | `{kind}` |"));
                (end, alignment) = (offset + size, alignment.max(size));
            }
            format!("Struct `{name}`, {} bytes", end.next_multiple_of(alignment))
        }
        _ => {
            let mut value = u32::from(keyword == "union");
            for item in items {
                let (item, given) = item.split_once(" = ").unwrap_or((item, ""));
                value = given.parse().unwrap_or(value);
                // Clients never see these values.
                if !(item == "Unspecified" || name == "FrameKind" && (6..=12).contains(&value)) {
                    rows.push(format!("| {value} | `{item}` |"));
                }
                value += 1;
            }
            format!("{} `{name}`", if keyword == "union" { "Union" } else { "Enum" })
        }
    };
    (title, rows)
}

/// Returns the rows of the table below a title.
fn rows_below<'a>(page: &'a str, title: &str) -> Vec<&'a str> {
    let lines = page.lines().skip_while(|line| !line.starts_with(title));
    // The title, an empty line, and the two lines of the table's head.
    lines.skip(4).take_while(|line| line.starts_with('|')).collect()
}

#[test]
fn tables_match_the_schemas() {
    let (page, all) = (read(PAGE), definitions());
    assert!(ADMINISTRATIVE.iter().all(|name| all.contains_key(*name)));
    for name in all.keys().filter(|name| !ADMINISTRATIVE.contains(&name.as_str())) {
        let (title, expected) = expected(name, &all);
        let found = rows_below(&page, &title);
        assert_eq!(found.len(), expected.len(), "{title} needs the rows {expected:#?}");
        for (found, expected) in found.iter().zip(&expected) {
            assert!(found.starts_with(expected), "{title}: {found} must begin with {expected}");
        }
    }
}

#[test]
fn examples_match_the_vectors() {
    let page = read(PAGE);
    let examples: Vec<_> = page.split("```").skip(1).step_by(2).collect();
    assert!(!examples.is_empty());
    for example in examples {
        let (name, lines) = example.strip_prefix("text ").and_then(|it| it.split_once('\n')).expect(example);
        let digits: String =
            lines.lines().flat_map(|line| line.split_whitespace().take_while(|word| *word != "#")).collect();
        assert_eq!(digits, hex::encode(frame_named(name)), "{name}");
    }
}

#[test]
fn refusals_in_doubt_are_marked() {
    let (page, refusals) = (read(PAGE), refusals());
    for row in rows_below(&page, "Enum `RefusalKind`") {
        let columns: Vec<_> = row.split('|').map(|column| column.trim_matches([' ', '`'])).collect();
        let (_, refusal) = refusals.iter().find(|(kind, _)| kind == columns[2]).expect("each has a vector");
        assert_eq!(refusal.may_have_executed(), columns[3] != "no", "{row}");
    }
}
