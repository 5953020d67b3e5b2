//! The allocator belongs to the program, not to this library. The program says here how to give a thread its own arena.

use std::sync::OnceLock;

static TAKE_ARENA: OnceLock<fn()> = OnceLock::new();

/// Sets the function that gives the calling thread an arena of its own. Only the first call has an effect.
pub fn set_take_arena(take: fn()) {
    TAKE_ARENA.get_or_init(|| take);
}

/// Gives the calling thread an arena of its own, if the program can.
pub fn take_arena() {
    if let Some(take) = TAKE_ARENA.get() {
        take();
    }
}
