//! How a node divides its memory between table blocks, pointers and large values: a pure function of the lookups.
//!
//! ```text
//! | blocks, at least | blocks -->     <-- large values | pointers, blobs |
//!                    |<------------ shared ----------->|
//! ```
//!
//! After each window of lookups, one step of the shared memory moves if it saves more reads from disk on the other side. A
//! cache's hits per byte estimate that: exactly for uniform keys, and too high for skewed ones.
//!
//! The giver is judged at its size after the step, and the taker at its size before. Hits do not fall when a cache grows,
//! so by these estimates a steady load undoes no step. But a cache may have many hits in a small part of its memory, and
//! only a trial shows that. So a cache with few misses also gives way, unless it has grown within [`PROTECTED_WINDOWS`].

/// Number of steps in the shared memory.
const STEPS: usize = 16;
/// Large values keep one step, so that their hits show when they need more.
const BLOCK_STEPS_MAX: usize = STEPS - 1;
/// A step must gain this many times its loss, so that noise moves nothing.
const MARGIN: f64 = 1.25;
/// Number of windows without a trial after a cache has grown. So a trial that fails is repeated at most this often.
const PROTECTED_WINDOWS: u32 = 120;
/// A trial must promise at least this share of the hits that it risks.
const TRIAL_SHARE: f64 = 1.0 / 64.0;
/// A miss of blocks counts as this share of a hit, because it has usually found filters and indexes in the cache.
const MISS_SHARE: f64 = 1.0 / 32.0;
/// Limit on [`Division::halvings`].
const HALVINGS_MAX: u32 = 3;
/// Pointers grow at the cost of blocks if they have this many times their hits per byte. A halving at most doubles that
/// ratio, and begins below 1 / [`MARGIN`].
const POINTERS_MARGIN: f64 = 2.0;

/// One cache during a window.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub hits: f64,
    pub misses: f64,
    pub limit_bytes: f64,
    pub used_bytes: f64,
}

impl Usage {
    /// Estimates the additional hits with `bytes` more.
    fn gain(&self, bytes: f64) -> f64 {
        (self.hits * bytes / self.limit_bytes.max(1.0)).min(self.misses)
    }

    /// Estimates the lost hits with `bytes` less.
    fn loss(&self, bytes: f64, is_protected: bool) -> f64 {
        let most = self.hits * bytes / (self.limit_bytes - bytes).max(1.0);
        if is_protected { most } else { self.misses.max(most * TRIAL_SHARE).min(most) }
    }

    fn hits_per_byte(&self) -> f64 {
        self.hits / self.limit_bytes.max(1.0)
    }
}

/// All caches during a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub blocks: Usage,
    pub pointers: Usage,
    pub values: Usage,
    pub shared_bytes: f64,
}

/// See the module's documentation. At first, large values have all shared memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Division {
    /// The steps that blocks have.
    block_steps: usize,
    /// How often the limit of pointers is halved. They give way last: when many keys are read, a block holds the same
    /// pointers in a third of the memory.
    pub halvings: u32,
    /// The windows for which each side is still protected.
    blocks_windows: u32,
    values_windows: u32,
}

impl Division {
    /// Returns the parts of the shared memory for blocks and for large values.
    pub fn split(&self, shared_bytes: usize) -> (usize, usize) {
        let blocks = shared_bytes / STEPS * self.block_steps;
        (blocks, shared_bytes - blocks)
    }

    /// Returns the division for the next window.
    pub fn after(self, load: &Load) -> Division {
        let step = load.shared_bytes / STEPS as f64;
        let blocks = Usage { hits: load.blocks.hits + load.blocks.misses * MISS_SHARE, ..load.blocks };
        // Values that are too long for a small cache have no hits. They still get what blocks do not need.
        let values = Usage { hits: load.values.hits + 1.0, ..load.values };
        let pointers = load.pointers;
        let is_full = blocks.limit_bytes - blocks.used_bytes < step;
        let blocks_gain = |bytes| if is_full { blocks.gain(bytes) } else { 0.0 };
        let has_all = self.block_steps == BLOCK_STEPS_MAX;

        let mut next = self;
        next.blocks_windows = self.blocks_windows.saturating_sub(1);
        next.values_windows = self.values_windows.saturating_sub(1);
        if !has_all && blocks_gain(step) > MARGIN * values.loss(step, self.values_windows > 0) {
            (next.block_steps, next.blocks_windows) = (self.block_steps + 1, PROTECTED_WINDOWS);
        } else if self.block_steps > 0
            && values.gain(step) > MARGIN * blocks.loss(step, self.blocks_windows > 0)
        {
            (next.block_steps, next.values_windows) = (self.block_steps - 1, PROTECTED_WINDOWS);
        } else if !has_all || pointers.hits_per_byte() > POINTERS_MARGIN * blocks.hits_per_byte() {
            next.halvings = self.halvings.saturating_sub(1);
        } else if pointers.used_bytes > pointers.limit_bytes / 2.0
            && blocks_gain(pointers.used_bytes / 2.0) > MARGIN * pointers.hits / 2.0
        {
            next.halvings = (self.halvings + 1).min(HALVINGS_MAX);
        }
        next
    }
}

#[cfg(test)]
mod tests;
