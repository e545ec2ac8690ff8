//! Fuzz target that passes each input to `farfork::cli::fuzzing::layer`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| farfork::cli::fuzzing::layer(bytes));
