//! The data directories of earlier releases move into the store, and their templates and paused machines work on this build.

use std::fs;
use std::mem::DropGuard;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chaos::network::Network;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::world::{ECHO_PORT, echo_server};
use super::{in_time, sh};
use crate::builds::docker::docker_sh;
use crate::cluster::stage::Cluster;
use crate::stored::{Archive, Stored};
use crate::support::{CliOutput, Node, PROGRAM, eventually, ids};

/// The flags of a node whose guests have private networks.
const ROUTER: [&str; 2] = ["--guest-router", "--guest-dns=127.0.0.1:5353"];

/// The data directory of a node at 127.0.0.1:7117, as a release wrote it.
struct Release {
    archive: &'static str,
    /// A time at which the directory's certificates are valid.
    written_s: u64,
}

/// Commit 49a0916, on 2026-12-20. Its template was built on KVM, so it does not run on every host.
const FIRST: Release = Release {
    archive: concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/deploy/data-49a0916.tar.zst"),
    written_s: 1_797_724_800,
};
/// Commit 1edf0eb, on 2026-12-26, on the software CPU. The archive also contains an exported template.
const SECOND: Release = Release {
    archive: concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/linux/data-1edf0eb.tar.zst"),
    written_s: 1_798_275_600,
};
/// Commit 34b0956, on 2026-12-29, on the software CPU. The archive also contains an exported template.
const THIRD: Release = Release {
    archive: concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/linux/data-34b0956.tar.zst"),
    written_s: 1_798_569_000,
};
/// Commit dc1729b2, on 2027-01-01, on the software CPU. The archive also contains a backup of the cluster.
const FOURTH: Release = Release {
    archive: concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/linux/data-dc1729b2.tar.zst"),
    written_s: 1_798_789_800,
};
/// Commit 33600026, version 1.0.0, on 2027-01-07, on the software CPU. The archive also contains a backup of the cluster.
const FIFTH: Release = Release {
    archive: concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/linux/data-33600026.tar.zst"),
    written_s: 1_799_357_400,
};
/// Three nodes of `farfork up` of that commit, which have preserved their machines.
const FIFTH_CLUSTER: Release = Release {
    archive: concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/linux/data-33600026-cluster.tar.zst"),
    written_s: 1_799_401_200,
};

impl Release {
    fn extract(&self) -> TempDir {
        let home = tempfile::tempdir().unwrap();
        let mut unpack = Command::new("tar");
        unpack.args(["--use-compress-program", "zstd --long=27", "-xf", self.archive, "--directory"]).arg(home.path());
        assert!(unpack.status().unwrap().success());
        home
    }

    /// Extracts the archive of a single node, with its data directory where [`Node`] expects it.
    fn unpack(&self) -> TempDir {
        let home = self.extract();
        fs::rename(home.path().join("farfork"), home.path().join("data")).unwrap();
        home
    }

    /// Returns a command for the program, whose clock shows the time of the release.
    fn program(&self, network: &Network) -> Command {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let mut command = network.host(0).command(PROGRAM);
        command.env("FARFORK_TEST_CLOCK_SECONDS", (i128::from(self.written_s) - i128::from(now)).to_string());
        command
    }

    fn start(&self, network: &Network, home: TempDir, more: &[&str]) -> Node {
        Node::start_by(self.program(network), home, &[&["--cpu=soft", "--listen=127.0.0.1:7117"], more].concat())
    }

    /// Migrates the directory with a node that is killed twice, and checks that every image is unchanged. Returns the node.
    fn migrate(&self, network: &Network) -> Node {
        let home = self.unpack();
        let (images, stored) = (home.path().join("data/images"), Stored::of(home.path()));
        let files = || fs::read_dir(&images).into_iter().flatten().map(|entry| entry.unwrap().path());
        let name_of = |file: &Path| file.file_stem().unwrap().to_str().unwrap().to_owned();
        let mut digests: Vec<_> = files().map(|file| (name_of(&file), Archive::open(&file).digest)).collect();
        digests.sort_by(|one, other| one.0.cmp(&other.0));
        let templates = files().filter(|file| !name_of(file).starts_with("paused."));
        let templates: Vec<_> = templates.map(|file| (name_of(&file), Archive::open(&file).checksum())).collect();
        assert!(!templates.is_empty());

        // The limit stops the migration in the middle of a file.
        let node = self.start(network, home, &["--store-limit", "3MiB"]);
        eventually("the migration has reached the limit", || stored.bytes() > 2 << 20);
        assert_eq!(exported(&node, &templates[0].0), templates[0].1, "in the middle of the migration");
        let home = node.crash();
        assert_eq!(files().count(), digests.len(), "the files stay until their images are complete");

        let (node, before) = (self.start(network, home, &[]), stored.bytes());
        eventually("the migration continues", || stored.bytes() > before || files().count() == 0);
        std::thread::sleep(Duration::from_millis(fastrand::Rng::with_seed(vm::harness::seed()).u64(0..100)));
        let node = self.start(network, node.crash(), &[]);
        eventually("no image file is left", || files().count() == 0);

        assert_eq!(stored.names().into_iter().map(|name| (name.clone(), stored.digest(&name))).collect::<Vec<_>>(), digests);
        for (name, sum) in templates {
            assert_eq!(exported(&node, &name), sum, "{name}");
        }
        node
    }
}

