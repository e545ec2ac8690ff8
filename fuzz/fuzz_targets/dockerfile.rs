//! Fuzz target that passes each input to `dockerfile::fuzzing::dockerfile`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| dockerfile::fuzzing::dockerfile(bytes));
