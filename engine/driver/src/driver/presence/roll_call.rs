//! The **roll call**: a node calls all members of its cluster before it serves, and later those that it misses. The two ask for
//! each other's identity, and then exchange cards. So a node with an empty disk learns of its cluster, and a superseded
//! node stops ([`crate::data_dir::standing`]).
//!
//! ```text
//!   hello with Purpose::Identity ──▶
//!                                ◀── reply      a node of an earlier release closes the connection here
//!   card, as JSON                ──▶
//!                                ◀── card       unless its data directory is new
//! ```
//!
//! Invariant: a node that is called gets a card only if it has the id that the caller expects at that address.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use net::frame::FrameKind;
use net::map::{ClusterMap, NodeInfo};
use net::peer::{PeerHello, PeerHelloReply, Run, StoreInfo};
use net::protocol::ErrorCode;
use net::transport::{Connection, FrameReader, FrameSender, runtime};

use crate::cluster::level::{FLOOR, Level};
use crate::cluster::removed;
use crate::config::Config;
use crate::data_dir::identity::{DataDir, Stage};
use crate::data_dir::permission::LISTEN;
use crate::data_dir::roster::Rosters;
use crate::data_dir::runs::Runs;
use crate::data_dir::standing::{self, Card, Evidence, History, Superseded, Verdict};
use crate::driver::Driver;
use crate::driver::clients::report;
use crate::driver::copies::FAILURE;
use crate::driver::executor::{self, within};
use crate::driver::handshake::{self, CONNECT_TIMEOUT, HandshakeError};
use crate::driver::listeners::{self, PEER_HELLO_BYTES_MAX};
use crate::driver::pending_connections::{PendingConnections, Refusals};
use crate::host::fatal;
use crate::{convert, lock};

/// Pause between two calls of a missing node. A call that times out, and this pause, must fit into [`LISTEN`].
const PAUSE: Duration = Duration::from_millis(250);
const _: () = assert!(CONNECT_TIMEOUT.as_millis() + PAUSE.as_millis() < LISTEN.as_millis());
/// Time for which a node that is alone in its map listens at a restart. Its closed port has refused the earlier calls at
/// once, so none of them is still waiting.
const RESTART_LISTEN: Duration = PAUSE.saturating_mul(2);
/// Time between two log messages about a wait.
const LOG_PAUSE: Duration = Duration::from_secs(10);
/// A node that supports this feature level sends cards.
const CARDS_LEVEL: Level = Level(9);
/// Number of nodes whose cards a starting node keeps.
const CARDS_MAX: usize = 64;

/// The identity and the card of another node.
pub type Met = (StoreInfo, Card);

/// What a node with data tells others.
#[derive(Clone)]
pub struct Caller {
    pub config: Arc<Config>,
    pub store: StoreInfo,
    pub history: History,
    pub map: Arc<ClusterMap>,
    pub runs: Arc<Mutex<Runs>>,
    /// The rosters before the start.
    pub rosters: Arc<Rosters>,
    /// See [`Card::sole`].
    pub sole: BTreeMap<u32, u64>,
}

impl Caller {
    fn card_for(&self, node: u64) -> Card {
        let (own, status) = (self.config.node.id, convert::dir_status(self.store.clone()));
        let card = Card::new(own, &status, self.history.clone(), &self.map, node);
        let Run { seen, address, .. } = lock(&self.runs).introduce(node);
        Card { address, seen, sole: self.sole.clone(), ..card }
    }

    async fn answer_to(&self, theirs: &Card) -> Card {
        let (dir, node, sole) = (self.config.node.data_dir.clone(), theirs.node, &theirs.sole);
        let read = || runtime::spawn_blocking(move || Rosters::read(&dir));
        let has_later_voters = !sole.is_empty()
            && (self.rosters.have_later_voters(node, sole) || read().await.have_later_voters(node, sole));
        Card { has_later_voters, ..self.card_for(node) }
    }

    async fn call(&self, node: u64, address: &str, card: &Card) -> Option<Met> {
        let (reply, theirs) = exchange(&self.config, self.store.clone(), (node, address), card).await.ok()?;
        Some((reply.store, theirs.unwrap_or_else(|| Card { node, ..Card::default() })))
    }

    fn is_outdated_by(&self, theirs: &Card) -> bool {
        lock(&self.runs).is_outdated_by(&Run { seen: theirs.seen, ..Run::default() })
    }

    fn judge(&self, theirs: &Card, evidence: Evidence) -> Verdict {
        let evidence = Evidence {
            is_lone_founder: matches!(&self.store.founders[..], [only] if only.store == self.store.store),
            is_outdated: self.is_outdated_by(theirs),
            ..evidence
        };
        standing::judge(&self.card_for(self.config.node.id), theirs, evidence)
    }

