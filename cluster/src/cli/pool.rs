//! `farfork cluster pool`: reusable join tokens.

use std::process::ExitCode;
use std::time::Duration;

use api::wire::{PoolRequest, PoolRow};
use clap::{Args, Subcommand};
use types::Name;

use super::error::CliError;
use super::output::table;
use super::{Context, size};

/// Let any number of workers join with one token, and remove them when they are lost; run this against a voter
///
/// Workers are learners. Each is named after its pool and the last digits of its ID. Whoever has the token can add a node, which
/// runs the machines of all tenants.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cluster pool add spot > token       # then on each new host: farfork cluster join - < token
  farfork cluster pool ls
  farfork cluster pool rm spot")]
pub(super) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print a new token for a pool; an earlier one becomes invalid
    #[command(after_help = "Examples:\n  farfork cluster pool add spot --expire-after 2m")]
    Add {
        /// Name of the pool
        #[arg(value_parser = Name::parse)]
        name: Name,
        /// Remove a worker that is lost and has been silent for this long
        #[arg(long, value_name = "TIME", default_value = "5m", value_parser = size::long_duration)]
        expire_after: Duration,
    },
    /// List the pools
    #[command(after_help = "Examples:\n  farfork cluster pool ls")]
    Ls,
    /// Revoke the token of a pool; its workers stay
    #[command(after_help = "Examples:\n  farfork cluster pool rm spot")]
    Rm {
        /// Name of the pool
        #[arg(value_parser = Name::parse)]
        name: Name,
    },
}

pub(super) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match &arguments.command {
        Command::Add { name, expire_after } => {
            let request = PoolRequest { name: name.to_string(), expire_after_s: expire_after.as_secs() };
            let answer = context.client.add_pool(&request).await?;
            context.output.deliver(&answer.raw, || format!("{}\n", answer.value.token.expose()))?;
        }
        Command::Ls => {
            let answer = context.client.list_pools().await?;
            let row = |pool: &PoolRow| {
                [pool.name.clone(), pool.workers.to_string(), size::in_short(Duration::from_secs(pool.expire_after_s))]
            };
            let rows = answer.value.pools.iter().map(row).collect();
            context.output.answer(&answer.raw, || table(["POOL", "WORKERS", "EXPIRE AFTER"], &[1, 2], rows))?;
        }
        Command::Rm { name } => {
            let answer = context.client.remove_pool(name.as_str()).await?;
            context.output.answer(&answer.raw, || format!("revoked the token of {name}\n"))?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}
