//! Fuzz target that passes each input to `node::fuzzing::firewall`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| node::fuzzing::firewall(bytes));
