//! Reads one state of a shard through a view that one of its nodes holds. [`engine::core::views`] describes the requests.

use std::ops::RangeInclusive;

use anyhow::{Context, Result};
use bytes::Bytes;
use engine::core::views::{self, Position};
use net::ClientError;
use net::client::Target;
use net::protocol::{Answer, Op, ReadConsistency, Refusal, ScanItem};

use super::format::Record;
use crate::cli::Client;
use crate::cli::scan::{PAGE_ITEMS, shard_of};

/// An open view.
pub(super) struct View {
    client: Client,
    /// The address of the node that holds it.
    holder: Target,
    first: Position,
    next: Option<Position>,
    last_namespace: u8,
}

impl View {
    /// Opens a view from slot `first` to the end of its shard. Returns `None` if the node that answers has no views.
    pub async fn open(
        client: &Client,
        first: u16,
        namespaces: &RangeInclusive<u8>,
        consistency: ReadConsistency,
    ) -> Result<Option<View>> {
        let client = client.with_namespace(*namespaces.start());
        let (shard, _) = shard_of(&client, first)?;
        let opened = match client.scan(shard, views::opening(first), None, 0, consistency).await {
            Err(ClientError::Refused(Refusal::Invalid { .. })) => return Ok(None),
            opened => opened?,
        };
        let first =
            opened.next.and_then(|next| Position::of_wire(&next)).ok_or(ClientError::UnexpectedAnswer)?;
        let map = client.cluster_map();
        let node = map.node(first.node).context("the node that answered has left the cluster")?;
        let holder = Target::Endpoint(node.binary_addr.as_str().into());
        Ok(Some(View { client, holder, next: Some(first.clone()), first, last_namespace: *namespaces.end() }))
    }

    /// Returns the last slot of the view.
    pub fn last_slot(&self) -> u16 {
        self.first.last_slot
    }

    /// Returns the records of the next page; `None` after the last page.
    pub async fn page(&mut self) -> Result<Option<Vec<Record>>, ClientError> {
        let Some(at) = self.next.take().filter(|at| at.namespace <= self.last_namespace) else {
            return Ok(None);
        };
        let (items, next) = self.ask(&at, PAGE_ITEMS).await?;
        let next = next.map(|next| Position::of_wire(&next).ok_or(ClientError::UnexpectedAnswer));
        self.next = next.transpose()?;
        let record = |ScanItem { key, value }| Record {
            namespace: at.namespace,
            expiry_ms: value.version,
            key,
            value: value.data,
        };
        Ok(Some(items.into_iter().map(record).collect()))
    }

    /// Lets the node free what the view holds. If that fails, the node does so after some idle minutes.
    pub async fn close(self) {
        let _ = self.ask(&self.first, 0).await;
    }

    async fn ask(&self, at: &Position, limit: u32) -> Result<(Vec<ScanItem>, Option<Bytes>), ClientError> {
        let op = Op::Scan {
            start: at.wire(),
            end: None,
            limit,
            consistency: ReadConsistency::Stale,
            keys_only: false,
        };
        match self.client.with_namespace(at.namespace).call(self.holder.clone(), op).await? {
            Answer::Scan { items, next, .. } => Ok((items, next)),
            _ => Err(ClientError::UnexpectedAnswer),
        }
    }
}
