//! Works on replies that are encoded in RESP3, without decoding them: a decoded reply takes several times the memory.

use bytes::{Bytes, BytesMut};
use resp::{Value, Version, decode_value, encode};

use super::WITH_PAIRS;
use crate::table::lookup;

/// The nesting that a decoder accepts.
const DEPTH_MAX: usize = 32;

/// The changes that [`reshape`](super::reshape) makes to a long reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// None.
    Plain,
    /// An array of pairs becomes flat.
    Pairs,
    /// The map of streams becomes an array of pairs, and nulls are arrays.
    Streams,
    /// Doubles are coordinates, and nulls are arrays.
    Points,
}

impl Form {
    /// Returns the form of the replies of the command with this name.
    pub fn of(name: &[u8]) -> Form {
        match lookup(name).map_or("", |spec| spec.name.as_str()) {
            name if WITH_PAIRS.contains(&name) => Form::Pairs,
            "xread" | "xreadgroup" => Form::Streams,
            name if name.starts_with("geo") && name != "geohash" => Form::Points,
            _ => Form::Plain,
        }
    }

    /// Appends a reply in RESP2. Returns false, and appends nothing, if it is malformed.
    pub fn convert(self, mut reply: &[u8], out: &mut BytesMut) -> bool {
        let before = out.len();
        let is_whole = self.convert_value(&mut reply, 0, out).is_some();
        if !is_whole {
            out.truncate(before);
        }
        is_whole
    }

    fn convert_value(self, rest: &mut &[u8], depth: usize, out: &mut BytesMut) -> Option<()> {
        let Token { kind, line, bytes, children } = Token::take(rest).filter(|_| depth <= DEPTH_MAX)?;
        let mut put = |value: Value| encode(&value, Version::Resp2, out);
        match kind {
            b'_' if matches!(self, Form::Streams | Form::Points) => put(Value::NullArray),
            b'_' => put(Value::Null),
            b',' if self == Form::Points => {
                put(crate::geo::reshape(Value::Double(str::from_utf8(line).ok()?.parse().ok()?)));
            }
            b',' => {
                put_header(b'$', line.len(), out);
                out.extend_from_slice(&bytes[1..]);
            }
            b'#' | b'(' | b'=' | b'!' => put(decode_value(&mut Bytes::copy_from_slice(bytes)).ok()??),
            b'*' if self == Form::Pairs && depth == 0 && children > 0 && rest.starts_with(b"*") => {
                put_header(b'*', children.checked_mul(2)?, out);
                for _ in 0..children {
                    Token::take(rest).filter(|pair| pair.children == 2)?;
                    (0..2).try_for_each(|_| self.convert_value(rest, 2, out))?;
                }
            }
            b'%' if self == Form::Streams && depth == 0 => {
                put_header(b'*', children / 2, out);
                for _ in 0..children / 2 {
                    put_header(b'*', 2, out);
                    (0..2).try_for_each(|_| self.convert_value(rest, 1, out))?;
                }
            }
            b'*' | b'~' | b'>' | b'%' if line != b"-1" => {
                put_header(b'*', children, out);
                (0..children).try_for_each(|_| self.convert_value(rest, depth + 1, out))?;
            }
            _ => out.extend_from_slice(bytes),
        }
        Some(())
    }
}

/// Returns the length of the first of these replies; `None` if it is incomplete or malformed.
pub fn encoded_bytes(replies: &[u8]) -> Option<usize> {
    let (mut rest, mut missing) = (replies, 1_usize);
    while missing > 0 {
        missing = (missing - 1).checked_add(Token::take(&mut rest)?.children)?;
    }
    Some(replies.len() - rest.len())
}

fn put_header(kind: u8, count: usize, out: &mut BytesMut) {
    let start = out.len();
    encode(&crate::arguments::count(count), Version::Resp2, out);
    out[start] = kind;
}