/// Returns the checksum of a template's export.
fn exported(node: &Node, name: &str) -> blake3::Hash {
    in_time("the node lists the template", || node.cli(&["template", "show", name]).code == Some(0));
    let file = tempfile::NamedTempFile::new().unwrap();
    let export = node.command(&["template", "export", name, "-"]).stdout(file.reopen().unwrap()).status().unwrap();
    assert!(export.success(), "exporting {name} failed");
    Archive::open(file.path()).checksum()
}

#[test]
fn images_of_the_first_release_move_into_the_store_unchanged() {
    let network = Network::new("first", 1).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    FIRST.migrate(&network);
}

#[test]
fn real_images_of_the_second_release_move_into_the_store_unchanged() {
    let network = Network::new("second", 1).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    let node = SECOND.migrate(&network);
    in_time("the node serves its templates", || node.cli(&["explain", "checkpoint"]).code == Some(0));
    let paused = ids(&node.json(&["ls", "--paused"])["machines"]).remove(0);
    node.json(&["resume", &paused]);
    assert_eq!(sh(&node, &paused, "echo 3 >/proc/sys/vm/drop_caches; cat /root/note"), "kept in a pause");
}

/// This test does not wait for the migration, so its machines may start while their images are still being moved.
#[test]
fn real_templates_and_paused_machines_of_the_second_release_run() {
    let network = Network::new("released", 1).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    let node = SECOND.start(&network, SECOND.unpack(), &[]);
    in_time("the node serves its templates", || node.cli(&["explain", "checkpoint"]).code == Some(0));

    let paused = ids(&node.json(&["ls", "--paused"])["machines"]).remove(0);
    node.json(&["resume", &paused]);
    let branch = ids(&node.json(&["branch", &paused])["children"]).remove(0);
    assert_eq!([&paused, &branch].map(|machine| sh(&node, machine, "cat /root/note")), ["kept in a pause"; 2]);
    let child = ids(&node.json(&["fork", "checkpoint"])["children"]).remove(0);
    assert_eq!(sh(&node, &child, "cat /root/note"), "kept in a snapshot");

    assert_job_has_its_results(&node);
    node.json(&["template", "import", "imported", node.path().join("base.img").to_str().unwrap()]);
    let script = r#"printf %s "$FARFORK_INPUT" | cat - "$FARFORK_INPUT_FILE""#;
    let said = node.cli(&["run", "imported", "--input", "$(a)", "--quiet", "--", "sh", "-c", script]);
    assert_eq!(serde_json::from_str::<Value>(&said.out).unwrap()["stdout"], "$(a)$(a)", "{said:?}");
}

#[test]
fn real_data_directory_and_export_of_the_third_release_run() {
    let network = Network::new("thirddir", 1).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    let node = THIRD.start(&network, THIRD.unpack(), &[]);
    in_time("the node serves its templates", || node.cli(&["explain", "mounted"]).code == Some(0));

    node.json(&["resume", "567deca6"]);
    assert_eq!(sh(&node, "567deca6", "cat /root/note"), "two");
    node.json(&["rollback", "567deca6"]);
    assert_eq!(sh(&node, "567deca6", "cat /root/note"), "one");

    let child = ids(&node.json(&["fork", "mounted"])["children"]).remove(0);
    assert_eq!(sh(&node, &child, "echo $(cat /data/answer) $(cat /data/more)"), "42 43");
    assert_job_has_its_results(&node);

    node.json(&["template", "import", "imported", node.path().join("base.fft").to_str().unwrap()]);
    for template in ["derived", "imported"] {
        let reader = ids(&node.json(&["fork", template, "--volume", "home:/data:ro"])["children"]).remove(0);
        assert_eq!(sh(&node, &reader, "cat /data/file"), "written");
    }
}