    /// Calls `others`, and answers calls meanwhile, for at least `listen`. A directory that `is_marked` as superseded expects no
    /// node, because an empty one would follow it. Each card comes with [`Evidence::was_called`].
    async fn call_all(
        self,
        others: BTreeMap<u64, String>,
        (listeners, listen): (Vec<TcpListener>, Duration),
        is_marked: bool,
    ) -> Vec<(Card, bool)> {
        let (begun, run) = (Instant::now(), Some(lock(&self.runs).introduce(self.config.node.id)));
        let reception = Reception::new(self.config.clone(), self.store.clone());
        let reception = Reception { run, caller: Some(self.clone()), is_joining: is_marked, ..reception };
        let reception = reception.open(listeners);
        let call = |(node, address): (u64, String)| {
            let (caller, mut card) = (self.clone(), self.card_for(node));
            card.members.retain(|_, _| !is_marked);
            async move { within(CONNECT_TIMEOUT, caller.call(node, &address, &card)).await.flatten() }
        };
        let answers = executor::together(others.into_iter().map(call)).await;
        executor::pause(listen.saturating_sub(begun.elapsed())).await;
        let heard = reception.cards.take().into_values().map(|(_, card)| (card, false));
        answers.into_iter().flatten().map(|(_, card)| (card, true)).chain(heard).collect()
    }

    /// Holds the roll call of a start. Fails if the data directory is superseded.
    pub fn at_start(&self, data: &DataDir, listeners: &[TcpListener]) -> io::Result<()> {
        data.return_home(&self.config.this_node().peer).map_err(io::Error::other)?;
        let (own, mark) = (self.card_for(self.config.node.id), data.superseded());
        let others = self.map.nodes.iter().filter(|node| node.id != own.node);
        let mut others: BTreeMap<u64, String> = others.map(|it| (it.id, it.peer_addr.clone())).collect();
        let mut is_copy = lock(&self.runs).was_set_back();
        let mut listen = match others.is_empty() && data.stage() == Stage::Running {
            // The node on which the recovery was undone may have a new address.
            _ if matches!(mark, Some(Superseded::Recovered { .. })) => LISTEN,
            // A copy from the time when the node was alone knows no node that it could call.
            true if is_copy => LISTEN,
            // The snapshot of a disk looks like the original.
            true => RESTART_LISTEN,
            false => Duration::ZERO,
        };
        let (mut cards, mut log_at) = (BTreeMap::new(), Instant::now() + LISTEN);
        while !others.is_empty() || !listen.is_zero() {
            let listeners = listeners.iter().map(TcpListener::try_clone).collect::<io::Result<Vec<_>>>()?;
            let (caller, called) = (self.clone(), others.clone());
            let met =
                executor::run_client(move || caller.call_all(called, (listeners, listen), mark.is_some()))?;
            for (card, was_called) in met {
                self.follow(data, &card, Evidence { is_copy, was_called, ..Evidence::default() })?;
                if own.is_same(&card) && !was_called {
                    others.insert(card.node, card.address.clone());
                }
                cards.insert((card.node, was_called), card);
            }
            is_copy |= cards.values().any(|card| self.is_outdated_by(card));
            let nodes = standing::awaited(&own, &cards);
            if !is_copy || nodes.is_empty() || data.superseded().is_some() {
                break;
            }
            if Instant::now() >= log_at {
                log_at += LOG_PAUSE;
                tracing::warn!(
                    ?nodes,
                    "the data directory may be an old copy, and has the only voter of a shard, so it waits for these nodes \
                     to confirm that; start them, or run `ringkv recover` if they are lost"
                );
            }
            listen = RESTART_LISTEN;
        }
        data.superseded().map_or(Ok(()), |it| Err(io::Error::other(explain(&self.config, data, it))))
    }

    /// Records what a card shows at a start. If the disk is full, the next start learns it again.
    fn follow(&self, data: &DataDir, card: &Card, evidence: Evidence) -> io::Result<()> {
        match self.judge(card, evidence) {
            Verdict::Superseded(it) => {
                return Err(io::Error::other(supersede(&self.config, data, &self.runs, it)));
            }
            Verdict::Foreign => {}
            Verdict::Member | Verdict::Behind => {
                let _ = data.follow_undo(&card.history);
                if data.former_ids().is_empty() && !card.history.former_ids.is_empty() {
                    let _ = data.note_former_ids(&card.history.former_ids);
                }
            }
        }
        Ok(())
    }
}

