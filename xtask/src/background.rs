//! Runs commands beside the tests, in the processor time that those leave unused while they wait.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

/// A running command with the lowest priority.
pub(crate) struct Background {
    name: &'static str,
    child: Child,
    log: PathBuf,
}

impl Background {
    /// Starts `command` in the repository. Its output goes to `target/NAME.log`.
    pub(crate) fn start(root: &Path, name: &'static str, command: &Command) -> Result<Self> {
        let log = root.join(format!("target/{name}.log"));
        let output = File::create(&log)?;
        let mut nice = crate::cargo::command("nice");
        nice.args(["-n", "19"]).arg(command.get_program()).args(command.get_args()).current_dir(root);
        nice.env_remove("MAKEFLAGS").env_remove("MFLAGS");
        nice.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let child = nice.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn().context(name)?;
        Ok(Self { name, child, log })
    }

    /// Waits for the result, and prints the output after a failure. Returns whether the command has succeeded.
    pub(crate) fn finish(mut self) -> Result<bool> {
        if self.child.try_wait()?.is_none() {
            println!("waiting for {}, whose output is in {}", self.name, self.log.display());
        }
        let has_passed = self.child.wait()?.success();
        if has_passed {
            println!("{}: passed", self.name);
        } else {
            eprintln!("{}error: {} has failed", fs::read_to_string(&self.log)?, self.name);
        }
        Ok(has_passed)
    }
}
