//! Fuzz target that passes each input to `dockerfile::fuzzing::context`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| dockerfile::fuzzing::context(bytes));
