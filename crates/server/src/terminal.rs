//! Terminals over WebSocket.

use std::time::Duration;

use agent::client::GuestError;
use agent::protocol::{Exec, FromAgent, PIECE, ToAgent};
use api::Caller;
use api::wire::{OutputEvent, TerminalControl, TerminalQuery};
use axum::Extension;
use axum::extract::State as Shared;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::response::Response;
use futures_util::{SinkExt, StreamExt};
use machines::guest::Agent;
use machines::programs::exit_answer;
use membership::OperationError;

use super::app::App;
use super::error::ApiError;
use super::extract::{PathText, QueryOf};

const PROTOCOL: &str = "farfork.terminal";
const MESSAGE_BYTES_MAX: usize = 1 << 20;
const LOGIN_SHELL: &str = r#"cd; command -v bash >/dev/null && exec bash -l; exec sh -l"#;
/// Interval of the pings by which a client that has vanished is noticed.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens a terminal in a machine, as a WebSocket
///
/// Binary messages are the terminal's input and output. The client's text message `{"resize":{"rows":R,"columns":C}}` changes its
/// size. The last message is an `OutputEvent` as text: `exit` or `error`. Closing the connection hangs the terminal up. A browser,
/// which cannot set `Authorization`, offers the subprotocols `farfork.terminal` and `farfork.bearer.TOKEN`.
#[utoipa::path(
    get,
    path = "/v1/machines/{id}/terminal",
    tag = "programs",
    params(("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID"), TerminalQuery),
    responses((status = 101, description = "The WebSocket is open"))
)]
pub(crate) async fn terminal(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    QueryOf(query): QueryOf<TerminalQuery>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let upgrade = upgrade.map_err(|_| ApiError::bad_request("the request must be an upgrade to a WebSocket"))?;
    let slot = app.stream_slot(&caller)?;
    let (_, mut agent) = app.services().programs.agent_of(&caller, &id).await?;
    let TerminalQuery { rows, columns, user, command } = query;
    let program = Exec {
        arguments: vec!["/bin/sh".to_owned(), "-c".to_owned(), command.unwrap_or_else(|| LOGIN_SHELL.to_owned())],
        terminal: Some((rows.unwrap_or(24), columns.unwrap_or(80))),
        user: user.filter(|user| !user.is_empty()),
        has_input: true,
        ..Exec::default()
    };
    Ok(upgrade.protocols([PROTOCOL]).max_message_size(MESSAGE_BYTES_MAX).on_upgrade(async move |socket| {
        relay(socket, &mut agent, program).await;
        // This hangs up the terminal of a program that still runs.
        drop(tokio::time::timeout(CLOSE_TIMEOUT, agent.sender.send(&ToAgent::DataEnd)).await);
        drop(slot);
    }))
}

async fn relay(socket: WebSocket, agent: &mut Agent, program: Exec) {
    let (mut to_client, mut from_client) = socket.split();
    let (sender, receiver) = (&mut agent.sender, &mut agent.receiver);
    let input = async {
        sender.send(&ToAgent::Exec(program)).await?;
        while let Some(Ok(message)) = from_client.next().await {
            match message {
                Message::Binary(bytes) => {
                    for piece in bytes.chunks(PIECE) {
                        sender.send(&ToAgent::Stdin(piece.to_vec())).await?;
                    }
                }
                Message::Text(text) => {
                    let invalid = |_| GuestError::Refused("a text message must be `resize`; send input as binary".to_owned());
                    let TerminalControl::Resize { rows, columns } = serde_json::from_str(&text).map_err(invalid)?;
                    sender.send(&ToAgent::Resize { rows, columns }).await?;
                }
                Message::Ping(_) | Message::Pong(_) | Message::Close(_) => {}
            }
        }
        Ok::<_, GuestError>(None)
    };
    let output = async {
        loop {
            let mut receiving = std::pin::pin!(receiver.receive());
            let message = loop {
                match tokio::time::timeout(PING_INTERVAL, &mut receiving).await {
                    Ok(message) => break message?,
                    Err(_) if to_client.send(Message::Ping(Default::default())).await.is_err() => return Ok(None),
                    Err(_) => {}
                }
            };
            match message {
                FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) => {
                    if to_client.send(Message::binary(bytes)).await.is_err() {
                        return Ok(None);
                    }
                }
                FromAgent::Exited(exit) => return Ok(Some(OutputEvent::Exit(exit_answer(exit)))),
                _ => return Err(GuestError::Unexpected),
            }
        }
    };
    let last = tokio::select! {
        last = input => last,
        last = output => last,
    };
    let Some(last) = last.unwrap_or_else(|error| Some(OutputEvent::Error(OperationError::from(error).body()))) else { return };
    let closing = async {
        to_client.send(Message::text(serde_json::to_string(&last).expect("events are plain data"))).await?;
        to_client.close().await?;
        // Closing the socket with unread input could discard the last message.
        while from_client.next().await.transpose()?.is_some() {}
        Ok::<(), axum::Error>(())
    };
    drop(tokio::time::timeout(CLOSE_TIMEOUT, closing).await);
}
