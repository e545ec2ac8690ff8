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
fn template_on_two_other_nodes_is_listed_once() {
    let mut cluster = Cluster::unstarted("once", 3);
    cluster.node_args.push("--template-copies=2".to_owned());
    let cluster = cluster.joined(1);
    // A cordoned node gets no copies.
    cluster.node(0).json(&["node", "cordon", "node-0"]);
    cluster.template(1, "warm");
    let list = |host: usize| cluster.node(host).http("GET", "/v1/templates", b"").json();
    eventually("a second node has the template", || list(2)["templates"][0]["name"] == "warm");
    assert_eq!(list(0)["elsewhere"].as_array().unwrap().len(), 1);
}

#[test]
fn lone_node_ignores_the_cluster_parameter() {
    let node = Node::start("");
    let forked = node.json(&["fork", "--guest", "probe", "--ram", "16MiB"]);
    node.json(&["image", "save", forked["image"]["id"].as_str().unwrap(), "warm"]);
    let list = node.http("GET", "/v1/templates?cluster=true", b"").json();
    assert_eq!(list["templates"][0]["name"], "warm", "{list}");
    assert!(list["nodes"].is_null() && list["unheard"].is_null(), "{list}");
}
