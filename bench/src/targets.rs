//! `bench targets`: rows X1 to X9 of docs/performance/benchmarks.md in one run, on one page. `farfork bench --targets` runs this.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::report::{Report, page};
use crate::{beside_qemu, density, first_output};

/// Options of `bench targets`.
#[derive(Args)]
#[group(id = "targets")]
pub(crate) struct Arguments {
    #[command(flatten)]
    guests: beside_qemu::Arguments,
    /// Take fewer samples, with a tenth of the tasks and children
    #[arg(long)]
    quick: bool,
    /// Also write the tables to this HTML file
    #[arg(long, value_name = "FILE.html")]
    report: Option<PathBuf>,
}

pub(crate) fn run(Arguments { guests, quick, report }: &Arguments) -> Result<()> {
    if let Some(file) = report {
        // Fail before the measurements, not after them.
        File::options().append(true).create(true).open(file).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let many = density::Arguments::all_rows(guests.common.clone(), if *quick { 0.1 } else { 1.0 });
    let first_rows = ["X1", "X2", "X9"].map(str::to_owned);
    type Benchmark<'a> = &'a dyn Fn(&Path) -> Result<()>;
    let benchmarks: [(&str, &str, Benchmark<'_>); 3] = [
        ("first-output", "X1, X2 and X9", &|json| first_output::run(Some(json), *quick, &guests.common, &first_rows)),
        ("density", "X3 to X6", &|json| density::run(Some(json), *quick, &many)),
        ("qemu", "X7 and X8", &|json| beside_qemu::run(Some(json), *quick, guests)),
    ];
    let directory = tempfile::Builder::new().prefix("farfork-bench-").tempdir()?.keep();
    let (mut reports, mut failures) = (BTreeMap::new(), Vec::new());
    for (name, rows, measure) in benchmarks {
        let json = directory.join(format!("{name}.json"));
        match measure(&json).and_then(|()| Report::read(&json)) {
            Ok(measured) => drop(reports.insert(name, measured)),
            Err(error) => failures.push(format!("{rows} failed: {error:#}")),
        }
    }
    if let Some(file) = report {
        page::write_tables(&reports, &failures, file)?;
        println!("report: {}", file.display());
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
