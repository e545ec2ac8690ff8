//! `farfork store`, the store's settings, and derived templates.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use types::{Digest, EXTENT_LEN};

use crate::cluster::stage::Cluster;
use crate::linux::{self, BASE, sh};
use crate::stored::{Archive, Stored};
use crate::support::{CliOutput, Node, PROGRAM, eventually};

/// Forks a probe guest, and returns the IDs of its image and of the child.
fn probe(node: &Node, more: &[&str]) -> (String, String) {
    let forked = node.json(&[&["fork", "--guest", "probe", "--ram", "16MiB"], more].concat());
    (text(&forked["image"]["id"]), text(&forked["children"][0]["id"]))
}

/// Saves the image of a probe guest as the template `one`, and exports it.
fn save_and_export(node: &Node) -> PathBuf {
    let (image, machine) = probe(node, &[]);
    node.json(&["image", "save", &image, "one"]);
    node.json(&["kill", &machine]);
    let file = node.path().join("one.img");
    node.export("one", &file);
    file
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).to_owned()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a number"))
}

fn images(usage: &Value) -> impl Iterator<Item = &Value> {
    usage["tenants"].as_array().unwrap().iter().flat_map(|tenant| tenant["images"].as_array().unwrap())
}

fn names(usage: &Value) -> Vec<String> {
    images(usage).map(|image| text(&image["name"])).collect()
}

fn image(usage: &Value, name: &str) -> Value {
    images(usage).find(|image| image["name"] == name).unwrap_or_else(|| panic!("{name} is not in {usage}")).clone()
}

/// Runs a command that must be refused, and returns its error code and its stderr.
fn refused(node: &Node, arguments: &[&str]) -> (String, String) {
    let said = node.cli(&[arguments, &["--output", "json"]].concat());
    assert_eq!(said.code, Some(4), "{arguments:?}: {said:?}");
    (said.error_code(), said.err)
}

#[test]
fn real_store_shows_sharing_and_frees_removed_templates() {
    let node = Node::start_in(tempfile::tempdir().unwrap(), &["--store-limit", "1GiB"]);
    let file = save_and_export(&node);
    let usage = node.json(&["store"]);
    let (stored_bytes, one) = (number(&usage["totals"]["stored_bytes"]), image(&usage, "one"));
    assert_eq!(stored_bytes, Stored::of(node.path()).bytes(), "{usage}");
    assert_eq!(usage["totals"]["limit_bytes"], 1 << 30, "{usage}");
    assert!((1..=(1 << 30) - stored_bytes).contains(&number(&usage["totals"]["free_bytes"])), "{usage}");
    assert!((1..=stored_bytes).contains(&number(&one["exclusive_bytes"])), "{usage}");
    assert_eq!((text(&one["digest"]), &one["is_incomplete"]), (Archive::open(&file).digest.to_string(), &json!(false)));

    node.json(&["template", "import", "two", file.to_str().unwrap()]);
    let usage = node.json(&["store"]);
    assert_eq!(usage["totals"]["stored_bytes"], stored_bytes, "a second copy takes no space: {usage}");
    assert!(names(&usage) == ["one", "two"] && images(&usage).all(|image| image["exclusive_bytes"] == 0), "{usage}");
    let table = node.cli(&["store"]).out;
    assert!(table.contains("limit     1 GiB") && table.contains("\ntwo "), "{table}");

    node.json(&["template", "rm", "one"]);
    node.json(&["store", "gc"]);
    assert_eq!(image(&node.json(&["store"]), "two")["exclusive_bytes"], one["exclusive_bytes"]);
    node.json(&["template", "rm", "two"]);
    // The killed child's worker may hold the image for a moment longer.
    eventually("the store is empty", || {
        node.json(&["store", "gc"]);
        node.json(&["store"])["totals"]["stored_bytes"] == 0
    });
    assert_eq!(Stored::of(node.path()).bytes(), 0);
    let audited = node.json(&["audit", "ls"])["lines"].to_string();
    assert!(audited.contains("\"/v1/store/gc\"") && !audited.contains("\"/v1/store\""), "{audited}");
}

