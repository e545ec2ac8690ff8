//! `farfork mcp`: JSON-RPC on standard input and output, one message on each line.

mod call;
mod jobs;
mod networks;
mod programs;
mod schema;
mod templates;
mod tools;

use std::collections::HashMap;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::error::CliError;
use super::output::{print, printable};
use super::{Context, size};
use call::Call;
use tools::Tools;

/// Interval between checks whether the client has gone, once its input has ended.
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The stateless MCP revision. It has no `initialize` handshake; each request names its protocol version.
const STATELESS_VERSION: &str = "2026-07-28";
const META_VERSION: &str = "io.modelcontextprotocol/protocolVersion";
const META_CAPABILITIES: &str = "io.modelcontextprotocol/clientCapabilities";
/// The supported MCP revisions whose sessions begin with an `initialize` handshake, newest first.
const VERSIONS: [&str; 4] = ["2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05"];
const INSTRUCTIONS: &str = "Machines are isolated Linux microVMs. `fork` starts them from a template in milliseconds. To try \
    several things from one state, `branch` a machine, `run` something in each child, and `keep` the best.";
/// Cache lifetime of the list of tools, which never changes while the server runs.
const CACHE_MS: u64 = 3_600_000;
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const PARSE_ERROR: i32 = -32_700;
const INVALID_REQUEST: i32 = -32_600;
const METHOD_NOT_FOUND: i32 = -32_601;
const INVALID_PARAMS: i32 = -32_602;
const UNSUPPORTED_VERSION: i32 = -32_022;

/// Serve machines to an AI agent over the Model Context Protocol, on standard input and output
///
/// The agent can build templates, fork and branch machines, mount volumes, create private networks, run programs, read and write
/// files and run jobs. It has all the rights of the user who runs this command, so give it a context (`farfork context`) whose
/// user has its own tenant.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork mcp
  farfork --context agent mcp --lifetime 10m --network")]
pub struct Arguments {
    /// Lifetime of the machines that the agent forks
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = size::long_duration)]
    lifetime: Duration,
    /// Connect those machines to their node's guest network. Without it, the agent can create and join only internal networks
    #[arg(long)]
    network: bool,
    /// Default timeout for commands, code and waiting for jobs. Use 50s for clients that cancel calls after 60 s [default: 60s
    /// for commands; --lifetime for code and jobs]
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    timeout: Option<Duration>,
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let tools = &Tools { arguments, context };
    let mut lines = BufReader::new(tokio::io::stdin()).split(b'\n');
    let (mut open, mut is_over) = (FuturesUnordered::new(), false);
    let mut cancellations = HashMap::<String, CancellationToken>::new();
    let listen = |kind| signal(kind).map_err(CliError::Runtime);
    let (mut interrupts, mut terminations) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let mut hangups = listen(SignalKind::hangup())?;
    let outcome = loop {
        if is_over && open.is_empty() {
            break Ok(ExitCode::SUCCESS);
        }
        tokio::select! {
            line = lines.next_segment(), if !is_over => {
                let line = line.map_err(CliError::Runtime)?;
                is_over = line.is_none();
                let Some(line) = line.filter(|line| !line.trim_ascii().is_empty()) else { continue };
                let (is_batch, messages) = match serde_json::from_slice::<Value>(&line) {
                    Ok(Value::Array(messages)) if !messages.is_empty() => (true, messages),
                    Ok(message) => (false, vec![message]),
                    Err(_) => {
                        send(&response(&Value::Null, Err(error(PARSE_ERROR, "the line is not JSON"))))?;
                        continue;
                    }
                };
                let requests = accept(messages, &mut cancellations);
                open.push(serve_line(tools, is_batch, requests));
            }
            Some(served) = open.next() => match served {
                Ok(ids) => cancellations.retain(|id, _| !ids.contains(id)),
                Err(error) => break Err(error),
            },
            _ = interrupts.recv() => break Ok(ExitCode::from(super::INTERRUPTED)),
            _ = terminations.recv() => break Ok(ExitCode::SUCCESS),
            _ = hangups.recv() => break Ok(ExitCode::SUCCESS),
            // The end of the input alone does not mean that the client has gone: it may be waiting for the responses.
            () = output_closed(), if is_over => break Ok(ExitCode::SUCCESS),
        }
    };
    // Cancel the calls in progress: the client is gone and would never learn about their machines and jobs.
    cancellations.values().for_each(CancellationToken::cancel);
    if tokio::time::timeout(CLEANUP_TIMEOUT, open.count()).await.is_err() {
        stderr_line!("warning: not all calls were stopped; see `farfork ls` and `farfork job ls`");
    }
    outcome
}

