//! State that all threads change, in parts. Each thread changes its own part, so that no cache line passes between the cores
//! with each request.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Further threads share parts.
const PARTS: usize = 64;

thread_local! {
    static PART: usize = {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        NEXT.fetch_add(1, Ordering::Relaxed) % PARTS
    };
}

#[derive(Debug)]
pub struct Striped<T>(Box<[Part<T>; PARTS]>);

/// CPUs fetch cache lines in pairs.
#[derive(Debug)]
#[repr(align(128))]
struct Part<T>(T);

impl<T: Default> Default for Striped<T> {
    fn default() -> Striped<T> {
        Striped::with(T::default)
    }
}

impl<T> Striped<T> {
    pub fn with(new: impl Fn() -> T) -> Striped<T> {
        let parts: Box<[Part<T>]> = (0..PARTS).map(|_| Part(new())).collect();
        Striped(parts.try_into().unwrap_or_else(|_| unreachable!("there are as many")))
    }

    /// Returns the part of the calling thread.
    #[inline]
    pub fn own(&self) -> &T {
        &self.0[PART.with(|part| *part % PARTS)].0
    }

    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|part| &part.0)
    }

    /// Adds up one number of each part.
    pub fn sum(&self, number: impl Fn(&T) -> &AtomicU64) -> u64 {
        self.all().map(|part| number(part).load(Ordering::Relaxed)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_count_in_different_parts() {
        let count = Striped::<AtomicU64>::default();
        std::thread::scope(|scope| {
            (0..4).for_each(|_| _ = scope.spawn(|| count.own().fetch_add(5, Ordering::Relaxed)))
        });
        assert_eq!(count.sum(|part| part), 20);
        assert!(count.all().filter(|part| part.load(Ordering::Relaxed) > 0).count() > 1);
    }
}
