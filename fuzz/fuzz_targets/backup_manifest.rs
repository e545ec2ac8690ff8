//! Fuzz target that passes each input to `backup::fuzzing::manifest`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| backup::fuzzing::manifest(bytes));
