//! Repository tasks. `verify` runs the checks that the compiler cannot. `test` and `soak` run the tests with small and with
//! full iteration counts. `host` runs a command on an emulated host with KVM and systemd. `docs` builds the manual.
#![forbid(unsafe_code)]

mod background;
mod cargo;
mod cpu_time;
mod dependencies;
mod docs;
mod host;
mod kvm;
mod modules;
mod names;
mod nextest;
mod report;
mod services;
mod soak;
mod suite;
mod tidy;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

/// Repository checks, test runners and the manual's build
#[derive(Parser)]
#[command(name = "cargo xtask", arg_required_else_help = true)]
enum Task {
    /// Check import rules, module cycles, where unsafe is used, file lengths, links, licences and duplicate crates
    Verify,
    /// Build the manual as a website in target/docs
    Docs,
    /// Compile the tests and the programs that they run, with clippy
    Compile,
    /// Run a suite of tests and list every skip; with CI=true, a skip that is not in .config/allowed-skips fails the run
    Test {
        /// Tests to run
        #[arg(value_enum, default_value = "core")]
        suite: suite::Suite,
        /// Also run `make lint-builds`, at the lowest priority
        #[arg(long)]
        lint: bool,
    },
    /// Run a test binary and print the CPU time of all its processes
    #[command(hide = true)]
    CpuTime {
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Run tests with their full iteration counts; records each test and seed in target/soak/soak.json and resumes an
    /// interrupted run
    Soak {
        /// Number of seeds to run each test with, starting at 1
        #[arg(long, value_name = "N", default_value_t = 1)]
        seeds: u64,
        /// Run only tests whose name contains this text
        #[arg(long, value_name = "TEXT")]
        only: Option<String>,
    },
    /// Run a command on an emulated host with AMD KVM, a stock kernel, cgroup v2 and systemd; by default, the tests that depend
    /// on these
    Host {
        /// Series of Debian's kernel, such as 6.1 [default: the newest in apt's sources]
        #[arg(long, value_name = "SERIES")]
        linux: Option<String>,
        /// Memory of the host in MiB; files written there use part of it
        #[arg(long, value_name = "MIB", default_value_t = 9000)]
        memory: u32,
        /// Timeout in minutes
        #[arg(long, value_name = "N", default_value_t = 60)]
        minutes: u32,
        /// Command to run on the host, in the current directory
        #[arg(last = true)]
        command: Vec<String>,
    },
}

fn main() -> ExitCode {
    let outcome = match Task::parse() {
        Task::Verify => verify(),
        Task::Docs => docs::run(&root()),
        Task::Compile => nextest::list(&root()).map(|_| true),
        Task::Test { suite, lint } => suite::run(suite, lint),
        Task::CpuTime { command } => cpu_time::run(&command),
        Task::Soak { seeds, only } => soak::run(seeds, only.as_deref()),
        Task::Host { linux, memory, minutes, command } => host::run(&root(), linux.as_deref(), memory, minutes, &command),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn verify() -> Result<bool> {
    let mut complaints = tidy::complaints(&root())?;
    complaints.extend(docs::complaints(&root())?);
    complaints.extend(dependencies::complaints(&root())?);
    complaints.extend(modules::complaints(&root())?);
    complaints.extend(services::complaints(&root())?);
    complaints.extend(names::complaints(&root(), &tidy::tracked_files(&root())?)?);
    for complaint in &complaints {
        eprintln!("{complaint}");
    }
    println!("verify: {} complaints", complaints.len());
    Ok(complaints.is_empty())
}

/// Returns the repository root.
fn root() -> PathBuf {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    here.parent().expect("xtask is a subdirectory of the repository").to_owned()
}
