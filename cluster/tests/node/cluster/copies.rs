//! Copies of templates on the disks of several nodes.

use serde_json::{Value, json};

use super::stage::Cluster;
use crate::stored::{Archive, Stored};
use crate::support::{eventually, ids};

/// Starts a cluster that keeps two copies of each template, and notices failures quickly.
fn with_two_copies(name: &str, nodes: usize, voters: usize) -> Cluster {
    let mut cluster = Cluster::unstarted(name, nodes);
    cluster.node_args.extend(["--template-copies=2", "--suspect-after=2s"].map(str::to_owned));
    cluster.joined(voters)
}

/// Returns the hosts that hold all of the template `warm`, according to node `at`.
fn holders(cluster: &Cluster, at: usize) -> Vec<usize> {
    let explained: Value =
        serde_json::from_str(&cluster.node(at).cli(&["explain", "warm", "--output=json"]).out).unwrap_or_default();
    let settled = explained["nodes"].as_array().into_iter().flatten().filter(|node| node["settled_percent"] == 100);
    let mut hosts: Vec<usize> = settled.map(|node| node["name"].as_str().unwrap()["node-".len()..].parse().unwrap()).collect();
    hosts.sort_unstable();
    hosts
}

fn stored(cluster: &Cluster, host: usize) -> Stored {
    Stored::of(cluster.node(host).path())
}

#[test]
fn template_survives_the_loss_of_its_node_and_is_copied_again() {
    let mut cluster = with_two_copies("copies", 3, 3);
    cluster.template(0, "warm");
    let digest = stored(&cluster, 0).digest("warm");
    eventually("a second node holds the template", || holders(&cluster, 0).len() >= 2);

    cluster.crash(0);
    eventually("the lost copy is replaced", || holders(&cluster, 1) == [1, 2]);
    for host in [1, 2] {
        assert_eq!(stored(&cluster, host).digest("warm"), digest);
        cluster.node(host).json(&["fork", "warm", "--verify", "--on", &format!("node-{host}")]);
    }

    cluster.start(0);
    eventually("the restarted node announces its copy, although others hold the template", || {
        holders(&cluster, 1) == [0, 1, 2]
    });
    cluster.node(1).json(&["store", "gc", "--on", "node-0"]);
    assert_eq!([0, 1, 2].map(|host| stored(&cluster, host).names().len()), [0, 1, 1], "the surplus copy is trimmed");
    cluster.node(0).json(&["fork", "warm", "--on", "node-0"]);
    cluster.node(1).json(&["template", "rm", "warm"]);
    eventually("every copy is removed", || (0..3).all(|host| stored(&cluster, host).names().is_empty()));
}

#[test]
fn damaged_pack_is_repaired_from_the_other_copy() {
    let mut cluster = Cluster::unstarted("repaired", 2);
    cluster.node_args.push("--template-copies=2".to_owned());
    let mut cluster = cluster.joined(1);
    // Node 0 has the template only on disk, so it cannot serve it from memory once its copy is damaged.
    cluster.template(1, "warm");
    eventually("both nodes hold the template", || holders(&cluster, 0) == [0, 1] && holders(&cluster, 1) == [0, 1]);
    let exported = |cluster: &Cluster, host: usize| {
        let file = cluster.node(host).path().join(format!("{}.img", uuid::Uuid::now_v7()));
        cluster.node(host).export("warm", &file);
        file
    };
    let original = exported(&cluster, 0);
    let (extent, bytes) = (Archive::open(&original).cold_extent(0), std::fs::read(&original).unwrap());

    for host in [0, 1] {
        stored(&cluster, host).flip(extent);
        let scrubbed = cluster.node(host).json(&["store", "scrub"]);
        assert_eq!((&scrubbed["repaired"], &scrubbed["damaged"]), (&json!(["warm"]), &json!([])), "{scrubbed}");
        assert!(std::fs::read(exported(&cluster, host)).unwrap() == bytes, "the export of node {host} has changed");
    }

    let machine = ids(&cluster.node(0).json(&["fork", "--guest", "probe", "--ram", "16MiB"])["children"]).remove(0);
    assert_eq!(cluster.node(0).json(&["pause", &machine])["copies"].as_array().unwrap().len(), 2);
    let paused = stored(&cluster, 0).names().into_iter().find(|name| name.starts_with("paused.")).unwrap();
    stored(&cluster, 0).flip(stored(&cluster, 0).digest(&paused));
    let scrubbed = cluster.node(0).json(&["store", "scrub"]);
    assert_eq!((&scrubbed["corrupt_records"], &scrubbed["damaged"]), (&json!(1), &json!([])), "{scrubbed}");
    // The other copy is deleted by the resume, so the resume repairs what the guest has not read yet.
    stored(&cluster, 0).flip(extent);
    cluster.node(0).json(&["resume", &machine]);
    assert_eq!(cluster.node(0).json(&["store", "scrub"])["corrupt_records"], 0);
    cluster.node(0).json(&["kill", &machine]);

    // Without the other copy the damage stays, and the node stops offering the template. It repairs it when the other returns.
    cluster.crash(1);
    eventually("the other node is missed", || cluster.row(0, 1)["life"] != "up");
    cluster.node(0).json(&["store", "gc"]);
    stored(&cluster, 0).flip(extent);
    let said = cluster.node(0).cli(&["store", "scrub"]);
    assert_eq!(said.code, Some(4), "{said:?}");
    eventually("the damaged copy is withdrawn", || !holders(&cluster, 0).contains(&0));
    cluster.start(1);
    eventually("the repaired copy is announced", || holders(&cluster, 0) == [0, 1]);
    cluster.crash(1);
    cluster.node(0).json(&["fork", "warm", "--on", "node-0"]);
    assert!(std::fs::read(exported(&cluster, 0)).unwrap() == bytes, "the export has changed");
}

