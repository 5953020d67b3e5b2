//! A program written against the libraries of release 186ca53: every method of each of the three clients, and the items
//! that have another name now.

use std::error::Error;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::client::Target;
use net::protocol::{
    Access, AdminOp, Answer, ClusterOp, Expected, MemberRole, Mutation, MutationOutcome, Op, Program,
    ReadConsistency, Refusal, WriteConsistency,
};
use net::slot::slot_of;
use net::{ClientConfig, ClientError, PutOptions, Swap};

type Outcome = Result<(), Box<dyn Error>>;

const WAIT: Duration = Duration::from_secs(60);

macro_rules! use_keys {
    ($client:expr, $namespace:expr, [$($await:tt)*]) => {{
        let client = $client.with_namespace($namespace);
        assert_eq!(client.namespace(), $namespace);
        let version = client.put("{t}a", "1")$($await)*?;
        assert_eq!(client.get("{t}a")$($await)*?, Some(net::Value { data: "1".into(), version }));
        assert!(client.get_with("{t}a", ReadConsistency::Follower)$($await)*?.is_some());
        assert!(client.get_stale("{t}a")$($await)*?.1.is_some());
        let swap = client.compare_and_swap("{t}a", Expected::Absent, None)$($await)*?;
        assert_eq!(swap, Swap::Mismatch { current: Some(version) });
        let options = PutOptions { ttl: Some(Duration::from_secs(600)), consistency: WriteConsistency::Strong };
        client.put_with("{t}b", "2", options)$($await)*?;
        let put = Mutation::Put { key: "{t}c".into(), value: "3".into(), ttl_ms: None };
        let outcomes = client.batch(vec![put, Mutation::Delete { key: "{t}b".into() }], WriteConsistency::Strong)$($await)*?;
        assert_eq!(outcomes[1], MutationOutcome::Deleted { existed: true });
        let increment = Program::single(slot_of(b"t"), $namespace, vec!["INCR".into(), "{t}c".into()]);
        let replies = client.execute(increment, Access::Write(WriteConsistency::Strong))$($await)*?;
        assert_eq!(replies, Some(Bytes::from(":4\r\n")));

        let map = client.fetch_cluster_map()$($await)*?;
        let has_tag = |shard: &&net::ShardInfo| shard.slots.is_some_and(|slots| slots.contains(slot_of(b"t")));
        let shard = map.shards.iter().find(has_tag).ok_or("no shard has the slot")?;
        let level = ReadConsistency::Linearizable;
        let slots = shard.slots.ok_or("no slots")?;
        assert_eq!(client.count(shard.id, (slots.first, slots.last), level)$($await)*?, 2);
        let page = client.scan(shard.id, "", None, 10, level)$($await)*?;
        assert_eq!(page.items.iter().map(|item| &item.value.data[..]).collect::<Vec<_>>(), [b"1", b"4"]);
        assert_eq!(client.scan_keys(shard.id, "", None, 1, level)$($await)*?.items[0].key, "{t}a");
        assert!(client.delete("{t}a")$($await)*?);
        assert_eq!(client.delete_with("{t}c", WriteConsistency::Strong)$($await)*?, Some(true));
        assert!(!client.exists("{t}c")$($await)*?);
        assert!(client.status(&map.nodes[0].binary_addr)$($await)*?.starts_with(b"{"));
    }};
}

/// Waits until the description of shard 1 satisfies a condition.
macro_rules! wait_for {
    ($client:expr, $condition:expr, [$($await:tt)*]) => {{
        let started = Instant::now();
        while !$client.describe_shard(1)$($await)*.is_ok_and(|shard| !shard.joint && $condition(&shard)) {
            assert!(started.elapsed() < WAIT, "{}", stringify!($condition));
            std::thread::sleep(Duration::from_millis(50));
        }
    }};
}

macro_rules! administer {
    ($client:expr, [$($await:tt)*]) => {{
        type Shard = net::protocol::ShardDescription;
        let before = $client.describe_shard(1)$($await)*?;
        let node = (1..=3).find(|node| before.member_on(*node).is_none()).ok_or("every node has a replica")?;
        assert_eq!($client.add_replica(1, node)$($await)*?.node, Some(node));
        let votes = |shard: &Shard| shard.member_on(node).is_some_and(|it| it.role == MemberRole::Voter);
        wait_for!($client, votes, [$($await)*]);
        let again = $client.add_replica(1, node)$($await)*;
        assert!(matches!(again, Err(ClientError::Refused(Refusal::Conflict { .. }))), "{again:?}");
        assert_eq!($client.transfer_leader(1, Some(node))$($await)*?.node, Some(node));
        assert_eq!($client.remove_replica(1, node)$($await)*?.node, Some(node));
        wait_for!($client, |shard: &Shard| shard.member_on(node).is_none(), [$($await)*]);

        assert!($client.take_snapshot(1)$($await)*?.index.is_some());
        assert!($client.compact(1)$($await)*?.index.is_some());
        let account = $client.cluster(ClusterOp::Map { epoch: None })$($await)*?;
        assert_eq!(account.map.map(|map| map.nodes.len()), Some($client.cluster_map().nodes.len()));
        let answer = $client.call(Target::Shard(1), Op::Admin(AdminOp::Describe))$($await)*?;
        assert!(matches!(answer, Answer::Shard(shard) if shard.members.len() == 2));
    }};
}

async fn on_glommio(config: ClientConfig) -> Outcome {
    let stream = glommio::net::TcpStream::connect(&*config.endpoints[0]).await?;
    net::transport::connection::prepare(&stream, WAIT)?;
    assert!(stream.nodelay()?);
    let client = net::Client::connect(config).await?;
    use_keys!(client, 16, [.await]);
    administer!(client, [.await]);
    Ok(())
}

async fn on_tokio(config: ClientConfig) -> Outcome {
    let client = net::tokio::Client::connect(config).await?;
    use_keys!(client, 255, [.await]);
    administer!(client, [.await]);
    Ok(())
}

fn blocking(config: ClientConfig) -> Outcome {
    let client = net::blocking::Client::connect(config)?;
    use_keys!(client, 0, []);
    administer!(client, []);
    Ok(())
}

fn other_libraries() {
    use raft::mutation::Mutation as Fault;
    for fault in [Fault::TakeCededKeys, Fault::ServeCutKeys, Fault::AckOverCut, Fault::CutForgetsSessions] {
        assert!(raft::mutation::ALL.iter().any(|(_, known)| *known == fault));
    }
    let mut log = wal::Wal::new(wal::WalConfig::new(1, 0), wal::Recovered::empty(1));
    assert_eq!(log.mend(), log.end_lsn());
}

pub fn main(endpoints: Vec<String>) -> Outcome {
    let config =
        ClientConfig { request_timeout: WAIT, sessions: true, seed: None, ..ClientConfig::new(endpoints) };
    other_libraries();
    blocking(config.clone())?;
    tokio::runtime::Runtime::new()?.block_on(on_tokio(config.clone()))?;
    glommio::LocalExecutor::default().run(on_glommio(config))
}
