//! The Redis clients of one thread. They share their routes, which a task renews after redirections and failures.

use std::cell::{Cell, RefCell};
use std::net::ToSocketAddrs;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use net::resp::Value;
use tokio::sync::oneshot;

use super::link::Link;
use super::routes::Routes;
use super::{RedisLoad, Request, classify, slot_of, word};
use crate::cli::Plan;
use crate::sample::Failure;
use crate::workload::{Action, Workload};

/// Interval at which outdated routes are renewed.
const RENEW_EVERY: Duration = Duration::from_millis(100);
/// Pause before a command follows a second redirection: the nodes disagree while a leader changes.
const REDIRECT_REST: Duration = Duration::from_millis(10);
/// Limit on the draws for a key of the client's node. Beyond it, the last key is sent to its own leader.
const DRAWS_MAX: usize = 1_000;

/// The kind of a failure, and its text.
type Failed = (Failure, String);

/// The nodes, as the clients of one thread see them.
pub struct Cluster {
    load: RedisLoad,
    timeout: Duration,
    /// The command that ends each pipeline, with `--waitaof`.
    waitaof: Option<Value>,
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
    /// With `--waitaof`: the number of commands without a reply, and the answered ones that wait for the next `WAITAOF`.
    unanswered: Cell<usize>,
    unsynced: RefCell<Vec<oneshot::Sender<Result<(), Failed>>>>,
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
        // The timeout in ms equals the number of clients, so all of them together repeat the command at most once per ms.
        let waitaof = vec![word("WAITAOF"), word("1"), word("1"), Value::bulk(plan.clients.to_string())];
        let cluster = Rc::new(Self {
            load,
            timeout: plan.request_timeout,
            waitaof: plan.waitaof.then_some(Value::Array(waitaof)),
            routes: RefCell::new(Routes::new(plan.endpoints.iter().map(resolve).collect::<Result<_>>()?)),
            ask: Cell::new(None),
            script: RefCell::default(),
        });
        let own = cluster.client(0);
        for (node, endpoint) in plan.endpoints.iter().enumerate() {
            let advice = || format!("cannot use the Redis port {endpoint}; give a Redis port, such as 63791");
            own.prepare(node).await.with_context(advice)?;
        }
        own.find_leaders(0).await?;
        tokio::task::spawn_local(own.renew_routes());
        Ok(cluster)
    }

    /// Returns client number `index` of the run.
    pub fn client(self: &Rc<Self>, index: usize) -> Client {
        let links = RefCell::new(vec![None; self.routes.borrow().addresses.len()]);
        Client { cluster: self.clone(), index, links, unanswered: Cell::new(0), unsynced: RefCell::default() }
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

    /// Like [`Self::call`], but with `--waitaof` also waits until the command is synced.
    ///
    /// The last command of a pipeline to be answered asks for all. A replica reports its synced offset only when the primary
    /// receives `WAITAOF`. If that were sent with the writes, the report would precede the sync.
    ///
    /// # Errors
    /// The kind of the failure, and its text.
    pub async fn perform(&self, request: &Request) -> Result<Value, Failed> {
        let Some(waitaof) = &self.cluster.waitaof else { return self.call(request).await };
        self.unanswered.set(self.unanswered.get() + 1);
        let reply = self.call(request).await;
        self.unanswered.set(self.unanswered.get() - 1);
        let (sender, synced) = oneshot::channel();
        self.unsynced.borrow_mut().push(sender);
        if self.unanswered.get() == 0 {
            let senders = self.unsynced.take();
            let result = self.wait_for_sync(waitaof).await;
            for sender in senders {
                drop(sender.send(result.clone()));
            }
        }
        // The sender is dropped only when the run gives up its requests in flight.
        let synced =
            synced.await.unwrap_or_else(|_| Err((Failure::Timeout, "no reply to WAITAOF".to_owned())));
        reply.and_then(|reply| synced.map(|()| reply))
    }

    /// Repeats `WAITAOF` until the primary and one replica have synced the writes of this client.
    async fn wait_for_sync(&self, waitaof: &Value) -> Result<(), Failed> {
        let home = self.cluster.routes.borrow().home(self.index);
        let (link, begun) = (self.link(home), Instant::now());
        while begun.elapsed() < self.cluster.timeout {
            match link.call(waitaof).await.map_err(|why| (Failure::Connection, why))? {
                Value::Array(counts) if counts.contains(&Value::Integer(0)) => {}
                Value::Array(_) => return Ok(()),
                other => return Err((Failure::Rejected, format!("WAITAOF has failed: {other:?}"))),
            }
        }
        Err((Failure::Indeterminate, "no replica has synced the write in time".to_owned()))
    }

    /// Sends a command, follows redirections, and returns the reply.
    ///
    /// # Errors
    /// The kind of the failure, and its text.
    pub async fn call(&self, request: &Request) -> Result<Value, Failed> {
        let Cluster { routes, ask, timeout, .. } = &*self.cluster;
        let mut node =
            routes.borrow().leader(request.slot).unwrap_or_else(|| routes.borrow().home(self.index));
        let mut redirected_at: Option<Instant> = None;
        loop {
            let link = self.link(node);
            let before = Vec::from_iter(request.before.iter().map(|command| link.queue(command)));
            let last = link.call(&request.words).await;
            let mut before = before.into_iter().filter_map(|mut reply| reply.try_recv().ok());
            let error = match last.map(|last| before.find(|it| matches!(it, Value::Error(_))).unwrap_or(last))
            {
                Ok(Value::Error(error)) => error,
                // The errors of a transaction's commands are in its reply.
                Ok(Value::Array(replies)) => match replies.iter().find(|it| matches!(it, Value::Error(_))) {
                    Some(Value::Error(error)) => error.clone(),
                    _ => return Ok(Value::Array(replies)),
                },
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
        let words = self.load().script().map_or(vec!["PING"], |script| vec!["SCRIPT", "LOAD", script]);
        match self.ask(node, &words).await? {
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

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use bytes::BytesMut;
    use futures_lite::future;
    use net::resp;

    use super::*;
    use crate::cli::tests::plan;
    use crate::random::Random;
    use crate::runtime::Runtime;
    use crate::values::Values;

    /// Serves one connection, whose replica has synced at the second `WAITAOF`. Returns the names of the commands.
    fn serve(listener: &TcpListener) -> Vec<Value> {
        let (mut stream, _) = listener.accept().expect("a client connects");
        let (mut names, mut received, mut chunk) = (Vec::new(), Bytes::new(), [0; 1024]);
        while let Ok(count @ 1..) = stream.read(&mut chunk) {
            received = [&received[..], &chunk[..count]].concat().into();
            while let Some(Value::Array(words)) = resp::decode_value(&mut received).expect("a command") {
                let synced = Value::Integer(names.contains(&word("WAITAOF")).into());
                let is_question = words[0] == word("WAITAOF");
                let reply =
                    if is_question { Value::Array(vec![Value::Integer(1), synced]) } else { Value::OK };
                let mut bytes = BytesMut::new();
                resp::encode(&reply, resp::Version::Resp2, &mut bytes);
                stream.write_all(&bytes).expect("the client reads");
                names.push(words[0].clone());
            }
        }
        names
    }

    #[test]
    fn a_pipeline_shares_waitaof_and_repeats_it_until_a_replica_has_synced() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        let plan = plan(&format!("redis set --waitaof --endpoints {address}"));
        // The routes have a connection of their own.
        let server = std::thread::spawn(move || {
            std::thread::scope(|scope| {
                let threads = [(); 2].map(|()| scope.spawn(|| serve(&listener)));
                threads.map(|thread| thread.join().expect("the server does not panic"))
            })
        });
        let work = async {
            let client = Cluster::connect(&plan, RedisLoad::Set).await.expect("it serves").client(0);
            let request = RedisLoad::Set.fill(1, &Values::new(1, 0), &mut Random::new(1, 0));
            future::zip(client.perform(&request), client.perform(&request)).await
        };
        assert_eq!(Runtime::Tokio.block_on(work).expect("it starts"), (Ok(Value::OK), Ok(Value::OK)));
        let expected = ["SET", "SET", "WAITAOF", "WAITAOF"].map(word).to_vec();
        let served = server.join().expect("the server does not panic");
        assert!(served.contains(&expected), "{served:?}");
    }
}
