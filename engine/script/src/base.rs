//! The parts of Lua's standard library that Luau lacks, that differ from Lua 5.1, or that need a guard.

use std::ffi::{CString, c_int};
use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;

use crate::vm::{Error, FORWARD, Item, Lua};
use crate::{compile, convert, number};

/// The largest product of the lengths of a pattern and its subject. Luau cannot be interrupted while it scans
/// the subject for one item of the pattern, and an item such as `[abc]` can be as long as the pattern.
const PATTERN_WORK_MAX: usize = 1 << 31;

/// The most bytes in the string arguments of a function that converts any number of them to numbers. Luau cannot be
/// interrupted meanwhile. No script has more memory than this, so only a repeated string exceeds it.
const ARGUMENT_BYTES_MAX: usize = 1 << 28;

/// The most arguments and results of `unpack` together, as in Redis. Dramatiq doubles a table until `unpack`
/// fails; with Luau's own limit of a million, that can reach the limit on memory first.
const UNPACK_VALUES_MAX: i64 = 8000;

pub(crate) fn register(lua: Lua<'_>) {
    lua.register(
        c"_G",
        &[
            (c"collectgarbage", collectgarbage),
            (c"unpack", unpack),
            (c"tostring", tostring),
            (c"select", |lua| with_ints(lua, 1..=1)),
            (c"tonumber", |lua| with_ints(lua, 2..=2)),
        ],
    );
    lua.register(
        c"math",
        &[
            (c"random", random),
            (c"randomseed", randomseed),
            (c"max", numbers),
            (c"min", numbers),
            (c"log", log),
            (c"ldexp", |lua| with_ints(lua, 2..=2)),
        ],
    );
    lua.register(
        c"table",
        &[
            (c"insert", insert),
            (c"remove", |lua| with_ints(lua, 2..=2)),
            (c"concat", |lua| with_ints(lua, 3..=4)),
        ],
    );
    lua.register(
        c"string",
        &[
            (c"find", find),
            (c"match", |lua| with_positions(lua, 3..=3).and_then(|_| pattern(lua))),
            (c"gmatch", pattern),
            (c"gsub", gsub),
            (c"char", |lua| numbers(lua).and_then(|_| with_ints(lua, 1..=lua.top()))),
            (c"format", format),
            (c"rep", rep),
            (c"sub", |lua| with_positions(lua, 2..=3)),
            (c"byte", |lua| with_positions(lua, 2..=3)),
        ],
    );
    lua.register(c"internal", &[(c"load", load), (c"locate", locate), (c"null", null)]);
}

/// Forwards a call whose arguments at `indexes` are C's `int`. Lua 5.1 takes the low bits of a 64-bit integer; Luau
/// converts directly, with a result that depends on the processor if the number is out of range.
fn with_ints(lua: Lua<'_>, indexes: RangeInclusive<c_int>) -> Result<c_int, Error> {
    convert_integers(lua, indexes, |integer| (integer as c_int).into())
}

/// Forwards a call whose arguments at `indexes` are positions in its first one. They have 64 bits in Lua 5.1, and 32 in Luau.
fn with_positions(lua: Lua<'_>, indexes: RangeInclusive<c_int>) -> Result<c_int, Error> {
    let beyond = lua.string_argument(1)?.len() as i64 + 1;
    convert_integers(lua, indexes, |position| position.clamp(-beyond, beyond))
}

fn convert_integers(
    lua: Lua<'_>,
    indexes: RangeInclusive<c_int>,
    convert: impl Fn(i64) -> i64,
) -> Result<c_int, Error> {
    for index in indexes {
        if let Some(given) = lua.number(index) {
            lua.push_number(convert(number::truncate(given)) as f64);
            lua.replace(index);
        }
    }
    Ok(FORWARD)
}

fn null(lua: Lua<'_>) -> Result<c_int, Error> {
    lua.push_null();
    Ok(1)
}

/// Records the line of the script at which an error was raised; see [`crate::sandbox::HANDLER`].
fn locate(lua: Lua<'_>) -> Result<c_int, Error> {
    let frame = (1..16).map_while(|level| lua.frame(level)).find(|frame| frame.source.starts_with("@user_"));
    lua.run().error_position = frame.map(|frame| format!("{}:{}", frame.source, frame.line));
    Ok(1)
}

/// Compiles a source with a name and globals, for `loadstring`.
fn load(lua: Lua<'_>) -> Result<c_int, Error> {
    let source = lua.string_argument(1)?;
    let name = lua.string_argument(2)?.iter().copied().take_while(|byte| *byte != 0).take(80);
    let name = CString::new(name.collect::<Vec<u8>>()).expect("it has no zero byte");
    lua.check(compile::memory_bytes(source))?;
    let Err(error) = compile::compile(source).and_then(|bytecode| lua.load(&name, &bytecode, 3)) else {
        return Ok(1);
    };
    lua.push_nil();
    lua.push_string(error.as_bytes())?;
    Ok(2)
}