#[test]
fn cached_copy_is_dropped_when_the_store_is_short_of_space() {
    let mut cluster = Cluster::new("spare", 2, 1);
    cluster.template(0, "warm");
    cluster.template(1, "own");
    let limit = format!("--store-limit={}KiB", (stored(&cluster, 1).bytes() >> 10) + 64);
    cluster.crash(1);
    cluster.start_with(1, &[&limit, "--machine-memory=1GiB"]);
    eventually("the node is up again", || cluster.row(0, 1)["capacity"]["memory_bytes"] == 1 << 30);
    let child = ids(&cluster.node(0).json(&["fork", "warm", "--on", "node-1"])["children"]).remove(0);
    eventually("the node holds the template", || holders(&cluster, 0) == [0, 1]);
    cluster.node(0).json(&["kill", &child]);
    eventually("the unused copy is dropped", || holders(&cluster, 0) == [0]);
    assert_eq!(stored(&cluster, 1).names(), ["own"]);
}

#[test]
fn collection_frees_the_cached_copy_of_a_removed_template_at_once() {
    let cluster = Cluster::new("cached", 2, 1);
    cluster.template(0, "warm");
    let child = ids(&cluster.node(0).json(&["fork", "warm", "--on", "node-1"])["children"]).remove(0);
    eventually("the node holds the template", || holders(&cluster, 0) == [0, 1]);
    cluster.node(0).json(&["kill", &child]);
    let images_after_gc = || {
        cluster.node(1).json(&["store", "gc"]);
        cluster.node(1).json(&["image", "ls"])["images"].as_array().unwrap().len()
    };
    assert_eq!((images_after_gc(), stored(&cluster, 1).names().len()), (1, 0));
    cluster.node(0).json(&["template", "rm", "warm"]);
    assert_eq!((images_after_gc(), stored(&cluster, 1).bytes()), (0, 0));
}

#[test]
fn lost_copy_of_a_paused_machine_is_replaced_and_what_a_node_has_missed_is_deleted() {
    let mut cluster = with_two_copies("missed", 3, 1);
    cluster.node(0).json(&["node", "cordon", "node-0"]);
    cluster.template(1, "warm");
    let fork = |cluster: &Cluster| ids(&cluster.node(1).json(&["fork", "warm", "--on", "node-1"])["children"]).remove(0);
    let [kept, killed] = [fork(&cluster), fork(&cluster)];
    for machine in [&kept, &killed] {
        assert_eq!(cluster.node(1).json(&["pause", machine])["copies"].as_array().unwrap().len(), 2);
    }
    cluster.node(0).json(&["node", "uncordon", "node-0"]);
    cluster.crash(1);
    let copies = |cluster: &Cluster| -> Vec<Value> {
        let objects = cluster.node(0).json(&["store", "ls"])["objects"].as_array().unwrap().clone();
        objects.iter().filter(|object| object["kind"] == "paused").map(|object| object["nodes"].clone()).collect()
    };
    eventually("the lost copies are replaced", || copies(&cluster) == vec![json!(["node-2", "node-0"]); 2]);
    cluster.node(0).json(&["kill", &killed]);
    cluster.node(0).json(&["template", "rm", "warm"]);

    cluster.start(1);
    eventually("the node deletes what was removed", || stored(&cluster, 1).names().len() == 1);
    eventually("the node is back", || copies(&cluster) == [json!(["node-1", "node-2", "node-0"])]);
    cluster.node(0).json(&["store", "gc"]);
    assert_eq!((copies(&cluster), stored(&cluster, 0).names()), (vec![json!(["node-1", "node-2"])], vec![]));
    cluster.node(0).json(&["resume", &kept]);
    eventually("every file is deleted", || (0..3).all(|host| stored(&cluster, host).names().is_empty()));
}

#[test]
fn new_cluster_leaves_the_files_of_an_earlier_one_in_place() {
    let mut old = Cluster::new("earlier", 1, 1);
    old.template(0, "warm");
    let machine = ids(&old.node(0).json(&["fork", "warm"])["children"]).remove(0);
    let checkpoint = old.node(0).json(&["checkpoint", &machine])["template"].as_str().unwrap().to_owned();
    let taken = old.node(0).cli(&["snapshot", &machine, &format!("farfork-checkpoint.{}", "0".repeat(32)), "--output=json"]);
    assert_eq!(taken.error_code(), "NAME_TAKEN", "a template with such a name would be hidden");
    old.node(0).json(&["pause", &machine]);
    old.crash(0);

    let mut new = Cluster::new("later", 1, 1);
    new.crash(0);
    let store = |cluster: &Cluster| cluster.directory(0).join("data/store");
    std::fs::remove_dir_all(store(&new)).unwrap();
    std::fs::rename(store(&old), store(&new)).unwrap();
    new.start(0);
    let node = new.node(0);
    eventually("the node reports both files", || node.log().matches("the cluster does not know a file").count() == 2);
    node.json(&["store", "gc"]);
    assert_eq!(stored(&new, 0).names().len(), 3);
    assert!(stored(&new, 0).names().contains(&checkpoint));
    let shown = node.cli(&["store"]).out;
    assert!(shown.contains("2 files that this cluster does not know"), "{shown}");
    node.json(&["store", "gc", "--unknown"]);
    assert_eq!(stored(&new, 0).names(), ["warm"], "a template is of use in any cluster");
}
