//! Fuzz target that passes each input to `router::testing::fuzz`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| router::testing::fuzz(bytes));
