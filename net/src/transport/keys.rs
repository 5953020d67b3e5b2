//! Internal: sends the requests of listings, watches and transactions ([`crate::keys`]) through any client, on any runtime.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{Join, Ready, join, ready};
use futures_util::stream::FuturesUnordered;

use crate::client::ClientError;
use crate::keys::changes::{Event, Filter};
use crate::keys::list::{List, Page};
use crate::keys::listing::{Listing, Place};
use crate::keys::transaction::Transaction;
use crate::keys::watch::{Start, Ticket, Watch};
use crate::keys::{self, Database, Item, Range};
use crate::protocol::{Access, Answer, ClusterIdentity, Op, ReadConsistency, Refusal, WriteConsistency};
use crate::resp::Value;
use crate::slot::slot_of;

/// Limit on the keys of one `DEL`, in bytes.
const DELETED_BYTES_MAX: u32 = 256 << 10;

/// The way to a cluster.
pub trait Caller {
    /// A request in progress.
    type Call: Future<Output = Result<Answer, ClientError>>;

    /// Sends a request to the shard of its slot or key.
    fn send(&self, namespace: u8, op: Op) -> Self::Call;
    /// Returns the first slots of the shards, in ascending order.
    fn first_slots(&self) -> Vec<u16>;
    /// Returns the identity of the cluster.
    fn identity(&self) -> Option<ClusterIdentity>;
    /// Returns a number that changes with the timeline of that identity. Cheap.
    fn timeline(&self) -> u64;
}

/// Runs commands on the shard of a key, and returns their replies. An error reply is a conflict.
pub(crate) async fn execute(
    caller: &impl Caller,
    database: Database,
    key: &[u8],
    commands: Vec<Vec<Bytes>>,
    access: Access,
) -> Result<Vec<Value>, ClientError> {
    let op = database.op(database.owner(slot_of(key)), commands, access);
    let replies =
        keys::replies(caller.send(database.namespace, op).await?).ok_or(ClientError::UnexpectedAnswer)?;
    match replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
        Some(Value::Error(why)) => Err(ClientError::Refused(Refusal::Conflict { why: why.clone() })),
        _ => Ok(replies),
    }
}

/// Runs a transaction, and returns its replies; `None` if a condition or a watch has failed. Only conditions and keys of
/// several shards need the directive.
///
/// # Errors
/// [`ClientError`]
pub async fn transact(
    caller: &impl Caller,
    transaction: Transaction,
) -> Result<Option<Vec<Value>>, ClientError> {
    if !transaction.has_conditions() && !transaction.spans_shards(|| caller.first_slots()) {
        match execute_op(caller, transaction.plain()).await {
            // The caller may not know all keys, and its map may be from before a split.
            Err(ClientError::Refused(Refusal::Conflict { why })) if why.starts_with(keys::SEVERAL_SHARDS) => {
            }
            done => return done,
        }
    }
    execute_op(caller, transaction.with_directive()).await
}

/// Runs a program as it is, and returns its replies; `None` if a condition or a watch has failed.
///
/// # Errors
/// [`ClientError`]
pub async fn execute_op(caller: &impl Caller, op: Op) -> Result<Option<Vec<Value>>, ClientError> {
    let unexpected = match op.is_write() {
        true => || ClientError::Indeterminate { cause: ClientError::UnexpectedAnswer.to_string() },
        false => || ClientError::UnexpectedAnswer,
    };
    match caller.send(0, op).await? {
        Answer::Executed { replies: None, .. } => Ok(None),
        answer => keys::replies(answer).map(Some).ok_or_else(unexpected),
    }
}

/// A listing, and its way to the cluster.
#[derive(Debug)]
pub struct Lister<C> {
    caller: C,
    database: Database,
    consistency: ReadConsistency,
    /// The progress.
    pub listing: Listing,
}

impl<C: Caller> Lister<C> {
    /// See [`Listing::new`].
    pub fn new(
        caller: C,
        database: Database,
        first: List,
        place: Option<Place>,
        consistency: ReadConsistency,
    ) -> Lister<C> {
        let shards = if first.is_sorted && !database.is_one_shard { caller.first_slots().len() } else { 1 };
        Lister { listing: Listing::new(first, place, shards), caller, database, consistency }
    }

    /// Reads one page. Returns false if none is left.
    ///
    /// # Errors
    /// [`ClientError`]; the same page is then due again.
    pub async fn step(&mut self) -> Result<bool, ClientError> {
        let Lister { caller, database, consistency, listing } = self;
        let Some(list) = listing.request() else { return Ok(false) };
        let answer = caller.send(database.namespace, list.op(*database, *consistency)).await?;
        listing.on_page(Page::decode(answer).ok_or(ClientError::UnexpectedAnswer)?);
        Ok(true)
    }

