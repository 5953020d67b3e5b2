//! Reads one state of a shard through a view that one of its nodes holds. [`engine_node::core::views`] describes the requests.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use engine_node::core::views::{self, Export, Position};
use engine_node::machine::ScanPosition;
use engine_node::machine::transaction::Prepared;
use net::ClientError;
use net::client::Target;
use net::protocol::{Answer, Op, ReadConsistency, Refusal, ScanItem};

use super::format::{LIBRARIES, SCRIPTS};
use super::intact::Found;
use crate::cli::database::{Database, Space};
use crate::cli::scan::{PAGE_ITEMS, shard_of};
use crate::cli::{Client, executor};

/// Limit on the wait for a node to close a view. It may have stopped.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The items of a page, and the start of the next one.
type Page = (Vec<ScanItem>, Option<Bytes>);

/// An open view.
pub(super) struct View {
    client: Client,
    /// The address of the node that holds it.
    holder: Target,
    first: Export,
    next: Option<Export>,
    last_database: Database,
}

impl View {
    /// Opens a view from slot `first` to the end of its shard, perhaps as a part of a cut.
    pub async fn open(
        client: &Client,
        first: u16,
        databases: &RangeInclusive<Database>,
        consistency: ReadConsistency,
        cut: Option<u64>,
    ) -> Result<View> {
        let Database { space, namespace } = *databases.start();
        let client = client.with_namespace(namespace);
        let (shard, _) = shard_of(&client, first)?;
        let start = cut.map_or_else(|| views::opening(first), |cut| views::opening_at_cut(first, cut));
        let opened = client.scan(shard, start, None, 0, consistency).await?;
        let first =
            opened.next.and_then(|next| Position::of_wire(&next)).ok_or(ClientError::UnexpectedAnswer)?;
        let map = client.cluster_map();
        let node = map.node(first.node).context("the node that answered has left the cluster")?;
        let holder = Target::Endpoint(node.binary_addr.as_str().into());
        let first = Export::start(first);
        let next = match space {
            Space::Sharded => first.clone(),
            _ => first.at_start_of(space as u8, namespace),
        };
        Ok(View { client, holder, first, next: Some(next), last_database: *databases.end() })
    }

    /// Returns the last slot of the view.
    pub fn last_slot(&self) -> u16 {
        self.first.position.last_slot
    }

    /// Returns the items of the next page; `None` after the last page.
    pub async fn page(&mut self) -> Result<Option<Vec<Found>>, ClientError> {
        let Some(at) = &self.next else { return Ok(None) };
        let space = Space::numbered(at.space).ok_or(ClientError::UnexpectedAnswer)?;
        let database = Database { space, namespace: at.position.namespace };
        if database > self.last_database {
            return Ok(None);
        }
        let (mut items, next) = self.ask(at, PAGE_ITEMS).await?;
        let position =
            |next: Bytes| Export::of_wire(&next).or_else(|| Position::of_wire(&next).map(Export::start));
        self.next = next.map(|next| position(next).ok_or(ClientError::UnexpectedAnswer)).transpose()?;
        // The other keys of the library are derived from these.
        items.retain(|item| space != Space::Library || item.key == SCRIPTS || item.key == LIBRARIES);
        let record = |item| Found::exported(database, item);
        items.into_iter().map(record).collect::<Option<_>>().ok_or(ClientError::UnexpectedAnswer).map(Some)
    }

    /// Finishes the view's parts among `committed`. Returns the prepares that its shard has decided to commit.
    pub fn finish(
        &self,
        committed: &[Prepared],
    ) -> impl Future<Output = Result<Vec<Prepared>, ClientError>> + use<> {
        let at = &self.first.position;
        let own =
            committed.iter().copied().filter(|part| (at.start.slot..=at.last_slot).contains(&part.slot));
        let answer = self.request(at.finishing(&Vec::from_iter(own)), at.namespace, 1);
        async move {
            answer.await?.1.and_then(|next| Prepared::decode(&next)).ok_or(ClientError::UnexpectedAnswer)
        }
    }

    /// Keeps the node from ending a view that waits for its turn. If that fails, its first page does too.
    pub fn keep_open(&self) {
        let start = ScanPosition { slot: self.last_slot(), key: Bytes::from_static(&[u8::MAX; 8]) };
        tokio::task::spawn_local(self.ask(&Export::start(Position { start, ..self.first.position }), 1));
    }

    /// Lets the nodes free what views hold. If that fails, they do so after some idle minutes.
    pub async fn close_all(views: impl IntoIterator<Item = View>) {
        let closed = executor::together(views.into_iter().map(|view| view.ask(&view.first, 0)));
        executor::within(CLOSE_WAIT_MAX, closed).await;
    }

    fn ask(&self, at: &Export, limit: u32) -> impl Future<Output = Result<Page, ClientError>> + use<> {
        self.request(at.wire(), at.position.namespace, limit)
    }

    fn request(
        &self,
        start: Bytes,
        namespace: u8,
        limit: u32,
    ) -> impl Future<Output = Result<Page, ClientError>> + use<> {
        let op = Op::Scan { start, end: None, limit, consistency: ReadConsistency::Stale, keys_only: false };
        let (client, holder) = (self.client.with_namespace(namespace), self.holder.clone());
        async move {
            match client.call(holder, op).await? {
                Answer::Scan { items, next, .. } => Ok((items, next)),
                _ => Err(ClientError::UnexpectedAnswer),
            }
        }
    }
}

/// True if a view could not be opened or read, but another one may: its shard was split, its node has stopped, or other dumps
/// use all views of that node.
pub(super) fn has_ended(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ClientError>().is_some_and(|error| {
        error.is_busy()
            || matches!(error, ClientError::TimedOut { .. } | ClientError::Refused(Refusal::Conflict { .. }))
    })
}
