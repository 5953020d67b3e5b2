//! Values as arrays of bits. Bit 0 is the highest bit of the first byte.

use std::ops::ControlFlow;

use bytes::Bytes;
use resp::Value;

use crate::arguments::{Halt, complaint, count, integer, integer_argument, is_word, syntax, too_long};
use crate::execute::{Context, Outcome, commands};
use crate::keyspace::{ENCODING_RAW, Entry};
use crate::paged::{self, Paged, Sparse, Text};
use crate::strings::clamp;

commands! {
    "setbit" => setbit,
    "getbit" => getbit,
    "bitcount" => bitcount,
    "bitpos" => bitpos,
    "bitop" => bitop,
}

/// Parses the position of a bit, which must lie within the size limit for strings. With `field_bits`, `#n` is
/// the position of the n-th field of that width.
pub(crate) fn bit_offset(
    context: &mut Context<'_>,
    text: &[u8],
    field_bits: Option<u32>,
) -> Result<usize, Halt> {
    const OUT_OF_RANGE: &str = "ERR bit offset is not an integer or out of range";
    let (text, times) = match (text, field_bits) {
        ([b'#', rest @ ..], Some(bits)) => (rest, i64::from(bits)),
        _ => (text, 1),
    };
    let offset =
        integer(text).map(|offset| offset.wrapping_mul(times)).and_then(|at| usize::try_from(at).ok());
    match offset.ok_or(complaint(OUT_OF_RANGE))? {
        offset if offset / 8 < context.keyspace.value_bytes_max() => Ok(offset),
        offset if offset / 8 < paged::LENGTH_MAX && paged::is_possible(context) => Ok(offset),
        offset => Err(too_long(offset / 8 + 1, OUT_OF_RANGE)),
    }
}

/// Returns a copy of the value, extended with zeros to include the bit at `last_bit`.
pub(crate) fn writable(entry: Option<&Entry>, last_bit: usize) -> Vec<u8> {
    let data = entry.map_or(&[][..], |entry| &entry.data);
    let length = data.len().max(last_bit / 8 + 1);
    let mut copy = Vec::with_capacity(length);
    copy.extend_from_slice(data);
    copy.resize(length, 0);
    copy
}

fn setbit(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let offset = bit_offset(context, &context.args[2], None)?;
    let on = match integer(&context.args[3]) {
        Some(bit @ (0 | 1)) => bit == 1,
        _ => return Err(complaint("ERR bit is not an integer or out of range")),
    };
    let (entry, at) = (context.get_text(key)?, offset / 8);
    let (mask, mut former) = (0x80 >> (offset % 8), false);
    let mut set = |byte: &mut u8| {
        former = *byte & mask != 0;
        *byte = if on { *byte | mask } else { *byte & !mask };
    };
    if let Some(mut paged) = Paged::to_edit(context, entry.as_ref(), at + 1)? {
        paged.edit(context, at..at + 1, |_, bytes| set(&mut bytes[0]))?;
        paged.save(context, key)?;
    } else {
        let mut data = writable(entry.as_ref(), offset);
        set(&mut data[at]);
        put_edited(context, key, entry, data)?;
    }
    Ok(Value::Integer(former.into()))
}

/// Stores a value that was edited in place. Does nothing if it did not change, so that WATCH does not detect
/// a change.
pub(crate) fn put_edited(
    context: &mut Context<'_>,
    key: &[u8],
    former: Option<Entry>,
    data: Vec<u8>,
) -> Result<(), Halt> {
    context.work(data.len())?;
    if let Some(same) = former.as_ref().filter(|entry| entry.data == data) {
        if same.flags & ENCODING_RAW != 0 {
            return Ok(());
        }
        context.event = None;
    }
    context.put(key, Entry { data: data.into(), flags: ENCODING_RAW, ..former.unwrap_or_default() })
}

fn getbit(context: &mut Context<'_>) -> Outcome {
    let offset = bit_offset(context, &context.args[2], None)?;
    let data = Text::open(context, &context.args[1])?.read(context, offset / 8..offset / 8 + 1)?;
    let byte = data.first().copied().unwrap_or(0);
    Ok(Value::Integer((byte & (0x80 >> (offset % 8)) != 0).into()))
}

