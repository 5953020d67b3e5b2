//! A Luau state, its limits, and the boundary between Lua and Rust.
//!
//! Luau raises errors with `longjmp`, which must not skip a Rust frame that owns anything. So:
//!
//! - Rust uses only operations that cannot raise: raw table access, and allocation. While Rust code runs, the
//!   allocator refuses nothing; the code calls [`Lua::check`] instead.
//! - A [`Native`] returns its error. `trampoline` raises it after all of the function's values are dropped.
//!
//! The allocator cannot collect garbage, and Luau's collector falls behind large allocations. So [`Lua::check`], which runs
//! at each call and loop iteration, collects long before the limit.
//!
//! mlua's own wrapper is not used because it panics at some limits, and shows Rust errors to scripts as userdata.

mod stack;

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, c_int, c_void};
use std::ptr::{self, NonNull};
use std::rc::Rc;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mlua_sys::{self as ffi, lua_State};

use crate::api::Run;
use crate::{Host, Stop};

pub(crate) use stack::{Item, Lua, REGISTRY};

/// A Lua function written in Rust. It returns the number of its results, or [`FORWARD`].
pub(crate) type Native = fn(Lua<'_>) -> Result<c_int, Error>;

/// Passes the call on to the function of Luau that the native function has replaced.
pub(crate) const FORWARD: c_int = -1;

/// Garbage is collected when 1/N of the memory is used that was free after the last collection.
const FREE_PART: usize = 4;
/// Two collections are at least 1/N of the limit apart, so that a script near its limit does not spend its time on them.
const STEP_PART: usize = 64;

/// What a [`Native`] raises.
pub(crate) enum Error {
    /// A string, which gets the caller's position as a prefix.
    Text(String),
    /// The value on top of the stack.
    Top,
    /// The run has ended.
    Stopped(Stop),
}

impl From<Stop> for Error {
    fn from(stop: Stop) -> Error {
        Error::Stopped(stop)
    }
}

impl From<String> for Error {
    fn from(text: String) -> Error {
        Error::Text(text)
    }
}

impl From<&str> for Error {
    fn from(text: &str) -> Error {
        Error::Text(text.to_owned())
    }
}

/// Owns a Luau state.
pub(crate) struct Vm {
    state: *mut lua_State,
    shared: Rc<Shared>,
}

/// What Luau's callbacks need.
#[derive(Default)]
struct Shared {
    used_bytes: Cell<usize>,
    /// The value of `used_bytes` at which the run stops.
    ceiling_bytes: Cell<usize>,
    /// The value of `used_bytes` after the last full collection, or at the start of the run.
    collected_bytes: Cell<usize>,
    deadline: Cell<Duration>,
    /// True while the innermost running code is Luau's. Only then may an allocation fail.
    is_in_lua: Cell<bool>,
    stop: Cell<Option<Stop>>,
    kill: Cell<Option<NonNull<AtomicBool>>>,
    host: Cell<Option<NonNull<dyn Host>>>,
    run: RefCell<Run>,
}

impl Vm {
    /// Returns a state with Luau's base, coroutine, math, string and table libraries.
    pub(crate) fn new() -> Vm {
        static FLAGS: Once = Once::new();
        FLAGS.call_once(|| {
            // Without this flag, an allocation that is refused while a table shrinks corrupts the heap.
            // SAFETY: the name is a C string, and no state exists yet that could read the flag.
            let is_known = unsafe { ffi::luau_setfflag(c"LuauTableRobustOom".as_ptr(), 1) } != 0;
            assert!(is_known, "this version of Luau lacks the flag LuauTableRobustOom");
        });
        let shared = Rc::<Shared>::default();
        let data = Rc::as_ptr(&shared).cast_mut().cast();
        // SAFETY: `shared` outlives the state. Opening a library only allocates. The bytes of a string are on the heap.
        unsafe {
            let state = ffi::lua_newstate(allocate, data);
            let callbacks = ffi::lua_callbacks(state);
            (*callbacks).userdata = data;
            (*callbacks).interrupt = Some(interrupt);
            for open in [
                ffi::luaopen_base,
                ffi::luaopen_coroutine,
                ffi::luaopen_math,
                ffi::luaopen_os,
                ffi::luaopen_string,
                ffi::luaopen_table,
            ] {
                ffi::lua_pushcfunction(state, open);
                ffi::lua_call(state, 0, 0);
            }
            // Lua 5.1 ignores these metamethods of tables. Luau finds them by the address of their names, which it never
            // frees. After a name is overwritten, the same text in a script is another string.
            for name in [c"__len", c"__iter"] {
                ffi::lua_pushstring_(state, name.as_ptr());
                ffi::lua_tostring(state, -1).cast_mut().write_bytes(0xff, name.count_bytes());
                ffi::lua_pop(state, 1);
            }
            Vm { state, shared }
        }
    }

    pub(crate) fn lua(&self) -> Lua<'_> {
        Lua { state: self.state, shared: &self.shared }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.shared.used_bytes.get()
    }

    /// Calls `body` with fresh settings and limits. If a limit was reached, its result is dropped.
    pub(crate) fn run<T>(
        &self,
        (time, memory_bytes): (Duration, usize),
        kill: Option<&AtomicBool>,
        host: Option<&mut dyn Host>,
        body: impl FnOnce(Lua<'_>) -> Result<T, Stop>,
    ) -> Result<T, Stop> {
        let shared = &self.shared;
        shared.deadline.set(now().saturating_add(time));
        shared.ceiling_bytes.set(self.used_bytes().saturating_add(memory_bytes));
        shared.collected_bytes.set(self.used_bytes());
        shared.kill.set(kill.map(NonNull::from));
        // SAFETY: only the lifetime changes, and the pointer is removed before this function returns.
        shared.host.set(host.map(|host| unsafe {
            std::mem::transmute::<NonNull<dyn Host + '_>, NonNull<dyn Host + 'static>>(NonNull::from(host))
        }));
        let result = body(self.lua());
        shared.kill.set(None);
        shared.host.set(None);
        shared.run.take();
        shared.stop.take().map_or(result, Err)
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        // SAFETY: no `Lua` borrows the state any more.
        unsafe { ffi::lua_close(self.state) }
    }
}

impl Shared {
    /// True if garbage should be collected before so many more bytes are allocated.
    fn must_collect(&self, more_bytes: usize) -> bool {
        let (used, ceiling, collected) =
            (self.used_bytes.get(), self.ceiling_bytes.get(), self.collected_bytes.get());
        let (grown, step) = (used.saturating_sub(collected), ceiling / STEP_PART);
        let is_due = match used.saturating_add(more_bytes) > ceiling {
            true => grown.saturating_add(more_bytes) >= step,
            false => grown >= step.max(ceiling.saturating_sub(collected) / FREE_PART),
        };
        is_due && self.stop.get().is_none()
    }

    fn check(&self, more_bytes: usize) -> Result<(), Stop> {
        // SAFETY: `Vm::run` borrows the flag for as long as the pointer is set.
        let is_killed = self.kill.get().is_some_and(|kill| unsafe { kill.as_ref() }.load(Ordering::Relaxed));
        let stop = if let Some(stop) = self.stop.get() {
            stop
        } else if is_killed {
            Stop::Killed
        } else if self.used_bytes.get().saturating_add(more_bytes) > self.ceiling_bytes.get() {
            Stop::Memory
        } else if now() > self.deadline.get() {
            Stop::Time
        } else {
            return Ok(());
        };
        self.stop.set(Some(stop));
        Err(stop)
    }
}

impl<'a> Lua<'a> {
    pub(crate) fn used_bytes(self) -> usize {
        self.shared.used_bytes.get()
    }

    /// Ends the run if it has reached a limit, or would with so many more bytes. May collect garbage.
    pub(crate) fn check(self, more_bytes: usize) -> Result<(), Stop> {
        if self.shared.must_collect(more_bytes) {
            self.collect_garbage();
        }
        self.shared.check(more_bytes)
    }

    /// Counts memory outside of Lua that stays in use until the run ends.
    pub(crate) fn charge(self, bytes: usize) -> Result<(), Stop> {
        self.check(bytes)?;
        self.shared.ceiling_bytes.set(self.shared.ceiling_bytes.get() - bytes);
        Ok(())
    }

    /// Returns the settings of the run. They must not stay borrowed while Lua code runs.
    pub(crate) fn run(self) -> std::cell::RefMut<'a, Run> {
        self.shared.run.borrow_mut()
    }

    /// Lends the host to `body`, if the run has one.
    pub(crate) fn with_host<T>(self, body: impl FnOnce(&mut dyn Host) -> T) -> Option<T> {
        let mut host = self.shared.host.take()?;
        // SAFETY: `Vm::run` borrows the host exclusively, and the only pointer to it was just taken.
        let result = body(unsafe { host.as_mut() });
        self.shared.host.set(Some(host));
        Some(result)
    }

    /// Calls the function below the top `arguments` values. Returns false, with the error on top, if it fails.
    pub(crate) fn call(self, arguments: c_int, results: c_int, handler: c_int) -> bool {
        self.shared.is_in_lua.set(true);
        // SAFETY: the call is protected.
        let status = unsafe { ffi::lua_pcall(self.state, arguments, results, handler) };
        self.shared.is_in_lua.set(false);
        status == ffi::LUA_OK
    }

    /// Stores native functions in the global table `library`, which is created if necessary.
    pub(crate) fn register(self, library: &CStr, functions: &[(&'static CStr, Native)]) {
        if let Item::Nil = self.push_field(ffi::LUA_GLOBALSINDEX, library) {
            self.pop(1);
            self.push_table(0);
            self.push_copy(-1);
            self.set_field(ffi::LUA_GLOBALSINDEX, library);
        }
        for (name, function) in functions {
            // SAFETY: these only allocate. Luau may keep the pointer to the name, which is static.
            unsafe {
                ffi::lua_pushlightuserdata(self.state, *function as *mut c_void);
                self.push_field(-2, name);
                ffi::lua_pushcclosured(self.state, trampoline, name.as_ptr(), 2);
            }
            self.set_field(-2, name);
        }
        self.pop(1);
    }

    /// Calls a native function, and leaves its results or its error on the stack.
    fn call_native(self, function: Native) -> Option<c_int> {
        let error = match self.check(0).map_err(Error::from).and_then(|()| function(self)) {
            Ok(results) => return Some(results),
            Err(Error::Top) => return None,
            Err(Error::Text(text)) => text,
            Err(Error::Stopped(stop)) => {
                self.shared.stop.set(Some(stop));
                String::new()
            }
        };
        self.set_top(0);
        // SAFETY: these only allocate, and both operands are strings.
        unsafe {
            ffi::luaL_where(self.state, 1);
            ffi::lua_pushlstring_(self.state, error.as_ptr().cast(), error.len());
            ffi::lua_concat(self.state, 2);
        }
        None
    }
}

/// Returns the time of a clock with a resolution of a few milliseconds, which is cheap enough for every loop
/// iteration. Counting iterations would not do: a single one can take a long time.
fn now() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_COARSE, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

unsafe extern "C-unwind" fn trampoline(state: *mut lua_State) -> c_int {
    // SAFETY: `Vm::new` has set the user data, and `register` the upvalues. This frame owns nothing.
    unsafe {
        let shared = &*(*ffi::lua_callbacks(state)).userdata.cast::<Shared>();
        let function = ffi::lua_tolightuserdata(state, ffi::lua_upvalueindex(1));
        shared.is_in_lua.set(false);
        let results = Lua { state, shared }.call_native(std::mem::transmute::<*mut c_void, Native>(function));
        shared.is_in_lua.set(true);
        match results {
            Some(FORWARD) => {
                ffi::lua_tocfunction(state, ffi::lua_upvalueindex(2)).expect("it replaced one")(state)
            }
            Some(results) => results,
            None => ffi::lua_error(state),
        }
    }
}

/// Runs at each call, return, loop iteration and step of a pattern.
unsafe extern "C-unwind" fn interrupt(state: *mut lua_State, collector_state: c_int) {
    // SAFETY: `Vm::new` has set the user data. Luau allows errors and collections here, except from the collector.
    unsafe {
        let shared = &*(*ffi::lua_callbacks(state)).userdata.cast::<Shared>();
        if collector_state < 0 && (Lua { state, shared }).check(0).is_err() {
            ffi::lua_rawcheckstack(state, 1);
            ffi::lua_pushnil(state);
            ffi::lua_error(state);
        }
    }
}

unsafe extern "C" fn allocate(data: *mut c_void, block: *mut c_void, old: usize, new: usize) -> *mut c_void {
    // SAFETY: `data` is from `Vm::new`, and `block` is null or from an earlier call.
    unsafe {
        let shared = &*data.cast::<Shared>();
        if new > old && shared.is_in_lua.get() && shared.check(new - old).is_err() {
            return ptr::null_mut();
        }
        shared.used_bytes.set(shared.used_bytes.get() + new - old);
        if new == 0 {
            libc::free(block);
            return ptr::null_mut();
        }
        let block = libc::realloc(block, new);
        assert!(!block.is_null(), "out of memory");
        block
    }
}
