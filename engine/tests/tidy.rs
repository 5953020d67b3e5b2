//! Checks the style rules: length of files and functions, names, dependencies between crates, where the
//! runtime may be used, and what a pure core may not use.
//!
//! Every rule is a function from one source file (or manifest) to a list of complaints. The first half of the
//! tests applies each rule to the whole workspace. The second half gives each rule a bad snippet, which it
//! must reject, and a good one, which it must accept. Rules see the code without comments and literals, so
//! prose may mention a rule's banned words, as it does here.

use std::fs;
use std::path::{Path, PathBuf};

#[path = "tidy/architecture.rs"]
mod architecture;
#[path = "tidy/core_size.rs"]
mod core_size;
#[path = "tidy/layers.rs"]
mod layers;
#[path = "tidy/listed.rs"]
mod listed;
#[path = "tidy/prose.rs"]
mod prose;
#[path = "tidy/words.rs"]
mod words;

use prose::blank_prose;

const FILE_LINES_MAX: usize = 600;
const FUNCTION_LINES_MAX: usize = 70;

/// A source file: its path from the workspace root, with `/`; its text; and the text with comments and the
/// contents of literals replaced by spaces, with the same line breaks.
struct SourceFile {
    path: String,
    text: String,
    code: String,
}

impl SourceFile {
    fn new(path: &str, text: &str) -> SourceFile {
        SourceFile { path: path.to_owned(), text: text.to_owned(), code: blank_prose(text) }
    }

    fn complaint(&self, position: usize, what: &str) -> String {
        let line = self.code[..position].matches('\n').count() + 1;
        format!("{}:{line}: {what}", self.path)
    }

    /// True if the path is `place` itself, `place.rs`, or below `place/`.
    fn is_under(&self, place: &str) -> bool {
        match self.path.strip_prefix(place) {
            Some(rest) => rest.is_empty() || rest == ".rs" || rest.starts_with('/'),
            None => false,
        }
    }

    /// True for tests, benches and command-line tools: they use a crate from outside and are exempt from some
    /// rules.
    fn is_outside_driver(&self) -> bool {
        let stem = self.path.rsplit('/').next().unwrap_or_default().trim_end_matches(".rs");
        let folders = ["/tests/", "/benches/", "/examples/", "/src/bin/"];
        folders.iter().any(|folder| self.path.contains(folder))
            || stem == "tests"
            || stem.ends_with("_test")
            || stem.ends_with("_tests")
    }
}

// ---- The rules ------------------------------------------------------------------------------------------------

type Rule = fn(&SourceFile) -> Vec<String>;

fn file_length(file: &SourceFile) -> Vec<String> {
    let lines = file.text.lines().count();
    if lines <= FILE_LINES_MAX {
        return Vec::new();
    }
    vec![format!("{}: {lines} lines; split it, at most {FILE_LINES_MAX}", file.path)]
}

fn function_length(file: &SourceFile) -> Vec<String> {
    let mut complaints = Vec::new();
    for (start, end) in functions(&file.code) {
        let lines = file.code[start..=end].matches('\n').count() + 1;
        if lines > FUNCTION_LINES_MAX {
            let name = identifier_at(&file.code, start + "fn ".len());
            let what = format!("`{name}` has {lines} lines; split it, at most {FUNCTION_LINES_MAX}");
            complaints.push(file.complaint(start, &what));
        }
    }
    complaints
}

/// Modules must be `foo.rs` beside `foo/`, with names that describe their contents.
fn file_names(file: &SourceFile) -> Vec<String> {
    let stem = file.path.rsplit('/').next().unwrap_or_default().trim_end_matches(".rs");
    if stem == "mod" {
        return vec![format!("{}: name it after its module, beside the folder", file.path)];
    }
    let vague = ["util", "utils", "common", "manager", "helper", "helpers", "misc"];
    if stem.split('_').any(|word| vague.contains(&word)) {
        return vec![format!("{}: `{stem}` does not say what is inside", file.path)];
    }
    Vec::new()
}

/// Rejects debugging code, tests that never run, and the path of the checkout as a constant.
fn leftovers(file: &SourceFile) -> Vec<String> {
    let banned = ["dbg!", "todo!", "unimplemented!", "#[ignore"];
    let mut complaints = find_all(file, &file.code, &banned, "is not for committed code");
    // Cargo reuses a compiled test in another checkout.
    let compiled_path = concat!("env!(\"CARGO_", "MANIFEST_DIR");
    complaints.extend(find_all(
        file,
        &file.text,
        &[compiled_path],
        "may name another checkout; use a relative path",
    ));
    complaints
}

