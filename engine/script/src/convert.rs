//! Converts the replies of commands to Lua values, and the result of a script to a reply.

use std::ffi::{CStr, c_int};

use bytes::{Bytes, BytesMut};
use resp::{Value, Version};

use crate::vm::{Error, Item, Lua};
use crate::{Stop, number};

/// Deeper tables of a result become an error. Other threads decode, encode and drop replies recursively.
const DEPTH_MAX: usize = 30;

/// Longer errors and status replies are cut.
const LINE_BYTES_MAX: usize = 32 << 10;

/// Pushes a reply as a script with this protocol version sees it.
pub(crate) fn push_reply(lua: Lua<'_>, reply: &Value, version: Version) -> Result<(), Error> {
    lua.reserve()?;
    let is_resp3 = version == Version::Resp3;
    match reply {
        Value::Null | Value::NullArray if is_resp3 => lua.push_nil(),
        Value::Null | Value::NullArray => lua.push_boolean(false),
        Value::Simple(text) => push_wrapped(lua, c"ok", text.as_bytes())?,
        Value::Error(text) => {
            push_error(lua, text.as_bytes())?;
            lua.push_boolean(true);
            lua.set_field(-2, c"ignore_error_stats_update");
        }
        Value::Integer(integer) => lua.push_number(*integer as f64),
        Value::Bulk(bytes) => lua.push_string(bytes)?,
        Value::Array(values) | Value::Push(values) => push_array(lua, values.iter(), version)?,
        _ if is_resp3 => push_resp3(lua, reply)?,
        Value::Boolean(value) => lua.push_number(u8::from(*value).into()),
        Value::Double(_) => {
            let mut line = BytesMut::new();
            resp::encode(reply, Version::Resp3, &mut line);
            lua.push_string(&line[1..line.len() - 2])?;
        }
        Value::Verbatim { text, .. } => lua.push_string(text)?,
        Value::BigNumber(digits) => lua.push_string(digits.as_bytes())?,
        Value::Set(values) => push_array(lua, values.iter(), version)?,
        Value::Map(pairs) => push_array(lua, pairs.iter().flat_map(|(key, value)| [key, value]), version)?,
    }
    Ok(())
}

/// Pushes a reply of a type that RESP2 lacks.
fn push_resp3(lua: Lua<'_>, reply: &Value) -> Result<(), Error> {
    if let Value::Boolean(value) = reply {
        lua.push_boolean(*value);
        return Ok(());
    }
    lua.push_table(0);
    let field = match reply {
        Value::Double(number) => {
            lua.push_number(*number);
            c"double"
        }
        Value::BigNumber(digits) => {
            lua.push_string(digits.as_bytes())?;
            c"big_number"
        }
        Value::Verbatim { format, text } => {
            push_wrapped(lua, c"string", text)?;
            lua.push_string(format)?;
            lua.set_field(-2, c"format");
            c"verbatim_string"
        }
        Value::Set(members) => {
            push_map(lua, members.iter().map(|member| (member, &Value::Boolean(true))))?;
            c"set"
        }
        Value::Map(pairs) => {
            push_map(lua, pairs.iter().map(|(key, value)| (key, value)))?;
            c"map"
        }
        _ => unreachable!("RESP2 has this type"),
    };
    lua.set_field(-2, field);
    Ok(())
}

fn push_array<'v>(
    lua: Lua<'_>,
    values: impl Iterator<Item = &'v Value>,
    version: Version,
) -> Result<(), Error> {
    lua.push_table(values.size_hint().0);
    for (position, value) in (1..).zip(values) {
        push_reply(lua, value, version)?;
        lua.set_element(-2, position);
    }
    Ok(())
}

fn push_map<'v>(lua: Lua<'_>, pairs: impl Iterator<Item = (&'v Value, &'v Value)>) -> Result<(), Error> {
    lua.push_table(0);
    for (key, value) in pairs {
        push_reply(lua, key, Version::Resp3)?;
        push_reply(lua, value, Version::Resp3)?;
        lua.set_pair()?;
    }
    Ok(())
}

/// Pushes a table with one field.
pub(crate) fn push_wrapped(lua: Lua<'_>, field: &CStr, text: &[u8]) -> Result<(), Stop> {
    lua.push_table(0);
    lua.push_string(text)?;
    lua.set_field(-2, field);
    Ok(())
}

/// Pushes an error reply. A single word gets the code `ERR`.
pub(crate) fn push_error(lua: Lua<'_>, text: &[u8]) -> Result<(), Stop> {
    let text = line(text);
    let (code, message) = text.split_once(' ').unwrap_or(("ERR", &text));
    push_wrapped(lua, c"err", format!("{code} {}", message.trim_matches(['\r', '\n'])).as_bytes())
}

