//! Downloads the files that a job saved from each task's machine (`keep`), into one directory per task. The archives were
//! written by guests, which are not trusted.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent::archive::{DIRECTORY_BITS, attributes, unpack_stripped};
use rustix::fs::XattrFlags;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use uuid::Uuid;

use super::error::JobError;
use super::follow::{Follower, ResultHeader, Timeouts};
use crate::cli::error::CliError;
use crate::cli::output::one_line;
use api::client::Client;

/// Maximum number of concurrent downloads.
const CONCURRENCY: usize = 4;
/// Maximum size of an archive and of its unpacked files, in bytes. It exceeds a node's per-task limit plus tar overhead.
const ARCHIVE_MAX: usize = 64 << 20;
/// Maximum number of failures to print.
const SHOWN_MAX: usize = 10;
/// The extended attribute of each directory that a download has made. Unlike a file, it adds nothing to what programs list.
const DOWNLOAD_MARK: &str = "user.farfork.download";

/// Fetches files in the background.
pub(super) struct Fetcher {
    tasks: mpsc::UnboundedSender<Wanted>,
    fetching: JoinHandle<usize>,
}

/// The files of one task.
struct Wanted {
    header: ResultHeader,
    /// The name of their directory.
    number: u32,
}

impl Fetcher {
    /// Creates `directory` and starts the background task.
    pub(super) fn start(client: &Client, job: Uuid, directory: &Path, timeouts: Timeouts) -> Result<Self, CliError> {
        fs::create_dir_all(directory).map_err(|source| JobError::Write { path: directory.to_owned(), source })?;
        let (tasks, waiting) = mpsc::unbounded_channel();
        let fetching = tokio::spawn(fetch_all(client.clone(), job, directory.into(), timeouts, waiting));
        Ok(Self { tasks, fetching })
    }

    /// Queues the replacement of the directory of the task `number` with the files of a result, which may be none.
    pub(super) fn fetch(&self, header: ResultHeader, number: u32) {
        // An earlier download may be the last copy of lost files. The caller reports the loss.
        if header.is_output_lost {
            return;
        }

        // Ignore the result: the background task keeps receiving until this `Fetcher` is dropped.
        let _ = self.tasks.send(Wanted { header, number });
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
    mut tasks: mpsc::UnboundedReceiver<Wanted>,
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
    while let Some(Wanted { header, number }) = tasks.recv().await {
        if downloads.len() >= CONCURRENCY {
            note(downloads.join_next().await);
        }
        let (client, directory) = (client.clone(), directory.join(number.to_string()));
        downloads.spawn(async move { (number, fetch(&client, job, header, directory, timeouts).await) });
    }
    while let Some(fetched) = downloads.join_next().await {
        note(Some(fetched));
    }
    if failed > SHOWN_MAX {
        stderr_line!("error: and the files of {} more tasks", failed - SHOWN_MAX);
    }
    failed
}

async fn fetch(client: &Client, job: Uuid, header: ResultHeader, into: PathBuf, timeouts: Timeouts) -> Result<(), CliError> {
    let archive = match header.files_bytes {
        0 => Vec::new(),
        _ => Follower::new(client, job, timeouts).files(header.task, ARCHIVE_MAX).await?,
    };

    let unpacking = into.clone();
    let unpacked = tokio::task::spawn_blocking(move || replace(&archive, &unpacking)).await;
    let unpacked = unpacked.map_err(io::Error::other).and_then(|unpacked| unpacked);
    Ok(unpacked.map_err(|source| JobError::Write { path: into, source })?)
}

/// Returns whether a download may replace what is at a path: nothing, an empty directory, or an earlier download.
pub(super) fn is_replaceable(path: &Path) -> bool {
    let is_marked = rustix::fs::lgetxattr(path, DOWNLOAD_MARK, &mut [0_u8; 1][..]).is_ok();
    is_marked || path.symlink_metadata().is_err() || path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
}

/// Replaces a task's directory with the contents of an archive, or removes it if there is no archive.
fn replace(archive: &[u8], directory: &Path) -> io::Result<()> {
    if !is_replaceable(directory) {
        return Err(io::Error::other("it exists, and is not an earlier download"));
    }
    if archive.is_empty() {
        return remove(directory);
    }

    // The earlier files stay until all new ones are there.
    let staging = directory.with_extension("farfork-new");
    remove(&staging)?;
    if let Err(error) = unpack(archive, &staging) {
        return remove(&staging).and(Err(error));
    }

    // On a file system without attributes, the next download is refused.
    let _ = rustix::fs::lsetxattr(&staging, DOWNLOAD_MARK, b"1", XattrFlags::empty());
    remove(directory)?;
    fs::rename(&staging, directory)
}

/// Removes a tree, if it exists, even if it has read-only directories. Follows no links.
fn remove(path: &Path) -> io::Result<()> {
    let metadata = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    if !metadata.is_dir() {
        return fs::remove_file(path);
    }

    let mut directories = vec![path.to_owned()];
    while let Some(directory) = directories.pop() {
        // Only the owner may do this, and others may not need it.
        let _ = fs::set_permissions(&directory, Permissions::from_mode(0o700));
        for entry in directory.read_dir()? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                directories.push(entry.path());
            }
        }
    }
    fs::remove_dir_all(path)
}

