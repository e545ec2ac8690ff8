//! The service `process.Process`: programs and terminals, by the agent's table of them.

use std::collections::BTreeMap;
use std::time::Duration;

use agent::protocol::{Exec, Exit, FromAgent, PIECE, ToAgent};
use agent::sandbox::{Running, Spawn, Told, Which};
use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coordinator::operations::guest::describe_exit;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Refusal;
use crate::connect::{Call, Out, bytes_of, overdue};
use crate::filesystem::Listing;
use crate::inside::{Inside, Line, ask, check_variables, nonsense};

/// How soon input is offered again to a program that has much of it unread.
const FEED_AGAIN_AFTER: Duration = Duration::from_millis(20);
/// Variables by which programs know that they are in a sandbox, and in which.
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

/// Any message to a program that runs.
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
    fn which(&self) -> Which {
        self.tag.clone().map_or(Which::Pid(self.pid.cast_signed()), Which::Tag)
    }

    fn name(&self) -> String {
        format!("process {:.64}", self.tag.clone().unwrap_or_else(|| self.pid.to_string()))
    }
}

pub(crate) async fn call(inside: Inside, method: &str, mut call: Call) -> Result<Response, Refusal> {
    let keepalive = json!({ "event": { "keepalive": {} } });
    match method {
        "Start" => {
            let start: Start = call.only().await?;
            check_variables(&start.process.envs)?;
            let (name, mut line) = (start.process.cmd.clone(), inside.lasting().await?);
            line.spawn(spawn(&inside, &call, start)).await?;
            Ok(call.stream(&keepalive, |out| show(line, name, out)))
        }
        "Connect" => {
            let (Tell { process, .. }, mut line) = (call.only().await?, inside.lasting().await?);
            line.says.say(&ToAgent::Show(process.which())).await?;
            Ok(call.stream(&keepalive, |out| show(line, process.name(), out)))
        }
        "StreamInput" => {
            let fed = feed_all(&inside, &mut call).await;
            Ok(call.stream(&json!({}), |out| async move {
                fed?;
                out.send(&json!({})).await;
                Ok(())
            }))
        }
        "List" => list(&inside).await,
        _ => tell(&inside, method, call.message().await?).await.map(|()| Json(json!({})).into_response()),
    }
}

fn spawn(inside: &Inside, call: &Call, Start { process, pty, tag, stdin }: Start) -> Spawn {
    let own = ["true".to_owned(), inside.sandbox.id(), inside.sandbox.settings.template.clone()];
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

async fn show(mut line: Line, name: String, out: Out) -> Result<(), Refusal> {
    loop {
        let data = |stream: &str, bytes: Vec<u8>| json!({ "data": { stream: STANDARD.encode(bytes) } });
        let event = match line.hears.hear().await.map_err(|error| Refusal::from(error).about(&name))? {
            FromAgent::Started { pid } => json!({ "start": { "pid": pid } }),
            FromAgent::Stdout(bytes) => data("stdout", bytes),
            FromAgent::Stderr(bytes) => data("stderr", bytes),
            FromAgent::Terminal(bytes) => data("pty", bytes),
            FromAgent::Exited(exit) => {
                out.send(&json!({ "event": { "end": end(exit) } })).await;
                return Ok(());
            }
            FromAgent::Overdue => return Err(overdue()),
            _ => return Err(nonsense()),
        };
        out.send(&json!({ "event": event })).await;
    }
}

fn end(exit: Exit) -> Value {
    let code = if let Exit::Status(status) = exit { status } else { -1 };
    json!({ "exitCode": code, "exited": code >= 0, "status": describe_exit(exit), "error": (code != 0).then(|| describe_exit(exit)) })
}

async fn list(inside: &Inside) -> Result<Response, Refusal> {
    let mut line = inside.brief().await?;
    line.says.say(&ToAgent::Programs).await?;
    let mut listing = Listing::of("processes");
    while let FromAgent::Runs(Running { pid, tag, arguments, environment, directory }) = line.hears.hear().await? {
        let envs: BTreeMap<_, _> =
            environment.into_iter().filter(|(name, _)| !OWN_VARIABLES.contains(&name.as_str())).collect();
        let config = json!({ "cmd": arguments.first(), "args": arguments.get(1..), "envs": envs, "cwd": directory });
        listing.add(&json!({ "pid": pid, "tag": tag, "config": config }))?;
    }
    Ok(listing.into_response())
}

async fn tell(inside: &Inside, method: &str, Tell { process, input, pty, signal }: Tell) -> Result<(), Refusal> {
    let what = match (method, pty) {
        ("SendInput", _) => return feed(inside, &process, &input).await,
        ("CloseStdin", _) => Told::InputEnd,
        ("Update", Some(Terminal { size })) => Told::Resize { rows: size.rows, columns: size.cols },
        ("Update", None) => return Ok(()),
        ("SendSignal", _) if signal == "SIGNAL_SIGKILL" || signal == 9 => Told::Signal(9),
        ("SendSignal", _) if signal == "SIGNAL_SIGTERM" || signal == 15 => Told::Signal(15),
        ("SendSignal", _) => return Err(Refusal::unsupported("other signals than SIGKILL and SIGTERM")),
        _ => return Err(Refusal::unsupported(format!("process.Process/{method}"))),
    };
    let told = ask(&mut inside.brief().await?.0, &ToAgent::Tell { which: process.which(), what }).await;
    told.map(drop).map_err(|refusal| refusal.about(process.name()))
}

async fn feed(inside: &Inside, process: &Selector, input: &Input) -> Result<(), Refusal> {
    let (bytes, mut line) = (bytes_of(&input.stdin)?, inside.brief().await?);
    // No input, too, says whether there is such a program.
    for piece in bytes.chunks(PIECE).chain(bytes.is_empty().then_some(&[][..])) {
        let message = ToAgent::Tell { which: process.which(), what: Told::Input(piece.to_vec()) };
        while let Err(refusal) = ask(&mut line, &message).await {
            if refusal.status != StatusCode::TOO_MANY_REQUESTS {
                return Err(refusal.about(process.name()));
            }
            drop(line);
            tokio::time::sleep(FEED_AGAIN_AFTER).await;
            line = inside.brief().await?;
        }
    }
    Ok(())
}

async fn feed_all(inside: &Inside, call: &mut Call) -> Result<(), Refusal> {
    let mut process = Selector::default();
    while let Some(Streamed { start, data }) = call.next().await? {
        process = start.map_or(process, |start| start.process);
        if let Some(data) = data {
            feed(inside, &process, &data.input).await?;
        }
    }
    Ok(())
}
