//! See `coordinator::fuzzing::join_request`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| coordinator::fuzzing::join_request(bytes));
