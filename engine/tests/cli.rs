//! Parts of the command line that need no cluster: configurations, the doctor, completions.

use std::fs;
use std::net::TcpListener;
use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

#[allow(dead_code, reason = "the tests of clusters use the rest")]
#[path = "harness/command.rs"]
mod command;
#[path = "cli/text_files.rs"]
mod text_files;

use command::{RINGKV, Said, command};

fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder")
}

fn ringkv(folder: &Path, arguments: &[&str]) -> Said {
    Said::run(command(arguments).current_dir(folder))
}

#[test]
fn init_writes_a_valid_configuration_once() {
    let folder = scratch();
    let node = format!("1=127.0.0.1:{}", free_port(6_000..6_300));
    let init = ["init", "one.toml", "--node", &node, "--shards", "2", "--data-dir", "here"];
    ringkv(folder.path(), &init).exits(0);
    let text = fs::read_to_string(folder.path().join("one.toml")).expect("it was written");
    assert!(text.contains("shards = 2 ") && text.contains("# Raft groups"), "{text}");
    assert_eq!(ringkv(folder.path(), &init).code, Some(3), "it is not written over");
    assert_eq!(fs::read_to_string(folder.path().join("one.toml")).expect("it is there"), text);
    ringkv(folder.path(), &["init", "-", "--node", "nonsense"]).exits(2);
    let printed = ringkv(folder.path(), &["init", "-", "--no-sizing"]);
    assert_eq!(printed.out, include_str!("../../ringkv.toml"));

    let doctor = ringkv(folder.path(), &["doctor", "--config", "one.toml", "--output", "json"]);
    assert_eq!(doctor.exits(0).json()["fit"], true);
    assert!(!folder.path().join("here").exists(), "the doctor makes nothing");
}

#[test]
fn commands_on_a_copied_directory_spare_the_original() {
    let folder = scratch();
    let data = folder.path().join("original/data");
    let init =
        ringkv(folder.path(), &["init", "-", "--no-sizing", "--data-dir", data.to_str().expect("UTF-8")]);
    // The comment is that of `serve --data`, in this and in earlier releases.
    let text = format!("# While data_dir is {data:?}, it follows the directory of this file.\n{}", init.out);
    let [original, copy] = ["original", "copy"].map(|name| {
        let dir = folder.path().join(name);
        let former = dir.join("data/replaced-0001c32b64b999a7");
        fs::create_dir_all(&former).expect("it is made");
        fs::create_dir_all(dir.join("data/core-0")).expect("it is made");
        fs::write(dir.join("ringkv.toml"), &text).expect("it is written");
        former
    });
    let output =
        ringkv(folder.path(), &["recover", "--config", "copy/ringkv.toml", "--delete-former", "--yes"])
            .exits(0);
    assert!(original.exists() && !copy.exists(), "{output:?}");
    assert!(output.out.contains("/copy/data"), "{output:?}");
}

/// Returns a port such that the node's other ports, at fixed distances from it, are free as well. Tests run at
/// once, so each searches in a `range` of its own.
fn free_port(range: Range<u16>) -> u16 {
    let free = |port: &u16| {
        [0, 10, 1_030, 55_740, 56_740, 57_740]
            .iter()
            .all(|distance| TcpListener::bind(("127.0.0.1", port + distance)).is_ok())
    };
    range.rev().find(free).expect("one of them is free")
}

#[test]
fn doctor_names_problems_and_sets_the_exit_code() {
    let folder = scratch();
    let port = free_port(6_300..6_600);
    let node = format!("1=127.0.0.1:{port}");
    ringkv(folder.path(), &["init", "--node", &node]).exits(0);
    let _taken = TcpListener::bind(("127.0.0.1", port + 10)).expect("it was free");
    let text = ringkv(folder.path(), &["doctor", "--config", "ringkv.toml"]).exits(1).out;
    assert!(text.contains("FAULT") && text.contains("listen.peer"), "{text}");
    ringkv(folder.path(), &["doctor", "--config", "missing.toml"]).exits(3);
}

#[test]
fn doctor_reports_ports_that_other_machines_can_use() {
    let folder = scratch();
    let node = format!("1=127.0.0.1:{}", free_port(6_600..6_900));
    for (file, open, code) in [("closed.toml", None, 1), ("open.toml", Some("--open"), 0)] {
        let init = ["init", file, "--node", &node, "--bind", "0.0.0.0"].into_iter().chain(open);
        ringkv(folder.path(), &init.collect::<Vec<_>>()).exits(0);
        let text = ringkv(folder.path(), &["doctor", "--config", file]).exits(code).out;
        assert!(text.contains("without authentication: 0.0.0.0"), "{text}");
    }
}

