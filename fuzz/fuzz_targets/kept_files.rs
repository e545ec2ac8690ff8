//! Fuzz target that passes each input to `jobs::fuzzing::files`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| jobs::fuzzing::files(bytes));
