//! Fuzz target that passes each input to `store::fuzzing::image_file`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| store::fuzzing::image_file(bytes));
