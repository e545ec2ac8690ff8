//! Tar formats, file types and file metadata.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, symlink};
use std::os::unix::net::UnixListener;
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;
use tar::EntryType::{Block, Char, Directory, Fifo, Regular, Symlink};

use super::super::error::RootfsError;
use super::super::prepare;
use super::{Tar, archive, debugfs, made, read, warnings};

#[test]
fn attributes_fifos_and_devices_are_kept() {
    let work = tempfile::tempdir().unwrap();
    // The capability contains newline bytes, and the 1,000-byte attribute does not fit in an inode.
    let capability: &[u8] = b"\x01\x00\x00\x02\x00\n\n\n\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00";
    let large = [b'x'; 1000];
    let access: &[u8] = b"\x02\x00\x00\x00\x01\x00\x06\x00\xff\xff\xff\xff\x02\x00\x04\x00\x05\x00\x00\x00\x04\x00\x04\x00\xff\xff\xff\xff\x10\x00\x04\x00\xff\xff\xff\xff\x20\x00\x00\x00\xff\xff\xff\xff";
    let tar = pax(Tar::default(), "ping", &[("SCHILY.xattr.security.capability", capability)]);
    let tar = pax(
        tar,
        "large",
        &[("SCHILY.xattr.user.b", &large), ("SCHILY.xattr.user.a", b"1"), ("SCHILY.xattr.com.apple.x", b"1")],
    );
    let tar = pax(tar, "list", &[("SCHILY.xattr.system.posix_acl_access", access)])
        .with("fifo", Fifo, 0o600, "", &[])
        .with("null", Char, 0o666, "", &[])
        .with("disk", Block, 0o660, "", &[]);
    let image = made(&archive(work.path(), tar.end()));
    assert!(warnings().contains("com.apple.x of /large (files affected: 1)"));
    let listed = debugfs(&image, "ea_get -x /ping security.capability");
    assert!(listed.contains("01 00 00 02 00 0a 0a 0a 00"), "{listed}");
    let listed = debugfs(&image, "ea_list /large");
    assert!(listed.contains("user.a (1) = \"1\"") && listed.contains("user.b (1000)") && !listed.contains("apple"), "{listed}");
    assert!(debugfs(&image, "ea_list /list").contains("system.posix_acl_access (28)"), "{}", debugfs(&image, "ea_list /list"));
    assert!(debugfs(&image, "stat /fifo").contains("Type: FIFO"));
    assert!(debugfs(&image, "stat /null").contains("Type: character special"));
    let stat = debugfs(&image, "stat /disk");
    assert!(stat.contains("Type: block special") && stat.contains("Device major/minor number: 08:300"), "{stat}");
}

#[test]
fn text_acls_are_stored_in_ext4_format() {
    const STORED: &str = "01 00 00 00 01 00 06 00 02 00 04 00 05 00 00 00 04 00 04 00 10 00 04 00 20 00 00 00";
    let work = tempfile::tempdir().unwrap();
    let gnu: &[u8] = b"user::rw-\nuser:5:r--\ngroup::r--\nmask::r--\nother::---\n";
    let bsd: &[u8] = b"user::rw-,group::r--,other::---,user:games:r--:5,mask::r--";
    let tar = pax(Tar::default(), "gnu", &[("SCHILY.acl.access", gnu)]);
    let tar = tar.with("bsd/", Directory, 0o755, "", &[("SCHILY.acl.default", bsd), ("LIBARCHIVE.xattr.user.a%3Db", b"MQ")]);
    let tar = pax(tar, "plain", &[("SCHILY.acl.access", b"user::rwx,group::r-x,other::r-x"), ("SCHILY.acl.default", b"")]);
    let tar = pax(tar, "named", &[("SCHILY.acl.access", b"user::rw-,user:games:r--,group::r--,mask::r--,other::---")]);
    let tar = pax(tar, "own", &[("FARFORK.xattr.757365722e6b", b"310a")]);
    let image = made(&archive(work.path(), tar.end()));
    assert!(debugfs(&image, "ea_list /own").contains("user.k (2)"));
    for (path, name) in [("/gnu", "posix_acl_access"), ("/bsd", "posix_acl_default")] {
        let listed = debugfs(&image, &format!("ea_list {path}"));
        assert!(listed.contains(&format!("system.{name} (28) = {STORED}")), "{listed}");
    }
    assert!(debugfs(&image, "ea_list /bsd").contains("user.a=b (1) = \"1\""));
    assert!(!debugfs(&image, "ea_list /plain").contains("acl"));
    assert!(warnings().contains("that of named (files affected: 1)"));
}

#[test]
fn invalid_acls_and_owners_are_refused() {
    let work = tempfile::tempdir().unwrap();
    let cases: [(&str, &[u8], &str); 3] = [
        ("SCHILY.xattr.system.posix_acl_access", b"not an ACL", "ACL is not valid"),
        ("SCHILY.acl.access", b"user::rw-,user:5:r--,group::r--,other::---", "ACL is not valid"),
        ("uid", b"4294967296", "not a 32-bit number"),
    ];
    for (key, value, expected) in cases {
        let path = archive(work.path(), pax(Tar::default(), "a", &[(key, value)]).end());
        let error = prepare(&path, None).err().unwrap();
        assert!(error.to_string().contains(expected), "{key}: {error}");
    }
}

