//! Decodes what a Redis server sends to its replica: a snapshot in one of two framings, and then its writes.

use bytes::{Buf, Bytes, BytesMut};
use net::resp::{DecoderLimits, ProtocolError, RequestDecoder};

use crate::machine::redis::integer;
use crate::machine::redis::table::{self, CommandFlags};
use crate::width::u64_of;

const MARK_BYTES: usize = 40;
/// Redis takes no longer request by default.
const COMMAND_BYTES_MAX: usize = 1 << 30;

/// The way in which the end of a snapshot is found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Framing {
    /// So many bytes are left.
    Length(u64),
    /// A server that uses no disk ends it with these bytes.
    Mark([u8; MARK_BYTES]),
}

impl Framing {
    /// Parses the line before a snapshot.
    pub fn of(line: &[u8]) -> Option<Framing> {
        match line.strip_prefix(b"$EOF:") {
            Some(mark) => mark.try_into().ok().map(Framing::Mark),
            None => integer(line.strip_prefix(b"$")?)?.try_into().ok().map(Framing::Length),
        }
    }

    /// Takes the bytes of the snapshot off the front of a buffer, perhaps none. Returns `None` after the last one.
    pub fn take(&mut self, buffer: &mut BytesMut) -> Option<Bytes> {
        let count = match self {
            Framing::Length(0) => return None,
            Framing::Length(left) => {
                let count = usize::try_from(*left).unwrap_or(usize::MAX).min(buffer.len());
                *left -= u64_of(count);
                count
            }
            Framing::Mark(mark) if buffer.starts_with(mark) => {
                buffer.advance(MARK_BYTES);
                *self = Framing::Length(0);
                return None;
            }
            Framing::Mark(mark) => {
                let found = buffer.windows(MARK_BYTES).position(|it| it[0] == mark[0] && it == mark);
                found.unwrap_or(buffer.len().saturating_sub(MARK_BYTES - 1))
            }
        };
        Some(buffer.split_to(count).freeze())
    }
}

/// A point between two commands of the stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Place {
    /// The server's count of the bytes before it.
    pub offset: u64,
    /// The selected database. A server that continues a stream does not repeat it.
    pub database: u64,
}

/// What a command of the stream asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Nothing that changes data.
    None,
    /// A command on keys, with its name in upper case.
    Command(Vec<Bytes>),
    /// Gives the value of the first key to the second, which may be in another database. One shard does that with the command.
    Copy { command: Vec<Bytes>, to: Bytes, database: u64, removes: bool },
    /// Empties the selected database, or all.
    Flush { is_all: bool },
    /// A command on the stored scripts or functions.
    Library(Vec<Bytes>),
    /// A key arrives from another master of a Redis Cluster, whose stream deletes it at some other time.
    Migration,
    /// A command that RingKV lacks.
    Unknown(Vec<Bytes>),
}

/// The writes of a server.
#[derive(Debug)]
pub struct Stream {
    decoder: RequestDecoder,
    /// The bytes that have left the buffer since `place`.
    taken: usize,
    /// The point after the last command.
    pub place: Place,
}

impl Stream {
    pub fn new(place: Place) -> Stream {
        let most = COMMAND_BYTES_MAX;
        let limits = DecoderLimits { args_max: most, bulk_bytes_max: most, request_bytes_max: most };
        Stream { decoder: RequestDecoder::new(limits), taken: 0, place }
    }

    /// Takes the next command off the front of a buffer, if it has arrived.
    pub fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Write>, ProtocolError> {
        let before = buffer.len();
        let decoded = self.decoder.decode(buffer)?;
        self.taken += before - buffer.len();
        let Some(mut args) = decoded else { return Ok(None) };
        self.place.offset += u64_of(std::mem::take(&mut self.taken));
        if args[0].iter().any(u8::is_ascii_lowercase) {
            args[0] = args[0].to_ascii_uppercase().into();
        }
        if let [name, number] = &args[..]
            && name == "SELECT"
        {
            self.place.database = database(number).ok_or(ProtocolError::InvalidReply("no database"))?;
            return Ok(Some(Write::None));
        }
        Ok(Some(write_of(args, self.place.database)))
    }
}

fn database(number: &[u8]) -> Option<u64> {
    integer(number)?.try_into().ok()
}