    /// Returns the next item without taking it; `None` at the end.
    ///
    /// # Errors
    /// As for [`Lister::step`].
    pub async fn peek(&mut self) -> Result<Option<&Item>, ClientError> {
        while self.listing.peek().is_none() && self.step().await? {}
        Ok(self.listing.peek())
    }
}

/// Fails if the user may not delete all keys of a range.
///
/// # Errors
/// [`ClientError`]
pub async fn check_deletion(
    caller: &impl Caller,
    database: Database,
    range: Range,
) -> Result<(), ClientError> {
    let slot = range.slots().first;
    let list = List { slots: (slot, slot).into(), limit: 1, is_for_deletion: true, ..List::of(range) };
    caller.send(database.namespace, list.op(database, ReadConsistency::Linearizable)).await?;
    Ok(())
}

/// Deletes the keys of a range, page by page, and adds their number to `deleted`. Call [`check_deletion`] first.
///
/// # Errors
/// [`ClientError`]; some keys may be deleted.
pub async fn delete(
    caller: impl Caller,
    database: Database,
    range: Range,
    deleted: &mut u64,
) -> Result<(), ClientError> {
    let first = List { bytes: DELETED_BYTES_MAX, ..List::of(range) };
    let mut lister = Lister::new(caller, database, first, None, ReadConsistency::Linearizable);
    while lister.peek().await?.is_some() {
        let mut batches = vec![Vec::from_iter(std::iter::from_fn(|| Some(lister.listing.pop()?.key)))];
        while let Some(mut keys) = batches.pop() {
            let command = std::iter::once("DEL".into()).chain(keys.iter().cloned()).collect();
            let access = Access::Write(WriteConsistency::Strong);
            match execute(&lister.caller, database, &keys[0], vec![command], access).await.as_deref() {
                Ok([Value::Integer(count)]) => *deleted += count.unsigned_abs(),
                Ok(_) => return Err(ClientError::UnexpectedAnswer),
                // The shard was split since the page was read, or has low limits.
                Err(
                    ClientError::TooLarge { .. }
                    | ClientError::Refused(Refusal::Conflict { .. } | Refusal::TooLarge { .. }),
                ) if keys.len() > 1 => batches.extend([keys.split_off(keys.len() / 2), keys]),
                Err(error) => return Err(error.clone()),
            }
        }
    }
    Ok(())
}

/// A watch, and its requests in progress.
pub struct Watcher<C: Caller> {
    caller: C,
    namespace: u8,
    timeline: u64,
    calls: FuturesUnordered<Join<Ready<Ticket>, C::Call>>,
    /// The progress.
    pub watch: Watch,
}

impl<C: Caller> std::fmt::Debug for Watcher<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.watch.fmt(f)
    }
}

impl<C: Caller> Watcher<C> {
    /// Starts a watch. It reports every change that is made after this returns.
    ///
    /// # Errors
    /// [`ClientError`]
    pub async fn start(
        caller: C,
        database: Database,
        filter: Filter,
        start: &Start,
    ) -> Result<Self, ClientError> {
        let (timeline, identity) =
            (caller.timeline(), caller.identity().ok_or(ClientError::UnexpectedAnswer)?);
        let watch = Watch::new(database, filter, start, &identity, &caller.first_slots())?;
        let mut watcher = Watcher {
            caller,
            namespace: database.namespace,
            timeline,
            calls: FuturesUnordered::new(),
            watch,
        };
        while !watcher.watch.is_located() {
            watcher.step().await?;
        }
        Ok(watcher)
    }

    /// Sends the requests that are due, and handles one answer. It waits for ever if all feeds have events that are not taken.
    /// Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`ClientError`]; the watch may go on.
    pub async fn step(&mut self) -> Result<(), ClientError> {
        while let Some((ticket, op)) = self.watch.next_request() {
            self.calls.push(join(ready(ticket), self.caller.send(self.namespace, op)));
        }
        let Some((ticket, result)) = self.calls.next().await else {
            return std::future::pending().await;
        };
        // After a recovery, the same indexes name other entries.
        if self.caller.timeline() != self.timeline
            && let Some(identity) = self.caller.identity()
        {
            self.timeline = self.caller.timeline();
            self.watch.reset(&identity, &self.caller.first_slots());
        }
        self.watch.on_result(ticket, result)
    }

    /// Waits for the next event. Dropping the future loses nothing.
    ///
    /// # Errors
    /// As for [`Watcher::step`].
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            match self.watch.next_event() {
                Some(event) => return Ok(event),
                None => self.step().await?,
            }
        }
    }
}
