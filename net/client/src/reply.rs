//! Conversion of the replies of Redis commands into Rust types.

use std::any::type_name;
use std::str::FromStr;

use bytes::Bytes;

use crate::{Error, Reply, Result};

/// Types that the reply of a Redis command converts into.
///
/// | type | replies |
/// |---|---|
/// | `()` | any without an error |
/// | `bool` | `1` and `OK` are true; `0` and null are false |
/// | `i32`, `u32`, `i64`, `u64`, `usize`, `f64` | integers, and strings with such a number |
/// | [`Bytes`], `String` | strings; a `String` must be UTF-8 |
/// | `Option<T>` | null is `None` |
/// | `Vec<T>`, tuples of up to 8 | arrays, and the replies of a transaction |
/// | [`Result<T>`] | any; keeps the error of one command in a transaction |
/// | [`Reply`] | any, unchanged |
pub trait FromReply: Sized {
    /// Converts a reply.
    ///
    /// # Errors
    /// [`Error::Command`] if the reply is an error, and [`Error::UnexpectedReply`] if it has another type.
    fn from_reply(reply: Reply) -> Result<Self>;
}

/// Returns the error for a reply that is no `T`. It names only the kind of the reply, because values may be long or secret.
fn mismatch<T>(reply: Reply) -> Error {
    let found = match reply {
        Reply::Error(text) => return Error::Command(text),
        Reply::Null | Reply::NullArray => "null (use an Option)".to_owned(),
        Reply::Integer(_) => "this integer".to_owned(),
        Reply::Bulk(_) | Reply::Simple(_) => "this string".to_owned(),
        Reply::Array(items) => format!("an array of {}", items.len()),
        _ => "this kind of reply".to_owned(),
    };
    Error::UnexpectedReply(format!(
        "the command was executed, but {found} does not convert into {}",
        type_name::<T>()
    ))
}

impl FromReply for Reply {
    fn from_reply(reply: Reply) -> Result<Reply> {
        Ok(reply)
    }
}

impl FromReply for () {
    fn from_reply(reply: Reply) -> Result<()> {
        match reply {
            Reply::Error(text) => Err(Error::Command(text)),
            Reply::Array(items) => items.into_iter().try_for_each(<()>::from_reply),
            _ => Ok(()),
        }
    }
}

impl FromReply for bool {
    fn from_reply(reply: Reply) -> Result<bool> {
        match reply {
            Reply::Integer(1) => Ok(true),
            Reply::Integer(0) | Reply::Null => Ok(false),
            _ if reply == Reply::OK => Ok(true),
            _ => Err(mismatch::<bool>(reply)),
        }
    }
}

impl FromReply for Bytes {
    fn from_reply(reply: Reply) -> Result<Bytes> {
        match reply {
            Reply::Bulk(bytes) => Ok(bytes),
            Reply::Simple(text) => Ok(text.into_owned().into()),
            _ => Err(mismatch::<Bytes>(reply)),
        }
    }
}

fn parse<T: FromStr>(reply: Reply) -> Result<T> {
    let parsed = match &reply {
        Reply::Integer(number) => number.to_string().parse().ok(),
        Reply::Bulk(bytes) => str::from_utf8(bytes).ok().and_then(|text| text.parse().ok()),
        Reply::Simple(text) => text.parse().ok(),
        _ => None,
    };
    parsed.ok_or_else(|| mismatch::<T>(reply))
}

macro_rules! parsed {
    ($($type:ty),*) => {$(
        impl FromReply for $type {
            fn from_reply(reply: Reply) -> Result<$type> {
                parse(reply)
            }
        }
    )*};
}
parsed!(i32, u32, i64, u64, usize, f64, String);

impl<T: FromReply> FromReply for Option<T> {
    fn from_reply(reply: Reply) -> Result<Option<T>> {
        match reply {
            Reply::Null | Reply::NullArray => Ok(None),
            _ => T::from_reply(reply).map(Some),
        }
    }
}

impl<T: FromReply> FromReply for Result<T> {
    fn from_reply(reply: Reply) -> Result<Result<T>> {
        Ok(T::from_reply(reply))
    }
}

impl<T: FromReply> FromReply for Vec<T> {
    fn from_reply(reply: Reply) -> Result<Vec<T>> {
        match reply {
            Reply::Array(items) => items.into_iter().map(T::from_reply).collect(),
            _ => Err(mismatch::<Self>(reply)),
        }
    }
}

macro_rules! tuple {
    ($($type:ident $item:ident),*) => {
        impl<$($type: FromReply),*> FromReply for ($($type,)*) {
            fn from_reply(reply: Reply) -> Result<Self> {
                let Reply::Array(items) = reply else { return Err(mismatch::<Self>(reply)) };
                let [$($item),*] = items.try_into().map_err(|items| mismatch::<Self>(Reply::Array(items)))?;
                Ok(($($type::from_reply($item)?,)*))
            }
        }
    };
}
tuple!(A a);
tuple!(A a, B b);
tuple!(A a, B b, C c);
tuple!(A a, B b, C c, D d);
tuple!(A a, B b, C c, D d, E e);
tuple!(A a, B b, C c, D d, E e, F f);
tuple!(A a, B b, C c, D d, E e, F f, G g);
tuple!(A a, B b, C c, D d, E e, F f, G g, H h);

#[cfg(test)]
mod tests {
    use super::*;

    fn is_mismatch<T: FromReply>(reply: Reply) -> bool {
        matches!(T::from_reply(reply), Err(Error::UnexpectedReply(_)))
    }

    #[test]
    fn replies_convert_without_loss_or_not_at_all() {
        assert_eq!(u64::from_reply(Reply::bulk("18446744073709551615")), Ok(u64::MAX));
        assert_eq!(f64::from_reply(Reply::bulk("1.5")), Ok(1.5));
        assert_eq!(Option::<i64>::from_reply(Reply::Null), Ok(None));
        assert!(is_mismatch::<u64>(Reply::Integer(-1)));
        assert!(is_mismatch::<i32>(Reply::Integer(1 << 31)));
        assert!(is_mismatch::<bool>(Reply::Integer(2)));
        assert!(is_mismatch::<String>(Reply::bulk(vec![0xff])));
        assert!(is_mismatch::<Bytes>(Reply::Null));
        assert!(is_mismatch::<(i64, i64)>(Reply::Array(vec![Reply::Integer(1); 3])));
    }

    #[test]
    fn errors_within_arrays_are_not_lost() {
        let replies = || Reply::Array(vec![Reply::OK, Reply::error("ERR no")]);
        let error = || Error::Command("ERR no".to_owned());
        assert_eq!(<()>::from_reply(replies()), Err(error()));
        assert_eq!(Vec::<Option<bool>>::from_reply(replies()), Err(error()));
        assert_eq!(<(bool, Result<i64>)>::from_reply(replies()), Ok((true, Err(error()))));
    }
}
