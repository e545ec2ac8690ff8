//! Fuzz target that passes each input to `vm::fuzzing::sent_patch`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| vm::fuzzing::sent_patch(bytes));
