//! Nodes tell each other their subscriptions, for the replies of PUBLISH and PUBSUB. Delivery does not depend on this.
//!
//! A node with subscribers sends each other node a *stream* of reports:
//!
//! ```text
//!   RINGKV.SUBSCRIBERS node stream sequence [topic count name]... [epoch]
//! ```
//!
//! The report with sequence 0 replaces all counts of the node, and each later one changes some. The reply is 1, or 0 if
//! the receiver lacks an earlier report; the sender then begins a new stream. Empty reports keep the counts alive, so
//! those of a dead node expire. The epoch is that of the last map whose keyspace notifications the sender follows.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::credentials::random_bytes;
use net::protocol::{Access, Answer, Op, Program, ReadConsistency};
use net::transport::runtime;

use super::{Bell, Hub, Names, Topic};
use crate::driver::gateway::Gateway;
use crate::driver::{Driver, executor};
use crate::machine::names::SUBSCRIBERS;
use crate::width::{u64_of, usize_of};

const ACCEPTED: &[u8] = b":1\r\n";
const REFUSED: &[u8] = b":0\r\n";

/// Pause between two reports without a change.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Time after the last report for which its counts hold.
const LIFETIME: Duration = Duration::from_secs(4);
/// Time limit for the answer to a report, and the pause after a failure.
const ANSWER_MAX: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Limit on the size of a report, and the size of a count without its name.
const REPORT_BYTES_MAX: usize = 256 << 10;
const COUNT_BYTES: usize = 32;

/// The subscriptions of another node.
#[derive(Debug)]
pub(super) struct Remote {
    stream: u64,
    sequence: u64,
    heard: Instant,
    counts: Names<usize>,
    /// `None` from an older node.
    notified_epoch: Option<u64>,
}

impl Remote {
    /// Returns the counts, unless they have expired.
    pub fn current(&self, now: Instant) -> Option<&Names<usize>> {
        (now.saturating_duration_since(self.heard) < LIFETIME).then_some(&self.counts)
    }

    /// True if the node has subscribers, and does not follow the notifications of this epoch yet.
    pub fn lags(&self, epoch: u64) -> bool {
        let has_subscribers = |counts: &Names<usize>| counts.0.iter().any(|names| !names.is_empty());
        self.current(Instant::now()).is_some_and(has_subscribers)
            && self.notified_epoch.is_some_and(|own| own < epoch)
    }
}

/// What another node knows of this node's subscriptions.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The stream, and the sequence number of its next report; `None` before it has begun.
    next: Option<(u64, u64)>,
    /// The names whose counts the stream has still to report.
    changed: BTreeSet<(Topic, Bytes)>,
    /// The version of the subscriptions that the node knows.
    known: u64,
    /// True if the last report got no answer. Clients do not wait for such a node.
    is_down: bool,
    bell: Bell,
}

impl Peer {
    /// Notes that the counts of these names have changed.
    pub fn note(&mut self, names: &[(Topic, Bytes)]) {
        if self.next.is_some() {
            self.changed.extend(names.iter().cloned());
        }
        self.bell.ring();
    }

    /// True if the node does not know this version yet, but should soon.
    pub fn awaits(&self, version: u64) -> bool {
        !self.is_down && self.known < version
    }
}

impl Hub {
    /// Answers the report of another node. Returns `None` for any other program.
    pub fn on_program(&self, program: &Program) -> Option<Answer> {
        let (name, args) = program.commands.first()?.args.split_first()?;
        if name != SUBSCRIBERS {
            return None;
        }
        let reply = if self.on_report(args, Instant::now()).is_some() { ACCEPTED } else { REFUSED };
        Some(Answer::Executed { index: 0, replies: Some(Bytes::from_static(reply)), freshness: None })
    }

