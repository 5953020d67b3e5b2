//! The library `bit`: operations on signed 32-bit integers.

use std::ffi::c_int;

use crate::vm::{Error, Lua};

pub(crate) fn register(lua: Lua<'_>) {
    lua.register(
        c"bit",
        &[
            (c"tobit", |lua| result(lua, bits(lua, 1)?)),
            (c"bnot", |lua| result(lua, !bits(lua, 1)?)),
            (c"bswap", |lua| result(lua, bits(lua, 1)?.swap_bytes())),
            (c"band", |lua| fold(lua, |a, b| a & b)),
            (c"bor", |lua| fold(lua, |a, b| a | b)),
            (c"bxor", |lua| fold(lua, |a, b| a ^ b)),
            (c"lshift", |lua| shift(lua, u32::wrapping_shl)),
            (c"rshift", |lua| shift(lua, u32::wrapping_shr)),
            (c"arshift", |lua| shift(lua, |bits, count| (bits as i32).wrapping_shr(count) as u32)),
            (c"rol", |lua| shift(lua, u32::rotate_left)),
            (c"ror", |lua| shift(lua, u32::rotate_right)),
            (c"tohex", tohex),
        ],
    );
}

/// Returns an argument, rounded to even, modulo 2³². The addition moves it to the low bits of the mantissa.
fn bits(lua: Lua<'_>, index: c_int) -> Result<u32, Error> {
    Ok((lua.number_argument(index)? + (3u64 << 51) as f64).to_bits() as u32)
}

fn result(lua: Lua<'_>, bits: u32) -> Result<c_int, Error> {
    lua.push_number((bits as i32).into());
    Ok(1)
}

fn fold(lua: Lua<'_>, combine: fn(u32, u32) -> u32) -> Result<c_int, Error> {
    let mut all = bits(lua, 1)?;
    for index in 2..=lua.top() {
        lua.check(0)?;
        all = combine(all, bits(lua, index)?);
    }
    result(lua, all)
}

fn shift(lua: Lua<'_>, shift: fn(u32, u32) -> u32) -> Result<c_int, Error> {
    result(lua, shift(bits(lua, 1)?, bits(lua, 2)?))
}

fn tohex(lua: Lua<'_>) -> Result<c_int, Error> {
    let value = bits(lua, 1)?;
    let count = if lua.top() < 2 { 8 } else { bits(lua, 2)? as i32 };
    let digits = if count < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    lua.push_string(&digits.as_bytes()[8 - count.unsigned_abs().min(8) as usize..])?;
    Ok(1)
}
