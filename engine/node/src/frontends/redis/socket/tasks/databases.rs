//! Commands over all keys of one-shard databases. A database may be far larger than the limits of one program, so its
//! keys are read and deleted page by page.

use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use net::protocol::{Access, Answer, Op, Program, ProgramCommand, ReadConsistency, WriteConsistency};
use net::resp::{Value, decode_value};

use super::flush::{PAGE_KEYS_MIN, Pages};
use super::keyspace::rows_of;
use super::{Filter, KEY_OVERHEAD_BYTES, PAGE_KEYS, Tasks, number, unexpected};
use crate::frontends::redis::data::ARGUMENT_BYTES;
use crate::frontends::redis::key_counts::Censuses;
use crate::frontends::redis::step::DatabaseTask;
use crate::machine::Census;
use crate::machine::directive::Space;
use crate::machine::redis::NAMESPACES;

impl Tasks {
    pub(super) async fn of_databases(&self, task: DatabaseTask) -> Result<Value, Value> {
        match task {
            DatabaseTask::Keys { database, pattern, consistency } => {
                self.database_keys(database, &pattern, consistency).await
            }
            DatabaseTask::Size { database, consistency } => {
                Ok(number(self.database_census(database, consistency).await?.keys))
            }
            DatabaseTask::Flush { database } => self.flush_databases(database).await,
            DatabaseTask::Keyspace { text } => self.keyspace(Space::OneShard, text).await,
        }
    }

    /// Executes one command in a database.
    async fn execute(&self, database: u8, args: Vec<Bytes>, consistency: Access) -> Result<Answer, Value> {
        let slot = Space::OneShard.owner_slot(database, &[]);
        let command = ProgramCommand { namespace: database, args };
        let commands = Space::OneShard.directive().into_iter().chain([command]).collect();
        let op = Op::Execute { program: Program { slot, watched: Vec::new(), commands }, consistency };
        self.ask(database, self.server.gateway.shard_of_slot(slot), slot, op).await
    }

    /// Returns about `count` keys, and the cursor of the next page unless this is the last one.
    async fn database_page(
        &self,
        database: u8,
        cursor: &Bytes,
        mut count: u32,
        consistency: ReadConsistency,
    ) -> Result<(Vec<Bytes>, Option<Bytes>), Value> {
        let page = loop {
            let args = vec!["SCAN".into(), cursor.clone(), "COUNT".into(), count.to_string().into()];
            match reply_of(self.execute(database, args, Access::Read(consistency)).await?) {
                // The keys may be too long for one reply.
                Err(_) if count > 1 => count = count.div_ceil(8),
                reply => break reply?,
            }
        };
        let Value::Array(page) = page else { return Err(unexpected()) };
        let Ok([Value::Bulk(next), Value::Array(keys)]) = <[Value; 2]>::try_from(page) else {
            return Err(unexpected());
        };
        let keys =
            keys.into_iter().filter_map(|key| if let Value::Bulk(key) = key { Some(key) } else { None });
        Ok((keys.collect(), Some(next).filter(|next| next != "0")))
    }

    async fn database_keys(
        &self,
        database: u8,
        pattern: &[u8],
        consistency: ReadConsistency,
    ) -> Result<Value, Value> {
        let (mut filter, mut found, mut bytes) = (Filter::new(pattern)?, Vec::new(), 0);
        let mut next = Some(Bytes::from_static(b"0"));
        while let Some(cursor) = next {
            let (keys, rest) = self.database_page(database, &cursor, PAGE_KEYS, consistency).await?;
            next = rest;
            for key in keys {
                if filter.accepts(&key).await {
                    bytes += key.len() + KEY_OVERHEAD_BYTES;
                    // The key is copied, because a slice would keep the whole page in memory.
                    found.push(Value::Bulk(Bytes::copy_from_slice(&key)));
                }
            }
            self.note_keys(bytes)?;
        }
        Ok(Value::Array(found))
    }

    async fn database_census(&self, database: u8, consistency: ReadConsistency) -> Result<Census, Value> {
        // The two keys select slots, which do not matter here.
        let args = vec!["RINGKV.KEYSPACE".into(), "x".into(), "x".into(), u64::MAX.to_string().into()];
        let rows = rows_of(self.execute(database, args, Access::Read(consistency)).await?);
        Ok(rows.ok_or_else(unexpected)?.pop().map(|(_, census)| census).unwrap_or_default())
    }

    /// Counts the keys of all databases; `None` if a shard does not answer.
    pub(super) async fn count_databases(&self) -> Option<Censuses> {
        let count = |database| {
            let tasks = self.clone();
            // A replica that lags would miss the writes before `INFO`.
            glommio::spawn_local(
                async move { tasks.database_census(database, ReadConsistency::Follower).await },
            )
        };
        let (counts, mut all) = ((0..NAMESPACES).map(count).collect::<Vec<_>>(), Censuses::default());
        for (census, count) in all.iter_mut().zip(counts) {
            *census = count.await.ok()?;
        }
        Some(all)
    }

    async fn flush_databases(&self, only: Option<u8>) -> Result<Value, Value> {
        let pages = Rc::new(Pages::default());
        let flush = |database| {
            let (tasks, pages) = (self.clone(), Rc::clone(&pages));
            glommio::spawn_local(async move { tasks.flush_database(database, &pages).await })
        };
        let chosen = (0..NAMESPACES).filter(|database| only.is_none_or(|only| only == *database));
        for flushed in chosen.map(flush).collect::<Vec<_>>() {
            flushed.await?;
        }
        Ok(Value::OK)
    }

    async fn flush_database(&self, database: u8, pages: &Pages) -> Result<(), Value> {
        let (mut next, mut keys) = (Some(Bytes::from_static(b"0")), PAGE_KEYS_MIN);
        while let Some(cursor) = next {
            pages.wait_to_begin(database.into()).await;
            let flushed = self.flush_database_page(database, &cursor, keys).await;
            // Also after an error, or the other databases would wait for ever.
            keys = pages.end(database.into(), keys, Instant::now());
            next = flushed?;
        }
        Ok(())
    }

    /// Deletes a page of keys. Returns the cursor of the next one.
    async fn flush_database_page(
        &self,
        database: u8,
        cursor: &Bytes,
        count: u32,
    ) -> Result<Option<Bytes>, Value> {
        let (keys, next) = self.database_page(database, cursor, count, ReadConsistency::Linearizable).await?;
        let longest = keys.iter().map(|key| key.len()).max().unwrap_or(0) + ARGUMENT_BYTES;
        for piece in keys.chunks((self.server.longest.value_bytes / longest).max(1)) {
            let args = std::iter::once("DEL".into()).chain(piece.iter().cloned()).collect();
            reply_of(self.execute(database, args, Access::Write(WriteConsistency::Strong)).await?)?;
        }
        Ok(next)
    }
}

/// Returns the reply of a program with one command; an error reply as `Err`.
fn reply_of(answer: Answer) -> Result<Value, Value> {
    let Answer::Executed { replies: Some(mut replies), .. } = answer else { return Err(unexpected()) };
    match decode_value(&mut replies).ok().flatten().unwrap_or_else(unexpected) {
        error @ Value::Error(_) => Err(error),
        reply => Ok(reply),
    }
}
