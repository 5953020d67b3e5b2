//! Files and functions that `ARCHITECTURE.md` and the pages of `docs/internals` name must exist.

use std::fs;
use std::path::Path;

use super::workspace_root;

/// Directories in which the pages' relative paths are looked up.
fn places() -> impl Iterator<Item = String> {
    let internal = super::layers::CRATES.map(|package| format!("engine/{package}/src"));
    [".", "engine/src", "wal/src", "raft/src"].map(str::to_owned).into_iter().chain(internal)
}

/// Returns the text in backticks, for example `core/turn.rs: Core::settle`.
fn quoted(page: &str) -> impl Iterator<Item = &str> {
    page.lines().filter(|line| !line.starts_with("```")).flat_map(|line| line.split('`').skip(1).step_by(2))
}

/// Returns the error in a reference to a source file or to a function of one; `None` for all other text.
fn complaint(root: &Path, reference: &str) -> Option<String> {
    let (file, function) = match reference.split_once(".rs") {
        Some((file, "")) => (file, None),
        Some((file, rest)) => (file, Some(rest.strip_prefix(": ")?)),
        None => return None,
    };
    if file.contains(['*', ' ']) {
        return None;
    }
    let texts: Vec<String> = places()
        .filter_map(|place| fs::read_to_string(root.join(place).join(format!("{file}.rs"))).ok())
        .collect();
    let Some(function) = function else {
        return texts.is_empty().then(|| format!("there is no file `{reference}`"));
    };
    let name = function.rsplit("::").next().unwrap_or(function);
    let is_there = texts
        .iter()
        .any(|text| text.contains(&format!("fn {name}(")) || text.contains(&format!("fn {name}<")));
    (!is_there).then(|| format!("there is no function `{reference}`"))
}

#[test]
fn architecture_pages_name_existing_files_and_functions() {
    let root = workspace_root();
    let internals = fs::read_dir(root.join("docs/internals")).expect("the directory is in the repository");
    let mut paths = vec![root.join("ARCHITECTURE.md")];
    paths.extend(internals.map(|entry| entry.expect("the directory is readable").path()));
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    for path in paths {
        let page = fs::read_to_string(&path).expect("the page is in the repository");
        let complaints: Vec<String> = quoted(&page).filter_map(|text| complaint(&root, text)).collect();
        assert!(complaints.is_empty(), "{}:\n{}", path.display(), complaints.join("\n"));
    }
}

#[test]
fn wrong_references_are_detected() {
    let root = workspace_root();
    assert_eq!(complaint(&root, "server.rs: serve"), None);
    assert_eq!(complaint(&root, "`text` without a file"), None);
    assert!(complaint(&root, "server.rs: no_such_function").is_some());
    assert!(complaint(&root, "no/such/file.rs").is_some());
}
