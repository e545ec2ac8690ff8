//! Checks the OpenAPI document against the checked-in copy and against a running node.

use std::path::Path;

use server::openapi_json;

use crate::support::Node;

#[test]
fn the_description_in_the_repository_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/openapi.json");
    if std::env::var_os("FARFORK_UPDATE").is_some() {
        std::fs::write(&path, openapi_json()).unwrap();
    }
    let kept = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        kept == openapi_json(),
        "docs/openapi.json is out of date: run this test with FARFORK_UPDATE=1 and review the changes"
    );
}

#[test]
fn operations_have_unique_ids_and_error_responses() {
    let described: serde_json::Value = serde_json::from_str(&openapi_json()).unwrap();
    let mut names = std::collections::BTreeSet::new();
    for (path, methods) in described["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let name = operation["operationId"].as_str().unwrap_or_default();
            assert!(!name.is_empty() && names.insert(name), "{method} {path} has an empty or duplicate ID: {name:?}");
            for status in ["4XX", "5XX"] {
                let answer = &operation["responses"][status]["content"]["application/json"]["schema"]["$ref"];
                assert_eq!(answer, "#/components/schemas/ErrorAnswer", "{method} {path}: {status}");
            }
        }
    }
}

#[test]
fn a_node_describes_every_route_that_it_has() {
    let node = Node::start("");
    let described = node.http("GET", "/v1/openapi.json", b"").json();
    let paths = described["paths"].as_object().unwrap();
    assert_eq!(paths.len(), 102, "{:?}", paths.keys());
    for (path, methods) in paths {
        for method in methods.as_object().unwrap().keys() {
            let answer = node.http(
                &method.to_uppercase(),
                &path
                    .replace("/v1/events", "/v1/events?follow=false")
                    .replace("{id}", "0000")
                    .replace("{verb}", "cordon")
                    .replace("{task}", "0"),
                b"",
            );
            assert!(!answer.body.contains("UNKNOWN_ROUTE") && answer.status != 405, "{method} {path}: {answer:?}");
        }
    }
}
