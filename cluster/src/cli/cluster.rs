//! `farfork cluster`, and its subcommand `token`.

use std::process::ExitCode;

use api::wire::{Role, TokenRequest};
use clap::{Args, Subcommand};
use types::Name;

use super::error::CliError;
use super::{Context, pool};
#[cfg(feature = "node")]
use super::{form, member, recover, repair};

/// Combine several hosts into a cluster, which runs machines and jobs wherever there is capacity
///
/// The first node creates the cluster; the others join with a token. Three or five nodes are voters, and the cluster works as
/// long as a majority of them is reachable. `farfork node ls` lists all nodes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cluster init --name node-1 --advertise 192.0.2.1:7117   # on the first host, then start its node
  farfork node --listen 192.0.2.1:7117 &
  farfork cluster token node-2 --voter                            # on the first host; single use, valid for 15 minutes
  farfork cluster join ffjoin1-...                                # on the second host, then start its node
  farfork node --listen 192.0.2.2:7117 &
  farfork node ls")]
pub struct Arguments {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    #[cfg(feature = "node")]
    Init(member::Init),
    Token(Token),
    Pool(pool::Arguments),
    #[cfg(feature = "node")]
    Join(member::Join),
    #[cfg(feature = "node")]
    Form(form::Arguments),
    #[cfg(feature = "node")]
    Repair(repair::Arguments),
    #[cfg(feature = "node")]
    Recover(recover::Arguments),
}

/// Print a token with which one new node can join within 15 minutes; run this against a voter
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cluster token node-2 --voter
  farfork cluster token worker-17")]
pub(super) struct Token {
    /// Name of the new node
    #[arg(value_parser = Name::parse)]
    name: Name,
    /// Make the new node a voter; a cluster has three or five
    #[arg(long)]
    voter: bool,
}

pub(super) async fn token(arguments: &Token, context: &Context) -> Result<ExitCode, CliError> {
    let role = if arguments.voter { Role::Voter } else { Role::Learner };
    let request = TokenRequest { name: arguments.name.to_string(), role };
    let answer = context.client.create_join_token(&request).await?;
    context.output.deliver(&answer.raw, || format!("{}\n", answer.value.token.expose()))?;
    Ok(types::ExitCode::Ok.into())
}
