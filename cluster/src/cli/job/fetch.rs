//! Downloads the files that a job saved from each task's machine (`keep`), into one directory per task. The archives were
//! written by guests, which are not trusted.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent::archive::unpack_entry;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use uuid::Uuid;

use super::error::JobError;
use super::follow::{Follower, Timeouts};
use crate::cli::error::CliError;
use crate::cli::output::one_line;
use api::client::Client;

/// Maximum number of concurrent downloads.
const CONCURRENCY: usize = 4;
/// Maximum size of an archive and of its unpacked files, in bytes. It exceeds a node's per-task limit plus tar overhead.
const ARCHIVE_MAX: usize = 64 << 20;
/// Maximum number of failures to print.
const SHOWN_MAX: usize = 10;

/// Fetches files in the background.
pub(super) struct Fetcher {
    tasks: mpsc::UnboundedSender<(u32, u32)>,
    fetching: JoinHandle<usize>,
}

impl Fetcher {
    /// Creates `directory` and starts the background task.
    pub(super) fn start(client: &Client, job: Uuid, directory: &Path, timeouts: Timeouts) -> Result<Self, CliError> {
        fs::create_dir_all(directory).map_err(|source| JobError::Write { path: directory.to_owned(), source })?;
        let (tasks, waiting) = mpsc::unbounded_channel();
        let fetching = tokio::spawn(fetch_all(client.clone(), job, directory.into(), timeouts, waiting));
        Ok(Self { tasks, fetching })
    }

    /// Queues the download of a task's files.
    pub(super) fn fetch(&self, task: u32) {
        self.fetch_as(task, task);
    }

    /// Queues the download of a task's files into the directory of the task `number`.
    pub(super) fn fetch_as(&self, task: u32, number: u32) {
        // Ignore the result: the background task keeps receiving until this `Fetcher` is dropped.
        self.tasks.send((task, number)).unwrap_or_default();
    }

    /// Waits for all downloads, and returns the number that failed.
    pub(super) async fn finish(self) -> usize {
        drop(self.tasks);
        self.fetching.await.unwrap_or(1)
    }
}

async fn fetch_all(
    client: Client,
    job: Uuid,
    directory: Arc<Path>,
    timeouts: Timeouts,
    mut tasks: mpsc::UnboundedReceiver<(u32, u32)>,
) -> usize {
    let (mut downloads, mut failed) = (JoinSet::new(), 0);
    let mut note = |fetched: Option<Result<(u32, Result<(), CliError>), _>>| match fetched {
        Some(Ok((task, Err(error)))) => {
            failed += 1;
            if failed <= SHOWN_MAX {
                stderr_line!("{}", one_line(&format!("error: files of task {task}: {error}")));
            }
        }
        Some(Err(_)) => failed += 1,
        _ => {}
    };
    while let Some((task, number)) = tasks.recv().await {
        if downloads.len() >= CONCURRENCY {
            note(downloads.join_next().await);
        }
        let (client, directory) = (client.clone(), directory.join(number.to_string()));
        downloads.spawn(async move { (number, fetch(&client, job, task, directory, timeouts).await) });
    }
    while let Some(fetched) = downloads.join_next().await {
        note(Some(fetched));
    }
    if failed > SHOWN_MAX {
        stderr_line!("error: and the files of {} more tasks", failed - SHOWN_MAX);
    }
    failed
}

async fn fetch(client: &Client, job: Uuid, task: u32, into: PathBuf, timeouts: Timeouts) -> Result<(), CliError> {
    let archive = Follower::new(client, job, timeouts).files(task, ARCHIVE_MAX).await?;
    let unpacking = into.clone();
    let unpacked = tokio::task::spawn_blocking(move || unpack(&archive, &unpacking)).await;
    let unpacked = unpacked.map_err(io::Error::other).and_then(|unpacked| unpacked);
    Ok(unpacked.map_err(|source| JobError::Write { path: into, source })?)
}

/// Unpacks an archive. Writes nothing outside the directory, and at most [`ARCHIVE_MAX`] bytes.
fn unpack(archive: &[u8], into: &PathBuf) -> io::Result<()> {
    fs::create_dir_all(into)?;
    let mut archive = tar::Archive::new(archive);
    archive.set_preserve_permissions(false);
    let (mut bytes, mut directories) = (0_u64, Vec::new());
    for entry in archive.entries()? {
        let mut entry = entry?;
        // Count the unpacked size, because a sparse file can unpack to more bytes than the archive has.
        bytes = bytes.saturating_add(entry.size());
        if bytes > ARCHIVE_MAX as u64 {
            return Err(io::Error::other("the unpacked files exceed the size limit"));
        }
        let kind = entry.header().entry_type();
        // Skip devices and other special files: a guest must not be able to create them on the host.
        let is_plain = kind.is_file() || kind.is_dir() || kind.is_symlink() || kind.is_hard_link();
        // Unpack directory entries last, because files cannot be created in a directory once its read-only mode is applied.
        if kind.is_dir() {
            directories.push(entry);
        } else if is_plain && !unpack_entry(&mut entry, into)? {
            return Err(outside());
        }
    }
    for mut directory in directories.into_iter().rev() {
        if !directory.unpack_in(into)? {
            return Err(outside());
        }
    }
    Ok(())
}

fn outside() -> io::Error {
    io::Error::other("the archive names a file outside of the directory")
}

#[cfg(test)]
mod tests {
    use tar::{EntryType, Header};

    use super::*;

    fn archive(path: &[u8], kind: EntryType, size: u64, link: &str) -> Vec<u8> {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..path.len()].copy_from_slice(path);
        header.set_entry_type(kind);
        header.set_mode(0o644);
        header.set_size(size);
        if !link.is_empty() {
            header.set_link_name(link).unwrap();
        }
        header.set_cksum();
        let mut bytes = header.as_bytes().to_vec();
        bytes.resize(512 + 1024 + 512, 0);
        bytes
    }

    #[test]
    fn unpack_stays_inside_the_directory() {
        let at = tempfile::tempdir().unwrap();
        let into = at.path().join("7");
        unpack(&archive(b"out/x", EntryType::Regular, 3, ""), &into).unwrap();
        assert_eq!(fs::read(into.join("out/x")).unwrap(), [0; 3]);
        unpack(&archive(b"../y", EntryType::Regular, 0, ""), &into).unwrap_err();
        unpack(&archive(b"null", EntryType::Char, 0, ""), &into).unwrap();
        assert!(!into.join("null").exists() && !at.path().join("y").exists());
        unpack(&archive(b"large", EntryType::Regular, ARCHIVE_MAX as u64 + 1, ""), &into).unwrap_err();
        unpack(&archive(b"up", EntryType::Symlink, 0, ".."), &into).unwrap();
        unpack(&archive(b"up/z", EntryType::Regular, 0, ""), &into).unwrap_err();
        assert!(!at.path().join("z").exists());
    }
}
