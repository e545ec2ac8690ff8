//! Runs `bench targets --quick`, to check that every row can be measured. Needs `make guest`, and `farfork` next to `bench`.

use std::process::Command;

#[test]
fn every_row_is_on_the_page_or_left_out_with_a_reason() {
    let directory = tempfile::tempdir().unwrap();
    let page = directory.path().join("targets.html");
    let mut bench = Command::new(env!("CARGO_BIN_EXE_bench"));
    let status = bench.args(["targets", "--quick", "--report"]).arg(&page).env("TMPDIR", directory.path()).status().unwrap();
    assert!(status.success(), "bench targets exited with {status}");
    let page = std::fs::read_to_string(page).unwrap();
    for row in 1..=9 {
        assert!(
            page.contains(&format!(">X{row}<")) || (7..=8).contains(&row) && page.contains("X8: left out: "),
            "row X{row} is missing: {page}"
        );
    }
}
