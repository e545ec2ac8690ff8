//! Applying layers on top of each other.

use serde_json::json;
use tar::EntryType::{Directory, Link, Regular, Symlink};

use super::super::error::RootfsError;
use super::super::prepare;
use super::{Tar, debugfs, layout, made, read};

#[test]
fn upper_layers_replace_and_white_out_files() {
    let work = tempfile::tempdir().unwrap();
    let lower = Tar::of(&[
        ("etc/", ""),
        ("etc/a", "1"),
        ("etc/b", "1"),
        ("var/", ""),
        ("var/x", "1"),
        ("var/sub/y", "1"),
        ("was-dir/", ""),
        ("was-dir/x", "1"),
    ]);
    // A whiteout never removes files of its own layer, regardless of entry order.
    let upper = Tar::of(&[("etc/b", "2"), ("etc/.wh.a", ""), ("etc/.wh.b", ""), ("was-dir", "2")]);
    let upper = Tar([upper.0, Tar::of(&[("var/sub/z", "2"), ("var/.wh..wh..opq", ""), ("var/z", "2")]).0].concat());
    let image = made(&layout(work.path(), json!({}), vec![lower.end(), upper.end()]));
    let read = |path| read(&image, path);
    assert_eq!((read("/etc/a"), read("/etc/b").as_deref()), (None, Some("2")));
    assert_eq!((read("/var/x"), read("/var/z").as_deref()), (None, Some("2")));
    assert_eq!((read("/var/sub/y"), read("/var/sub/z").as_deref()), (None, Some("2")));
    assert_eq!((read("/was-dir").as_deref(), read("/was-dir/x")), (Some("2"), None));
}

#[test]
fn entries_follow_symlinks_of_lower_layers() {
    let work = tempfile::tempdir().unwrap();
    let lower = Tar::of(&[("usr/lib/a", "1")])
        .with("lib", Symlink, 0o777, "usr/lib", &[])
        .with("var/run", Symlink, 0o777, "/run", &[])
        .with("etc", Symlink, 0o777, "../../../usr/etc", &[]);
    let upper = Tar::of(&[("lib/b", "2"), ("var/run/c", "2"), ("etc/d", "2"), ("lib/.wh.a", "")]);
    let image = made(&layout(work.path(), json!({}), vec![lower.end(), upper.end()]));
    for (path, content) in [("/usr/lib/b", Some("2")), ("/run/c", Some("2")), ("/usr/etc/d", Some("2")), ("/usr/lib/a", None)] {
        assert_eq!(read(&image, path).as_deref(), content, "{path}");
    }
    assert!(debugfs(&image, "stat /lib").contains("Fast link dest: \"usr/lib\""));
}

#[test]
fn hard_link_to_a_symlink_shares_its_inode() {
    let work = tempfile::tempdir().unwrap();
    let layer = Tar::default().with("opt/a", Symlink, 0o777, "../gone/x", &[]).with("opt/b", Link, 0o644, "opt/a", &[]);
    let image = made(&layout(work.path(), json!({}), vec![layer.end()]));
    let (a, b) = (debugfs(&image, "stat /opt/a"), debugfs(&image, "stat /opt/b"));
    assert!(a.contains("Type: symlink") && a.contains("Links: 2"), "{a}");
    assert_eq!(a, b);
}

#[test]
fn modes_and_owners_come_from_the_layer() {
    let work = tempfile::tempdir().unwrap();
    let layer = Tar::default().with("usr/", Directory, 0o555, "", &[]).with("usr/sh", Regular, 0o4555, "x", &[]).with(
        "shadow",
        Regular,
        0,
        "secret",
        &[],
    );
    let image = made(&layout(work.path(), json!({}), vec![layer.end()]));
    for (path, mode) in [("/usr", "0555"), ("/usr/sh", "04555"), ("/shadow", "0000")] {
        let stat = debugfs(&image, &format!("stat {path}"));
        assert!(stat.contains(&format!("Mode:  {mode}")), "{stat}");
        assert!(stat.contains("User:     3   Group: 70000"), "{stat}");
        assert!(stat.contains("mtime: 0x6553f100"), "{stat}");
    }
    assert_eq!(read(&image, "/shadow").as_deref(), Some("secret"));
}

#[test]
fn paths_cannot_escape_the_image() {
    let work = tempfile::tempdir().unwrap();
    let layer = Tar::default()
        .with("up", Symlink, 0o777, "../../../../..", &[])
        .with("up/a", Regular, 0o644, "1", &[])
        .with("../../b", Regular, 0o644, "1", &[])
        .with("/c", Regular, 0o644, "1", &[])
        .with("etc/x", Regular, 0o644, "1", &[]);
    let layer = Tar(
        [layer.0, Tar::of(&[(".wh...", ""), (".wh..", ""), (".wh.", ""), ("etc/.wh...", ""), ("../.wh.x", "")]).0].concat()
    );
    let image = made(&layout(work.path(), json!({}), vec![layer.end()]));
    for path in ["/a", "/b", "/c", "/etc/x"] {
        assert_eq!(read(&image, path).as_deref(), Some("1"), "{path}");
    }
    assert!(!work.path().join("b").exists());
}

#[test]
fn invalid_entry_is_named_in_the_error() {
    let work = tempfile::tempdir().unwrap();
    let (long, deep) = ([b'n'; 256], "d/".repeat(1002));
    for (layer, named) in [
        (Tar::of(&[("a", "1"), ("a/b", "1")]), "a/b"),
        (Tar::default().with("a", Link, 0o644, "none", &[]), "a"),
        (Tar::of(&[("d/", "")]).with("a", Link, 0o644, "d", &[]), "a"),
        (Tar::default().with("a", Symlink, 0o644, "a", &[]).with("a/b", Regular, 0o644, "", &[]), "a/b"),
        (Tar::default().with("x", Regular, 0o644, "", &[("path", &long)]), "nnn"),
        (Tar::default().with("x", Directory, 0o755, "", &[("path", deep.as_bytes())]), "d/d"),
        (Tar::default().with("l", Symlink, 0o644, "", &[]), "l"),
    ] {
        match prepare(&layout(work.path(), json!({}), vec![layer.end()]), None) {
            Err(error @ RootfsError::File { .. }) => assert!(error.to_string().contains(named), "{error}"),
            other => panic!("{named}: {:?}", other.map(|made| made.path)),
        }
    }
}