/// Every file must start with its purpose: `//!` before anything but inner attributes. A `tests.rs` is
/// exempt, because it shares the purpose of its module.
fn file_purpose(file: &SourceFile) -> Vec<String> {
    if file.path.ends_with("/tests.rs") {
        return Vec::new();
    }
    let first = file.text.lines().find(|line| !line.trim().is_empty() && !line.starts_with("#!["));
    if first.is_some_and(|line| line.starts_with("//!")) {
        return Vec::new();
    }
    vec![format!("{}: say what the file is for, in `//!` at its head", file.path)]
}

/// Only these directories may use the io_uring runtime, so that it can be replaced one day.
fn runtime_in_drivers_only(file: &SourceFile) -> Vec<String> {
    let addresses = [
        "engine/driver/src/driver",
        "engine/node/src/frontends/serve",
        "engine/node/src/frontends/http/socket",
        "engine/node/src/frontends/redis/socket",
        "wal/src/disk",
        "net/src/transport",
        "bench/src",
    ];
    // These start executors, or run only with io_uring.
    let with_glommio = [
        "engine/driver/src/driver/executor",
        "engine/driver/src/driver/log_ring",
        "wal/src/disk/dma",
        "wal/src/disk/transfer",
        "net/src/transport/alarms",
        "net/src/transport/readiness",
        "net/src/transport/runtime",
        "bench/src/runtime",
    ];
    if file.is_outside_driver() || with_glommio.iter().any(|address| file.is_under(address)) {
        return Vec::new();
    }
    let code = without_test_modules(&file.code);
    if addresses.iter().any(|address| file.is_under(address)) {
        return find_all(
            file,
            &code,
            &["glommio"],
            "would fail without io_uring; use `net::transport::runtime`",
        );
    }
    find_all(
        file,
        &code,
        &["glommio", "runtime::spawn", "runtime::sleep", "runtime::within"],
        "belongs in `driver`, a `socket` of `frontends`, wal/src/disk or net/src/transport",
    )
}

/// Pure cores are functions of (state, event): they use no clock, file, socket, thread or ambient randomness.
fn pure_cores(file: &SourceFile) -> Vec<String> {
    let cores = ["raft/src", "engine/core/src/core", "wal/src"];
    let pure = cores.iter().any(|core| file.is_under(core)) && !file.is_under("wal/src/disk");
    if !pure || file.is_outside_driver() {
        return Vec::new();
    }
    let impure = [
        "Instant::now",
        "SystemTime",
        "UNIX_EPOCH",
        "thread::sleep",
        "thread::spawn",
        "std::thread",
        "std::fs",
        "std::net",
        "fs::File",
        "thread_rng",
        "rand::rng",
    ];
    find_all(
        file,
        &without_test_modules(&file.code),
        &impure,
        "has no place in a pure core: let the driver pass it in",
    )
}

/// `raft`, `wal` and `net` depend on no other crate of the workspace, `engine` depends on these three, and
/// `bench` only on `net`.
fn crate_direction(package: &str, manifest: &str) -> Vec<String> {
    let ours = ["raft", "wal", "net", "engine", "bench"];
    let allowed: &[&str] = match package {
        "engine" => &["raft", "wal", "net"],
        "bench" => &["net"],
        _ => &[],
    };
    let mut in_dependencies = false;
    let mut complaints = Vec::new();
    for line in manifest.lines().map(str::trim) {
        let mut named = None;
        if let Some(section) = line.strip_prefix('[') {
            let section = section.trim_end_matches(']');
            in_dependencies = section.ends_with("dependencies");
            named = section.split_once("dependencies.").map(|(_, name)| name);
        } else if in_dependencies {
            named = line.split(['=', '.', ' ']).next();
        }
        let Some(name) = named.map(|name| name.trim_matches('"').trim_start_matches("ringkv-")) else {
            continue;
        };
        if ours.contains(&name) && name != package && !allowed.contains(&name) {
            complaints.push(format!("{package}/Cargo.toml: `{package}` must not depend on `{name}`"));
        }
    }
    complaints
}

// ---- Reading Rust well enough ---------------------------------------------------------------------------------

