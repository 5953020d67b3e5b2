//! The layers of the engine: imports go down.

use std::fs;

use super::{
    SourceFile, accepts, assert_workspace_keeps, find_all, identifier_at, is_identifier, rejects,
    without_test_modules, workspace_root,
};

/// The modules of the engine. Each uses only those that stand behind it here, so there is no cycle between them.
const LAYERS: [&str; 19] = [
    "sim",
    "server",
    "frontends",
    "driver",
    "core",
    "blocking",
    "transaction",
    "pipeline",
    "view",
    "scripting",
    "convert",
    "access",
    "data_dir",
    "machine",
    "store",
    "cluster",
    "host",
    "config",
    "width",
];

/// The internal crates that have these modules.
pub const CRATES: [&str; 9] = ["base", "core", "driver", "files", "machine", "node", "rocks", "sim", "steps"];

/// The module of the engine that a file belongs to, as its place in [`LAYERS`].
fn layer_of(path: &str) -> Option<usize> {
    let (package, file) = path.strip_prefix("engine/")?.split_once("/src/")?;
    let module = file.split(['/', '.']).next().filter(|_| CRATES.contains(&package))?;
    LAYERS.iter().position(|layer| *layer == module)
}

fn imports_go_down(file: &SourceFile) -> Vec<String> {
    let Some(own) = layer_of(&file.path).filter(|_| !file.is_outside_driver()) else { return Vec::new() };
    let code = without_test_modules(&file.code);
    // From a file, so many `super` lead to the root of the crate.
    let depth = file.path.matches('/').count() - 2;
    let mut complaints = Vec::new();
    for root in ["crate::".to_owned(), "super::".repeat(depth)] {
        for (position, _) in code.match_indices(&root) {
            if code[..position].ends_with("::") || code[..position].ends_with(is_identifier) {
                continue;
            }
            for module in first_names(&code[position + root.len()..]) {
                if LAYERS[..own].contains(&module) {
                    let what = format!("`{}` must not use `{module}`, which lies above it", LAYERS[own]);
                    complaints.push(file.complaint(position, &what));
                }
            }
        }
    }
    complaints
}

/// The next part of a path: one name, or the first name of each path of a group in braces.
fn first_names(path: &str) -> Vec<&str> {
    let Some(group) = path.strip_prefix('{') else { return vec![identifier_at(path, 0)] };
    let mut names = vec![identifier_at(group, 0)];
    let mut depth = 0;
    for (position, byte) in group.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 0 => break,
            b'}' => depth -= 1,
            b',' if depth == 0 => names.push(identifier_at(group, position + 1)),
            _ => {}
        }
    }
    names
}

/// A replica uses nothing of the core that hosts it.
fn replicas_know_no_core(file: &SourceFile) -> Vec<String> {
    if !file.is_under("engine/core/src/core/replica") || file.is_outside_driver() {
        return Vec::new();
    }
    let code = without_test_modules(&file.code);
    let outside = if file.path.ends_with("core/replica.rs") { "super::" } else { "super::super::" };
    find_all(file, &code, &["crate::core", outside], "leads out of `core::replica`; define it there")
}

#[test]
fn replicas_stand_below_the_core() {
    assert_workspace_keeps(replicas_know_no_core);
    let (file, deep) = ("engine/core/src/core/replica.rs", "engine/core/src/core/replica/reads.rs");
    rejects(replicas_know_no_core, file, "use super::Effect;");
    rejects(replicas_know_no_core, deep, "use crate::core::Effect;");
    rejects(replicas_know_no_core, deep, "use super::super::Effect;");
    accepts(replicas_know_no_core, deep, "use super::Replica;");
    accepts(replicas_know_no_core, "engine/core/src/core/turn.rs", "use super::replica::Replica;");
}

#[test]
fn the_engine_has_layers() {
    assert_workspace_keeps(imports_go_down);
    for package in CRATES {
        let root = workspace_root().join("engine").join(package).join("src/lib.rs");
        let root = fs::read_to_string(root).expect("every crate has a root");
        for module in root.lines().filter_map(|line| line.strip_prefix("pub mod ")?.strip_suffix(';')) {
            assert!(LAYERS.contains(&module), "`{module}` of {package} has no place among the layers");
        }
    }
}

#[test]
fn the_simulator_and_the_crates_below_it_need_no_rocksdb() {
    for package in ["base", "machine", "files", "steps", "core", "sim"] {
        let manifest = workspace_root().join("engine").join(package).join("Cargo.toml");
        let manifest = fs::read_to_string(manifest).expect("every crate has a manifest");
        assert!(!manifest.contains("rocks") && !manifest.contains("engine_node"), "{package}");
    }
}

#[test]
fn an_upward_import_is_seen() {
    let (file, deep) = ("engine/core/src/core.rs", "engine/core/src/core/replica/reads.rs");
    rejects(imports_go_down, file, "use crate::driver::Mesh;");
    rejects(imports_go_down, file, "use crate::{config, store::{self, Write}, driver::{Mesh, State}};");
    rejects(imports_go_down, file, "use super::server;");
    rejects(imports_go_down, deep, "fn f() { crate::sim::trace::end(); }");
    rejects(imports_go_down, deep, "use super::super::super::driver::Mesh;");
    accepts(imports_go_down, file, "use crate::{config, store::{self, driver}};");
    accepts(imports_go_down, file, "pub(crate) mod driver;\nuse crate::core::driver;\nuse driver::Mesh;");
    accepts(imports_go_down, deep, "use super::super::driver::Mesh;");
    accepts(imports_go_down, file, "#[cfg(test)]\nmod tests {\n use crate::sim::Plan;\n}\n");
    accepts(imports_go_down, "engine/core/src/core/tests.rs", "use crate::sim::Plan;");
    accepts(imports_go_down, "engine/src/main.rs", "use crate::cli;");
    for pair in LAYERS.windows(2) {
        let import = |module: &str| format!("use crate::{module}::X;");
        rejects(imports_go_down, &format!("engine/node/src/{}.rs", pair[1]), &import(pair[0]));
        accepts(imports_go_down, &format!("engine/node/src/{}/x.rs", pair[0]), &import(pair[1]));
    }
}
