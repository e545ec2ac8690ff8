//! Fuzz target that passes each input to `vm::fuzzing::changes`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| vm::fuzzing::changes(bytes));
