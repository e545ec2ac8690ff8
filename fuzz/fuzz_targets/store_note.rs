//! Fuzz target that passes each input to `coordinator::fuzzing::store_note`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| coordinator::fuzzing::store_note(bytes));
