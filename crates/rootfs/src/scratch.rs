//! The temporary file in which a root file system is built. The file is deleted on drop, and on SIGHUP, SIGINT or SIGTERM. If
//! the process dies without cleaning up, the next build deletes the file.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FlockOperation, flock};
use tempfile::NamedTempFile;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

const PREFIX: &str = "farfork-rootfs-";
const SUFFIX: &str = ".ext4";
/// Minimum age at which an unlocked scratch file may be deleted as stale. A newer file's creator may not have locked it yet.
const STALE_AGE: Duration = Duration::from_secs(60);

/// The scratch files of this process. `None` after [`abandon`].
static FILES: Mutex<Option<Vec<PathBuf>>> = Mutex::new(Some(Vec::new()));

pub(super) struct Scratch {
    made: NamedTempFile,
    watch: Option<JoinHandle<()>>,
}

impl Scratch {
    pub(super) fn new() -> io::Result<Self> {
        sweep(&std::env::temp_dir());
        let mut files = files();
        let files = files.as_mut().ok_or(io::ErrorKind::Interrupted)?;
        let made = tempfile::Builder::new().prefix(PREFIX).suffix(SUFFIX).tempfile()?;
        files.push(made.path().to_owned());
        flock(made.as_file(), FlockOperation::LockExclusive)?;
        let path = made.path().to_owned();
        let watch = Handle::try_current().ok().map(|runtime| {
            runtime.spawn(async move {
                if let Ok(code) = interrupted().await {
                    // Ignore the error: the file may already be deleted.
                    let _ = fs::remove_file(path);
                    std::process::exit(code);
                }
            })
        });
        Ok(Self { made, watch })
    }

    pub(super) fn path(&self) -> &Path {
        self.made.path()
    }

    pub(super) fn file(&self) -> io::Result<File> {
        self.made.as_file().try_clone()
    }
}

/// Deletes the scratch files of all threads and prevents new ones. Call it before exiting without running destructors.
pub fn abandon() {
    for path in files().take().into_iter().flatten() {
        // Ignore the error: the file may already be deleted.
        let _ = fs::remove_file(path);
    }
}

fn files() -> MutexGuard<'static, Option<Vec<PathBuf>>> {
    FILES.lock()
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let mut files = files();
        // Delete the file before removing it from `FILES`, so that a concurrent `abandon` cannot miss it.
        let _ = fs::remove_file(self.path());
        files.iter_mut().for_each(|files| files.retain(|path| path != self.made.path()));
        self.watch.iter().for_each(JoinHandle::abort);
    }
}

/// Waits for a termination signal and returns the matching exit code.
async fn interrupted() -> io::Result<i32> {
    let mut signals = [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()].map(signal);
    let [Ok(hangup), Ok(interrupt), Ok(terminate)] = &mut signals else { return Err(io::ErrorKind::Unsupported.into()) };
    Ok(tokio::select! {
        _ = hangup.recv() => 128 + 1,
        _ = interrupt.recv() => 128 + 2,
        _ = terminate.recv() => 128 + 15,
    })
}

/// Deletes unlocked scratch files that killed processes of this user left behind.
fn sweep(directory: &Path) {
    let own = rustix::process::geteuid().as_raw();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if !name.to_str().is_some_and(|name| name.starts_with(PREFIX) && name.ends_with(SUFFIX)) {
            continue;
        }
        let lock_if_stale = |file: &File| {
            let metadata = file.metadata().ok()?;
            let is_old = SystemTime::now().duration_since(metadata.modified().ok()?).ok()? > STALE_AGE;
            (metadata.uid() == own && is_old && flock(file, FlockOperation::NonBlockingLockExclusive).is_ok()).then_some(())
        };
        if File::open(entry.path()).is_ok_and(|file| lock_if_stale(&file).is_some()) {
            // Ignore the error: another process may be deleting the same file.
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandon_deletes_files_and_prevents_new_ones() {
        let [made, dropped] = [Scratch::new().unwrap(), Scratch::new().unwrap()];
        drop(dropped);
        assert_eq!(files().as_ref().map(|files| files.contains(&made.path().to_owned())), Some(true));
        abandon();
        assert!(!made.path().exists());
        assert_eq!(Scratch::new().err().map(|error| error.kind()), Some(io::ErrorKind::Interrupted));
        drop(made);
        // Undo `abandon`, so that other tests in this process can create scratch files.
        *files() = Some(Vec::new());
    }
}
