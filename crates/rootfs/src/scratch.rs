//! The file that an image is made in, which does not outlive who made it: it goes when it is dropped or the program is
//! interrupted, and if the program was killed, when the next image is made.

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
/// A file of that age is locked, if it is still used.
const SETTLED: Duration = Duration::from_secs(60);

/// The files of this program, until it is about to end.
static MADE: Mutex<Option<Vec<PathBuf>>> = Mutex::new(Some(Vec::new()));

pub(super) struct Scratch {
    made: NamedTempFile,
    watch: Option<JoinHandle<()>>,
}

impl Scratch {
    pub(super) fn new() -> io::Result<Self> {
        sweep(&std::env::temp_dir());
        let mut all = all();
        let all = all.as_mut().ok_or(io::ErrorKind::Interrupted)?;
        let made = tempfile::Builder::new().prefix(PREFIX).suffix(SUFFIX).tempfile()?;
        all.push(made.path().to_owned());
        flock(made.as_file(), FlockOperation::LockExclusive)?;
        let path = made.path().to_owned();
        let watch = Handle::try_current().ok().map(|runtime| {
            runtime.spawn(async move {
                if let Ok(code) = interrupted().await {
                    // It may be gone already.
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

/// Removes all files that are being made, whoever is at it, and has no others made: for a program that ends without waiting.
pub fn abandon() {
    for path in all().take().into_iter().flatten() {
        // It may be gone already.
        let _ = fs::remove_file(path);
    }
}

fn all() -> MutexGuard<'static, Option<Vec<PathBuf>>> {
    MADE.lock()
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let mut all = all();
        // It stays among them until it is gone.
        let _ = fs::remove_file(self.path());
        all.iter_mut().for_each(|all| all.retain(|path| path != self.made.path()));
        self.watch.iter().for_each(JoinHandle::abort);
    }
}

/// Waits for a signal that ends a program, and returns with what it exits then.
async fn interrupted() -> io::Result<i32> {
    let mut signals = [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()].map(signal);
    let [Ok(hangup), Ok(interrupt), Ok(terminate)] = &mut signals else { return Err(io::ErrorKind::Unsupported.into()) };
    Ok(tokio::select! {
        _ = hangup.recv() => 128 + 1,
        _ = interrupt.recv() => 128 + 2,
        _ = terminate.recv() => 128 + 15,
    })
}

/// Removes what killed programs of this user left: nobody has it locked.
fn sweep(directory: &Path) {
    let own = rustix::process::geteuid().as_raw();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if !name.to_str().is_some_and(|name| name.starts_with(PREFIX) && name.ends_with(SUFFIX)) {
            continue;
        }
        let is_left = |file: &File| {
            let metadata = file.metadata().ok()?;
            let is_settled = SystemTime::now().duration_since(metadata.modified().ok()?).ok()? > SETTLED;
            (metadata.uid() == own && is_settled && flock(file, FlockOperation::NonBlockingLockExclusive).is_ok()).then_some(())
        };
        if File::open(entry.path()).is_ok_and(|file| is_left(&file).is_some()) {
            // Who made the next image may be doing the same.
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_ends_without_waiting_leaves_nothing_and_begins_nothing() {
        let [made, dropped] = [Scratch::new().unwrap(), Scratch::new().unwrap()];
        drop(dropped);
        assert_eq!(all().as_ref().map(|all| all.contains(&made.path().to_owned())), Some(true));
        abandon();
        assert!(!made.path().exists());
        assert_eq!(Scratch::new().err().map(|error| error.kind()), Some(io::ErrorKind::Interrupted));
        drop(made);
        // For tests that share this program.
        *all() = Some(Vec::new());
    }
}
