//! The mounts of a `RUN` step, which leave no trace in the image.

use std::ffi::CString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_remount, unmount};

use super::super::container::context;
use super::super::links::{create_directories, follow_dangling};
use crate::build::{DISK_STAGING, MEMORY_STAGING, Tmpfs};

/// Changes to undo after a step, oldest first.
#[derive(Default)]
pub(in crate::guest) struct Mounts(Vec<Change>);

/// Each `PathBuf` is free of symbolic links, which the step could change.
enum Change {
    /// A mount point, or a parent of one, that did not exist.
    Created(PathBuf),
    Mounted {
        /// The mount point as the step names it.
        target: String,
        path: PathBuf,
        flags: MountFlags,
    },
}

impl Mounts {
    pub(super) fn mount(&mut self, source: Option<&str>, target: &str, is_read_only: bool) -> io::Result<()> {
        let flags = if is_read_only { MountFlags::RDONLY } else { MountFlags::empty() };
        self.add(source, target, flags, "").map_err(|error| context(&format!("mounting {target}"), error))
    }

    pub(super) fn mount_tmpfs(&mut self, tmpfs: &Tmpfs) -> io::Result<()> {
        let mut flags = MountFlags::empty();
        flags.set(MountFlags::RDONLY, tmpfs.is_read_only);
        flags.set(MountFlags::NOEXEC, !tmpfs.allows_exec);
        flags.set(MountFlags::NOSUID, !tmpfs.allows_suid);
        flags.set(MountFlags::NODEV, !tmpfs.allows_devices);

        let added = self.add(None, &tmpfs.target, flags, &tmpfs.options.join(","));
        added.map_err(|error| context(&format!("mounting a tmpfs at {}", tmpfs.target), error))
    }

    pub(super) fn clear(&mut self) -> io::Result<()> {
        // A mount point within another mount is removed before that is unmounted. Afterwards its path is a file of the image.
        while let Some(change) = self.0.pop() {
            match change {
                Change::Mounted { path, .. } => match unmount(&path, UnmountFlags::DETACH) {
                    // The mount was within a volume that has been detached, so its mount point is not on this disk either.
                    Err(Errno::INVAL | Errno::NOENT) => {
                        while self.0.pop_if(|change| matches!(change, Change::Created(_))).is_some() {}
                    }
                    result => result.map_err(|error| context(&format!("unmounting {}", path.display()), error.into()))?,
                },
                Change::Created(path) => {
                    // A directory stays if the step has written other files to it.
                    let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
                }
            }
        }

        for staging in [MEMORY_STAGING, DISK_STAGING].into_iter().filter(|staging| Path::new(staging).exists()) {
            fs::remove_dir_all(staging).map_err(|error| context(staging, error))?;
        }
        Ok(())
    }

    /// Mounts `source`, or else a tmpfs with these options.
    fn add(&mut self, source: Option<&str>, target: &str, flags: MountFlags, options: &str) -> io::Result<()> {
        let is_file = source.is_some_and(|source| Path::new(source).is_file());
        let path = self.prepare_mount_point(Path::new(target), is_file)?;
        self.check_hides_none(target, &path)?;

        let options = CString::new(options)?;
        match source {
            Some(source) => mount_bind(source, target)?,
            None => mount("tmpfs", target, "tmpfs", MountFlags::empty(), options.as_c_str())?,
        }
        self.0.push(Change::Mounted { target: target.to_owned(), path: path.clone(), flags });

        if flags.is_empty() { Ok(()) } else { remount(&path, flags) }
    }

    /// Creates a missing mount point, even within a read-only mount of this step, and returns its real path.
    fn prepare_mount_point(&mut self, target: &Path, is_file: bool) -> io::Result<PathBuf> {
        let path = follow_dangling(target)?;
        let existing = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()).unwrap_or_default();
        if path.exists() {
            return Ok(existing);
        }

        if let Some((outer, flags)) = self.read_only_mount_of(&existing) {
            remount(&outer, flags - MountFlags::RDONLY)?;
            let created = self.create(&path, is_file);
            remount(&outer, flags)?;
            created?;
        } else {
            self.create(&path, is_file)?;
        }
        path.canonicalize()
    }

    fn create(&mut self, path: &Path, is_file: bool) -> io::Result<()> {
        let directory = if is_file { path.parent().unwrap_or(path) } else { path };
        for created in create_directories(directory, None)? {
            self.0.push(Change::Created(created.canonicalize()?));
        }
        if is_file {
            fs::write(path, "")?;
            self.0.push(Change::Created(path.canonicalize()?));
        }
        Ok(())
    }

    /// Fails if a mount at the real path `path` would hide an earlier one. The host sorts the mounts by their targets, but cannot
    /// see where links lead. Of two mounts with the same target, the last one applies.
    fn check_hides_none(&self, target: &str, path: &Path) -> io::Result<()> {
        for change in &self.0 {
            if let Change::Mounted { target: other_target, path: other_path, .. } = change
                && other_path.starts_with(path)
                && other_target != target
            {
                let message = format!("it would hide the mount at {other_target}; name the targets without symbolic links");
                return Err(io::Error::other(message));
            }
        }
        Ok(())
    }

    /// Returns the mount that a directory is in, with its flags, if that is read-only.
    fn read_only_mount_of(&self, directory: &Path) -> Option<(PathBuf, MountFlags)> {
        for change in self.0.iter().rev() {
            if let Change::Mounted { path, flags, .. } = change
                && directory.starts_with(path)
            {
                return flags.contains(MountFlags::RDONLY).then(|| (path.clone(), *flags));
            }
        }
        None
    }
}

fn remount(path: &Path, flags: MountFlags) -> io::Result<()> {
    Ok(mount_remount(path, MountFlags::BIND | flags, c"")?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn mount_that_would_hide_another_behind_a_link_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let at = |name: &str| format!("{}/{name}", root.display());
        fs::create_dir_all(at("usr/lib/cache")).unwrap();
        symlink("usr/lib", at("lib")).unwrap();

        for (target, is_refused) in [
            ("usr/lib", true),
            ("usr/lib/cache", true),
            ("lib/cache", false),
            ("usr/lib/cache/inner", false),
            ("usr/li", false),
        ] {
            let earlier =
                Change::Mounted { target: at("lib/cache"), path: root.join("usr/lib/cache"), flags: MountFlags::empty() };

            // The source does not exist, so nothing is mounted in any case.
            let error = Mounts(vec![earlier]).mount(Some(&at("absent")), &at(target), false).unwrap_err();
            assert_eq!(error.to_string().contains("would hide"), is_refused, "{target}: {error}");
        }
    }
}
