//! Fuzz target that passes each input to `jobs::fuzzing::payload`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| jobs::fuzzing::payload(bytes));
