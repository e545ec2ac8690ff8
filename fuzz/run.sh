#!/bin/sh
# Fuzzes each target for FUZZ_SECONDS (default 60), starting from its corpus. New inputs go to fuzz/found, crashes to
# fuzz/artifacts. To run one target: fuzz/run.sh head. Needs a C++ compiler. Works with the stable toolchain; the targets also
# work with cargo-fuzz.
set -eu
cd "$(dirname "$0")"
command -v c++ >/dev/null 2>&1 || { echo "error: a C++ compiler is missing (Debian package g++)" >&2; exit 1; }
host=$(rustc -vV | sed -n 's/^host: //p')
export RUSTFLAGS="--cfg fuzzing -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
-Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
-Cllvm-args=-sanitizer-coverage-trace-compares -Ccodegen-units=1 -Cdebug-assertions"
cargo build --quiet --release --target "$host" --target-dir target
for target in ${*:-$(basename -s .rs fuzz_targets/*.rs)}; do
    mkdir -p "found/$target" "artifacts/$target"
    echo "fuzzing $target for ${FUZZ_SECONDS:=60} s"
    status=0
    "target/$host/release/$target" "found/$target" "corpus/$target" -max_total_time="$FUZZ_SECONDS" -max_len=70000 \
        -rss_limit_mb=2048 -artifact_prefix="artifacts/$target/" -print_final_stats=1 >"found/$target.log" 2>&1 || status=$?
    tail -n 8 "found/$target.log"
    [ "$status" -eq 0 ] || failed="${failed:-} $target"
done
[ -z "${failed:-}" ] || { echo "error: these targets failed:$failed; see fuzz/found/TARGET.log and fuzz/artifacts" >&2; exit 1; }
