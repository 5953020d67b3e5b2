//! The position of a watch as text, which users store and pass back.
//!
//! ```text
//! position = timeline "-" ids "-" marks "-" checksum         all numbers are hexadecimal
//! ids      = id { "_" id }                                   a part of the cluster's identity
//! marks    = [ mark { "_" mark } ]                           none: the watch must be reset
//! mark     = first slot "." index [ "." skip ]
//! ```
//!
//! The checksum also covers the database and the filter. A position that is cut off, or belongs to another watch, would
//! otherwise leave changes out without notice.

use crc32c::{crc32c, crc32c_append};

use super::Database;
use super::changes::{Filter, Mark};
use crate::protocol::ClusterIdentity;

/// Number of ids. One is enough while the cluster has it, but the id of a node that joined leaves with that node.
const IDS_MAX: usize = 3;

/// Returns the part of a position that names the cluster.
pub(super) fn cluster_of(identity: &ClusterIdentity) -> String {
    let ids = Vec::from_iter(identity.ids().take(IDS_MAX).map(short));
    format!("{:x}-{}", identity.timeline(), ids.join("_"))
}

fn short(id: u64) -> String {
    format!("{:x}", id & u64::from(u32::MAX))
}

fn checksum(text: &str, database: Database, filter: &Filter) -> u64 {
    let kind = [database.namespace, database.is_one_shard.into(), filter.is_prefix.into()];
    crc32c_append(crc32c_append(crc32c(text.as_bytes()), &kind), &filter.key).into()
}

/// Appends a number with at least this many digits. `write!` would take a third of the time of an event.
fn push_hex(text: &mut String, number: u64, digits_min: u32) {
    for digit in (0..digits_min.max((number | 1).ilog2() / 4 + 1)).rev() {
        text.push(b"0123456789abcdef"[usize::from((number >> (4 * digit)).to_le_bytes()[0] & 15)].into());
    }
}

/// Formats a position.
pub(super) fn format(
    cluster: &str,
    marks: impl Iterator<Item = (u16, Mark)>,
    database: Database,
    filter: &Filter,
) -> String {
    let mut text = String::with_capacity(cluster.len() + 16 * (marks.size_hint().1.unwrap_or(0) + 1));
    text.push_str(cluster);
    text.push('-');
    for (number, (slot, Mark { index, skip })) in marks.enumerate() {
        if number > 0 {
            text.push('_');
        }
        push_hex(&mut text, slot.into(), 1);
        text.push('.');
        push_hex(&mut text, index, 1);
        if skip > 0 {
            text.push('.');
            push_hex(&mut text, skip.into(), 1);
        }
    }
    let sum = checksum(&text, database, filter);
    text.push('-');
    push_hex(&mut text, sum, 8);
    text
}

/// Returns the marks of a position, or none if it is from another cluster or timeline. Returns `None` for any other text.
pub(super) fn parse(
    text: &str,
    identity: &ClusterIdentity,
    database: Database,
    filter: &Filter,
) -> Option<Vec<(u16, Mark)>> {
    let text = text.trim_matches(|it: char| it.is_whitespace() || "\"'\u{feff}".contains(it));
    let (text, sum) = text.rsplit_once('-')?;
    let [timeline, ids, marks] = text.split('-').collect::<Vec<_>>()[..] else { return None };
    if sum != format!("{:08x}", checksum(text, database, filter)) {
        return None;
    }
    let is_known = |id: u64| ids.split('_').any(|known| known == short(id));
    if u64::from_str_radix(timeline, 16).ok()? != identity.timeline() || !identity.ids().any(is_known) {
        return Some(Vec::new());
    }
    let mark = |text: &str| {
        let mut numbers = text.split('.').map(|number| u64::from_str_radix(number, 16).ok());
        let (slot, index) = (numbers.next()??.try_into().ok()?, numbers.next()??);
        Some((slot, Mark { index, skip: numbers.next().unwrap_or(Some(0))?.try_into().ok()? }))
    };
    marks.split_terminator('_').map(mark).collect()
}
