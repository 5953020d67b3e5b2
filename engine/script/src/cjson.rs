//! The library `cjson` and its settings, which last for one run.

mod decode;
mod encode;

use std::ffi::c_int;
use std::ops::RangeInclusive;

use crate::vm::{Error, Item, Lua};

/// The deepest nesting of JSON and MessagePack, whatever the settings say. It bounds the stack.
pub(crate) const DEPTH_MAX: i64 = 4000;

const INT_MAX: i64 = i32::MAX as i64;

/// The values of a switch. Only `encode_invalid_numbers` has the third.
const SWITCH: [&str; 3] = ["off", "on", "null"];
const OFF: usize = 0;
const ON: usize = 1;

#[derive(Clone, Copy)]
pub(crate) struct Settings {
    sparse_convert: usize,
    sparse_ratio: i64,
    sparse_safe: i64,
    encode_depth_max: i64,
    decode_depth_max: i64,
    precision: i64,
    keep_buffer: usize,
    encode_invalid_numbers: usize,
    decode_invalid_numbers: usize,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            sparse_convert: OFF,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth_max: 1000,
            decode_depth_max: 1000,
            precision: 14,
            keep_buffer: ON,
            encode_invalid_numbers: OFF,
            decode_invalid_numbers: ON,
        }
    }
}

pub(crate) fn register(lua: Lua<'_>) {
    lua.register(
        c"cjson",
        &[
            (c"encode", |lua| encode::encode(lua, settings_for_one_argument(lua)?)),
            (c"decode", |lua| decode::decode(lua, settings_for_one_argument(lua)?)),
            (c"encode_sparse_array", encode_sparse_array),
            (c"encode_max_depth", |lua| {
                integer(arity(lua, 1)?, 1, &mut lua.run().json.encode_depth_max, 1..=INT_MAX)
            }),
            (c"decode_max_depth", |lua| {
                integer(arity(lua, 1)?, 1, &mut lua.run().json.decode_depth_max, 1..=INT_MAX)
            }),
            (c"encode_number_precision", |lua| {
                integer(arity(lua, 1)?, 1, &mut lua.run().json.precision, 1..=14)
            }),
            (c"encode_keep_buffer", |lua| switch(arity(lua, 1)?, &mut lua.run().json.keep_buffer, 2)),
            (c"encode_invalid_numbers", |lua| {
                switch(arity(lua, 1)?, &mut lua.run().json.encode_invalid_numbers, 3)
            }),
            (c"decode_invalid_numbers", |lua| {
                switch(arity(lua, 1)?, &mut lua.run().json.decode_invalid_numbers, 2)
            }),
        ],
    );
}

fn settings_for_one_argument(lua: Lua<'_>) -> Result<Settings, Error> {
    if lua.top() == 1 { Ok(lua.run().json) } else { Err(lua.bad_argument(1, "expected 1 argument")) }
}

/// Fills missing arguments with `nil`.
fn arity(lua: Lua<'_>, count: c_int) -> Result<Lua<'_>, Error> {
    if lua.top() > count {
        return Err(lua.bad_argument(count + 1, "found too many arguments"));
    }
    lua.set_top(count);
    Ok(lua)
}

fn encode_sparse_array(lua: Lua<'_>) -> Result<c_int, Error> {
    let settings = &mut arity(lua, 3)?.run().json;
    switch(lua, &mut settings.sparse_convert, 2)?;
    integer(lua, 2, &mut settings.sparse_ratio, 0..=INT_MAX)?;
    integer(lua, 3, &mut settings.sparse_safe, 0..=INT_MAX)?;
    Ok(3)
}

/// Changes a setting unless the argument is `nil`, and pushes it.
fn integer(
    lua: Lua<'_>,
    index: c_int,
    setting: &mut i64,
    range: RangeInclusive<i64>,
) -> Result<c_int, Error> {
    let value = i64::from(lua.optional_integer(index, *setting)? as c_int);
    if !range.contains(&value) {
        return Err(
            lua.bad_argument(1, &format!("expected integer between {} and {}", range.start(), range.end()))
        );
    }
    *setting = value;
    lua.push_number(value as f64);
    Ok(1)
}

/// Changes a setting that takes the first `values` of [`SWITCH`] unless the argument is `nil`, and pushes it.
fn switch(lua: Lua<'_>, setting: &mut usize, values: usize) -> Result<c_int, Error> {
    match lua.get(1) {
        Item::Nil => {}
        Item::Boolean(value) => *setting = value.into(),
        _ => {
            let name = lua.string_argument(1)?;
            let known = SWITCH[..values].iter().position(|known| known.as_bytes() == name);
            let reason = || format!("invalid option '{}'", crate::convert::line(name));
            *setting = known.ok_or_else(|| lua.bad_argument(1, &reason()))?;
        }
    }
    match *setting {
        OFF | ON => lua.push_boolean(*setting == ON),
        other => lua.push_string(SWITCH[other].as_bytes())?,
    }
    Ok(1)
}