/// Sends a card to a node. Returns the reply of that node, and its card. A new directory has none, and neither has an
/// earlier release.
pub(in crate::driver) async fn exchange(
    config: &Config,
    own: StoreInfo,
    (node, address): (u64, &str),
    card: &Card,
) -> Result<(PeerHelloReply, Option<Card>), HandshakeError> {
    let (mut reader, sender, reply) = handshake::ask_identity(config, (own, None), node, address).await?;
    send_card(&sender, card);
    let theirs = read_card(&mut reader, node).await;
    sender.close();
    if theirs.is_none() && reply.store.settled && reply.level >= CARDS_LEVEL {
        return Err(HandshakeError::Failed("it is starting or stopping".to_owned()));
    }
    Ok((reply, theirs))
}

/// Records that the data directory is superseded, and returns the message for the operator.
fn supersede(config: &Config, data: &DataDir, runs: &Mutex<Runs>, superseded: Superseded) -> String {
    let former = lock(runs).record.former.get(&config.node.id).cloned();
    if let Err(error) = data.supersede(superseded, former) {
        tracing::error!(%error, "cannot record that the data directory is superseded; never start the node with it");
    }
    explain(config, data, superseded)
}

fn explain(config: &Config, data: &DataDir, superseded: Superseded) -> String {
    let why = superseded.explain(&config.node.data_dir);
    match data.home() {
        Some(home) => format!("{why} If it is the disk of the machine at {home}, it serves there again."),
        None => why,
    }
}

fn send_card(sender: &FrameSender, card: &Card) {
    let text = serde_json::to_vec(card).expect("a card has only numbers and text");
    // The other node then gets no card.
    let _ = handshake::send_bytes(sender, FrameKind::PeerHello, &text);
}

async fn read_card(reader: &mut FrameReader, node: u64) -> Option<Card> {
    let frame = within(CONNECT_TIMEOUT, reader.read_frame()).await?.ok()??;
    serde_json::from_slice::<Card>(&frame.payload).ok().filter(|card| card.node == node)
}

/// Sends the identity of this node. If a card follows, answers it with this node's own. Returns the card of a node with data,
/// unless its certificate is revoked: a card can stop this node, or lead it to another map.
async fn answer(
    connection: Connection,
    config: &Config,
    (store, run): (StoreInfo, Option<Run>),
    hello: PeerHello,
    own: impl FnOnce() -> Option<Caller>,
) -> Option<Met> {
    let (mut reader, sender) = connection.split();
    handshake::send_identity(&sender, config, store, run);
    let card = read_card(&mut reader, hello.node).await;
    let mut is_revoked = false;
    if let Some((theirs, own)) = card.as_ref().and_then(|card| Some((card, own()?))) {
        is_revoked = removed::revoked(&own.map, config.security.protection()).contains(&hello.node);
        send_card(&sender, &own.answer_to(theirs).await);
    }
    within(CONNECT_TIMEOUT, sender.flushed()).await;
    sender.close();
    let card = card.filter(|_| hello.store.settled && !is_revoked)?;
    Some((hello.store, card))
}

/// Answers on the peer port of a node that has not started yet.
pub struct Reception {
    pub config: Arc<Config>,
    pub store: StoreInfo,
    pub run: Option<Run>,
    /// `None` while the node has no card.
    pub caller: Option<Caller>,
    /// True if only the members of a cluster get an answer. New nodes would count this one as a founder.
    pub is_joining: bool,
    /// The last card of each node.
    pub cards: RefCell<BTreeMap<u64, Met>>,
    pub refusals: Refusals,
}

impl Reception {
    pub fn new(config: Arc<Config>, store: StoreInfo) -> Reception {
        let (cards, refusals) = Default::default();
        Reception { config, store, run: None, caller: None, is_joining: false, cards, refusals }
    }

    /// Answers until the executor ends.
    pub fn open(self, listeners: Vec<TcpListener>) -> Rc<Reception> {
        let reception = Rc::new(self);
        for listener in listeners {
            runtime::spawn(reception.clone().accept(listener)).detach();
        }
        reception
    }

    /// Returns the nodes whose cluster expects this node at this address.
    pub fn claims(&self) -> Vec<Met> {
        let cards = self.cards.borrow();
        cards.values().filter(|(_, card)| card.members.contains_key(&self.config.node.id)).cloned().collect()
    }

    /// Returns the binary addresses of the other members of that cluster; none if no node has claimed this one.
    pub fn endpoints(&self) -> Vec<String> {
        let newest = self.claims().into_iter().max_by_key(|(_, card)| (card.timeline, card.epoch));
        let members = newest.into_iter().flat_map(|(_, card)| card.members);
        members.filter(|(node, _)| *node != self.config.node.id).map(|(_, address)| address).collect()
    }

    fn keep(&self, met: Met) {
        let mut cards = self.cards.borrow_mut();
        if cards.len() < CARDS_MAX {
            cards.insert(met.1.node, met);
        }
    }

