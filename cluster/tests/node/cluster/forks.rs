//! Placement of forks, and access to machines and templates through any node.

use std::collections::BTreeMap;

use serde_json::Value;

use super::stage::Cluster;
use crate::stored::{Archive, Stored};
use crate::support::{eventually, ids};

/// Counts the children on each node.
fn spread(cluster: &Cluster, response: &Value) -> BTreeMap<String, usize> {
    let names: BTreeMap<String, String> = {
        let list = cluster.list(0, false).unwrap();
        let nodes = list["nodes"].as_array().unwrap().clone();
        nodes.iter().map(|node| (node["id"].as_str().unwrap().to_owned(), node["name"].as_str().unwrap().to_owned())).collect()
    };
    let mut spread = BTreeMap::new();
    for child in response["children"].as_array().unwrap() {
        *spread.entry(names[child["node"].as_str().unwrap()].clone()).or_default() += 1;
    }
    spread
}

#[test]
fn forks_prefer_the_node_with_the_image() {
    let cluster = Cluster::new("forks", 3, 3);
    cluster.template(0, "warm");
    // The request goes to a node without the image. The children run on the node that has it.
    let forked = cluster.node(1).json(&["fork", "warm", "-n", "4", "--verify"]);
    assert_eq!(spread(&cluster, &forked), BTreeMap::from([("node-0".to_owned(), 4)]));
    let explained = cluster.node(2).json(&["explain", "warm", "-n", "4"]);
    let why: Vec<&str> = explained["nodes"].as_array().unwrap().iter().map(|node| node["why"].as_str().unwrap()).collect();
    assert!(
        why.iter().any(|why| why.contains("has the whole image"))
            && why.iter().any(|why| why.contains("other nodes are preferred")),
        "{why:?}"
    );
    let of_machine = cluster.node(2).json(&["explain", forked["children"][0]["id"].as_str().unwrap()]);
    assert_eq!((of_machine["runs_on"].clone(), &of_machine["image"]), ("node-0".into(), &explained["image"]));
    let by_digest = cluster.node(1).json(&["explain", explained["image"].as_str().unwrap()]);
    assert_eq!((by_digest["runs_on"].clone(), by_digest["nodes"].as_array().unwrap().len()), (Value::Null, 3));
    // Any node can list, show and kill the children.
    let all = ids(&forked["children"]);
    assert_eq!(cluster.node(2).machines(), all);
    assert_eq!(cluster.node(2).json(&["show", &all[0]])["machine"]["id"], all[0].as_str());
    assert_eq!(ids(&cluster.node(2).json(&["branch", &all[0], "-n", "2"])["children"]).len(), 2, "the branch is forwarded");
    cluster.node(2).json(&["kill", &all[0], &all[1]]);
    let unknown = cluster.node(2).cli(&["show", "01234567-89ab-7def-8123-456789abcdef", "--output", "json"]);
    assert_eq!((unknown.code, &*unknown.error_code()), (Some(4), "UNKNOWN_ID"));
    // Once the node with the image is cordoned, children start on another node and fetch their memory on demand. When that node
    // has fetched the whole image, it becomes a holder of the image too.
    cluster.node(1).json(&["node", "cordon", "node-0"]);
    let away = cluster.node(0).json(&["fork", "warm", "-n", "6", "--verify"]);
    let on = spread(&cluster, &away);
    assert!(on.values().sum::<usize>() == 6 && !on.contains_key("node-0"), "{on:?}");
    let host: usize = on.keys().next().unwrap().strip_prefix("node-").unwrap().parse().unwrap();
    eventually("the image has settled on the other node", || {
        let explained = cluster.node(2).json(&["explain", "warm"]);
        let nodes = explained["nodes"].as_array().unwrap().clone();
        nodes.iter().any(|node| node["name"] == format!("node-{host}") && node["settled_percent"] == 100)
    });
    // A drained node holds no images, and the template is still available on the new holder.
    cluster.node(1).json(&["node", "drain", "node-0"]);
    eventually("the node is drained", || cluster.node(1).cli(&["node", "ls"]).out.contains("up, drained"));
    eventually("the drained node has no images", || cluster.row(1, 0)["images"] == 0);
    assert_eq!(cluster.node(0).json(&["fork", "warm", "--verify"])["children"].as_array().unwrap().len(), 1);
    cluster.node(2).json(&["kill", "--all"]);
    assert!(cluster.node(1).machines().is_empty());
    // A request beyond the cluster's capacity is rejected.
    let too_many = cluster.node(1).cli(&["fork", "warm", "--memory-limit", "1024GiB", "--output", "json"]);
    assert_eq!((too_many.code, &*too_many.error_code()), (Some(4), "NO_PLACE"), "{too_many:?}");
    // Removing a template removes its name on all nodes at once. Its image is released later, when nothing refers to it.
    cluster.node(2).json(&["template", "rm", "warm"]);
    let gone = cluster.node(1).cli(&["fork", "warm", "--output", "json"]);
    assert_eq!((gone.code, &*gone.error_code()), (Some(4), "UNKNOWN_TEMPLATE"), "{gone:?}");
}

