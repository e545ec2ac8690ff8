//! Fuzz target that passes each input to `e2b::fuzzing::gateway`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| e2b::fuzzing::gateway(bytes));
