//! Hints for the CPU's cache. The state of a request has usually left the cache when its reply arrives. Prefetches for all
//! replies of one receive overlap, where the loads of one reply after the other would not.

const LINE_BYTES: usize = 64;

/// Starts to load a value.
#[inline]
pub(crate) fn load<T: ?Sized>(value: &T) {
    load_at(std::ptr::from_ref(value).cast(), size_of_val(value));
}

/// Starts to load memory. The addresses need not be valid.
#[inline]
pub(crate) fn load_at(start: *const (), bytes: usize) {
    let lines = (start.addr() % LINE_BYTES + bytes).div_ceil(LINE_BYTES);
    (0..lines).for_each(|line| load_line(start.wrapping_byte_add(line * LINE_BYTES)));
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn load_line(address: *const ()) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 CPU has this instruction. It changes no memory, and ignores invalid addresses.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
}

#[cfg(not(target_arch = "x86_64"))]
fn load_line(_: *const ()) {}
