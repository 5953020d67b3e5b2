//! Follows the paths of many members side by side, one level at a time, before their commands run.
//!
//! A command reads one page after the other, and waits for the disk at each. The pages of different members
//! do not depend on each other, so here those waits overlap.
//!
//! Invariant: this only fills caches. A path may be wrong, because it compares only hashes and ignores patches.

use bytes::Bytes;

use super::guess::search_from;
use super::page::{Child, Page};
use super::{HASH_BYTES, Shape, hash};
use crate::head::Collection;
use crate::{BodyId, Entry, table};

/// Returns the key of a command that changes a hash, a set or a sorted set, and the members that it looks up.
pub fn members_of<'a>(args: &[&'a [u8]]) -> Option<(&'a [u8], impl Iterator<Item = &'a [u8]>)> {
    let [name, key, rest @ ..] = args else { return None };
    // Counted from the end, because options come first.
    let (last, step) = match table::lookup(name)?.name.as_str() {
        "hset" | "hmset" | "hsetnx" | "hincrby" | "hincrbyfloat" => (1, 2),
        "hdel" | "sadd" | "srem" | "zrem" => (0, 1),
        "zadd" | "zincrby" => (0, 2),
        "geoadd" => (0, 3),
        _ => return None,
    };
    Some((key, rest.iter().rev().skip(last).step_by(step).copied()))
}

/// The root of the tree in which a collection finds its members.
#[derive(Debug)]
pub struct Root {
    body: BodyId,
    page: Page,
    height: u8,
}

impl Root {
    /// Returns `None` unless the value has such a tree, with pages below its root.
    pub fn of(head: &Entry) -> Option<Root> {
        let Collection { body, trees, .. } = Collection::parse(head)?;
        let tree = trees.into_iter().find(|tree| tree.shape == Shape::Hashed && tree.height > 0)?;
        Some(Root { body: body.id?, page: tree.root, height: tree.height })
    }

    /// Begins the path of a member.
    pub fn path(&self, member: &[u8]) -> Path {
        let mut path = Path { row: (self.body, 0), hash: hash(member).to_be_bytes(), height: self.height };
        path.descend(&self.page);
        path
    }
}

/// The next page on the way to a member.
#[derive(Debug)]
pub struct Path {
    row: (BodyId, u64),
    hash: [u8; 8],
    height: u8,
}

impl Path {
    fn descend(&mut self, page: &Page) {
        let child = |index| Child::of(page.cell(index));
        let found = search_from(1..page.count(), None, |index| {
            Ok(child(index).separator.get(..HASH_BYTES).cmp(&self.hash.get(..HASH_BYTES)))
        });
        let index = found.map_or(0, |found| found.unwrap_or_else(|next| next - 1));
        (self.row.1, self.height) = (child(index).row, self.height - 1);
    }
}

/// Follows paths to their leaves. `read` returns each of the rows of one level; a path ends at a row that it lacks.
pub fn follow(mut paths: Vec<Path>, mut read: impl FnMut(&[(BodyId, u64)]) -> Vec<Option<Bytes>>) {
    while !paths.is_empty() {
        let mut rows: Vec<_> = paths.iter().map(|path| path.row).collect();
        rows.sort_unstable();
        rows.dedup();
        let found = read(&rows);
        let page_of = |row| Page::decode(found.get(rows.binary_search(&row).ok()?)?.clone()?);
        paths.retain_mut(|path| {
            let page = (path.height > 0).then_some(path.row).and_then(page_of);
            page.filter(|page| page.count() > 0).inspect(|page| path.descend(page)).is_some()
        });
    }
}