/// Unpacks an archive. Writes nothing outside the directory, and at most [`ARCHIVE_MAX`] bytes.
fn unpack(archive: &[u8], into: &Path) -> io::Result<()> {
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
        } else if is_plain {
            unpack_with_attributes(&mut entry, into)?;
        }
    }
    for mut directory in directories.into_iter().rev() {
        unpack_with_attributes(&mut directory, into)?;
    }
    Ok(())
}

fn unpack_with_attributes(entry: &mut tar::Entry<'_, &[u8]>, into: &Path) -> io::Result<()> {
    let path = unpack_stripped(entry, into, 0)?;
    let path = path.ok_or_else(|| io::Error::other("the archive names a file outside of the directory"))?;

    // The guest may have put a link where it names a directory.
    let metadata = path.symlink_metadata()?;
    let bits = entry.header().mode()? & DIRECTORY_BITS;
    if metadata.is_dir() && bits != 0 {
        fs::set_permissions(&path, Permissions::from_mode(metadata.permissions().mode() | bits))?;
    }

    match attributes::restore(entry, &path, attributes::USER)?.first() {
        Some(name) => {
            Err(io::Error::other(format!("{}: its extended attribute {name} cannot be set", entry.path()?.display())))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tar::{EntryType, Header};

    use super::*;

    fn archive(path: &[u8], kind: EntryType, size: u64, link: &str) -> Vec<u8> {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..path.len()].copy_from_slice(path);
        header.set_entry_type(kind);
        header.set_mode(if kind.is_dir() { 0o1777 } else { 0o644 });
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
    fn files_of_an_earlier_job_are_replaced() {
        let at = tempfile::tempdir().unwrap();
        let into = at.path().join("0");
        replace(&archive(b"old", EntryType::Regular, 3, ""), &into).unwrap();

        replace(&archive(b"../y", EntryType::Regular, 0, ""), &into).unwrap_err();
        assert!(into.join("old").exists(), "a failed download leaves them");

        replace(&archive(b"new", EntryType::Regular, 3, ""), &into).unwrap();
        assert!(into.join("new").exists() && !into.join("old").exists());

        replace(&[], &into).unwrap();
        assert_eq!(at.path().read_dir().unwrap().count(), 0);

        fs::create_dir_all(into.join("own")).unwrap();
        replace(&[], &into).unwrap_err();
        replace(&archive(b"new", EntryType::Regular, 3, ""), &into).unwrap_err();
        assert!(into.join("own").exists(), "the user's own directory stays");
    }

    #[test]
    fn shared_directory_stays_sticky() {
        let at = tempfile::tempdir().unwrap();
        unpack(&archive(b"tmp", EntryType::Directory, 0, ""), at.path()).unwrap();
        assert_eq!(at.path().join("tmp").metadata().unwrap().permissions().mode() & 0o1777, 0o1777);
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