/// A node registers its templates in the background after startup. A fork on another node must succeed during that time too.
#[test]
fn template_of_a_just_restarted_node_is_forked_on_another_node() {
    let mut cluster = Cluster::new("started", 2, 1);
    cluster.template(0, "warm");
    cluster.crash(0);
    cluster.start(0);
    eventually("there is a quorum", || cluster.list(1, false).is_some());
    let forked = cluster.node(1).json(&["fork", "warm", "--on", "node-1"]);
    assert_eq!(spread(&cluster, &forked), BTreeMap::from([("node-1".to_owned(), 1)]));
}

#[test]
fn forks_run_on_the_named_node() {
    let cluster = Cluster::new("named", 3, 3);
    cluster.template(0, "warm");
    // One node gets the request, a second has the image, and a third runs the children.
    let there = cluster.node(1).json(&["fork", "warm", "-n", "3", "--on", "node-2", "--verify"]);
    assert_eq!(spread(&cluster, &there), BTreeMap::from([("node-2".to_owned(), 3)]));
    assert_eq!(there["on"]["address"], cluster.address(2));
    // More cases: `--on` with an address or an ID, forking a machine that only its own node knows, and `--on` naming the node
    // that gets the request.
    let machine = ids(&there["children"])[0].clone();
    let here = cluster.node(2).json(&["fork", &machine, "--on", &cluster.address(0)]);
    assert_eq!(spread(&cluster, &here), BTreeMap::from([("node-0".to_owned(), 1)]));
    assert!(here["freeze"]["stall_us"].is_u64(), "{here}");
    let id = cluster.row(0, 1)["id"].as_str().unwrap().to_owned();
    let guest = ["fork", "--guest", "probe", "--ram", "16MiB", "-n", "2", "--verify", "--on", &id[28..]];
    let guest = cluster.node(0).json(&guest);
    assert_eq!(spread(&cluster, &guest), BTreeMap::from([("node-1".to_owned(), 2)]));
    let own = cluster.node(1).json(&["fork", "warm", "--on", "node-1"]);
    assert_eq!(ids(&own["children"]).len(), 1);
    assert_eq!(cluster.node(0).machines().len(), 7);
    // Each reason for refusing a fork with `--on` has its own error code.
    let refused = |on: &str| {
        let said = cluster.node(0).cli(&["fork", "warm", "--on", on, "--output", "json"]);
        assert_eq!(said.code, Some(4), "{said:?}");
        said.error_code()
    };
    assert_eq!(refused("node-9"), "UNKNOWN_NODE");
    let none = serde_json::json!({"from": {"template": "warm"}, "count": 0, "on": "node-2"}).to_string();
    cluster.node(0).http("POST", "/v1/forks", none.as_bytes()).refused(400, "BAD_COUNT");
    cluster.node(0).json(&["node", "cordon", "node-2"]);
    assert_eq!(refused("node-2"), "REFUSED");
    assert_eq!(cluster.node(0).machines().len(), 7);
}

