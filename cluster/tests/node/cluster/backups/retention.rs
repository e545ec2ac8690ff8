//! Retention, healing and pruning never cost a backup that is still needed.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{exported, files, json_with, names, refused, volume};
use crate::cluster::stage::Cluster;
use crate::support::{Node, eventually, ids, is_root};

/// Ways in which a pack can be damaged.
#[derive(Clone, Copy, Debug)]
enum Damage {
    Extent,
    HeadAndExtent,
    Truncated,
    PackDeleted,
    IndexCorrupt,
    IndexDeleted,
}

impl Damage {
    fn apply(self, pack: &Path) {
        let mut bytes = fs::read(pack).unwrap();
        let middle = bytes.len() / 2;
        match self {
            Self::Extent => bytes[middle] ^= 1,
            Self::HeadAndExtent => {
                bytes[..200].fill(0);
                bytes[middle] ^= 1;
            }
            Self::Truncated => bytes.truncate(middle),
            Self::PackDeleted => return fs::remove_file(pack).unwrap(),
            Self::IndexCorrupt => return fs::write(pack.with_extension("index"), "corrupt").unwrap(),
            Self::IndexDeleted => return fs::remove_file(pack.with_extension("index")).unwrap(),
        }
        fs::write(pack, bytes).unwrap();
    }
}

fn back_up(node: &Node, place: &str) -> String {
    node.json(&["backup", place])["backup"]["id"].as_str().unwrap().to_owned()
}

fn in_packs(place: &str, suffix: &str) -> Vec<PathBuf> {
    files(&Path::new(place).join("farfork-backup/packs/default"), suffix)
}

fn replace_volume(node: &Node, mib: usize) {
    node.json(&["volume", "rm", "data"]);
    volume(node, "data", mib);
}

fn assert_freed(pruned: &Value, kib: u64) {
    assert!(pruned["freed_bytes"].as_u64().unwrap() >= kib << 10, "expected {kib} KiB: {pruned}");
}

#[test]
fn real_next_backup_heals_every_kind_of_damage() {
    let cluster = Cluster::new("heals", 1, 1);
    let node = cluster.node(0);
    volume(node, "data", 1);

    let kinds = [
        Damage::Extent,
        Damage::HeadAndExtent,
        Damage::Truncated,
        Damage::PackDeleted,
        Damage::IndexCorrupt,
        Damage::IndexDeleted,
    ];
    for (damage, is_seen) in kinds.into_iter().flat_map(|damage| [(damage, true), (damage, false)]) {
        println!("{damage:?}, seen: {is_seen}");
        let work = tempfile::tempdir().unwrap();
        let place = work.path().to_str().unwrap();
        let first = back_up(node, place);
        damage.apply(&in_packs(place, ".pack")[0]);

        if is_seen {
            refused(node, &["backup", "verify", place], "back up to this destination again");
            back_up(node, place);
            node.json(&["backup", "verify", place]);
        }

        let made = node.json(&["backup", place, "--keep", "1"]);
        assert!(made["removed"][0] == first.as_str() && made["warning"].is_null(), "{made}");
        node.json(&["backup", "verify", place]);
        assert_eq!(in_packs(place, "").len(), 2, "only a pack and its index remain: {:?}", in_packs(place, ""));
    }

    // An index comes back from its pack, even if the cluster no longer has the data.
    let work = tempfile::tempdir().unwrap();
    let place = work.path().to_str().unwrap();
    back_up(node, place);
    node.json(&["volume", "rm", "data"]);
    for repair in [&["backup", "prune", place][..], &["backup", place]] {
        Damage::IndexDeleted.apply(&in_packs(place, ".pack")[0]);
        refused(node, &["backup", "verify", place], "cannot be restored completely");
        node.json(repair);
        node.json(&["backup", "verify", place]);
    }
}

