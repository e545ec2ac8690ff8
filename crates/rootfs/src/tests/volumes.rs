//! File systems of volumes.

use super::*;
use crate::RootfsError;
use crate::helper::write_volume;

fn volume(directory: &Path, archive: &[u8], size_bytes: Option<u64>) -> Result<Rootfs, RootfsError> {
    let path = directory.join("volume");
    write_volume(archive, File::create(&path).unwrap(), size_bytes).map(|()| Rootfs { path, program: None, _scratch: None })
}

#[test]
fn volumes_have_a_valid_journal_and_their_exact_size() {
    let directory = tempfile::tempdir().unwrap();
    let files = Tar::of(&[("lost+found/", ""), ("a/", ""), ("a/b", "content")]).end();
    for size_bytes in [Some(16 << 20), Some(130 << 20), None, Some(256 << 30)] {
        let image = volume(directory.path(), &files, size_bytes).unwrap();
        check(&image.path);
        assert_eq!(image.path.metadata().unwrap().len(), size_bytes.unwrap_or(10 << 30));
        assert!(debugfs(&image, "features").contains("has_journal"));
        assert_eq!(read(&image, "/a/b").unwrap(), "content");
    }
    assert!(debugfs(&volume(directory.path(), &[], None).unwrap(), "stat /").contains("Mode:  01777"));

    let private = Tar::default().with("./", EntryType::Directory, 0o700, "", &[]).end();
    assert!(debugfs(&volume(directory.path(), &private, None).unwrap(), "stat /").contains("Mode:  0700"));
}

#[test]
fn files_that_do_not_fit_and_other_input_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let files = Tar::of(&[("large", &"x".repeat(13 << 20))]).end();
    let Err(RootfsError::VolumeTooSmall { enough, .. }) = volume(directory.path(), &files, Some(16 << 20)) else { panic!() };
    volume(directory.path(), &files, Some(enough)).unwrap();
    for invalid in [&files[..1 << 20], &files[..512 + (13 << 20)], &[b'x'; 600], b"text"] {
        assert!(matches!(volume(directory.path(), invalid, None), Err(RootfsError::Archive { .. })));
    }
}
