//! Every file of tests is compiled. `engine/Cargo.toml` turns off their automatic discovery.

use std::fs;

use super::workspace_root;

#[test]
fn no_file_of_tests_is_left_out() {
    let engine = workspace_root().join("engine");
    let read = |name: &str| fs::read_to_string(engine.join(name)).expect("the file exists");
    let (manifest, cluster) = (read("Cargo.toml"), read("tests/cluster.rs"));
    let names = fs::read_dir(engine.join("tests")).expect("the directory exists").flatten();
    let left_out: Vec<String> = names
        .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".rs")?.to_owned()))
        .filter(|name| !manifest.contains(&format!("[[test]]\nname = \"{name}\"")))
        .filter(|name| !cluster.contains(&format!("\nmod {name};")))
        .collect();
    assert!(left_out.is_empty(), "list {left_out:?} in engine/tests/cluster.rs or engine/Cargo.toml");
}