/// Returns the text of an error or status reply. As in Redis, it ends at a zero byte.
pub(crate) fn line(bytes: &[u8]) -> String {
    let bytes = &bytes[..bytes.len().min(LINE_BYTES_MAX)];
    crate::header::text(bytes.split(|byte| *byte == 0).next().unwrap_or_default())
}

/// Pops the result of a script. No metamethod is called.
pub(crate) fn pop_reply(lua: Lua<'_>, client: Version) -> Result<Value, Stop> {
    let script = lua.run().version;
    Replier { lua, script, client }.pop(0)
}

#[derive(Clone, Copy)]
struct Replier<'a> {
    lua: Lua<'a>,
    script: Version,
    client: Version,
}

impl Replier<'_> {
    fn pop(self, depth: usize) -> Result<Value, Stop> {
        let lua = self.lua;
        lua.reserve()?;
        // A growing vector can be half empty.
        lua.charge(2 * size_of::<Value>())?;
        let top = lua.top();
        let reply = match lua.get(top) {
            Item::String(bytes) => Value::Bulk(self.bytes(bytes)?),
            Item::Number(number) => Value::Integer(number::truncate(number)),
            Item::Boolean(value) if self.script == Version::Resp2 && !value => Value::Null,
            Item::Boolean(value) if self.script == Version::Resp2 || self.client == Version::Resp2 => {
                Value::Integer(value.into())
            }
            Item::Boolean(value) => Value::Boolean(value),
            Item::Table if depth >= DEPTH_MAX => Value::error("ERR reached lua stack limit"),
            Item::Table => match self.scalar(top)? {
                Some(reply) => reply,
                None => self.collection(top, depth + 1)?,
            },
            _ => Value::Null,
        };
        lua.set_top(top - 1);
        Ok(reply)
    }

    fn scalar(self, table: c_int) -> Result<Option<Value>, Stop> {
        let lua = self.lua;
        if let Item::String(text) = lua.push_field(table, c"err") {
            return Ok(Some(Value::Error(self.line(text)?.trim_end_matches(['\r', '\n']).to_owned())));
        }
        if let Item::String(text) = lua.push_field(table, c"ok") {
            return Ok(Some(Value::Simple(self.line(text)?.replace(['\r', '\n'], " ").into())));
        }
        if let Item::Number(number) = lua.push_field(table, c"double") {
            return Ok(Some(Value::Double(number)));
        }
        if let Item::String(digits) = lua.push_field(table, c"big_number") {
            return Ok(Some(Value::BigNumber(self.line(digits)?.replace(['\r', '\n'], " "))));
        }
        if let Item::Table = lua.push_field(table, c"verbatim_string")
            && let Item::String(name) = lua.push_field(-1, c"format")
            && let Item::String(text) = lua.push_field(-2, c"string")
        {
            let format = std::array::from_fn(|at| name.get(at).copied().unwrap_or(b' '));
            return Ok(Some(Value::Verbatim { format, text: self.bytes(text)? }));
        }
        lua.set_top(table);
        Ok(None)
    }

    fn collection(self, table: c_int, depth: usize) -> Result<Value, Stop> {
        let lua = self.lua;
        let mut cursor = 0;
        if let Item::Table = lua.push_field(table, c"map") {
            let mut pairs = Vec::new();
            while lua.push_next(-1, &mut cursor) {
                let value = self.pop(depth)?;
                pairs.push((self.pop(depth)?, value));
            }
            return Ok(Value::Map(pairs));
        }
        let mut values = Vec::new();
        if let Item::Table = lua.push_field(table, c"set") {
            while lua.push_next(-1, &mut cursor) {
                lua.pop(1);
                values.push(self.pop(depth)?);
            }
            return Ok(Value::Set(values));
        }
        while lua.push_element(table, values.len() as c_int + 1) != Item::Nil {
            values.push(self.pop(depth)?);
        }
        Ok(Value::Array(values))
    }

    fn bytes(self, bytes: &[u8]) -> Result<Bytes, Stop> {
        let held = self.lua.with_host(|host| host.hold_reply(bytes.len())).unwrap_or(Ok(false));
        if !held.map_err(|_| Stop::Aborted)? {
            self.lua.charge(bytes.len())?;
        }
        Ok(Bytes::copy_from_slice(bytes))
    }

    fn line(self, bytes: &[u8]) -> Result<String, Stop> {
        let text = line(bytes);
        self.lua.charge(text.len()).map(|()| text)
    }
}
