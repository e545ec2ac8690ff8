use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use tempfile::TempDir;

use super::pack::pack;
use super::unpack::unpack;
use crate::build::Unpack;

const TREES: &str = "
    umask 022
    mkdir -p from/bin from/etc to/usr/bin to/etc to/taken/one
    echo tool >from/bin/tool; chmod 4755 from/bin/tool; ln from/bin/tool from/bin/same; mkfifo from/pipe
    echo new >from/etc/link; echo 1 >from/one; echo 2 >from/other; ln -s one from/alias
    chmod 700 from; touch -d @1000 from/etc from/one
    ln -s usr/bin to/bin; echo old >to/file; ln -s ../file to/etc/link
    ln -s var/log to/logs; mkdir to/sub; ln -s ../opt to/sub/bin";

fn copy(source: &str, destination: &str) -> (TempDir, io::Result<()>) {
    let directory = tempfile::tempdir().unwrap();
    assert!(Command::new("sh").args(["-ec", TREES]).current_dir(directory.path()).status().unwrap().success());
    let at = |path: &str| format!("{}/{path}", directory.path().display());
    let order = Unpack { destination: at(destination), ..Unpack::default() };
    let result = pack(Vec::new(), &[at(source)]).and_then(|archive| unpack(&archive[..], &order));
    (directory, result)
}

#[test]
fn directory_is_merged_through_links_to_directories_but_not_to_files() {
    let (directory, result) = copy("from", "to");
    result.unwrap();
    let to = directory.path().join("to");
    let texts = ["usr/bin/tool", "etc/link", "file"].map(|path| fs::read_to_string(to.join(path)).unwrap());
    assert_eq!(texts, ["tool\n", "new\n", "old\n"]);
    assert!(to.join("bin").is_symlink() && to.join("alias").is_symlink());
    let of = |path: &str| to.join(path).metadata().unwrap();
    assert_eq!([".", "bin/tool", "pipe"].map(|path| of(path).mode()), [0o40755, 0o104755, 0o10644]);
    assert_eq!((of("bin/same").ino(), of("etc").mtime(), of("one").mtime()), (of("bin/tool").ino(), 1000, 1000));
}

#[test]
fn file_goes_to_the_destination_or_into_it() {
    for (source, destination, path) in [
        ("from/one", "to/new/name", "to/new/name"),
        ("from/one", "to/new/", "to/new/one"),
        ("from/alias", "to/bin", "to/usr/bin/alias"),
        ("from/o*", "to/new/", "to/new/one"),
        ("from/one", "to/logs/", "to/var/log/one"),
        ("from/one", "to/logs/app/name", "to/var/log/app/name"),
    ] {
        let (directory, result) = copy(source, destination);
        result.unwrap();
        assert_eq!(fs::read_to_string(directory.path().join(path)).unwrap(), "1\n", "{source} to {destination}");
    }
}

#[test]
fn directory_is_created_behind_a_dangling_link() {
    for (destination, path) in [("to/logs", "to/var/log/one"), ("to/logs/", "to/var/log/one"), ("to/sub", "to/opt/tool")] {
        let (directory, result) = copy("from", destination);
        result.unwrap();
        assert!(directory.path().join(path).is_file(), "{destination}");
    }
}

#[test]
fn last_of_several_matches_becomes_a_file_destination() {
    let (directory, result) = copy("from/o*", "to/new");
    result.unwrap();
    assert_eq!(fs::read_to_string(directory.path().join("to/new")).unwrap(), "2\n");
}

#[test]
fn new_destination_does_not_get_the_mode_of_a_private_source() {
    for destination in ["to/new", "to/new/"] {
        let (directory, result) = copy("from", destination);
        result.unwrap();
        let mode = |path: &str| directory.path().join(path).metadata().unwrap().mode();
        fs::create_dir(directory.path().join("plain")).unwrap();
        assert_eq!((mode("to/new"), mode("to/new/bin/tool")), (mode("plain"), 0o104755));
    }
}

#[test]
fn attribute_with_a_newline_is_copied() {
    let directory = tempfile::tempdir().unwrap();
    let at = |name: &str| format!("{}/{name}", directory.path().display());
    fs::write(at("from"), "").unwrap();
    if rustix::fs::setxattr(at("from"), "user.k", b"1\n2", rustix::fs::XattrFlags::empty()).is_err() {
        return println!("SKIPPED: the temporary directory has no extended attributes");
    }

    let archive = pack(Vec::new(), &[at("from")]).unwrap();
    unpack(&archive[..], &Unpack { destination: at("to"), ..Unpack::default() }).unwrap();
    assert_eq!(rustix::fs::getxattr(at("to"), "user.k", &mut [0_u8; 8][..]), Ok(3));
}

#[test]
fn conflicts_and_missing_sources_fail() {
    for (source, destination) in [("from/one", "to/taken"), ("from", "to/file"), ("from/one", "to/file/below"), ("none", "to")]
    {
        assert!(copy(source, destination).1.is_err(), "{source} to {destination}");
    }
}
