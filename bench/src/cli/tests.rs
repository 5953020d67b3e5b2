//! Tests with command lines as a person types them.

use super::*;

/// Returns the plan of a command line without the program's name. The command line must be valid.
pub fn plan(line: &str) -> Plan {
    parse(line).expect("parses").plan().expect("is consistent")
}

fn parse(line: &str) -> Result<Measure, clap::Error> {
    match Cli::try_parse_from(std::iter::once("ringkv-bench").chain(line.split_whitespace()))?.command {
        Command::Measure(measure) => Ok(*measure),
        other => panic!("{other:?} measures nothing"),
    }
}

fn parse_failure(line: &str) -> String {
    parse(line).expect_err("is refused").to_string()
}

fn plan_failure(line: &str) -> PlanError {
    parse(line).expect("parses").plan().expect_err("is refused")
}

#[test]
fn the_definition_has_no_contradictions() {
    <Cli as clap::CommandFactory>::command().debug_assert();
}

#[test]
fn defaults_need_endpoints_alone() {
    let plan = plan("write --endpoints 127.0.0.1:7051,127.0.0.1:7052,[::1]:7053");
    assert_eq!(plan.load, Load::Write);
    assert_eq!(plan.endpoints, ["127.0.0.1:7051", "127.0.0.1:7052", "[::1]:7053"]);
    assert_eq!((plan.value_bytes, plan.rate, plan.threads), (4096, None, 1));
    assert_eq!(plan.distribution, Distribution::Uniform);
    assert_eq!(
        (plan.write_level, plan.read_level),
        (WriteConsistency::Strong, ReadConsistency::Linearizable)
    );
    assert!(!plan.preload && !plan.verify && !plan.allow_missing);
}

#[test]
fn endpoints_default_to_the_variable_then_to_loopback() {
    let (none, shop) = (Some(Path::new("none")), Some(Path::new("shop")));
    assert_eq!(or_default(Vec::new(), None, None).unwrap(), ["127.0.0.1:7051"]);
    assert_eq!(or_default(Vec::new(), none, Some("a:1,b:2")).unwrap(), ["a:1", "b:2"]);
    assert_eq!(or_default(vec!["c:3".to_owned()], None, Some("a:1")).unwrap(), ["c:3"]);
    assert!(or_default(Vec::new(), shop, Some("a:1")).unwrap().is_empty(), "the profile decides");
    assert!(or_default(Vec::new(), None, Some("a:b")).unwrap_err().to_string().contains("RINGKV_ENDPOINTS"));
}

#[test]
fn reads_load_their_keys_by_default() {
    assert!(plan("read --endpoints a:1").preload);
    assert!(plan("mixed --endpoints a:1").preload);
    let plan = plan("read --endpoints a:1 --no-load --allow-missing");
    assert!(!plan.preload && plan.allow_missing);
    assert!(parse_failure("write --endpoints a:1 --no-load").contains("--no-load"));
}

#[test]
fn numbers_out_of_range_are_refused_by_name() {
    for (options, culprit) in [
        ("--clients 0", "--clients"),
        ("--pipeline 0", "--pipeline"),
        ("--keys 0", "--keys"),
        ("--key-size 15", "--key-size"),
        ("--rate 0", "--rate"),
        ("--seconds 0", "--seconds"),
        ("--seconds nan", "--seconds"),
        ("--seconds inf", "--seconds"),
        ("--warmup -1", "-1"),
        ("--value-size 16777217", "--value-size"),
        ("--zipf-exponent 11", "--zipf-exponent"),
        ("--distribution normal", "--distribution"),
        ("--keys 1000000000001", "--keys"),
    ] {
        let message = parse_failure(&format!("write --endpoints a:1 {options}"));
        assert!(message.contains(culprit), "{options}: {message}");
    }
    assert!(parse_failure("mixed --endpoints a:1 --read-ratio 1.5").contains("from 0 to 1"));
}

#[test]
fn endpoints_are_host_and_port() {
    assert_eq!(plan("write --endpoints a,b:2,").endpoints, ["a:7051", "b:2"]);
    for endpoint in [",", ":1", "a:", "a:0", "a:65536", "a:b", "a:1,http://b:2"] {
        let message = parse_failure(&format!("write --endpoints {endpoint}"));
        assert!(message.contains("--endpoints"), "{endpoint}: {message}");
    }
}

