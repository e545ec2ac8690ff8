//! The RPC service `process.Process`: programs and terminals, backed by the agent's process table.

use std::collections::BTreeMap;
use std::time::Duration;

use agent::protocol::{Exec, Exit, FromAgent, PIECE, ToAgent};
use agent::sandbox::{ProgramAction, ProgramSelector, Running, Spawn};
use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use machines::guest::describe_exit;
use node::guest::sigill::is_illegal_instruction;
use serde::Deserialize;
use serde_json::{Value, json};
use types::profile::AVX_HINT;

use crate::Refusal;
use crate::connect::{Call, MessageSender, deadline_exceeded, decode_base64};
use crate::filesystem::Listing;
use crate::local::{Connection, LocalSandbox, check_variables, protocol_error, round_trip};

/// Delay before input is sent again to a program whose input buffer is full.
const INPUT_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Environment variables that tell a program that it runs in a sandbox, and identify the sandbox.
const OWN_VARIABLES: [&str; 3] = ["E2B_SANDBOX", "E2B_SANDBOX_ID", "E2B_TEMPLATE_ID"];

#[derive(Default, Deserialize)]
#[serde(default)]
struct Start {
    process: Config,
    pty: Option<Terminal>,
    tag: Option<String>,
    stdin: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    cmd: String,
    args: Vec<String>,
    envs: BTreeMap<String, String>,
    cwd: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Terminal {
    size: Size,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Size {
    cols: u16,
    rows: u16,
}

/// Request message for any method that addresses a running program. It has the union of those methods' fields.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Tell {
    process: Selector,
    input: Input,
    pty: Option<Terminal>,
    signal: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Selector {
    pid: u32,
    tag: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Input {
    #[serde(alias = "pty")]
    stdin: String,
}

#[derive(Deserialize)]
struct Streamed {
    start: Option<Tell>,
    data: Option<Tell>,
}

impl Selector {
    fn which(&self) -> ProgramSelector {
        self.tag.clone().map_or(ProgramSelector::Pid(self.pid.cast_signed()), ProgramSelector::Tag)
    }

    fn name(&self) -> String {
        format!("process {:.64}", self.tag.clone().unwrap_or_else(|| self.pid.to_string()))
    }
}

pub(crate) async fn call(local: LocalSandbox, method: &str, mut call: Call) -> Result<Response, Refusal> {
    let keepalive = json!({ "event": { "keepalive": {} } });
    match method {
        "Start" => {
            let start: Start = call.only().await?;
            check_variables(&start.process.envs)?;
            let (name, mut connection) = (start.process.cmd.clone(), local.long_lived().await?);
            connection.spawn(spawn(&local, &call, start)).await?;
            Ok(call.stream(&keepalive, |out| show(local, connection, name, out)))
        }
        "Connect" => {
            let (Tell { process, .. }, mut connection) = (call.only().await?, local.long_lived().await?);
            connection.sender.send(&ToAgent::Show(process.which())).await?;
            Ok(call.stream(&keepalive, |out| show(local, connection, process.name(), out)))
        }
        "StreamInput" => {
            let fed = feed_all(&local, &mut call).await;
            Ok(call.stream(&json!({}), |out| async move {
                fed?;
                out.send(&json!({})).await;
                Ok(())
            }))
        }
        "List" => list(&local).await,
        _ => tell(&local, method, call.message().await?).await.map(|()| Json(json!({})).into_response()),
    }
}

fn spawn(local: &LocalSandbox, call: &Call, Start { process, pty, tag, stdin }: Start) -> Spawn {
    let own = ["true".to_owned(), local.sandbox.id(), local.sandbox.settings.template.clone()];
    let program = Exec {
        arguments: [process.cmd].into_iter().chain(process.args).collect(),
        environment: OWN_VARIABLES.map(str::to_owned).into_iter().zip(own).chain(process.envs).collect(),
        directory: process.cwd.filter(|directory| !directory.is_empty()),
        user: Some(call.user.clone()),
        terminal: pty.map(|pty| (pty.size.rows, pty.size.cols)),
        has_input: stdin.unwrap_or(true),
        is_detached: false,
    };
    Spawn { program, tag, deadline_ms: call.deadline_ms }
}

async fn show(local: LocalSandbox, mut connection: Connection, name: String, out: MessageSender) -> Result<(), Refusal> {
    loop {
        let data = |stream: &str, bytes: Vec<u8>| json!({ "data": { stream: STANDARD.encode(bytes) } });
        let event = match connection.receiver.receive().await.map_err(|error| Refusal::from(error).about(&name))? {
            FromAgent::Started { pid } => json!({ "start": { "pid": pid } }),
            FromAgent::Stdout(bytes) => data("stdout", bytes),
            FromAgent::Stderr(bytes) => data("stderr", bytes),
            FromAgent::Terminal(bytes) => data("pty", bytes),
            FromAgent::Exited(exit) => {
                out.send(&json!({ "event": { "end": end(&local, exit) } })).await;
                return Ok(());
            }
            FromAgent::Overdue => return Err(deadline_exceeded()),
            _ => return Err(protocol_error()),
        };
        out.send(&json!({ "event": event })).await;
    }
}

fn end(local: &LocalSandbox, exit: Exit) -> Value {
    let code = if let Exit::Status(status) = exit { status } else { -1 };
    let status = describe_exit(exit);
    let error =
        if is_illegal_instruction(exit) && local.lacks_avx() { format!("{status}; {AVX_HINT}") } else { status.clone() };

    json!({ "exitCode": code, "exited": code >= 0, "status": status, "error": (code != 0).then_some(error) })
}

async fn list(local: &LocalSandbox) -> Result<Response, Refusal> {
    let mut connection = local.short_lived().await?;
    connection.sender.send(&ToAgent::Programs).await?;
    let mut listing = Listing::of("processes");
    while let FromAgent::Runs(Running { pid, tag, arguments, environment, directory }) = connection.receiver.receive().await? {
        let envs: BTreeMap<_, _> =
            environment.into_iter().filter(|(name, _)| !OWN_VARIABLES.contains(&name.as_str())).collect();
        let config = json!({ "cmd": arguments.first(), "args": arguments.get(1..), "envs": envs, "cwd": directory });
        listing.add(&json!({ "pid": pid, "tag": tag, "config": config }))?;
    }
    Ok(listing.into_response())
}

async fn tell(local: &LocalSandbox, method: &str, Tell { process, input, pty, signal }: Tell) -> Result<(), Refusal> {
    let what = match (method, pty) {
        ("SendInput", _) => return feed(local, &process, &input).await,
        ("CloseStdin", _) => ProgramAction::InputEnd,
        ("Update", Some(Terminal { size })) => ProgramAction::Resize { rows: size.rows, columns: size.cols },
        ("Update", None) => return Ok(()),
        ("SendSignal", _) if signal == "SIGNAL_SIGKILL" || signal == 9 => ProgramAction::Signal(9),
        ("SendSignal", _) if signal == "SIGNAL_SIGTERM" || signal == 15 => ProgramAction::Signal(15),
        ("SendSignal", _) => return Err(Refusal::unsupported("signals other than SIGKILL and SIGTERM")),
        _ => return Err(Refusal::unsupported(format!("process.Process/{method}"))),
    };
    let sent = round_trip(&mut local.short_lived().await?.agent, &ToAgent::Tell { which: process.which(), what }).await;
    sent.map(drop).map_err(|refusal| refusal.about(process.name()))
}

async fn feed(local: &LocalSandbox, process: &Selector, input: &Input) -> Result<(), Refusal> {
    let (bytes, mut connection) = (decode_base64(&input.stdin)?, local.short_lived().await?);
    // Send empty input as one empty chunk, so that the client still gets an error if the process does not exist.
    for piece in bytes.chunks(PIECE).chain(bytes.is_empty().then_some(&[][..])) {
        let message = ToAgent::Tell { which: process.which(), what: ProgramAction::Input(piece.to_vec()) };
        while let Err(refusal) = round_trip(&mut connection, &message).await {
            if refusal.status != StatusCode::TOO_MANY_REQUESTS {
                return Err(refusal.about(process.name()));
            }
            drop(connection);
            tokio::time::sleep(INPUT_RETRY_DELAY).await;
            connection = local.short_lived().await?;
        }
    }
    Ok(())
}

async fn feed_all(local: &LocalSandbox, call: &mut Call) -> Result<(), Refusal> {
    let mut process = Selector::default();
    while let Some(Streamed { start, data }) = call.next().await? {
        process = start.map_or(process, |start| start.process);
        if let Some(data) = data {
            feed(local, &process, &data.input).await?;
        }
    }
    Ok(())
}
