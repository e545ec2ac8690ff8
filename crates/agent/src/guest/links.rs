//! Creates directories and files behind dangling symbolic links. `mkdir` takes such a link for an existing file.

use std::fs;
use std::io;
use std::os::unix::fs::lchown;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

/// Maximum number of symbolic links to follow, as in Linux.
pub(super) const LINKS_MAX: usize = 40;

/// A user ID and a group ID.
pub(super) type Owner = (u32, u32);

/// Creates a directory and its missing parents, and returns those that it has created, parents first.
pub(super) fn create_directories(path: &Path, owner: Option<Owner>) -> io::Result<Vec<PathBuf>> {
    let mut created = Vec::new();
    if path.is_dir() {
        return Ok(created);
    }

    let path = follow_dangling(path)?;
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.is_dir()).collect();
    for directory in missing.into_iter().rev() {
        match fs::create_dir(directory) {
            Ok(()) => created.push(directory.to_owned()),
            // Another process may have just created the directory. A file in its place is an error.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && directory.is_dir() => continue,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Err(Errno::NOTDIR.into()),
            Err(error) => return Err(error),
        }
        if let Some((uid, gid)) = owner {
            lchown(directory, Some(uid), Some(gid))?;
        }
    }
    Ok(created)
}

/// Replaces each dangling link in a path with its target. Other links are left to the kernel, which alone can follow those in
/// /proc.
pub(super) fn follow_dangling(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        // A trailing slash would hide that the last component is a link.
        path = path.components().collect();
        let Some(link) = path.ancestors().take_while(|path| !path.exists()).find(|path| path.is_symlink()) else {
            return Ok(path);
        };

        let mut followed = link.parent().unwrap_or(link).join(link.read_link()?);
        followed.extend(path.components().skip(link.components().count()));
        path = followed;
    }
    Err(Errno::LOOP.into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn directories_are_created_behind_links() {
        for (path, expected) in [
            ("relative", Ok("new/a")),
            ("relative/", Ok("new/a")),
            ("relative/b/c", Ok("new/a/b/c")),
            ("absolute/b", Ok("new/b")),
            ("chain", Ok("new/a/b")),
            ("alias/up", Ok("deep/sibling")),
            ("loop/a", Err(Errno::LOOP)),
            ("to-file", Err(Errno::NOTDIR)),
            ("to-file/a", Err(Errno::NOTDIR)),
        ] {
            let root = tempfile::tempdir().unwrap();
            let at = |name: &str| root.path().join(name);
            fs::create_dir_all(at("deep/inner")).unwrap();
            fs::write(at("file"), "").unwrap();
            symlink(at("new"), at("absolute")).unwrap();
            for (link, target) in [
                ("relative", "new/a/"),
                ("chain", "relative/b"),
                ("alias", "deep/inner"),
                ("deep/inner/up", "../sibling"),
                ("loop", "loop"),
                ("to-file", "file"),
            ] {
                symlink(target, at(link)).unwrap();
            }

            let result = create_directories(&at(path), None);
            match expected {
                Ok(real) => assert!(result.is_ok() && at(real).is_dir() && at(path).is_dir(), "{path}: {result:?}"),
                Err(errno) => assert_eq!(result.unwrap_err().raw_os_error(), Some(errno.raw_os_error()), "{path}"),
            }
        }
    }
}
