//! Connection to a guest's agent, shared by the subcommands that run something in a machine.

use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;

use super::Context;
use super::error::CliError;
use agent::client;
pub use agent::client::GuestError;

pub(super) type Guest = client::Guest<TokioIo<Upgraded>>;
pub(super) type AgentReceiver = client::AgentReceiver<TokioIo<Upgraded>>;

/// Connects to the agent of a machine.
pub(super) async fn connect(id: &str, context: &Context) -> Result<Guest, CliError> {
    Ok(Guest::handshake(context.client.agent(id).await?).await?)
}