/// Accepts the options that tune the collector without effect, because they would outlast the script.
fn collectgarbage(lua: Lua<'_>) -> Result<c_int, Error> {
    match if lua.get(1) == Item::Nil { b"collect" } else { lua.string_argument(1)? } {
        b"count" => lua.push_number(lua.used_bytes() as f64 / 1024.0),
        b"collect" => {
            lua.collect_garbage();
            lua.push_number(0.0);
        }
        b"step" => lua.push_boolean(false),
        b"stop" | b"restart" => lua.push_number(0.0),
        b"setpause" | b"setstepmul" => lua.push_number(200.0),
        other => return Err(lua.bad_argument(1, &format!("invalid option '{}'", convert::line(other)))),
    }
    Ok(1)
}

/// Returns the result of `__tostring` as it is, and the text of `cjson.null` as C writes it.
fn tostring(lua: Lua<'_>) -> Result<c_int, Error> {
    match lua.get(1) {
        Item::Null => lua.push_string(b"userdata: (nil)")?,
        Item::Table if lua.push_metatable(1) && lua.push_field(-1, c"__tostring") != Item::Nil => {
            lua.push_copy(1);
            if !lua.call(1, 1, 0) {
                return Err(Error::Top);
            }
        }
        _ => return Ok(FORWARD),
    }
    Ok(1)
}

fn unpack(lua: Lua<'_>) -> Result<c_int, Error> {
    with_ints(lua, 2..=3)?;
    if lua.get(1) == Item::Table {
        let (first, last) = (lua.optional_integer(2, 1)?, lua.optional_integer(3, lua.length(1).into())?);
        if last.saturating_sub(first) >= UNPACK_VALUES_MAX - i64::from(lua.top()) {
            return Err("too many results to unpack".into());
        }
    }
    Ok(FORWARD)
}

/// Also moves the elements up for a position below 1, such as 0, which Luau only sets.
fn insert(lua: Lua<'_>) -> Result<c_int, Error> {
    if lua.top() != 3 || lua.get(1) != Item::Table || lua.is_read_only(1) {
        return Ok(FORWARD);
    }
    let position = lua.integer_argument(2)? as c_int;
    if position < 1 {
        for from in (position..=lua.length(1)).rev() {
            lua.reserve()?;
            lua.push_element(1, from);
            lua.set_element(1, from + 1);
        }
    }
    with_ints(lua, 2..=2)
}

/// Ignores a base.
fn log(lua: Lua<'_>) -> Result<c_int, Error> {
    lua.set_top(lua.top().min(1));
    Ok(FORWARD)
}

/// Draws from `lrand48`, so that a seed gives the same numbers as in Redis.
fn random(lua: Lua<'_>) -> Result<c_int, Error> {
    let state = lua.run().random.unwrap_or_else(|| RandomState::new().hash_one(0));
    let state = state.wrapping_mul(0x5_deec_e66d).wrapping_add(11) & ((1 << 48) - 1);
    lua.run().random = Some(state);
    let fraction = f64::from((state >> 17) as i32 % i32::MAX) / f64::from(i32::MAX);
    let bound = |index| lua.integer_argument(index).map(|bound| f64::from(bound as i32));
    let (low, high) = match lua.top() {
        0 => {
            lua.push_number(fraction);
            return Ok(1);
        }
        1 => (1.0, bound(1)?),
        2 => (bound(1)?, bound(2)?),
        _ => return Err("wrong number of arguments".into()),
    };
    if low > high {
        return Err(lua.bad_argument(lua.top(), "interval is empty"));
    }
    lua.push_number((fraction * (high - low + 1.0)).floor() + low);
    Ok(1)
}

fn randomseed(lua: Lua<'_>) -> Result<c_int, Error> {
    lua.run().random = Some(u64::from(lua.integer_argument(1)? as u32) << 16 | 0x330e);
    Ok(0)
}

fn numbers(lua: Lua<'_>) -> Result<c_int, Error> {
    let length = |index: c_int| if let Item::String(text) = lua.get(index) { text.len() } else { 0 };
    if (1..=lua.top()).map(length).sum::<usize>() > ARGUMENT_BYTES_MAX {
        return Err("string arguments are too long".into());
    }
    Ok(FORWARD)
}

/// Makes room for the result first, because Luau's own allocations cannot collect garbage.
fn rep(lua: Lua<'_>) -> Result<c_int, Error> {
    let (text, count) = (lua.string_argument(1)?, lua.integer_argument(2)? as c_int);
    lua.check(text.len().saturating_mul(count.max(0) as usize))?;
    with_ints(lua, 2..=2)
}

