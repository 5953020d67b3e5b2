//! Tests of batches with early reads: which reads stay out of the log, and that all replies are those of the entry.

use super::*;
use crate::machine::early::MixedBatch;
use crate::machine::names::BATCH;

/// Keys of one slot.
const A: &str = "{k}a";
const B: &str = "{k}b";
const C: &str = "{k}c";

fn start() -> Cluster {
    let mut cluster = Cluster::at_level(FLOOR).settled();
    for key in [A, B] {
        cluster.do_at_leader(A, put(key, "0")).unwrap();
    }
    cluster
}

/// Executes the early reads of a batch, and returns its second request.
fn read_early(cluster: &mut Cluster, commands: &[&[&str]]) -> (MixedBatch, Op) {
    let mut marked: Vec<&[&str]> = vec![&[BATCH, A]];
    marked.extend_from_slice(commands);
    let Op::Execute { program, .. } = execute(A, WRITE, &marked) else { unreachable!() };
    let (mut mixed, read) = MixedBatch::plan(program).expect("it is mixed");
    let second = mixed.on_reads(&cluster.do_at_leader(A, read).unwrap());
    (mixed, second)
}

fn text(replies: &[u8]) -> String {
    String::from_utf8_lossy(replies).replace("\r\n", " ").trim_end().to_owned()
}

/// Returns the replies of the client, and those of the entry; "puts" for an entry without a program.
fn outcome(mixed: &MixedBatch, answer: Result<Answer, Refusal>) -> [String; 2] {
    let answer = answer.expect("an answer");
    let logged = match &answer {
        Answer::Executed { replies: Some(replies), .. } => text(replies),
        _ => "puts".to_owned(),
    };
    [text(&mixed.replies(&answer).expect("they match").concat()), logged]
}

#[test]
fn unchanged_reads_stay_out_of_the_log() {
    let mut cluster = start();
    let (mixed, second) =
        read_early(&mut cluster, &[&["GET", A], &["SET", A, "1"], &["GET", B], &["DEL", B]]);
    cluster.do_at_leader(A, put(C, "other")).unwrap();
    assert_eq!(outcome(&mixed, cluster.do_at_leader(A, second)), ["$1 0 +OK $1 0 :1", "puts"]);
    let (mixed, second) = read_early(&mut cluster, &[&["INCR", B], &["GET", A], &["GET", B], &["DEL", C]]);
    assert_eq!(outcome(&mixed, cluster.do_at_leader(A, second)), [":1 $1 1 $1 1 :1", "+OK :1 +OK $1 1 :1"]);
}

#[test]
fn read_of_a_key_that_was_written_since_runs_in_the_entry() {
    let rival_writes = [
        vec![put(B, "1")],
        vec![put(C, "these share a bundle"), put(B, "1")],
        vec![execute(A, WRITE, &[&["INCR", B]])],
    ];
    for writes in rival_writes {
        let mut cluster = start();
        let (mixed, second) = read_early(&mut cluster, &[&["GET", A], &["GET", B], &["SET", A, "1"]]);
        // All arrive in one turn, so none is committed when the batch is checked.
        let leader = cluster.leader_of(A);
        for write in writes {
            cluster.ask(leader, write, A);
        }
        assert_eq!(outcome(&mixed, cluster.do_at_leader(A, second)), ["$1 0 $1 1 +OK", "+OK +OK $1 1 +OK"]);
    }
}

#[test]
fn read_of_a_value_that_has_expired_since_runs_in_the_entry() {
    let mut cluster = start();
    cluster.do_at_leader(A, execute(A, WRITE, &[&["PEXPIRE", B, "300"]])).unwrap();
    let commands: [&[&str]; 3] = [&["SET", A, "1"], &["EXISTS", B], &["SET", A, "2"]];
    let (mixed, second) = read_early(&mut cluster, &commands);
    assert_eq!(outcome(&mixed, cluster.do_at_leader(A, second)), ["+OK :1 +OK", "puts"]);
    let (mixed, second) = read_early(&mut cluster, &commands);
    cluster.pass(400);
    assert_eq!(outcome(&mixed, cluster.do_at_leader(A, second))[0], "+OK :0 +OK");
}

#[test]
fn flush_changes_every_early_read() {
    let mut cluster = start();
    let (mixed, second) = read_early(&mut cluster, &[&["GET", B], &["SET", A, "1"]]);
    cluster.do_at_leader(A, execute(A, WRITE, &[&["RINGKV.FLUSH"]])).unwrap();
    assert_eq!(outcome(&mixed, cluster.do_at_leader(A, second))[0], "_ +OK");
}

#[test]
fn write_that_the_record_lacks_is_seen() {
    let beyond_the_limit = |cluster: &mut Cluster| {
        cluster.do_at_leader(A, put(B, "1")).unwrap();
        let deletes = write(vec![Mutation::Delete { key: bytes(C) }; 100]);
        for _ in 0..90 {
            cluster.do_at_leader(A, deletes.clone()).unwrap();
        }
    };
    let while_idle = |cluster: &mut Cluster| {
        cluster.pass(1_100);
        cluster.do_at_leader(A, put(B, "1")).unwrap();
    };
    let by_another_leader = |cluster: &mut Cluster| {
        let leader = cluster.leader_of(A);
        cluster.transfer(shard_of(A), leader % 3 + 1);
        cluster.do_at_leader(A, put(B, "1")).unwrap();
        cluster.transfer(shard_of(A), leader);
    };
    let rivals: [fn(&mut Cluster); 3] = [beyond_the_limit, while_idle, by_another_leader];
    for (rival, has_other_batch) in rivals.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut cluster = start();
        let (mixed, second) = read_early(&mut cluster, &[&["GET", B], &["SET", A, "1"]]);
        rival(&mut cluster);
        if has_other_batch {
            read_early(&mut cluster, &[&["GET", C], &["DEL", C]]);
        }
        assert_eq!(outcome(&mixed, cluster.do_at_leader(A, second)), ["$1 1 +OK", "+OK $1 1 +OK"]);
    }
}

#[test]
fn retry_at_the_next_leader_sees_no_later_write_of_its_batch() {
    for was_executed in [true, false] {
        let mut cluster = start();
        let (mixed, mut second) = read_early(&mut cluster, &[&["GET", A], &["SET", A, "1"], &["GET", B]]);
        let stamp = SessionStamp { client: 7, sequence: 1, acked_below: 1, retry: false, since: Some(1) };
        second.set_stamp(stamp);
        if was_executed {
            assert_eq!(outcome(&mixed, cluster.do_at_leader(A, second.clone()))[1], "puts");
        }
        cluster.do_at_leader(A, put(B, "1")).unwrap();
        let successor = cluster.leader_of(A) % 3 + 1;
        cluster.transfer(shard_of(A), successor);
        // Another client makes the new leader record its writes.
        read_early(&mut cluster, &[&["GET", C], &["DEL", C]]);
        second.set_stamp(SessionStamp { retry: true, ..stamp });
        let expected = if was_executed { "$1 0 +OK $1 0" } else { "$1 0 +OK $1 1" };
        assert_eq!(outcome(&mixed, cluster.do_at_leader(A, second))[0], expected);
    }
}
