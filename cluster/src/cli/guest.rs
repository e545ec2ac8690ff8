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

/// Runs a subcommand's work in a machine. If the connection closes, the error is the node's reason for that.
pub(super) async fn explained<T>(
    id: &str,
    context: &Context,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let is_gone = |error: &CliError| matches!(error, CliError::Guest(GuestError::Gone));

    match work.await {
        Err(error) if is_gone(&error) => Err(context.client.why_gone(id).await.map_or(error, CliError::Client)),
        Err(CliError::PartialCopy(cause)) if is_gone(&cause) => {
            Err(CliError::PartialCopy(Box::new(context.client.why_gone(id).await.map_or(*cause, CliError::Client))))
        }
        outcome => outcome,
    }
}
