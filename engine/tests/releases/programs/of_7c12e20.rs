//! A program written against the client library of release 7c12e20. It builds structs and matches enums in full, so a new
//! field or variant keeps it from compiling.

use std::error::Error;
use std::time::{Duration, Instant};

use net::blocking::Client;
use net::client::Target;
use net::map::{ShardPlan, UserInfo};
use net::protocol::{
    Access, AdminAccepted, AdminOp, Answer, ClusterAccount, ClusterOp, Expected, Mutation, MutationOutcome,
    NAMESPACES, Op, Program, ProgramCommand, ReadConsistency, Refusal, ScanItem, Watched, WriteConsistency,
};
use net::slot::slot_of;
use net::{
    ClientConfig, ClientError, ClusterMap, ConnectError, Credentials, Login, NodeInfo, Profile, PutOptions,
    ReplicaInfo, ScanPage, ShardInfo, SlotRange, Swap, Value,
};

type Outcome = Result<(), Box<dyn Error>>;

const WAIT: Duration = Duration::from_secs(60);

fn config(endpoints: Vec<String>, login: Option<Login>) -> ClientConfig {
    let profile = Profile { endpoints, credentials: Credentials { tls: None, secret: None, login } };
    let ClientConfig { endpoints, credentials, frame_bytes_max, .. } = profile.into();
    ClientConfig {
        endpoints,
        credentials,
        request_timeout: WAIT,
        connect_timeout: Duration::from_secs(10),
        silence_timeout: Duration::from_secs(10),
        retry_backoff_min: Duration::from_millis(5),
        retry_backoff_max: Duration::from_millis(250),
        inflight_bytes_max: 1 << 20,
        queued_bytes_max: 1 << 24,
        sessions: true,
        frame_bytes_max,
        seed: None,
    }
}

fn advice_for_connecting(error: &ConnectError) -> &'static str {
    match error {
        ConnectError::NoEndpoints | ConnectError::Rejected { last: _ } => "correct",
        ConnectError::NoThread { why: _ } | ConnectError::Unreachable { last: _ } => "repeat",
    }
}

fn advice(error: &ClientError) -> &'static str {
    match error {
        ClientError::Indeterminate { cause: _ } => "check",
        ClientError::TimedOut { last: _ } | ClientError::Overloaded { queued_bytes: _ } => "repeat",
        ClientError::TooLarge { what: _, actual: _, limit: _ }
        | ClientError::BatchSpansShards
        | ClientError::EmptyBatch
        | ClientError::NoSuchShard
        | ClientError::UnexpectedAnswer
        | ClientError::Closed => "correct",
        ClientError::Refused(refusal) => match refusal {
            Refusal::Busy { retry_after_ms: _ }
            | Refusal::NotLeader { leader: _, epoch: _ }
            | Refusal::WrongShard { epoch: _ }
            | Refusal::Unavailable { why: _ }
            | Refusal::DiskFull { why: _ }
            | Refusal::PositionRequired { position: _ } => "repeat",
            Refusal::Denied { why: _ } => "log in",
            Refusal::Invalid { why: _ }
            | Refusal::Conflict { why: _ }
            | Refusal::TooLarge { what: _, limit: _ } => "correct",
            Refusal::SessionExpired | Refusal::Timeout | Refusal::Internal { why: _ } => "check",
        },
    }
}

/// Decides for every request whether it only reads.
fn only_reads(op: &Op) -> bool {
    match op {
        Op::Get { key: _, consistency: _ }
        | Op::Exists { key: _, consistency: _ }
        | Op::Scan { start: _, end: _, limit: _, consistency: _, keys_only: _ }
        | Op::Count { slots: _, consistency: _ }
        | Op::Execute { program: _, consistency: Access::Read(_) }
        | Op::ClusterMap
        | Op::Status
        | Op::Admin(AdminOp::Describe)
        | Op::Cluster(ClusterOp::Map { epoch: _ } | ClusterOp::Users) => true,
        Op::Cluster(
            ClusterOp::Leave { node: _, stay: _, dry_run }
            | ClusterOp::Move { shard: _, nodes: _, dry_run }
            | ClusterOp::Rebalance { dry_run }
            | ClusterOp::Split { shard: _, at: _, dry_run },
        ) => *dry_run,
        Op::Write { session: _, consistency: _, mutations: _ }
        | Op::Execute { program: _, consistency: Access::Write(_) }
        | Op::Admin(AdminOp::TransferLeader { node: _ } | AdminOp::TakeSnapshot | AdminOp::Compact)
        | Op::Cluster(
            ClusterOp::Join { node: _ }
            | ClusterOp::SetUser { name: _, rules: _, exists: _ }
            | ClusterOp::RemoveUser { name: _ },
        ) => false,
    }
}

/// Returns the number of keys in any answer.
fn keys_in(answer: Answer) -> usize {
    match answer {
        Answer::Value { value, freshness: _ } => usize::from(value.is_some()),
        Answer::Exists { exists, freshness: _ } => usize::from(exists),
        Answer::Scan { items, next: _, freshness: _ } => items.len(),
        Answer::Written { index: _, outcomes } => outcomes.len(),
        Answer::Counted { count } => usize::try_from(count).unwrap_or(usize::MAX),
        Answer::AdminAccepted(AdminAccepted { index: _, node: _ })
        | Answer::Executed { index: _, replies: _, freshness: _ }
        | Answer::ClusterMap(_)
        | Answer::Status(_)
        | Answer::Cluster(_)
        | Answer::Shard(_) => 0,
    }
}

