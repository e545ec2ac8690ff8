//! `farfork mcp`: a server of the Model Context Protocol on standard input and output.

mod call;
mod jobs;
mod networks;
mod programs;
mod schema;
mod stdio;
mod templates;
mod tools;

use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use rmcp::model::{
    CacheScope, CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock, Implementation, InitializeRequestParams,
    InitializeResult, ListToolsResult, PaginatedRequestParams, ProgressNotificationParam, ServerCapabilities, ServerConfig,
};
use rmcp::service::{RequestContext, serve_directly};
use rmcp::{ErrorData, RoleServer, ServerHandler};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::LocalSet;
use tokio_util::task::TaskTracker;

use super::error::CliError;
use super::output::printable;
use super::{Context, size};
use call::Call;
use stdio::Stdio;
use tools::Tools;

const INSTRUCTIONS: &str = "Machines are isolated Linux microVMs. `fork` starts them from a template in milliseconds. To try \
    several things from one state, `branch` a machine, `run` something in each child, and `keep` the best. \
    A machine is paused when its lifetime ends; `resume` continues it.";
/// Cache lifetime of the list of tools, which never changes while the server runs.
const CACHE_MS: u64 = 3_600_000;
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Serve machines to an AI agent over the Model Context Protocol, on standard input and output
///
/// The agent can build templates, fork and branch machines, mount volumes, create private networks, run programs, read and write
/// files and run jobs. It has all the rights of the user who runs this command, so give it a context (`farfork context`) whose
/// user has its own tenant.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  farfork mcp
  farfork --context agent mcp --lifetime 10m --network")]
pub struct Arguments {
    /// Time after which the machines that the agent forks are paused
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = size::long_duration)]
    lifetime: Duration,
    /// Time for which such a machine stays paused, and can be resumed, before it is removed
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = size::long_duration)]
    keep_paused: Duration,
    /// Connect those machines to their node's guest network. Without it, the agent can create and join only internal networks
    #[arg(long)]
    network: bool,
    /// Default timeout for commands, code and waiting for jobs. Use 50s for clients that cancel calls after 60 s [default: 60s
    /// for commands; --lifetime for code and jobs]
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    timeout: Option<Duration>,
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let context = Context { client: context.client.clone(), output: context.output };
    let server = Server { arguments: arguments.clone(), context, calls: TaskTracker::new() };
    LocalSet::new().run_until(serve(server)).await
}

/// Serves one client, until it has gone or a signal arrives.
async fn serve(server: Server) -> Result<ExitCode, CliError> {
    let listen = |kind| signal(kind).map_err(CliError::Runtime);
    let mut interrupts = listen(SignalKind::interrupt())?;
    let mut terminations = listen(SignalKind::terminate())?;
    let mut hangups = listen(SignalKind::hangup())?;

    let calls = server.calls.clone();
    let (report_failure, mut failures) = mpsc::unbounded_channel();
    // The library's handshake is skipped, so that a script can send a single request. A client's `initialize` is still answered.
    let service = serve_directly(server, Stdio::new(report_failure), None);

    let outcome = tokio::select! {
        failure = failures.recv() => failure.map_or(Ok(ExitCode::SUCCESS), Err),
        _ = interrupts.recv() => Ok(ExitCode::from(super::INTERRUPTED)),
        _ = terminations.recv() => Ok(ExitCode::SUCCESS),
        _ = hangups.recv() => Ok(ExitCode::SUCCESS),
    };

    // Cancel the calls in progress: the client is gone and would never learn about their machines and jobs.
    service.cancellation_token().cancel();
    calls.close();
    if tokio::time::timeout(CLEANUP_TIMEOUT, calls.wait()).await.is_err() {
        stderr_line!("warning: not all calls were stopped; see `farfork ls` and `farfork job ls`");
    }
    outcome
}

struct Server {
    arguments: Arguments,
    context: Context,
    /// The tool calls in progress.
    calls: TaskTracker,
}

impl ServerHandler for Server {
    fn get_info(&self) -> ServerConfig {
        ServerConfig::new(ServerCapabilities::builder().enable_tools().build())
            .with_server_info(Implementation::new("farfork", crate::VERSION))
            .with_instructions(INSTRUCTIONS)
    }

    async fn initialize(
        &self,
        mut params: InitializeRequestParams,
        request: RequestContext<RoleServer>,
    ) -> Result<InitializeResult, ErrorData> {
        let result = self.negotiate_initialize(&params)?;

        // The session follows the agreed version. Without its handshake, the library would keep the requested one.
        params.protocol_version = result.protocol_version.clone();
        request.peer.set_peer_info(params);
        Ok(result)
    }

    async fn list_tools(
        &self,
        _: Option<PaginatedRequestParams>,
        _: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        Ok(ListToolsResult::with_all_items(schema::described()).with_ttl_ms(CACHE_MS).with_cache_scope(CacheScope::Public))
    }

    async fn call_tool(
        &self,
        params: CallToolRequestParams,
        request: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let name = &params.name;
        if !schema::described().iter().any(|tool| tool.name == *name) {
            return Err(ErrorData::invalid_params(format!("unknown tool {name:?}"), None));
        }

        let _in_progress = self.calls.token();
        let call = Call { cancellation: request.ct.clone(), ..Call::default() };
        let tools = Tools { arguments: &self.arguments, context: &self.context };
        let outcome = with_progress(&request, &call, tools.call(&call, name, params.arguments.unwrap_or_default())).await;

        if call.cancellation.is_cancelled() {
            // The client does not wait for the result, so report a failure on stderr, which MCP clients log.
            if let Err(failure) = &outcome {
                stderr_line!("a cancelled call of {name} failed: {}", printable(&failure.to_string()));
            }
            return Err(ErrorData::internal_error("the call was cancelled", None));
        }

        let result = match outcome {
            // A diff or merge that lacks some changes.
            Ok(value) if value["incomplete"].is_object() => CallToolResult::error(vec![ContentBlock::text(value.to_string())]),
            Ok(value) => CallToolResult::success(vec![ContentBlock::text(value.to_string())]),
            Err(failure) => CallToolResult::error(vec![ContentBlock::text(json!(failure.body()).to_string())]),
        };
        Ok(result.into())
    }
}

/// Runs `work`, and meanwhile sends progress notifications if the client has asked for them.
async fn with_progress<T>(request: &RequestContext<RoleServer>, call: &Call, work: impl Future<Output = T>) -> T {
    let Some(token) = request.meta.get_progress_token() else { return work.await };

    let mut work = pin!(work);
    let mut elapsed = Duration::ZERO;
    loop {
        if let Ok(outcome) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            return outcome;
        }

        // The progress value must increase with each notification, even if no task has finished.
        elapsed += PROGRESS_INTERVAL;
        let status = call.status.borrow().clone().unwrap_or_else(|| format!("running for {} s", elapsed.as_secs()));
        let progress = ProgressNotificationParam::new(token.clone(), elapsed.as_secs_f64()).with_message(status);
        // This fails only if the call was cancelled or the client has gone, which stops the work too.
        let _ = request.peer.notify_progress(progress).await;
    }
}

fn invalid_arguments(message: impl ToString) -> CliError {
    CliError::Usage { message: message.to_string(), remedy: "see tools/list for the arguments of each tool".to_owned() }
}