/// Reports each occurrence of `words` in `code` as separate words.
fn find_all(file: &SourceFile, code: &str, words: &[&str], why: &str) -> Vec<String> {
    let mut complaints = Vec::new();
    for word in words {
        for (position, _) in code.match_indices(word) {
            let before = code[..position].chars().next_back();
            let after = code[position + word.len()..].chars().next();
            let starts_inside = before.is_some_and(is_identifier) && word.starts_with(is_identifier);
            let ends_inside = after.is_some_and(is_identifier) && word.ends_with(is_identifier);
            if !starts_inside && !ends_inside {
                complaints.push(file.complaint(position, &format!("`{word}` {why}")));
            }
        }
    }
    complaints
}

fn is_identifier(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn identifier_at(code: &str, position: usize) -> &str {
    let rest = code[position..].trim_start();
    &rest[..rest.find(|character| !is_identifier(character)).unwrap_or(rest.len())]
}

/// Returns the byte ranges of all functions with a body, from `fn` to the closing brace.
fn functions(code: &str) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    for (start, _) in code.match_indices("fn ") {
        let inside_a_word = code[..start].chars().next_back().is_some_and(is_identifier);
        if inside_a_word || identifier_at(code, start + "fn ".len()).is_empty() {
            continue;
        }
        if let Some(end) = body_start(code, start).and_then(|open| closing_brace(code, open)) {
            found.push((start, end));
        }
    }
    found
}

/// Returns the position of the brace that opens the body of the item at `start`; `None` if the item ends with
/// `;`.
fn body_start(code: &str, start: usize) -> Option<usize> {
    let mut depth = 0_i32;
    for (offset, byte) in code.bytes().enumerate().skip(start) {
        match byte {
            b'(' | b'[' => depth += 1,
            b')' | b']' => depth -= 1,
            b'{' if depth == 0 => return Some(offset),
            b';' if depth == 0 => return None,
            _ => {}
        }
    }
    None
}

