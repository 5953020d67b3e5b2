//! The permit of a core for one large script. It bounds the memory of writes and replies that exceed an entry, from the
//! time at which a script collects them until it is answered.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A handle of the permit. At most one handle holds it, until it is dropped.
#[derive(Debug, Default)]
pub struct Permit {
    is_taken: Arc<AtomicBool>,
    is_held: AtomicBool,
}

impl Permit {
    /// Returns another handle, which does not hold the permit.
    pub fn handle(&self) -> Permit {
        Permit { is_taken: self.is_taken.clone(), is_held: AtomicBool::new(false) }
    }

    /// Takes the permit if it is free. Returns true if this handle holds it.
    pub fn take(&self) -> bool {
        let is_held = self.is_held.load(Ordering::Relaxed) || !self.is_taken.swap(true, Ordering::Relaxed);
        self.is_held.store(is_held, Ordering::Relaxed);
        is_held
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if *self.is_held.get_mut() {
            self.is_taken.store(false, Ordering::Relaxed);
        }
    }
}
