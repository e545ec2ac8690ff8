//! A hook that lets tests observe the store's file operations and make them fail. It applies to the whole process.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

/// A file operation that is about to happen.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the variants are named after their system calls")]
pub enum Operation<'a> {
    Create,
    CreateDirectory,
    Read,
    Write { offset: u64, bytes: &'a [u8] },
    Truncate { len: u64 },
    Punch { offset: u64, len: u64 },
    Sync,
    SyncDirectory,
    Rename { to: &'a Path },
    Remove,
}

/// Called before each operation, with the path of its file. An error makes the operation fail without any effect.
pub type Hook = dyn Fn(Operation<'_>, &Path) -> io::Result<()> + Send + Sync;

static HOOK: Mutex<Option<Arc<Hook>>> = Mutex::new(None);

/// Installs or removes the hook.
pub fn set_hook(hook: Option<Arc<Hook>>) {
    *HOOK.lock() = hook;
}

pub(crate) fn before(operation: Operation<'_>, path: &Path) -> io::Result<()> {
    let hook = HOOK.lock().clone();
    hook.map_or(Ok(()), |hook| hook(operation, path))
}
