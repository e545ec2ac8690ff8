#!/bin/sh
# Cargo's RUSTC_WORKSPACE_WRAPPER for the tests. Clippy is rustc with more lints, so one pass compiles and lints a crate.
exec clippy-driver "$@" --deny warnings