/// A restarted node finds its templates in its store and reports them to the cluster.
#[test]
fn template_survives_a_restart_of_its_only_node() {
    let mut cluster = Cluster::new("again", 3, 3);
    cluster.template(2, "warm");
    cluster.crash(2);
    cluster.start(2);
    // Fork immediately: the caller must not notice that the template is not registered yet.
    let forked = cluster.node(2).cli(&["fork", "warm", "-n", "2"]);
    assert_eq!(forked.code, Some(0), "{forked:?}");
    assert_eq!(cluster.node(1).machines().len(), 2);
}

/// At first, only the node that built a template has its file. Draining that node copies the file to another node.
#[test]
fn template_outlives_the_node_that_built_it() {
    let mut cluster = Cluster::new("left", 3, 3);
    cluster.template(2, "warm");
    cluster.node(0).json(&["node", "drain", "node-2"]);
    let stored = |host: usize| cluster.node(host).json(&["template", "ls"])["templates"].as_array().unwrap().len();
    eventually("the drained node has no images", || cluster.row(0, 2)["images"] == 0);
    eventually("another node has the template's file", || stored(0) + stored(1) == 1);
    cluster.crash(2);
    for host in [0, 1] {
        cluster.crash(host);
    }
    for host in [0, 1] {
        cluster.start(host);
    }
    eventually("the template can be forked", || cluster.node(0).cli(&["fork", "warm"]).code == Some(0));
}

/// The name of a template that was lost with its node does not block importing a backup.
#[test]
fn lost_template_can_be_imported_under_its_name() {
    let mut cluster = Cluster::new("lost", 3, 3);
    cluster.template(2, "warm");
    let another = cluster.node(2).json(&["fork", "--guest", "probe", "--ram", "32MiB"]);
    cluster.node(2).json(&["image", "save", another["image"]["id"].as_str().unwrap(), "other"]);
    let files = tempfile::tempdir().unwrap();
    let file = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
    for name in ["warm", "other"] {
        assert_eq!(cluster.node(2).cli(&["template", "export", name, &file(name)]).code, Some(0));
    }
    let import =
        |cluster: &Cluster, of: &str| cluster.node(0).cli(&["template", "import", "warm", &file(of), "--output", "json"]);
    assert_eq!(import(&cluster, "warm").error_code(), "NAME_TAKEN", "the template still exists");
    cluster.crash(2);
    eventually("no node has the template", || import(&cluster, "other").err.contains("no node that is up"));
    assert_eq!(
        cluster.node(0).json(&["template", "ls"])["templates"],
        serde_json::json!([]),
        "the failed import leaves nothing"
    );
    let again = import(&cluster, "warm");
    assert_eq!(again.code, Some(0), "{again:?}");
    assert_eq!(cluster.node(1).cli(&["fork", "warm"]).code, Some(0));
}

