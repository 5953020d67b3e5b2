//! The operations on Lua's stack that cannot raise an error.
//!
//! As in Lua's C API, the caller must pass valid indices, use tables where a table is expected, and
//! [`Lua::reserve`] room before it pushes more than a few values. A borrowed string must stay on the stack.

use std::ffi::{CStr, c_int};

use mlua_sys::{self as ffi, lua_State};

use super::{Error, Shared};
use crate::Stop;

/// The index of a table that scripts cannot reach.
pub(crate) const REGISTRY: c_int = ffi::LUA_REGISTRYINDEX;

/// The stack of the running function.
#[derive(Clone, Copy)]
pub(crate) struct Lua<'a> {
    pub(super) state: *mut lua_State,
    pub(super) shared: &'a Shared,
}

/// A value on the stack.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Item<'a> {
    /// `nil`, or a missing argument.
    Nil,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Table,
    Function,
    /// `cjson.null`.
    Null,
    Other,
}

/// Calls a function of the C API with the state.
macro_rules! api {
    ($lua:ident.$function:ident($($argument:expr),*)) => {
        // SAFETY: the state is alive, the function cannot raise, and callers follow the rules of this module.
        unsafe { ffi::$function($lua.state $(, $argument)*) }
    };
}

impl<'a> Lua<'a> {
    pub(crate) fn top(self) -> c_int {
        api!(self.lua_gettop())
    }

    pub(crate) fn set_top(self, top: c_int) {
        api!(self.lua_settop(top));
    }

    pub(crate) fn pop(self, count: c_int) {
        self.set_top(-count - 1);
    }

    /// Pops a value into another place of the stack.
    pub(crate) fn replace(self, index: c_int) {
        api!(self.lua_replace(index));
    }

    /// Makes room for a few more values, and checks the limits. Every loop and recursion calls this.
    pub(crate) fn reserve(self) -> Result<(), Stop> {
        if api!(self.lua_checkstack(8)) == 0 { Err(Stop::Memory) } else { self.check(0) }
    }

