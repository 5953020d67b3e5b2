use super::*;

fn config(folder: &Path) -> Config {
    let text = include_str!("../../../../../ringkv.toml");
    let mut config = Config::parse(text, Path::new("ringkv.toml")).expect("the shipped configuration");
    config.node.data_dir = folder.join("not/made/yet");
    let listen = &mut config.listen;
    // With port 0 the system picks a free port.
    (listen.binary, listen.peer) = ("127.0.0.1:0".parse().unwrap(), "127.0.0.1:0".parse().unwrap());
    (listen.resp, listen.resp_cluster, listen.http) = (None, None, None);
    config.listen.resp_one_shard = None;
    config
}

fn verdict(findings: &[Finding], subject: &str) -> Verdict {
    findings.iter().find(|finding| finding.subject == subject).expect("it is looked at").verdict
}

#[test]
fn a_host_that_runs_the_tests_passes_and_is_not_changed() {
    let folder = tempfile::tempdir_in(std::env::current_dir().expect("the folder of the package"))
        .expect("a folder on a disk");
    let findings = examine(&config(folder.path()));
    for subject in ["kernel", "io_uring", "locked memory", "CPUs", "O_DIRECT", "ports"] {
        assert_ne!(verdict(&findings, subject), Verdict::Fault, "{findings:?}");
    }
    assert_eq!(fs::read_dir(folder.path()).expect("it is there").count(), 0, "something was left behind");
    for finding in &findings {
        assert_eq!(finding.remedy.is_some(), matches!(finding.verdict, Verdict::Advice | Verdict::Fault));
    }
}

#[test]
fn a_port_in_use_and_a_foreign_address_are_named() {
    let folder = tempfile::tempdir().expect("a folder");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut config = config(folder.path());
    config.listen.peer = taken.local_addr().expect("it is bound").to_string().parse().unwrap();
    config.listen.http = Some("192.0.2.1:80".parse().unwrap());
    let findings = ports(&config);
    assert_eq!(findings.len(), 2, "{findings:?}");
    assert!(findings[0].found.contains("listen.peer") && findings[1].found.contains("listen.http"));
    assert!(findings.iter().all(|finding| finding.verdict == Verdict::Fault));
}

#[test]
fn the_ports_of_a_running_node_are_no_fault_unless_they_are_exposed() {
    let folder = tempfile::tempdir().expect("a folder");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("it is bound").port();
    let mut config = config(folder.path());
    config.node.data_dir = folder.path().to_owned();
    config.listen.peer = format!("127.0.0.1:{port}").parse().unwrap();
    let verdicts = |config: &Config| Vec::from_iter(ports(config).iter().map(|it| (it.subject, it.verdict)));
    let lock = File::create(folder.path().join("LOCK")).expect("it is writable");
    assert_eq!(verdicts(&config), [("ports", Verdict::Fault)]);
    lock.lock().expect("a lock");
    assert_eq!(verdicts(&config), [("ports", Verdict::Unknown)]);
    config.listen.peer = format!("0.0.0.0:{port}").parse().unwrap();
    assert_eq!(verdicts(&config), [("ports", Verdict::Unknown), ("access", Verdict::Fault)]);
}

#[test]
fn missing_features_of_the_host_are_reported() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut config = config(folder.path());
    assert_eq!(locked_memory(1, 64, false).verdict, Verdict::Advice);
    assert_eq!([false, true].map(|it| locked_memory(17, 8192, it).verdict), [Verdict::Advice, Verdict::Good]);
    assert_eq!(locked_memory(4, 4096, false).verdict, Verdict::Advice);
    assert_eq!(locked_memory(4, 1 << 20, false).verdict, Verdict::Good);
    assert_eq!(open_files(&config, 1 << 20).verdict, Verdict::Good);
    assert_eq!(open_files(&config, 1024).verdict, Verdict::Advice);
    assert_eq!(open_files(&config, 100).verdict, Verdict::Fault);
    config.storage.cache_bytes = 1 << 50;
    assert_eq!(memory::check(&config, None).verdict, Verdict::Advice);
    config.wal.retain_bytes = 1 << 55;
    assert_eq!(free_space(folder.path(), &config).verdict, Verdict::Advice);
    config.node.cpus = vec![100_000];
    assert_eq!(cpus(&config, None).verdict, Verdict::Fault);
    assert_eq!(pinning::describe(&config), None);
    assert_eq!(direct_io(Path::new("/proc"), WalIo::Direct).verdict, Verdict::Fault);
}

#[test]
fn a_log_on_another_file_system_is_reported() {
    let folder = tempfile::tempdir_in(std::env::current_dir().expect("the folder of the package"))
        .expect("a folder on a disk");
    let other = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
    let mut config = config(folder.path());
    config.node.cores = 2;
    assert_eq!(log_place(&config), None, "a new node");
    fs::create_dir_all(config.node.data_dir.join("core-0/wal")).unwrap();
    fs::create_dir_all(config.node.data_dir.join("core-1")).unwrap();
    assert_eq!(log_place(&config), None);
    std::os::unix::fs::symlink(other.path(), config.node.data_dir.join("core-1/wal")).unwrap();
    assert!(log_place(&config).is_some_and(|finding| finding.found.contains("core-1/wal")));
    config.storage.engine = EngineKind::Memory;
    assert_eq!(log_place(&config), None, "it has no value files");
}

#[test]
fn a_build_without_the_shipped_settings_is_reported() {
    assert_eq!(judge_build(true, true).verdict, Verdict::Good);
    assert!(judge_build(false, true).found.contains("pclmulqdq"));
    let both = judge_build(false, false);
    assert!(both.verdict == Verdict::Advice && both.found.contains("and without AWS_LC"), "{both:?}");
}

#[test]
fn cores_get_advice_if_they_are_few() {
    let mut config = config(Path::new("/"));
    assert_eq!(cores(&config, 8).verdict, Verdict::Good, "three nodes share the CPUs");
    config.cluster.nodes.truncate(1);
    let cases =
        [(1, 2, Verdict::Good), (1, 3, Verdict::Advice), (2, 8, Verdict::Advice), (4, 8, Verdict::Good)];
    for (count, cpus, verdict) in cases {
        config.node.cores = count;
        assert_eq!(cores(&config, cpus).verdict, verdict, "{count} cores on {cpus} CPUs");
    }
    config.node.cpus = vec![0];
    assert_eq!(cores(&config, 8).verdict, Verdict::Good);
}
