//! Listing the templates of a whole cluster.

use serde_json::json;

use super::stage::Cluster;
use crate::support::{Node, eventually};

#[test]
fn cluster_listing_names_the_nodes_of_each_template() {
    let cluster = Cluster::with_fakes("listed", 2, 1);
    cluster.template(0, "first");
    cluster.template(1, "second");
    for node in [cluster.node(0), cluster.node(1)] {
        eventually("each template is listed with the node that saved it", || {
            let list = node.http("GET", "/v1/templates?cluster=true", b"").json();
            let is_on =
                |name: &str, node: &str| list["nodes"][name].as_array().is_some_and(|nodes| nodes.contains(&json!(node)));
            is_on("first", "node-0") && is_on("second", "node-1") && list["unheard"].is_null()
        });
        let default = node.http("GET", "/v1/templates", b"").json();
        assert!(default["templates"].is_array() && default["nodes"].is_null(), "{default}");
    }
}

#[test]
fn lone_node_ignores_the_cluster_parameter() {
    let node = Node::start("");
    let forked = node.json(&["fork", "--guest", "probe", "--memory", "16MiB"]);
    node.json(&["image", "save", forked["image"]["id"].as_str().unwrap(), "warm"]);
    let list = node.http("GET", "/v1/templates?cluster=true", b"").json();
    assert_eq!(list["templates"][0]["name"], "warm", "{list}");
    assert!(list["nodes"].is_null() && list["unheard"].is_null(), "{list}");
}
