//! The limits that a leader writes into the entry of a program, so that replicas with other settings do the same.
//!
//! ```text
//!   below level 7    value_bytes_max u32
//!   from level 7 on  steps of memory_bytes_max u5 | value_bytes_max u27          0 steps: the default
//! ```

use crate::cluster::level::Level;
use crate::host::command_memory::{DEFAULT_BYTES, STEP_BYTES, STEPS_MAX};
use crate::width::usize_of;

const VALUE_BITS: u32 = 27;
const VALUE_MASK: u32 = (1 << VALUE_BITS) - 1;
const _: () = assert!(STEPS_MAX < 1 << (u32::BITS - VALUE_BITS));

/// The limits of one program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StampedLimits {
    pub value_bytes_max: u32,
    /// A multiple of [`STEP_BYTES`].
    pub memory_bytes_max: usize,
}

impl StampedLimits {
    pub fn encode(self, level: Level) -> u32 {
        if !level.limits_memory() {
            return self.value_bytes_max;
        }
        let steps = u32::try_from((self.memory_bytes_max / STEP_BYTES).min(STEPS_MAX)).expect("few steps");
        steps << VALUE_BITS | self.value_bytes_max.min(VALUE_MASK)
    }

    pub fn decode(word: u32, level: Level) -> StampedLimits {
        let (steps, value_bytes_max) =
            if level.limits_memory() { (word >> VALUE_BITS, word & VALUE_MASK) } else { (0, word) };
        let memory_bytes_max = if steps == 0 { DEFAULT_BYTES } else { usize_of(steps) * STEP_BYTES };
        StampedLimits { value_bytes_max, memory_bytes_max }
    }
}
