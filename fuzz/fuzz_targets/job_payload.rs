//! See `coordinator::jobs::fuzzing::payload`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| coordinator::jobs::fuzzing::payload(bytes));
