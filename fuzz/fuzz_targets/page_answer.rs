//! Fuzz target that passes each input to `pages::fuzzing::answer`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pages::fuzzing::answer(bytes));
