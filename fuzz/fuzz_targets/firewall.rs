//! See `node::fuzzing::firewall`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| node::fuzzing::firewall(bytes));
