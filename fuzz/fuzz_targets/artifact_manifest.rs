//! Fuzz target that passes each input to `artifact::fuzzing::manifest`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| artifact::fuzzing::manifest(bytes));
