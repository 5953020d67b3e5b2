//! Sets up a state for scripts. The values that every run needs stay at the bottom of its stack.

use std::ffi::c_int;
use std::time::Duration;

use crate::vm::Vm;
use crate::{api, base, bit, cjson, cmsgpack, compile, functions, structs};

/// The error handler, which records where an error was raised.
pub(crate) const HANDLER: c_int = 1;
/// The globals of EVAL.
pub(crate) const SCRIPT_GLOBALS: c_int = 2;
/// The globals of libraries: an empty table.
pub(crate) const LIBRARY_GLOBALS: c_int = 3;
/// The metatable of [`LIBRARY_GLOBALS`]. Its `__index` is one of the next two.
pub(crate) const PHASE: c_int = 4;
/// What the body of a library sees.
pub(crate) const LOADING: c_int = 5;
/// What a function of a library sees.
pub(crate) const CALLING: c_int = 6;
/// The height of the stack between runs.
pub(crate) const TOP: c_int = 6;

pub(crate) fn new() -> Vm {
    let vm = Vm::new();
    let built = vm.run((Duration::MAX, usize::MAX), None, None, |lua| {
        for register in [
            api::register,
            base::register,
            bit::register,
            cjson::register,
            cmsgpack::register,
            structs::register,
        ] {
            register(lua);
        }
        functions::register(lua);
        compile::compile(include_bytes!("sandbox.lua"))
            .and_then(|bytecode| lua.load(c"=builtin", &bytecode, 0))
            .expect("sandbox.lua compiles");
        assert!(lua.call(0, TOP, 0), "sandbox.lua failed: {:?}", lua.string(-1).map(crate::header::text));
        Ok(())
    });
    built.expect("there are no limits");
    vm
}
