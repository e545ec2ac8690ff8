//! Terminals over WebSocket.

use std::sync::Arc;
use std::time::Duration;

use agent::client::{AgentReceiver, AgentSender, GuestError};
use agent::protocol::{Control, Exec, FromAgent, PIECE, SessionName, ToAgent};
use api::Caller;
use api::wire::{OutputEvent, TerminalControl, TerminalQuery};
use axum::Extension;
use axum::extract::State as Shared;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::response::Response;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use machines::guest::Agent;
use machines::programs::exit_answer;
use membership::OperationError;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::app::App;
use super::error::ApiError;
use super::extract::{PathText, QueryOf};

const PROTOCOL: &str = "farfork.terminal";
const MESSAGE_BYTES_MAX: usize = 1 << 20;
const LOGIN_SHELL: &str = r#"cd; command -v bash >/dev/null && exec bash -l; exec sh -l"#;
/// Interval of the pings by which a client that has vanished is noticed.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the guest to accept a hang-up.
const HANG_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of input that are read ahead of the program, so that the end of the connection is seen behind them.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Interval of the pings while that queue is full. Only a failed write then shows that the client has closed the connection.
const BLOCKED_PING_INTERVAL: Duration = Duration::from_secs(1);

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
    let (id, mut agent) = app.services().programs.agent_of(&caller, &id).await?;
    let session = agent.name_session(SessionName(Uuid::now_v7().into_bytes())).await.map_err(OperationError::from)?;

    let TerminalQuery { rows, columns, user, command } = query;
    let program = Exec {
        arguments: vec!["/bin/sh".to_owned(), "-c".to_owned(), command.unwrap_or_else(|| LOGIN_SHELL.to_owned())],
        terminal: Some((rows.unwrap_or(24), columns.unwrap_or(80))),
        user: user.filter(|user| !user.is_empty()),
        has_input: true,
        ..Exec::default()
    };
    let hang_up = async move {
        let session = session?;
        let (_, mut second) = app.services().programs.agent_of(&caller, &id.to_string()).await.ok()?;
        second.control(session, Control::CloseOutput).await.ok()
    };
    Ok(upgrade.protocols([PROTOCOL]).max_message_size(MESSAGE_BYTES_MAX).on_upgrade(async move |socket| {
        relay(socket, agent, program, hang_up).await;
        drop(slot);
    }))
}

/// The client's messages on their way to the agent.
struct InputQueue {
    sender: mpsc::UnboundedSender<Queued>,
    free_bytes: Arc<Semaphore>,
}

struct Queued {
    message: ToAgent,
    _bytes: OwnedSemaphorePermit,
}

impl InputQueue {
    /// Waits for room, and queues a message with this many bytes of data.
    async fn push(&self, message: ToAgent, data_bytes: usize) {
        let bytes = u32::try_from(size_of::<Queued>() + data_bytes).expect("input is divided into pieces");
        let permit = Arc::clone(&self.free_bytes).acquire_many_owned(bytes).await.expect("the semaphore is never closed");
        // The reader of the output reports a lost agent.
        let _ = self.sender.send(Queued { message, _bytes: permit });
    }

    fn is_full(&self) -> bool {
        self.free_bytes.available_permits() < PIECE
    }
}

/// Runs a program until it exits or the client leaves. `hang_up` overtakes unread input, and returns `None` if it cannot.
async fn relay(socket: WebSocket, agent: Agent, program: Exec, hang_up: impl Future<Output = Option<()>>) {
    let (mut to_client, mut from_client) = socket.split();
    let Agent { sender: mut to_agent, receiver: mut from_agent } = agent;
    if let Err(error) = to_agent.send(&ToAgent::Exec(program)).await {
        return close(to_client, from_client, error_event(error)).await;
    }

    let (sender, queued) = mpsc::unbounded_channel();
    let queue = InputQueue { sender, free_bytes: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)) };
    let mut feeding = tokio::spawn(feed(to_agent, queued));
    let outcome = tokio::select! {
        outcome = read_input(&mut from_client, &queue) => outcome.map(|()| None),
        outcome = write_output(&mut from_agent, &mut to_client, &queue) => outcome,
    };
    drop(queue);

    let is_running = matches!(outcome, Ok(None) | Err(GuestError::Refused(_)));
    if is_running && timeout(HANG_UP_TIMEOUT, hang_up).await.ok().flatten().is_none() {
        // An older agent sees the hang-up only behind the input.
        let _ = timeout(CLOSE_TIMEOUT, &mut feeding).await;
    }
    feeding.abort();

    if let Some(last) = outcome.unwrap_or_else(|error| Some(error_event(error))) {
        close(to_client, from_client, last).await;
    }
}

/// Queues the client's messages until it closes the connection.
async fn read_input(from_client: &mut SplitStream<WebSocket>, queue: &InputQueue) -> Result<(), GuestError> {
    while let Some(Ok(message)) = from_client.next().await {
        match message {
            Message::Binary(bytes) => {
                for piece in bytes.chunks(PIECE) {
                    queue.push(ToAgent::Stdin(piece.to_vec()), piece.len()).await;
                }
            }
            Message::Text(text) => {
                let invalid = |_| GuestError::Refused("a text message must be `resize`; send input as binary".to_owned());
                let TerminalControl::Resize { rows, columns } = serde_json::from_str(&text).map_err(invalid)?;
                queue.push(ToAgent::Resize { rows, columns }, 0).await;
            }
            Message::Ping(_) | Message::Pong(_) | Message::Close(_) => {}
        }
    }
    Ok(())
}

/// Sends the queued messages to the agent, and a hang-up after the last.
async fn feed(
    mut to_agent: AgentSender<impl AsyncWrite>,
    mut queued: mpsc::UnboundedReceiver<Queued>,
) -> Result<(), GuestError> {
    while let Some(next) = queued.recv().await {
        to_agent.send(&next.message).await?;
    }
    to_agent.send(&ToAgent::DataEnd).await
}

/// Forwards the program's output. Returns its exit, or `None` if the client has left.
async fn write_output(
    from_agent: &mut AgentReceiver<impl AsyncRead>,
    to_client: &mut SplitSink<WebSocket, Message>,
    queue: &InputQueue,
) -> Result<Option<OutputEvent>, GuestError> {
    loop {
        let mut receiving = std::pin::pin!(from_agent.receive());
        let mut last_write = Instant::now();
        let message = loop {
            if let Ok(message) = timeout(BLOCKED_PING_INTERVAL, &mut receiving).await {
                break message?;
            }
            if queue.is_full() || last_write.elapsed() >= PING_INTERVAL {
                last_write = Instant::now();
                if to_client.send(Message::Ping(Default::default())).await.is_err() {
                    return Ok(None);
                }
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
}

async fn close(mut to_client: SplitSink<WebSocket, Message>, mut from_client: SplitStream<WebSocket>, last: OutputEvent) {
    let closing = async {
        to_client.send(Message::text(serde_json::to_string(&last).expect("events are plain data"))).await?;
        to_client.close().await?;
        // Closing the socket with unread input could discard the last message.
        while from_client.next().await.transpose()?.is_some() {}
        Ok::<(), axum::Error>(())
    };
    drop(timeout(CLOSE_TIMEOUT, closing).await);
}

fn error_event(error: GuestError) -> OutputEvent {
    OutputEvent::Error(OperationError::from(error).body())
}
