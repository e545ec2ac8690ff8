//! The mounts of a `RUN` step, which leave no trace in the image.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount_bind, mount_remount, unmount};

use super::super::container::{context, mount_new};
use super::unpack::create_directories;
use crate::build::{DISK_STAGING, MEMORY_STAGING};

/// Changes to undo after a step.
#[derive(Default)]
pub(in crate::guest) struct Mounts {
    mounted: Vec<String>,
    /// The mount points and parents of them that did not exist, parents first.
    created: Vec<PathBuf>,
}

impl Mounts {
    pub(super) fn mount(&mut self, source: Option<&str>, target: &str, is_read_only: bool) -> io::Result<()> {
        let (path, failed) = (Path::new(target), |error| context(&format!("mounting {target}"), error));
        let is_file = source.is_some_and(|source| Path::new(source).is_file());
        let directory = if is_file { path.parent().unwrap_or(path) } else { path };
        self.created.extend(create_directories(directory, None).map_err(failed)?);
        if is_file && !path.exists() {
            fs::write(path, "").map_err(failed)?;
            self.created.push(path.to_owned());
        }
        match source {
            Some(source) => mount_bind(source, target).map_err(|error| failed(error.into()))?,
            None => mount_new("tmpfs", target, "")?,
        }
        self.mounted.push(target.to_owned());
        if is_read_only {
            mount_remount(target, MountFlags::BIND | MountFlags::RDONLY, c"").map_err(|error| failed(error.into()))?;
        }
        Ok(())
    }

    pub(super) fn clear(&mut self) -> io::Result<()> {
        while let Some(target) = self.mounted.pop() {
            unmount(&target, UnmountFlags::DETACH).map_err(|error| context(&format!("unmounting {target}"), error.into()))?;
        }
        while let Some(path) = self.created.pop() {
            // A directory stays if the step has written other files to it.
            fs::remove_file(&path).or_else(|_| fs::remove_dir(&path)).unwrap_or_default();
        }
        for staging in [MEMORY_STAGING, DISK_STAGING].into_iter().filter(|staging| Path::new(staging).exists()) {
            fs::remove_dir_all(staging).map_err(|error| context(staging, error))?;
        }
        Ok(())
    }
}
