//! See `coordinator::jobs::fuzzing::files`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| coordinator::jobs::fuzzing::files(bytes));
