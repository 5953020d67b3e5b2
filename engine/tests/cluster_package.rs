//! The packages of `tools/package`, the files for containers, the Helm chart, and `--version`. The scripts in `package/` install and
//! run them in namespaces, so that the host does not change.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use net::resp::Value;
use serde_json::Value as Json;

use crate::harness::{Cluster, RINGKV, Redis, SOON, Said, Settings, Signal, repository, scratch};

/// Returns the directory of both programs.
fn programs() -> &'static Path {
    Path::new(RINGKV).parent().expect("the program is in a directory")
}

/// Runs a command that must succeed, and returns what it printed.
fn printed(command: &mut Command) -> String {
    Said::run(command).exits(0).out
}

fn package(programs: &Path, out: &Path) -> Command {
    let mut command = Command::new(repository().join("tools/package"));
    command.arg("--binaries").arg(programs).arg("--out").arg(out);
    command
}

fn has_namespaces() -> bool {
    let works =
        Command::new("unshare").args(["--mount", "--net", "true"]).status().is_ok_and(|it| it.success());
    if !works {
        eprintln!("SKIPPED: namespaces need root");
    }
    works
}

fn run_script(name: &str, arguments: &[&str]) {
    printed(
        Command::new(repository().join("engine/tests/package").join(name)).arg(programs()).args(arguments),
    );
}

#[test]
fn version_names_the_commit() {
    for program in ["ringkv", "ringkv-bench"] {
        let said = printed(Command::new(programs().join(program)).arg("--version"));
        let rest = said.strip_prefix(&format!("{program} {} (", env!("CARGO_PKG_VERSION"))).expect(&said);
        let commit = rest.trim_end().trim_end_matches(')').trim_end_matches("-dirty");
        assert!(commit.len() == 10 && commit.bytes().all(|byte| byte.is_ascii_hexdigit()), "{said}");
        if repository().join(".git").exists() {
            // A commit may have been made since the build.
            printed(Command::new("git").args(["merge-base", "--is-ancestor", commit, "HEAD"]));
        }
    }
}

#[test]
fn packaging_refuses_libraries_outside_the_system() {
    let (folder, out) = (scratch(), scratch());
    // libcurl stands in for a prebuilt RocksDB, which not every build has.
    let curl = printed(Command::new("sh").args(["-c", "command -v curl"]));
    fs::copy(curl.trim(), folder.path().join("ringkv")).expect("the folder is writable");
    let output = package(folder.path(), out.path()).output().expect("the script starts");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("would not run on other machines") && error.contains("libcurl"), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(fs::read_dir(out.path()).expect("a directory").count(), 0);
}

#[test]
fn packages_install_upgrade_and_leave_the_data() {
    if !has_namespaces() {
        return;
    }
    let out = scratch();
    let is_prebuilt = printed(Command::new("ldd").arg(RINGKV)).contains("librocksdb");
    let local = is_prebuilt.then_some("--this-machine-only");
    if is_prebuilt {
        let refused = package(programs(), out.path()).output().expect("the script starts");
        assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("librocksdb"));
    }
    let paths = printed(package(programs(), out.path()).args(local));
    let (archive, debian) = paths.trim().split_once('\n').expect("an archive and a Debian package");
    let python = printed(&mut Command::new(repository().join("tools/python/install")));
    run_script("archive", &[archive, python.trim()]);
    run_script("debian", &[debian]);
}

#[test]
fn container_commands_form_clusters() {
    if has_namespaces() {
        run_script("containers", &[scratch().path().to_str().expect("the path is text")]);
    }
}

#[test]
fn licenses_include_code_that_a_build_dependency_brings() {
    let script = "cargo metadata --quiet --locked --format-version 1 --filter-platform \"$(rustc --print host-tuple)\" \
        | python3 tools/packaging/licenses.py";
    let licenses = printed(Command::new("sh").args(["-c", script]).current_dir(repository()));
    for holder in ["Roblox Corporation", "Lua.org"] {
        assert!(
            licenses.lines().any(|line| line.starts_with("Copyright") && line.contains(holder)),
            "{holder}"
        );
    }
    assert!(packaging_file("debian/copyright").contains("Luau"));
}

fn packaging_file(name: &str) -> String {
    fs::read_to_string(repository().join("tools/packaging").join(name)).expect("the file exists")
}