#[test]
fn real_backup_of_the_fourth_release_is_pruned_and_restored() {
    let home = FOURTH.unpack();
    let path = |name: &str| home.path().join(name).to_str().unwrap().to_owned();
    let place = path("backup");
    let passphrase = path("ca-passphrase");
    let mut cluster = Cluster::unstarted("fourth", 1);
    cluster.node_args.push("--cpu=soft".to_owned());
    let cluster = cluster.joined(1);
    let node = cluster.node(0);

    node.json(&["backup", "prune", &place, "--keep", "1"]);
    node.json(&["backup", "verify", &place, "--passphrase-file", &passphrase]);
    let restore = ["restore", &place, "--passphrase-file", &passphrase, "--take-over"];
    let by_name = node.json(&[&restore[..], &["--only", "work"]].concat());
    assert_eq!(by_name["restored"], json!({ "paused": 1, "checkpoint": 1 }));
    assert_eq!(node.json(&restore)["restored"], json!({ "template": 3, "volume": 1, "paused": 1, "job": 1, "record": 6 }));

    assert_fourth_release_runs(node);

    // The checkpoints of a running machine are found by its name too.
    let id = node.json(&["backup", &place])["backup"]["id"].take();
    node.json(&["restore", &place, "--backup", id.as_str().unwrap(), "--only", "work", "--dry-run"]);
}

#[test]
fn real_data_directory_and_exports_of_the_fourth_release_run() {
    let network = Network::new("fourthdir", 1).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    let node = FOURTH.start(&network, FOURTH.unpack(), &[]);

    // The node has not registered yet.
    let shown = node.http("GET", "/v1/machines/work", b"").json();
    assert!(shown["error"]["message"].as_str().unwrap().contains("is paused"), "{shown}");

    in_time("the node serves its templates", || node.cli(&["explain", "box"]).code == Some(0));
    assert_fourth_release_runs(&node);

    node.json(&["template", "import", "imported", node.path().join("box.fft").to_str().unwrap()]);
    node.json(&["volume", "import", "copy", node.path().join("home.volume").to_str().unwrap()]);
    let reader = ids(&node.json(&["fork", "imported", "--volume", "copy:/data:ro"])["children"]).remove(0);
    assert_eq!(sh(&node, &reader, "cat /data/file"), "written");
}

/// The kernel and the agent of that release cannot destroy a connection.
#[test]
fn real_branch_of_a_released_template_is_reset_at_its_next_send() {
    let network = Network::new("fourthreset", 1).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    network.host(0).run_in(|| echo_server(&[], ECHO_PORT));
    let flags = ["--guest-router", "--guest-dns=127.0.0.1:5353", "--guest-open-host=127.0.0.1"];
    let node = FOURTH.start(&network, FOURTH.unpack(), &flags);
    in_time("the node serves its templates", || node.cli(&["explain", "box"]).code == Some(0));

    let parent = ids(&node.json(&["fork", "box", "--network"])["children"]).remove(0);
    let wait_for = |file: &str| format!("until test -s /tmp/{file}; do sleep 0.1; done");
    let client =
        format!("echo one; read a; echo $a >/tmp/first; {}; echo two; read b; echo read $b >/tmp/second", wait_for("send"));
    let connect = format!("nc host.farfork.internal {ECHO_PORT} -e sh -c '{client}' >/dev/null 2>&1 &");
    assert_eq!(sh(&node, &parent, &format!("{connect} {}; cat /tmp/first", wait_for("first"))), "one");

    let branch = ids(&node.json(&["branch", &parent, "--network"])["children"]).remove(0);
    let send = format!("echo now >/tmp/send; {}; cat /tmp/second", wait_for("second"));
    assert_eq!([&branch, &parent].map(|machine| sh(&node, machine, &send)), ["read", "read two"]);
}

#[test]
fn real_data_directory_of_the_fifth_release_runs() {
    let network = Network::new("fifthdir", 1).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    let node = FIFTH.start(&network, FIFTH.unpack(), &ROUTER);

    in_time("the preserved machine runs again", || node.cli(&["exec", "kept", "true"]).code == Some(0));
    assert_eq!(sh(&node, "kept", "cat /root/note"), "kept through a stop");
    assert_fifth_release_runs(&node);
}

