//! `farfork doctor`: checks whether this host can run machines, and how many. It starts a test machine and needs no node.

mod checks;
mod host;
#[cfg(test)]
mod tests;
mod trial;

use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

use super::error::CliError;
use super::output::{Output, table};
use crate::cli::cpu::CpuArguments;
use host::HostView;

/// Check whether this host can run machines, and show how to fix what is missing
///
/// Exits with 0 if no check fails, otherwise with 4. A warning means that machines run, but more slowly or in smaller numbers.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork doctor
  farfork doctor --cpu kvm               # fails if KVM is not available
  farfork doctor --output json | jq -r '.items[] | select(.status != \"ok\") | .remedy'")]
pub struct Arguments {
    #[command(flatten)]
    cpu: CpuArguments,
}

/// The result of all checks.
#[derive(Debug, Serialize)]
struct Report {
    /// Worst status of all items.
    status: Status,
    items: Vec<Item>,
}

/// The result of checking one host prerequisite.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Item {
    id: &'static str,
    status: Status,
    found: String,
    needed: &'static str,
    /// Suggested fix, unless the status is `Ok`.
    remedy: Option<String>,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    Warn,
    Fail,
}

pub(crate) fn run(arguments: &Arguments, output: Output) -> Result<ExitCode, CliError> {
    let report = report(&HostView::this(arguments.cpu.cpu));
    let raw = serde_json::to_vec(&report).expect("the report serializes to JSON");
    output.answer(&raw, || to_text(&report))?;
    let code = if report.status == Status::Fail { types::ExitCode::Refused } else { types::ExitCode::Ok };
    Ok(code.into())
}

fn report(host: &HostView) -> Report {
    let items = checks::all(host);
    let status = items.iter().map(|item| item.status).max().unwrap_or(Status::Ok);
    Report { status, items }
}

fn to_text(report: &Report) -> String {
    let rows = report
        .items
        .iter()
        .map(|item| [item.id.to_owned(), item.status.label().to_owned(), item.found.clone(), item.needed.to_owned()]);
    let mut text = table(["ITEM", "STATUS", "FOUND", "NEEDED"], &[], rows.collect());
    for item in &report.items {
        if let Some(remedy) = &item.remedy {
            text.push_str(&format!("{}: {remedy}\n", item.id));
        }
    }
    text
}

impl Status {
    fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Fail => "FAIL",
        }
    }
}
