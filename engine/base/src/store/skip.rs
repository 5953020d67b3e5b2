//! Walks that want only some keys of their range.

use std::ops::ControlFlow;

use super::KeyVisitor;

/// Returns `None` for a key that is wanted. Otherwise returns a later key before which none is wanted, now or later.
pub type Skip<'a> = dyn Fn(&[u8]) -> Option<Vec<u8>> + 'a;

/// Returns a visitor that passes the wanted keys on.
pub fn skipping<'a>(
    skip: &'a Skip<'_>,
    visit: &'a mut KeyVisitor<'_>,
) -> impl FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()> + 'a {
    let mut next = Vec::new();
    move |key, value| {
        if *key < next[..] {
            return ControlFlow::Continue(());
        }
        let Some(later) = skip(key) else { return visit(key, value) };
        next = later;
        ControlFlow::Continue(())
    }
}