#[test]
fn real_only_complete_and_sound_backups_replace_earlier_ones() {
    let mut cluster = Cluster::unstarted("counted", 2);
    cluster.node_args.push("--suspect-after=2s".to_owned());
    cluster.init(0);
    let work = tempfile::tempdir().unwrap();
    let place = work.path().to_str().unwrap();
    let node = cluster.node(0);
    volume(node, "data", 1);
    let content = exported(node, "data");
    let good = back_up(node, place);
    refused(node, &["backup", "rm", place, &good], "--force");

    // The second backup is damaged in data that the cluster no longer has.
    let earlier_packs = in_packs(place, ".pack");
    replace_volume(node, 1);
    let damaged = back_up(node, place);
    Damage::Extent.apply(in_packs(place, ".pack").iter().find(|pack| !earlier_packs.contains(pack)).unwrap());
    node.json(&["volume", "rm", "data"]);
    assert_eq!(names(&json_with(node, 5, &["restore", place, "--dry-run"])["failed"]), ["data"]);

    // The third lacks a template that only an expired worker has.
    node.json(&["node", "cordon", "node-0"]);
    let token = node.cli(&["cluster", "pool", "add", "spot", "--expire-after", "1s"]).out;
    cluster.join_with(1, token.trim());
    cluster.wait_for_nodes(2, 1);
    let nodes = cluster.list(0, false).unwrap()["nodes"].take();
    let worker = names(&nodes).into_iter().find_map(|name| name.strip_prefix("spot-")).unwrap();
    cluster.template(1, "app");
    cluster.crash(1);
    let node = cluster.node(0);
    eventually("the worker has expired", || node.json(&["cluster", "pool", "ls"])["pools"][0]["workers"] == 0);

    let made = json_with(node, 5, &["backup", place, "--keep", "1"]);
    let cause = made["backup"]["missing"][0]["cause"].as_str().unwrap();
    assert!(cause.contains(worker) && !cause.contains("corrupt"), "{made}");
    assert_eq!(names(&json_with(node, 5, &["restore", place, "--only", "app"])["failed"]), ["app"]);

    let pruned = node.json(&["backup", "prune", place, "--keep", "1"]);
    assert!(pruned["removed"] == json!([]) && names(&pruned["uncounted"]).len() == 2, "{pruned}");
    refused(node, &["backup", "rm", place, &good], "--force");
    refused(node, &["backup", "rm", place, &damaged, "000000000000"], "0 backups");

    node.json(&["node", "uncordon", "node-0"]);
    node.json(&["template", "rm", "app"]);
    assert_eq!(node.json(&["backup", place, "--keep", "2"])["removed"], json!([]));
    node.json(&["restore", place, "--backup", &good]);
    assert_eq!(exported(node, "data"), content);
    assert_eq!(node.json(&["backup", place, "--keep", "2"])["removed"], json!([good, damaged, made["backup"]["id"]]));
    node.json(&["backup", "verify", place]);

    // A damaged manifest keeps all data until it is removed.
    let unreadable = back_up(node, place);
    fs::write(work.path().join("farfork-backup/backups").join(&unreadable), "damaged").unwrap();
    assert!(json_with(node, 5, &["backup", "prune", place])["warning"].as_str().unwrap().contains(&unreadable));
    node.json(&["backup", "rm", place, &unreadable]);

    // A foreign file is no lock, and a change of the passphrase is pointed out.
    fs::write(work.path().join("farfork-backup/locks/.DS_Store"), "").unwrap();
    let passphrase = work.path().join("passphrase");
    fs::write(&passphrase, "a passphrase of my own").unwrap();
    let made = node.json(&["backup", place, "--keep", "1", "--passphrase-file", passphrase.to_str().unwrap()]);
    assert!(made["warning"].to_string().contains("another passphrase"), "{made}");
}

#[test]
fn real_full_destination_can_be_pruned() {
    if !is_root() {
        return println!("SKIPPED: a small disk is mounted, which takes root");
    }
    let mut cluster = Cluster::unstarted("fulldest", 2);
    let disk = cluster.on_small_disk(1, "11m");
    let directory = cluster.directory(1).join("data");
    let place = directory.to_str().unwrap();
    cluster.init(0);
    let node = cluster.node(0);

    volume(node, "data", 3);
    let mut backups = Vec::new();
    for _ in 0..3 {
        backups.push(back_up(node, place));
        replace_volume(node, 3);
    }
    refused(node, &["backup", place], "farfork backup prune");
    refused(node, &["backup", place, "--keep", "3"], "removed: 0");

    assert_eq!(node.json(&["backup", place, "--keep", "1"])["removed"], json!(backups));
    backups = ids(&node.json(&["backup", "verify", place])["backups"]);
    for _ in 0..2 {
        replace_volume(node, 3);
        backups.push(back_up(node, place));
    }

    fs::remove_file(directory.join("farfork-backup/backups").join(&backups[0])).unwrap();
    for arguments in [&["prune", place][..], &["prune", place, "--keep", "1"], &["rm", place, &backups[2], "--force"]] {
        node.json(&["backup", "verify", place]);
        disk.fill();
        assert_freed(&node.json(&[&["backup"], arguments].concat()), 2900);
        disk.make_room();
    }
    assert_eq!(in_packs(place, ""), Vec::<PathBuf>::new());

    // One pack has live data and less garbage, so there is never room for a copy of the live data.
    replace_volume(node, 2);
    volume(node, "more", 1);
    node.json(&["backup", place, "--keep", "1"]);
    assert_eq!(in_packs(place, ".pack").len(), 1);
    let other = tempfile::tempdir().unwrap();
    back_up(node, other.path().to_str().unwrap());
    node.json(&["volume", "rm", "more"]);
    back_up(node, place);

    disk.fill();
    assert_freed(&node.json(&["backup", "prune", place, "--keep", "1"]), 900);
    node.json(&["backup", "verify", place]);

    // The pack's index still lists the freed data, which must not be reused.
    disk.make_room();
    node.json(&["restore", other.path().to_str().unwrap(), "--only", "more"]);
    back_up(node, place);
    node.json(&["backup", "verify", place]);
    node.json(&["backup", "prune", place]);
    node.json(&["backup", "verify", place]);
    assert_eq!(in_packs(place, ".damaged"), Vec::<PathBuf>::new());
}
