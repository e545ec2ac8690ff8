//! A build that replaces a template while it is being forked.

use std::collections::BTreeSet;

use super::{build, steps_run};
use crate::cluster::stage::Cluster;
use crate::linux;
use crate::stored::Stored;
use crate::support::{Node, ids};

const REPLACEMENTS: usize = 20;

/// Moves the name `app` back and forth between two cached builds, while every node forks it.
fn replace_while_forking(nodes: &[&Node]) {
    let context = tempfile::tempdir().unwrap();
    let shown = |node: &Node| node.json(&["template", "show", "app"])["image"]["memory_bytes"].as_u64();
    let replace = |round: usize| {
        let mut command = nodes[0].command(&["template", "build", "app", ".", "--ram", ["128MiB", "160MiB"][round % 2]]);
        let output = command.current_dir(context.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let earlier = [160 << 20, 128 << 20][round % 2];
        nodes.iter().for_each(|node| assert_ne!(shown(node), Some(earlier), "a node still has the earlier build"));
    };
    std::fs::write(context.path().join("Dockerfile"), "FROM scratch").unwrap();
    (0..2).for_each(replace);
    let mut forked = BTreeSet::new();
    std::thread::scope(|scope| {
        let replacing = scope.spawn(|| (0..REPLACEMENTS).for_each(replace));
        for node in nodes.iter().cycle().take_while(|_| !replacing.is_finished()) {
            let answer = node.json(&["fork", "app"]);
            forked.insert(answer["image"]["memory_bytes"].as_u64().unwrap() >> 20);
            node.json(&["kill", &ids(&answer["children"])[0]]);
        }
    });
    assert_eq!(forked, [128, 160].into());
    for node in nodes {
        assert_eq!(node.json(&["fork", "app"])["image"]["memory_bytes"], 160 << 20);
        let names = Stored::of(node.path()).names();
        assert!(names.iter().all(|name| name == "app" || name.starts_with("cache.")), "{names:?}");
    }
}

#[test]
fn real_forks_succeed_while_a_node_replaces_their_template() {
    let node = linux::node(&[]);
    replace_while_forking(&[&node]);
    node.json(&["kill", "--all"]);
    node.json(&["template", "prune"]);
    let images = node.json(&["image", "ls"])["images"].take();
    assert!(images.as_array().unwrap().iter().all(|image| image["memory_bytes"] == 160 << 20), "{images}");
}

#[test]
fn real_forks_succeed_while_a_cluster_replaces_their_template() {
    let mut cluster = Cluster::unstarted("replacing", 2);
    cluster.node_args = vec![linux::cpu(), "--suspect-after=10s".to_owned()];
    let cluster = cluster.joined(2);
    replace_while_forking(&[cluster.node(0), cluster.node(1)]);
}

#[test]
fn real_repeated_build_stores_a_name_that_was_only_published() {
    let (mut cluster, context) = (Cluster::unstarted("replacing", 1), tempfile::tempdir().unwrap());
    cluster.node_args = vec![linux::cpu(), "--template-copies=1".to_owned()];
    let mut cluster = cluster.joined(1);
    steps_run(&build(cluster.node(0), "app", context.path(), "FROM scratch", &[]));
    let name_file = cluster.node(0).path().join("data/store/default/names/app.json");
    cluster.crash(0);
    std::fs::remove_file(&name_file).unwrap();
    cluster.start(0);
    cluster.wait_for_nodes(1, 1);
    assert_eq!(steps_run(&build(cluster.node(0), "app", context.path(), "FROM scratch", &[])), [""; 0]);
    assert!(name_file.exists());
}
