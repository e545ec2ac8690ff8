//! Archives and layouts with several images, tags or platforms.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::super::digest::Digest;
use super::super::error::RootfsError;
use super::super::{Reference, Rootfs, prepare, pull};
use super::{Oci, Tar, archive, read, warnings};

fn layer(content: &str) -> Vec<u8> {
    Tar::of(&[("which", content)]).end()
}

/// Builds a root file system in the same way as `--rootfs PATH` or `--rootfs PATH:NAME`.
fn build(path: &Path, name: &str) -> Result<Rootfs, RootfsError> {
    let named = if name.is_empty() { path.to_owned() } else { PathBuf::from(format!("{}:{name}", path.display())) };
    match Reference::of(&named) {
        Some(image) => pull(image?, None, |_| ()),
        None => prepare(&named, None),
    }
}

/// Returns the content of `/which` in the selected image, or the error with its remedy.
fn chosen(path: &Path, name: &str) -> String {
    match build(path, name) {
        Ok(made) => read(&made, "/which").unwrap(),
        Err(error) => format!("{error}; {}", error.remedy()),
    }
}

fn named(mut entry: Value, name: &str) -> Value {
    entry["annotations"] = json!({ "org.opencontainers.image.ref.name": name });
    entry
}

fn variant(oci: &Oci, variant: &str) -> Value {
    let mut entry = oci.image("amd64", json!({}), vec![layer(variant)]);
    if variant != "plain" {
        entry["platform"]["variant"] = json!(variant);
    }
    entry
}

/// A `docker save` archive of images, each with its content and its tags.
fn saved(directory: &Path, images: &[(&str, Value)]) -> PathBuf {
    let (mut tar, mut entries) = (Vec::new(), Vec::new());
    for (content, tags) in images {
        let (config_path, layer_path, bytes) = (format!("{content}.json"), format!("{content}/layer.tar"), layer(content));
        let config = json!({ "rootfs": { "diff_ids": [Digest::of(&bytes[..]).unwrap().to_string()] } }).to_string();
        tar.extend(Tar::of(&[(&config_path, &config), (&layer_path, &String::from_utf8(bytes).unwrap())]).0);
        entries.push(json!({ "Config": config_path, "RepoTags": tags, "Layers": [layer_path] }));
    }
    tar.extend(Tar::of(&[("manifest.json", &json!(entries).to_string())]).end());
    archive(directory, tar)
}

#[test]
fn archive_with_several_images_is_refused_unless_one_is_named() {
    let work = tempfile::tempdir().unwrap();
    let images = [
        ("a", json!(["app:1", "localhost/other:1"])),
        ("b", json!(["app:2"])),
        ("c", json!(["host:5000/db"])),
        ("d", Value::Null),
    ];
    let path = saved(work.path(), &images);
    let message = chosen(&path, "");
    for expected in ["has 4 images", "app:1 = localhost/other:1 (", "app:2 (", "host:5000/db (", "archive.tar:app:1"] {
        assert!(message.contains(expected), "{expected}: {message}");
    }
    let id = &message.split_once("; ").unwrap().0.rsplit_once(", ").unwrap().1;
    for (name, content) in
        [("app:1", "a"), ("docker.io/library/app:2", "b"), ("other", "a"), ("host:5000/db:latest", "c"), (*id, "d")]
    {
        assert_eq!(chosen(&path, name), content, "{name}");
    }
    assert!(matches!(build(&path, "app"), Err(RootfsError::SeveralImages { count: 2, .. })));
    let message = chosen(&path, "app:3");
    assert!(message.contains("has no image named app:3") && message.contains("app:2"), "{message}");
}

#[test]
fn one_image_with_several_tags_needs_no_name() {
    let work = tempfile::tempdir().unwrap();
    assert_eq!(chosen(&saved(work.path(), &[("a", json!(["x:1", "x:2"])), ("a", json!(["y:1"]))]), ""), "a");
    let oci = Oci::new(work.path().join("with:colon"));
    let (image, arm) = (variant(&oci, "plain"), oci.image("arm64", json!({}), vec![]));
    let index = oci.index(&[arm, variant(&oci, "v3"), image]);
    let path = oci.end(&[named(index.clone(), "1"), named(index, "latest")]);
    assert_eq!([chosen(&path, ""), chosen(&path, "1")], ["plain", "plain"]);
    assert_eq!(warnings(), "");
}

