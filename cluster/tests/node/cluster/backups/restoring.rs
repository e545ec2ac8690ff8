//! A restore says what it does, and keeps names unique.

use serde_json::json;

use super::{exported, json_with, names, refused, volume};
use crate::cluster::stage::Cluster;
use crate::support::ids;

#[test]
fn real_restore_can_be_rehearsed_and_gives_other_names() {
    let cluster = Cluster::new("renamed", 1, 1);
    let work = tempfile::tempdir().unwrap();
    let place = work.path().to_str().unwrap();
    let node = cluster.node(0);
    let restore = |code, more: &[&str]| json_with(node, code, &[&["restore", place], more].concat());
    let fork_work = || ids(&node.json(&["fork", "app", "--name", "work"])["children"]).remove(0);

    cluster.template(0, "app");
    volume(node, "data", 1);
    let yesterday = exported(node, "data");
    let machine = fork_work();
    node.json(&["pause", "work"]);
    node.json(&["user", "add", "ann", "--tenant", "default", "--level", "admin"]);
    let id = node.json(&["backup", place])["backup"]["id"].take();
    let listed = node.cli(&["backup", "ls", place, "--backup", id.as_str().unwrap()]).out;
    assert!(listed.lines().any(|line| line.contains(&machine) && line.contains("work")), "{listed}");

    // A machine cannot stand beside its original.
    let assert_original_is_in_the_way = || {
        let answer = restore(5, &["--only=work", "--as=copy"]);
        assert!(answer["skipped"][0]["cause"].to_string().contains("keeps its ID"), "{answer}");
    };
    assert_original_is_in_the_way();
    node.json(&["resume", "work"]);
    assert_original_is_in_the_way();
    node.json(&["pause", "work"]);
    assert_original_is_in_the_way();

    // A dry run changes nothing, and has the result of the restore.
    node.json(&["user", "rm", "ann"]);
    node.json(&["volume", "rm", "data"]);
    node.json(&["kill", "work"]);
    let chosen = ["--only=work", "--only=data", "--only=ann", "--only=app"];
    let mut rehearsed = restore(0, &[&chosen[..], &["--dry-run"]].concat());
    assert_eq!(names(&rehearsed["objects"]), ["ann", "data", machine.as_str()], "{rehearsed}");
    rehearsed["dry_run"] = json!(false);
    assert_eq!(restore(0, &chosen), rehearsed);

    node.json(&["user", "rm", "ann"]);
    assert_eq!(names(&restore(0, &["--tenant", "default"])["skipped"]), ["ann"], "a removed user stays removed");
    let said = node.cli(&["restore", place, "--only", "user:ann"]);
    assert!(said.out.contains("restored: user ann (admin in tenant default)"), "{said:?}");

    // The cluster's objects keep their names.
    node.json(&["volume", "rm", "data"]);
    volume(node, "data", 1);
    let today = exported(node, "data");
    node.json(&["kill", "work"]);
    let namesake = fork_work();
    for only in ["data", "work", "machine:work", machine.as_str()] {
        let answer = restore(5, &["--only", only]);
        assert!(answer["restored"] == json!({}) && answer["named_skipped"] == 1, "{only}: {answer}");
    }
    assert_eq!(restore(0, &[])["restored"], json!({}));

    for (only, name, cause) in [
        ("data", "team/data", "must stay in tenant"),
        ("data", "Not a name", "another name"),
        ("work", "beef", "could be read as an ID"),
        ("ann", "bob", "cannot be renamed"),
    ] {
        refused(node, &["restore", place, "--only", only, "--as", name], cause);
    }
    refused(node, &["restore", place, "--only=data", "--only=app", "--as=both"], "2 objects");
    assert_eq!(names(&restore(5, &["--only=work", "--no-passphrase"])["failed"]), [machine.as_str()]);

    for only in ["data", "app", "work"] {
        let name = format!("old-{only}");
        assert_eq!(names(&restore(0, &["--only", only, "--as", &name])["objects"]).len(), 1, "{only}");
        assert_eq!(restore(0, &["--only", only, "--as", &name])["restored"], json!({}), "{only}");
    }
    assert_eq!([exported(node, "old-data"), exported(node, "data")], [yesterday, today]);
    node.json(&["fork", "old-app"]);

    // Taking the machine over does not bring its earlier name back.
    restore(0, &["--take-over"]);
    node.json(&["resume", "old-work"]);
    node.json(&["kill", "work"]);
    let running = node.machines();
    assert!(running.contains(&machine) && !running.contains(&namesake), "{running:?}");
}

#[test]
fn real_running_machine_comes_back_by_its_name() {
    let cluster = Cluster::new("running", 1, 1);
    let work = tempfile::tempdir().unwrap();
    let place = work.path().to_str().unwrap();
    let node = cluster.node(0);
    cluster.template(0, "app");
    let machine = ids(&node.json(&["fork", "app", "--name", "work"])["children"]).remove(0);

    assert_eq!(node.json(&["backup", place])["backup"]["objects"], json!({ "template": 1, "checkpoint": 1 }));
    assert_ne!(node.cli(&["rollback", "work"]).code, Some(0), "a backup gives the machine no checkpoint");
    assert_eq!(node.json(&["restore", place])["restored"], json!({}));

    node.json(&["kill", "work"]);
    assert_eq!(node.json(&["restore", place])["objects"][0]["detail"], machine.as_str());
    node.json(&["rollback", "work"]);
    assert_eq!(node.machines(), [machine.as_str()]);

    // The backup's checkpoint is one too many for the machine.
    node.json(&["fork", "app", "--name", "full"]);
    node.json(&["checkpoint", "full", "--message", "known good"]);
    for _ in 0..31 {
        node.json(&["checkpoint", "full"]);
    }
    node.json(&["backup", place]);
    node.json(&["kill", "full"]);
    node.json(&["restore", place]);
    node.json(&["rollback", "full"]);
    let listed = node.json(&["log", "full"])["checkpoints"].to_string();
    assert!(listed.contains("known good"), "{listed}");
}
