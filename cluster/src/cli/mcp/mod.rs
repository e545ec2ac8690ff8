//! `farfork mcp`: JSON-RPC on standard input and output, one message on each line.

mod tools;

use std::collections::HashMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::error::CliError;
use super::output::print;
use super::{Context, size};
use tools::Tools;

/// Versions of the protocol in which tools are as they are here, the newest first.
const VERSIONS: [&str; 4] = ["2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05"];
const INSTRUCTIONS: &str = "Machines are isolated Linux microVMs. `fork` starts them from a template in milliseconds. To try \
    several things from one state, `branch` a machine, `run` something in each child, and `keep` the best.";

/// Serve machines to an AI agent, by the Model Context Protocol on standard input and output
///
/// The agent can fork and branch machines, run programs in them, read and write their files, pause them and run jobs. It may do all
/// that the user of this command may: give it a context (`farfork context`) whose user has a tenant of its own.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork mcp
  farfork --context agent mcp --lifetime 10m --network")]
pub struct Arguments {
    /// After how long the machines that the agent forks are ended
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = size::long_duration)]
    lifetime: Duration,
    /// Connect those machines to their node's guest network
    #[arg(long)]
    network: bool,
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let tools = &Tools { arguments, context };
    let mut lines = BufReader::new(tokio::io::stdin()).split(b'\n');
    let (mut open, mut stops, mut is_over) = (FuturesUnordered::new(), HashMap::<String, AbortHandle>::new(), false);
    loop {
        tokio::select! {
            line = lines.next_segment(), if !is_over => {
                let line = line.map_err(CliError::Runtime)?;
                is_over = line.is_none();
                let Some(line) = line.filter(|line| !line.trim_ascii().is_empty()) else { continue };
                let Ok(message @ Value::Object(_)) = serde_json::from_slice::<Value>(&line) else {
                    say(&Value::Null, Err((-32_700, "the line is no JSON object".to_owned())))?;
                    continue;
                };
                if message["method"] == "notifications/cancelled" {
                    stops.remove(&message["params"]["requestId"].to_string()).inspect(|stop| stop.abort());
                } else if !message["id"].is_null() && message["method"].is_string() {
                    let id = message["id"].to_string();
                    let (answering, stop) = abortable(async move { (message["id"].clone(), answer(tools, &message).await) });
                    stops.insert(id, stop);
                    open.push(answering);
                }
            }
            Some(answered) = open.next() => {
                if let Ok((id, outcome)) = answered {
                    stops.remove(&id.to_string());
                    say(&id, outcome)?;
                }
            }
            else => return Ok(ExitCode::SUCCESS),
        }
    }
}

async fn answer(tools: &Tools<'_>, message: &Value) -> Result<Value, (i32, String)> {
    let given = &message["params"];
    match message["method"].as_str().unwrap_or_default() {
        "initialize" => Ok(json!({
            "protocolVersion": VERSIONS.into_iter().find(|version| given["protocolVersion"] == *version).unwrap_or(VERSIONS[0]),
            "capabilities": { "tools": {} },
            "serverInfo": { "name": "farfork", "version": crate::VERSION },
            "instructions": INSTRUCTIONS,
        })),
        "ping" => Ok(json!({})),
        "tools/list" => Ok(json!({ "tools": tools::described() })),
        "tools/call" => {
            let outcome = tools.call(&given["name"], &given["arguments"]).await;
            let is_error = outcome.is_err();
            let text = outcome.unwrap_or_else(|error| json!(error.body())).to_string();
            Ok(json!({ "content": [{ "type": "text", "text": text }], "isError": is_error }))
        }
        other => Err((-32_601, format!("no method {other}"))),
    }
}

fn say(id: &Value, outcome: Result<Value, (i32, String)>) -> Result<(), CliError> {
    let message = match outcome {
        Ok(result) => json!({ "jsonrpc": "2.0", "id": id, "result": result }),
        Err((code, message)) => json!({ "jsonrpc": "2.0", "id": id, "error": { "code": code, "message": message } }),
    };
    print(format!("{message}\n").as_bytes())
}
