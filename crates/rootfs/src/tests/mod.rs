//! Tests that build images, check them with e2fsck and read them with debugfs.

mod archives;
mod choice;
mod images;
mod layers;
mod mirrors;
mod redirects;
mod registry;
mod sharing;
mod sizes;
#[cfg(feature = "helper")]
mod volumes;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

use super::{Rootfs, prepare};

/// An archive entry: its name (with a trailing slash for a directory) and its content.
type Plain<'a> = (&'a str, &'a str);

/// An archive that is being written.
#[derive(Default)]
struct Tar(Vec<u8>);

impl Tar {
    fn of(files: &[Plain<'_>]) -> Self {
        files.iter().fold(Self::default(), |tar, (name, content)| {
            let kind = if name.ends_with('/') { EntryType::Directory } else { EntryType::Regular };
            tar.with(name, kind, if name.ends_with('/') { 0o755 } else { 0o644 }, content, &[])
        })
    }

    /// Adds an entry with pax `records`. For a link, `content` is the target.
    fn with(mut self, name: &str, kind: EntryType, mode: u32, content: &str, records: &[(&str, &[u8])]) -> Self {
        let mut builder = Builder::new(Vec::new());
        builder.append_pax_extensions(records.iter().copied()).unwrap();
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(3);
        header.set_gid(70_000);
        header.set_mtime(1_700_000_000);
        let is_link = matches!(kind, EntryType::Link | EntryType::Symlink);
        if is_link && !content.is_empty() {
            header.set_link_name(content).unwrap();
        }
        let content = if is_link { "" } else { content };
        header.set_size(content.len() as u64);
        header.set_device_major(8).unwrap();
        header.set_device_minor(300).unwrap();
        // Write the name directly, because the tar crate rejects some of the names under test.
        header.as_mut_bytes()[..name.len()].copy_from_slice(name.as_bytes());
        header.set_cksum();
        builder.append(&header, content.as_bytes()).unwrap();
        let mut bytes = builder.into_inner().unwrap();
        bytes.truncate(bytes.len() - 1024);
        self.0.extend(bytes);
        self
    }

    fn end(mut self) -> Vec<u8> {
        self.0.resize(self.0.len() + 1024, 0);
        self.0
    }
}

/// An OCI layout in a directory.
struct Oci {
    root: PathBuf,
}

impl Oci {
    fn new(root: PathBuf) -> Self {
        fs::create_dir_all(root.join("blobs/sha256")).unwrap();
        Self { root }
    }

    fn blob(&self, bytes: &[u8], kind: &str) -> Value {
        let name: String = digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        fs::write(self.root.join("blobs/sha256").join(&name), bytes).unwrap();
        let kind = format!("application/vnd.oci.image.{kind}");
        json!({ "mediaType": kind, "digest": format!("sha256:{name}"), "size": bytes.len() })
    }

    /// Adds a Linux image for `architecture` that consists of these layers.
    fn image(&self, architecture: &str, settings: Value, layers: Vec<Vec<u8>>) -> Value {
        let config = json!({ "os": "linux", "architecture": architecture, "config": settings });
        let layers: Vec<Value> = layers.iter().map(|layer| self.blob(layer, "layer.v1.tar")).collect();
        let manifest = json!({ "config": self.blob(config.to_string().as_bytes(), "config.v1+json"), "layers": layers });
        let mut described = self.blob(manifest.to_string().as_bytes(), "manifest.v1+json");
        described["platform"] = json!({ "os": "linux", "architecture": architecture });
        described
    }

    fn index(&self, manifests: &[Value]) -> Value {
        self.blob(json!({ "manifests": manifests }).to_string().as_bytes(), "index.v1+json")
    }

    fn end(self, manifests: &[Value]) -> PathBuf {
        fs::write(self.root.join("index.json"), json!({ "manifests": manifests }).to_string()).unwrap();
        self.root
    }
}

/// Creates an OCI layout with a single image, and returns its path.
fn layout(root: &Path, settings: Value, layers: Vec<Vec<u8>>) -> PathBuf {
    let oci = Oci::new(root.join("oci"));
    let image = oci.image("amd64", settings, layers);
    oci.end(&[image])
}

fn made(named: &Path) -> Rootfs {
    let made = prepare(named, None).unwrap_or_else(|error| panic!("{error}"));
    check(&made.path);
    made
}

/// Returns the warnings since the last call, one per line.
fn warnings() -> String {
    super::message::WARNINGS.take().join("\n")
}

/// Checks the image with e2fsck.
fn check(image: &Path) {
    let checked = Command::new("e2fsck").args(["-f", "-n"]).arg(image).output().unwrap();
    let message = String::from_utf8_lossy(&checked.stdout);
    // With -n, e2fsck exits with 0 after some problems, such as a wrong checksum or count. It still asks whether to fix them.
    assert!(checked.status.success() && !message.contains("? no"), "{message}{}", String::from_utf8_lossy(&checked.stderr));
}

fn debugfs(image: &Rootfs, request: &str) -> String {
    let done = Command::new("debugfs").args(["-R", request]).arg(&image.path).output().unwrap();
    String::from_utf8_lossy(if done.stdout.is_empty() { &done.stderr } else { &done.stdout }).into_owned()
}

/// Reads a file from the image with debugfs. Returns `None` if debugfs prints anything on stderr besides its version line.
fn read(image: &Rootfs, path: &str) -> Option<String> {
    let done = Command::new("debugfs").args(["-R", &format!("cat {path}")]).arg(&image.path).output().unwrap();
    let is_there = String::from_utf8_lossy(&done.stderr).lines().count() <= 1;
    is_there.then(|| String::from_utf8(done.stdout).unwrap())
}

fn archive(directory: &Path, bytes: Vec<u8>) -> PathBuf {
    let path = directory.join("archive.tar");
    std::io::Write::write_all(&mut File::create(&path).unwrap(), &bytes).unwrap();
    path
}