fn invalid_arguments(message: impl ToString) -> CliError {
    CliError::Usage { message: message.to_string(), remedy: "see tools/list for the arguments of each tool".to_owned() }
}

/// Returns once nothing can read the standard output any more.
async fn output_closed() {
    let is_closed = || {
        let stdout = std::io::stdout();
        // Errors and hangups are reported even if no event is requested.
        let mut descriptors = [PollFd::new(&stdout, PollFlags::empty())];
        poll(&mut descriptors, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).is_ok_and(|ready| ready > 0)
    };
    while !is_closed() {
        tokio::time::sleep(OUTPUT_POLL_INTERVAL).await;
    }
}

/// Acts on notifications, and returns the messages that need a response.
fn accept(messages: Vec<Value>, cancellations: &mut HashMap<String, CancellationToken>) -> Vec<(Value, Call)> {
    let mut requests = Vec::new();
    for message in messages {
        if message["method"] == "notifications/cancelled" {
            if let Some(cancellation) = cancellations.get(&message["params"]["requestId"].to_string()) {
                cancellation.cancel();
            }
            continue;
        }
        let is_notification = message["method"].is_string() && message["id"].is_null();
        let is_response = message.get("result").or(message.get("error")).is_some();
        if !is_notification && !is_response {
            let call = Call::default();
            cancellations.insert(message["id"].to_string(), call.cancellation.clone());
            requests.push((message, call));
        }
    }
    requests
}

/// Responds to the JSON-RPC requests in one input line (a single request or a batch), and returns their IDs.
async fn serve_line(tools: &Tools<'_>, is_batch: bool, requests: Vec<(Value, Call)>) -> Result<Vec<String>, CliError> {
    let mut responses = Vec::new();
    for served in join_all(requests.iter().map(|(message, call)| serve(tools, message, call))).await {
        responses.extend(served?);
    }
    match &responses[..] {
        [] => {}
        [only] if !is_batch => send(only)?,
        all => send(&json!(all))?,
    }
    Ok(requests.iter().map(|(message, _)| message["id"].to_string()).collect())
}

/// Returns the response to a request, or `None` if it was cancelled. Sends progress notifications if the client requested them.
async fn serve(tools: &Tools<'_>, message: &Value, call: &Call) -> Result<Option<Value>, CliError> {
    if call.cancellation.is_cancelled() {
        return Ok(None);
    }
    let token = &message["params"]["_meta"]["progressToken"];
    let mut handling = pin!(handle(tools, message, call));
    let mut seconds = 0;
    let outcome = loop {
        if let Ok(outcome) = tokio::time::timeout(PROGRESS_INTERVAL, &mut handling).await {
            break outcome;
        }
        // The progress value must increase with each notification, even if no task has finished.
        seconds += PROGRESS_INTERVAL.as_secs();
        if !token.is_null() && !call.cancellation.is_cancelled() {
            let status = call.status.borrow().clone().unwrap_or_else(|| format!("running for {seconds} s"));
            let params = json!({ "progressToken": token, "progress": seconds, "message": status });
            send(&json!({ "jsonrpc": "2.0", "method": "notifications/progress", "params": params }))?;
        }
    };
    Ok((!call.cancellation.is_cancelled()).then(|| response(&message["id"], outcome)))
}

