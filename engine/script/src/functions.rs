//! `redis.register_function`.

use std::collections::BTreeSet;
use std::ffi::{CStr, c_int};

use bytes::Bytes;

use crate::api::failure;
use crate::header::{self, Flags};
use crate::vm::{Error, Item, Lua, REGISTRY};

/// The field of the registry that receives the function that FCALL names.
pub(crate) const WANTED: &CStr = c"wanted";

/// A loaded library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Library {
    /// The name in its `#!` line.
    pub name: String,
    /// Its functions, in the order of registration.
    pub functions: Vec<Function>,
}

/// A function of a library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    /// The name, which FCALL matches in any case.
    pub name: String,
    /// The text for FUNCTION LIST.
    pub description: Option<Bytes>,
    /// The declared flags.
    pub flags: Flags,
}

impl Function {
    pub(crate) fn is_named(&self, name: &[u8]) -> bool {
        self.name.as_bytes().eq_ignore_ascii_case(name)
    }
}

/// What the body of a library has registered so far.
pub(crate) struct Loading {
    pub(crate) functions: Vec<Function>,
    lower_case_names: BTreeSet<Vec<u8>>,
    wanted: Vec<u8>,
}

impl Loading {
    pub(crate) fn new(wanted: &[u8]) -> Loading {
        Loading { functions: Vec::new(), lower_case_names: BTreeSet::new(), wanted: wanted.to_vec() }
    }
}

/// The arguments of a registration. They stay on the stack.
#[derive(Default)]
struct Arguments<'a> {
    name: Option<&'a [u8]>,
    callback: Option<c_int>,
    description: Option<&'a [u8]>,
    flags: Flags,
}

pub(crate) fn register(lua: Lua<'_>) {
    lua.register(c"internal", &[(c"register_function", register_function)]);
}

fn register_function(lua: Lua<'_>) -> Result<c_int, Error> {
    let fail = |message| failure(lua, message);
    let mut run = lua.run();
    let loading = run.loading.as_mut();
    let loading =
        loading.ok_or_else(|| fail("redis.register_function can only be called on FUNCTION LOAD command"))?;
    let arguments = match lua.top() {
        1 => named_arguments(lua)?,
        2 => positional_arguments(lua).map_err(fail)?,
        _ => return Err(fail("wrong number of arguments to redis.register_function")),
    };
    let name =
        arguments.name.ok_or_else(|| fail("redis.register_function must get a function name argument"))?;
    let callback =
        arguments.callback.ok_or_else(|| fail("redis.register_function must get a callback argument"))?;
    if !header::is_name(name) {
        return Err(fail(header::INVALID_NAME));
    }
    lua.charge(4 * size_of::<Function>() + 2 * name.len() + arguments.description.map_or(0, <[u8]>::len))?;
    if !loading.lower_case_names.insert(name.to_ascii_lowercase()) {
        return Err(fail("Function already exists in the library"));
    }
    let description = arguments.description.map(Bytes::copy_from_slice);
    let function = Function { name: header::text(name), description, flags: arguments.flags };
    if function.is_named(&loading.wanted) {
        lua.push_copy(callback);
        lua.set_field(REGISTRY, WANTED);
    }
    loading.functions.push(function);
    Ok(0)
}

fn positional_arguments(lua: Lua<'_>) -> Result<Arguments<'_>, &'static str> {
    let name = lua.string(1).ok_or("first argument to redis.register_function must be a string")?;
    if lua.get(2) != Item::Function {
        return Err("second argument to redis.register_function must be a function");
    }
    Ok(Arguments { name: Some(name), callback: Some(2), ..Arguments::default() })
}

fn named_arguments(lua: Lua<'_>) -> Result<Arguments<'_>, Error> {
    if lua.get(1) != Item::Table {
        let message = "calling redis.register_function with a single argument is only applicable to Lua table \
                       (representing named arguments).";
        return Err(failure(lua, message));
    }
    let (mut arguments, mut cursor) = (Arguments::default(), 0);
    while lua.push_next(1, &mut cursor) {
        lua.reserve()?;
        read_argument(lua, &mut arguments).map_err(|message| failure(lua, message))?;
    }
    Ok(arguments)
}

/// Reads the key and value on top of the stack.
fn read_argument<'a>(lua: Lua<'a>, arguments: &mut Arguments<'a>) -> Result<(), &'static str> {
    let key = lua.string(-2).ok_or("named argument key given to redis.register_function is not a string")?;
    match (key.to_ascii_lowercase().as_slice(), lua.get(-1)) {
        (b"function_name", _) => {
            let error = "function_name argument given to redis.register_function must be a string";
            arguments.name = Some(lua.string(-1).ok_or(error)?);
        }
        (b"description", _) => {
            let error = "description argument given to redis.register_function must be a string";
            arguments.description = Some(lua.string(-1).ok_or(error)?);
        }
        (b"callback", Item::Function) => arguments.callback = Some(lua.top()),
        (b"callback", _) => {
            return Err("callback argument given to redis.register_function must be a function");
        }
        (b"flags", Item::Table) => {
            let mut position = 1;
            while lua.push_element(-1, position) != Item::Nil {
                let flag = lua.string(-1).and_then(|name| Flags::named(&name.to_ascii_lowercase()));
                arguments.flags |= flag.ok_or("unknown flag given")?;
                lua.pop(1);
                position += 1;
            }
        }
        (b"flags", _) => {
            return Err(
                "flags argument to redis.register_function must be a table representing function flags",
            );
        }
        _ => return Err("unknown argument given to redis.register_function"),
    }
    Ok(())
}
