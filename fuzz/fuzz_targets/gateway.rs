//! See `farfork::cli::fuzzing::gateway`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| farfork::cli::fuzzing::gateway(bytes));
