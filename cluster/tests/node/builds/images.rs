//! `farfork fork docker://IMAGE`, and other sizes of templates.

use artifact::testing::PASSWORD;
use serde_json::json;

use super::{Images, in_fork};
use crate::linux;
use crate::support::{CliOutput, ids};

#[test]
fn real_image_is_pulled_once_with_the_callers_credentials() {
    let (images, node) = (Images::start(true), linux::node(&[]));
    let config = json!({ "Cmd": ["sleep", "1000"] });
    let (image, login) = (format!("docker://{}", images.push("1", "old", config.clone())), images.work.path().join("login"));
    let fork = |more: &[&str]| {
        let mut command = node.command(&[&["fork", &image, "--ram", "128MiB", "--output", "json"], more].concat());
        CliOutput::of(command.env("REGISTRY_AUTH_FILE", &login).output().unwrap())
    };
    let version = |more: &[&str]| {
        let said = fork(more);
        assert_eq!(said.code, Some(0), "{said:?}");
        linux::sh(&node, &ids(&serde_json::from_str::<serde_json::Value>(&said.out).unwrap()["children"])[0], "cat /version")
    };
    assert_eq!(fork(&[]).error_code(), "REGISTRY");
    images.registry.log_in(&login);
    assert_eq!((version(&[]), images.base_downloads()), ("old".to_owned(), 1));

    images.push("1", "new", config);
    assert_eq!((version(&[]), images.registry.take_requests().len()), ("old".to_owned(), 0));
    assert_eq!((version(&["--pull"]), images.base_downloads()), ("new".to_owned(), 0));
    assert_eq!(in_fork(&node, &[&image, "--ram", "128MiB"], "pidof sleep | wc -w"), "1");
    assert!(!(node.log() + &node.cli(&["audit", "ls"]).out).contains(PASSWORD));
}

#[test]
fn real_other_size_keeps_the_disk_and_restarts_the_main_process() {
    let node = linux::node(&[]);
    let main = "python3 /usr/lib/farfork/main.py json";
    node.json(&["template", "build", "py", "--rootfs", "python", "--warm", "mkdir /once", "--main", main]);
    let fork = || node.json(&["fork", "py", "--ram", "256MiB", "--disk", "1GiB"]);
    let (first, second) = (fork(), fork());
    assert_eq!((&first["image"]["memory_bytes"], &first["image"]["id"]), (&json!(256 << 20), &second["image"]["id"]));
    let code = "import os; print(os.path.isdir('/once'), os.statvfs('/').f_blocks > 200_000)";
    assert_eq!(linux::eval(&node, &ids(&first["children"])[0], code), "True True");
    assert!(node.cli(&["fork", "py", "--disk", "2MiB"]).err.contains("cannot shrink"));
}
