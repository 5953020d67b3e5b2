//! What Redis commands cost in log entries: pipelines share them, and polls need none.

use net::resp::Value;

use crate::harness::{Cluster, Groups, Redis, Settings, cut_at};

const CALLS: usize = 100;
const LIMITER: &str = "EVAL return(redis.call('incr',KEYS[1])) 1";

fn start() -> Cluster {
    let settings = Settings { shards: 1, one_shard: true, request_timeout_ms: 15_000, ..Settings::steady() };
    // Comparisons of replicas take entries too, whenever they are due.
    let cluster = Cluster::start(Settings { compare_interval_s: Some(0), ..settings });
    cluster.wait_for_preferred_leaders();
    cluster
}

/// Returns the replies of a pipeline, and the number of log entries that it has taken in all shards.
fn entries_of(cluster: &Cluster, client: &mut Redis, lines: &[String]) -> (Vec<Value>, u64) {
    let groups = Groups::at(cluster.endpoints());
    let entries = || {
        (1..=cluster.settings.shards).map(|it| groups.describe(it).expect("a leader").last_index).sum::<u64>()
    };
    let before = entries();
    let replies = client.ask_each(lines.iter());
    (replies, entries() - before)
}

/// Returns [`CALLS`] times the commands between `; `, in which `#` stands for the number of the call.
fn repeated(commands: &str) -> Vec<String> {
    (0..CALLS)
        .flat_map(|call| commands.split("; ").map(move |it| it.replace('#', &call.to_string())))
        .collect()
}

#[test]
fn transactions_scripts_and_commands_of_a_pipeline_share_entries() {
    let cluster = start();
    let (one, pair) = (Value::Integer(1), Value::Array(vec![Value::Integer(1); 2]));
    for (node, address) in
        cluster.nodes().iter().take(2).flat_map(|it| [(it.id, it.resp), (it.id, it.resp_one_shard)])
    {
        let mut client = Redis::connect(address);
        assert_eq!(
            client.ask_all(&[&format!("{LIMITER} first{node}"), "GET none"]),
            [one.clone(), Value::Null]
        );
        for (commands, last) in [
            ("MULTI; INCR a@#; EXPIRE a@# 60; EXEC".to_owned(), &pair),
            ("MULTI; INCR b@#; EXPIRE b@# 60; EXEC; EXISTS b@#".to_owned(), &one),
            (format!("{LIMITER} c@#"), &one),
            (format!("{LIMITER} d@#; EXISTS d@#"), &one),
            ("LPUSH e@# 1".to_owned(), &one),
            (format!("MULTI; {LIMITER} f@#; EXPIRE f@# 60; EXEC"), &pair),
            (format!("INCR {{t}}g@#; {LIMITER} {{t}}h@#; MULTI; INCR {{t}}i@#; DEL {{t}}h@#; EXEC"), &pair),
        ] {
            let lines = repeated(&commands.replace('@', &format!("{node}.")));
            let (replies, entries) = entries_of(&cluster, &mut client, &lines);
            assert!(
                replies.chunks(lines.len() / CALLS).all(|it| it.last() == Some(last)),
                "{commands}: {replies:?}"
            );
            assert!(entries < CALLS as u64 / 3, "{commands}: {entries} entries");
        }
    }
}

#[test]
fn long_pipeline_is_parsed_before_its_batch_leaves() {
    let cluster = start();
    let (mut client, lines) = (Redis::connect(cluster.node(1).resp), repeated("MULTI; INCR a; INCR a; EXEC"));
    // TCP may divide a pipeline.
    assert!((0..10).any(|_| entries_of(&cluster, &mut client, &lines).1 == 1));
}

