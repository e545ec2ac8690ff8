//! Fuzz target that passes each input to `docker::fuzzing::request`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| docker::fuzzing::request(bytes));