#[test]
fn sizes_and_times_take_units() {
    let plan = plan("write --endpoints a:1 --value-size 1KiB --seconds 2m --warmup 500ms --timeout-ms 3s");
    assert_eq!(plan.value_bytes, 1024);
    assert_eq!(
        [plan.window, plan.warmup, plan.request_timeout],
        [120_000, 500, 3000].map(Duration::from_millis)
    );
}

#[test]
fn seconds_may_be_fractions() {
    let plan = plan("write --endpoints a:1 --seconds 0.25 --warmup 0");
    assert_eq!((plan.window, plan.warmup), (Duration::from_millis(250), Duration::ZERO));
}

#[test]
fn a_consistency_must_match_the_load() {
    let mixed = plan("mixed --endpoints a:1 --consistency stale,leader");
    assert_eq!((mixed.write_level, mixed.read_level), (WriteConsistency::Leader, ReadConsistency::Stale));
    assert_eq!(plan("write --endpoints a:1 --consistency eventual").write_level, WriteConsistency::Eventual);
    assert_eq!(plan("read --endpoints a:1 --consistency follower").read_level, ReadConsistency::Follower);

    let failure = plan_failure("write --endpoints a:1 --consistency stale");
    assert_eq!(failure.to_string(), "--consistency stale applies to reads, but `write` makes no reads");
    let failure = plan_failure("read --endpoints a:1 --consistency strong");
    assert_eq!(failure.to_string(), "--consistency strong applies to writes, but `read` makes no writes");
    let failure = plan_failure("mixed --endpoints a:1 --consistency strong,leader");
    assert_eq!(failure, PlanError::ConsistencyTwice { kind: "write" });
}

#[test]
fn contradictions_are_found_before_the_run() {
    assert_eq!(
        plan_failure("write --endpoints a:1 --verify --value-size 31"),
        PlanError::ValueTooSmallToVerify { min: 32 }
    );
    assert!(plan("write --endpoints a:1 --verify --value-size 32").verify);
    assert_eq!(
        plan_failure("write --endpoints a:1 --clients 2 --threads 3"),
        PlanError::MoreThreadsThanClients { threads: 3, clients: 2 }
    );
}

#[test]
fn a_redis_load_refuses_the_options_of_the_library() {
    let hashes = plan("redis hset --endpoints a:1 --load-only");
    assert_eq!((hashes.load, hashes.value_bytes), (Load::Redis(RedisLoad::Hset), 1_000));
    assert!(hashes.preload && hashes.load_only);
    assert_eq!(plan_failure("redis incr --endpoints a:1 --verify"), PlanError::NotForRedis("--verify"));
    assert_eq!(
        plan_failure("redis incr --endpoints a:1 --key-size 17"),
        PlanError::NotForRedis("--key-size")
    );
    assert!(matches!(plan_failure("redis incr"), PlanError::NoEndpoints(_)));
    assert!(parse_failure("redis incr --load-only --no-load").contains("cannot be used with"));
}

#[test]
fn a_ycsb_workload_chooses_its_distribution() {
    let first = plan("ycsb A --endpoints a:1 --verify");
    assert_eq!((first.load, first.distribution), (Load::Ycsb(Mix::A), Distribution::Scrambled));
    assert!(first.preload && first.verify && first.value_bytes == 1_000);
    assert_eq!(plan("ycsb d --endpoints a:1").distribution, Distribution::Latest);
    assert_eq!(plan_failure("ycsb a --distribution uniform"), PlanError::NotForYcsb("--distribution"));
    assert_eq!(plan_failure("ycsb d --zipf-exponent 0.5"), PlanError::NotForYcsb("--zipf-exponent"));
    assert_eq!(plan_failure("ycsb d --keys 1000000000000"), PlanError::NoRoomForInserts);
    let failure = plan_failure("ycsb c --consistency strong");
    assert_eq!(failure.to_string(), "--consistency strong applies to writes, but `ycsb-c` makes no writes");
    assert_eq!(plan_failure("ycsb a --read-ratio 0.9"), PlanError::NotForYcsb("--read-ratio"));
    assert_eq!(plan_failure("ycsb e"), PlanError::NoRanges);
    assert!(parse_failure("ycsb g").contains("a, b, c, d, f"));
}
