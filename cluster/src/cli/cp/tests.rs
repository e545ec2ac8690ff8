//! Tests of `farfork cp`.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::*;

/// Root ignores file modes, so as root this test runs itself again as an unprivileged user.
#[test]
fn read_only_directories_keep_contents_and_mode() {
    const AS_USER: &str = "FARFORK_TEST_UNPACKS_IN";
    let mut tar = tar::Builder::new(Vec::new());
    for (name, mode, content) in [("a/", 0o555, ""), ("a/b/", 0o500, ""), ("a/b/c", 0o400, "1"), ("a/d", 0, "2")] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(if name.ends_with('/') { tar::EntryType::Directory } else { tar::EntryType::Regular });
        header.set_mode(mode);
        header.set_size(content.len() as u64);
        tar.append_data(&mut header, name, content.as_bytes()).unwrap();
    }
    let tar = tar.into_inner().unwrap();
    if let Some(directory) = std::env::var_os(AS_USER) {
        unpack(&tar[..], OsStr::new("a"), Path::new(&directory), false).unwrap();
        return;
    }
    let work = tempfile::tempdir().unwrap();
    if rustix::process::geteuid().is_root() {
        fs::set_permissions(work.path(), Permissions::from_mode(0o777)).unwrap();
        // Copy the test binary to where that user can run it.
        let program = work.path().join("test");
        fs::copy(std::env::current_exe().unwrap(), &program).unwrap();
        let name = std::thread::current().name().unwrap().to_owned();
        let mut again = Command::new(program);
        again.args([&name, "--exact"]).env(AS_USER, work.path()).current_dir("/").uid(65_534).gid(65_534);
        let done = again.output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stdout));
    } else {
        unpack(&tar[..], OsStr::new("a"), work.path(), false).unwrap();
    }
    for (name, mode) in [("a", 0o555), ("a/b", 0o500), ("a/b/c", 0o400), ("a/d", 0)] {
        let there = work.path().join(name).symlink_metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(there, mode, "{name}: {there:o}");
    }
    for directory in ["a", "a/b"] {
        fs::set_permissions(work.path().join(directory), Permissions::from_mode(0o700)).unwrap();
    }
}

#[test]
fn pack_skips_sockets_and_keeps_links_and_holes() {
    let at = tempfile::tempdir().unwrap();
    let tree = at.path().join("tree");
    std::fs::create_dir_all(tree.join("sub")).unwrap();
    std::fs::write(tree.join("sub/file"), "x").unwrap();
    std::os::unix::fs::symlink("sub/file", tree.join("link")).unwrap();
    std::fs::File::create(tree.join("sparse")).unwrap().set_len(64 << 20).unwrap();
    let socket = std::os::unix::net::UnixListener::bind(tree.join("sub/socket")).unwrap();
    let mut bytes = Vec::new();
    let omissions = write_copy(&mut bytes, tree.clone(), "t".into(), Accepts { holes: true, ..Accepts::default() }).unwrap();
    assert_eq!(omissions, [Omission { path: tree.join("sub/socket"), missing: Missing::File }]);
    drop(socket);
    assert!(bytes.len() < 1 << 20, "holes are not sent");
    let mut archive = tar::Archive::new(&bytes[..]);
    let entries = archive.entries().unwrap().map(|entry| {
        let entry = entry.unwrap();
        (entry.path().unwrap().display().to_string(), entry.header().entry_type())
    });
    let mut entries: Vec<_> = entries.collect();
    entries.sort_by(|(one, _), (other, _)| one.cmp(other));
    let expected = [
        ("t", tar::EntryType::Directory),
        ("t/link", tar::EntryType::Symlink),
        ("t/sparse", tar::EntryType::GNUSparse),
        ("t/sub", tar::EntryType::Directory),
        ("t/sub/file", tar::EntryType::Regular),
    ];
    assert_eq!(entries, expected.map(|(path, kind)| (path.to_owned(), kind)));
}

