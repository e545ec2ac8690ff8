//! See `farfork::cli::fuzzing::manifests`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| farfork::cli::fuzzing::manifests(bytes));
