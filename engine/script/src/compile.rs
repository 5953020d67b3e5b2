//! Compiles source text to bytecode. Scripts can never supply bytecode.

use mlua_sys as ffi;

use crate::SOURCE_BYTES_MAX;

/// The compiler recurses over the syntax tree. Nested chains such as `((a.b.c).d.e).f` can make the tree half as
/// deep as the source is long, so the stack must grow with the source.
const STACK_BYTES_PER_BYTE: usize = 1024;

/// Longer sources are compiled on a thread of their own.
const INLINE_BYTES_MAX: usize = crate::STACK_BYTES / 2 / STACK_BYTES_PER_BYTE;

/// The memory that the compiler may take for one operator, call, index or separator: its node, and its level of the
/// recursion.
const BYTES_PER_SIGN: usize = 1024;

/// Returns an estimate of the most memory that [`compile`] takes for a source. The allocator of the Lua state does not
/// see that memory, so it must be checked before. Signs in strings and comments count too.
pub(crate) fn memory_bytes(source: &[u8]) -> usize {
    let signs = source.iter().filter(|byte| byte.is_ascii_punctuation() && !b"_)]}".contains(byte)).count();
    // A number needs no space before `and` and `or`, so only their ends are certain.
    let is_end = |two: &[u8]| two == b"nd" || two == b"or";
    let is_word = |three: &&[u8]| is_end(&three[..2]) && !three[2].is_ascii_alphanumeric();
    (signs + source.windows(3).filter(is_word).count()).saturating_mul(BYTES_PER_SIGN)
}

/// Returns bytecode. A syntax error is encoded in it, and reported when it is loaded.
pub(crate) fn compile(source: &[u8]) -> Result<Vec<u8>, String> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(format!("the source is longer than {SOURCE_BYTES_MAX} bytes"));
    }
    if source.len() <= INLINE_BYTES_MAX {
        return Ok(compile_here(source));
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name("lua-compile".to_owned())
            .stack_size(source.len() * STACK_BYTES_PER_BYTE)
            .spawn_scoped(scope, || compile_here(source))
            .map_err(|error| format!("cannot start the compiler: {error}"))?;
        Ok(thread.join().expect("the compiler does not panic"))
    })
}

fn compile_here(source: &[u8]) -> Vec<u8> {
    // After a first statement, Luau ignores comments such as `--!optimize 2`.
    let source = [b"do end ", &*crate::dialect::translate(source)].concat();
    // Optimizations assume Luau's own libraries, and can make bytecode much larger than its source.
    let mut options = ffi::lua_CompileOptions::default();
    options.optimizationLevel = 0;
    let mut length = 0;
    // SAFETY: the compiler catches its own exceptions, and returns `length` bytes from `malloc`.
    unsafe {
        let code =
            ffi::luau_compile_(source.as_ptr().cast(), source.len(), &raw mut options, &raw mut length);
        assert!(!code.is_null(), "out of memory");
        let bytecode = std::slice::from_raw_parts(code.cast::<u8>(), length).to_vec();
        libc::free(code.cast());
        bytecode
    }
}
