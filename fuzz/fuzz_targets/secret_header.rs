//! Fuzz target that passes each input to `coordinator::fuzzing::secret_header`, which documents what is tested.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| coordinator::fuzzing::secret_header(bytes));
