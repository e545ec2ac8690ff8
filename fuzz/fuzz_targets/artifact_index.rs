//! Fuzz target that passes each input to `artifact::fuzzing::index`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| artifact::fuzzing::index(bytes));