/// Returns the result of a request, or its JSON-RPC error.
async fn handle(tools: &Tools<'_>, message: &Value, call: &Call) -> Result<Value, Value> {
    let method = message["method"].as_str().ok_or_else(|| error(INVALID_REQUEST, "a request is an object with a method"))?;
    let params = &message["params"];
    let is_stateless = check_version(method, &params["_meta"])?;
    let server = json!({ "name": "farfork", "version": crate::VERSION });
    let mut result = match method {
        "initialize" => json!({
            "protocolVersion": VERSIONS.into_iter().find(|version| params["protocolVersion"] == *version).unwrap_or(VERSIONS[0]),
            "capabilities": { "tools": {} },
            "serverInfo": server,
            "instructions": INSTRUCTIONS,
        }),
        "server/discover" => {
            json!({ "supportedVersions": supported(), "capabilities": { "tools": {} }, "instructions": INSTRUCTIONS })
        }
        "ping" => json!({}),
        "tools/list" => json!({ "tools": schema::described() }),
        "tools/call" if !schema::described().iter().any(|tool| tool["name"] == params["name"]) => {
            return Err(error(INVALID_PARAMS, &format!("unknown tool {}", params["name"])));
        }
        "tools/call" => {
            let outcome = tools.call(call, &params["name"], &params["arguments"]).await;
            if let Some(failure) = outcome.as_ref().err().filter(|_| call.cancellation.is_cancelled()) {
                // A cancelled call gets no response, so report its failure on stderr, which MCP clients log.
                stderr_line!("a cancelled call of {} failed: {}", params["name"], printable(&failure.to_string()));
            }
            let is_error = outcome.is_err();
            let text = outcome.unwrap_or_else(|failure| json!(failure.body())).to_string();
            json!({ "content": [{ "type": "text", "text": text }], "isError": is_error })
        }
        other => return Err(error(METHOD_NOT_FOUND, &format!("unknown method {other}"))),
    };
    if is_stateless {
        result["resultType"] = "complete".into();
        result["_meta"] = json!({ "io.modelcontextprotocol/serverInfo": server });
        if matches!(method, "server/discover" | "tools/list") {
            (result["ttlMs"], result["cacheScope"]) = (CACHE_MS.into(), "public".into());
        }
    }
    Ok(result)
}

/// Validates the MCP protocol version that a request names. Returns whether it is [`STATELESS_VERSION`].
fn check_version(method: &str, meta: &Value) -> Result<bool, Value> {
    let requested = &meta[META_VERSION];
    let is_older = requested.is_null() || VERSIONS.iter().any(|version| *requested == *version);
    if method == "initialize" || (is_older && method != "server/discover") {
        return Ok(false);
    }
    if requested.is_string() && !is_older && *requested != STATELESS_VERSION {
        let mut unsupported = error(UNSUPPORTED_VERSION, "unsupported protocol version");
        unsupported["data"] = json!({ "supported": supported(), "requested": requested });
        return Err(unsupported);
    }
    if !requested.is_string() || !meta[META_CAPABILITIES].is_object() {
        return Err(error(INVALID_PARAMS, &format!("_meta needs {META_VERSION} and {META_CAPABILITIES}")));
    }
    Ok(true)
}

fn supported() -> Vec<&'static str> {
    std::iter::once(STATELESS_VERSION).chain(VERSIONS).collect()
}

fn error(code: i32, message: &str) -> Value {
    json!({ "code": code, "message": message })
}

fn response(id: &Value, outcome: Result<Value, Value>) -> Value {
    match outcome {
        Ok(result) => json!({ "jsonrpc": "2.0", "id": id, "result": result }),
        Err(error) => json!({ "jsonrpc": "2.0", "id": id, "error": error }),
    }
}

fn send(message: &Value) -> Result<(), CliError> {
    print(format!("{message}\n").as_bytes())
}
