//! Other programs that benchmarks run.

use std::process::Child;

/// A child process, which is killed on drop.
#[derive(derive_more::Deref, derive_more::DerefMut)]
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