    pub(crate) fn get(self, index: c_int) -> Item<'a> {
        if index > self.top() {
            return Item::Nil;
        }
        match api!(self.lua_type(index)) {
            ffi::LUA_TNIL => Item::Nil,
            ffi::LUA_TBOOLEAN => Item::Boolean(api!(self.lua_toboolean(index)) != 0),
            ffi::LUA_TNUMBER => Item::Number(api!(self.lua_tonumber(index))),
            ffi::LUA_TSTRING => self.string(index).map_or(Item::Other, Item::String),
            ffi::LUA_TTABLE => Item::Table,
            ffi::LUA_TFUNCTION => Item::Function,
            ffi::LUA_TLIGHTUSERDATA => Item::Null,
            _ => Item::Other,
        }
    }

    /// Returns a string. A number is converted in place.
    pub(crate) fn string(self, index: c_int) -> Option<&'a [u8]> {
        if index > self.top() {
            return None;
        }
        let mut length = 0;
        let start = api!(self.lua_tolstring(index, &raw mut length));
        // SAFETY: Luau does not move strings, and the caller keeps this one on the stack.
        (!start.is_null()).then(|| unsafe { std::slice::from_raw_parts(start.cast(), length) })
    }

    /// Returns a number, or the value of a numeric string.
    pub(crate) fn number(self, index: c_int) -> Option<f64> {
        if index > self.top() {
            return None;
        }
        let mut is_number = 0;
        let number = api!(self.lua_tonumberx(index, &raw mut is_number));
        (is_number != 0).then_some(number)
    }

    pub(crate) fn type_name(self, index: c_int) -> &'static str {
        if index > self.top() {
            return "no value";
        }
        let kind = api!(self.lua_type(index));
        let name = api!(self.lua_typename(kind));
        // SAFETY: the names of types are static C strings.
        unsafe { CStr::from_ptr(name) }.to_str().unwrap_or_default()
    }

    pub(crate) fn string_argument(self, index: c_int) -> Result<&'a [u8], Error> {
        self.string(index).ok_or_else(|| self.wrong_type(index, "string"))
    }

    pub(crate) fn number_argument(self, index: c_int) -> Result<f64, Error> {
        self.number(index).ok_or_else(|| self.wrong_type(index, "number"))
    }

    pub(crate) fn integer_argument(self, index: c_int) -> Result<i64, Error> {
        self.number_argument(index).map(crate::number::truncate)
    }

    pub(crate) fn optional_integer(self, index: c_int, default: i64) -> Result<i64, Error> {
        if self.get(index) == Item::Nil { Ok(default) } else { self.integer_argument(index) }
    }

    /// Returns the length of a table, without asking its metatable.
    pub(crate) fn length(self, table: c_int) -> c_int {
        api!(self.lua_objlen_(table))
    }

    fn wrong_type(self, index: c_int, expected: &str) -> Error {
        self.bad_argument(index, &format!("{expected} expected, got {}", self.type_name(index)))
    }

    pub(crate) fn bad_argument(self, index: c_int, reason: &str) -> Error {
        let name = self.frame(0).map(|frame| frame.name).unwrap_or_default();
        Error::Text(format!("bad argument #{index} to '{name}' ({reason})"))
    }

    /// Describes a running function; level 0 is the innermost.
    pub(crate) fn frame(self, level: c_int) -> Option<Frame> {
        // SAFETY: zero is valid for all fields.
        let mut info: ffi::lua_Debug = unsafe { std::mem::zeroed() };
        if api!(self.lua_getinfo(level, c"nsl".as_ptr(), &raw mut info)) == 0 {
            return None;
        }
        let [name, source] = [info.name, info.source].map(|text| {
            // SAFETY: the pointer is null, or a C string that the running function keeps alive.
            let text = if text.is_null() { c"?" } else { unsafe { CStr::from_ptr(text) } };
            text.to_string_lossy().into_owned()
        });
        Some(Frame { name, source, line: info.currentline })
    }

    pub(crate) fn push_nil(self) {
        api!(self.lua_pushnil());
    }

    pub(crate) fn push_null(self) {
        api!(self.lua_pushlightuserdata(std::ptr::null_mut()));
    }

    pub(crate) fn push_boolean(self, value: bool) {
        api!(self.lua_pushboolean(value.into()));
    }

    pub(crate) fn push_number(self, number: f64) {
        api!(self.lua_pushnumber(number));
    }

    pub(crate) fn push_string(self, bytes: &[u8]) -> Result<(), Stop> {
        // Luau raises an error for longer strings.
        self.check(if bytes.len() < 1 << 30 { bytes.len() } else { usize::MAX })?;
        api!(self.lua_pushlstring_(bytes.as_ptr().cast(), bytes.len()));
        Ok(())
    }

    /// Pushes an empty table with room for an array, up to a moderate length.
    pub(crate) fn push_table(self, length: usize) {
        api!(self.lua_createtable(length.min(1 << 16) as c_int, 0));
    }

    pub(crate) fn push_copy(self, index: c_int) {
        api!(self.lua_pushvalue(index));
    }

    pub(crate) fn push_field(self, table: c_int, name: &CStr) -> Item<'a> {
        api!(self.lua_rawgetfield(table, name.as_ptr()));
        self.get(-1)
    }

    pub(crate) fn push_element(self, table: c_int, position: c_int) -> Item<'a> {
        api!(self.lua_rawgeti_(table, position));
        self.get(-1)
    }

    /// Replaces the key on top with its value in a table.
    pub(crate) fn look_up(self, table: c_int) {
        api!(self.lua_rawget(table));
    }

    /// Pushes the metatable of a value, or returns false.
    pub(crate) fn push_metatable(self, index: c_int) -> bool {
        api!(self.lua_getmetatable(index)) != 0
    }

    /// Pushes an upvalue of a function, counted from 1. Returns false after the last, and for other values.
    pub(crate) fn push_upvalue(self, function: c_int, number: c_int) -> bool {
        !api!(self.lua_getupvalue(function, number)).is_null()
    }

    /// Compares two values without asking their metatables.
    pub(crate) fn is_equal(self, one: c_int, other: c_int) -> bool {
        api!(self.lua_rawequal(one, other)) != 0
    }

    /// Returns the identity of a table or function.
    pub(crate) fn address(self, index: c_int) -> usize {
        api!(self.lua_topointer(index)).addr()
    }

    /// Pushes the next key and value of a table, or returns false at its end. The cursor starts at 0.
    pub(crate) fn push_next(self, table: c_int, cursor: &mut c_int) -> bool {
        *cursor = api!(self.lua_rawiter(table, *cursor));
        *cursor >= 0
    }

    /// Pops a value into a table that is not read-only.
    pub(crate) fn set_field(self, table: c_int, name: &CStr) {
        api!(self.lua_rawsetfield(table, name.as_ptr()));
    }

    /// Pops a value into a table that is not read-only.
    pub(crate) fn set_element(self, table: c_int, position: c_int) {
        api!(self.lua_rawseti_(table, position));
    }

    /// Pops a key and a value into the table below them.
    pub(crate) fn set_pair(self) -> Result<(), Error> {
        let error = match self.get(-2) {
            Item::Nil => "table index is nil",
            Item::Number(key) if key.is_nan() => "table index is NaN",
            _ => {
                api!(self.lua_rawset(-3));
                return Ok(());
            }
        };
        self.push_string(error.as_bytes())?;
        Err(Error::Top)
    }

    pub(crate) fn is_read_only(self, table: c_int) -> bool {
        api!(self.lua_getreadonly(table)) != 0
    }

    pub(crate) fn set_read_only(self, table: c_int, is_read_only: bool) {
        api!(self.lua_setreadonly(table, is_read_only.into()));
    }

    /// Pushes the function of a chunk, whose globals are the table at `globals` (0: Luau's own).
    pub(crate) fn load(self, name: &CStr, bytecode: &[u8], globals: c_int) -> Result<(), String> {
        if api!(self.luau_load(name.as_ptr(), bytecode.as_ptr().cast(), bytecode.len(), globals)) == 0 {
            return Ok(());
        }
        let error = crate::header::text(self.string(-1).unwrap_or_default());
        self.pop(1);
        Err(error)
    }

    /// Keeps the value on top alive, as the element of [`REGISTRY`] whose position is returned.
    pub(crate) fn pin(self) -> c_int {
        api!(self.lua_ref(-1))
    }

    pub(crate) fn unpin(self, position: c_int) {
        api!(self.lua_unref(position));
    }

    pub(crate) fn collect_garbage(self) {
        // The collector allocates when it shrinks a table or a stack, and must not be refused.
        let was_in_lua = self.shared.is_in_lua.replace(false);
        api!(self.lua_gc(ffi::LUA_GCCOLLECT, 0));
        self.shared.is_in_lua.set(was_in_lua);
        self.shared.collected_bytes.set(self.used_bytes());
    }
}

/// A running function.
pub(crate) struct Frame {
    name: String,
    pub(crate) source: String,
    pub(crate) line: c_int,
}
