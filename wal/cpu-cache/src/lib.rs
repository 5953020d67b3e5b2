//! Control over the CPU's cache. No function here changes a result.
//!
//! The state of a request has usually left the cache when the request continues. Prefetches for a whole batch overlap, where
//! the loads of one request after the other would not.

/// The unit in which the CPU loads memory.
pub const LINE_BYTES: usize = 64;
/// A shorter copy is not worth its fence.
#[cfg(any(target_arch = "x86_64", test))]
const STREAMED_BYTES_MIN: usize = 2048;

/// Starts to load a value.
#[inline]
pub fn load<T: ?Sized>(value: &T) {
    load_at(std::ptr::from_ref(value).cast(), size_of_val(value));
}

/// Starts to load the first `bytes_max` bytes of `data`.
#[inline]
pub fn load_start(data: &[u8], bytes_max: usize) {
    load(&data[..data.len().min(bytes_max)]);
}

/// Starts to load a table, unless it is so long that a batch would use little of it.
#[inline]
pub fn load_table<T>(table: &[T]) {
    const BYTES_MAX: usize = 16 * LINE_BYTES;
    if (1..=BYTES_MAX).contains(&size_of_val(table)) {
        load(table);
    }
}

/// Starts to load the room for `count` more elements behind `list`.
#[inline]
pub fn load_end<T>(list: &[T], count: usize) {
    load_at(list.as_ptr_range().end.cast(), count * size_of::<T>());
}

/// Starts to load memory. The addresses need not be valid.
#[inline]
pub fn load_at(start: *const (), bytes: usize) {
    let lines = (start.addr() % LINE_BYTES + bytes).div_ceil(LINE_BYTES);
    (0..lines).for_each(|line| load_line(start.wrapping_byte_add(line * LINE_BYTES)));
}

/// Starts to load the line at an address, which need not be valid.
#[inline]
pub fn load_line<T>(address: *const T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 CPU has this instruction. It changes no memory, and ignores invalid addresses.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}

/// Copies bytes that the CPU will not read soon. An ordinary copy would first load the target's old content, and evict
/// useful data for it.
///
/// # Panics
/// If the lengths differ.
#[inline]
pub fn copy_uncached(target: &mut [u8], source: &[u8]) {
    #[cfg(target_arch = "x86_64")]
    if source.len() >= STREAMED_BYTES_MIN {
        return stream(target, source);
    }
    target.copy_from_slice(source);
}

/// Writes the whole lines of `target` past the cache, and its ends as usual. `tools/measure profile` finds this function by its name.
#[cfg(target_arch = "x86_64")]
#[inline(never)]
fn stream(target: &mut [u8], source: &[u8]) {
    use std::arch::x86_64::{_mm_loadu_si128, _mm_sfence, _mm_stream_si128};

    assert_eq!(target.len(), source.len(), "a copy has the length of its source");
    let start = (target.as_ptr().addr().wrapping_neg() % LINE_BYTES).min(source.len());
    let (lines, rest) = target[start..].as_chunks_mut::<LINE_BYTES>();
    let (source_lines, source_rest) = source[start..].as_chunks::<LINE_BYTES>();
    for (line, source) in lines.iter_mut().zip(source_lines) {
        for (part, source) in line.as_chunks_mut::<16>().0.iter_mut().zip(source.as_chunks::<16>().0) {
            // SAFETY: both parts have 16 bytes, and the target is aligned. The fence below precedes any other access to it.
            unsafe { _mm_stream_si128(part.as_mut_ptr().cast(), _mm_loadu_si128(source.as_ptr().cast())) };
        }
    }
    // SAFETY: every x86-64 CPU has this instruction.
    unsafe { _mm_sfence() };
    rest.copy_from_slice(source_rest);
    target[..start].copy_from_slice(&source[..start]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_exact_at_every_alignment() {
        let data: Vec<u8> = (1..=251).cycle().take(2 * STREAMED_BYTES_MIN).collect();
        for length in (0..2).chain(STREAMED_BYTES_MIN - 1..=STREAMED_BYTES_MIN + LINE_BYTES) {
            for start in 0..=LINE_BYTES {
                let source = &data[start / 2..][..length];
                let (mut copied, mut expected) = (vec![0; data.len()], vec![0; data.len()]);
                copy_uncached(&mut copied[start..][..length], source);
                expected[start..][..length].copy_from_slice(source);
                assert!(copied == expected, "{length} bytes at {start}");
            }
        }
    }
}
