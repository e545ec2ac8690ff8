//! `bench soft`: rows S1 to S7 of docs/performance.md, machines without KVM. The control is QEMU's TCG with the same kernel and the
//! same root file system, where it is installed.
//!
//! | file | holds |
//! |---|---|
//! | [`guests`] | Linux guests: boots, programs, what is computed (S1 to S3), and what an idle one takes (S5) |
//! | [`qemu`] | the same in QEMU |
//! | [`count`] | how many instructions a program executes |
//! | [`forks`] | the probe guest in jailed workers (S4, S5) |
//! | [`demo`] | `make demo` from a fresh clone, and again (S6, S7) |

mod count;
mod demo;
mod forks;
mod guests;
mod qemu;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Args;
use vm::{Backend, Host};

use crate::daemon;
use crate::report::Report;

/// By then a guest that waits has done what it had to, and its CPU has given back the memory of decoded code.
const COMING_TO_REST: Duration = Duration::from_secs(4);

/// What this bench takes beside what all do.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The farfork program [default: the one beside this program]
    #[arg(long, value_name = "PATH")]
    farfork: Option<PathBuf>,
    /// The directory that `make guest` printed [default: in the user's cache]
    #[arg(long, value_name = "PATH")]
    guests: Option<PathBuf>,
    /// The control (Debian's package qemu-system-x86)
    #[arg(long, value_name = "PROGRAM", default_value = "qemu-system-x86_64")]
    qemu: PathBuf,
    /// Also time `make demo` from a fresh clone of this repository, with nothing built (some 10 minutes)
    #[arg(long)]
    demo: bool,
    /// Only the forks of the probe guest (S4, S5), which need neither Linux guests nor QEMU
    #[arg(long, conflicts_with = "demo")]
    probes: bool,
}

pub(crate) fn run(json: Option<&Path>, quick: bool, arguments: &Arguments) -> Result<()> {
    let host = Host::open_for(Backend::Soft).map_err(|error| anyhow!("{error}; {}", error.remedy()))?;
    let mut report = Report::new(&host, quick);
    let guests = arguments.guests.clone().map_or_else(crate::linux::default_guests, Ok)?;
    if !arguments.probes {
        guests::run(&mut report, quick, &daemon::program(arguments.farfork.as_deref())?, &guests, &arguments.qemu)?;
    }
    forks::run(&mut report, quick)?;
    if arguments.demo {
        demo::run(&mut report)?;
    } else {
        report.leave_out(&["S6", "S7"], "they take --demo");
    }
    report.finish(json)
}