#[test]
fn real_backup_of_the_fifth_release_is_restored() {
    let home = FIFTH.unpack();
    let path = |name: &str| home.path().join(name).to_str().unwrap().to_owned();
    let mut cluster = Cluster::unstarted("fifth", 1);
    cluster.node_args.push("--cpu=soft".to_owned());
    cluster.node_args.extend(ROUTER.map(str::to_owned));
    let cluster = cluster.joined(1);
    let node = cluster.node(0);

    node.json(&["backup", "verify", &path("backup"), "--passphrase-file", &path("ca-passphrase")]);
    node.json(&["restore", &path("backup"), "--passphrase-file", &path("ca-passphrase"), "--take-over"]);
    assert_fifth_release_runs(node);
}

#[test]
fn real_local_cluster_of_the_fifth_release_resumes_its_machines() {
    let network = Network::new("fifthup", 1).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    let home = FIFTH_CLUSTER.extract();
    let farfork = |arguments: &[&str]| {
        let mut command = FIFTH_CLUSTER.program(&network);
        command.current_dir(home.path()).env("FARFORK_CONFIG", home.path().join("config.toml"));
        CliOutput::of(command.args(arguments).output().unwrap())
    };
    let note = |machine: &str| farfork(&["exec", machine, "cat", "/root/note"]).out.trim().to_owned();

    let _down = DropGuard::new((), |()| drop(farfork(&["down", "--purge", "--data", "cluster"])));
    let up = farfork(&["up", "--data", "cluster"]);
    assert_eq!(up.code, Some(0), "{up:?}");

    for machine in ["m1", "m2", "m3"] {
        in_time("the preserved machine runs again", || note(machine) == machine);
    }

    let rollback = farfork(&["rollback", "m1"]);
    assert_eq!(rollback.code, Some(0), "{rollback:?}");
    assert_eq!(note("m1"), "before");
}

/// Uses the paused machine, its checkpoints, the template, the volume, the group, its snapshot and the job.
fn assert_fifth_release_runs(node: &Node) {
    node.json(&["resume", "work"]);
    assert_eq!(sh(node, "work", "cat /root/note"), "three");
    for (checkpoint, note) in [("e26408d6", "two"), ("409b9f34", "one")] {
        node.json(&["rollback", "work", checkpoint]);
        assert_eq!(sh(node, "work", "cat /root/note"), note);
    }

    let reader = ids(&node.json(&["fork", "box", "--volume", "home:/data:ro"])["children"]).remove(0);
    assert_eq!(sh(node, &reader, "cat /data/file"), "written");

    node.json(&["network", "resume", "shop"]);
    assert_eq!(sh(node, "app", "wget -qO- http://db"), "stock");

    let copy = node.json(&["network", "fork", "seeded"]);
    let members = copy["copies"][0]["members"].as_array().unwrap_or_else(|| panic!("{copy}"));
    assert_eq!(members.len(), 2, "{copy}");
    for member in members {
        assert_eq!(sh(node, member["machine"].as_str().unwrap(), "wget -qO- http://db"), "stock");
    }

    assert_job_has_its_results(node);
}

fn assert_job_has_its_results(node: &Node) {
    let job = node.json(&["job", "ls"])["jobs"][0].take();
    let results = node.cli(&["job", "results", job["id"].as_str().unwrap()]).out;
    assert_eq!(Some(results.lines().count() as u64), job["counts"]["succeeded"].as_u64(), "{results}");
}

/// Uses the paused machine, its checkpoint, the template, the volume, the job and Docker's records.
fn assert_fourth_release_runs(node: &Node) {
    node.json(&["resume", "work"]);
    assert_eq!(sh(node, "work", "cat /root/note"), "two");
    node.json(&["rollback", "work"]);
    assert_eq!(sh(node, "work", "cat /root/note"), "one");
    let reader = ids(&node.json(&["fork", "box", "--volume", "home:/data:ro"])["children"]).remove(0);
    assert_eq!(sh(node, &reader, "cat /data/file"), "written");

    assert_job_has_its_results(node);

    // The stored container runs beside its agent, as it did. A new one from the stored image is PID 1.
    let script = "docker start -a counter; docker start counter; docker wait counter; \
                  for tag in 1 2; do docker run --rm -v new:/new --entrypoint sh team/app:$tag -c 'echo $$'; done";
    if let Some(output) = docker_sh(node, script) {
        assert_eq!(output, "2\ncounter\n0\n1\n1\n");
    }
}
