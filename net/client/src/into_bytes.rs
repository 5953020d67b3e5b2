//! Conversion of keys, values and arguments into bytes.

use bytes::Bytes;

/// Types that can be a key, a value or an argument of a command.
///
/// Owned strings and vectors are moved, borrowed ones are copied, and numbers become decimal text, as Redis commands
/// expect them.
pub trait IntoBytes {
    /// Converts the value.
    fn into_bytes(self) -> Bytes;
}

impl<T: AsRef<[u8]> + ?Sized> IntoBytes for &T {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self.as_ref())
    }
}

impl<const N: usize> IntoBytes for [u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

macro_rules! moved {
    ($($type:ty),*) => {$(
        impl IntoBytes for $type {
            fn into_bytes(self) -> Bytes {
                Bytes::from(self)
            }
        }
    )*};
}
moved!(Bytes, String, Vec<u8>);

macro_rules! decimal {
    ($($type:ty),*) => {$(
        impl IntoBytes for $type {
            fn into_bytes(self) -> Bytes {
                Bytes::from(self.to_string())
            }
        }
    )*};
}
decimal!(i32, u32, i64, u64, usize, f64);
