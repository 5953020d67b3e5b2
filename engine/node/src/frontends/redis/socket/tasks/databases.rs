//! Commands over all keys of one-shard databases. A database may be far larger than the limits of one program, so its
//! keys are read and deleted page by page.

use std::rc::Rc;

use bytes::Bytes;
use net::protocol::{Access, Answer, Op, Program, ProgramCommand, ReadConsistency};
use net::resp::{Value, decode_value};
use net::transport::runtime;

use super::flush::{Pages, reply_of_all};
use super::keyspace::rows_of;
use super::{Tasks, Walk, unexpected};
use crate::frontends::redis::key_counts::Censuses;
use crate::machine::Census;
use crate::machine::directive::Space;
use crate::machine::names::KEYSPACE;
use crate::machine::redis::NAMESPACES;

impl Tasks {
    /// Executes one command in a database.
    pub(super) async fn execute(
        &self,
        database: u8,
        args: Vec<Bytes>,
        consistency: Access,
    ) -> Result<Answer, Value> {
        let slot = Space::OneShard.owner_slot(database, &[]);
        let op = command(Space::OneShard, database, slot, args, consistency);
        self.ask(database, self.server.gateway.shard_of_slot(slot), slot, op).await
    }

    /// Returns about `count` further keys; `None` at the end.
    pub(super) async fn database_page(
        &self,
        database: u8,
        cursor: &mut Option<u64>,
        mut count: u32,
        consistency: ReadConsistency,
    ) -> Result<Option<Vec<Bytes>>, Value> {
        while let Some(at) = *cursor {
            match reply_of(self.execute(database, scan_command(at, count), Access::Read(consistency)).await?)
            {
                // The keys may be too long for one reply.
                Err(_) if count > 1 => count = count.div_ceil(8),
                reply => {
                    let (next, keys) = scanned(&reply?).ok_or_else(unexpected)?;
                    *cursor = (next != 0).then_some(next);
                    return Ok(Some(keys));
                }
            }
        }
        Ok(None)
    }

    pub(super) async fn database_size(
        &self,
        database: u8,
        consistency: ReadConsistency,
    ) -> Result<u64, Value> {
        // With the limit 0, the shard returns only the number of keys.
        Ok(self.database_census(database, 0, consistency).await?.keys)
    }

    async fn database_census(
        &self,
        database: u8,
        keys_max: u64,
        consistency: ReadConsistency,
    ) -> Result<Census, Value> {
        // The two keys select slots, which do not matter here.
        let args = vec![KEYSPACE.into(), "x".into(), "x".into(), keys_max.to_string().into()];
        let rows = rows_of(self.execute(database, args, Access::Read(consistency)).await?);
        Ok(rows.ok_or_else(unexpected)?.pop().map(|(_, census)| census).unwrap_or_default())
    }

    /// Counts the keys of all databases; `None` if a shard does not answer.
    pub(super) async fn count_databases(&self) -> Option<Censuses> {
        let count = |database| {
            let tasks = self.clone();
            // A replica that lags would miss the writes before `INFO`.
            runtime::spawn(async move {
                tasks.database_census(database, u64::MAX, ReadConsistency::Follower).await
            })
        };
        let (counts, mut all) = ((0..NAMESPACES).map(count).collect::<Vec<_>>(), Censuses::default());
        for (census, count) in all.iter_mut().zip(counts) {
            *census = count.await.ok()?;
        }
        Some(all)
    }

    pub(super) async fn flush_databases(&self, only: Option<u8>) -> Value {
        let pages = Rc::new(Pages::default());
        let flush = |database: u8| {
            let (tasks, pages, walk) = (self.clone(), Rc::clone(&pages), Walk::OneShard(Some(0)));
            runtime::spawn(async move { tasks.flush_walk(database, walk, database.into(), &pages).await })
        };
        let chosen = (0..NAMESPACES).filter(|database| only.is_none_or(|only| only == *database));
        reply_of_all(chosen.map(flush).collect()).await
    }
}

/// Returns the command for about `count` further keys.
pub(super) fn scan_command(cursor: u64, count: u32) -> Vec<Bytes> {
    vec!["SCAN".into(), cursor.to_string().into(), "COUNT".into(), count.to_string().into()]
}

/// Returns the next cursor and the keys in a reply of `SCAN`; `None` for any other reply.
pub(super) fn scanned(reply: &Value) -> Option<(u64, Vec<Bytes>)> {
    let Value::Array(parts) = reply else { return None };
    let [Value::Bulk(next), Value::Array(keys)] = &parts[..] else { return None };
    let key = |key: &Value| if let Value::Bulk(key) = key { Some(key.clone()) } else { None };
    Some((str::from_utf8(next).ok()?.parse().ok()?, keys.iter().map(key).collect::<Option<_>>()?))
}

/// Returns the request for one command, whose keys belong to the shard of `slot`.
pub(super) fn command(space: Space, namespace: u8, slot: u16, args: Vec<Bytes>, consistency: Access) -> Op {
    let commands = space.directive().into_iter().chain([ProgramCommand { namespace, args }]).collect();
    Op::Execute { program: Program { slot, watched: Vec::new(), commands }, consistency }
}

/// Returns the reply of a program with one command; an error reply as `Err`.
pub(super) fn reply_of(answer: Answer) -> Result<Value, Value> {
    let Answer::Executed { replies: Some(mut replies), .. } = answer else { return Err(unexpected()) };
    match decode_value(&mut replies).ok().flatten().unwrap_or_else(unexpected) {
        error @ Value::Error(_) => Err(error),
        reply => Ok(reply),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reply_of_scan_is_a_page() {
        let page = |next: &'static str, key| Value::Array(vec![Value::bulk(next), Value::Array(vec![key])]);
        assert_eq!(scanned(&page("17", Value::bulk("a"))), Some((17, vec!["a".into()])));
        for reply in [Value::Null, page("x", Value::bulk("a")), page("9", Value::Null)] {
            assert_eq!(scanned(&reply), None);
        }
    }
}
