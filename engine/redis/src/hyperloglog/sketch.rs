//! A HyperLogLog in the string format of Redis, so that values can move between the two and count the same.
//!
//! ```text
//!   "HYLL" | 0 dense, 1 sparse | 3 unused bytes | cached count u64, little-endian; top bit: stale | registers
//!   dense    16,384 registers of 6 bits, least significant bit first
//!   sparse   runs: 00nnnnnn (n + 1 zeros) | 01nnnnnn nnnnnnnn (n + 1 zeros) | 1vvvvvnn (n + 1 times v + 1)
//! ```

pub(super) const REGISTERS: usize = 1 << INDEX_BITS;
const INDEX_BITS: u32 = 14;
/// The bits of a hash that remain after the index.
const RANK_BITS: usize = 50;
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
/// A sparse value that would grow beyond this becomes dense: Redis' default of `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3000;
const SPARSE_VALUE_MAX: u8 = 32;
const ENCODING_AT: usize = 4;
const STALE: u8 = 0x80;

/// Neighbouring registers with one value.
#[derive(Clone, Copy)]
pub(super) struct Run {
    pub(super) value: u8,
    pub(super) length: usize,
    /// The size of its encoding.
    pub(super) bytes: usize,
}

impl Run {
    fn read(bytes: &[u8]) -> Option<Run> {
        let first = *bytes.first()?;
        let low = usize::from(first & 0x3f);
        Some(match first >> 6 {
            0 => Run { value: 0, length: low + 1, bytes: 1 },
            1 => Run { value: 0, length: (low << 8 | usize::from(*bytes.get(1)?)) + 1, bytes: 2 },
            _ => Run { value: (first >> 2 & 0x1f) + 1, length: (low & 3) + 1, bytes: 1 },
        })
    }

    fn write(value: u8, length: usize, out: &mut Vec<u8>) {
        let Some(stored) = length.checked_sub(1) else { return };
        let [low, high, ..] = stored.to_le_bytes();
        match value {
            0 if length <= 64 => out.push(low),
            0 => out.extend([0x40 | high, low]),
            _ => out.push(0x80 | (value - 1) << 2 | low),
        }
    }
}

/// A valid sketch.
pub(super) struct Sketch(Vec<u8>);

impl Sketch {
    pub(super) fn new() -> Sketch {
        let mut bytes = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\0".to_vec();
        Run::write(0, REGISTERS, &mut bytes);
        Sketch(bytes)
    }

    /// Fails with Redis' error text if the header is wrong, or the runs do not add up to the number of registers.
    pub(super) fn parse(bytes: &[u8]) -> Result<Sketch, &'static str> {
        let is_valid = bytes.len() >= HEADER_BYTES
            && bytes.starts_with(b"HYLL")
            && (bytes[ENCODING_AT] == 1 || (bytes[ENCODING_AT] == 0 && bytes.len() == DENSE_BYTES));
        if !is_valid {
            return Err("WRONGTYPE Key is not a valid HyperLogLog string value.");
        }
        let sketch = Sketch(bytes.to_vec());
        if sketch.is_sparse() {
            let sums =
                sketch.runs().fold((0, HEADER_BYTES), |sums, run| (sums.0 + run.length, sums.1 + run.bytes));
            if sums != (REGISTERS, bytes.len()) {
                return Err("INVALIDOBJ Corrupted HLL object detected");
            }
        }
        Ok(sketch)
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    pub(super) fn is_sparse(&self) -> bool {
        self.0[ENCODING_AT] == 1
    }

    /// The bytes that one change may have to read.
    pub(super) fn search_bytes(&self) -> usize {
        if self.is_sparse() { self.0.len() } else { 0 }
    }

    /// Returns the runs of a sparse sketch.
    pub(super) fn runs(&self) -> impl Iterator<Item = Run> {
        let mut rest = &self.0[HEADER_BYTES..];
        std::iter::from_fn(move || Run::read(rest).inspect(|run| rest = &rest[run.bytes..]))
    }

    /// Calls `visit` with the index and value of every register that is not zero.
    pub(super) fn for_each(&self, mut visit: impl FnMut(usize, u8)) {
        if !self.is_sparse() {
            let values = (0..REGISTERS).map(|index| (index, self.dense(index)));
            return values.filter(|&(_, value)| value != 0).for_each(|(index, value)| visit(index, value));
        }
        let mut first = 0;
        for run in self.runs() {
            if run.value != 0 {
                (first..first + run.length).for_each(|index| visit(index, run.value));
            }
            first += run.length;
        }
    }

    /// Returns the estimated number of distinct elements.
    pub(super) fn count(&self) -> i64 {
        if self.0[HEADER_BYTES - 1] & STALE == 0 {
            return i64::from_le_bytes(self.0[8..HEADER_BYTES].try_into().expect("eight bytes"));
        }
        let mut histogram = [0; 64];
        self.for_each(|_, value| histogram[usize::from(value)] += 1);
        estimate(histogram)
    }

    pub(super) fn forget_count(&mut self) {
        self.0[HEADER_BYTES - 1] |= STALE;
    }

