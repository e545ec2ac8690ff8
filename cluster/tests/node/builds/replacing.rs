//! A build that replaces a template while it is being forked.

use std::collections::BTreeSet;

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
        let mut command = nodes[0].command(&["template", "build", "app", ".", "--memory", ["128MiB", "160MiB"][round % 2]]);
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
    replace_while_forking(&[&linux::node(&[])]);
}

#[test]
fn real_forks_succeed_while_a_cluster_replaces_their_template() {
    let mut cluster = Cluster::unstarted("replacing", 2);
    cluster.node_args = vec![linux::cpu(), "--suspect-after=10s".to_owned()];
    let cluster = cluster.joined(2);
    replace_while_forking(&[cluster.node(0), cluster.node(1)]);
}