#[test]
fn source_link_is_followed_and_keeps_its_name() {
    let at = tempfile::tempdir().unwrap();
    let at = at.path().canonicalize().unwrap();
    std::fs::write(at.join("data-2024"), "x").unwrap();
    std::os::unix::fs::symlink("data-2024", at.join("data")).unwrap();
    assert_eq!(source_of(&at.join("data")).unwrap(), (at.join("data-2024"), "data".into()));
    for contents in [".", "./"] {
        assert_eq!(source_of(&at.join(contents)).unwrap(), (at.clone(), ".".into()));
    }
    assert_eq!(source_of(Path::new("/")).unwrap(), ("/".into(), "root".into()));
}

#[test]
fn locations_are_local_or_in_a_machine() {
    assert_eq!(Location::parse("./a:b"), Ok(Location::Local("./a:b".into())));
    assert_eq!(Location::parse("a3d9:/srv"), Ok(Location::Guest { id: "a3d9".into(), path: "/srv".into() }));
    assert_eq!(Location::parse("a:srv"), Ok(Location::Guest { id: "a".into(), path: "/srv".into() }));
    Location::parse("no id:/srv").unwrap_err();
}

/// Returns a tar archive of a sparse file of `size` bytes with `data` at the given offsets, and `more` empty extension
/// headers.
fn sparse(size: u64, data: &[(u64, &[u8])], more: usize) -> Vec<u8> {
    let mut header = tar::Header::new_gnu();
    header.set_path("a").unwrap();
    header.set_mode(0o644);
    header.set_entry_type(tar::EntryType::GNUSparse);
    header.set_size(data.iter().map(|(_, bytes)| bytes.len() as u64).sum());
    let gnu = header.as_gnu_mut().unwrap();
    gnu.set_real_size(size);
    gnu.set_is_extended(more > 0);
    for (place, (at, bytes)) in gnu.sparse.iter_mut().zip(data) {
        place.set_offset(*at);
        place.set_length(bytes.len() as u64);
    }
    header.set_cksum();
    let mut archive = header.as_bytes().to_vec();
    for left in (0..more).rev() {
        let mut description = tar::GnuExtSparseHeader::new();
        description.set_is_extended(left > 0);
        archive.extend_from_slice(description.as_bytes());
    }
    data.iter().for_each(|(_, bytes)| archive.extend_from_slice(bytes));
    archive.resize(archive.len().next_multiple_of(512) + 1024, 0);
    archive
}

#[test]
fn sparse_files_stay_sparse_and_are_limited() {
    let work = tempfile::tempdir().unwrap();
    let file = work.path().join("a");
    let take = |archive: &[u8]| unpack(archive, OsStr::new("a"), work.path(), false);
    let (block, end) = ([7; 512], 1 << 30);
    take(&sparse(end, &[(1 << 20, &block), (end, &[])], 0)).unwrap();
    let facts = file.metadata().unwrap();
    assert!(facts.len() == end && facts.blocks() * 512 <= 64 << 10, "{} blocks", facts.blocks());
    let mut data = [1; 513];
    File::open(&file).unwrap().read_exact_at(&mut data, 1 << 20).unwrap();
    assert_eq!(data[..], [&block[..], &[0]].concat());
    // Archives are rejected if they exceed the limit on apparent file size or the limit on metadata.
    let refused = take(&sparse(SPARSE_MAX + 1, &[(SPARSE_MAX + 1, &[])], 0)).unwrap_err().to_string();
    assert!(refused.contains("apparent size of 1099511627777 bytes"), "{refused}");
    let refused = take(&sparse(0, &[], 1 + (METADATA_MAX / 512) as usize)).unwrap_err().to_string();
    assert!(refused.contains("header is too long"), "{refused}");
    // A truncated archive is rejected.
    let mut cut = sparse(end, &[(0, &block), (end, &[])], 0);
    cut.truncate(512);
    take(&cut).unwrap_err();
    assert!(file.metadata().map_or(0, |facts| facts.blocks()) * 512 <= 64 << 10);
}

