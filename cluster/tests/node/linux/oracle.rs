//! A child's memory and disk match its image. Digests computed in the guest are compared with the image itself.

use std::io::{Seek, Write};

use super::{PYTHON, eval, fork, node, provide};
use crate::stored::Archive;

/// Hashes the whole disk with the cheapest digest, 1 MiB at a time, bypassing the guest's page cache. The root is read-only, so
/// the disk is unchanged.
const DIGEST_OF_DISK: &str = "
import os, mmap
def digest_of_disk():
    disk = os.open('/dev/vda', os.O_RDONLY | os.O_DIRECT)
    size = os.lseek(disk, 0, os.SEEK_END)
    buffer, total, at = mmap.mmap(-1, 1 << 20), hashlib.blake2b(), 0
    while at < size:
        os.lseek(disk, at, os.SEEK_SET)
        count = os.readv(disk, [buffer])
        total.update(buffer[:count])
        at += count
    return f'{size} {total.hexdigest()}'
";

#[test]
fn real_child_memory_and_disk_match_the_image() {
    let node = node(&[]);
    let image = Archive::open(&provide(&node, PYTHON));
    let child = fork(&node, PYTHON, 1).remove(0);

    // Rehash the 12 MB file that exists only in memory, and compare with the digest that the parent computed before the freeze.
    let in_memory = "hashlib.sha256(open('/dev/shm/data','rb').read()).hexdigest(), open('/dev/shm/digest').read().split()[0]";
    let said = eval(&node, &child, in_memory);
    let digests: Vec<&str> = said.split('\'').filter(|part| part.len() == 64).collect();
    assert!(digests.len() == 2 && digests[0] == digests[1], "{said}");

    eval(&node, &child, DIGEST_OF_DISK);
    let said = eval(&node, &child, "digest_of_disk()");
    let (size, digest) = said.trim_matches('\'').split_once(' ').unwrap();
    // The image records the extents that the first child touched, so that other hosts can prefetch them.
    let recorded: u32 = image.head.working_set.iter().map(|run| run.count).sum();
    let all: u32 = image.head.regions.iter().map(|region| region.map.extent_count()).sum();
    assert!(recorded > 16 && recorded < all / 2, "{recorded} of {all} extents are recorded as touched");
    // Compute the same digest from the image file.
    let disk = image.region(image.disk());
    assert_eq!(size.parse::<usize>().unwrap(), disk.len());
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&disk).unwrap();
    file.rewind().unwrap();
    let sum = std::process::Command::new("b2sum").stdin(file).output().unwrap();
    assert_eq!(String::from_utf8(sum.stdout).unwrap().split(' ').next(), Some(digest));
}
