//! Validation and size limits of job requests.

use serde_json::json;

use super::{counts, ended, fakes, job, show, submit, submit_ok, with};
use crate::support::eventually;

#[test]
fn invalid_jobs_are_rejected_with_the_reason() {
    let cluster = fakes("jobs-j");
    let node = cluster.node(0);
    let plain = || job(3, &["true"]);
    let cases = [
        (json!({ "inputs": { "count": 0 } }), "the number of tasks is 0, but must be between 1 and 1000000"),
        (json!({ "inputs": { "count": 1_000_001 } }), "the number of tasks is 1000001"),
        (json!({ "inputs": { "list": [] } }), "the number of tasks is 0"),
        (json!({ "inputs": { "list": ["ok", "x".repeat(40_000)] } }), "input 1 has 40000 bytes, more than the limit of 32768"),
        (json!({ "work": { "exec": [] } }), "the command is empty"),
        (json!({ "work": { "exec": ["a\0b"] } }), "has a zero byte"),
        (json!({ "work": { "exec": ["echo", "x".repeat(70_000)] } }), "has more than 65536 bytes"),
        (json!({ "env": { "A=B": "c" } }), "\"A=B\" is not a valid environment variable name"),
        (json!({ "replicas": 0 }), "replicas is 0, but must be between 1 and 16"),
        (json!({ "max_parallel": 0 }), "max_parallel is 0"),
        (json!({ "memory_bytes": 0 }), "memory_bytes is 0"),
        (json!({ "deadline_ms": 0 }), "deadline_ms is 0"),
        (json!({ "key": "" }), "key must have 1 to 128 bytes"),
        (json!({ "name": "two\nlines" }), "name must have 1 to 64 bytes"),
        (json!({ "output_limit_bytes": 17 << 20 }), "the limit of a task's output in bytes is"),
        (json!({ "files": "no base64" }), "files: "),
        (
            json!({ "inputs": { "list": [r#"{"a":1}"#, r#"{"A":1}"#] }, "work": { "exec": ["echo", "{input.a}"] } }),
            "task 1: {input.a} cannot be filled in",
        ),
        (json!({ "inputs": { "list": ["text"] }, "json_inputs": true }), "input 0 is not JSON"),
        (json!({ "egress": { "deny": ["0.0.0.0/0"] } }), "egress rules need a network"),
        (json!({ "network": true, "egress": { "deny": ["nonsense"] } }), "nonsense"),
    ];
    for (more, what) in cases {
        let response = submit(node, &with(plain(), more.clone()));
        response.refused(400, "BAD_REQUEST");
        assert!(response.json()["error"]["message"].as_str().unwrap().contains(what), "{response:?}");
    }
    for bad in ["", "[]", "{", "{\"template\":\"warm\"}"] {
        node.http("POST", "/v1/jobs", bad.as_bytes()).refused(400, "BAD_JSON");
    }
    submit(node, &with(plain(), json!({ "what": "else" }))).refused(400, "BAD_JSON");
    submit(node, &with(plain(), json!({ "template": "none" }))).refused(404, "UNKNOWN_TEMPLATE");
    let offline = submit(node, &with(plain(), json!({ "network": true })));
    assert_eq!(offline.json()["error"]["message"], "no node can give tasks a network", "{offline:?}");
    // Send an input of ten million bytes, then a body over the size limit.
    let long = with(plain(), json!({ "inputs": { "list": ["x".repeat(10_000_000)] } }));
    submit(node, &long).refused(400, "BAD_REQUEST");
    let giant = with(plain(), json!({ "files": "x".repeat(65 << 20) }));
    submit(node, &giant).refused(413, "BODY_TOO_LARGE");
    for (method, path) in
        [("GET", ""), ("POST", "/cancel"), ("DELETE", ""), ("GET", "/results"), ("GET", "/events"), ("GET", "/tasks/0")]
    {
        node.http(method, &format!("/v1/jobs/0000abcd{path}"), b"").refused(404, "UNKNOWN_JOB");
        node.http(method, &format!("/v1/jobs/xyz{path}"), b"").refused(400, "BAD_ID");
    }
    let id = submit_ok(node, &plain());
    ended(node, &id);
    node.http("GET", &format!("/v1/jobs/{id}/tasks/3"), b"").refused(404, "UNKNOWN_JOB");
    node.http("GET", &format!("/v1/jobs/{id}/tasks/x"), b"").refused(400, "BAD_REQUEST");
    // Node-to-node routes are closed to other callers.
    for (method, path) in [("PUT", "outputs"), ("POST", "outputs/read"), ("GET", "jobs/00000000-0000-0000-0000-000000000000")] {
        node.http(method, &format!("/v1/between/{path}"), b"").refused(403, "FORBIDDEN");
    }
    assert!(!node.log().contains("panicked"));
}

#[test]
fn million_inputs_are_accepted_and_survive_a_restart() {
    let mut cluster = fakes("jobs-k");
    let inputs: Vec<String> = (0..1_000_000).map(|number| number.to_string()).collect();
    let request =
        with(job(1, &["echo", "{input}"]), json!({ "inputs": { "list": inputs }, "max_parallel": 100, "replicas": 3 }));
    let id = submit_ok(cluster.node(0), &request);
    eventually("some tasks have finished", || show(cluster.node(1), &id).is_some_and(|job| counts(&job)[2] > 100));
    for host in 0..3 {
        cluster.crash(host);
    }
    for host in 0..3 {
        cluster.start(host);
    }
    eventually("the job is recovered", || show(cluster.node(2), &id).is_some_and(|job| job["job"]["tasks"] == 1_000_000));
    // On a busy host the request can time out while the nodes load the inputs.
    let mut cancelled = None;
    eventually("the job is cancelled", || {
        cancelled.insert(cluster.node(2).http("POST", &format!("/v1/jobs/{id}/cancel"), b"")).status == 200
    });
    let response = cancelled.unwrap();
    let [waiting, placed, succeeded, failed] = counts(&response.json());
    assert!((waiting, placed) == (0, 0) && succeeded > 100 && succeeded + failed == 1_000_000, "{response:?}");
}
