//! Fuzz targets for image layers and manifests, which are untrusted input.

use std::io::Write;
use std::path::Path;

use tar::{Builder, EntryType, Header};

use super::catalog::Catalog;
use super::choice::choose;
use super::layout::Layout;
use super::packed::Packed;
pub use super::registry::fuzzing::credentials;
use super::tree::Tree;
use super::write;

const HEADER: usize = 512;
/// Byte ranges of the checksum and the format magic in a tar header.
const CHECKSUM: std::ops::Range<usize> = 148..156;
const FORMAT: std::ops::Range<usize> = 257..262;

/// Applies the input as a layer twice and writes the result as a file system. Errors are allowed, panics are not.
///
/// # Panics
/// If a temporary file cannot be written.
pub fn layer(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    // Fix up checksums so that mutated headers reach the parser.
    for header in bytes.as_chunks_mut::<HEADER>().0.iter_mut().filter(|header| &header[FORMAT] == b"ustar") {
        header[CHECKSUM].fill(b' ');
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[CHECKSUM].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    }
    let mut file = tempfile::tempfile().expect("cannot create a temporary file");
    file.write_all(&bytes).expect("cannot write a temporary file");
    let packed = Packed::whole(file).expect("cannot stat a temporary file");
    let (path, mut tree) = (Path::new("layer"), Tree::new());
    for _ in 0..2 {
        if super::read(path, &packed, false, |entry| tree.apply(entry)).is_err() {
            return;
        }
        tree.next_layer();
    }
    let archives = [(path.to_owned(), packed.clone()), (path.to_owned(), packed)];
    // Errors are expected for truncated content and for content that does not fit the disk.
    let _ = write::write(&tree, &archives, tempfile::tempfile().expect("cannot create a temporary file"), path, Some(8 << 20));
}

/// Parses the JSON documents of an image, one per line. The first is the index, and `@N` stands for the digest of the Nth
/// following line.
///
/// # Panics
/// If an error message contains terminal control characters, or a temporary file cannot be written.
pub fn manifests(bytes: &[u8]) {
    let directory = tempfile::tempdir().expect("cannot create a temporary directory");
    let blobs = directory.path().join("blobs/sha256");
    std::fs::create_dir_all(&blobs).expect("cannot create a temporary directory");
    let (mut digests, mut document) = (Vec::<String>::new(), String::new());
    for line in String::from_utf8_lossy(bytes).lines().rev().take(8) {
        let later = digests.iter().rev().enumerate();
        document = later.fold(line.to_owned(), |text, (at, digest)| text.replace(&format!("@{}", at + 1), digest));
        let digest = ring::digest::digest(&ring::digest::SHA256, document.as_bytes());
        digests.push(hex::encode(digest));
        std::fs::write(blobs.join(&digests[digests.len() - 1]), &document).expect("cannot write a temporary file");
    }
    for name in ["index.json", "manifest.json"] {
        std::fs::write(directory.path().join(name), &document).expect("cannot write a temporary file");
    }
    let layout = Layout::Directory(directory.path().to_owned());
    for (catalog, name) in [(Catalog::of_index(&layout), None), (Catalog::of_saved(&layout), Some("app:1"))] {
        if let Err(error) = catalog.and_then(|catalog| choose(&layout, catalog, name)) {
            assert!(!error.to_string().contains(['\x1b', '\r']), "{error:?}");
        }
    }
}

/// Returns corpus seeds as (target, name, bytes).
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let entries: [(&str, EntryType, &[u8]); 9] = [
        ("lib", EntryType::Symlink, b"usr/lib"),
        ("lib/a", EntryType::Regular, b"1"),
        ("b", EntryType::Link, b"lib/a"),
        ("lib/.wh.b", EntryType::Regular, b""),
        ("usr/.wh..wh..opq", EntryType::Regular, b""),
        ("fifo", EntryType::Fifo, b""),
        ("one", EntryType::XHeader, b"35 SCHILY.xattr.user.a=\n\0 a value\n16 path=a/b/one\n"),
        ("one", EntryType::Regular, b"2"),
        ("old", EntryType::GNUSparse, b"data"),
    ];
    let mut all = Builder::new(Vec::new());
    for (name, kind, content) in entries {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        let is_link = matches!(kind, EntryType::Symlink | EntryType::Link);
        let content = if is_link {
            header.set_link_name_literal(content).expect("the link name is short");
            b""
        } else {
            content
        };
        header.set_size(content.len() as u64);
        if let (EntryType::GNUSparse, Some(gnu)) = (kind, header.as_gnu_mut()) {
            gnu.sparse[0].offset.copy_from_slice(b"00000010000\0");
            gnu.sparse[0].numbytes.copy_from_slice(b"00000000004\0");
            gnu.realsize.copy_from_slice(b"00000020000\0");
        }
        all.append_data(&mut header, name, content).expect("writing to a Vec cannot fail");
    }
    let map = "2\n0\n4\n8192\n4\n";
    let content = format!("{map:\0<512}headtail");
    let records =
        [("GNU.sparse.major", "1"), ("GNU.sparse.minor", "0"), ("GNU.sparse.name", "s"), ("GNU.sparse.realsize", "8200")];
    let mut sparse = Builder::new(Vec::new());
    sparse.append_pax_extensions(records.map(|(name, value)| (name, value.as_bytes()))).expect("writing to a Vec cannot fail");
    let mut header = Header::new_ustar();
    header.set_size(content.len() as u64);
    sparse.append_data(&mut header, "GNUSparseFile.0/s", content.as_bytes()).expect("writing to a Vec cannot fail");
    let end = |builder: Builder<Vec<u8>>| builder.into_inner().expect("writing to a Vec cannot fail");
    let mut attributes = Builder::new(Vec::new());
    let records =
        [("SCHILY.acl.access", "user::rw-,user:7:r--,group::r--,mask::r--,other::---"), ("LIBARCHIVE.xattr.user.a", "Yg")];
    attributes
        .append_pax_extensions(records.map(|(name, value)| (name, value.as_bytes())))
        .expect("writing to a Vec cannot fail");
    header.set_size(0);
    attributes.append_data(&mut header, "a", &b""[..]).expect("writing to a Vec cannot fail");
    let config = r#"{"architecture":"amd64","os":"linux","config":{"Env":["A=b"]},"rootfs":{"diff_ids":[]}}"#;
    let index =
        r#"{"manifests":[{"digest":"sha256:@1","size":1,"platform":{"architecture":"amd64","os":"linux","variant":"v2"}}]}"#;
    let manifest = r#"{"config":{"digest":"sha256:@1","size":1},"layers":[]}"#;
    let saved = r#"[{"Config":"blobs/sha256/@1","RepoTags":["app:1"],"Layers":[]}]"#;
    let own = vec![
        ("layer", "all", end(all)),
        ("layer", "sparse", end(sparse)),
        ("layer", "attributes", end(attributes)),
        ("manifests", "index", [index, manifest, config].join("\n").into_bytes()),
        ("manifests", "saved", [saved, config].join("\n").into_bytes()),
    ];
    [own, super::registry::fuzzing::seeds()].concat()
}
