//! Jobs on clusters of real nodes. Each task gets exactly one result, whatever happens to the nodes.

mod faults;
mod many;
mod real;
mod refused;
mod results;
mod unfit;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::stage::Cluster;
use crate::support::{HttpResponse, Node, eventually};

/// Returns a job of `count` tasks that run `program`. The tasks request almost no CPU, so CPU does not limit placement.
fn job(count: u32, program: &[&str]) -> Value {
    json!({ "template": "warm", "inputs": { "count": count }, "work": { "exec": program }, "cpu_millis": 1 })
}

/// Returns `job` with the fields of `more` added.
fn with(mut job: Value, more: Value) -> Value {
    job.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    job
}

fn submit(node: &Node, job: &Value) -> HttpResponse {
    node.http("POST", "/v1/jobs", job.to_string().as_bytes())
}

/// Submits a job, asserts that it is accepted, and returns its ID.
fn submit_ok(node: &Node, job: &Value) -> String {
    let response = submit(node, job);
    assert_eq!(response.status, 200, "{response:?}");
    response.json()["job"]["id"].as_str().unwrap().to_owned()
}

/// Returns the job, or `None` if the node responds with an error.
fn show(node: &Node, id: &str) -> Option<Value> {
    let response = node.http("GET", &format!("/v1/jobs/{id}"), b"");
    (response.status == 200).then(|| response.json())
}

fn counts(job: &Value) -> [u64; 4] {
    ["waiting", "placed", "succeeded", "failed"].map(|count| job["job"]["counts"][count].as_u64().unwrap())
}

/// Waits for the job to finish and returns its final state.
fn ended(node: &Node, id: &str) -> Value {
    let mut last = Value::Null;
    eventually(&format!("job {id} ends"), || {
        last = show(node, id).unwrap_or_default();
        last["job"]["is_ended"] == true
    });
    last
}

/// Returns all available results in task order.
fn results(node: &Node, id: &str) -> Vec<Value> {
    let response = node.http("GET", &format!("/v1/jobs/{id}/results"), b"");
    assert_eq!(response.status, 200, "{response:?}");
    lines(&response)
}

/// Parses a chunked body of JSON lines.
fn lines(response: &HttpResponse) -> Vec<Value> {
    let (mut body, mut rest) = (String::new(), response.body.as_str());
    while let Some((size, after)) = rest.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).unwrap_or_else(|error| panic!("{error}: {size:?}"));
        body.push_str(&after[..size]);
        rest = after[size..].strip_prefix("\r\n").unwrap_or_default();
    }
    body.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Asserts that each task in `0..count` has exactly one result, and that `is_right` accepts it.
fn check(results: &[Value], count: u32, is_right: impl Fn(u32, &Value) -> bool) {
    let tasks: BTreeSet<u64> = results.iter().map(|result| result["task"].as_u64().unwrap()).collect();
    assert_eq!((results.len(), tasks.len()), (count as usize, count as usize));
    for result in results {
        let task = u32::try_from(result["task"].as_u64().unwrap()).unwrap();
        assert!(task < count && is_right(task, result), "{result}");
    }
}

/// Starts three voters with fake engines, and replicates the template `warm` to all of them.
fn fakes(name: &str) -> Cluster {
    fakes_of(name, 3, 3)
}

/// Like `fakes`, with the given number of nodes and voters.
fn fakes_of(name: &str, nodes: usize, voters: usize) -> Cluster {
    let cluster = Cluster::with_fakes(name, nodes, voters);
    cluster.template(0, "warm");
    // Submit a long-running job whose `replicas` setting copies the template to every node.
    let waits = with(job(1, &["sleep", "600000"]), json!({ "replicas": nodes }));
    let id = submit_ok(cluster.node(0), &waits);
    eventually("all nodes have the whole template", || {
        let explained = cluster.node(0).json(&["explain", "warm"]);
        explained["nodes"].as_array().unwrap().iter().filter(|node| node["settled_percent"] == 100).count() == nodes
    });
    cluster.node(0).http("POST", &format!("/v1/jobs/{id}/cancel"), b"");
    cluster.node(0).http("DELETE", &format!("/v1/jobs/{id}"), b"");
    cluster
}