/// A value without the values in it.
struct Token<'a> {
    kind: u8,
    /// The rest of its first line.
    line: &'a [u8],
    bytes: &'a [u8],
    children: usize,
}

impl<'a> Token<'a> {
    fn take(rest: &mut &'a [u8]) -> Option<Token<'a>> {
        let all = *rest;
        let (&kind, line) = all[..all.iter().position(|&byte| byte == b'\r')?].split_first()?;
        let number = || Some(str::from_utf8(line).ok()?.parse::<u32>().ok()? as usize);
        let (data_bytes, children) = match kind {
            b'$' | b'*' if line == b"-1" => (0, 0),
            b'$' | b'=' | b'!' => (number()? + 2, 0),
            b'*' | b'~' | b'>' => (0, number()?),
            b'%' => (0, 2 * number()?),
            b'+' | b'-' | b':' | b',' | b'(' | b'_' | b'#' => (0, 0),
            _ => return None,
        };
        let bytes = rest.split_off(..line.len() + 3 + data_bytes).filter(|bytes| bytes.ends_with(b"\r\n"))?;
        Some(Token { kind, line, bytes, children })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Memory;
    use crate::resp2::reshape;

    fn encoded(value: &Value, version: Version) -> BytesMut {
        let mut out = BytesMut::new();
        encode(value, version, &mut out);
        out
    }

    #[test]
    fn converted_replies_equal_reshaped_ones() {
        let lines = "ZADD z 1.5 a inf b 3 c; HSET h f 1 g 2; SADD s a b; GEOADD g 13.36 38.11 p 15.08 37.5 q; \
                     XADD x 1 f v; XADD x 2 f \r\n; XGROUP CREATE x g 0; XREADGROUP GROUP g c STREAMS x >; XDEL x 1; \
                     XREADGROUP GROUP g c STREAMS x 0; XREAD STREAMS x x 0 0; XRANGE x - +; XPENDING x g; \
                     XPENDING x g - + 9; XINFO STREAM x FULL; XAUTOCLAIM x g d 0 0; ZRANGE z 0 -1; ZRANGE z 9 9; \
                     ZRANGE z 0 -1 WITHSCORES; ZUNION 2 z s WITHSCORES; ZMSCORE z a none; ZSCAN z 0; ZPOPMIN z; \
                     ZMPOP 1 z MAX COUNT 1; ZPOPMAX z 5; HGETALL h; HMGET h f none; HRANDFIELD h -3 WITHVALUES; \
                     SMEMBERS s; GEOPOS g p none; GEOHASH g p none; \
                     GEOSEARCH g FROMMEMBER p BYRADIUS 900 km WITHCOORD WITHDIST WITHHASH; NONSENSE";
        let mut memory = Memory::new();
        for line in lines.split("; ") {
            let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            let written = encoded(&memory.run(0, &args), Version::Resp3).freeze();
            let decoded = decode_value(&mut written.clone()).unwrap().unwrap();
            let mut out = BytesMut::new();
            assert!(Form::of(&args[0]).convert(&written, &mut out));
            assert_eq!(out, encoded(&reshape(&args, decoded), Version::Resp2), "{line}");
            assert_eq!(encoded_bytes(&[&written[..], b":1\r\n"].concat()), Some(written.len()));
            for cut in 0..written.len() {
                out.clear();
                assert_eq!(encoded_bytes(&written[..cut]), None);
                assert!(!Form::of(&args[0]).convert(&written[..cut], &mut out) && out.is_empty());
            }
        }
    }

    #[test]
    fn replies_of_scripts_get_the_types_of_resp2() {
        let verbatim = Value::Verbatim { format: *b"txt", text: "a\r\nb".into() };
        let reply =
            Value::Set(vec![Value::Boolean(true), Value::BigNumber("12".into()), verbatim, Value::Null]);
        let mut out = BytesMut::new();
        assert!(Form::Plain.convert(&encoded(&reply, Version::Resp3), &mut out));
        assert_eq!(out, encoded(&reply, Version::Resp2));
    }
}
