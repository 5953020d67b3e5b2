//! `Core` and `Replica` only coordinate their parts: a new method belongs on the part that owns the state.

use super::{SourceFile, closing_brace, functions, source_files, without_test_modules};

const CORE_METHODS_MAX: usize = 100;
const REPLICA_METHODS_MAX: usize = 100;

/// Counts the functions in a file's `impl` blocks for a type, outside of tests.
fn methods_of(name: &str, file: &SourceFile) -> usize {
    let code = without_test_modules(&file.code);
    let in_block = |(start, header): (usize, &str)| {
        let end = closing_brace(&code, start + header.len() - 1).expect("the block ends");
        functions(&code[start..=end]).len()
    };
    code.match_indices(&format!("impl {name} {{")).map(in_block).sum()
}

fn assert_few_methods(name: &str, methods_max: usize) {
    let files = source_files();
    let product = files.iter().filter(|file| file.is_under("engine/core/src") && !file.is_outside_driver());
    let methods: usize = product.map(|file| methods_of(name, file)).sum();
    assert!(methods > 0, "no `impl {name}` was found");
    assert!(
        methods <= methods_max,
        "`{name}` has {methods} methods, at most {methods_max}; move some to its parts"
    );
}

#[test]
fn core_has_few_methods() {
    assert_few_methods("Core", CORE_METHODS_MAX);
}

#[test]
fn replica_has_few_methods() {
    assert_few_methods("Replica", REPLICA_METHODS_MAX);
}

#[test]
fn only_methods_of_core_are_counted() {
    let text = "impl Core {\n fn a() {}\n // fn b() {}\n}\nimpl CoreConfig { fn c() {} }\nimpl Core { pub fn d() {} }\n\
                #[cfg(test)]\nimpl Core { fn e() {} }\n";
    assert_eq!(methods_of("Core", &SourceFile::new("engine/core/src/core.rs", text)), 2);
}
