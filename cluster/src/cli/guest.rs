//! Connection to a guest's agent, shared by the subcommands that run something in a machine.

use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;

use super::Context;
use super::error::CliError;
use ::node::guest::words;
pub use ::node::guest::words::GuestError;

pub(super) type Guest = words::Guest<TokioIo<Upgraded>>;
pub(super) type Hears = words::Hears<TokioIo<Upgraded>>;

/// Connects to the agent of a machine.
pub(super) async fn connect(id: &str, context: &Context) -> Result<Guest, CliError> {
    Ok(Guest::greet(context.client.agent(id).await?).await?)
}