/// Returns the directory into which `tools/setup` has installed the programs for the chart, or `None` with a message.
fn chart_programs() -> Option<PathBuf> {
    let cache = env::var_os("XDG_CACHE_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache"))).unwrap_or_default().join("ringkv");
    let packages = ["kubernetes-helm", "kubernetes-server", "kubernetes-client", "etcd", "rclone"];
    if let Some(missing) = packages.iter().find(|package| !cache.join(package).join("bin").is_dir()) {
        eprintln!("SKIPPED: {missing} is missing; run tools/setup");
        return None;
    }
    Some(cache)
}

/// Runs a part of the script `chart`.
fn check_chart(part: &str) {
    let Some(cache) = chart_programs().filter(|_| has_namespaces()) else { return };
    let volumes = scratch();
    let [volumes_path, cache] =
        [volumes.path(), cache.as_path()].map(|path| path.to_str().expect("the path is text"));
    run_script("chart", &[volumes_path, cache, part]);
}

#[test]
fn chart_refuses_bad_values() {
    check_chart("values");
}

#[test]
fn chart_founds_once_and_keeps_the_data() {
    check_chart("life");
}

#[test]
fn chart_backs_up_and_restores() {
    check_chart("backup");
}

#[test]
fn chart_takes_over_the_volumes_of_the_former_manifest() {
    check_chart("former");
}

/// The objects of the chart, with a backup.
struct Rendered(Vec<Json>);

impl Rendered {
    fn new() -> Option<Rendered> {
        let values =
            "image=ringkv,tls.existingSecrets={a,b,c},login.existingSecret=login,backup.url=s3://bucket/shop";
        let mut helm = Command::new(chart_programs()?.join("kubernetes-helm/bin/helm"));
        helm.args(["template", "ringkv", "--set", values]).arg(repository().join("tools/packaging/chart"));
        let convert = "puts JSON.generate(YAML.load_stream(ARGV[0]))";
        let mut ruby = Command::new("ruby");
        let json = printed(ruby.args(["-ryaml", "-rjson", "-e", convert, "--"]).arg(printed(&mut helm)));
        Some(Rendered(serde_json::from_str(&json).expect("a list")))
    }

    /// Returns the `spec` of the object of this kind, other than the service that names the nodes.
    fn spec(&self, kind: &str) -> &Json {
        let object = self.0.iter().find(|it| it["kind"] == kind && it["metadata"]["name"] != "ringkv-nodes");
        &object.expect(kind)["spec"]
    }
}

/// Returns a field of all elements of a list.
fn each(list: &Json, field: &str) -> BTreeSet<String> {
    list.as_array().expect("a list").iter().map(|it| it[field].to_string()).collect()
}

#[test]
fn containers_offer_and_admit_every_client_port() {
    let Some(chart) = Rendered::new() else { return };
    let (set, service) = (chart.spec("StatefulSet"), chart.spec("Service"));
    let ports = &set["template"]["spec"]["containers"][0]["ports"];
    let mut for_clients = ports.clone();
    for_clients.as_array_mut().expect("a list").retain(|port| port["name"] != "peer");
    assert_eq!(each(&service["ports"], "port"), each(&for_clients, "containerPort"));
    assert_eq!(each(&chart.spec("NetworkPolicy")["ingress"][1]["ports"], "port"), each(&for_clients, "name"));
    let image = packaging_file("Dockerfile");
    let exposed = image.lines().find_map(|line| line.strip_prefix("EXPOSE ")).expect("it exposes ports");
    assert_eq!(each(ports, "containerPort"), exposed.split(' ').map(String::from).collect());
}

#[test]
fn kubernetes_never_takes_two_nodes_at_once() {
    let Some(chart) = Rendered::new() else { return };
    let set = chart.spec("StatefulSet");
    assert_eq!(set["updateStrategy"]["type"], "OnDelete");
    assert_eq!(chart.spec("PodDisruptionBudget")["maxUnavailable"], 1);
    let rules = &set["template"]["spec"]["affinity"]["podAntiAffinity"];
    let apart = &rules["requiredDuringSchedulingIgnoredDuringExecution"][0];
    assert_eq!(apart["topologyKey"], "kubernetes.io/hostname");
    assert_eq!(apart["labelSelector"]["matchLabels"], set["template"]["metadata"]["labels"]);
}

