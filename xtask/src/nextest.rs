//! Lists and runs tests with nextest, whose profiles are in `.config/nextest.toml`.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Test threads per CPU. `threads-required` in `.config/nextest.toml` is relative to this.
const SLOTS_PER_CPU: usize = 6;

/// A test and its binary.
pub(crate) struct Test {
    /// nextest's ID of the binary.
    pub(crate) suite: String,
    pub(crate) case: String,
    pub(crate) binary: PathBuf,
    pub(crate) directory: PathBuf,
}

impl Test {
    pub(crate) fn name(&self) -> String {
        format!("{} {}", self.suite, self.case)
    }

    /// Returns the filter expression for nextest's `-E` that selects this test.
    pub(crate) fn filter(&self) -> String {
        format!("binary_id(={}) and test(={})", self.suite, self.case)
    }

    #[cfg(test)]
    pub(crate) fn of(suite: &str, case: &str) -> Self {
        Self { suite: suite.to_owned(), case: case.to_owned(), binary: PathBuf::new(), directory: PathBuf::new() }
    }
}

/// Builds the tests and lists them.
pub(crate) fn list(root: &Path) -> Result<Vec<Test>> {
    let mut command = crate::cargo::linting_command(root, root.join("deploy/progress.sh"));
    command.stderr(Stdio::inherit());
    command.args(["compiling tests", "cargo", "nextest", "list", "--workspace", "--all-features"]);
    command.args(["--message-format", "json"]);
    let output = command.output().context("cargo nextest list")?;
    ensure!(output.status.success(), "the tests do not compile, or clippy has found a problem");
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).context("cannot parse nextest's test list")?;
    let suites = json["rust-suites"].as_object().context("rust-suites")?;
    let mut tests = Vec::new();
    for (suite, content) in suites {
        let path = |field: &str| content[field].as_str().map(PathBuf::from).with_context(|| format!("{field} of {suite}"));
        let (binary, directory) = (path("binary-path")?, path("cwd")?);
        for case in content["testcases"].as_object().context("testcases")?.keys() {
            let (binary, directory) = (binary.clone(), directory.clone());
            tests.push(Test { suite: suite.clone(), case: case.clone(), binary, directory });
        }
    }
    ensure!(!tests.is_empty(), "there are no tests");
    Ok(tests)
}

/// Builds the tests, and returns the command that runs those of a profile. That command takes no lock on cargo's target directory.
pub(crate) fn run(root: &Path, profile: &str) -> Result<Command> {
    let binaries = root.join("target/nextest/binaries.json");
    fs::create_dir_all(root.join("target/nextest"))?;
    let mut listing = crate::cargo::linting_command(root, "cargo");
    listing.args(["nextest", "list", "--workspace", "--all-features", "--list-type", "binaries-only"]);
    listing.args(["--message-format", "json"]).stdout(File::create(&binaries)?);
    ensure!(listing.status().context("cargo nextest list")?.success(), "the tests do not compile");
    let mut command = crate::cargo::command("cargo");
    command.current_dir(root).args(["nextest", "run", "--profile", profile, "--binaries-metadata"]).arg(binaries);
    crate::cpu_time::enable(&mut command);
    if profile != "check" && env::var_os("NEXTEST_TEST_THREADS").is_none() {
        command.arg(format!("--test-threads={}", SLOTS_PER_CPU * std::thread::available_parallelism()?.get()));
    }
    Ok(command)
}

/// Returns the path of a profile's JUnit report, which does not depend on cargo's target directory.
pub(crate) fn report(root: &Path, profile: &str) -> PathBuf {
    root.join("target/nextest").join(profile).join("junit.xml")
}
