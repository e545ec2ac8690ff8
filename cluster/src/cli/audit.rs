//! `farfork audit`: lists and verifies a node's audit log.

use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::error::CliError;
use super::output::table;
use super::{Context, size};
use api::wire::AuditQuery;

/// Show and verify the audit log of a node
///
/// Each node records every request that may change state, and every request that it denied. Each line contains the digest of
/// the previous line.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork audit ls -n 20
  farfork audit verify                # reads the files; the node need not be running
  farfork audit verify --data /srv/farfork")]
pub struct Arguments {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the newest lines
    #[command(after_help = "Example:\n  farfork audit ls -n 20")]
    Ls {
        /// Number of lines
        #[arg(short = 'n', long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=1000))]
        count: u64,
    },
    /// Verify that no line of the log was changed, removed or inserted
    ///
    /// Prints the first and last line numbers and the digest of the last line. Store the digest elsewhere to detect later
    /// whether the log was truncated.
    #[command(after_help = "Example:\n  farfork audit verify")]
    #[cfg(feature = "node")]
    Verify {
        /// Data directory of the node [default: as for `farfork node`]
        #[arg(long, env = "FARFORK_DATA", value_name = "PATH")]
        data: Option<std::path::PathBuf>,
    },
}

pub(crate) async fn list(count: u64, context: &Context) -> Result<ExitCode, CliError> {
    let newest = context.client.audit(&AuditQuery { after: 0, limit: Some(0) }).await?.value.last;
    let query = AuditQuery { after: newest.saturating_sub(count), limit: usize::try_from(count).ok() };
    let answer = context.client.audit(&query).await?;
    let rows = answer.value.lines.iter().map(|line| {
        let asked = &line.asked;
        [
            line.seq.to_string(),
            size::age(line.unix_ms, identity::clock::wall()),
            asked.who.clone(),
            asked.tenant.clone().unwrap_or_else(|| "-".to_owned()),
            format!("{} {}", asked.method, asked.path),
            asked.status.to_string(),
            asked.about.clone().unwrap_or_default(),
        ]
    });
    let head = ["LINE", "AGO", "WHO", "TENANT", "ASKED", "STATUS", "ABOUT"];
    context.output.answer(&answer.raw, || table(head, &[0, 1, 5], rows.collect()))?;
    Ok(types::ExitCode::Ok.into())
}

#[cfg(feature = "node")]
pub(crate) fn verify(data: Option<std::path::PathBuf>, output: super::Output) -> Result<ExitCode, CliError> {
    let data = data.map_or_else(super::paths::data, Ok)?;
    let checked = ::node::audit::verify(&data)?;
    let raw = serde_json::to_vec(&checked).expect("the value serializes to JSON");
    output.answer(&raw, || format!("lines {} to {}, the last one {}\n", checked.first, checked.last, checked.hash))?;
    Ok(types::ExitCode::Ok.into())
}
