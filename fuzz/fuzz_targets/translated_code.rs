//! Fuzz target that passes each input to `x86::fuzzing::translated_code`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| x86::fuzzing::translated_code(bytes));
