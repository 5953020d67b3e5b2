//! Transactions across shards: transfers with a constant sum, lists with a strictly serializable history, and the sum in
//! dumps and in restores of the backup to random times.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::load::spawn;
use super::random::Random;
use super::shared::Shared;
use crate::cluster_dump::sum_in_dump;
use crate::harness::{
    Cluster, Failure, Operator, Outcome, RINGKV, Transactor, await_no_locks, insist, scratch, until_option,
};

/// The kinds of operations, as the results name them.
pub const TRANSACTIONS: [&str; 4] = [TRANSFER, SUM, LISTS, super::databases::DATABASES];
const TRANSFER: &str = "transaction: transfer";
const SUM: &str = "transaction: sum";
const LISTS: &str = "transaction: lists";
const DUMPED: &str = "transaction: dumped sum";
const DUMP_PAUSE: Duration = Duration::from_secs(10);

/// An operation. Returns false if it was not executed because of a watch.
type Operation = fn(&Shared, &mut Transactor) -> Outcome<bool>;

/// Starts the clients.
pub fn start(cluster: &Cluster, shared: &Arc<Shared>, seed: u64) -> Vec<JoinHandle<()>> {
    let transfer: (_, Operation) = (TRANSFER, |_, client| client.transfer());
    let sum: (_, Operation) = (SUM, |_, client| client.audit().map(|_| true));
    let lists: (_, Operation) = (LISTS, |shared, client| shared.lists.use_some(client));
    let start = |((by, operation), number): ((&'static str, Operation), u64)| {
        let (shared, client) = (Arc::clone(shared), Transactor::of(cluster, seed.wrapping_add(number)));
        spawn(&format!("{by} {number}"), move || run(&shared, client, by, operation))
    };
    let (own, endpoints) = (Arc::clone(shared), cluster.endpoints().join(","));
    let dumps = spawn(DUMPED, move || dump(&own, &endpoints));
    [transfer, transfer, transfer, sum, lists, lists, lists]
        .into_iter()
        .zip(0..)
        .map(start)
        .chain([dumps])
        .collect()
}

/// Takes dumps. A fault may fail one, but then it leaves no file.
fn dump(shared: &Shared, endpoints: &str) {
    let folder = scratch();
    let path = folder.path().join("dump");
    while shared.is_running() {
        let (from, mut command) = (shared.journal.now(), Command::new(RINGKV));
        command.env_clear().args(["dump", "--namespace", "0", "--profile", "none", "--endpoints", endpoints]);
        let mut child = command.arg(&path).stderr(Stdio::null()).spawn().expect("the binary starts");
        while shared.is_running() && child.try_wait().expect("a child").is_none() {
            shared.pause(Duration::from_millis(100));
        }
        let status = child.kill().and_then(|()| child.wait()).expect("a child");
        // Lost values give exit code 1, and a file without them.
        match std::fs::read(&path).map(|dump| sum_in_dump(&dump)) {
            Ok(0) => shared.succeeded(DUMPED),
            Err(_) if !status.success() => {}
            _ if status.code() == Some(1) => {}
            other => {
                return shared.failed(
                    DUMPED,
                    from,
                    &Failure::Absurd(format!("the sum in a dump is {other:?}")),
                );
            }
        }
        let _ = std::fs::remove_file(&path);
        shared.pause(DUMP_PAUSE);
    }
}

fn run(shared: &Shared, mut client: Transactor, by: &'static str, operation: Operation) {
    while shared.is_running() {
        let from = shared.journal.now();
        match operation(shared, &mut client) {
            Ok(is_done) => shared.succeeded(if is_done { by } else { "transaction: watch fails" }),
            Err(Failure::Refused(error)) if error.starts_with("CROSSSLOT") => {
                return shared.failed(by, from, &Failure::Absurd(error));
            }
            // A wrong sum may stay, and is reported once.
            Err(failure @ Failure::Absurd(_)) => return shared.failed(by, from, &failure),
            Err(failure) => shared.failed(by, from, &failure),
        }
        shared.pause(Duration::from_millis(if by == SUM { 100 } else { 30 }));
    }
}

/// Checks the locks, the sum and the lists, after the clients have ended. Returns the findings.
pub fn verify(shared: &Shared, cluster: &Cluster) -> Vec<String> {
    let mut client = Transactor::of(cluster, 0);
    let locks = await_no_locks(cluster);
    let sum = insist(|| client.audit()).and_then(|used| match used {
        0 if shared.successes(TRANSFER) > 0 => Err("all accounts are empty".to_owned()),
        _ => Ok(()),
    });
    let read = insist(|| shared.lists.read_all(&mut client));
    let history = shared.lists.check().map(|count| {
        shared.journal.note(&format!("{count} transactions on lists are strictly serializable"));
    });
    [locks, sum, read, history].into_iter().filter_map(Result::err).collect()
}

/// Restores the backup to random times. Each restored node must resolve its open transactions, and have the sum.
pub fn restore_at_random(shared: &Shared, operator: &Operator, cluster: &Cluster, count: u64, seed: u64) {
    let (journal, intervals, mut random) = (&shared.journal, operator.intervals(), Random::new(seed));
    let times = intervals.iter().flat_map(|(from_ms, until_ms)| *from_ms..=*until_ms);
    let times = Vec::from_iter(times.step_by(100));
    for _ in 0..count {
        let (from, begun, option) = (journal.now(), Instant::now(), until_option(*random.pick(&times)));
        let (restored, _) = operator.restore_beside(cluster, &option);
        let mut client = Transactor::of(&restored, 0);
        match await_no_locks(&restored).and_then(|()| insist(|| client.audit())) {
            Ok(used) => {
                shared.succeeded("transaction: restored sum");
                journal.note(&format!(
                    "restore {option}: {used} accounts add up to 0 ({:.1?})",
                    begun.elapsed()
                ));
            }
            Err(what) => journal.wrong_since(from, format!("restore {option}: {what}")),
        }
    }
}
