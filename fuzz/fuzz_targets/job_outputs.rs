//! Fuzz target that passes each input to `coordinator::jobs::fuzzing::outputs`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| coordinator::jobs::fuzzing::outputs(bytes));
