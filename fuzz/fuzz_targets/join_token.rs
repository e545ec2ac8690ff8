//! Fuzz target that passes each input to `coordinator::fuzzing::token`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| coordinator::fuzzing::token(bytes));
