//! Fuzz target that passes each input to `coordinator::fuzzing::guest_mounts`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| coordinator::fuzzing::guest_mounts(bytes));
