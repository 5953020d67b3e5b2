//! The `#!` line of scripts and libraries.

use bytes::{Bytes, BytesMut};
use resp::{DecoderLimits, RequestDecoder};

bitflags::bitflags! {
    /// What a script or function declares about itself.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Flags: u8 {
        /// It only reads.
        const NO_WRITES = 1;
        /// It may run when the server is full.
        const ALLOW_OOM = 1 << 1;
        /// It may run on a stale replica.
        const ALLOW_STALE = 1 << 2;
        /// It must not run in a cluster.
        const NO_CLUSTER = 1 << 3;
        /// It may use keys of several slots.
        const ALLOW_CROSS_SLOT_KEYS = 1 << 4;
    }
}

const NAMES: [(Flags, &str); 5] = [
    (Flags::NO_WRITES, "no-writes"),
    (Flags::ALLOW_OOM, "allow-oom"),
    (Flags::ALLOW_STALE, "allow-stale"),
    (Flags::NO_CLUSTER, "no-cluster"),
    (Flags::ALLOW_CROSS_SLOT_KEYS, "allow-cross-slot-keys"),
];

pub(crate) const INVALID_NAME: &str = "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

impl Flags {
    /// Returns the names of the flags, in the order of FUNCTION LIST.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        NAMES.into_iter().filter(move |(flag, _)| self.contains(*flag)).map(|(_, name)| name)
    }

    pub(crate) fn named(name: &[u8]) -> Option<Flags> {
        NAMES.into_iter().find(|(_, known)| known.as_bytes() == name).map(|(flag, _)| flag)
    }
}

/// Returns the flags of a script, `None` if it has no `#!` line, or an error reply.
pub fn script_flags(source: &[u8]) -> Result<Option<Flags>, String> {
    if !source.starts_with(b"#!") {
        return Ok(None);
    }
    let line = first_line(source).ok_or("ERR Invalid script shebang")?;
    let words = words(line).ok_or("ERR Invalid engine in script shebang")?;
    if words[0] != "#!lua" {
        return Err(format!("ERR Unexpected engine in script shebang: {}", text(&words[0])));
    }
    let mut flags = Flags::empty();
    for word in &words[1..] {
        let names = word
            .strip_prefix(b"flags=")
            .ok_or_else(|| format!("ERR Unknown lua shebang option: {}", text(word)))?;
        for name in names.split(|byte| *byte == b',').filter(|_| !names.is_empty()) {
            flags |= Flags::named(name)
                .ok_or_else(|| format!("ERR Unexpected flag in script shebang: {}", text(name)))?;
        }
    }
    Ok(Some(flags))
}

/// Returns the name of a library, or an error reply.
pub fn library_name(source: &[u8]) -> Result<String, String> {
    if !source.starts_with(b"#!") {
        return Err("ERR Missing library metadata".to_owned());
    }
    let words = first_line(source).and_then(words).ok_or("ERR Invalid library metadata")?;
    let mut name = None;
    for word in &words[1..] {
        let Some((_, value)) = word.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name="))
        else {
            return Err(format!("ERR Invalid metadata value given: {}", text(word)));
        };
        if name.replace(value).is_some() {
            return Err("ERR Invalid metadata value, name argument was given multiple times".to_owned());
        }
    }
    let name = name.ok_or("ERR Library name was not given")?;
    if !is_name(name) {
        return Err(format!("ERR {INVALID_NAME}"));
    }
    let engine = &words[0][2..];
    if !engine.eq_ignore_ascii_case(b"lua") {
        return Err(format!("ERR Engine '{}' not found", text(engine)));
    }
    Ok(text(name))
}

/// Returns the source without its `#!` line. The line break stays, so that line numbers do too.
pub(crate) fn body(source: &[u8]) -> &[u8] {
    if source.starts_with(b"#!") { &source[first_line(source).map_or(0, <[u8]>::len)..] } else { source }
}

pub(crate) fn is_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn first_line(source: &[u8]) -> Option<&[u8]> {
    source.iter().position(|byte| *byte == b'\n').map(|end| &source[..end])
}

/// Splits a line into at least one word. Quotes work as in an inline request.
fn words(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut request = BytesMut::from(line);
    request.extend_from_slice(b"\n");
    let mut decoder = RequestDecoder::new(DecoderLimits::default());
    decoder.set_authenticated(true);
    decoder
        .decode(&mut request)
        .ok()?
        .filter(|words| words.first().is_some_and(|word| word.starts_with(b"#!")))
}
