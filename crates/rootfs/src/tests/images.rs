//! Image formats, platform selection and image settings.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use flate2::write::GzEncoder;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use serde_json::{Value, json};

use super::super::error::RootfsError;
use super::super::prepare;
use super::{Oci, Tar, archive, debugfs, layout, made, read, warnings};

fn layer(architecture: &str) -> Vec<u8> {
    Tar::of(&[("etc/", ""), ("etc/arch", architecture)]).end()
}

fn refused(path: &Path) -> String {
    match prepare(path, None) {
        Ok(_) => panic!("expected an error"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn amd64_image_is_found_in_nested_indexes() {
    let work = tempfile::tempdir().unwrap();
    let oci = Oci::new(work.path().join("nested"));
    let (image, other) =
        (oci.image("amd64", json!({}), vec![layer("amd64")]), oci.image("arm64", json!({}), vec![layer("arm64")]));
    let mut provenance = oci.image("unknown", json!({}), vec![]);
    provenance["annotations"] = json!({ "vnd.docker.reference.type": "attestation-manifest" });
    let signature = json!({ "mediaType": "application/vnd.example.signature", "digest": "none" });
    let index = oci.index(&[provenance.clone(), signature, other.clone(), image.clone()]);
    let nested = oci.end(&[index]);
    assert_eq!(read(&made(&nested), "/etc/arch").as_deref(), Some("amd64"));
    // Some tools record the platform only in the image's config.
    let unnamed = |mut described: Value| {
        described.as_object_mut().unwrap().remove("platform");
        described
    };
    let nested = Oci { root: nested }.end(&[unnamed(other.clone()), unnamed(image)]);
    assert_eq!(read(&made(&nested), "/etc/arch").as_deref(), Some("amd64"));
    for alone in [other.clone(), unnamed(other)] {
        let nested = Oci { root: nested.clone() }.end(&[alone, provenance.clone()]);
        let message = refused(&nested);
        assert!(message.contains("no image for linux/amd64, only for linux/arm64"), "{message}");
    }
    let nested = Oci { root: nested }.end(&[provenance]);
    assert!(refused(&nested).contains("lists no images"));
}

#[test]
fn amd64_image_is_found_in_an_archive_saved_on_arm64() {
    let work = tempfile::tempdir().unwrap();
    let oci = Oci::new(work.path().join("saved"));
    let (ours, other) =
        (oci.image("amd64", json!({}), vec![layer("amd64")]), oci.image("arm64", json!({}), vec![layer("arm64")]));
    let config = json!({ "os": "linux", "architecture": "arm64", "config": {} });
    fs::write(oci.root.join("config.json"), config.to_string()).unwrap();
    fs::write(oci.root.join("manifest.json"), r#"[{"Config":"config.json","Layers":[]}]"#).unwrap();
    let index = oci.index(&[other.clone(), ours]);
    let saved = oci.end(&[index]);
    assert_eq!(read(&made(&saved), "/etc/arch").as_deref(), Some("amd64"));
    let saved = Oci { root: saved }.end(&[other]);
    assert!(refused(&saved).contains("only for linux/arm64"));
}

#[test]
fn every_source_becomes_an_ext4_image() {
    let work = tempfile::tempdir().unwrap();
    let tree = work.path().join("tree");
    fs::create_dir_all(tree.join("etc")).unwrap();
    fs::write(tree.join("etc/arch"), "amd64").unwrap();
    let plain = archive(work.path(), layer("amd64"));
    let oci = layout(work.path(), json!({}), vec![layer("amd64")]);
    let saved = work.path().join("saved");
    fs::create_dir_all(saved.join("l")).unwrap();
    fs::write(saved.join("manifest.json"), r#"[{"Config":"c.json","Layers":["l/layer.tar"]}]"#).unwrap();
    fs::write(saved.join("c.json"), "{}").unwrap();
    fs::write(saved.join("layer.tar"), layer("amd64")).unwrap();
    std::os::unix::fs::symlink("../layer.tar", saved.join("l/layer.tar")).unwrap();
    let mut kinds = vec![tree, plain, oci.clone(), saved.clone()];
    for (name, from, options) in
        [("oci", &oci, "-cf"), ("packed-oci", &oci, "-czf"), ("saved", &saved, "-cf"), ("sparse", &oci, "-Scf")]
    {
        let path = work.path().join(format!("{name}.tar"));
        assert!(Command::new("tar").arg("-C").arg(from).arg(options).args([&path]).arg(".").status().unwrap().success());
        kinds.push(path);
    }
    for kind in &kinds {
        let image = made(kind);
        assert_eq!(read(&image, "/etc/arch").as_deref(), Some("amd64"), "{}", kind.display());
        assert_eq!(
            prepare(&image.path, None).unwrap_or_else(|error| panic!("{error}")).path,
            image.path,
            "an ext4 image is used unchanged"
        );
    }
}

#[test]
fn gzip_and_multi_frame_zstd_layers_are_read() {
    let work = tempfile::tempdir().unwrap();
    let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(&Tar::of(&[("gzip", "1")]).end()).unwrap();
    let whole = Tar::of(&[("zstd", "1")]).end();
    let (first, second) = whole.split_at(700);
    let pack = |bytes| compress_to_vec(bytes, CompressionLevel::Fastest);
    let skipped = [&[0x50, 0x2A, 0x4D, 0x18, 3, 0, 0, 0][..], b"toc"].concat();
    let frames = [pack(first), skipped.clone(), pack(second), skipped].concat();
    let image = made(&layout(work.path(), json!({}), vec![packed.finish().unwrap(), frames]));
    assert_eq!((read(&image, "/gzip").as_deref(), read(&image, "/zstd").as_deref()), (Some("1"), Some("1")));
}

#[test]
fn digest_mismatch_names_the_blob() {
    let work = tempfile::tempdir().unwrap();
    let oci = layout(work.path(), json!({}), vec![layer("amd64")]);
    for blob in fs::read_dir(oci.join("blobs/sha256")).unwrap() {
        let path = blob.unwrap().path();
        let whole = fs::read(&path).unwrap();
        fs::write(&path, [&whole[..], b" "].concat()).unwrap();
        let message = refused(&oci);
        assert!(message.contains(path.file_name().unwrap().to_str().unwrap()) && message.contains("digest"), "{message}");
        fs::write(path, whole).unwrap();
    }
    // In a `docker save` archive, a layer's file name need not be its digest, so the digest in the image's config is checked.
    let sum = "0".repeat(64);
    let config = json!({ "rootfs": { "diff_ids": [format!("sha256:{sum}")] } });
    let saved = Tar::of(&[
        ("manifest.json", r#"[{"Config":"c.json","Layers":["l/layer.tar"]}]"#),
        ("c.json", &config.to_string()),
        ("l/layer.tar", &String::from_utf8(layer("amd64")).unwrap()),
    ]);
    let message = refused(&archive(work.path(), saved.end()));
    assert!(message.contains("l/layer.tar"), "{message}");
    // The config's digests cover the uncompressed layers, even if a layer is stored compressed.
    let directory = work.path().join("saved");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("manifest.json"), r#"[{"Config":"c.json","Layers":["l.tar.gz"]}]"#).unwrap();
    let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(&layer("amd64")).unwrap();
    fs::write(directory.join("l.tar.gz"), packed.finish().unwrap()).unwrap();
    fs::write(directory.join("c.json"), config.to_string()).unwrap();
    assert!(refused(&directory).contains("digest mismatch for l.tar.gz"));
    let right = super::super::digest::Digest::of(&layer("amd64")[..]).unwrap().to_string();
    fs::write(directory.join("c.json"), json!({ "rootfs": { "diff_ids": [right] } }).to_string()).unwrap();
    made(&directory);
}

#[test]
fn invalid_layouts_are_refused() {
    let work = tempfile::tempdir().unwrap();
    let oci = layout(work.path(), json!({}), vec![]);
    for content in [
        r#"{"manifests":[]}"#,
        "{",
        r#"{"manifests":[{"digest":"sha256:../../../etc/passwd"}]}"#,
        r#"{"manifests":[{"digest":"none"}]}"#,
    ] {
        fs::write(oci.join("index.json"), content).unwrap();
        assert!(matches!(prepare(&oci, None), Err(RootfsError::BadImage { .. })), "{content}");
    }
    fs::write(oci.join("manifest.json"), r#"[{"Config":"c","Layers":["../x.tar"]}]"#).unwrap();
    assert!(matches!(prepare(&oci, None), Err(RootfsError::BadImage { .. })));
}

#[test]
fn environment_is_written_for_the_agent() {
    let work = tempfile::tempdir().unwrap();
    let settings = json!({ "Env": ["PATH=/bin", "NOTE=first\nsecond", "A=b c", "none"] });
    let image = made(&layout(work.path(), settings.clone(), vec![layer("amd64")]));
    assert_eq!(read(&image, "/etc/farfork/environment").as_deref(), Some("PATH=/bin\nA=b c\n"));
    assert_eq!(read(&image, "/etc/farfork/variables").as_deref(), Some("NOTE=first\nsecond\0"));
    let own = Tar::of(&[("etc/farfork/environment", "OWN=1\n")]).end();
    let image = made(&layout(work.path(), settings, vec![own]));
    assert_eq!(read(&image, "/etc/farfork/environment").as_deref(), Some("OWN=1\n"));
    assert!(warnings().contains("has its own /etc/farfork/environment"));
}

#[test]
fn default_command_is_read_and_working_directory_created() {
    let work = tempfile::tempdir().unwrap();
    let settings = json!({ "Entrypoint": ["/run.sh"], "Cmd": ["-v", "a b"], "WorkingDir": "/srv/app", "User": "1000:50" });
    let image = made(&layout(work.path(), settings, vec![layer("amd64")]));
    let program = image.program.as_ref().unwrap();
    assert_eq!(program.arguments, ["/run.sh", "-v", "a b"]);
    assert_eq!((program.directory.as_deref(), program.user.as_deref()), (Some("/srv/app"), Some("1000:50")));
    assert!(debugfs(&image, "stat /srv/app").contains("Type: directory"));
    for settings in [json!({ "Cmd": null, "User": "", "WorkingDir": "" }), json!({ "Entrypoint": [] }), Value::Null] {
        let program = made(&layout(work.path(), settings, vec![layer("amd64")])).program.unwrap();
        assert_eq!((program.arguments.len(), program.directory, program.user), (0, None, None));
    }
}
