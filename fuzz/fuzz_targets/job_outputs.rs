//! See `coordinator::jobs::fuzzing::outputs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| coordinator::jobs::fuzzing::outputs(bytes));
