//! The macros of `tracing` for the engine's internal crates, which depend on this one under that name.
//!
//! Log lines and filters name modules by their released paths, such as `engine::core::turn`, whichever crate has the code.
//!
//! **Internal:** any release may change this crate.

pub use tracing;

/// Returns the length of `path` with `engine` as its first name.
pub const fn target_len(path: &str) -> usize {
    let mut at = 0;
    while at < path.len() && path.as_bytes()[at] != b':' {
        at += 1;
    }
    "engine".len() + path.len() - at
}

/// Returns `path` with `engine` as its first name. `N` is its [`target_len`].
pub const fn target_bytes<const N: usize>(path: &str) -> [u8; N] {
    let mut target = [0; N];
    let (name, rest) = target.split_at_mut("engine".len());
    name.copy_from_slice(b"engine");
    rest.copy_from_slice(path.as_bytes().split_at(path.len() - rest.len()).1);
    target
}

/// The released path of the calling module.
#[macro_export]
macro_rules! target {
    () => {
        const {
            const BYTES: [u8; $crate::target_len(module_path!())] = $crate::target_bytes(module_path!());
            match str::from_utf8(&BYTES) {
                Ok(target) => target,
                Err(_) => unreachable!(),
            }
        }
    };
}

/// Like [`tracing::error!`].
#[macro_export]
macro_rules! error {
    ($($event:tt)+) => { $crate::tracing::error!(target: $crate::target!(), $($event)+) };
}

/// Like [`tracing::warn!`].
#[macro_export]
macro_rules! warn {
    ($($event:tt)+) => { $crate::tracing::warn!(target: $crate::target!(), $($event)+) };
}

/// Like [`tracing::info!`].
#[macro_export]
macro_rules! info {
    ($($event:tt)+) => { $crate::tracing::info!(target: $crate::target!(), $($event)+) };
}

/// Like [`tracing::debug!`].
#[macro_export]
macro_rules! debug {
    ($($event:tt)+) => { $crate::tracing::debug!(target: $crate::target!(), $($event)+) };
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_target_begins_with_engine() {
        assert_eq!((module_path!(), target!()), ("engine_log::tests", "engine::tests"));
    }
}
