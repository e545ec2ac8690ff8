//! Equal files give equal extents of 64 KiB, and the padding that this takes costs no capacity.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use ring::digest::{SHA256, digest};
use serde_json::json;
use types::EXTENT_LEN;

use super::super::error::RootfsError;
use super::super::ext4::{BLOCK, Layout};
use super::super::{Rootfs, prepare};
use super::{Tar, archive, check, debugfs, layout, warnings};

/// A file's path and size in bytes.
type TestFile = (String, usize);

#[test]
fn same_files_in_other_layers_and_5_mb_more_add_at_most_5_percent() {
    let work = tempfile::tempdir().unwrap();
    let mut files: Vec<TestFile> = Vec::new();
    for package in 0..100 {
        files.extend(
            (0..package % 30).map(|file| (format!("lib/{package}/{file}.py"), 1 + (package * 31 + file) * 977 % 20_000)),
        );
        files.push((format!("lib/{package}/5.so"), 32_768 + package * package * 431));
    }
    let first = build(&layout(&work.path().join("first"), json!({}), vec![tar(&files)]), None);
    // The new files shift the inode numbers and blocks of all others. The other disk size moves the groups' metadata.
    let mut layers = [vec![("app/model".to_owned(), 4_900_000), ("lib/29/0.new".to_owned(), 100)], Vec::new(), Vec::new()];
    layers[1].extend((0..20).map(|file| (format!("app/{file}.py"), 5000)));
    for (index, file) in files.iter().rev().enumerate() {
        layers[index % 3].push(file.clone());
    }
    let layers = layers.iter().map(|files| tar(files)).collect();
    let second = build(&layout(&work.path().join("second"), json!({}), layers), Some(320 << 20));
    assert_eq!(warnings(), "");

    let (old, new) = (extents(&first), extents(&second));
    let added = new.difference(&old).count();
    println!("the first image has {} extents, and the second adds {added}", old.len());
    assert!(old.len() * EXTENT_LEN > 128 << 20, "the files must span more than one block group");
    assert!(added * 20 <= old.len());
    for file in files.iter().filter(|(name, _)| name.ends_with(".so")) {
        assert!(is_aligned(file, &old) && is_aligned(file, &new), "{file:?}");
    }
}

#[test]
fn new_file_in_a_large_directory_moves_only_its_neighbours() {
    let work = tempfile::tempdir().unwrap();
    let mut files: Vec<TestFile> = (0..1500).map(|file| (format!("man/page-{file}.gz"), 5000)).collect();
    let old = extents(&build(&archive(work.path(), tar(&files)), None));
    files.push(("man/a.gz".to_owned(), 1));
    let new = extents(&build(&archive(work.path(), tar(&files)), None));
    let added = new.difference(&old).count();
    assert!(added * 4 <= old.len(), "{added} of {} extents differ", old.len());
}

#[test]
fn default_disk_has_room_for_padding_and_a_tight_one_still_aligns_large_files() {
    let work = tempfile::tempdir().unwrap();
    let mut files: Vec<TestFile> = (0..1000).map(|directory| (format!("{directory}/small"), 10)).collect();
    files.extend((0..5).map(|file| (format!("z/{file}"), 100_000)));
    let path = archive(work.path(), tar(&files));
    let roomy = extents(&build(&path, None));
    assert_eq!(warnings(), "");
    assert!(files.iter().all(|file| is_aligned(file, &roomy)));
    let tight = extents(&build(&path, Some(12 << 20)));
    assert!(warnings().contains("too small to align all files"));
    assert!(files[1000..].iter().all(|file| is_aligned(file, &tight)));
}

#[test]
fn padding_takes_no_free_space_and_rejects_no_tree_that_fits_densely() {
    let work = tempfile::tempdir().unwrap();
    // Each of these has 8 blocks of data between holes, and needs a block for its extent tree that the plan does not foresee.
    let holes = format!("{}{}", "x".repeat(BLOCK), "\0".repeat(BLOCK)).repeat(8);
    let mut files: Vec<(String, String)> = (0..80).map(|file| (format!("holes-{file}"), holes.clone())).collect();
    files.extend((0..20).map(|directory| (format!("{directory}/small"), format!("file {directory}"))));
    let entries: Vec<(&str, &str)> = files.iter().map(|(name, content)| (&**name, &**content)).collect();
    let path = archive(work.path(), Tar::of(&entries).end());
    // The last two are the root directory and lost+found.
    let (used, inodes) = (80 * 9 + 20 * 2 + 2, 80 + 20 * 2 + 2);
    // The step is smaller than the 80 unforeseen blocks, so some size passes the plan and then runs out of space.
    for bytes in (3_u64 << 20..8 << 20).step_by(64 * BLOCK) {
        let capacity = Layout::of_size(bytes, inodes).data_blocks();
        if capacity < used {
            assert!(matches!(prepare(&path, Some(bytes)), Err(RootfsError::TooSmall { .. })), "{bytes}");
            continue;
        }
        let image = build(&path, Some(bytes));
        let stats = debugfs(&image, "stats -h");
        let free = stats.lines().find_map(|line| line.strip_prefix("Free blocks:")).unwrap();
        assert_eq!(free.trim(), (capacity - used).to_string(), "{bytes}");
        let out = tempfile::tempdir().unwrap();
        debugfs(&image, &format!("rdump / {}", out.path().display()));
        for (name, content) in &files {
            assert!(fs::read(out.path().join(name)).unwrap() == content.as_bytes(), "{name} on a disk of {bytes} bytes");
        }
    }
}

fn build(path: &Path, disk_bytes: Option<u64>) -> Rootfs {
    let image = prepare(path, disk_bytes).unwrap_or_else(|error| panic!("{error}"));
    check(&image.path);
    image
}

fn tar(files: &[TestFile]) -> Vec<u8> {
    let mut all = Tar::default();
    for file in files {
        all.0.append(&mut Tar::of(&[(&file.0, &content(file))]).0);
    }
    all.end()
}

/// Returns a content in which no block equals another block of any file.
fn content((name, size): &TestFile) -> String {
    let (mut text, filler) = (String::with_capacity(size + BLOCK), ".".repeat(BLOCK));
    while text.len() < *size {
        let label = format!("{name} at {}", text.len());
        text.push_str(&label);
        text.push_str(&filler[label.len()..]);
    }
    text.truncate(*size);
    text
}

/// Returns the digests of the image's extents that are not all zeros.
fn extents(image: &Rootfs) -> HashSet<Vec<u8>> {
    let (mut file, mut digests) = (File::open(&image.path).unwrap(), HashSet::new());
    let (mut extent, zeros) = (vec![0; EXTENT_LEN], vec![0; EXTENT_LEN]);
    for _ in 0..file.metadata().unwrap().len() / EXTENT_LEN as u64 {
        file.read_exact(&mut extent).unwrap();
        if extent != zeros {
            digests.insert(digest(&SHA256, &extent).as_ref().to_vec());
        }
    }
    digests
}

/// Whether the file, padded with zeros, consists of extents that are among `extents`.
fn is_aligned(file: &TestFile, extents: &HashSet<Vec<u8>>) -> bool {
    let (content, mut padded) = (content(file), vec![0; file.1.next_multiple_of(EXTENT_LEN)]);
    padded[..content.len()].copy_from_slice(content.as_bytes());
    padded.chunks(EXTENT_LEN).all(|extent| extents.contains(digest(&SHA256, extent).as_ref()))
}
