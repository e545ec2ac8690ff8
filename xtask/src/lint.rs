//! Runs `make lint` beside the tests, in the processor time that they leave unused.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context, Result};

/// A running `make lint`.
pub(crate) struct Lint {
    child: Child,
    log: PathBuf,
}

impl Lint {
    pub(crate) fn start(root: &Path) -> Result<Self> {
        let log = root.join("target/lint.log");
        let output = File::create(&log)?;
        let mut command = crate::cargo::command("nice");
        command.args(["-n", "19", "make", "--no-print-directory", "lint"]).current_dir(root).env_remove("MAKEFLAGS");
        let child = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn().context("make lint")?;
        Ok(Self { child, log })
    }

    /// Waits for the result, and prints the output after a failure. Returns whether there was no warning.
    pub(crate) fn finish(mut self) -> Result<bool> {
        if self.child.try_wait()?.is_none() {
            println!("waiting for clippy, whose output is in {}", self.log.display());
        }
        let has_passed = self.child.wait()?.success();
        if has_passed {
            println!("clippy: no warnings");
        } else {
            eprintln!("{}error: `make lint` has failed", fs::read_to_string(&self.log)?);
        }
        Ok(has_passed)
    }
}
