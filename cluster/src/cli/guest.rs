//! Connection to a guest's agent, shared by the subcommands that run something in a machine.

use api::ErrorCode;
use api::wire::{ErrorBody, EventKind};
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
        Err(error) if is_gone(&error) => Err(why_gone(id, context).await.unwrap_or(error)),
        Err(CliError::PartialCopy(cause)) if is_gone(&cause) => {
            Err(CliError::PartialCopy(Box::new(why_gone(id, context).await.unwrap_or(*cause))))
        }
        outcome => outcome,
    }
}

/// Returns the reason why a machine has closed a connection, if it has ended, is paused, or has returned from a save.
async fn why_gone(id: &str, context: &Context) -> Option<CliError> {
    if let Some(error) = context.client.why_gone(id).await {
        return Some(error.into());
    }

    let history = context.client.history(id).await.ok()?.value;
    let recovery = history.events.last().filter(|event| event.kind == EventKind::Recover)?;
    let instant = recovery.message.as_deref().unwrap_or_default();

    let message =
        format!("the connection to machine {id} was closed; it has lost its node, and has returned to its state of {instant}");
    let remedy = "check the machine's state before you repeat the command";
    Some(CliError::Refused(Box::new(ErrorBody::new(ErrorCode::OutcomeUnknown.as_str(), message, remedy))))
}
