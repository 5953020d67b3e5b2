//! `Core` only routes events to its parts: a new method belongs on the part that owns the state.

use super::{SourceFile, closing_brace, functions, source_files, without_test_modules};

const CORE_METHODS_MAX: usize = 180;

/// Counts the functions in the `impl Core` blocks of a file, outside of tests.
fn core_methods(file: &SourceFile) -> usize {
    let code = without_test_modules(&file.code);
    let in_block = |(start, header): (usize, &str)| {
        let end = closing_brace(&code, start + header.len() - 1).expect("the block ends");
        functions(&code[start..=end]).len()
    };
    code.match_indices("impl Core {").map(in_block).sum()
}

#[test]
fn core_has_few_methods() {
    let files = source_files();
    let product = files.iter().filter(|file| file.is_under("engine/core/src") && !file.is_outside_driver());
    let methods: usize = product.map(core_methods).sum();
    assert!(methods > 0, "no `impl Core` was found");
    assert!(
        methods <= CORE_METHODS_MAX,
        "`Core` has {methods} methods, at most {CORE_METHODS_MAX}; move some to its parts"
    );
}

#[test]
fn only_methods_of_core_are_counted() {
    let text = "impl Core {\n fn a() {}\n // fn b() {}\n}\nimpl CoreConfig { fn c() {} }\nimpl Core { pub fn d() {} }\n\
                #[cfg(test)]\nimpl Core { fn e() {} }\n";
    assert_eq!(core_methods(&SourceFile::new("engine/core/src/core.rs", text)), 2);
}
