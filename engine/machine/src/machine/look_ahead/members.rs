//! Reads the pages of the members of hashes, sets and sorted sets that the next entries name.

use bytes::Bytes;

use super::program_in;
use crate::machine::command::{StoredKeyBuf, row_key};
use crate::machine::directive::Space;
use crate::machine::redis::BodyId;
use crate::machine::redis::paths::{self, Root};
use crate::machine::{MachineEntry, visible};
use crate::store::{Lookup, ReadTier, StorageEngine};

/// Limit on the members of one call. More could evict the first pages before they are used.
const MEMBERS_MAX: usize = 4096;
/// Number of paths that are followed at a time. It bounds the memory of their pages.
const STEP_PATHS: usize = 128;

/// Reads the pages for the first entries, and returns the number of these. Adds the pages that were not in memory to `missed`.
pub(super) fn read_members(
    engine: &dyn StorageEngine,
    entries: &[MachineEntry],
    missed: &mut usize,
) -> usize {
    let (mut paths, mut count) = (Vec::new(), 0);
    let (mut last_key, mut root) = (None, None);
    while paths.len() < STEP_PATHS
        && let Some(entry) = entries.get(count)
    {
        count += 1;
        let mut space = Space::Sharded;
        for (namespace, args) in program_in(entry).iter().flat_map(|program| program.commands()) {
            if let Some(named) = Space::named(args[0]) {
                space = named;
            } else if let Some((key, members)) = paths::members_of(&args) {
                if last_key.replace((space, namespace, key)) != last_key {
                    root = root_of(engine, &StoredKeyBuf::in_space(space, namespace, key));
                }
                let Some(root) = &root else { continue };
                paths.extend(members.take(MEMBERS_MAX - paths.len()).map(|member| root.path(member)));
            }
        }
    }
    // One path has nothing to overlap with.
    while paths.len() > 1 {
        paths::follow(paths.split_off(paths.len().saturating_sub(STEP_PATHS)), |rows| {
            read_rows(engine, rows, missed)
        });
    }
    count
}

fn root_of(engine: &dyn StorageEngine, key: &StoredKeyBuf) -> Option<Root> {
    let head = visible(found(engine.get(key.as_bytes(), ReadTier::Memory).ok()?)?, 0).ok()??;
    Root::of(&Some(head).filter(|head| head.body_id().is_some())?.entry().ok()?)
}

fn read_rows(engine: &dyn StorageEngine, rows: &[(BodyId, u64)], missed: &mut usize) -> Vec<Option<Bytes>> {
    let keys: Vec<_> = rows.iter().map(|(body, row)| row_key(*body, *row)).collect();
    // The real run reports any error.
    let get = |key: &[u8]| engine.get(key, ReadTier::Memory).ok().and_then(found);
    let mut rows: Vec<_> = keys.iter().map(|key| get(key)).collect();
    *missed += rows.iter().filter(|row| row.is_none()).count();
    if rows.contains(&None) {
        engine.prefetch(
            &mut keys.iter().zip(&rows).filter(|(_, row)| row.is_none()).map(|(key, _)| key.to_vec()),
        );
        keys.iter().zip(&mut rows).filter(|(_, row)| row.is_none()).for_each(|(key, row)| *row = get(key));
    }
    rows
}

fn found(lookup: Lookup) -> Option<Bytes> {
    if let Lookup::Found(value) = lookup { Some(value) } else { None }
}