#[test]
fn kubernetes_runs_one_backup_and_one_job_that_may_reach_the_nodes() {
    let Some(chart) = Rendered::new() else { return };
    let backup = chart.spec("Deployment");
    assert!(backup["replicas"] == 1 && backup["strategy"]["type"] == "Recreate", "{backup}");
    for kind in ["Deployment", "Job"] {
        let labels = &chart.spec(kind)["template"]["metadata"]["labels"];
        let selects = |selector: &Json| {
            selector.as_object().expect("labels").iter().all(|(name, value)| labels[name] == *value)
        };
        assert!(selects(&chart.spec("NetworkPolicy")["ingress"][1]["from"][0]["podSelector"]["matchLabels"]));
        assert!(!selects(&chart.spec("Service")["selector"]), "the pod of the {kind} is no node");
    }
}

#[test]
fn seccomp_profile_suffices_for_tools_on_the_volume() {
    let (folder, volume) = (scratch(), scratch());
    let script = confined(folder.path(), &repository().join("engine/tests/package/tools"));
    printed(Command::new("sh").arg(script).current_dir(&volume));
}

/// Returns a script that runs a program under the seccomp profile.
fn confined(folder: &Path, program: &Path) -> PathBuf {
    let script = folder.join(program.file_name().expect("a file"));
    let [launcher, profile] = ["engine/tests/package/seccomp.py", "tools/packaging/seccomp.json"]
        .map(|file| repository().join(file));
    fs::write(&script, format!("#!/bin/sh\nexec python3 {launcher:?} {profile:?} {program:?} \"$@\"\n"))
        .and_then(|()| fs::set_permissions(&script, fs::Permissions::from_mode(0o755)))
        .expect("the folder is writable");
    script
}

#[test]
fn seccomp_profile_suffices_for_nodes_and_clients() {
    let folder = scratch();
    let [ringkv, bench, unshare] =
        [Path::new(RINGKV), &programs().join("ringkv-bench"), Path::new("unshare")]
            .map(|program| confined(folder.path(), program));
    let forbidden = Command::new(unshare).args(["--user", "true"]).current_dir(&folder).status();
    assert_eq!(forbidden.expect("it starts").signal(), Some(libc::SIGSYS), "the profile is in force");

    let mut cluster = Cluster::prepare(Settings { cores: 2, shards: 2, ..Settings::default() });
    (1..=3).for_each(|id| cluster.node_mut(id).program.clone_from(&ringkv));
    printed(Command::new(&ringkv).args(["doctor", "--config"]).arg(cluster.node(1).config_path()));
    cluster.start_all();
    let endpoints = cluster.endpoints().join(",");
    let client = |program: &Path, line: &str| {
        let mut command = Command::new(program);
        printed(command.args(line.split(' ')).args(["--endpoints", &endpoints, "--profile", "none"]))
    };
    client(&ringkv, "status --wait 60");
    client(&ringkv, "set greeting hello");
    let load = client(&bench, "mixed --seconds 0.5 --warmup 0 --keys 500 --clients 2");
    assert!(load.contains("on glommio"), "{load}");
    client(&ringkv, "admin snapshot 1 --wait");
    client(&ringkv, "admin split 2 --wait");
    cluster.node(1).signal(Signal::HangUp);

    // A node with a new disk receives snapshots, and a killed node replays its log.
    cluster.node_mut(3).restart_wiped();
    client(&ringkv, "status --wait 60");
    cluster.node_mut(2).kill();
    cluster.node_mut(2).start();
    client(&ringkv, "status --wait 60");
    assert_eq!(client(&ringkv, "get greeting"), "hello\n");
    // After a restart, updates look their keys up in the tables.
    let updates = Vec::from_iter((0..2_000).map(|key| format!("HINCRBY cold{key} count 1")));
    let updates = Vec::from_iter(updates.iter().map(String::as_str));
    for count in 1..=2 {
        assert_eq!(
            Redis::connect(cluster.node(1).resp).ask_all(&updates),
            vec![Value::Integer(count); 2_000]
        );
        client(&ringkv, "admin snapshot 1 --wait");
        cluster.kill_all();
        cluster.start_all();
        client(&ringkv, "status --wait 60");
    }
    assert_eq!(Redis::connect(cluster.node(3).resp).ask("GET greeting"), Value::Bulk("hello".into()));
    for id in 1..=3 {
        cluster.node(id).signal(Signal::Terminate);
    }
    for id in 1..=3 {
        assert_eq!(cluster.node_mut(id).wait_exit(SOON).code(), Some(0), "node {id}");
    }
}