#[test]
fn real_damage_fails_an_export_and_a_scrub() {
    let node = Node::start_in(tempfile::tempdir().unwrap(), &[]);
    let file = save_and_export(&node);
    let scrubbed = node.json(&["store", "scrub"]);
    assert!(number(&scrubbed["checked_bytes"]) > 0 && scrubbed["corrupt_records"] == 0, "{scrubbed}");

    let memory = Archive::open(&file).region(0);
    let last = memory.chunks(EXTENT_LEN).rfind(|extent| extent.iter().any(|byte| *byte != 0)).unwrap();
    // A collection writes the pack's index. Without one, the restarted node would skip the corrupt record without counting it.
    node.json(&["store", "gc"]);
    let directory = node.crash();
    Stored::of(directory.path()).flip(Digest::of(last));
    let node = Node::start_in(directory, &[]);

    // The node does not know of the damage yet, so the export begins.
    let backup = node.path().join("backup.img");
    let (code, error) = refused(&node, &["template", "export", "one", backup.to_str().unwrap()]);
    assert!(code == "BAD_IMAGE" && error.contains("the export is incomplete"), "{error}");
    assert!(!backup.exists());

    let said = node.cli(&["store", "scrub", "--output", "json"]);
    assert_eq!((said.code, said.error_code().as_str()), (Some(4), "BAD_IMAGE"), "{said:?}");
    assert_eq!(serde_json::from_str::<Value>(&said.out).unwrap()["damaged"][0]["name"], "one", "{said:?}");
    let usage = node.json(&["store"]);
    assert!(image(&usage, "one")["damage"].is_string() && number(&usage["totals"]["corrupt_records"]) > 0, "{usage}");
    let listed = node.cli(&["template", "ls"]).out;
    assert!(listed.contains(" damaged "), "{listed}");

    node.json(&["template", "import", "one", file.to_str().unwrap()]);
    assert_eq!(node.json(&["store", "scrub"])["damaged"], json!([]));
    assert!(image(&node.json(&["store"]), "one")["damage"].is_null());
}

#[test]
fn real_store_limit_from_the_environment_refuses_a_save() {
    let mut command = Command::new(PROGRAM);
    command.env("FARFORK_STORE_LIMIT", "1KiB");
    let node = Node::start_by(command, tempfile::tempdir().unwrap(), &[]);
    let (code, error) = refused(&node, &["image", "save", &probe(&node, &[]).0, "one"]);
    assert!(code == "STORE_FULL" && error.contains("--store-limit"), "{error}");
    let usage = node.json(&["store"]);
    assert!(names(&usage).is_empty() && usage["totals"]["limit_bytes"] == 1024, "{usage}");
    assert_eq!(refused(&node, &["store", "--on", "node-1"]).0, "NO_CLUSTER");
}

#[test]
fn real_tenants_see_only_their_own_part_of_any_nodes_store() {
    let mut cluster = Cluster::unstarted("store-api", 2);
    cluster.node_args = ["--https", "127.0.0.1:0"].map(str::to_owned).to_vec();
    let cluster = cluster.joined(1);
    let (here, there) = (cluster.node(0), cluster.node(1));
    cluster.template(1, "warm");
    there.json(&["image", "save", &probe(there, &["--tenant", "team-7"]).0, "warm"]);
    let (_, paused) = probe(there, &[]);
    there.json(&["pause", &paused]);

    let all = here.json(&["store", "--on", "node-1"]);
    assert!(all["node"] == "node-1" && all["totals"].is_object(), "{all}");
    assert!(["warm", "team-7/warm"].iter().all(|name| image(&all, name)["paused_machine"].is_null()), "{all}");
    assert_eq!(images(&all).filter(|image| image["paused_machine"] == *paused).count(), 1, "{all}");
    assert_eq!(here.json(&["store", "--on", "node-0"])["node"], "node-0");
    assert_eq!(refused(here, &["store", "gc", "--on", "node-9"]).0, "UNKNOWN_NODE");

    let log = here.log();
    let listening = log.lines().find(|line| line.contains("listening for users")).unwrap();
    let url = format!("https://127.0.0.1:{}", listening.rsplit(':').next().unwrap().trim());
    let home = tempfile::tempdir().unwrap();
    let as_user = |arguments: &[&str]| {
        let mut command = cluster.program(0, PROGRAM);
        command.env_remove("FARFORK_SOCKET").env("FARFORK_CONFIG", home.path().join("config.toml"));
        CliOutput::of(command.args(arguments).args(["--output", "json"]).stdin(Stdio::null()).output().unwrap())
    };
    let log_in = |level: &str| {
        let added = here.json(&["user", "add", level, "--level", level, "--tenant", "team-7"]);
        let (token, authority) = (home.path().join("token"), text(&added["authority"]));
        std::fs::write(&token, text(&added["token"])).unwrap();
        let token = token.to_str().unwrap();
        let said = as_user(&["context", "add", level, "--url", &url, "--authority", &authority, "--token-file", token]);
        assert_eq!(said.code, Some(0), "{said:?}");
    };
    let json_of = |said: CliOutput| serde_json::from_str::<Value>(&said.out).unwrap_or_else(|_| panic!("{said:?}"));

    log_in("submit");
    let own = json_of(as_user(&["store", "--on", "node-1"]));
    assert!(names(&own) == ["team-7/warm"] && own["totals"].is_null() && own["tenants"][1].is_null(), "{own}");
    for subcommand in ["gc", "scrub"] {
        assert_eq!(as_user(&["store", subcommand, "--on", "node-1"]).error_code(), "FORBIDDEN");
    }

    log_in("admin");
    assert!(json_of(as_user(&["store", "gc", "--on", "node-1"]))["freed_bytes"].is_u64());
    let scrubbed = json_of(as_user(&["store", "scrub", "--on", "node-1"]));
    assert!((1..=number(&own["tenants"][0]["stored_bytes"])).contains(&number(&scrubbed["checked_bytes"])), "{scrubbed} {own}");
    let audited = there.json(&["audit", "ls"])["lines"].to_string();
    assert!(audited.contains("user admin through node") && audited.contains("/v1/store/scrub"), "{audited}");
    assert_eq!(as_user(&["template", "build", "new", "--from", "default/warm"]).error_code(), "UNKNOWN_TEMPLATE");
}

