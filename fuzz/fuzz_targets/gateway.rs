//! See `e2b::fuzzing::gateway`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| e2b::fuzzing::gateway(bytes));
