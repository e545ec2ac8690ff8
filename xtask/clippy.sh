#!/usr/bin/env bash
# Cargo's RUSTC_WORKSPACE_WRAPPER for the tests. Clippy is rustc with more lints, so one pass compiles and lints a crate.
# This needs Bash: dash drops variables such as CARGO_BIN_EXE_farfork-chaos, whose names have a hyphen.
exec clippy-driver "$@" --deny warnings
