//! `cargo xtask verify`: checks of the repository that no compiler makes. `cargo xtask test` and `soak`: the tests, with small
//! and with full counts. `cargo xtask host`: a command on an emulated host with KVM and systemd. `cargo xtask docs`: the manual as a
//! site.
#![forbid(unsafe_code)]

mod dependencies;
mod docs;
mod host;
mod kvm;
mod modules;
mod names;
mod report;
mod soak;
mod tidy;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

/// Checks of the repository itself, and the driver of make soak
#[derive(Parser)]
#[command(name = "cargo xtask", arg_required_else_help = true)]
enum Task {
    /// Check import rules, circles of modules, unsafe islands, file lengths, links, licences and duplicates
    Verify,
    /// Make the manual into a site, in target/docs
    Docs,
    /// Run the tests of `make test`, and name each skip; with CI=true one that .config/allowed-skips lacks is a failure
    Test {
        /// Only those of `make check`: .config/nextest.toml says which
        #[arg(long)]
        quick: bool,
    },
    /// Run tests with their full counts: one row a test and seed in target/soak/soak.json, gone on with where it was stopped
    Soak {
        /// How many seeds each test runs with, from 1 on
        #[arg(long, value_name = "N", default_value_t = 1)]
        seeds: u64,
        /// Only tests whose name contains this
        #[arg(long, value_name = "TEXT")]
        only: Option<String>,
    },
    /// Run a command on an emulated host with AMD's KVM, a stock kernel, cgroup v2 and systemd; without one, the tests of those
    Host {
        /// The host's memory in MiB, half of which its files may take
        #[arg(long, value_name = "MIB", default_value_t = 9000)]
        memory: u32,
        /// How long it may take
        #[arg(long, value_name = "N", default_value_t = 60)]
        minutes: u32,
        /// What to run there, in this directory
        #[arg(last = true)]
        command: Vec<String>,
    },
}

fn main() -> ExitCode {
    let outcome = match Task::parse() {
        Task::Verify => verify(),
        Task::Docs => docs::run(&root()),
        Task::Test { quick } => kvm::run(quick),
        Task::Soak { seeds, only } => soak::run(seeds, only.as_deref()),
        Task::Host { memory, minutes, command } => host::run(&root(), memory, minutes, &command),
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
    complaints.extend(names::complaints(&root(), &tidy::tracked_files(&root())?)?);
    for complaint in &complaints {
        eprintln!("{complaint}");
    }
    println!("verify: {} complaints", complaints.len());
    Ok(complaints.is_empty())
}

/// The top of the repository.
fn root() -> PathBuf {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    here.parent().expect("xtask lies in the repository").to_owned()
}