#[test]
fn transaction_that_meets_a_limit_is_undone_alone() {
    let cluster = start();
    let mut client = Redis::connect(cluster.node(1).resp_one_shard);
    client.ask_all(&["SADD set x", "SETRANGE text 9000 x"]);
    for (round, (first, limit)) in [
        ("INCR n", "LCS text text"),
        (&format!("{LIMITER} n"), "SRANDMEMBER set -9000000000"),
        (&format!("{LIMITER} n"), "EVAL return(string.rep('x',2^30)) 0"),
    ]
    .into_iter()
    .enumerate()
    {
        let lines =
            repeated(&format!("{first}; MULTI; INCR undone; {limit}; EXEC; MULTI; INCR n; INCR n; EXEC"));
        let replies = client.ask_all(&Vec::from_iter(lines.iter().take(9 * 5).map(String::as_str)));
        for (call, replies) in replies.chunks(9).enumerate() {
            let [first, second, third] =
                [1, 2, 3].map(|step| Value::Integer((15 * round + 3 * call + step) as i64));
            assert_eq!((&replies[0], &replies[8]), (&first, &Value::Array(vec![second, third])));
            match &replies[4] {
                Value::Error(text) => assert!(text.starts_with("EXECABORT") && round < 2, "{text}"),
                Value::Array(all) => {
                    assert!(matches!(all[..], [Value::Error(_), Value::Error(_)]) && round == 2, "{all:?}")
                }
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(client.ask("EXISTS undone"), Value::Integer(0));
}

#[test]
fn scripts_on_many_slots_take_effect_once_during_splits() {
    let cluster = start();
    let (mut client, lines) =
        (Redis::connect(cluster.node(2).resp), repeated(&format!("{LIMITER} k#; GET k#")));
    std::thread::scope(|scope| {
        let splits = scope.spawn(|| [8192, 4096].map(|slot| cut_at(&cluster, slot)));
        for round in (1..).take_while(|_| !splits.is_finished()) {
            let replies = client.ask_each(lines.iter());
            let expected = [Value::Integer(round), Value::bulk(round.to_string())];
            assert!(replies.chunks(2).all(|pair| pair == expected), "round {round}: {replies:?}");
        }
    });
}

#[test]
fn polls_write_nothing_and_miss_nothing() {
    let cluster = start();
    for node in cluster.nodes().iter().take(2) {
        for address in [node.resp, node.resp_one_shard] {
            let [mut client, mut other] = [address; 2].map(Redis::connect);
            // The consumer of an earlier round could be due for its renewal at any moment.
            other.ask_all(&["SET lock a", "DEL stream", "XGROUP CREATE stream g $ MKSTREAM"]);
            let polls = [
                "RPOP jobs",
                "XREADGROUP GROUP g c STREAMS stream >",
                "SET lock b NX",
                "DEL none",
                "EVAL return(redis.call('rpop',KEYS[1])) 1 jobs",
            ];
            let begun = std::time::Instant::now();
            client.ask(polls[1]);
            let alone = polls.iter().map(|poll| entries_of(&cluster, &mut client, &[(*poll).to_owned()]));
            let alone = Vec::from_iter(alone);
            assert!(
                alone.iter().all(|(replies, _)| matches!(
                    replies[0],
                    Value::Null | Value::NullArray | Value::Integer(0)
                )),
                "{alone:?}"
            );
            let together = entries_of(&cluster, &mut client, &repeated(&polls[..4].join("; "))).1;
            // A consumer that finds nothing is renewed once per second.
            let entries = alone.iter().map(|it| it.1).sum::<u64>() + together;
            assert!(entries <= begun.elapsed().as_secs(), "{alone:?}, {together}");
            for job in 0..20 {
                other.ask(&format!("LPUSH jobs {job}"));
                assert_eq!(
                    [(); 2].map(|()| client.ask("RPOP jobs")),
                    [Value::bulk(job.to_string()), Value::Null]
                );
            }
            assert_eq!(
                client.ask_all(&["DEL lock", "SET lock b NX", "DEL lock"]),
                [Value::Integer(1), Value::OK, Value::Integer(1)]
            );
        }
    }
}
