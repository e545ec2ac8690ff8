//! Disk sizes and capacity.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use types::DiskSize;

use super::super::error::RootfsError;
use super::super::ext4::Layout;
use super::super::prepare;
use super::super::scratch::Scratch;
use super::{Tar, archive, check, debugfs, made, read};

#[test]
fn very_many_small_files_have_an_inode_each() {
    let work = tempfile::tempdir().unwrap();
    let mut tar = Tar::default();
    for number in 0..55_000 {
        let one = Tar::of(&[(&format!("modules/{}/{number}.js", number % 300), "x")]);
        tar.0.extend(one.0);
    }
    let image = made(&archive(work.path(), tar.end()));
    let size = image.path.metadata().unwrap().len();
    assert!((250 << 20..400 << 20).contains(&size), "{size}");
    assert!(debugfs(&image, "ls /modules/299").contains("54899.js"));
}

#[test]
fn disk_has_the_requested_size_or_the_error_suggests_one() {
    let work = tempfile::tempdir().unwrap();
    let path = archive(work.path(), Tar::of(&[("a", &"x".repeat(6 << 20))]).end());
    let made = prepare(&path, Some(16 << 20)).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(made.path.metadata().unwrap().len(), 16 << 20);
    check(&made.path);
    for size in [2 << 20, 6 << 20] {
        let Err(error @ RootfsError::TooSmall { enough, .. }) = prepare(&path, Some(size)) else { panic!("{size} is enough") };
        assert!(prepare(&path, Some(enough)).is_ok(), "{error}");
    }
    assert!(prepare(&path, Some(0)).is_err());
    assert!(matches!(prepare(&path, Some(DiskSize::MAX + DiskSize::STEP)), Err(RootfsError::TooLarge { .. })));
}

#[test]
fn largest_disk_is_valid_and_sparse() {
    let work = tempfile::tempdir().unwrap();
    let path = archive(work.path(), Tar::of(&[("etc/a", "1")]).end());
    let image = prepare(&path, Some(DiskSize::MAX)).unwrap_or_else(|error| panic!("{error}"));
    let file = image.path.metadata().unwrap();
    assert_eq!(file.len(), DiskSize::MAX);
    assert!(file.blocks() * 512 < 2 << 20, "{} bytes are allocated", file.blocks() * 512);
    check(&image.path);
    assert_eq!(read(&image, "/etc/a").as_deref(), Some("1"));
}

#[test]
fn file_system_fills_its_disk_and_can_be_resized() {
    let work = tempfile::tempdir().unwrap();
    let path = archive(work.path(), Tar::of(&[("a", "1")]).end());
    // These sizes cover a single block group, a last group shorter than an inode table, and groups with and without superblock
    // backups.
    for mib in [64_u64, 130, 512, 1026] {
        let image = prepare(&path, Some(mib << 20)).unwrap_or_else(|error| panic!("{error}"));
        check(&image.path);
        let stats = debugfs(&image, "stats -h");
        let field = |name: &str| stats.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
        assert_eq!(field("Block count:"), (mib * 256).to_string());
        assert!(field("Free blocks:").parse::<u64>().unwrap() > mib * 256 * 9 / 10, "{stats}");
        // The file system must not use `sparse_super2`, because Linux cannot resize it online with that feature.
        assert!(stats.contains("sparse_super") && !stats.contains("sparse_super2"), "{stats}");
        assert!(Command::new("resize2fs").arg("-f").arg(&image.path).arg("1200M").output().unwrap().status.success());
        check(&image.path);
    }
}

#[test]
fn file_that_spans_groups_leaves_their_metadata_intact() {
    let work = tempfile::tempdir().unwrap();
    let tree = work.path().join("tree");
    fs::create_dir(&tree).unwrap();
    let content = vec![7_u8; 130 << 20];
    fs::write(tree.join("large"), &content).unwrap();
    let image = prepare(&tree, Some(384 << 20)).unwrap_or_else(|error| panic!("{error}"));
    check(&image.path);
    let out = work.path().join("out");
    debugfs(&image, &format!("dump /large {}", out.display()));
    assert!(fs::read(out).unwrap() == content);
}

#[test]
fn small_files_of_package_managers_do_not_use_up_the_inodes() {
    for mib in [64_u64, 510, 512, 1024, 2048, 32_768, 262_144] {
        let layout = Layout::of_size(mib << 20, 10_000);
        assert!(layout.inodes() >= (mib << 20) / 8192, "{mib} MiB: {layout:?}");
    }
}

#[test]
fn layouts_fit_their_content() {
    for blocks in [0, 1, 100, 32_767, 32_768, 200_000, 10_000_000] {
        for inodes in [1, 1000, 40_000, 3_000_000] {
            let layout = Layout::of_content(blocks, blocks / 2, inodes);
            assert!(layout.inodes() > inodes + 10, "{blocks} {inodes}: {layout:?}");
            assert!(blocks + blocks / 2 <= layout.aligned_blocks(), "{blocks} {inodes}: {layout:?}");
            assert_eq!(layout.bytes() % (2 << 20), 0);
        }
    }
}

#[test]
fn fragmented_file_is_read_back() {
    let work = tempfile::tempdir().unwrap();
    let tree = work.path().join("tree");
    fs::create_dir(&tree).unwrap();
    // Every second block is a hole, so the file needs a two-level extent tree.
    let content: Vec<u8> = (0..4000_u32).flat_map(|block| [u8::from(block % 2 == 0) * 7; 4096]).collect();
    fs::write(tree.join("holes"), &content).unwrap();
    let (image, out) = (made(&tree), work.path().join("out"));
    debugfs(&image, &format!("dump /holes {}", out.display()));
    assert!(fs::read(out).unwrap() == content);
}

#[test]
fn dropped_and_stale_images_are_deleted() {
    let work = tempfile::tempdir().unwrap();
    let image = made(&archive(work.path(), Tar::of(&[("a", "1")]).end()));
    let path = image.path.clone();
    drop(image);
    assert!(!path.exists());
    // A stale file is deleted by the next build, but a file in use is not.
    let used = Scratch::new().unwrap();
    let old = std::time::SystemTime::now() - std::time::Duration::from_secs(3600);
    used.file().unwrap().set_modified(old).unwrap();
    let left = std::env::temp_dir().join(format!("farfork-rootfs-{}.ext4", uuid::Uuid::now_v7()));
    fs::File::create(&left).unwrap().set_modified(old).unwrap();
    drop(Scratch::new().unwrap());
    assert!(!left.exists() && used.path().exists());
}
