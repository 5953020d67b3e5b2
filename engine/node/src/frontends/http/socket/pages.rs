//! Collects a page of a scan, and deletes the keys of a range.

use std::time::{Duration, Instant};

use net::ClientError;
use net::keys::Range;
use net::keys::list::List;
use net::protocol::ReadConsistency;
use net::transport::keys::{self, Lister};
use serde_json::json;

use super::handle::problem_of;
use super::programs::Database;
use crate::driver::gateway::error_of;
use crate::frontends::http::reply::{Problem, Reply};
use crate::frontends::http::route::Scan;
use crate::frontends::http::scan;
use crate::width::usize_of;

/// Time and size after which a scan returns what it has found.
const SCAN_TIME: Duration = Duration::from_millis(500);
const SCAN_BYTES: usize = 4 << 20;

pub(super) fn failed(error: ClientError) -> Problem {
    problem_of(&error_of(error))
}

/// Scans until a page is full or the time is up. The reply has the cursor for the next page.
pub(super) async fn scan(database: Database<'_>, wanted: Scan) -> Result<Reply, Problem> {
    let Scan { range, is_sorted, .. } = wanted;
    let first = List { limit: wanted.limit, is_sorted, has_values: wanted.values, ..List::of(range.clone()) };
    let is_first_page = wanted.from.is_none();
    let mut lister =
        Lister::new(database.gateway.clone(), database.keys(), first, wanted.from, wanted.consistency);
    let (mut items, mut bytes, begun) = (Vec::new(), 0, Instant::now());
    while items.len() < usize_of(wanted.limit) && bytes < SCAN_BYTES {
        if let Some(item) = lister.listing.pop() {
            bytes += item.bytes();
            items.push(serde_json::json!(scan::listed(&item)));
            continue;
        }
        // A sorted scan makes no progress before all shards have answered.
        let is_late = begun.elapsed() >= SCAN_TIME && !(is_sorted && items.is_empty());
        if is_late || !lister.step().await.map_err(failed)? {
            break;
        }
    }
    let cursor = lister.listing.place().map(|(slot, key)| scan::cursor_of(*slot, key));
    let mut reply = json!({ "items": items, "cursor": cursor });
    let has_keys = async |twin: Database<'_>| {
        let one = List { limit: 1, ..List::of(range) };
        let mut lister = Lister::new(twin.gateway.clone(), twin.keys(), one, None, ReadConsistency::Stale);
        matches!(lister.peek().await, Ok(Some(_)))
    };
    if is_first_page
        && items.is_empty()
        && cursor.is_none()
        && let Some(hint) = database.hint("such keys", has_keys).await
    {
        reply["hint"] = hint.into();
    }
    Ok(Reply::json(200, &reply))
}

/// Deletes the keys of a range.
pub(super) async fn delete(database: Database<'_>, range: Range) -> Result<Reply, Problem> {
    let mut deleted = 0;
    match keys::delete(database.gateway.clone(), database.keys(), range, &mut deleted).await {
        Ok(()) => Ok(Reply::json(200, &json!({ "deleted": deleted }))),
        Err(error) if deleted == 0 => Err(failed(error)),
        Err(error) => {
            let message = format!(
                "{deleted} keys were deleted, and others may be left ({error}); send the request again"
            );
            Err(Problem::new(504, "outcome_unknown", message))
        }
    }
}