    /// Returns `None` if the report is malformed, or does not continue its stream.
    pub(super) fn on_report(&self, args: &[Bytes], now: Instant) -> Option<()> {
        let number = |arg: &Bytes| std::str::from_utf8(arg).ok()?.parse::<u64>().ok();
        let ([node, stream, sequence], counts) = args.split_first_chunk()?;
        let (node, stream, sequence) = (number(node)?, number(stream)?, number(sequence)?);
        let mut state = self.write();
        state.remote.retain(|_, remote| remote.current(now).is_some());
        if sequence == 0 {
            let counts = Names::default();
            state.remote.insert(node, Remote { stream, sequence, heard: now, counts, notified_epoch: None });
        }
        let remote = state.remote.get_mut(&node).filter(|remote| remote.stream == stream)?;
        // A client may send a report twice.
        sequence.checked_sub(remote.sequence).filter(|ahead| *ahead <= 1)?;
        let (counts, rest) = counts.as_chunks();
        for [topic, count, name] in counts {
            let names = remote.counts.of_mut(*Topic::ALL.get(usize::try_from(number(topic)?).ok()?)?);
            match u32::try_from(number(count)?).ok()? {
                0 => names.remove(name),
                count => names.insert(Bytes::copy_from_slice(name), usize_of(count)),
            };
        }
        (remote.sequence, remote.heard) = (sequence, now);
        let epoch = rest.first().and_then(number);
        if std::mem::replace(&mut remote.notified_epoch, epoch) != epoch {
            state.note_progress();
        }
        Some(())
    }

    /// Returns the next report of node `own` for a peer, and the version that the peer knows after it.
    pub(super) fn report(&self, own: u64, node: u64) -> Option<(Vec<Bytes>, Option<u64>)> {
        let state = &mut *self.write();
        let (peer, local) = (state.peers.get_mut(&node)?, &state.local);
        let (stream, sequence) = peer.next.unwrap_or_else(|| {
            let of_topic = |topic| local.of(topic).keys().map(move |name| (topic, name.clone()));
            peer.changed = Topic::ALL.into_iter().flat_map(of_topic).collect();
            (u64::from_le_bytes(random_bytes()), 0)
        });
        peer.next = Some((stream, sequence + 1));
        let text = |number: u64| Bytes::from(number.to_string());
        let (mut args, mut bytes) = (vec![text(own), text(stream), text(sequence)], 0);
        while bytes < REPORT_BYTES_MAX
            && let Some((topic, name)) = peer.changed.pop_first()
        {
            let count = local.of(topic).get(&name).map_or(0, |subscribers| u64_of(subscribers.len()));
            bytes += COUNT_BYTES + name.len();
            args.extend([text(topic as u64), text(count), name]);
        }
        args.push(text(state.notified_epoch));
        Some((args, peer.changed.is_empty().then_some(state.version)))
    }

    /// Notes whether a peer has accepted a report; `None` if it did not answer.
    pub(super) fn on_answer(&self, node: u64, is_accepted: Option<bool>, version: Option<u64>) {
        let mut state = self.write();
        let Some(peer) = state.peers.get_mut(&node) else { return };
        peer.is_down = is_accepted.is_none();
        if is_accepted == Some(true) {
            peer.known = version.unwrap_or(peer.known);
        } else {
            (peer.next, peer.changed) = (None, BTreeSet::new());
        }
        state.note_progress();
    }
}

impl Driver {
    /// Starts to report this node's subscriptions to another node, until the task is dropped.
    pub(super) fn report_subscriptions(self: &Rc<Self>, node: u64) -> runtime::Task<()> {
        let (driver, peer) = (self.clone(), Peer::default());
        let (hub, bell) = (self.mesh.node.messages.clone(), peer.bell.clone());
        hub.write().peers.insert(node, peer);
        runtime::spawn(async move {
            while let Some((args, version)) = hub.report(driver.config.node.id, node) {
                let is_accepted =
                    executor::within(ANSWER_MAX, driver.send_report(node, args)).await.flatten();
                hub.on_answer(node, is_accepted, version);
                match (is_accepted, version) {
                    (None, _) => runtime::sleep(RETRY_PAUSE).await,
                    (Some(true), Some(_)) => drop(executor::within(HEARTBEAT, bell.rung()).await),
                    _ => {}
                }
            }
        })
    }

    async fn send_report(self: &Rc<Self>, node: u64, args: Vec<Bytes>) -> Option<bool> {
        let args = std::iter::once(Bytes::from(SUBSCRIBERS)).chain(args).collect();
        let consistency = Access::Read(ReadConsistency::Stale);
        let op = Op::Execute { program: Program::single(0, 0, args), consistency };
        match Gateway::new(self.clone()).call_node(&self.map.node(node)?.binary_addr, op).await {
            Ok(Answer::Executed { replies: Some(reply), .. }) => Some(reply == ACCEPTED),
            _ => None,
        }
    }
}
