//! Hooks on the file operations beneath one directory. Tests that share a process do not affect each other.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;
use store::fault::{self, Hook, Operation};

static HOOKS: Mutex<Vec<(PathBuf, Arc<Hook>)>> = Mutex::new(Vec::new());

/// Removes a hook when it is dropped.
#[must_use]
pub(crate) struct Installed(PathBuf);

/// Calls `hook` before each file operation of the store beneath `directory`.
pub(crate) fn install(
    directory: impl AsRef<Path>,
    hook: impl Fn(Operation<'_>, &Path) -> io::Result<()> + Send + Sync + 'static,
) -> Installed {
    HOOKS.lock().push((directory.as_ref().to_owned(), Arc::new(hook)));
    fault::set_hook(Some(Arc::new(dispatch)));
    Installed(directory.as_ref().to_owned())
}

/// Fails the operations that `is_failing` selects with `errno`.
pub(crate) fn fail(
    directory: impl AsRef<Path>,
    errno: Errno,
    is_failing: impl Fn(Operation<'_>, &Path) -> bool + Send + Sync + 'static,
) -> Installed {
    install(directory, move |operation, path| if is_failing(operation, path) { Err(errno.into()) } else { Ok(()) })
}

fn dispatch(operation: Operation<'_>, path: &Path) -> io::Result<()> {
    let hook = HOOKS.lock().iter().find(|(directory, _)| path.starts_with(directory)).map(|(_, hook)| Arc::clone(hook));
    hook.map_or(Ok(()), |hook| hook(operation, path))
}

impl Drop for Installed {
    fn drop(&mut self) {
        HOOKS.lock().retain(|(directory, _)| *directory != self.0);
    }
}
