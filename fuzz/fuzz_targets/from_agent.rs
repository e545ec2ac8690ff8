//! Fuzz target that passes each input to `node::fuzzing::from_agent`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| node::fuzzing::from_agent(bytes));