#[test]
fn real_derived_template_stores_the_difference_and_outlives_its_base() {
    let node = linux::node_with(BASE);
    let build = |name: &'static str, base: &'static str, warm: &'static str| {
        ["template", "build", name, "--from", base, "--warm", warm]
    };
    let server = "echo hello > /index.html; httpd -p 80 -h /";
    let built = node.json(&[&build("web", "base", server)[..], &["--ready", "wget -qO- localhost"]].concat());
    assert_eq!((&built["name"], &built["image"]["memory_bytes"]), (&json!("web"), &json!(64 << 20)), "{built}");
    let usage = node.json(&["store"]);
    assert!(number(&image(&usage, "web")["exclusive_bytes"]) < number(&usage["totals"]["stored_bytes"]) / 3, "{usage}");

    let (code, error) = refused(&node, &build("bad", "web", "echo no such package; exit 7"));
    assert!(code == "GUEST" && error.contains("exited with status 7") && error.contains("\\n  no such package"), "{error}");
    let (code, error) = refused(&node, &build("bad", "web", "mkdir -p /root/.ssh; echo key > /root/.ssh/id_rsa"));
    assert!(code == "GUEST" && error.contains("--allow-secrets"), "{error}");
    assert_eq!(refused(&node, &build("web", "base", "exit 1")).0, "NAME_TAKEN");
    assert_eq!(refused(&node, &build("bad", "missing", "true")).0, "UNKNOWN_TEMPLATE");
    assert_eq!(node.cli(&build("team-7/bad", "base", "true")).code, Some(2));
    assert_eq!(names(&node.json(&["store"])), ["base", "web"]);
    assert!(node.machines().is_empty(), "no build machine is left");

    node.json(&["template", "rm", "base"]);
    node.json(&["store", "gc"]);
    let node = Node::start_in(node.crash(), &[&linux::cpu()]);
    let machine = text(&node.json(&["fork", "web"])["children"][0]["id"]);
    assert_eq!(sh(&node, &machine, "wget -qO- localhost"), "hello");
    assert_eq!(sh(&node, &machine, "cat /etc/machine-id"), machine.replace('-', ""));
    let shown = node.json(&["show", &machine]).to_string();
    assert!(shown.contains("\"was_gated\":true"), "{shown}");
}

#[test]
fn invalid_build_and_store_flags_are_refused() {
    let refusal = |arguments: &[&str]| {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(PROGRAM);
        command.args(arguments).env("FARFORK_SOCKET", directory.path().join("socket")).env("FARFORK_DATA", directory.path());
        let said = CliOutput::of(command.output().unwrap());
        assert_eq!(said.code, Some(2), "{arguments:?}: {said:?}");
        said.err
    };
    for flag in [
        "--rootfs=base",
        "--kernel=vmlinux",
        "--initrd=initrd",
        "--ram=64MiB",
        "--vcpus=1",
        "--cpu-model=host",
        "--disk=1GiB",
        "--kernel-arguments=quiet",
    ] {
        let error = refusal(&["template", "build", "new", "--from", "old", flag]);
        let (name, _) = flag.split_once('=').unwrap();
        assert!(error.contains("'--from <TEMPLATE>' cannot be used with") && error.contains(name), "{error}");
    }
    assert!(refusal(&["template", "build", "new", "--disk", "258GiB"]).contains("256 GiB"));
    for flag in ["--template-copies=0", "--store-limit=5GB", "--machine-disk=lots", "--image-idle-timeout=60"] {
        assert!(refusal(&["node", flag]).contains(flag.split_once('=').unwrap().0));
    }
}