/// Parses the unit of positions, `BIT` or `BYTE`. Returns true for bits.
fn counts_bits(unit: &[u8]) -> Result<bool, Halt> {
    if is_word(unit, b"bit") {
        return Ok(true);
    }
    if is_word(unit, b"byte") { Ok(false) } else { Err(syntax()) }
}

fn bitcount(context: &mut Context<'_>) -> Outcome {
    let Some(mut text) = Text::to_work_through(context, &context.args[1])? else {
        return Ok(Value::Integer(0));
    };
    let (start, end, unit) = match &context.args[2..] {
        [] => (0, -1, None),
        [start, end] => (integer_argument(start)?, integer_argument(end)?, None),
        [start, end, unit] => (integer_argument(start)?, integer_argument(end)?, Some(unit)),
        _ => return Err(syntax()),
    };
    if start < 0 && end < 0 && start > end {
        return Ok(Value::Integer(0));
    }
    let by_bit = unit.map_or(Ok(false), |unit| counts_bits(unit))?;
    let Some((first, last)) = bits_between(start, end, text.len(), by_bit) else {
        return Ok(Value::Integer(0));
    };
    let mut sum = 0;
    text.each(context, first / 8..last / 8 + 1, &mut |offset, part| {
        let before = if offset == first / 8 { part[0] & !(0xff >> (first % 8)) } else { 0 };
        let after = part.get(last / 8 - offset).map_or(0, |byte| byte & !head_mask(last));
        sum += ones(part) - ones(&[before, after]);
        ControlFlow::Continue(())
    })?;
    Ok(count(sum))
}

/// Returns the first and the last bit of a range in a string of this length; `None` if the range is empty.
fn bits_between(start: i64, end: i64, length: usize, by_bit: bool) -> Option<(usize, usize)> {
    match by_bit {
        true => clamp(start, end, length * 8),
        false => clamp(start, end, length).map(|(first, last)| (first * 8, last * 8 + 7)),
    }
}

/// Returns a mask for the bits of a byte up to and including this position.
fn head_mask(last: usize) -> u8 {
    !(0x7fu8 >> (last % 8))
}

fn ones(data: &[u8]) -> usize {
    let (words, rest) = data.as_chunks();
    let in_words: usize = words.iter().map(|word| u64::from_ne_bytes(*word).count_ones() as usize).sum();
    in_words + rest.iter().map(|byte| byte.count_ones() as usize).sum::<usize>()
}