fn closing_brace(code: &str, open: usize) -> Option<usize> {
    let mut depth = 0_i32;
    for (offset, byte) in code.bytes().enumerate().skip(open) {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 1 => return Some(offset),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Returns the code without the items under `#[cfg(test)]`: the tests of a pure core may read files.
fn without_test_modules(code: &str) -> String {
    let mut kept = code.to_owned();
    for marker in ["#[cfg(test)]", "#[cfg(all(test"] {
        while let Some(start) = kept.find(marker) {
            let after = start + marker.len();
            let body = body_start(&kept, after).and_then(|open| closing_brace(&kept, open));
            let end = body.unwrap_or(after);
            let blank: String = kept[start..=end.min(kept.len() - 1)]
                .chars()
                .map(|character| if character == '\n' { '\n' } else { ' ' })
                .collect();
            kept.replace_range(start..=end.min(kept.len() - 1), &blank);
        }
    }
    kept
}

// ---- The workspace --------------------------------------------------------------------------------------------

fn workspace_root() -> PathBuf {
    // Read the variable at run time: the value at compile time may refer to another checkout with the same
    // target directory.
    let crate_dir = std::env::var("CARGO_MANIFEST_DIR").expect("cargo sets it for every test");
    Path::new(&crate_dir).parent().expect("the crate lies in the workspace").to_owned()
}

/// Returns all source files of the workspace, without generated ones.
fn source_files() -> Vec<SourceFile> {
    let root = workspace_root();
    let mut files = Vec::new();
    for package in ["raft", "wal", "net", "engine", "bench"] {
        collect(&root, &root.join(package), &mut files);
    }
    assert!(files.len() >= 5, "found only {} source files below {}", files.len(), root.display());
    files
}

fn collect(root: &Path, folder: &Path, files: &mut Vec<SourceFile>) {
    let mut entries: Vec<PathBuf> = fs::read_dir(folder)
        .expect("a readable folder")
        .map(|entry| entry.expect("a readable entry").path())
        .collect();
    entries.sort();
    for path in entries {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let skipped = name.starts_with('.') || name == "target" || name == "generated";
        if skipped {
            continue;
        }
        if path.is_dir() {
            collect(root, &path, files);
        } else if name.ends_with(".rs") {
            let text = fs::read_to_string(&path).expect("a source file is UTF-8");
            let relative =
                path.strip_prefix(root).expect("below the root").to_string_lossy().replace('\\', "/");
            files.push(SourceFile::new(&relative, &text));
        }
    }
}

fn assert_workspace_keeps(rule: Rule) {
    let complaints: Vec<String> = source_files().iter().flat_map(rule).collect();
    assert!(complaints.is_empty(), "\n{}", complaints.join("\n"));
}

#[test]
fn files_are_short() {
    assert_workspace_keeps(file_length);
}

#[test]
fn functions_are_short() {
    assert_workspace_keeps(function_length);
}

#[test]
fn files_are_named_after_their_contents() {
    assert_workspace_keeps(file_names);
}

#[test]
fn nothing_is_left_over() {
    assert_workspace_keeps(leftovers);
}

#[test]
fn files_open_with_their_purpose() {
    assert_workspace_keeps(file_purpose);
}

#[test]
fn the_runtime_is_used_only_in_drivers() {
    assert_workspace_keeps(runtime_in_drivers_only);
}

#[test]
fn the_cores_are_pure() {
    assert_workspace_keeps(pure_cores);
}

#[test]
fn the_crates_keep_their_direction() {
    let mut complaints = Vec::new();
    for package in ["raft", "wal", "net", "engine", "bench"] {
        let path = workspace_root().join(package).join("Cargo.toml");
        let manifest = fs::read_to_string(&path).expect("every crate has a manifest");
        complaints.extend(crate_direction(package, &manifest));
    }
    assert!(complaints.is_empty(), "\n{}", complaints.join("\n"));
}

// ---- The rules see what they are for --------------------------------------------------------------------------

fn rejects(rule: Rule, path: &str, text: &str) {
    let complaints = rule(&SourceFile::new(path, text));
    assert!(!complaints.is_empty(), "should have been rejected: {path}: {text:.200}");
}

fn accepts(rule: Rule, path: &str, text: &str) {
    let complaints = rule(&SourceFile::new(path, text));
    assert!(complaints.is_empty(), "should have been accepted: {}", complaints.join("\n"));
}

#[test]
fn file_length_counts_lines() {
    accepts(file_length, "raft/src/a.rs", &"\n".repeat(FILE_LINES_MAX));
    rejects(file_length, "raft/src/a.rs", &"\n".repeat(FILE_LINES_MAX + 1));
}

#[test]
fn function_length_counts_from_fn_to_the_closing_brace() {
    let body = |lines: usize| format!("fn f(x: [u8; 2]) -> &'static str {{\n{}}}\n", "x();\n".repeat(lines));
    accepts(function_length, "raft/src/a.rs", &body(FUNCTION_LINES_MAX - 2));
    rejects(function_length, "raft/src/a.rs", &body(FUNCTION_LINES_MAX - 1));
    // Braces in text do not count, a pointer type is not a function, and a declaration has no body.
    let text =
        format!("fn f() {{ g(\"}}\", '}}', r#\"{{\"#); /* {{ */ }}\n{}", "// {\n".repeat(FUNCTION_LINES_MAX));
    accepts(function_length, "raft/src/a.rs", &text);
    let declared =
        format!("trait T {{ fn f(&self); }}\ntype F = fn (u8);\n{}", "\n".repeat(FUNCTION_LINES_MAX));
    accepts(function_length, "raft/src/a.rs", &declared);
    let nested = format!("impl T {{\n{}\n}}", body(FUNCTION_LINES_MAX));
    rejects(function_length, "raft/src/a.rs", &nested);
}

#[test]
fn file_names_reject_mod_and_vague_words() {
    accepts(file_names, "raft/src/model.rs", "");
    for path in ["raft/src/log/mod.rs", "net/src/utils.rs", "net/src/frame_helper.rs", "engine/src/common.rs"]
    {
        rejects(file_names, path, "");
    }
}

#[test]
fn leftovers_are_seen_in_code_only() {
    rejects(leftovers, "raft/src/a.rs", "fn f() { dbg!(1); }");
    rejects(leftovers, "raft/src/a.rs", "fn f() { todo!() }");
    rejects(leftovers, "raft/src/a.rs", "fn f() { std::unimplemented!() }");
    rejects(leftovers, "raft/src/a.rs", "#[ignore = \"slow\"]\nfn f() {}");
    rejects(leftovers, "raft/src/a.rs", "const ROOT: &str = env!(\"CARGO_MANIFEST_DIR\");");
    accepts(leftovers, "raft/src/a.rs", "// dbg!(1)\nfn f() { g(\"todo!()\"); my_dbg!(1) }");
}

#[test]
fn a_file_without_a_purpose_is_seen() {
    accepts(file_purpose, "raft/src/a.rs", "//! What it is for.\n");
    accepts(file_purpose, "raft/src/a.rs", "#![deny(missing_docs)]\n\n//! What it is for.\n");
    rejects(file_purpose, "raft/src/a.rs", "use std::mem;\n//! Too late.\n");
    rejects(file_purpose, "raft/src/a.rs", "");
    accepts(file_purpose, "raft/src/a/tests.rs", "use super::A;\n");
}

#[test]
fn the_runtime_is_detected_outside_of_drivers() {
    let text = "use glommio::LocalExecutor;";
    for path in
        ["engine/core/src/core.rs", "engine/driver/src/driverless.rs", "wal/src/wal.rs", "net/src/client.rs"]
    {
        rejects(runtime_in_drivers_only, path, text);
    }
    for path in ["engine/driver/src/driver.rs", "engine/driver/src/driver/peers.rs"] {
        rejects(runtime_in_drivers_only, path, text);
        accepts(runtime_in_drivers_only, path, "runtime::spawn(work);");
    }
    rejects(runtime_in_drivers_only, "engine/core/src/core.rs", "runtime::spawn(work);");
    for path in ["engine/driver/src/driver/executor.rs", "wal/src/disk/dma.rs", "wal/benches/w.rs"] {
        accepts(runtime_in_drivers_only, path, text);
    }
    accepts(
        runtime_in_drivers_only,
        "net/src/client.rs",
        "// glommio is behind the transport\nstruct NotGlommio;",
    );
}

#[test]
fn impurity_is_seen_in_cores_only() {
    let impure =
        ["let t = Instant::now();", "use std::time::SystemTime;", "std::thread::sleep(d);", "use std::fs;"];
    for text in impure {
        for path in [
            "raft/src/raft/timers.rs",
            "engine/core/src/core.rs",
            "engine/core/src/core/replica/reads.rs",
            "wal/src/wal.rs",
        ] {
            rejects(pure_cores, path, text);
        }
        for path in [
            "engine/driver/src/driver/disk.rs",
            "wal/src/disk/dma.rs",
            "wal/src/bin/waldump.rs",
            "raft/tests/paper.rs",
        ] {
            accepts(pure_cores, path, text);
        }
    }
    accepts(pure_cores, "raft/src/config.rs", "use std::time::Duration;");
    let tests = "fn f() {}\n#[cfg(test)]\nmod tests {\n use std::fs;\n fn g() { }\n}\n";
    accepts(pure_cores, "raft/src/log.rs", tests);
    rejects(pure_cores, "raft/src/log.rs", &format!("{tests}use std::fs;\n"));
}

#[test]
fn a_wrong_crate_direction_is_seen() {
    let seen = |package: &str, manifest: &str| !crate_direction(package, manifest).is_empty();
    assert!(seen("raft", "[dependencies]\nwal.workspace = true\n"));
    assert!(seen("raft", "[dependencies]\nringkv-engine = { path = \"../engine\" }\n"));
    assert!(seen("net", "[dev-dependencies]\nraft = { workspace = true }\n"));
    assert!(seen("wal", "[dependencies.net]\nworkspace = true\n"));
    assert!(seen("bench", "[dependencies]\nengine.workspace = true\n"));
    assert!(seen("engine", "[dependencies]\nbench = { path = \"../bench\" }\n"));
    assert!(!seen("engine", "[dependencies]\nraft.workspace = true\nnet.workspace = true\n"));
    assert!(!seen("bench", "[dependencies]\nnet.workspace = true\n"));
    assert!(!seen("raft", "[dev-dependencies]\nraft = { path = \".\", features = [\"testing\"] }\n"));
    assert!(!seen("raft", "[package]\nname = \"net\"\n[features]\nwal = []\n"));
}

#[test]
fn prose_is_blanked_and_code_is_not() {
    let text =
        "let a = 'x'; // b\nlet s: &'static str = \"c\\\"d\"; let r#type = br#\"e\"f\"#; /* g /* h */ i */ j";
    let code = blank_prose(text);
    for word in ["let a", "&'static str", "r#type", " j"] {
        assert!(code.contains(word), "{word} went missing: {code}");
    }
    for prose in ["x", "// b", "c", "d\"", "e\"", "g", "h", "i */"] {
        let outside = code.replace("static", "").replace("str", "").replace("type", "").replace("let", "");
        assert!(!outside.contains(prose), "{prose} was kept: {code}");
    }
    assert_eq!(code.lines().count(), text.lines().count());
}
