//! Times `make demo` as a new user runs it: in a fresh clone with nothing built. System packages and cargo's downloads are
//! kept.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::report::{Report, Row, Samples, announce};

pub(super) fn run(report: &mut Report) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let clone = directory.path().join("farfork");
    announce("S7: make demo on a fresh clone");
    let started = Instant::now();
    let status = Command::new("git").args(["clone", "--quiet", "."]).arg(&clone).status()?;
    ensure!(status.success(), "git clone exited with {status}");
    let demo = Demo { clone: &clone, cache: &directory.path().join("cache") };
    let cloned = started.elapsed();
    let fresh = Samples::of(&[cloned + demo.run()?]);
    announce("S6: make demo when all is built");
    std::fs::remove_dir_all(clone.join("target/demo"))?;
    let again = Samples::of(&[demo.run()?]);
    report.keep("S6 demo", &again);
    report.keep("S7 demo", &fresh);
    let what = "`make demo` when all is built: three nodes, a template, 300 tasks, their sum";
    report.add(Row::new("S6", what, &again, None).with_target("<= 90 s", again.p50() <= 90e6));
    report.add(Row::new("S7", "`make demo`, from clone to sum", &fresh, None).with_target("<= 12 min", fresh.p50() <= 720e6));
    Ok(())
}

struct Demo<'a> {
    clone: &'a Path,
    cache: &'a Path,
}

impl Demo<'_> {
    fn run(&self) -> Result<Duration> {
        let started = Instant::now();
        let status = self.command("make").arg("demo").status()?;
        let took = started.elapsed();
        // Clean up even if the demo failed, because it may have left a cluster running.
        let ended = self.end();
        ensure!(status.success(), "make demo exited with {status}");
        ended.map(|()| took)
    }

    fn end(&self) -> Result<()> {
        let nodes = self.clone.join("target/demo/nodes");
        let status = self.command(self.clone.join("target/quick/farfork")).args(["down", "--data"]).arg(nodes).status()?;
        ensure!(status.success(), "farfork down exited with {status}");
        Ok(())
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(self.clone)
            .env("FARFORK_CPU", "soft")
            .env("FARFORK_CACHE", self.cache)
            .env_remove("CARGO_TARGET_DIR")
            .stdout(Stdio::null());
        command
    }
}
