//! The interface to another VMM that runs farfork's Linux guest, as the control of rows X7 and X8.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::console::Console;

/// Name of the tap device that the VMM creates.
pub(crate) const TAP: &str = "rival0";

/// A VMM. A snapshot is a directory in memory, which at first holds only the root file system, `rootfs`.
pub(crate) trait Rival: Sync {
    const NAME: &'static str;
    /// A process of the VMM, which is killed on drop.
    type Guest: Send;

    fn program(&self) -> PathBuf;

    fn console(guest: &mut Self::Guest) -> Result<&mut Console>;

    /// Boots a guest, runs a script in it, and saves it.
    fn take_snapshot(&self, snapshot: &Path, script: &str) -> Result<()>;

    /// Starts a process for [`Rival::restore`], and does not wait for it.
    fn spawn(&self, snapshot: &Path) -> Result<Self::Guest>;

    /// Waits until a process accepts requests. Returns at once if it has done so before.
    fn wait_for_start(guest: &mut Self::Guest) -> Result<()>;

    /// Restores the snapshot, and waits until the console accepts input.
    fn restore(guest: &mut Self::Guest, snapshot: &Path) -> Result<()>;

    /// Boots a guest whose tap has offloads. `command` runs [`Rival::program`] in a network namespace.
    fn boot_with_tap(&self, command: Command, rootfs: &Path) -> Result<Self::Guest>;
}

/// Returns the first line of a VMM's version, or `None` if it is not installed.
pub(crate) fn version(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).lines().next()?.to_owned())
}
