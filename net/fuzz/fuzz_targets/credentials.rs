//! Passes any bytes to the parsers of credentials and ACL rules.

#![no_main]

#[path = "../credentials_target.rs"]
mod credentials_target;
#[path = "../../../engine/node/src/frontends/http/login.rs"]
mod login;
#[allow(dead_code)] // permissions are not checked here
#[path = "../../../engine/machine/src/access/rules.rs"]
mod rules;

libfuzzer_sys::fuzz_target!(|data: &[u8]| credentials_target::credentials(data));
