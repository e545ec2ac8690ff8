//! `farfork-chaos`: injects faults into a cluster, round after round, and checks that no data is lost and no result is wrong.
#![forbid(unsafe_code)]

mod cluster;
mod faults;
mod flaws;
mod inventory;
mod leaks;
mod own;
mod program;
mod report;
mod round;
mod run;
mod s3;
mod shell;
mod stores;
mod watch;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand, ValueEnum};

use faults::Class;
use report::Summary;

/// Injects faults into a cluster while a workload with known results runs, and checks that no data is lost and no result is
/// wrong.
#[derive(Parser)]
#[command(version, arg_required_else_help = true, after_help = EXAMPLES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  farfork-chaos faults                                  # list the faults
  farfork-chaos run --new 3 --rounds 50                 # a temporary cluster on this host
  farfork-chaos run --new 3 --bucket                    # the same with an S3 bucket, and its faults
  farfork-chaos run --up /var/lib/farfork-local --rounds 10
  farfork-chaos run --inventory hosts.yml --only kill,cut,pause
  farfork-chaos run --new 3 --seed 7 --first 31 --rounds 1   # repeat one round
  farfork-chaos flaws --farfork target/debug/farfork    # verify that the checks detect known bugs

Exit codes: 0 all checks passed, 1 a check failed, 2 usage error, 4 the cluster is unusable, 130 interrupted";

#[derive(Subcommand)]
enum Command {
    /// Inject faults into a cluster and report the results
    Run(run::Arguments),
    /// List the available faults
    Faults,
    /// Verify that the checks detect each known bug (test builds)
    Flaws(flaws::Arguments),
    /// Merge several reports into one
    Report {
        /// Directories written by `run --report`
        #[arg(required = true, value_name = "DIRECTORY")]
        from: Vec<PathBuf>,
        /// Write report.html and report.json here
        #[arg(long, value_name = "DIRECTORY")]
        into: PathBuf,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    match Arguments::parse().command {
        Command::Faults => {
            for class in Class::value_variants() {
                println!("{:<14} {}", class.name(), class.about());
            }
            ExitCode::SUCCESS
        }
        Command::Report { from, into } => exit_code(merge(&from, &into)),
        Command::Run(arguments) => exit_code(run::run(&arguments).await),
        Command::Flaws(arguments) => exit_code(flaws::run(&arguments).await),
    }
}

fn merge(from: &[PathBuf], into: &Path) -> Result<ExitCode> {
    let summary = Summary::read(from)?;
    summary.write(into)?;
    println!("{summary}");
    Ok(ExitCode::SUCCESS)
}

fn exit_code(outcome: Result<ExitCode>) -> ExitCode {
    outcome.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::from(4)
    })
}
