//! The Redis clients of one thread. They share their routes, which a task renews after redirections and failures.

use std::cell::{Cell, RefCell};
use std::net::ToSocketAddrs;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use net::resp::Value;

use super::link::Link;
use super::routes::Routes;
use super::{RedisLoad, Request, SCRIPT, classify, slot_of, word};
use crate::cli::Plan;
use crate::sample::Failure;
use crate::workload::{Action, Workload};

/// Interval at which outdated routes are renewed.
const RENEW_EVERY: Duration = Duration::from_millis(100);
/// Pause before a command follows a second redirection: the nodes disagree while a leader changes.
const REDIRECT_REST: Duration = Duration::from_millis(10);
/// Limit on the draws for a key of the client's node. Beyond it, the last key is sent to its own leader.
const DRAWS_MAX: usize = 1_000;

/// The nodes, as the clients of one thread see them.
pub struct Cluster {
    load: RedisLoad,
    timeout: Duration,
    routes: RefCell<Routes>,
    /// A node to ask for the leaders, if they may have changed.
    ask: Cell<Option<usize>>,
    /// The digest of the script.
    script: RefCell<Bytes>,
}

/// One client. It has a connection to each node that it has used.
pub struct Client {
    cluster: Rc<Cluster>,
    index: usize,
    links: RefCell<Vec<Option<Rc<Link>>>>,
}

impl Cluster {
    /// Finds the leaders, and prepares each node for the load.
    ///
    /// # Errors
    /// If a node does not serve, or a leader is not among the endpoints.
    pub async fn connect(plan: &Plan, load: RedisLoad) -> Result<Rc<Self>> {
        let resolve = |endpoint: &String| {
            let address = endpoint.to_socket_addrs().ok().and_then(|mut all| all.next());
            address.with_context(|| format!("cannot resolve {endpoint}"))
        };
        let cluster = Rc::new(Self {
            load,
            timeout: plan.request_timeout,
            routes: RefCell::new(Routes::new(plan.endpoints.iter().map(resolve).collect::<Result<_>>()?)),
            ask: Cell::new(None),
            script: RefCell::default(),
        });
        let own = cluster.client(0);
        for (node, endpoint) in plan.endpoints.iter().enumerate() {
            own.prepare(node).await.with_context(|| format!("cannot use the Redis port {endpoint}"))?;
        }
        own.find_leaders(0).await?;
        tokio::task::spawn_local(own.renew_routes());
        Ok(cluster)
    }

    /// Returns client number `index` of the run.
    pub fn client(self: &Rc<Self>, index: usize) -> Client {
        let links = RefCell::new(vec![None; self.routes.borrow().addresses.len()]);
        Client { cluster: self.clone(), index, links }
    }
}

impl Client {
    /// Returns the load of this client.
    pub fn load(&self) -> RedisLoad {
        self.cluster.load
    }

    /// Returns the digest of the load's script.
    pub fn script(&self) -> Bytes {
        self.cluster.script.borrow().clone()
    }

    /// Returns the node of this client, and the next action whose key that node serves.
    pub fn next_action(&self, workload: &mut Workload) -> (usize, Action) {
        let routes = self.cluster.routes.borrow();
        let home = routes.home(self.index);
        let is_served = |it: &Action| routes.leader(slot_of(it.key_number)).is_none_or(|node| node == home);
        let served = (0..DRAWS_MAX).map(|_| workload.next_action()).find(is_served);
        (home, served.unwrap_or_else(|| workload.next_action()))
    }

    /// Sends a command, follows redirections, and returns the reply.
    ///
    /// # Errors
    /// The kind of the failure, and its text.
    pub async fn call(&self, request: &Request) -> Result<Value, (Failure, String)> {
        let Cluster { routes, ask, timeout, .. } = &*self.cluster;
        let mut node =
            routes.borrow().leader(request.slot).unwrap_or_else(|| routes.borrow().home(self.index));
        let mut redirected_at: Option<Instant> = None;
        loop {
            let error = match self.link(node).call(&request.words).await {
                Ok(Value::Error(error)) => error,
                Ok(reply) => return Ok(reply),
                Err(why) => {
                    routes.borrow_mut().set_down(node, true);
                    return Err((Failure::Connection, why));
                }
            };
            let leader = routes.borrow_mut().on_error(request.slot, &error);
            match leader.filter(|_| redirected_at.is_none_or(|at| at.elapsed() < *timeout)) {
                Some(leader) => node = leader,
                None => return Err((classify(&error), error)),
            }
            ask.set(Some(node));
            match redirected_at {
                Some(_) => tokio::time::sleep(REDIRECT_REST).await,
                None => redirected_at = Some(Instant::now()),
            }
        }
    }

    fn link(&self, node: usize) -> Rc<Link> {
        let link = &mut self.links.borrow_mut()[node];
        link.take_if(|link| link.has_ended());
        let open = || Link::open(self.cluster.routes.borrow().addresses[node], self.cluster.timeout);
        link.get_or_insert_with(open).clone()
    }

    async fn ask(&self, node: usize, words: &[&'static str]) -> Result<Value> {
        let command = Value::Array(words.iter().copied().map(word).collect());
        self.link(node).call(&command).await.map_err(|why| anyhow!(why))
    }

    /// Checks that a node serves, and gives it the script.
    async fn prepare(&self, node: usize) -> Result<()> {
        let words: &[_] =
            if self.load() == RedisLoad::Script { &["SCRIPT", "LOAD", SCRIPT] } else { &["PING"] };
        match self.ask(node, words).await? {
            Value::Error(error) => bail!(error),
            Value::Bulk(digest) => *self.cluster.script.borrow_mut() = digest,
            _ => {}
        }
        Ok(())
    }

    async fn find_leaders(&self, node: usize) -> Result<()> {
        // The ports that forward commands answer with an error.
        let Value::Array(entries) = self.ask(node, &["CLUSTER", "SLOTS"]).await? else { return Ok(()) };
        self.cluster.routes.borrow_mut().on_slots(&entries).map_err(|why| anyhow!(why))
    }

    /// Runs until the executor ends. No client uses the slots of a node that is down, so no redirection would show
    /// their new leaders.
    async fn renew_routes(self) {
        let Cluster { routes, ask, .. } = &*self.cluster;
        let nodes = 0..routes.borrow().addresses.len();
        let is_down = |node: &usize| routes.borrow().is_down(*node);
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            for node in nodes.clone().filter(is_down) {
                let prepared = tokio::time::timeout(RENEW_EVERY * 5, self.prepare(node)).await;
                routes.borrow_mut().set_down(node, !matches!(prepared, Ok(Ok(()))));
                ask.set(nodes.clone().find(|node| !is_down(node)));
            }
            if let Some(node) = ask.take() {
                // After a failure the old routes stay, until the next redirection.
                drop(self.find_leaders(node).await);
            }
        }
    }
}
