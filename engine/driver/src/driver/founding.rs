//! The first start of a node: it asks the other nodes for their identities, and answers the same question, until it is
//! decided whether this node founds the cluster ([`crate::data_dir::founding`]), or until a member of a cluster claims it.
//! This runs on an executor of its own, with the peer port. Other connections to that port are refused, and try again
//! later.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::transport::runtime;

use super::presence::roll_call::{self, Reception};
use super::{Progress, executor};
use crate::cluster::level::{Level, supported};
use crate::config::Config;
use crate::convert;
use crate::data_dir::founding::{Decision, decide, first_level};
use crate::data_dir::identity::DirStatus;
use crate::data_dir::permission;
use crate::data_dir::standing::Card;

/// Pause before a node is asked again.
const ASK_PAUSE: Duration = Duration::from_millis(50);
/// Pause between two looks at the answers.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// Time until the first log message about the wait. The later ones are rarer.
const LOG_PAUSE: Duration = Duration::from_secs(3);

/// The end of the wait.
pub enum Outcome {
    /// The nodes of the configuration have decided; never [`Decision::Wait`]. A founder begins at this level.
    Decided(Decision, Level),
    /// A cluster whose other members have these binary addresses expects this node.
    Claimed(Vec<String>),
}

/// The information collected so far.
struct Inquiry {
    config: Arc<Config>,
    dir_status: DirStatus,
    answers: RefCell<BTreeMap<u64, DirStatus>>,
    /// See [`first_level`].
    offers: RefCell<BTreeMap<u64, Level>>,
    /// The reason why a node has not answered.
    silence: RefCell<BTreeMap<u64, String>>,
}

/// Waits until the node knows its cluster.
pub fn run(
    config: Arc<Config>,
    dir_status: DirStatus,
    peer: Vec<TcpListener>,
    progress: Progress,
) -> io::Result<Outcome> {
    executor::run_client(move || async move {
        let (answers, offers, silence) = Default::default();
        let inquiry = Rc::new(Inquiry { config, dir_status, answers, offers, silence });
        inquiry.work(peer, progress).await
    })
}

impl Inquiry {
    async fn work(self: Rc<Self>, peer: Vec<TcpListener>, progress: Progress) -> Outcome {
        let others: BTreeSet<u64> = self.others().map(|(node, _)| node).collect();
        // All these tasks end with the executor.
        let reception = Reception::new(self.config.clone(), convert::store_info(&self.dir_status)).open(peer);
        for (node, address) in self.others() {
            runtime::spawn(self.clone().ask(node, address.to_owned())).detach();
        }
        let (begun, mut log_at) = (Instant::now(), LOG_PAUSE);
        loop {
            let (node, store) = (self.config.node.id, self.dir_status.store);
            let mut answers = self.answers.borrow().clone();
            let claims = reception.claims().into_iter();
            answers.extend(claims.map(|(store, card)| (card.node, convert::dir_status(store))));
            let (listen, endpoints) = (permission::read(&self.config.node.data_dir), reception.endpoints());
            let may_found = endpoints.is_empty() && listen.is_some_and(|listen| begun.elapsed() >= listen);
            let missing = match decide(node, store, &others, &answers, may_found) {
                Decision::Wait { missing } => missing,
                decision => {
                    let mut offers = self.offers.take();
                    offers.extend(
                        reception.claims().iter().map(|(_, card)| (card.node, card.history.first_level)),
                    );
                    return Outcome::Decided(
                        decision,
                        first_level(supported(&self.config), offers.into_values()),
                    );
                }
            };
            // The answer of a listed node is enough even while the cluster has no leader, so each gets its turn first.
            if !endpoints.is_empty() && missing.iter().all(|node| self.silence.borrow().contains_key(node)) {
                return Outcome::Claimed(endpoints);
            }
            progress.set(match missing.is_empty() {
                true => "the data directory is empty: waiting for a member of the cluster, or for `ringkv found` if the \
                         cluster has never run"
                    .to_owned(),
                false => format!(
                    "first start: waiting for the nodes {missing:?} to report whether the cluster already exists"
                ),
            });
            if begun.elapsed() >= log_at {
                log_at += log_at.min(10 * LOG_PAUSE);
                self.log_wait(&missing, listen.is_some());
            }
            runtime::sleep(LOOK_PAUSE).await;
        }
    }

    /// Says what the node waits for. It cannot know whether its cluster has run, so the advice covers both cases.
    fn log_wait(&self, missing: &[u64], is_permitted: bool) {
        let found = match is_permitted {
            true => String::new(),
            false => format!(
                ", and run `ringkv found --config {}` once, for one node",
                self.config.origin.path.display()
            ),
        };
        let advice = format!(
            "If the cluster has run before, check that the disk of {} is mounted, and start the members that have \
             their data: they find this node. Only if the cluster has never run, start all its nodes{found}",
            self.config.node.data_dir.display()
        );
        if missing.is_empty() {
            return tracing::warn!(
                "the data directory is empty: waiting for a member of the cluster. {advice}"
            );
        }
        let silence = self.silence.borrow();
        let why =
            |node: &u64| format!("{node}: {}", silence.get(node).map_or("no answer yet", String::as_str));
        tracing::warn!(nodes = ?missing, why = missing.iter().map(why).collect::<Vec<_>>().join("; "),
            "the data directory is empty: waiting for these nodes to report whether the cluster already exists, or for \
             any of its members. {advice}");
    }

    fn others(&self) -> impl Iterator<Item = (u64, &str)> {
        let nodes = self.config.cluster.nodes.iter();
        nodes.filter(|node| node.id != self.config.node.id).map(|node| (node.id, node.peer.as_str()))
    }

    /// Asks one node repeatedly, because its answer changes when it has decided for itself.
    async fn ask(self: Rc<Self>, node: u64, address: String) {
        let own = Card { node: self.config.node.id, ..Card::default() };
        loop {
            let store = convert::store_info(&self.dir_status);
            match roll_call::exchange(&self.config, store, (node, &address), &own).await {
                // Its map may be outdated, so this node waits instead of ending.
                Ok((_, Some(card))) if !card.members.contains_key(&own.node) => {
                    let why =
                        "its cluster has no member with this node's id; a removed or new node needs --join";
                    self.answers.borrow_mut().remove(&node);
                    self.silence.borrow_mut().insert(node, why.to_owned());
                }
                Ok((reply, card)) => {
                    let first = card.unwrap_or_default().history.first_level;
                    self.offers
                        .borrow_mut()
                        .insert(node, if reply.store.settled { first } else { reply.level });
                    self.silence.borrow_mut().remove(&node);
                    self.answers.borrow_mut().insert(node, convert::dir_status(reply.store));
                }
                Err(why) => {
                    self.silence.borrow_mut().insert(node, why.to_string());
                }
            }
            runtime::sleep(ASK_PAUSE).await;
        }
    }
}
