//! `bench store`: rows D1 to D10 of docs/performance/benchmarks.md, and row X2 by image size. Linux guests run on real nodes, and are timed at
//! the client. Each measurement starts its own nodes, so one that fails does not affect the others.

mod branches;
mod cold;
mod files;
mod lab;
mod sharing;
mod transfer;
mod writes;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::Args;

use crate::first_output::{self, Setup};
use crate::report::{Report, announce};
use lab::{Lab, Sizes};

const ROWS: [&str; 11] = ["D1", "D2", "D3", "D4", "D5", "D6", "D7", "D8", "D9", "D10", "X2"];

type Measure = fn(&mut Report, &Lab) -> Result<()>;

/// The measurements and the rows that each yields. The slowest come last.
const MEASUREMENTS: [(&[&str], Measure); 9] = [
    (&["D1"], sharing::second_template),
    (&["D2"], sharing::unused_template),
    (&["D3"], cold::first_fork),
    (&["D4", "D5", "D6"], writes::pause_and_resume),
    (&["X2"], branches::by_size),
    (&["D8"], transfer::first_fork_elsewhere),
    (&["D10"], sharing::derived_templates),
    (&["D7"], writes::large_write),
    (&["D9"], cold::many_templates),
];

/// Options of `bench store`.
#[derive(Args)]
#[group(id = "store")]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: first_output::Arguments,
    /// Measure only these rows (comma-separated). D4, D5 and D6 are measured together
    #[arg(long, value_name = "ROW", value_delimiter = ',', value_parser = ROWS)]
    rows: Vec<String>,
    /// The directory whose files fill the root file system [default: the Rust toolchain, from `rustc --print sysroot`]
    #[arg(long, value_name = "DIRECTORY")]
    files: Option<PathBuf>,
    /// Use tiny images and single samples. This tests the benchmark; the figures mean nothing
    #[arg(long, hide = true)]
    tiny: bool,
}

pub(crate) fn run(json: Option<&Path>, quick: bool, arguments: &Arguments) -> Result<()> {
    let (setup, mut report) = Setup::open(quick || arguments.tiny, &arguments.common)?;
    let sizes = match (arguments.tiny, quick) {
        (true, _) => Sizes::TINY,
        (false, true) => Sizes::QUICK,
        (false, false) => Sizes::FULL,
    };
    crate::daemon::set_timeout(sizes.timeout);
    let lab = Lab::new(setup, sizes, arguments.files.as_deref())?;
    report.note(lab.describe()?);
    let mut failed = Vec::new();
    for (rows, measure) in MEASUREMENTS {
        if !arguments.rows.is_empty() && !rows.iter().any(|row| arguments.rows.iter().any(|wanted| wanted == row)) {
            report.leave_out(rows, "--rows");
            continue;
        }
        let (name, began) = (rows.join(", "), Instant::now());
        announce(&name);
        if let Err(error) = measure(&mut report, &lab) {
            eprintln!("error: {name}: {error:#}");
            report.leave_out(rows, "the measurement failed");
            failed.push(name.clone());
        }
        eprintln!("{name} took {:.1} s", began.elapsed().as_secs_f64());
        // Keep the results so far, in case the run is interrupted.
        json.map(|path| report.write(path)).transpose()?;
    }
    report.finish(json)?;
    ensure!(failed.is_empty(), "cannot measure {}; the errors are above", failed.join(", "));
    Ok(())
}