#[test]
fn copy_keeps_links_attributes_and_times_and_names_the_rest() {
    let work = tempfile::tempdir().unwrap();
    let tree = work.path().join("tree");
    fs::create_dir_all(tree.join("sub")).unwrap();
    fs::write(tree.join("sub/a"), "x").unwrap();
    fs::hard_link(tree.join("sub/a"), tree.join("b")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(tree.join("socket")).unwrap();
    File::open(tree.join("sub")).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(1000)).unwrap();
    for (name, value) in [("user.k", "v"), ("user.a=b", "two\nlines")] {
        if rustix::fs::lsetxattr(tree.join("b"), name, value.as_bytes(), rustix::fs::XattrFlags::empty()).is_err() {
            return println!("SKIPPED: the temporary directory has no extended attributes");
        }
    }

    let mut archive = Vec::new();
    let accepts = Accepts { holes: true, links_and_attributes: true, special_files: false };
    let omissions = write_copy(&mut archive, tree.clone(), "tree".into(), accepts).unwrap();
    assert_eq!(omissions, [Omission { path: tree.join("socket"), missing: Missing::File }]);

    // The last copy replaces the files of the one before.
    let out = tempfile::tempdir().unwrap();
    for (strips_root, name) in [(false, "tree"), (true, ""), (true, "")] {
        assert_eq!(unpack(&archive[..], OsStr::new("tree"), out.path(), strips_root).unwrap().skipped_count, 0);
        let copy = out.path().join(name);
        assert_eq!(copy.join("sub/a").metadata().unwrap().nlink(), 2);
        assert_eq!(copy.join("sub").metadata().unwrap().mtime(), 1000);
        let found = attributes::read(&copy.join("b")).unwrap();
        assert_eq!((&found[&b"user.k"[..]][..], &found[&b"user.a=b"[..]][..]), (&b"v"[..], &b"two\nlines"[..]));
    }
}

#[test]
fn guest_cannot_grant_capabilities_or_create_devices() {
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_pax_extensions([("SCHILY.xattr.trusted.k", &b"v"[..])]).unwrap();
    for (name, kind, mode) in [
        ("a/file", tar::EntryType::Regular, 0o4755),
        ("a/device", tar::EntryType::Char, 0o644),
        ("a/shared", tar::EntryType::Directory, 0o1777),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(0);
        tar.append_data(&mut header, name, io::empty()).unwrap();
    }

    let work = tempfile::tempdir().unwrap();
    let outcome = unpack(&tar.into_inner().unwrap()[..], OsStr::new("a"), work.path(), true).unwrap();
    let expected = [
        "a/file: its extended attribute trusted.k cannot be set here",
        "a/file: its set-ID bits would grant privileges here",
        "a/device: it is a socket, a pipe or a device",
    ];
    assert_eq!(outcome.skipped, expected);
    let mode_of = |name| work.path().join(name).metadata().unwrap().permissions().mode() & 0o7777;
    assert_eq!((mode_of("file"), mode_of("shared")), (0o755, 0o1777));
    assert!(!attributes::read(&work.path().join("file")).unwrap().contains_key(&b"trusted.k"[..]));
    assert!(!work.path().join("device").exists());
}

#[test]
fn listings_show_what_an_old_agent_has_skipped_or_padded() {
    let listing = |log_bytes: u64| {
        let mut files = BTreeMap::new();
        for (path, mode, size) in [("/d/log", REGULAR, log_bytes), ("/d/pipe", 0o010_000, 0)] {
            let file = Stat { path: path.to_owned(), mode, size, owner: (0, 0), times: [(0, 0); 3], target: None };
            files.insert(path.to_owned(), file);
        }
        files
    };

    let mut outcome = Outcome::default();
    check_listings(&listing(10), &listing(11), &mut outcome).unwrap();
    assert_eq!(outcome.skipped, ["/d/pipe: it is a socket, a pipe or a device"]);
    check_listings(&listing(10), &listing(9), &mut outcome).unwrap_err();
}