fn bitpos(context: &mut Context<'_>) -> Outcome {
    let one = match integer_argument(&context.args[2])? {
        bit @ (0 | 1) => bit == 1,
        _ => return Err(complaint("ERR The bit argument must be 1 or 0.")),
    };
    let Some(mut text) = Text::to_work_through(context, &context.args[1])? else {
        return Ok(Value::Integer(if one { -1 } else { 0 }));
    };
    let (start, end, unit) = match &context.args[3..] {
        [] => (0, None, None),
        [start] => (integer_argument(start)?, None, None),
        [start, end] => (integer_argument(start)?, Some(end), None),
        [start, end, unit] => (integer_argument(start)?, Some(end), Some(unit)),
        _ => return Err(syntax()),
    };
    let by_bit = unit.map_or(Ok(false), |unit| counts_bits(unit))?;
    let end_given = end.is_some();
    let end = end.map_or(Ok(-1), |end| integer_argument(end))?;
    let Some((mut first, last)) = bits_between(start, end, text.len(), by_bit) else {
        return Ok(Value::Integer(-1));
    };
    let mut found = None;
    text.each(context, first / 8..last / 8 + 1, &mut |offset, part| {
        let (start, end) = (offset * 8, (offset + part.len()) * 8);
        // The bits before a stored part are zero.
        if one || start <= first {
            found =
                position(part, one, first.max(start) - start, last.min(end - 1) - start).map(|at| start + at);
            first = end;
        }
        if found.is_none() && first == end { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(match found.or((!one && first <= last).then_some(first)) {
        Some(position) => count(position),
        // A value is followed by zeros, unless the client gave an end position.
        None if !one && !end_given => count(text.len() * 8),
        None => Value::Integer(-1),
    })
}

/// Returns the position of the first bit with the wanted value, in an inclusive range.
fn position(data: &[u8], one: bool, first: usize, last: usize) -> Option<usize> {
    let flip = if one { 0 } else { 0xff };
    let (first_byte, last_byte) = (first / 8, last / 8);
    let sought = |at: usize| {
        let mut byte = data[at] ^ flip;
        if at == first_byte {
            byte &= 0xff >> (first % 8);
        }
        if at == last_byte {
            byte &= head_mask(last);
        }
        byte
    };
    let found = |at: usize| (sought(at) != 0).then(|| at * 8 + sought(at).leading_zeros() as usize);
    if let Some(position) = found(first_byte) {
        return Some(position);
    }
    // Only the first and the last byte may be partial, so the bytes between are compared as a whole.
    let between = data.get(first_byte + 1..last_byte).unwrap_or_default();
    let at = between.iter().position(|byte| byte ^ flip != 0).map_or(last_byte, |at| first_byte + 1 + at);
    found(at)
}

fn bitop(context: &mut Context<'_>) -> Outcome {
    let names: [&[u8]; 4] = [b"and", b"or", b"xor", b"not"];
    let name = names.into_iter().find(|name| is_word(&context.args[1], name)).ok_or(syntax())?;
    if name == b"not" && context.args.len() != 4 {
        return Err(complaint("ERR BITOP NOT must be called with a single source key."));
    }
    let (mut result, held) = (Vec::<u8>::new(), context.held());
    for (at, key) in context.args[3..].iter().enumerate() {
        let data = match Text::to_work_through(context, key)? {
            Some(Text::Paged(_)) => {
                drop(result);
                release_sources(context, held)?;
                return sparse_bitop(context, name);
            }
            Some(Text::Whole(data)) => data,
            None => Bytes::new(),
        };
        match name {
            b"not" => result.extend(data.iter().map(|byte| !byte)),
            _ if at == 0 => result.extend_from_slice(&data),
            b"and" => and(&mut result, &data),
            b"or" => combine(&mut result, &data, |byte, other| byte | other),
            _ => combine(&mut result, &data, |byte, other| byte ^ other),
        }
        release_sources(context, held + result.len())?;
    }
    let (destination, length) = (&context.args[2], result.len());
    if result.is_empty() {
        if context.exists(destination)? {
            context.remove(destination)?;
        }
    } else {
        let data = Bytes::from(result);
        context.put(destination, Entry { data, flags: ENCODING_RAW, ..Entry::default() })?;
    }
    Ok(count(length))
}

/// BITOP with a paged source.
fn sparse_bitop(context: &mut Context<'_>, name: &[u8]) -> Outcome {
    let (mut result, held) = (Sparse::default(), context.held());
    for (at, key) in context.args[3..].iter().enumerate() {
        let mut text = Text::to_work_through(context, key)?.unwrap_or(Text::Whole(Bytes::new()));
        let source = Sparse::of(context, &mut text)?;
        match name {
            _ if at == 0 => result = source,
            b"and" => result.combine(source, |byte, other| byte & other),
            b"or" => result.combine(source, |byte, other| byte | other),
            _ => result.combine(source, |byte, other| byte ^ other),
        }
        release_sources(context, held + result.bytes())?;
    }
    if name == b"not" {
        result.invert(context)?;
    }
    let length = result.len;
    result.save(context, &context.args[2]).map(|()| count(length))
}

/// Counts only this much memory, because BITOP is done with the sources that it has read.
fn release_sources(context: &mut Context<'_>, held: usize) -> Result<(), Halt> {
    if context.keyspace.level().releases_bitop_sources() { context.set_held(held) } else { Ok(()) }
}

/// Missing bytes of the shorter value count as zeros; the result is as long as the longer value.
fn and(result: &mut Vec<u8>, data: &[u8]) {
    combine(result, data, |byte, other| byte & other);
    result[data.len()..].fill(0);
}

fn combine(result: &mut Vec<u8>, data: &[u8], operation: impl Fn(u8, u8) -> u8) {
    result.resize(result.len().max(data.len()), 0);
    for (byte, other) in result.iter_mut().zip(data) {
        *byte = operation(*byte, *other);
    }
}
