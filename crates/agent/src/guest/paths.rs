//! Resolves paths relative to a user's home, and assigns new files to that user.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::fchown;
use std::path::{Component, Path, PathBuf};

use super::links::create_directories;
use super::users::{User, user};
use crate::sandbox::NO_USER;

/// A user's home directory and IDs.
pub(super) struct Home {
    directory: PathBuf,
    uid: u32,
    gid: u32,
}

/// Returns the home of a user, or of root if `name` is `None`.
///
/// # Errors
/// Errno [`NO_USER`] if the user does not exist.
pub(super) fn of_user(name: Option<&str>) -> io::Result<Home> {
    let Some(name) = name else { return Ok(Home { directory: "/root".into(), uid: 0, gid: 0 }) };
    let found = user(name).map_err(|_| io::Error::from_raw_os_error(NO_USER))?;
    let User { uid, gid, .. } = found;
    Ok(Home { directory: found.home().into(), uid, gid })
}

impl Home {
    /// Resolves a path to an absolute one without `.` and `..`. `~` is the home directory.
    pub(super) fn path(&self, given: &str) -> PathBuf {
        let given = match given.strip_prefix('~') {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => rest.trim_start_matches('/'),
            _ => given,
        };
        let mut path = PathBuf::from("/");
        for part in self.directory.join(given).components() {
            match part {
                Component::Normal(part) => path.push(part),
                Component::ParentDir => {
                    // As in the kernel, `..` after a link is the parent of its target.
                    if path.is_symlink()
                        && let Ok(target) = path.canonicalize()
                    {
                        path = target;
                    }
                    path.pop();
                }
                Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
            }
        }
        path
    }

    /// Creates a directory and its missing parents, owned by this user.
    pub(super) fn make_directory(&self, path: &Path) -> io::Result<()> {
        create_directories(path, Some((self.uid, self.gid))).map(drop)
    }

    /// Makes this user the owner of a file.
    pub(super) fn own(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.uid), Some(self.gid))
    }
}

/// Maps numeric IDs to the names in /etc/passwd or /etc/group.
pub(super) struct Names(String);

impl Names {
    pub(super) fn of(file: &str) -> Self {
        Self(String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned())
    }

    /// Returns the name for an ID, or the number if it has no name.
    pub(super) fn name(&self, number: u32) -> String {
        let number = number.to_string();
        let mut lines = self.0.lines().map(|line| line.split(':').collect::<Vec<_>>());
        let found = lines.find(|fields| fields.get(2) == Some(&number.as_str())).map(|fields| fields[0].to_owned());
        found.unwrap_or(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_paths_resolve_against_home() {
        let home = Home { directory: "/home/sam".into(), uid: 1, gid: 1 };
        for (given, expected) in [
            ("", "/home/sam"),
            ("a/b", "/home/sam/a/b"),
            ("./a/../b/", "/home/sam/b"),
            ("~", "/home/sam"),
            ("~/a", "/home/sam/a"),
            ("~a", "/home/sam/~a"),
            ("/etc/x", "/etc/x"),
            ("../../../../x", "/x"),
            ("/", "/"),
        ] {
            assert_eq!(home.path(given), Path::new(expected), "{given}");
        }
    }

    #[test]
    fn ids_map_to_names_or_numbers() {
        let names = Names("root:x:0:0:root:/root:/bin/sh\nsam:x:1000:1000::/home/sam:/bin/sh\nbroken\n".to_owned());
        assert_eq!((names.name(0), names.name(1000), names.name(7)), ("root".into(), "sam".into(), "7".into()));
    }
}
