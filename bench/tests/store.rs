//! Runs `bench store` with tiny images, to check that every row can be measured. Needs `make guest`, and `farfork` next to `bench`.

use std::process::Command;

use serde_json::Value;

fn measure(rows: &[&str]) {
    let directory = tempfile::tempdir().unwrap();
    let json = directory.path().join("store.json");
    let mut bench = Command::new(env!("CARGO_BIN_EXE_bench"));
    let status = bench.args(["store", "--tiny", "--rows", &rows.join(","), "--json"]).arg(&json).status().unwrap();
    assert!(status.success(), "bench store exited with {status}");
    let report: Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    for id in rows {
        let has_verdict = |row: &Value| row["id"] == *id && row["met"].is_boolean() && row["p50"].is_number();
        assert!(report["results"].as_array().unwrap().iter().any(has_verdict), "row {id} is missing: {report}");
    }
}

#[test]
fn rows_of_one_node_are_measured() {
    measure(&["D1", "D2", "D3", "D7", "D9", "D10"]);
}

#[test]
fn rows_of_clusters_and_transfers_are_measured() {
    measure(&["D4", "D5", "D6", "D8", "X2"]);
}