#[test]
fn every_shell_has_completions() {
    let folder = scratch();
    for (shell, sign) in [("bash", "complete -F"), ("zsh", "#compdef ringkv"), ("fish", "complete -c ringkv")]
    {
        let text = ringkv(folder.path(), &["completions", shell]).exits(0).out;
        assert!(text.contains(sign), "{shell}: {text}");
        for command in ["watch-status", "transfer-leader", "rebalance", "doctor"] {
            assert!(text.contains(command), "{shell} knows nothing of {command}");
        }
    }
    // Bash must accept the script.
    let script = ringkv(folder.path(), &["completions", "bash"]).bytes;
    fs::write(folder.path().join("ringkv.bash"), script).expect("a folder");
    bash(folder.path(), "bash -n ringkv.bash").exits(0);
}

/// Runs a line of bash in which `ringkv` calls the binary.
fn bash(folder: &Path, line: &str) -> Said {
    let line = format!("set -o pipefail; ringkv() {{ {RINGKV:?} \"$@\"; }}; {line}");
    Said::run(Command::new("bash").args(["-c", &line]).current_dir(folder))
}

#[test]
fn a_closed_pipe_ends_the_command_quietly() {
    let folder = scratch();
    for arguments in [["completions", "bash"], ["init", "-"]] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let command = command(arguments).stdout(writer).output().expect("the binary starts");
        // The exit status is that of `cat` at the head of a closed pipe.
        assert_eq!(command.status.signal(), Some(libc::SIGPIPE), "{arguments:?}: {command:?}");
        assert!(command.stderr.is_empty(), "{arguments:?}: {command:?}");
        let error = bash(folder.path(), &format!("ringkv {} | head -1", arguments.join(" "))).error;
        assert!(error.is_empty(), "{arguments:?}: {error}");
    }
}

#[test]
fn output_that_cannot_be_written_is_a_failure() {
    let folder = scratch();
    for (place, why) in [("/dev/full", "No space left"), ("&-", "closed")] {
        for command in ["completions bash", "init -", "doctor"] {
            let error = bash(folder.path(), &format!("ringkv {command} >{place}")).exits(3).error;
            assert!(error.contains("standard output") && error.contains(why), "{command} >{place}: {error}");
        }
    }
    // If the error cannot be printed, the exit code still reports it.
    bash(folder.path(), "ringkv doctor --config missing 2>/dev/full").exits(3);
    bash(folder.path(), "ringkv doctor --config missing 2>&-").exits(3);
}

