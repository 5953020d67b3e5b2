//! BITFIELD: integers of any width from 1 to 64 bits, anywhere in a value.

use std::ops::Range;

use bytes::Bytes;
use resp::Value;

use crate::Event;
use crate::arguments::{Halt, complaint, integer, integer_argument, is_word, syntax, word};
use crate::bits::{bit_offset, put_edited, writable};
use crate::execute::{Context, Outcome, commands};
use crate::paged::{Paged, Text};

commands! {
    "bitfield" | "bitfield_ro" => bitfield,
}

/// Behavior for a number that does not fit its field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// Position and type of a field.
#[derive(Clone, Copy)]
struct Field {
    signed: bool,
    bits: u32,
    offset: usize,
}

#[derive(Clone, Copy)]
enum Operation {
    Get(Field),
    Set(Field, i64, Overflow),
    Increment(Field, i64, Overflow),
}

/// BITFIELD and BITFIELD_RO.
fn bitfield(context: &mut Context<'_>) -> Outcome {
    let operations = parse(context)?;
    let written = operations.iter().filter_map(|operation| match operation {
        Operation::Get(_) => None,
        Operation::Set(field, ..) | Operation::Increment(field, ..) => {
            Some(field.offset + field.bits as usize - 1)
        }
    });
    let key = &context.args[1];
    let Some(last_bit) = written.max() else {
        let mut text = Text::open(context, key)?;
        let get = |mut operation: Operation| {
            let data = text.read(context, operation.field().narrow())?;
            Ok(Value::Integer(operation.field().get(&data)))
        };
        return operations.into_iter().map(get).collect::<Result<_, _>>().map(Value::Array);
    };
    if context.spec.name == "bitfield_ro" {
        return Err(complaint("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    let entry = context.get_text(key)?;
    if let Some(paged) = Paged::to_edit(context, entry.as_ref(), last_bit / 8 + 1)? {
        return edit_pages(context, paged, operations);
    }
    context.check_length(last_bit / 8 + 1)?;
    let mut data = writable(entry.as_ref(), last_bit);
    let grows = entry.as_ref().is_none_or(|entry| entry.data.len() < data.len());
    let mut is_reported = false;
    let values = operations.iter().map(|operation| {
        let (reply, is_changed) = operation.run(&mut data);
        is_reported |= is_changed.is_some_and(|is_changed| is_changed || grows);
        reply
    });
    let values = values.collect();
    put_edited(context, key, entry, data)?;
    if is_reported {
        context.notify(key, Event::Setbit);
    }
    Ok(Value::Array(values))
}

fn edit_pages(context: &mut Context<'_>, mut paged: Paged, operations: Vec<Operation>) -> Outcome {
    let (key, grows, mut is_reported) = (&context.args[1], paged.is_changed, false);
    let mut values = Vec::with_capacity(operations.len());
    for mut operation in operations {
        let range = operation.field().narrow();
        let mut data = paged.read(context, range.clone())?;
        let (reply, is_changed) = operation.run(&mut data);
        if is_changed == Some(true) {
            paged.write(context, range.start, &data)?;
        }
        is_reported |= is_changed.is_some_and(|is_changed| is_changed || grows);
        values.push(reply);
    }
    paged.save(context, key)?;
    if is_reported {
        context.notify(key, Event::Setbit);
    }
    Ok(Value::Array(values))
}

fn parse(context: &mut Context<'_>) -> Result<Vec<Operation>, Halt> {
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut rest = &context.args[2..];
    while let Some((name, after)) = rest.split_first() {
        let is = |expected: &[u8]| is_word(name, expected);
        rest = match after {
            [field, offset, after @ ..] if is(b"get") => {
                operations.push(Operation::Get(Field::parse(context, field, offset)?));
                after
            }
            [field, offset, value, after @ ..] if is(b"set") || is(b"incrby") => {
                let field = Field::parse(context, field, offset)?;
                let value = integer_argument(value)?;
                let operation = if is(b"set") { Operation::Set } else { Operation::Increment };
                operations.push(operation(field, value, overflow));
                after
            }
            [kind, after @ ..] if is(b"overflow") => {
                overflow = overflow_kind(kind)?;
                after
            }
            _ => return Err(syntax()),
        };
    }
    Ok(operations)
}

fn overflow_kind(kind: &Bytes) -> Result<Overflow, Halt> {
    let kinds: [(&[u8], Overflow); 3] =
        [(b"wrap", Overflow::Wrap), (b"sat", Overflow::Saturate), (b"fail", Overflow::Fail)];
    let named = kinds.into_iter().find(|(name, _)| is_word(kind, name));
    named.map(|(_, overflow)| overflow).ok_or(complaint("ERR Invalid OVERFLOW type specified"))
}

impl Field {
    fn parse(context: &mut Context<'_>, kind: &[u8], offset: &[u8]) -> Result<Field, Halt> {
        let invalid = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";
        let (signed, bits) = match word(kind) {
            [b'i', bits @ ..] => (true, bits),
            [b'u', bits @ ..] => (false, bits),
            _ => return Err(complaint(invalid)),
        };
        let bits = match integer(bits) {
            Some(bits @ 1..=63) => u32::try_from(bits).expect("in range"),
            Some(64) if signed => 64,
            _ => return Err(complaint(invalid)),
        };
        Ok(Field { signed, bits, offset: bit_offset(context, offset, Some(bits))? })
    }

    /// Returns the bytes that hold the field, and makes its offset count from the first of them.
    fn narrow(&mut self) -> Range<usize> {
        let bytes = self.offset / 8..(self.offset + self.bits as usize).div_ceil(8);
        self.offset %= 8;
        bytes
    }

    /// Reads the number in the field. Bits after the end of the value are zero.
    fn get(self, data: &[u8]) -> i64 {
        let mut value: u64 = 0;
        for at in self.offset..self.offset + self.bits as usize {
            let byte = data.get(at / 8).copied().unwrap_or(0);
            value = value << 1 | u64::from(byte >> (7 - at % 8) & 1);
        }
        let unused = 64 - self.bits;
        if self.signed { (value << unused).cast_signed() >> unused } else { value.cast_signed() }
    }

    /// Writes the lowest bits of the number to the field.
    fn set(self, data: &mut [u8], value: i64) {
        for (nth, at) in (self.offset..self.offset + self.bits as usize).rev().enumerate() {
            let mask = 0x80 >> (at % 8);
            if value >> nth & 1 == 1 {
                data[at / 8] |= mask;
            } else {
                data[at / 8] &= !mask;
            }
        }
    }

    /// Returns `value + increment`, adapted to this field, or `None` if it does not fit and the overflow type
    /// is `FAIL`.
    fn fit(self, value: i64, increment: i64, overflow: Overflow) -> Option<i64> {
        let beyond = if self.signed {
            self.beyond_signed(value, increment)
        } else {
            self.beyond_unsigned(value, increment)
        };
        let sum = value.wrapping_add(increment);
        match (beyond, overflow) {
            (None, _) => Some(sum),
            (Some(_), Overflow::Fail) => None,
            (Some(limit), Overflow::Saturate) => Some(limit),
            (Some(_), Overflow::Wrap) => Some(self.wrapped(sum)),
        }
    }

    fn wrapped(self, sum: i64) -> i64 {
        let unused = 64 - self.bits;
        if self.signed { sum << unused >> unused } else { sum & (i64::MAX >> (63 - self.bits)) }
    }

    /// Returns the limit that the sum exceeds, if any. As in Redis, differences wrap: a SET far below the
    /// minimum of a narrow field counts as too high.
    fn beyond_signed(self, value: i64, increment: i64) -> Option<i64> {
        let max = i64::MAX >> (64 - self.bits);
        let min = -max - 1;
        let narrow = self.bits != 64;
        let room_up = max.wrapping_sub(value);
        let room_down = min.wrapping_sub(value);
        if value > max || (increment > room_up && (narrow || (value >= 0 && increment > 0))) {
            return Some(max);
        }
        if value < min || (increment < room_down && (narrow || (value < 0 && increment < 0))) {
            return Some(min);
        }
        None
    }

    /// Like [`Self::beyond_signed`], for unsigned fields. A SET of a negative number counts as too high.
    fn beyond_unsigned(self, value: i64, increment: i64) -> Option<i64> {
        let max = i64::MAX >> (63 - self.bits);
        if value < 0 || value > max || (increment > 0 && increment > max - value) {
            return Some(max);
        }
        if increment < 0 && increment < -value { Some(0) } else { None }
    }
}

impl Operation {
    fn field(&mut self) -> &mut Field {
        let (Operation::Get(field) | Operation::Set(field, ..) | Operation::Increment(field, ..)) = self;
        field
    }

    /// Returns the reply and, if the operation has written its field, whether that has changed.
    fn run(&self, data: &mut [u8]) -> (Value, Option<bool>) {
        let (field, written, answered) = match *self {
            Operation::Get(field) => return (Value::Integer(field.get(data)), None),
            Operation::Set(field, value, overflow) => {
                (field, field.fit(value, 0, overflow), Some(field.get(data)))
            }
            Operation::Increment(field, increment, overflow) => {
                let sum = field.fit(field.get(data), increment, overflow);
                (field, sum, sum)
            }
        };
        let Some(value) = written else {
            return (Value::Null, None);
        };
        let former = field.get(data);
        field.set(data, value);
        (answered.map_or(Value::Null, Value::Integer), Some(field.get(data) != former))
    }
}
