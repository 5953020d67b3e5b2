//! Watches of a key or a prefix.

use bytes::Bytes;
use net::keys::changes::Filter;
use net::keys::watch::Start;
use net::transport::keys::Watcher;

use crate::{Client, Event, Result};

/// A watch that has not begun, from [`Client::watch`] or [`Client::watch_prefix`].
#[derive(Clone, Debug)]
#[must_use = "a watch sees nothing before `start`"]
pub struct WatchOptions {
    client: Client,
    filter: Filter,
    start: Start,
}

impl WatchOptions {
    pub(crate) fn new(client: Client, key: Bytes, is_prefix: bool) -> WatchOptions {
        let filter = Filter { key, is_prefix, has_values: true, has_notifications: false };
        WatchOptions { client, filter, start: Start::Now }
    }

    /// Reads no values, so no event is [`Event::Superseded`].
    pub fn keys_only(mut self) -> WatchOptions {
        self.filter.has_values = false;
        self
    }

    /// Begins with [`Event::Reset`], the present keys, and [`Event::Synced`].
    pub fn initial(self) -> WatchOptions {
        WatchOptions { start: Start::Initial, ..self }
    }

    /// Continues at the [`Watch::position`] of an earlier watch of the same keys.
    pub fn resume(self, position: impl Into<String>) -> WatchOptions {
        WatchOptions { start: Start::After(position.into()), ..self }
    }

    /// Begins the watch. It reports every change that is made after this returns.
    ///
    /// # Errors
    /// [`Error`](crate::Error); `Refused` if the position is not one of this watch.
    pub async fn start(self) -> Result<Watch> {
        let WatchOptions { client, filter, start } = self;
        Ok(Watch(Watcher::start(client.as_net().clone(), client.database(), filter, &start).await?))
    }
}

/// The committed changes of a key or a prefix: each once, and in the order of its shard. If the cluster no longer has some,
/// [`Event::Reset`] says so.
#[derive(Debug)]
pub struct Watch(Watcher<net::tokio::Client>);

impl Watch {
    /// Waits for the next event, without a time limit while the shards answer.
    ///
    /// # Errors
    /// [`Error`](crate::Error). After an error, or if the future is dropped, the next call continues without a loss.
    pub async fn next(&mut self) -> Result<Event> {
        Ok(self.0.next().await?)
    }

    /// Returns the position after the last event, for [`WatchOptions::resume`]. From a gap until [`Event::Synced`], it
    /// leads to another [`Event::Reset`].
    #[must_use]
    pub fn position(&self) -> String {
        self.0.watch.position()
    }
}