#[test]
fn gzip_checksum_is_verified_and_padding_is_ignored() {
    let work = tempfile::tempdir().unwrap();
    let pack = |bytes: &[u8]| {
        let mut packed = GzEncoder::new(Vec::new(), Compression::none());
        packed.write_all(bytes).unwrap();
        packed.finish().unwrap()
    };
    let tar = Tar::of(&[("a", "intact")]).end();
    let padded = [pack(&tar[..300]), pack(&tar[300..]), vec![0; 1000]].concat();
    assert_eq!(read(&made(&archive(work.path(), padded)), "/a").as_deref(), Some("intact"));
    let mut damaged = pack(&tar);
    let at = damaged.windows(6).position(|bytes| bytes == b"intact").unwrap();
    damaged[at] = b'X';
    let error = prepare(&archive(work.path(), damaged), None).err().unwrap();
    assert!(error.to_string().contains("checksum"), "{error}");
}

#[test]
fn socket_in_a_directory_is_left_out_with_a_warning() {
    let work = tempfile::tempdir().unwrap();
    let _socket = UnixListener::bind(work.path().join("s")).unwrap();
    made(work.path());
    assert!(warnings().contains("/s is a socket"));
}

/// Adds a file with pax records, which may contain newlines.
fn pax(tar: Tar, name: &str, records: &[(&str, &[u8])]) -> Tar {
    tar.with(name, Regular, 0o755, name, records)
}

#[test]
fn sparse_files_are_preserved_in_every_format() {
    let work = tempfile::tempdir().unwrap();
    let tree = work.path().join("tree");
    fs::create_dir_all(tree.join("var")).unwrap();
    let file = File::create(tree.join("var/data.mdb")).unwrap();
    // Write more data runs than the four that fit in a GNU sparse header.
    for part in 0..30 {
        file.write_all_at(format!("part {part}").as_bytes(), part * 100_000).unwrap();
    }
    file.set_len(9 << 20).unwrap();
    drop(file);
    File::create(tree.join("var/none")).unwrap().set_len(1 << 20).unwrap();
    let content = fs::read(tree.join("var/data.mdb")).unwrap();
    let formats: [&[&str]; 4] = [
        &["--format=gnu"],
        &["--format=pax", "--sparse-version=0.0"],
        &["--format=pax", "--sparse-version=0.1"],
        &["--format=pax", "--sparse-version=1.0"],
    ];
    for format in formats {
        let packed = work.path().join("sparse.tar");
        let done = Command::new("tar").arg("-S").args(format).arg("-C").arg(&tree).arg("-cf").args([&packed]).arg(".").status();
        assert!(done.unwrap().success());
        assert!(packed.metadata().unwrap().len() < 1 << 20, "{format:?}: tar did not store a sparse file");
        let image = made(&packed);
        let out = work.path().join("out");
        debugfs(&image, &format!("dump /var/data.mdb {}", out.display()));
        assert!(fs::read(&out).unwrap() == content, "{format:?}");
        let listed = debugfs(&image, "ls -p /var");
        assert_eq!(listed.lines().filter(|line| !line.is_empty()).count(), 4, "{format:?}: {listed}");
        assert!(debugfs(&image, "stat /var/none").contains("Size: 1048576"), "{format:?}");
    }
}

#[test]
fn directory_and_pipe_sources_keep_links() {
    let work = tempfile::tempdir().unwrap();
    let tree = work.path().join("tree");
    fs::create_dir_all(tree.join("a/b")).unwrap();
    fs::write(tree.join("a/b/c"), "1").unwrap();
    fs::hard_link(tree.join("a/b/c"), tree.join("d")).unwrap();
    symlink("x".repeat(200), tree.join("long")).unwrap();
    symlink("a/b", tree.join("short")).unwrap();
    let image = made(&tree);
    assert!(debugfs(&image, "stat /d").contains("Links: 2"));
    assert_eq!(read(&image, "/long"), Some("x".repeat(200)));
    let pipe = work.path().join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let mut writer = Command::new("tar").arg("-C").arg(&tree).arg("-czf").args([&pipe]).arg(".").spawn().unwrap();
    let image = made(&pipe);
    assert!(writer.wait().unwrap().success());
    assert_eq!(read(&image, "/d").as_deref(), Some("1"));
}

#[test]
fn last_entry_wins_and_plain_archives_have_no_whiteouts() {
    let work = tempfile::tempdir().unwrap();
    let tar = Tar::of(&[("usr/lib/a", "1"), ("c", "1"), ("c", "2")]).with("lib", Symlink, 0o777, "usr/lib", &[]);
    let tar = Tar([tar.0, Tar::of(&[("lib/b", "1"), ("usr/lib/.wh.a", "1"), ("usr/lib/", "")]).0].concat());
    let image = made(&archive(work.path(), tar.end()));
    for (path, content) in [("/usr/lib/a", "1"), ("/usr/lib/b", "1"), ("/usr/lib/.wh.a", "1"), ("/c", "2")] {
        assert_eq!(read(&image, path).as_deref(), Some(content), "{path}");
    }
}

#[test]
fn invalid_and_truncated_archives_are_refused() {
    let work = tempfile::tempdir().unwrap();
    let text = work.path().join("text");
    for content in ["no archive", "", &"no archive".repeat(1000)] {
        fs::write(&text, content).unwrap();
        assert!(matches!(prepare(&text, None), Err(RootfsError::Unknown { .. })), "{content:.20}");
    }
    fs::write(&text, b"\xFD7zXZ\0 and more").unwrap();
    let error = prepare(&text, None).map(|made| made.path).unwrap_err();
    assert!(error.to_string().contains("xz compression is not supported"), "{error}");
    let whole = Tar::of(&[("a", "1"), ("b", &"2".repeat(2000))]).end();
    let path = archive(work.path(), whole[..2048].to_vec());
    assert!(matches!(prepare(&path, None), Err(RootfsError::Archive { .. })));
}
