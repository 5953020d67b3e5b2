//! Trees as bytes, for a head or for a value of another tree, and the walk over all of their rows.
//!
//! ```text
//!   bundle   number of trees: u8 | trees | extra
//!   tree     shape, HAS_LONG, HAS_ENDS: u8 | height: u8 | root | with HAS_ENDS: front | back
//!   page     length: u16 | bytes
//! ```

use bytes::{Buf, Bytes};

use super::page::{Child, Page, append};
use super::patch::Patch;
use super::{Body, SIZES, Shape, Tree, parts, with_patch};
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::damaged;

const HAS_LONG: u8 = 4;
const HAS_ENDS: u8 = 8;

/// Limits that only damaged data exceed. They bound recursion, and keep sums of counts from overflowing.
const HEIGHT_MAX: u8 = 32;
const NESTING_MAX: u8 = 4;
const ELEMENTS_MAX: u64 = 1 << 48;

/// Receives the number of a row, and its bytes if the walk has read them.
type Visit<'v> = dyn FnMut(&mut Context<'_>, &mut Body, u64, Option<Bytes>) -> Result<(), Halt> + 'v;

/// Trees of one body, and bytes whose meaning the type defines.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bundle {
    pub(crate) trees: Vec<Tree>,
    pub(crate) extra: Bytes,
}

impl Bundle {
    pub(crate) fn decode(context: &mut Context<'_>, bytes: &Bytes) -> Result<Bundle, Halt> {
        Bundle::parse(bytes.clone()).ok_or_else(|| damaged(context, "a nested tree is malformed"))
    }

    pub(crate) fn parse(mut bytes: Bytes) -> Option<Bundle> {
        let count = bytes.try_get_u8().ok()?;
        let mut trees = Vec::with_capacity(count.into());
        for _ in 0..count {
            trees.push(Tree::parse(&mut bytes)?);
        }
        Some(Bundle { trees, extra: bytes })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        self.encode_after(&[])
    }

    pub(crate) fn encode_after(&self, prefix: &[u8]) -> Vec<u8> {
        let size =
            |tree: &Tree| 2 + tree.stored_pages().iter().flatten().map(|page| 2 + page.size()).sum::<usize>();
        let trees: usize = self.trees.iter().map(size).sum();
        let mut out = Vec::with_capacity(prefix.len() + 1 + trees + self.extra.len());
        out.extend_from_slice(prefix);
        out.push(u8::try_from(self.trees.len()).expect("a type has few trees"));
        for tree in &self.trees {
            let pages = tree.stored_pages();
            let flags = u8::from(tree.has_long) * HAS_LONG + u8::from(pages[1].is_some()) * HAS_ENDS;
            out.extend_from_slice(&[tree.shape as u8 | flags, tree.height]);
            for page in pages.into_iter().flatten() {
                out.extend_from_slice(&(page.size() as u16).to_le_bytes());
                append(&mut out, page.bytes());
            }
        }
        out.extend_from_slice(&self.extra);
        out
    }
}

impl Tree {
    fn stored_pages(&self) -> [Option<&Page>; 3] {
        let has_ends = self.front.count() + self.back.count() > 0;
        [Some(&self.root), has_ends.then_some(&self.front), has_ends.then_some(&self.back)]
    }

    fn parse(bytes: &mut Bytes) -> Option<Tree> {
        let [flags, height] = bytes.try_get_u16().ok()?.to_be_bytes();
        let shape = *[Shape::Ordered, Shape::Hashed, Shape::Nested].get(usize::from(flags & 3))?;
        let mut page = || {
            let size = usize::from(bytes.try_get_u16_le().ok()?);
            Page::decode((size <= bytes.len()).then(|| bytes.split_to(size))?)
        };
        let root = page()?;
        let (front, back) = if flags & HAS_ENDS == 0 { Default::default() } else { (page()?, page()?) };
        let middle = root.elements(height);
        let is_valid = height <= HEIGHT_MAX
            && middle < ELEMENTS_MAX
            && (height == 0 || (middle > 0 && root.count() <= SIZES.root_cells));
        is_valid.then_some(Tree { shape, has_long: flags & HAS_LONG != 0, height, middle, front, root, back })
    }

    /// Removes all elements, and deletes all rows, also those of nested trees.
    pub(crate) fn clear(&mut self, context: &mut Context<'_>, body: &mut Body) -> Result<(), Halt> {
        self.visit_rows(context, body, &mut |context, body, row, _| {
            body.delete(row);
            body.count_memory(context)
        })?;
        *self = Tree::new(self.shape);
        Ok(())
    }

    /// Checks all pages, and visits each row after its last use. Long keys and values are visited unread.
    pub(crate) fn visit_rows(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        visit: &mut Visit<'_>,
    ) -> Result<(), Halt> {
        Walk { context, body, visit }.tree(self, 0)
    }
}

struct Walk<'w, 'c, 'v> {
    context: &'w mut Context<'c>,
    body: &'w mut Body,
    visit: &'w mut Visit<'v>,
}

impl Walk<'_, '_, '_> {
    fn tree(&mut self, tree: &Tree, nesting: u8) -> Result<(), Halt> {
        if nesting > NESTING_MAX {
            return Err(damaged(self.context, "trees are nested too deeply"));
        }
        let nested = (tree.shape == Shape::Nested).then_some(nesting + 1);
        self.page(&tree.front, 0, nested)?;
        self.page(&tree.root, tree.height, nested)?;
        self.page(&tree.back, 0, nested)
    }

    /// `nested` is the nesting of the trees in the values, if they hold any.
    fn page(&mut self, page: &Page, height: u8, nested: Option<u8>) -> Result<(), Halt> {
        if height > 0 {
            self.body.read_ahead(self.context, page);
        }
        for index in 0..page.count() {
            if height > 0 {
                let child = Child::of(page.cell(index));
                let stored = self.body.page(self.context, child.row)?;
                let below =
                    with_patch(self.context, stored.clone(), height - 1, Patch(child.patch), child.elements)?;
                self.page(&below, height - 1, nested)?;
                (self.visit)(self.context, self.body, child.row, Some(stored.into_bytes()))?;
                continue;
            }
            let [key, value] = parts(self.context, page.cell(index))?;
            if let Some(nesting) = nested {
                let bytes = self.body.whole(self.context, page.bytes(), value)?;
                Bundle::decode(self.context, &bytes)?
                    .trees
                    .iter()
                    .try_for_each(|tree| self.tree(tree, nesting))?;
            }
            for row in key.row.into_iter().chain(value.row) {
                (self.visit)(self.context, self.body, row, None)?;
            }
        }
        Ok(())
    }
}