/// Rewrites the items that would yield a zero byte. In Lua 5.1, `%c` drops it, and `%s` ends there unless the string is long.
fn format(lua: Lua<'_>) -> Result<c_int, Error> {
    numbers(lua)?;
    let text = lua.string_argument(1)?;
    let (mut rewritten, mut copied, mut index) = (Vec::new(), 0, 1);
    let mut bytes = text.iter().enumerate();
    while let Some((at, _)) = bytes.find(|(_, byte)| **byte == b'%')
        && let Some((end, letter)) = bytes.find(|(_, byte)| !b"-+ #.0123456789".contains(byte))
        && index < lua.top()
    {
        index += c_int::from(*letter != b'%');
        let options = &text[at + 1..end];
        let is_zero = |code: f64| c_int::try_from(number::truncate(code)).unwrap_or(0) as u8 == 0;
        let item = match (letter, lua.get(index)) {
            (b's', Item::String(string))
                if options.is_empty() && string.len() < 100 && string.contains(&0) =>
            {
                "%.99s".to_owned()
            }
            (b'c', _) if lua.number(index).is_some_and(is_zero) => {
                // Only the spaces before the byte remain.
                let digits = options.iter().skip_while(|byte| b"+ #0".contains(byte)).take(2);
                let width = digits
                    .map_while(|digit| char::from(*digit).to_digit(10))
                    .fold(0, |all, digit| 10 * all + digit);
                format!("%{}.0s", width.saturating_sub(1))
            }
            _ => continue,
        };
        lua.check(at + rewritten.len())?;
        rewritten.extend(text[copied..at].iter().chain(item.as_bytes()));
        copied = end + 1;
    }
    if copied > 0 {
        rewritten.extend(&text[copied..]);
        lua.push_string(&rewritten)?;
        lua.replace(1);
    }
    Ok(FORWARD)
}

/// Returns a pattern as Lua 5.1 sees it: it ends at a zero byte.
fn until_zero(pattern: &[u8]) -> &[u8] {
    pattern.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Checks the size of a pattern, and rewrites what Luau reads differently: a zero byte, and `%g`, which is no class in Lua 5.1.
fn pattern(lua: Lua<'_>) -> Result<c_int, Error> {
    let (subject, given) = (lua.string_argument(1)?, lua.string_argument(2)?);
    let pattern = until_zero(given);
    if subject.len().saturating_mul(pattern.len()) > PATTERN_WORK_MAX {
        return Err("pattern is too long for a string of this length".into());
    }
    if pattern.len() < given.len() || pattern.windows(2).any(|two| two.eq_ignore_ascii_case(b"%g")) {
        lua.check(pattern.len())?;
        let (mut plain, mut bytes) = (Vec::with_capacity(pattern.len()), pattern.iter().copied());
        while let Some(byte) = bytes.next() {
            match (byte == b'%').then(|| bytes.next()).flatten() {
                Some(letter @ (b'g' | b'G')) => plain.push(letter),
                Some(b'b') => plain.extend([byte, b'b'].into_iter().chain(bytes.by_ref().take(2))),
                escaped => plain.extend([byte].into_iter().chain(escaped)),
            }
        }
        lua.push_string(&plain)?;
        lua.replace(2);
    }
    Ok(FORWARD)
}

/// Rewrites the escapes of a replacement that Luau refuses. In Lua 5.1, `%` before any character but a digit yields
/// that character, and a zero byte at the end of the text.
fn gsub(lua: Lua<'_>) -> Result<c_int, Error> {
    if let Item::String(text) = lua.get(3)
        && text.contains(&b'%')
    {
        lua.check(text.len())?;
        let (mut strict, mut bytes) = (Vec::<u8>::with_capacity(text.len()), text.iter().copied());
        while let Some(byte) = bytes.next() {
            match (byte == b'%').then(|| bytes.next().unwrap_or(0)) {
                Some(escaped @ (b'%' | b'0'..=b'9')) => strict.extend([byte, escaped]),
                escaped => strict.push(escaped.unwrap_or(byte)),
            }
        }
        if strict != text {
            lua.push_string(&strict)?;
            lua.replace(3);
        }
    }
    with_ints(lua, 4..=4)?;
    pattern(lua)
}

/// Searches plain text in linear time. Luau's search is quadratic, and cannot be interrupted.
fn find(lua: Lua<'_>) -> Result<c_int, Error> {
    let (subject, needle) = (lua.string_argument(1)?, lua.string_argument(2)?);
    let start = lua.optional_integer(3, 1)?;
    let length = subject.len() as i64;
    let start = (if start < 0 { start + length } else { start - 1 }).clamp(0, length);
    let is_plain = !matches!(lua.get(4), Item::Nil | Item::Boolean(false));
    if !is_plain && until_zero(needle).iter().any(|byte| b"^$*+?.([%-".contains(byte)) {
        with_positions(lua, 3..=3)?;
        return pattern(lua);
    }
    let rest = &subject[start as usize..];
    // SAFETY: the pointers and lengths are those of two slices.
    let found =
        unsafe { libc::memmem(rest.as_ptr().cast(), rest.len(), needle.as_ptr().cast(), needle.len()) };
    if found.is_null() {
        lua.push_nil();
        return Ok(1);
    }
    let offset = found.addr() - subject.as_ptr().addr();
    lua.push_number((offset + 1) as f64);
    lua.push_number((offset + needle.len()) as f64);
    Ok(2)
}