#[test]
fn layout_with_several_images_is_refused_unless_one_is_named() {
    let work = tempfile::tempdir().unwrap();
    let oci = Oci::new(work.path().join("oci"));
    let (a, mut b) = (oci.image("amd64", json!({}), vec![layer("a")]), oci.image("amd64", json!({}), vec![layer("b")]));
    b["mediaType"] = json!("application/vnd.oci.descriptor.v1+json");
    let arm = named(oci.image("arm64", json!({}), vec![]), "arm");
    let entries = [named(a.clone(), "1"), named(b, "2"), named(oci.index(std::slice::from_ref(&a)), "3"), arm.clone()];
    let path = oci.end(&entries);
    let message = chosen(&path, "");
    assert!(message.contains("has 2 images: 1 = 3 (") && message.contains(", 2 ("), "{message}");
    assert_eq!(["1", "2", "3"].map(|name| chosen(&path, name)), ["a", "b", "a"]);
    assert!(chosen(&path, "arm").contains("only for linux/arm64"));
    let path = Oci { root: path }.end(&[arm, named(a, "1")]);
    assert_eq!(chosen(&path, ""), "a");
    assert!(warnings().contains("using 1 ("));
}

#[test]
fn image_name_on_a_plain_source_is_refused() {
    let work = tempfile::tempdir().unwrap();
    let files = archive(work.path(), layer("a"));
    let ext4 = prepare(&files, None).unwrap();
    for path in [work.path(), files.as_path(), ext4.path.as_path()] {
        assert!(matches!(build(path, "3.12"), Err(RootfsError::NoImages { .. })), "{}", path.display());
    }
    assert_eq!(Reference::of(&work.path().join("missing.tar:app")), None);
}

#[test]
fn variant_that_runs_on_every_node_is_preferred() {
    let work = tempfile::tempdir().unwrap();
    let cases: [(&[&str], &str); 4] =
        [(&["v3", "plain"], "plain"), (&["plain", "v2"], "v2"), (&["v4", "v3", "v1"], "v1"), (&["v4", "v3"], "v3")];
    for (variants, expected) in cases {
        let oci = Oci::new(work.path().join("oci"));
        let entries: Vec<Value> = variants.iter().map(|name| variant(&oci, name)).collect();
        assert_eq!(chosen(&oci.end(&entries), ""), expected);
        let warnings = warnings();
        assert_eq!(warnings.contains("is built for linux/amd64/v3"), expected == "v3");
        assert_eq!(warnings.contains("--cpu-model x86-64-v3"), expected == "v3");
    }
}

#[test]
fn platform_that_is_listed_but_was_not_saved_is_skipped() {
    let work = tempfile::tempdir().unwrap();
    let oci = Oci::new(work.path().join("oci"));
    let (absent, present) = (variant(&oci, "v2"), variant(&oci, "plain"));
    fs::remove_file(oci.root.join(Digest::parse(absent["digest"].as_str().unwrap()).unwrap().path())).unwrap();
    let path = oci.end(&[absent.clone(), present]);
    assert_eq!(chosen(&path, ""), "plain");
    assert!(chosen(&Oci { root: path }.end(&[absent]), "").contains("which is missing or outside the image"));
}

#[test]
fn artifact_is_not_taken_for_an_image() {
    let work = tempfile::tempdir().unwrap();
    for (config_type, layer_type, expected) in [
        ("application/vnd.cncf.helm.config.v1+json", "application/x-tar", "helm.config"),
        ("application/vnd.oci.image.config.v1+json", "application/vnd.oci.image.layer.v1.tar+gzip+encrypted", "+encrypted"),
    ] {
        let oci = Oci::new(work.path().join("oci"));
        let (mut config, mut content) = (oci.blob(b"{}", ""), oci.blob(&layer("artifact"), ""));
        (config["mediaType"], content["mediaType"]) = (json!(config_type), json!(layer_type));
        let artifact = oci.blob(json!({ "config": config, "layers": [content] }).to_string().as_bytes(), "manifest.v1+json");
        let image = variant(&oci, "plain");
        let path = oci.end(&[artifact.clone(), image]);
        assert_eq!(chosen(&path, ""), "plain");
        let message = chosen(&Oci { root: path }.end(&[artifact]), "");
        assert!(message.contains("media type") && message.contains(expected), "{message}");
    }
}

#[test]
fn damaged_docker_archive_is_not_taken_for_a_root_file_system() {
    let work = tempfile::tempdir().unwrap();
    let path = archive(work.path(), Tar::of(&[("repositories", "{}"), ("manifest.json", "[{")]).end());
    assert!(matches!(build(&path, ""), Err(RootfsError::BadImage { .. })));
}

#[test]
fn names_and_platforms_are_escaped_in_errors() {
    const HOSTILE: &str = "x\n  try: \u{1b}[2J\u{202e}";
    let work = tempfile::tempdir().unwrap();
    let oci = Oci::new(work.path().join("oci"));
    let entry = oci.image(HOSTILE, json!({}), vec![]);
    let names = saved(work.path(), &[("a", json!([HOSTILE])), ("b", json!(["y".repeat(100_000)]))]);
    for path in [oci.end(&[entry]), names] {
        let message = chosen(&path, "");
        assert!(message.contains(r"x\n  try: \u{1b}[2J\u{202e}") && message.len() < 1000, "{message}");
        assert!(!message.contains(['\n', '\u{1b}', '\u{202e}']), "{message:?}");
    }
}
