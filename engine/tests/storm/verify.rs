//! Checks that a cluster has all that was acknowledged to the clients, after these have ended.

use std::sync::atomic::Ordering;
use std::time::Duration;

use net::ClientConfig;
use net::blocking::Client;

use super::access::{Failure, Outcome, Redis};
use super::collections::{BANKS, check_sum, counter_key};
use super::load::shown;
use super::shared::Shared;
use crate::harness::{Cluster, read_back, within};

/// Time within which a Redis command is answered, with retries.
const ANSWER_MAX: Duration = Duration::from_secs(20);
/// Number of failed reads that end the check. Each may take a client's whole timeout.
const UNREADABLE_MAX: usize = 3;

/// Checks the transactions, the values, the counters and the collections. `when` begins each finding.
pub fn verify(shared: &Shared, cluster: &Cluster, when: &str) {
    let journal = &shared.journal;
    let from = journal.now();
    let wrong = |what: String| journal.wrong_since(from, format!("{when} {what}"));
    super::transactions::verify(shared, cluster).into_iter().for_each(wrong);
    let kept = shared.kept.lock().expect("the clients have ended").clone();
    let lost =
        read_back(cluster.endpoints(), kept.iter().map(|it| (it.key.clone().into(), it.token)).collect());
    if let Some(first) = lost.first() {
        let (all, lost) = (kept.len(), lost.len());
        let about = kept.iter().find(|kept| first.contains(&kept.key)).map(ToString::to_string);
        wrong(format!("{lost} of {all} acknowledged writes are lost: {} {first}", about.unwrap_or_default()));
    }
    let client = Client::connect(ClientConfig::new(cluster.endpoints())).expect("an endpoint answers");
    let mut unreadable = 0;
    for (key, expected) in shared.owned.lock().expect("the clients have ended").iter() {
        match client.get(key.clone()).map(|found| found.map(|value| value.data)) {
            Ok(found) if found == *expected => {}
            found => {
                unreadable += usize::from(found.is_err());
                let found = found.map_or_else(|error| error.to_string(), |found| shown(found.as_ref()));
                wrong(format!("{key} reads as {found}, and must be {}", shown(expected.as_ref())));
            }
        }
        if unreadable == UNREADABLE_MAX {
            return;
        }
    }
    for (number, counter) in shared.counters.iter().enumerate() {
        let found = client.get(counter_key(number));
        let value = found.as_ref().ok().and_then(|value| value.as_ref());
        let text = value.and_then(|value| std::str::from_utf8(&value.data).ok());
        let count: u64 = text.and_then(|text| text.parse().ok()).unwrap_or(0);
        let least = counter.acknowledged.load(Ordering::SeqCst);
        let most = counter.attempted.load(Ordering::SeqCst);
        if !(least..=most).contains(&count) {
            wrong(format!(
                "counter-{number} is {found:?}; {least} increments were acknowledged, {most} sent"
            ));
        }
    }
    let mut redis = Redis::new(cluster.nodes().iter().map(|node| node.resp).collect(), 0);
    let mut check = |check: &dyn Fn(&mut Redis) -> Outcome<()>| {
        let answered = within(ANSWER_MAX, || match check(&mut redis) {
            Ok(()) => Ok(None),
            Err(Failure::Absurd(what)) => Ok(Some(what)),
            Err(Failure::Refused(what) | Failure::Unknown(what)) => Err(what),
        });
        if let Some(what) = answered.unwrap_or_else(Some) {
            wrong(what);
        }
    };
    (0..BANKS).for_each(|bank| check(&|redis| check_sum(redis, bank)));
    for collection in shared.collections.lock().expect("the clients have ended").iter() {
        check(&|redis| collection.check(redis));
    }
    journal.note(&format!("{when}: {} keys read back", kept.len()));
}