/// While a node is down, its template is removed and the name is reused. The node then returns with the old template's file.
#[test]
fn stale_template_file_is_renamed() {
    let mut cluster = Cluster::new("old", 3, 3);
    cluster.template(2, "warm");
    cluster.crash(2);
    eventually("the name is free", || cluster.node(0).cli(&["template", "rm", "warm"]).code == Some(0));
    let another = cluster.node(0).json(&["fork", "--guest", "probe", "--ram", "32MiB"]);
    cluster.node(0).json(&["image", "save", another["image"]["id"].as_str().unwrap(), "warm"]);
    cluster.start(2);
    let names = |host: usize| {
        let templates = cluster.node(host).json(&["template", "ls"])["templates"].as_array().unwrap().clone();
        templates.iter().map(|template| template["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    eventually(
        "the stale file is renamed",
        || matches!(&names(2)[..], [name] if name.starts_with("default/warm.old-") || name.starts_with("warm.old-")),
    );
    // Draining node 0 moves the current template to node 2, which stores it under the name that the stale file had.
    cluster.node(1).json(&["node", "cordon", "node-1"]);
    cluster.node(1).json(&["node", "drain", "node-0"]);
    eventually("both files are stored", || names(2).len() == 2);
}

/// A template whose image was evicted from memory is loaded from its file again when no other node has it.
#[test]
fn template_is_reloaded_from_its_file_when_other_holders_are_gone() {
    let mut cluster = Cluster::new("reload", 3, 3);
    cluster.template(0, "warm");
    cluster.crash(0);
    cluster.start(0);
    eventually("the template is loaded", || cluster.node(1).cli(&["fork", "warm"]).code == Some(0));
    cluster.node(1).json(&["kill", "--all"]);
    cluster.node(1).json(&["node", "cordon", "node-1"]);
    cluster.node(1).json(&["node", "drain", "node-0"]);
    eventually("only node-2 has the image in memory", || cluster.row(1, 0)["images"] == 0);
    cluster.node(1).json(&["node", "undrain", "node-0"]);
    cluster.crash(2);
    eventually("the template is loaded again", || cluster.node(1).cli(&["fork", "warm"]).code == Some(0));
}

#[test]
fn template_with_a_corrupt_manifest_is_reported_on_every_node_and_replaced_by_an_import() {
    corrupt_template_is_reported_and_replaced("damaged", false);
}

#[test]
fn template_with_a_corrupt_extent_is_reported_after_a_scrub_and_replaced_by_an_import() {
    corrupt_template_is_reported_and_replaced("scrubbed", true);
}

fn corrupt_template_is_reported_and_replaced(name: &str, is_in_extent: bool) {
    let mut cluster = Cluster::new(name, 2, 1);
    cluster.template(1, "warm");
    let files = tempfile::tempdir().unwrap();
    let backup = files.path().join("backup").to_str().unwrap().to_owned();
    // Export through a node that does not have the file.
    assert_eq!(cluster.node(0).cli(&["template", "export", "warm", &backup]).code, Some(0));
    assert_eq!(cluster.node(0).json(&["template", "show", "warm"])["node"], "node-1");
    cluster.crash(1);
    let archive = Archive::open(backup.as_ref());
    Stored::of(cluster.directory(1)).flip(if is_in_extent { archive.cold_extent(0) } else { archive.digest });
    cluster.start(1);
    // A node reads the head of each manifest when it starts, but no extent.
    if is_in_extent {
        let scrubbed = cluster.node(1).http("POST", "/v1/store/scrub", b"");
        assert!(scrubbed.status == 200 && scrubbed.body.contains("warm"), "{scrubbed:?}");
    }
    eventually("the template is listed as damaged", || {
        cluster.node(0).json(&["template", "ls"])["elsewhere"][0]["damage"].is_string()
    });
    assert!(cluster.node(1).cli(&["template", "ls"]).out.contains("damaged"));
    eventually("no node offers the template", || (0..2).all(|at| cluster.row(at, 1)["images"] == 0));
    for host in 0..2 {
        for command in [&["fork", "warm"][..], &["run", "warm", "-n", "1", "--", "true"], &["template", "export", "warm", "-"]]
        {
            let said = cluster.node(host).cli(command);
            assert!(said.code == Some(4) && said.err.contains("template warm is damaged"), "{command:?}: {said:?}");
        }
    }
    assert_eq!(cluster.node(1).cli(&["template", "import", "warm", "/dev/null"]).code, Some(4));
    assert!(cluster.node(1).json(&["template", "show", "warm"])["damage"].is_string());
    cluster.node(1).json(&["template", "import", "warm", &backup]);
    assert_eq!(cluster.node(1).json(&["template", "ls"])["templates"].as_array().unwrap().len(), 1);
    cluster.node(1).json(&["fork", "warm"]);
    cluster.node(0).export("warm", &files.path().join("repaired"));
}
