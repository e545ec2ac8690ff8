//! `bench soft`: rows S1 to S7 of docs/performance/benchmarks.md, for machines without KVM. The control is QEMU's TCG, if it is installed,
//! with the same kernel and root file system.
//!
//! | module | purpose |
//! |---|---|
//! | [`guests`] | Linux guests: boots, programs, computation (S1 to S3) and idle memory (S5) |
//! | [`count`] | counts a program's instructions |
//! | [`forks`] | the probe guest in jailed workers (S4, S5) |
//! | [`demo`] | `make demo` from a fresh clone, and a second time (S6, S7) |

mod count;
mod demo;
mod forks;
mod guests;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Args;
use vm::{Backend, Host};

use crate::daemon;
use crate::report::Report;

/// Time after which an idle guest has finished its startup work and its CPU has freed the decoded code.
const SETTLE_TIME: Duration = Duration::from_secs(8);

/// Options of `bench soft`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The farfork binary [default: the one next to this program]
    #[arg(long, value_name = "PATH")]
    farfork: Option<PathBuf>,
    /// The directory that `make guest` printed [default: in the user's cache]
    #[arg(long, value_name = "PATH")]
    guests: Option<PathBuf>,
    /// The QEMU binary used as the control (Debian package qemu-system-x86)
    #[arg(long, value_name = "PROGRAM", default_value = "qemu-system-x86_64")]
    qemu: PathBuf,
    /// Also time `make demo` from a fresh clone of this repository, with nothing built (about 10 minutes)
    #[arg(long)]
    demo: bool,
    /// Measure only the forks of the probe guest (S4, S5), which need neither Linux guests nor QEMU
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
        report.leave_out(&["S6", "S7"], "they need --demo");
    }
    report.finish(json)
}