fn use_keys(client: &Client) -> Outcome {
    let namespace = NAMESPACES - 1;
    let client = client.with_namespace(namespace);
    let first = client.put_with("b", "1", PutOptions { ttl: None, consistency: WriteConsistency::Strong })?;
    let swap = Mutation::CompareAndSwap {
        key: "b".into(),
        expected: Expected::Version(first),
        new: Some("2".into()),
    };
    let version = match client.batch(vec![swap], WriteConsistency::Strong)?[0] {
        MutationOutcome::Swapped { version } | MutationOutcome::Put { version } => version,
        MutationOutcome::Deleted { existed: _ }
        | MutationOutcome::NotSwapped { current: _ }
        | MutationOutcome::NotApplied
        | MutationOutcome::Accepted => return Err("the swap was not made".into()),
    };
    match client.compare_and_swap("b", Expected::Value("1".into()), None)? {
        Swap::Done { version: _ } => return Err("the value has changed".into()),
        Swap::Mismatch { current } => assert_eq!(current, Some(version)),
    }
    let item = ScanItem { key: "b".into(), value: Value { data: "2".into(), version } };
    assert_eq!(
        client.scan(1, "", None, 10, ReadConsistency::Follower)?,
        ScanPage { items: vec![item], next: None }
    );
    for (version, replies) in [(first, None), (version, Some(":3\r\n".into()))] {
        let program = Program {
            slot: slot_of(b"b"),
            watched: vec![Watched { namespace, key: "b".into(), version }],
            commands: vec![ProgramCommand { namespace, args: vec!["INCR".into(), "b".into()] }],
        };
        assert_eq!(client.execute(program, Access::Write(WriteConsistency::Strong))?, replies);
    }
    let count =
        Op::Count { slots: SlotRange { first: 0, last: 8191 }, consistency: ReadConsistency::Linearizable };
    assert!(only_reads(&count) && !count.is_write());
    assert_eq!(keys_in(client.call(Target::Shard(1), count)?), 1);
    assert_eq!(
        client.batch(Vec::new(), WriteConsistency::Leader).err().as_ref().map(advice),
        Some("correct")
    );
    Ok(())
}

fn read_the_map(client: &Client) -> Outcome {
    let ClusterAccount {
        epoch,
        map,
        moving,
        waiting,
        replicas: _,
        leaders: _,
        silent_ms,
        stuck,
        unheard: _,
        users: _,
    } = client.cluster(ClusterOp::Map { epoch: None })?;
    assert!(moving.is_empty() && waiting.is_empty() && silent_ms.is_empty() && stuck.is_empty());
    let ClusterMap { epoch: map_epoch, nodes, shards, level: _, users: _ } = map.ok_or("no map")?;
    assert_eq!(epoch, map_epoch);
    let NodeInfo {
        id,
        binary_addr,
        peer_addr: _,
        cores: _,
        resp_addr: _,
        resp_cluster_addr: _,
        http_addr: _,
        zone: _,
        weight: _,
        leaving: _,
        store: _,
    } = &nodes[0];
    assert!(client.status(binary_addr)?.starts_with(b"{"));
    let ShardInfo { id: _, slots, replicas, leader: _, plan } = &shards[1];
    let ShardPlan { epoch: _, placed, pinned, founders: _, copies: _, split } = plan;
    assert_eq!(
        (slots, &replicas[..]),
        (&Some(SlotRange { first: 0, last: 8191 }), &[ReplicaInfo { node: *id, core: 0 }][..])
    );
    assert_eq!((&placed[..], *pinned, *split), (&[*id][..], false, None));
    Ok(())
}

fn log_in(client: &Client, endpoints: &[String]) -> Outcome {
    let rules = ["on", ">sesame", "~*", "+@read", "+@connection"].map(str::to_owned).to_vec();
    let add = ClusterOp::SetUser { name: "reader".to_owned(), rules, exists: None };
    let started = Instant::now();
    // A new cluster may still have to raise its feature level.
    while let Err(error) = client.cluster(add.clone()) {
        assert!(started.elapsed() < WAIT, "{error}");
        std::thread::sleep(Duration::from_millis(50));
    }
    let UserInfo { created: _, rules } = &client.cluster(ClusterOp::Users)?.users["reader"];
    assert!(rules.contains("+@read"), "{rules}");
    let with = |password: &str| {
        let login = Login { user: "reader".to_owned(), password: password.to_owned() };
        Client::connect(config(endpoints.to_vec(), Some(login)))
    };
    assert_eq!(with("wrong").err().as_ref().map(advice_for_connecting), Some("correct"));
    let reader = with("sesame")?;
    assert_eq!(reader.get("missing")?, None);
    assert_eq!(reader.put("key", "value").err().as_ref().map(advice), Some("log in"));
    client.cluster(ClusterOp::RemoveUser { name: "reader".to_owned() })?;
    Ok(())
}

pub fn main(endpoints: Vec<String>) -> Outcome {
    let client = Client::connect(config(endpoints.clone(), None))?;
    use_keys(&client)?;
    read_the_map(&client)?;
    log_in(&client, &endpoints)
}
