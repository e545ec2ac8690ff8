//! Fuzz targets. No input may cause a panic.

use std::io::Write;

use crate::archives::{self, Index};
use crate::containers::detach_keys::DetachKeys;
use crate::containers::options::Options;
use crate::containers::{diff, top};
use crate::engine::Size;
use crate::filters::Filters;
use crate::images::saved::Saved;
use crate::images::{changes, context, history};
use crate::times;

/// The name of a fuzz target, and its function.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets of this crate.
pub const TARGETS: [Target; 2] = [("docker_request", request), ("docker_archive", archive)];

/// Parses the input as the options of a container, as filters, as a time, as detach keys, as arguments of `top`, as changes of
/// an image, and as two lists of a disk's files.
pub fn request(bytes: &[u8]) {
    if let Ok(Ok(options)) = serde_json::from_slice(bytes).map(Options::parse) {
        std::hint::black_box(crate::containers::options::size(&options.host, Size { memory_bytes: 1, vcpus: 1 }));
    }
    let text = String::from_utf8_lossy(bytes);
    let (old, new) = bytes.split_at(bytes.len() / 2);
    std::hint::black_box((
        Filters::parse(Some(&text), &["name"]).is_ok_and(|filters| filters.has_name("a")),
        times::parse_filter(&text).is_ok(),
        DetachKeys::parse(Some(&text)).is_ok(),
        top::columns(&text).is_ok(),
        changes::apply(dockerfile::Config::default(), &[&*text]).is_ok(),
        diff::changes(old, new).is_ok(),
    ));
}

/// Reads the input as an archive of `docker save` and as a context, and copies it back as a guest's archive of a bind mount.
///
/// # Panics
/// If that writes outside the mount's source, or temporary files cannot be written.
pub fn archive(bytes: &[u8]) {
    let mut file = tempfile::tempfile().expect("a temporary file");
    file.write_all(bytes).expect("room for the input");
    let handle = || file.try_clone().expect("a file descriptor");
    if let Ok(saved) = Saved::open(handle()) {
        for image in saved.manifest().into_iter().flatten().filter_map(|entry| saved.image(&entry).ok()) {
            std::hint::black_box((history::of_config(&image.document), saved.extract(&image).is_ok()));
        }
    }
    std::hint::black_box(context::open(handle(), "c").is_ok());

    let host = tempfile::tempdir().expect("a temporary directory");
    let source = host.path().join("source");
    std::fs::create_dir(&source).expect("a temporary directory");
    std::hint::black_box(archives::unpack_changes(&file, &Index::new(), &source, true).is_ok());
    assert_eq!(host.path().read_dir().expect("the directory exists").count(), 1, "a file was written outside the source");
}

/// Returns the seeds of the corpora: target, name and content.
///
/// # Panics
/// Never: the archives are written to memory.
#[must_use]
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let create = r#"{"Image":"a","Cmd":"sh","StopSignal":"INT","HostConfig":{"Binds":["v:/v:ro","/a:/b"],"Memory":1,"CpuQuota":5,
        "PortBindings":{"80/tcp":[{"HostPort":"8"}]},"ExtraHosts":["a:::1"],"Tmpfs":{"/t":""},"Mounts":[{"Type":"tmpfs","Target":"/u"}]}}"#;
    let pack = |files: &[(&str, &[u8])]| {
        let (mut builder, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_mode(0o644);
        for (name, content) in files {
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, name, *content).expect("writing to memory");
        }
        header.set_size(0);
        header.set_entry_type(tar::EntryType::Symlink);
        builder.append_link(&mut header, "0/up", "..").expect("writing to memory");
        builder.into_inner().expect("writing to memory")
    };
    let layer = pack(&[("a/.wh.b", b"")]);
    let saved = pack(&[("manifest.json", br#"[{"Config":"c","Layers":["0/l"]}]"#), ("c", b"{}"), ("0/l", &layer)]);
    vec![
        ("docker_request", "create", create.into()),
        ("docker_request", "filters", br#"{"name":["^a+$"]}"#.into()),
        ("docker_archive", "saved", saved),
    ]
}
