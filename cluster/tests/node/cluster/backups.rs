//! Backups that are interrupted, damaged, pruned and restored in part, with probe guests.

mod restoring;
mod retention;

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use ::bucket::testing::{self, BUCKET};
use chaos::proxy::{Behavior, Proxy};
use serde_json::{Value, json};

use super::stage::Cluster;
use crate::stored::Stored;
use crate::support::{CliOutput, Node, eventually, ids};

fn names(problems: &Value) -> Vec<&str> {
    problems.as_array().unwrap().iter().map(|problem| problem["name"].as_str().unwrap()).collect()
}

fn json_with(node: &Node, code: i32, arguments: &[&str]) -> Value {
    let said = node.cli(&[arguments, &["--output", "json"]].concat());
    assert_eq!(said.code, Some(code), "{arguments:?}: {said:?}");
    serde_json::from_str(&said.out).unwrap()
}

fn refused(node: &Node, arguments: &[&str], cause: &str) {
    let said = node.cli(arguments);
    assert!(matches!(said.code, Some(2 | 4)) && said.err.contains(cause), "{arguments:?}: {said:?}");
}

fn files(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    all.filter(|path| path.to_str().unwrap().ends_with(suffix)).collect()
}

/// Creates a volume with this many MiB of random data.
fn volume(node: &Node, name: &str, mib: usize) {
    let (directory, mut data) = (tempfile::tempdir().unwrap(), vec![0; mib << 20]);
    fastrand::Rng::new().fill(&mut data);
    fs::write(directory.path().join("data"), data).unwrap();
    node.json(&["volume", "create", name, "--from", directory.path().to_str().unwrap()]);
}