    async fn accept(self: Rc<Self>, listener: TcpListener) {
        let pending = Rc::new(PendingConnections::new(listeners::PENDING_MAX));
        let hear = |connection: Connection| {
            let (reception, pending) = (self.clone(), pending.clone());
            runtime::spawn(async move { pending.hear(reception.hear(connection)).await }).detach();
        };
        listeners::accept_each(listener, &self.config, PEER_HELLO_BYTES_MAX, hear).await;
    }

    async fn hear(&self, mut connection: Connection) {
        let (level, cores_of) = (FLOOR, |_| Some(u32::MAX));
        let read = listeners::read_peer_hello(&self.config, level, &self.store, cores_of, &mut connection);
        let hello = match read.await {
            Ok(Some(hello)) if hello.purpose == net::peer::Purpose::Identity && hello.relay_to.is_none() => {
                hello
            }
            Ok(Some(_)) => {
                let why = "this node has not started yet".to_owned();
                return listeners::refuse(connection, &report(ErrorCode::BadMessage, why)).await;
            }
            Ok(None) => return,
            Err(refusal) => {
                self.refusals.log(&refusal);
                return listeners::refuse(connection, &refusal).await;
            }
        };
        if self.is_joining && !hello.store.settled {
            return;
        }
        let (own, caller) = ((self.store.clone(), self.run.clone()), || self.caller.clone());
        answer(connection, &self.config, own, hello, caller).await.into_iter().for_each(|met| self.keep(met));
    }
}

/// The state of the roll call on the first core.
#[derive(Default)]
pub struct RollCall {
    history: OnceCell<History>,
    /// The nodes that are being called.
    calling: RefCell<BTreeSet<u64>>,
    /// The epoch of a map that no connection brings, and the binary address of a node that has it.
    pub newer: Cell<Option<(u64, String)>>,
}

impl Driver {
    fn caller(&self) -> Caller {
        Caller {
            config: self.config.clone(),
            store: self.peers.store(),
            history: self.peers.roll_call.history.get_or_init(|| self.data.history()).clone(),
            map: self.map.get(),
            runs: self.mesh.node.runs.clone(),
            rosters: self.mesh.node.first_rosters.get().cloned().unwrap_or_default(),
            sole: BTreeMap::new(),
        }
    }

    /// Calls the members that this node misses, whatever their ids.
    pub(in crate::driver) async fn call_missing_nodes(self: Rc<Self>) {
        let own = self.config.node.id;
        loop {
            executor::pause(PAUSE).await;
            let map = self.map.get();
            // A node that was removed has no claim on any other.
            let is_member = map.node(own).is_some() && !self.mesh.node.is_revoked.load(Ordering::Relaxed);
            let others = map.nodes.iter().filter(|node| node.id != own && is_member);
            for node in others.filter(|node| !self.peers.is_alive(node.id)) {
                if self.peers.roll_call.calling.borrow_mut().insert(node.id) {
                    runtime::spawn(self.clone().call(node.clone())).detach();
                }
            }
        }
    }

    async fn call(self: Rc<Self>, node: NodeInfo) {
        let caller = self.caller();
        if let Some(met) = caller.call(node.id, &node.peer_addr, &caller.card_for(node.id)).await {
            self.on_card(&met, true);
        }
        self.peers.roll_call.calling.borrow_mut().remove(&node.id);
    }

    /// Answers a node that asks for the identity of this one.
    pub(in crate::driver) async fn answer_call(&self, connection: Connection, hello: PeerHello) {
        let own = (self.peers.store(), Some(self.peers.introduce(hello.node)));
        answer(connection, &self.config, own, hello, || Some(self.caller()))
            .await
            .iter()
            .for_each(|met| self.on_card(met, false));
    }

    /// Ends the process if the card shows that the data directory is superseded.
    fn on_card(&self, (store, card): &Met, was_called: bool) {
        let has_caught_up = self.core.borrow().catching_up().is_none();
        match self.caller().judge(card, Evidence { has_caught_up, was_called, ..Evidence::default() }) {
            Verdict::Member => {}
            Verdict::Behind => {
                let address = card.members.get(&card.node).cloned();
                self.peers.roll_call.newer.set(address.map(|address| (card.epoch, address)));
            }
            Verdict::Foreign => {
                let own = (self.config.node.id, &self.peers.store());
                if let Some(why) = handshake::conflict(own, (card.node, store)) {
                    self.peers.refusals.log(&report(ErrorCode::WrongCluster, why));
                }
            }
            // The write blocks this core, which must not serve any more.
            Verdict::Superseded(superseded) => {
                let why = supersede(&self.config, &self.data, &self.mesh.node.runs, superseded);
                fatal::fail_with(&format!("ringkv: {why}\n"), FAILURE);
            }
        }
    }
}