fn write_of(mut args: Vec<Bytes>, selected: u64) -> Write {
    let is = |arg: &Bytes, word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
    let copy = |to: &Bytes, database: Option<u64>, removes| match database {
        Some(database) => Write::Copy { command: args.clone(), to: to.clone(), database, removes },
        None => Write::Unknown(args.clone()),
    };
    match (&args[0][..], &args[1..]) {
        // `PFCOUNT` only stores its result.
        (b"PING" | b"MULTI" | b"EXEC" | b"REPLCONF" | b"PUBLISH" | b"SPUBLISH" | b"PFCOUNT", _) => {
            return Write::None;
        }
        (b"FLUSHDB" | b"FLUSHALL", _) => return Write::Flush { is_all: args[0] == "FLUSHALL" },
        (b"SCRIPT", [what, ..]) if is(what, "flush") => return Write::None,
        (b"SCRIPT" | b"FUNCTION", [_, ..]) => return Write::Library(args),
        (b"RESTORE-ASKING", _) => return Write::Migration,
        (b"MOVE", [key, number]) => return copy(key, database(number), true),
        (b"RENAME" | b"RENAMENX", [_, to]) => return copy(to, Some(selected), true),
        (b"COPY", [_, to, options @ ..]) => {
            let named = options.windows(2).rfind(|pair| is(&pair[0], "db"));
            return copy(to, named.map_or(Some(selected), |pair| database(&pair[1])), false);
        }
        _ => {}
    }
    // The server has made an approximate trim exact, and its replicas ignore the limit that is left.
    if (args[0] == "XADD" || args[0] == "XTRIM")
        && let Some(at) = args.iter().take(8).skip(3).position(|arg| arg == "=").map(|found| found + 5)
        && (is(&args[at - 3], "maxlen") || is(&args[at - 3], "minid"))
        && args.len() > at + 1
        && is(&args[at], "limit")
    {
        args.drain(at..at + 2);
    }
    let spec = table::resolve(&args).ok().filter(|spec| spec.flags.contains(CommandFlags::WRITE));
    match spec.is_some_and(|spec| spec.keys_at(&args).is_ok_and(|mut keys| keys.next().is_some())) {
        true => Write::Command(args),
        false => Write::Unknown(args),
    }
}

/// Decodes any bytes in pieces of two sizes, and panics unless that gives the same. For tests and the fuzzer.
pub fn check(data: &[u8]) {
    let decode = |piece_bytes: usize| {
        let (line, rest) = data.split_at(data.iter().position(|byte| *byte == b'\r').unwrap_or(0));
        let (mut framing, mut stream) = (Framing::of(line), Stream::new(Place::default()));
        let (mut buffer, mut snapshot, mut writes) = (BytesMut::new(), Vec::new(), Vec::new());
        for piece in (if framing.is_some() { rest.get(2..).unwrap_or(&[]) } else { data }).chunks(piece_bytes)
        {
            buffer.extend_from_slice(piece);
            while let Some(open) = &mut framing {
                match open.take(&mut buffer) {
                    Some(bytes) if bytes.is_empty() => break,
                    Some(bytes) => snapshot.extend(bytes),
                    None => framing = None,
                }
            }
            while framing.is_none() {
                match stream.next(&mut buffer) {
                    Ok(Some(write)) => writes.push((stream.place, write)),
                    Ok(None) => break,
                    Err(_) => return (snapshot, writes),
                }
            }
        }
        assert!(stream.place.offset <= u64_of(data.len()));
        (snapshot, writes)
    };
    assert_eq!(decode(usize::MAX), decode(1 + data.len() % 7));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<Bytes> {
        line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
    }

    #[test]
    fn stream_counts_its_bytes_and_keeps_the_database() {
        let mut buffer =
            BytesMut::from(&b"*2\r\n$6\r\nselect\r\n$1\r\n3\r\n\n*2\r\n$4\r\nincr\r\n$1\r\n"[..]);
        let mut stream = Stream::new(Place { offset: 100, database: 0 });
        assert_eq!([stream.next(&mut buffer), stream.next(&mut buffer)], [Ok(Some(Write::None)), Ok(None)]);
        assert_eq!(stream.place, Place { offset: 123, database: 3 });
        buffer.extend_from_slice(b"n\r\n");
        assert_eq!(stream.next(&mut buffer), Ok(Some(Write::Command(words("INCR n")))));
        assert_eq!(stream.place, Place { offset: 145, database: 3 });
    }

    #[test]
    fn commands_that_a_shard_would_refuse_are_changed() {
        let of = |line: &str| write_of(words(line), 2);
        assert_eq!(
            of("XADD s MINID = 5-0 LIMIT 9 7-1 a b"),
            Write::Command(words("XADD s MINID = 5-0 7-1 a b"))
        );
        assert_eq!(of("XADD s 7-1 = a limit b c"), Write::Command(words("XADD s 7-1 = a limit b c")));
        assert!(matches!(of("COPY db a REPLACE DB 4"), Write::Copy { database: 4, removes: false, .. }));
        assert!(matches!(of("RENAME a b"), Write::Copy { database: 2, removes: true, .. }));
        for line in ["SWAPDB 0 1", "JSON.SET a $ 1", "EVAL x 0", "SET a"] {
            assert_eq!(of(line), Write::Unknown(words(line)));
        }
    }

    #[test]
    fn recorded_streams_decode_alike_in_pieces() {
        let files = std::fs::read_dir("../../net/fuzz/corpus/replication_stream").unwrap();
        let checked = files.map(|file| check(&std::fs::read(file.unwrap().path()).unwrap()));
        assert!(checked.count() >= 2);
    }
}