    /// Adds an element. Returns true if a register has changed.
    pub(super) fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur(element);
        let rank = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() + 1;
        self.raise(hash as usize % REGISTERS, rank as u8)
    }

    /// Sets a register to `value` if it is lower. Returns true if it was.
    pub(super) fn raise(&mut self, index: usize, value: u8) -> bool {
        let in_place = if self.is_sparse() { self.raise_sparse(index, value) } else { None };
        let is_raised = in_place.unwrap_or_else(|| {
            self.make_dense();
            let is_lower = self.dense(index) < value;
            if is_lower {
                self.set_dense(index, value);
            }
            is_lower
        });
        if is_raised {
            self.forget_count();
        }
        is_raised
    }

    pub(super) fn make_dense(&mut self) {
        if self.is_sparse() {
            let mut dense = Sketch(self.0[..HEADER_BYTES].to_vec());
            dense.0[ENCODING_AT] = 0;
            dense.0.resize(DENSE_BYTES, 0);
            self.for_each(|index, value| dense.set_dense(index, value));
            *self = dense;
        }
    }

    fn dense(&self, index: usize) -> u8 {
        let (at, shift) = (HEADER_BYTES + index * 6 / 8, index * 6 % 8);
        let pair = u16::from_le_bytes([self.0[at], self.0.get(at + 1).copied().unwrap_or(0)]);
        (pair >> shift & 0x3f) as u8
    }

    fn set_dense(&mut self, index: usize, value: u8) {
        let (at, shift) = (HEADER_BYTES + index * 6 / 8, index * 6 % 8);
        let change = (u16::from(self.dense(index) ^ value) << shift).to_le_bytes();
        self.0[at..].iter_mut().zip(change).for_each(|(byte, change)| *byte ^= change);
    }

    /// Splits the run that holds the register. Returns `None` if the result needs the dense encoding.
    fn raise_sparse(&mut self, index: usize, value: u8) -> Option<bool> {
        if value > SPARSE_VALUE_MAX {
            return None;
        }
        let (mut previous, mut at, mut first) = (HEADER_BYTES, HEADER_BYTES, 0);
        let run = self.runs().find(|run| {
            let is_found = index < first + run.length;
            if !is_found {
                (previous, at, first) = (at, at + run.bytes, first + run.length);
            }
            is_found
        })?;
        if run.value >= value {
            return Some(false);
        }
        let mut parts = Vec::with_capacity(5);
        Run::write(run.value, index - first, &mut parts);
        Run::write(value, 1, &mut parts);
        Run::write(run.value, first + run.length - index - 1, &mut parts);
        if parts.len() > run.bytes && self.0.len() + parts.len() - run.bytes > SPARSE_BYTES_MAX {
            return None;
        }
        self.0.splice(at..at + run.bytes, parts);
        self.join_runs(previous);
        Some(true)
    }

    /// Joins equal neighbours among five runs. Redis looks no further, and the bytes must be the same.
    fn join_runs(&mut self, mut at: usize) {
        for _ in 0..5 {
            let Some(run) = Run::read(&self.0[at..]) else { return };
            match Run::read(&self.0[at + run.bytes..]) {
                Some(next) if run.value != 0 && next.value == run.value && run.length + next.length <= 4 => {
                    self.0[at] += next.length as u8;
                    self.0.remove(at + 1);
                }
                _ => at += run.bytes,
            }
        }
    }
}

/// Estimates a cardinality from the number of registers with each value; the number of zeros is derived. The
/// method is from Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches". It needs only
/// operations that IEEE 754 defines exactly, so all nodes agree.
pub(super) fn estimate(histogram: [u32; 64]) -> i64 {
    let registers = REGISTERS as f64;
    let zeros = registers - f64::from(histogram[1..].iter().sum::<u32>());
    let saturated = registers * tau((registers - f64::from(histogram[RANK_BITS + 1])) / registers);
    let sum =
        histogram[1..=RANK_BITS].iter().rev().fold(saturated, |sum, &count| (sum + f64::from(count)) * 0.5);
    let alpha = 0.5 * std::f64::consts::LOG2_E;
    (alpha * registers * registers / (sum + registers * sigma(zeros / registers))).round() as i64
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut weight, mut sum) = (1.0, x);
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        (weight, sum) = (weight * 2.0, next);
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut weight, mut sum) = (0.5, 1.0 - x);
    loop {
        x = x.sqrt();
        let next = sum - (1.0 - x) * (1.0 - x) * weight;
        if next == sum {
            return sum / 3.0;
        }
        (weight, sum) = (weight * 0.5, next);
    }
}

/// MurmurHash64A with Redis' seed.
fn murmur(bytes: &[u8]) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let mix = |word: u64| word ^ word >> 47;
    let mut hash = 0xadc8_3b19 ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    for chunk in bytes.chunks(8) {
        let word = chunk.iter().rev().fold(0, |word: u64, &byte| word << 8 | u64::from(byte));
        hash ^= if chunk.len() == 8 { mix(word.wrapping_mul(FACTOR)).wrapping_mul(FACTOR) } else { word };
        hash = hash.wrapping_mul(FACTOR);
    }
    mix(mix(hash).wrapping_mul(FACTOR))
}
