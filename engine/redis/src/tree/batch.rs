//! Changes by key that enter the root together, as one patch.

use std::ops::Range;

use super::patch::{Patch, change_start};
use super::{Body, Tree, sizes};
use crate::arguments::Halt;
use crate::execute::Context;

/// Changes a tree several times faster than [`Tree::change`], as long as the keys ascend. End with [`Batch::flush`].
pub(crate) struct Batch<'t> {
    tree: &'t mut Tree,
    patch: Vec<u8>,
    /// The place of the last key in `patch`.
    last_key: Range<usize>,
}

impl<'t> Batch<'t> {
    pub(crate) fn new(tree: &'t mut Tree) -> Batch<'t> {
        Batch { tree, patch: Vec::new(), last_key: 0..0 }
    }

    /// Stores the value of a key, or removes a key that exists. `former_bytes` is the length of its current value, if it
    /// has one.
    pub(crate) fn change(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
        value: Option<&[u8]>,
        former_bytes: Option<usize>,
    ) -> Result<(), Halt> {
        // A page has room for the patches of the levels above it, so this one must be no longer than those.
        if self.patch.len() >= sizes().patch || *key <= self.patch[self.last_key.clone()] {
            self.flush(context, body)?;
        }
        let data = value.unwrap_or_default();
        let has_row = former_bytes.is_some_and(|bytes| key.len() + bytes > sizes().element);
        if has_row || !self.tree.can_patch(context, body, key, data)? {
            self.flush(context, body)?;
            return self.tree.change(context, body, key, value, None).map(drop);
        }
        let growth = i64::from(value.is_some()) - i64::from(former_bytes.is_some());
        self.patch.extend_from_slice(&change_start(key, data, growth));
        self.last_key = self.patch.len()..self.patch.len() + key.len();
        self.patch.extend_from_slice(key);
        self.patch.extend_from_slice(data);
        Ok(())
    }

    /// Applies the changes so far.
    pub(crate) fn flush(&mut self, context: &mut Context<'_>, body: &mut Body) -> Result<(), Halt> {
        if !self.patch.is_empty() {
            self.tree.amend(context, body, Patch(&self.patch))?;
            self.patch.clear();
            self.last_key = 0..0;
        }
        Ok(())
    }
}
