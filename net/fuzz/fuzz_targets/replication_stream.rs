//! Passes any bytes to the decoder of what a Redis server sends to its replica.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| engine_machine::machine::replay::stream::check(data));
