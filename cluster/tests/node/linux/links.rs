//! Symbolic links in the paths of copies, jobs and file routes. The cases share another test's machine.

use std::fs;
use std::os::unix::fs::symlink;

use super::{BASE, sh};
use crate::support::Node;

const LINKS: &str = "mkdir -p /links /real/deep && cd /links && echo old >/real/file && \
                     ln -s /real directory && ln -s ../real/deep deep && ln -s directory/file file && ln -s file replaced && \
                     ln -s /made/tree tree && ln -s /made/other other && ln -s /run/made/logs logs && \
                     ln -s none dangling && ln -s none broken && ln -s loop loop";

pub(super) fn check_links(node: &Node, machine: &str) {
    sh(node, machine, LINKS);
    let work = tempfile::tempdir().unwrap();
    let here = |name: &str| format!("{}/{name}", work.path().display());
    let there = |name: &str| format!("{machine}:/links/{name}");
    for directory in ["tree", "deep", "back"] {
        fs::create_dir(here(directory)).unwrap();
        fs::write(here(&format!("{directory}/inner")), "new\n").unwrap();
    }
    symlink("tree/inner", here("motd")).unwrap();

    for (from, to, copy) in [
        ("motd", "directory", "/real/motd"),
        ("deep", "", "/real/deep/inner"),
        ("tree", "", "/made/tree/inner"),
        ("tree", "other", "/made/other/inner"),
        ("motd", "replaced", "/links/replaced"),
        ("motd", "dangling", "/links/dangling"),
    ] {
        let said = node.cli(&["cp", &here(from), &there(to)]);
        assert_eq!(said.code, Some(0), "{from} to {to}: {said:?}");
        assert_eq!(said.err.contains("replaced the symbolic link"), copy.starts_with("/links/"), "{from} to {to}: {said:?}");
        assert_eq!(sh(node, machine, &format!("test ! -L {copy} && cat {copy}")), "new", "{from} to {to}");
    }

    for (from, to, copy) in [
        ("file", "back", "back/file"),
        ("file", "renamed", "renamed"),
        ("directory", "back", "back/directory/file"),
        ("directory", "whole", "whole/file"),
    ] {
        let said = node.cli(&["cp", &there(from), &here(to)]);
        assert_eq!(fs::read_to_string(here(copy)).ok().as_deref(), Some("old\n"), "{from} to {to}: {said:?}");
    }
    assert_eq!(node.cli(&["cp", &there("file"), "/dev/stdout"]).out, "old\n");
    for from in ["broken", "loop"] {
        let said = node.cli(&["cp", &there(from), &here("back")]);
        assert!(said.code != Some(0) && said.err.contains("symbolic link"), "{from}: {said:?}");
    }

    for (path, real) in [("logs/a", "/run/made/logs/a"), ("deep/../b", "/real/b"), ("file", "/real/file")] {
        let response = node.http("PUT", &format!("/v1/machines/{machine}/files?path=/links/{path}"), b"written");
        assert_eq!(response.status, 200, "{path}: {}", response.body);
        assert_eq!(sh(node, machine, &format!("cat {real}")), "written");
    }

    let upload = format!("{}:/in/", here("motd"));
    let kept = here("kept");
    let script = "mkdir /out && ln -s ../in /out/all && ln -s all/motd /out/first && ln -s /out/first /out/last";
    let job = ["run", BASE.name, "-n", "1", "--file", &upload, "--keep", "/out/all", "--keep", "/out/last", "--files", &kept];
    let said = node.cli(&[&job[..], &["--", "sh", "-c", script]].concat());
    for path in ["kept/0/out/all/motd", "kept/0/out/last"] {
        assert_eq!(fs::read_to_string(here(path)).ok().as_deref(), Some("new\n"), "{path}: {said:?}");
    }

    // Hard links and attributes make the round trip, and a pipe is named.
    fs::create_dir(here("pair")).unwrap();
    fs::write(here("pair/a"), "a").unwrap();
    fs::hard_link(here("pair/a"), here("pair/b")).unwrap();
    rustix::fs::setxattr(here("pair/a"), "user.score", b"1\n", rustix::fs::XattrFlags::empty()).unwrap();
    let upload = format!("{}:/in/", here("pair"));
    let job = ["run", BASE.name, "-n", "1", "--file", &upload, "--keep", "/in/pair", "--files", &kept];
    let said = node.cli(&[&job[..], &["--", "mkfifo", "/in/pair/pipe"]].concat());
    assert!(said.code == Some(5) && said.out.contains("/in/pair/pipe is not kept"), "{said:?}");

    let copy = here("kept/0/in/pair/b");
    assert_eq!(std::os::unix::fs::MetadataExt::nlink(&fs::metadata(&copy).unwrap()), 2);
    assert_eq!(rustix::fs::getxattr(copy, "user.score", &mut [0; 8][..]), Ok(2));
}