fn exported(node: &Node, volume: &str) -> blake3::Hash {
    let output = node.command(&["volume", "export", volume, "-"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    blake3::hash(&output.stdout)
}

#[test]
fn real_damage_is_named_and_everything_else_is_restored() {
    let (mut cluster, work) = (Cluster::unstarted("damage", 2), tempfile::tempdir().unwrap());
    let (root, passphrase) = (work.path().join("a backup ü"), work.path().join("passphrase"));
    let (place, phrase) = (root.to_str().unwrap(), passphrase.to_str().unwrap());
    (0..2).for_each(|host| cluster.init(host));
    let (old, new) = (cluster.node(0), cluster.node(1));
    for name in ["app", "team/app", "lost/app", "rotten/app"] {
        cluster.template(0, name);
    }
    volume(old, "data", 1);
    let machine = ids(&old.json(&["fork", "app"])["children"]).remove(0);
    old.json(&["pause", &machine]);
    fs::write(&passphrase, "a passphrase of my own").unwrap();
    let id = old.json(&["backup", place, "--passphrase-file", phrase])["backup"]["id"].as_str().unwrap().to_owned();
    assert_eq!(old.json(&["backup", "ls", place, "--backup", &id])["objects"].as_array().unwrap().len(), 6);
    refused(old, &["backup", "gs://bucket"], "s3://");
    refused(new, &["restore", work.path().to_str().unwrap()], "there is no backup");
    refused(new, &["restore", place], "wrong passphrase");

    // The passphrase may be saved by another editor.
    fs::write(&passphrase, "\u{feff}a passphrase of my own\r\n").unwrap();
    let restore =
        |code, more: &[&str]| json_with(new, code, &[&["restore", place, "--passphrase-file", phrase], more].concat());
    refused(new, &["restore", place, "--passphrase-file", phrase, "--only", "nothing"], "no object");
    assert_eq!(restore(0, &["--tenant", "team"])["restored"], json!({ "template": 1 }));
    assert_eq!(new.json(&["restore", place, "--no-passphrase", "--only", "volume:data"])["restored"], json!({ "volume": 1 }));
    assert_eq!(exported(new, "data"), exported(old, "data"));
    old.json(&["backup", "ca", place, work.path().to_str().unwrap(), "--passphrase-file", phrase]);
    assert_eq!(fs::read(work.path().join("ca.pem")).unwrap(), fs::read(old.path().join("data/ca.pem")).unwrap());

    let packs = |tenant: &str| files(&root.join("farfork-backup/packs").join(tenant), ".pack");
    packs("lost").iter().for_each(|pack| fs::remove_file(pack).unwrap());
    let mut bytes = fs::read(&packs("rotten")[0]).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&packs("rotten")[0], bytes).unwrap();
    // Everything in a pack that is only too long can be read.
    let pack = &packs("default")[0];
    fs::write(pack, [fs::read(pack).unwrap(), vec![0]].concat()).unwrap();
    assert_eq!(names(&json_with(new, 4, &["backup", "verify", place])["backups"][0]["damaged"]), ["lost/app", "rotten/app"]);
    cluster.template(1, "app");
    let restored = restore(5, &[]);
    assert_eq!(
        (names(&restored["failed"]), names(&restored["skipped"])),
        (vec!["lost/app", "rotten/app"], vec!["app"]),
        "{restored}"
    );
    assert_eq!((&restored["restored"], &restored["unchanged"]), (&json!({ "paused": 1 }), &json!(2)));

    // A machine is not added while it runs, and the backups of another cluster are neither pruned nor taken for granted.
    old.json(&["resume", &machine]);
    let again = json_with(old, 5, &["restore", place, "--passphrase-file", phrase, "--take-over", "--only", &machine]);
    assert_eq!(again["skipped"][0]["cause"], "it is running");
    // One that has been taken over comes back only by name.
    new.json(&["kill", &machine]);
    let take_over = |code, more: &[&str]| restore(code, &[&["--take-over"], more].concat());
    assert_eq!(take_over(5, &[])["restored"], json!({ "paused": 1 }));
    new.json(&["kill", &machine]);
    assert_eq!(take_over(5, &[])["restored"], json!({}));
    assert_eq!(take_over(0, &["--only", &machine])["restored"], json!({ "paused": 1 }));
    // So does one that has run and ended on this node.
    new.json(&["resume", &machine]);
    new.json(&["kill", &machine]);
    assert_eq!(take_over(0, &["--only", &machine])["restored"], json!({ "paused": 1 }));
    new.json(&["resume", &machine]);
    assert_eq!(new.machines(), [machine.as_str()]);
    new.json(&["pause", &machine]);
    new.json(&["template", "rm", "rotten/app"]);
    assert_eq!(new.json(&["backup", place, "--keep", "1"])["removed"], json!([]));
    refused(new, &["restore", place], "several clusters");
    let manifest = root.join("farfork-backup/backups").join(&id);
    fs::write(&manifest, &fs::read(&manifest).unwrap()[..100]).unwrap();
    refused(new, &["restore", place, "--backup", &id], "does not match its digest");
    assert!(new.json(&["backup", "ls", place])["backups"][0]["error"].is_string());

    // What the cluster has lost is named, and no earlier backup is removed for it.
    let stored = Stored::of(new.path());
    stored.flip(stored.digest("app"));
    let partial = json_with(new, 5, &["backup", work.path().join("other").to_str().unwrap(), "--keep", "1"]);
    assert!(names(&partial["backup"]["missing"]) == ["app"] && partial["warning"].is_string(), "{partial}");
    let other = work.path().join("other");
    let of_tenant = |code, tenant| json_with(new, code, &["restore", other.to_str().unwrap(), "--tenant", tenant]);
    assert_eq!(names(&of_tenant(5, "default")["failed"]), ["app"]);
    of_tenant(0, "team");
}

#[test]
fn real_backup_and_restore_can_be_killed_and_repeated() {
    let (mut cluster, work) = (Cluster::unstarted("killed", 2), tempfile::tempdir().unwrap());
    let (place, packs) = (work.path().to_str().unwrap(), work.path().join("farfork-backup/packs/default"));
    (0..2).for_each(|host| cluster.init(host));
    cluster.template(0, "app");
    volume(cluster.node(0), "data", 40);
    cluster.node(0).http("POST", "/v1/records", br#"{"changes": [{"key": "a", "new": "b"}]}"#);
    let interrupt = |cluster: &mut Cluster, host: usize, command: &str, has_begun: &dyn Fn(&Cluster) -> bool| {
        let mut client =
            cluster.node(host).command(&[command, place]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        while !has_begun(cluster) {
            assert!(client.try_wait().unwrap().is_none() || has_begun(cluster), "{command} has failed");
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        cluster.crash(host);
        println!("{command}: {}", client.wait().unwrap());
        cluster.start(host);
        eventually("the node has a quorum", || cluster.node(host).cli(&["node", "ls"]).code == Some(0));
    };
    interrupt(&mut cluster, 0, "backup", &|_| !files(&packs, ".index").is_empty());
    fs::write(packs.join("partial.pack#1"), "left by a write").unwrap();
    refused(cluster.node(1), &["backup", place], "is writing a backup");
    let made = cluster.node(0).json(&["backup", place, "--keep", "1"]);
    assert!(made["written_bytes"].as_u64().unwrap() < 30 << 20 && files(&packs, "#1").is_empty(), "{made}");

    let has_template = |cluster: &Cluster| cluster.node(1).path().join("data/store/default/names/app.json").exists();
    interrupt(&mut cluster, 1, "restore", &has_template);
    let (old, new) = (cluster.node(0), cluster.node(1));
    new.json(&["restore", place]);
    assert_eq!(exported(new, "data"), exported(old, "data"));
    assert_eq!(new.http("GET", "/v1/records", b"").json()["records"], json!({"a": "b"}));

    old.json(&["volume", "rm", "data"]);
    assert!(old.json(&["backup", place, "--keep", "1"])["freed_bytes"].as_u64().unwrap() > 40 << 20);
    old.json(&["backup", "verify", place]);
    fs::remove_dir_all(work.path().join("farfork-backup")).unwrap();
    new.json(&["fork", "app"]);
    assert_eq!(new.json(&["store", "scrub"])["damaged"], json!([]));
}

#[test]
fn real_template_is_forked_while_the_restore_from_a_bucket_waits() {
    let Some((server, _directory)) = super::bucket::server() else { return };
    let mut cluster = Cluster::unstarted("s3backup", 2);
    (0..2).for_each(|host| cluster.init(host));
    let proxies = [0, 1].map(|host| {
        Proxy::new(server.address())
            .serve(cluster.run_in(host, || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()))
            .unwrap()
    });
    let url = format!("s3://{BUCKET}/backups");
    let command = |host: usize, arguments: &[&str]| {
        let mut command = cluster.program(host, crate::support::PROGRAM);
        command
            .env("FARFORK_SOCKET", &cluster.node(host).socket)
            .envs(testing::variables(proxies[host].address))
            .args(arguments);
        command
    };
    let run = |host, arguments: &[&str]| {
        let said = CliOutput::of(command(host, arguments).output().unwrap());
        assert_eq!(said.code, Some(0), "{arguments:?}: {said:?}");
    };
    cluster.template(0, "app");
    volume(cluster.node(0), "data", 20);
    run(0, &["backup", &url]);
    run(0, &["backup", &url, "--keep", "1"]);
    run(0, &["backup", "verify", &url]);

    // The volume comes after the template's name and before its data.
    let mut restore = command(1, &["restore", &url]).stdout(Stdio::null()).spawn().unwrap();
    let name = cluster.node(1).path().join("data/store/default/names/app.json");
    while !name.exists() {
        assert!(restore.try_wait().unwrap().is_none() || name.exists());
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    proxies[1].set(Behavior::Down);
    let new = cluster.node(1);
    eventually("the template is listed", || new.json(&["store", "ls"])["objects"][0]["name"] == "app");
    assert!(new.http("GET", "/v1/templates/app/content", b"").json()["pulling"]["missing_bytes"].as_u64().unwrap() > 0);
    let mut fork = new.command(&["fork", "app"]).stdout(Stdio::null()).spawn().unwrap();
    proxies[1].set(Behavior::Pass);
    assert!(fork.wait().unwrap().success() && restore.wait().unwrap().success());
    assert!(
        new.http("GET", "/v1/templates/app/content", b"").json()["pulling"].is_null()
            && !new.log().contains(testing::SECRET_KEY)
    );
}

#[test]
fn real_restore_and_recovery_keep_the_later_volume_in_the_bucket() {
    let Some((server, _directory)) = super::bucket::server() else { return };
    let [mut old, mut new] = ["laterold", "laternew"].map(|name| Cluster::unstarted(name, 1));
    let _proxies = [&mut old, &mut new].map(|cluster| super::bucket::connect(cluster, 0, &server));
    let work = tempfile::tempdir().unwrap();
    let place = work.path().to_str().unwrap();
    let is_stored = |node: &Node, volumes: u64| {
        let status = node.json(&["store"])["bucket"].take();
        status["volumes"] == volumes && status["pending_volumes"].is_null()
    };
    let replace = |node: &Node| {
        node.json(&["volume", "rm", "data"]);
        volume(node, "data", 1);
        eventually("the volume is in the bucket", || is_stored(node, 1));
        exported(node, "data")
    };
    let mut old = old.joined(1);
    volume(old.node(0), "data", 1);
    old.node(0).json(&["backup", place]);
    let second = replace(old.node(0));
    old.crash(0);

    let mut new = new.joined(1);
    assert_eq!(new.node(0).json(&["restore", place, "--no-passphrase"])["restored"], json!({}));
    eventually("the volume is adopted", || is_stored(new.node(0), 1));
    assert_eq!(exported(new.node(0), "data"), second);
    let third = replace(new.node(0));
    new.crash(0);

    assert_eq!(old.offline(0, &["cluster", "recover", "--yes"]).code, Some(0));
    old.start(0);
    old.wait_for_nodes(1, 1);
    let node = old.node(0);
    eventually("both versions are kept", || is_stored(node, 2));
    let other = node.json(&["volume", "ls"])["volumes"][1]["name"].as_str().unwrap().to_owned();
    assert!(
        other.starts_with("data-bucket-") && [exported(node, "data"), exported(node, &other)] == [second, third],
        "{other}"
    );
}

#[test]
fn real_machine_that_was_taken_over_can_be_resumed_from_the_bucket() {
    let Some((server, _directory)) = super::bucket::server() else { return };
    let [old, mut restored, mut new] = ["takenold", "taken", "takennew"].map(|name| Cluster::unstarted(name, 1));
    let _proxies = [&mut restored, &mut new].map(|cluster| super::bucket::connect(cluster, 0, &server));
    let (old, mut restored, work) = (old.joined(1), restored.joined(1), tempfile::tempdir().unwrap());
    let place = work.path().to_str().unwrap();
    old.template(0, "app");
    let machine = ids(&old.node(0).json(&["fork", "app"])["children"]).remove(0);
    old.node(0).json(&["pause", &machine]);
    let passphrase = work.path().join("passphrase");
    fs::write(&passphrase, "a passphrase of my own").unwrap();
    let phrase = passphrase.to_str().unwrap();
    old.node(0).json(&["backup", place, "--passphrase-file", phrase]);
    let is_stored = |node: &Node| {
        let status = node.json(&["store"])["bucket"].take();
        status["paused_machines"] == 1 && status["pending_machines"] == json!([])
    };
    for more in [&[][..], &["--take-over"]] {
        restored.node(0).json(&[&["restore", place, "--passphrase-file", phrase], more].concat());
        eventually("the machine is in the bucket", || is_stored(restored.node(0)));
    }
    restored.crash(0);
    let new = new.joined(1);
    eventually("the machine is adopted", || is_stored(new.node(0)));
    new.node(0).json(&["resume", &machine]);
}

#[test]
fn real_backup_names_a_cancelled_job_and_a_volume_whose_nodes_are_down() {
    let (mut cluster, work) = (Cluster::for_linux("cancelled", 3, 1), tempfile::tempdir().unwrap());
    let node = cluster.node(0);
    crate::linux::provide(node, crate::linux::BASE);
    volume(node, "data", 1);
    // The task runs on node-1, which copies its output to the node with the next ID.
    for name in ["node-0", "node-2"] {
        node.json(&["node", "cordon", name]);
    }
    let job = node.cli(&["run", "base", "--detach", "-n", "1", "--", "sh", "-c", "echo begun; sleep 999"]).out;
    let job = job.trim();
    crate::linux::in_time("the task has begun", || node.cli(&["job", "logs", job, "0"]).out.contains("begun"));
    node.cli(&["job", "cancel", job]);
    assert!(node.cli(&["job", "results", job]).out.contains("begun"));
    node.json(&["fork", "base", "--volume", "data:/data", "--on", "node-1"]);
    (1..3).for_each(|host| cluster.crash(host));
    cluster.wait_for_nodes(1, 1);
    let made = json_with(cluster.node(0), 5, &["backup", work.path().to_str().unwrap()]);
    assert!(names(&made["backup"]["missing"]).contains(&job), "{made}");
    assert!(names(&made["backup"]["missing"]).contains(&"on node-1"), "the machines of a lost node: {made}");

    let restored = json_with(cluster.node(0), 5, &["restore", work.path().to_str().unwrap(), "--only", "volume:data"]);
    assert!(restored["failed"][0]["cause"].as_str().unwrap().contains("latest writes"), "{restored}");
    assert!(!names(&restored["failed"]).contains(&job), "{restored}");
}

#[test]
fn real_backup_of_format_1_is_restored() {
    let (mut cluster, work) = (Cluster::unstarted("format1", 1), tempfile::tempdir().unwrap());
    tar::Archive::new(&super::bucket::fixture("backup-1.tar.xz")[..]).unpack(work.path()).unwrap();
    let (place, passphrase) = (work.path().to_str().unwrap(), work.path().join("passphrase"));
    fs::write(&passphrase, "the passphrase of the fixture").unwrap();
    cluster.node_args.push("--cpu=soft".to_owned());
    let cluster = cluster.joined(1);
    let node = cluster.node(0);
    let restored = node.json(&["restore", place, "--passphrase-file", passphrase.to_str().unwrap(), "--take-over"]);
    let expected =
        json!({ "user": 1, "quota": 1, "secrets_ca": 1, "secret": 1, "template": 1, "volume": 1, "paused": 1, "job": 1 });
    assert_eq!(restored["restored"], expected);
    node.json(&["fork", "app"]);
    node.json(&["resume", &ids(&node.json(&["ls", "--paused"])["machines"])[0]]);
    let job = ids(&node.json(&["job", "ls"])["jobs"]).remove(0);
    assert_eq!(node.cli(&["job", "results", &job]).out.lines().count(), 2);
}

#[test]
fn real_background_scrub_repairs_from_another_node_and_reports_the_rest() {
    let mut cluster = Cluster::unstarted("scrubbed", 2);
    cluster.node_args.extend(["--scrub-interval=1s", "--template-copies=2"].map(str::to_owned));
    let cluster = cluster.joined(1);
    cluster.template(0, "app");
    let stored = [0, 1].map(|host| Stored::of(cluster.node(host).path()));
    eventually("there are two copies", || cluster.node(0).json(&["store", "ls"])["objects"][0]["nodes"][1].is_string());
    let node = cluster.node(0);
    let has = |line: &str| node.http("GET", "/metrics", b"").body.lines().any(|of| of == line);
    stored[0].flip(stored[0].digest("app"));
    eventually("the damage is repaired", || node.log().contains("repaired=1"));
    assert!(has("farfork_store_damaged_images 0"));
    node.json(&["node", "cordon", "node-1"]);
    cluster.template(0, "only");
    stored[0].flip(stored[0].digest("only"));
    eventually("the damage is reported", || has("farfork_store_damaged_images 1"));
    node.json(&["store", "gc"]);
}

#[test]
fn backup_without_a_voter_keeps_the_earlier_ones() {
    let mut cluster = Cluster::unstarted_with_fakes("prune", 3);
    let alone = Node::start("");
    let image = alone.json(&["fork", "--guest", "probe"])["image"]["id"].take();
    alone.json(&["image", "save", image.as_str().unwrap(), "from-before"]);
    cluster.adopt(2, alone.crash());
    let mut cluster = cluster.joined(3);
    let work = tempfile::tempdir().unwrap();
    let backup = ["backup", work.path().to_str().unwrap(), "--keep", "1"];
    cluster.node(2).json(&backup);
    cluster.crash(2);
    let second = json_with(cluster.node(0), 5, &backup);
    assert_eq!(second["removed"], json!([]), "only the first backup has the template");
    assert!(second["warning"].as_str().unwrap().contains("node-2"), "{second}");

    let pruned = cluster.node(0).json(&["backup", "prune", backup[1], "--keep", "1"]);
    assert!(pruned["removed"] == json!([]) && pruned["uncounted"].to_string().contains("node-2"), "{pruned}");
}
