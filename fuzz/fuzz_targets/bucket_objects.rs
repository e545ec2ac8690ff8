//! Fuzz target that passes each input to `bucket::fuzzing::objects`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| bucket::fuzzing::objects(bytes));
