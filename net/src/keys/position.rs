//! The position of a watch as text, which users store and pass back.
//!
//! ```text
//! position = timeline "-" ids "-" marks "-" checksum         all numbers are hexadecimal
//! ids      = id { "_" id }                                   a part of the cluster's identity
//! marks    = mark { "_" mark }
//! mark     = first slot "." index [ "." skip ]
//! ```
//!
//! The checksum also covers the database and the filter. A position that is cut off, or belongs to another watch, would
//! otherwise leave changes out without notice.

use std::fmt::Write;

use checksum::Checksum;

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

fn checksum(text: &str, database: Database, filter: &Filter) -> String {
    let kind = [database.namespace, database.is_one_shard.into(), filter.is_prefix.into()];
    format!("{:08x}", Checksum::of(&[text.as_bytes(), &kind, &filter.key].concat()).0)
}

/// Formats a position.
pub(super) fn format(
    cluster: &str,
    marks: impl Iterator<Item = (u16, Mark)>,
    database: Database,
    filter: &Filter,
) -> String {
    let mut text = cluster.to_owned();
    for (number, (slot, Mark { index, skip })) in marks.enumerate() {
        let separator = if number == 0 { '-' } else { '_' };
        write!(text, "{separator}{slot:x}.{index:x}").expect("a string takes everything");
        if skip > 0 {
            write!(text, ".{skip:x}").expect("a string takes everything");
        }
    }
    format!("{text}-{}", checksum(&text, database, filter))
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
    if sum != checksum(text, database, filter) {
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
    marks.split('_').map(mark).collect()
}
