//! Fuzz target that passes each input to `farfork::cli::fuzzing::job_file`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| farfork::cli::fuzzing::job_file(bytes));