#[test]
fn doctor_describes_the_build_and_its_rocksdb() {
    let reported = Said::run(&mut command(["doctor", "--output", "json"])).json();
    let finding = |subject: &str| {
        let findings = reported["findings"].as_array().expect("a list");
        let finding = findings.iter().find(|it| it["subject"] == subject).expect(subject);
        (finding["verdict"].as_str().expect("text"), finding["found"].as_str().expect("text"))
    };
    assert_eq!(finding("build").0, "ok");
    let (verdict, found) = finding("RocksDB");
    assert!(found.starts_with("11."), "{found}");
    assert_eq!(verdict, if found.contains("checksums in hardware") { "ok" } else { "advice" });
    match Said::run(Command::new("ldd").arg(RINGKV)).out.contains("librocksdb") {
        true => assert!(found.contains("prebuilt, from /") && found.contains("librocksdb.so"), "{found}"),
        false => assert!(found.contains("compiled in; checksums in hardware"), "{found}"),
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn a_cpu_without_the_needed_instructions_is_refused_with_advice() {
    let on = |cpu| Command::new("qemu-x86_64").args(["-cpu", cpu, RINGKV, "--version"]).output();
    let Ok(fit) = on("Westmere") else { return eprintln!("SKIPPED, for the package qemu-user is missing") };
    assert!(fit.status.success(), "{fit:?}");
    for (cpu, lacks) in [("Nehalem", ": pclmulqdq;"), ("qemu64", "ssse3 sse4_1 sse4_2 popcnt;")] {
        let output = on(cpu).expect("QEMU starts");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(lacks) && error.contains("CPU type `host`"), "{cpu}: {output:?}");
        assert_eq!(output.status.code(), Some(3));
    }
}

#[test]
fn init_names_what_the_node_waits_for() {
    let folder = scratch();
    let of_three = ringkv(folder.path(), &["init"]).out;
    for words in ["one of 3 nodes", "(2, 3)", "ringkv serve --data", "ringkv demo"] {
        assert!(of_three.contains(words), "{of_three}");
    }
    assert!(of_three.contains("divided among 3 nodes"), "{of_three}");
    let alone = ringkv(folder.path(), &["init", "one.toml", "--node", "1=127.0.0.1", "--cores", "1"]).out;
    assert!(alone.contains("as nodes join") && !alone.contains("others"), "{alone}");
}

#[test]
fn init_sizes_a_node_for_another_machine() {
    let folder = scratch();
    let written = |more: &[&str]| {
        let nodes = ["init", "-", "--node=1=a.invalid", "--node=2=b.invalid", "--node=3=c.invalid"];
        let text = ringkv(folder.path(), &[&nodes, more].concat()).out;
        let config =
            engine_node::config::Config::parse(&text, Path::new("-")).expect("a valid configuration");
        ((config.cores(), config.cluster.shards), config.storage.cache_bytes >> 20, text)
    };
    let (shape, cache_mib, text) = written(&[]);
    assert!(shape == (1, 16) && cache_mib == 640 && text.contains("cores = \"auto\""), "{text}");
    let (shape, cache_mib, text) = written(&["--cores=12", "--memory=32GiB"]);
    assert!(shape == (12, 16) && (4_000..6_000).contains(&cache_mib), "{text}");
    assert!(text.contains("--shards 36 on every node"), "{text}");
    assert_eq!(written(&["--cores=12", "--no-sizing"]).0, (12, 16));
    ringkv(folder.path(), &["init", "-", "--memory", "32"]).exits(2);
}

#[test]
fn serve_needs_a_file_or_a_directory() {
    let folder = scratch();
    for wrong in ["serve", "serve --config a --data b", "serve --config a --open", "serve --cores 2"] {
        bash(folder.path(), &format!("ringkv {wrong}")).exits(2);
    }
    let usage = bash(folder.path(), "ringkv serve").error;
    assert!(usage.contains("ringkv serve --data") && usage.contains("ringkv serve --config"), "{usage}");
}

#[test]
fn set_says_that_it_reads_from_the_terminal() {
    use std::io::{BufRead, BufReader, Write};
    use std::process::Stdio;

    // `script` gives the command a terminal. Without the hint, `timeout` ends the wait for it.
    let set = format!("timeout --foreground 30 {RINGKV:?} set key --endpoints 127.0.0.1:1");
    let mut command = Command::new("script");
    command.args(["-qc", &set, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut script = command.spawn().expect("script starts");
    let mut terminal = BufReader::new(script.stdout.take().expect("a pipe"));
    let mut shown = String::new();
    terminal.read_line(&mut shown).expect("a text");
    let cancelled = script.stdin.as_mut().expect("a pipe").write_all(b"\x03");
    script.wait().expect("script ends");
    assert!(shown.contains("end it with Ctrl-D") && cancelled.is_ok(), "{shown}");
}

#[test]
fn serve_data_leaves_other_nodes_alone() {
    let folder = scratch();
    let cases = [
        ("mkdir a; touch a/IDENTITY", "a", "is the data directory of a node"),
        ("mkdir b; ringkv init b/ringkv.toml", "b", "was not written by this command"),
        ("true", "c --node 1=127.0.0.1 --node 2=127.0.0.2", "--id"),
        ("true", "d --shards 0", "cluster.shards"),
        ("true", "e --join 127.0.0.1:1", "--node ID=HOST"),
    ];
    for (prepare, arguments, why) in cases {
        let line = format!("{prepare}; timeout 20 {RINGKV:?} serve --data {arguments}");
        bash(folder.path(), &line).exits(3).complains(why);
    }
    bash(folder.path(), "test \"$(echo *)/$(echo */*)\" = 'a b/a/IDENTITY b/ringkv.toml'").exits(0);
}

#[test]
fn commands_of_other_programs_get_the_right_tip() {
    for (typed, tip) in [("import", "'load'"), ("snapshot", "'dump'"), ("stauts", "'status'")] {
        let error = Said::of(command([typed, "file"]), 2).error;
        assert!(error.contains(tip) && !error.contains("recover"), "{error}");
    }
}

#[test]
fn endpoints_are_tidied_and_all_named_in_an_error() {
    let silent = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let [one, two] = silent.each_ref().map(|it| it.local_addr().expect("it is bound").to_string());
    let get =
        |endpoints: &str| command(["get", "k", "--profile=none", "--timeout=3", "--endpoints", endpoints]);
    let error = Said::of(get(&format!("{one}, {two},")), 3).error;
    assert!(error.contains(&one) && error.contains(&two) && !error.contains("lookup"), "{error}");
    Said::of(get(&format!("http://{one}")), 2).complains("a URL");
}

#[test]
fn version_names_the_commit() {
    let text = Said::of(command(["--version"]), 0).out;
    assert!(text.starts_with(concat!("ringkv ", env!("CARGO_PKG_VERSION"), " (")), "{text}");
}

#[test]
fn a_port_of_another_protocol_gets_advice() {
    // Like the port of a Redis server, this one accepts connections and does not answer the greeting.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = silent.local_addr().expect("it is bound").to_string();
    for command in ["status", "load"] {
        let arguments = [command, "--endpoints", &address, "--profile", "none", "--timeout", "1"];
        let error = ringkv(Path::new("/"), &arguments).exits(3).error;
        assert!(error.contains("cannot connect to any node") && error.contains("`listen.binary`"), "{error}");
    }
}
