//! The command line, with one module per subcommand. Results go to stdout and everything else to stderr; `--output json` prints
//! the API's response unchanged.
//!
//! Exit codes: 0 success; 2 usage error; 3 node unreachable; 4 refused or failed; 5 partial success; 6 conflict; 130 interrupted;
//! 141 output cut short by its reader. `exec` and `eval` exit with the guest program's code, or with 125 if farfork itself
//! failed.

pub mod audit;
#[cfg(feature = "node")]
mod backup;
pub mod bench;
pub mod branch;
pub mod builds;
pub mod cluster;
pub mod completions;
pub mod context;
pub mod contexts;
pub mod cp;
#[cfg(feature = "node")]
pub mod cpu;
#[cfg(target_os = "linux")]
pub mod dashboard;
pub mod destination;
pub mod diff;
pub mod docker;
#[cfg(feature = "node")]
pub mod doctor;
pub mod error;
pub mod eval;
pub mod events;
pub mod exec;
mod first_command;
pub mod fork;
#[cfg(feature = "node")]
mod form;
pub mod forward;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod gaps;
mod groups;
pub mod guest;
pub mod habits;
mod help;
pub mod history;
#[cfg(feature = "node")]
mod host_errors;
pub mod image;
pub mod job;
pub mod kill;
pub mod lifetime;
pub mod logs;
pub mod ls;
pub mod man;
pub mod mcp;
#[cfg(feature = "node")]
mod member;
mod names;
pub mod network;
#[cfg(feature = "node")]
pub mod node;
mod node_names;
pub mod nodes;
pub mod output;
pub mod paths;
pub mod pause;
pub mod pool;
pub mod programs;
mod progress;
mod push;
pub mod quota;
pub mod rates;
#[cfg(feature = "node")]
mod recover;
#[cfg(feature = "node")]
mod repair;
pub mod run;
pub mod secret;
pub mod show;
pub mod size;
pub mod store;
pub mod template;
pub mod text;
pub mod top;
pub mod tree;
pub mod trust;
#[cfg(feature = "node")]
pub mod up;
mod upload;
mod usage;
pub mod user;
pub mod volume;
pub mod watch;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use tokio::runtime::Runtime;

use api::client::{Client, Target};
use contexts::{ContextError, Contexts, UP, has_default_node};
use error::CliError;
use output::{Output, listing};

/// Exit code after an interrupt: 128 plus SIGINT.
const INTERRUPTED: u8 = 130;
/// Time that an interrupted command waits for its blocking threads to clean up.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(200);

/// fork() for fleets of microVMs
#[derive(Debug, Parser)]
#[command(name = "farfork", version = crate::VERSION, arg_required_else_help = true, after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  farfork up
  farfork fork python --name a
  farfork exec a sh -c 'echo hello > note'
  farfork branch a --name b                 # a copy of a, as it is now
  farfork run -it --rm alpine sh            # a shell in a container image
  farfork run base -n 300 -- hostname       # 300 tasks, each in its own machine

A machine is given by its name, its ID, or the last 4 or more digits of its ID.
`farfork COMMAND --help` describes a command.
Exit codes: 0 done, 2 usage, 3 node unreachable, 4 refused, 5 partly done, 6 conflict";

/// Options that every subcommand accepts.
#[derive(Debug, Args)]
pub struct Global {
    /// The node's Unix socket [default: $XDG_RUNTIME_DIR/farfork/farfork.sock; for root: /run/farfork/farfork.sock]
    #[arg(long, global = true, env = "FARFORK_SOCKET", value_name = "PATH", help_heading = "Global options")]
    socket: Option<PathBuf>,
    /// Connect to the cluster or socket of this context (see `farfork context`) [default: the current context, if any]
    #[arg(long, global = true, env = "FARFORK_CONTEXT", value_name = "NAME", help_heading = "Global options")]
    context: Option<String>,
    /// Output format
    #[arg(long, global = true, value_enum, default_value_t = Output::Table, help_heading = "Global options")]
    output: Output,
}

#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "only one value exists per process")]
enum Command {
    #[cfg(feature = "node")]
    Node(node::Arguments),
    #[cfg(not(feature = "node"))]
    Node(nodes::Arguments),
    Fork(fork::Arguments),
    Run(run::Arguments),
    Job(job::Arguments),
    Branch(branch::Arguments),
    Exec(exec::Arguments),
    Ps(programs::PsArguments),
    Attach(programs::AttachArguments),
    Eval(eval::Arguments),
    Forward(forward::Arguments),
    Cp(cp::Arguments),
    Logs(logs::Arguments),
    Ls(ls::Arguments),
    Tree(tree::Arguments),
    Top(top::Arguments),
    #[cfg(target_os = "linux")]
    Dashboard(dashboard::Arguments),
    Events(events::Arguments),
    Bench(bench::Arguments),
    Show(show::Arguments),
    Watch(watch::Arguments),
    Kill(kill::Arguments),
    Rm(kill::RemoveArguments),
    Inspect(show::InspectArguments),
    Build(template::DockerfileArguments),
    Lifetime(lifetime::Arguments),
    Pause(pause::PauseArguments),
    Resume(pause::ResumeArguments),
    Start(pause::StartArguments),
    Snapshot(pause::SnapshotArguments),
    Diff(diff::DiffArguments),
    Merge(diff::MergeArguments),
    Adopt(history::AdoptArguments),
    Checkpoint(history::CheckpointArguments),
    Log(history::LogArguments),
    Rollback(history::RollbackArguments),
    Claim(history::ClaimArguments),
    Move(history::MoveArguments),
    Mcp(mcp::Arguments),
    Docker(docker::Arguments),
    Template(template::Arguments),
    Image(image::Arguments),
    Volume(volume::Arguments),
    Network(network::Arguments),
    Store(store::Arguments),
    #[cfg(feature = "node")]
    Backup(backup::Arguments),
    #[cfg(feature = "node")]
    Restore(backup::RestoreArguments),
    #[cfg(feature = "node")]
    Up(up::Arguments),
    #[cfg(feature = "node")]
    Down(up::DownArguments),
    Cluster(cluster::Arguments),
    Explain(nodes::ExplainArguments),
    Trust(trust::Arguments),
    User(user::Arguments),
    Whoami(user::WhoArguments),
    Quota(quota::Arguments),
    Usage(quota::UsageArguments),
    Secret(secret::Arguments),
    Audit(audit::Arguments),
    Context(context::Arguments),
    #[cfg(feature = "node")]
    Doctor(doctor::Arguments),
    Completions(completions::Arguments),
    Man(man::Arguments),
    /// Internal: the process that a node forks its workers from
    #[command(hide = true)]
    #[cfg(feature = "node")]
    Zygote,
    /// Internal: the jailed process that routes the packets of a node's guests
    #[command(hide = true)]
    #[cfg(feature = "node")]
    Router,
    /// Internal: the jailed process in which a node downloads and unpacks images
    #[command(hide = true, name = rootfs::helper::SUBCOMMAND)]
    #[cfg(feature = "node")]
    ImageHelper,
}

/// Client and output format for subcommands that send requests to a node.
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) output: Output,
}

/// Parses the command line, runs the subcommand, and returns its exit code.
pub fn main() -> ExitCode {
    completions::respond();
    let mut farfork = help::grouped(Arguments::command());
    let line = habits::with_separator(&farfork, std::env::args_os().collect());
    let matches = farfork.try_get_matches_from_mut(&line);
    let matches = matches.unwrap_or_else(|error| usage::exit(habits::with_hint(&farfork, &line, error)));
    let Arguments { mut global, command } = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| usage::exit(error));
    // `--socket` on the command line overrides `FARFORK_CONTEXT`, and `--context` overrides `FARFORK_SOCKET`.
    let is_typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    match (is_typed("socket"), is_typed("context")) {
        (false, true) => global.socket = None,
        (true, false) => global.context = None,
        _ => {}
    }
    let output = global.output;
    dispatch(command, &global).unwrap_or_else(|error| error.report(output))
}

/// Runs a subcommand. Those that send requests to a node run in a [`Session`].
fn dispatch(command: Command, global: &Global) -> Outcome {
    let output = global.output;
    let session = || Session::new(global);
    match command {
        #[cfg(feature = "node")]
        Command::Node(mut arguments) => match arguments.command.take() {
            None => node::run(&arguments, global.socket.clone()),
            Some(command) => session()?.run(async |context| nodes::run(command, context).await),
        },
        #[cfg(not(feature = "node"))]
        Command::Node(arguments) => session()?.run(async |context| nodes::run(arguments.command, context).await),
        Command::Cluster(arguments) => match arguments.command {
            #[cfg(feature = "node")]
            cluster::Command::Init(arguments) => member::init(&arguments, output),
            #[cfg(feature = "node")]
            cluster::Command::Join(arguments) => member::join(&arguments, output),
            #[cfg(feature = "node")]
            cluster::Command::Form(arguments) => form::run(&arguments, output),
            #[cfg(feature = "node")]
            cluster::Command::Repair(arguments) => repair::run(&arguments, output),
            #[cfg(feature = "node")]
            cluster::Command::Recover(arguments) => recover::run(&arguments, output),
            cluster::Command::Pool(arguments) => session()?.run(async |context| pool::run(&arguments, context).await),
            cluster::Command::Token(arguments) => session()?.run(async |context| cluster::token(&arguments, context).await),
        },
        Command::Audit(arguments) => match arguments.command {
            #[cfg(feature = "node")]
            audit::Command::Verify { data } => audit::verify(data, output),
            audit::Command::Ls { count } => session()?.run(async |context| audit::list(count, context).await),
        },
        #[cfg(feature = "node")]
        Command::Backup(mut arguments) => match arguments.command.take() {
            Some(command) => backup::run_offline(command, output),
            None => session()?.run(async |context| backup::create(arguments, context).await),
        },
        #[cfg(feature = "node")]
        Command::Restore(arguments) => session()?.run(async |context| backup::restore(arguments, context).await),
        Command::Context(arguments) => context::run(arguments, global.socket.clone(), output),
        #[cfg(feature = "node")]
        Command::Up(arguments) => up::up(&arguments, output),
        #[cfg(feature = "node")]
        Command::Down(arguments) => up::down(&arguments, output),
        #[cfg(feature = "node")]
        Command::Doctor(arguments) => doctor::run(&arguments, output),
        Command::Completions(arguments) => listing(completions::run(&arguments)),
        Command::Man(arguments) => man::run(&arguments),
        #[cfg(feature = "node")]
        Command::Zygote => Ok(vm::worker::zygote::main()),
        #[cfg(feature = "node")]
        Command::Router => Ok(::node::guest_network::router_main()),
        #[cfg(feature = "node")]
        Command::ImageHelper => Ok(rootfs::helper::main()),
        Command::Exec(arguments) => Ok(session()?.run_for_guest(async |context| exec::run(arguments, context).await)),
        Command::Eval(arguments) => Ok(session()?.run_for_guest(async |context| eval::run(arguments, context).await)),
        Command::Attach(arguments) => Ok(session()?.run_for_guest(async |context| programs::attach(arguments, context).await)),
        Command::Docker(arguments) => Ok(session()?.run_for_guest(async |context| docker::run(arguments, context).await)),
        Command::Mcp(arguments) => match session()?.run_reading_stdin(async |context| mcp::run(&arguments, context).await) {
            // A client may end its session by closing the pipes.
            Err(CliError::Closed) => Ok(ExitCode::SUCCESS),
            outcome => outcome,
        },
        Command::Run(arguments) if arguments.is_for_one_machine() => {
            Ok(session()?.run_for_guest(async |context| run::run_one(arguments, context).await))
        }
        Command::Run(arguments) => session()?.run_to_completion(async |context| run::run(arguments, context).await),
        Command::Job(arguments) => session()?.run_to_completion(async |context| job::run(arguments, context).await),
        Command::Bench(arguments) => {
            arguments.hand_over(output)?;
            session()?.run_to_completion(async |context| bench::run(arguments, context).await)
        }
        Command::Fork(arguments) if arguments.has_program() => {
            let outcome = session().and_then(|session| session.run(async |context| fork::run(arguments, context).await));
            Ok(outcome.unwrap_or_else(|error| error.report_for_guest(output)))
        }
        Command::Branch(arguments) if arguments.has_program() => {
            let outcome = session().and_then(|session| session.run(async |context| branch::run(arguments, context).await));
            Ok(outcome.unwrap_or_else(|error| error.report_for_guest(output)))
        }
        Command::Fork(arguments) => session()?.run(async |context| fork::run(arguments, context).await),
        Command::Branch(arguments) => session()?.run(async |context| branch::run(arguments, context).await),
        Command::Ls(arguments) => session()?.run(async |context| ls::run(&arguments, context).await),
        Command::Tree(arguments) => session()?.run(async |context| tree::run(&arguments, context).await),
        Command::Top(arguments) => session()?.run(async |context| top::run(&arguments, context).await),
        Command::Show(arguments) => session()?.run(async |context| show::run(&arguments, context).await),
        Command::Watch(arguments) => session()?.run(async |context| watch::run(arguments, context).await),
        Command::Kill(arguments) => session()?.run(async |context| kill::run(arguments, context).await),
        Command::Rm(arguments) => session()?.run(async |context| kill::remove(arguments, context).await),
        Command::Inspect(arguments) => session()?.run(async |context| listing(show::inspect(&arguments, context).await)),
        Command::Build(arguments) => session()?.run(async |context| arguments.run(context).await),
        Command::Lifetime(arguments) => session()?.run(async |context| lifetime::run(&arguments, context).await),
        Command::Pause(arguments) => session()?.run(async |context| pause::pause(arguments, context).await),
        Command::Start(arguments) => session()?.run(async |context| pause::start(arguments, context).await),
        Command::Resume(arguments) => session()?.run(async |context| pause::resume(arguments, context).await),
        Command::Snapshot(arguments) => session()?.run(async |context| pause::snapshot(arguments, context).await),
        Command::Diff(arguments) => session()?.run(async |context| diff::diff(arguments, context).await),
        Command::Merge(arguments) => session()?.run(async |context| diff::merge(arguments, context).await),
        Command::Adopt(arguments) => session()?.run(async |context| history::adopt(arguments, context).await),
        Command::Checkpoint(arguments) => session()?.run(async |context| history::checkpoint(arguments, context).await),
        Command::Log(arguments) => session()?.run(async |context| history::log(arguments, context).await),
        Command::Rollback(arguments) => session()?.run(async |context| history::roll_back(arguments, context).await),
        Command::Claim(arguments) => session()?.run(async |context| history::claim(arguments, context).await),
        Command::Move(arguments) => session()?.run(async |context| history::move_machine(arguments, context).await),
        Command::Ps(arguments) => session()?.run(async |context| programs::list(&arguments, context).await),
        Command::Cp(arguments) => session()?.run(async |context| cp::run(arguments, context).await),
        Command::Forward(arguments) => session()?.run(async |context| forward::run(&arguments, context).await),
        Command::Logs(arguments) => session()?.run(async |context| listing(logs::run(&arguments, context).await)),
        Command::Template(arguments) => session()?.run(async |context| template::run(arguments, context).await),
        Command::Image(arguments) => session()?.run(async |context| image::run(arguments, context).await),
        Command::Volume(arguments) => session()?.run(async |context| volume::run(arguments, context).await),
        Command::Network(arguments) => session()?.run(async |context| network::run(arguments, context).await),
        Command::Store(arguments) => session()?.run(async |context| store::run(arguments, context).await),
        Command::Trust(arguments) => session()?.run(async |context| trust::run(arguments, context).await),
        Command::User(arguments) => session()?.run(async |context| user::run(arguments, context).await),
        #[cfg(target_os = "linux")]
        Command::Dashboard(arguments) => session()?.run(async |context| dashboard::run(arguments, context).await),
        Command::Events(arguments) => session()?.run(async |context| listing(events::run(arguments, context).await)),
        Command::Quota(arguments) => session()?.run(async |context| quota::run(arguments, context).await),
        Command::Usage(arguments) => session()?.run(async |context| quota::usage(arguments, context).await),
        Command::Secret(arguments) => session()?.run(async |context| secret::run(arguments, context).await),
        Command::Whoami(_) => session()?.run(async |context| user::whoami(context).await),
        Command::Explain(arguments) => session()?.run(async |context| nodes::explain(&arguments, context).await),
    }
}

/// Exit code or error of a subcommand.
type Outcome = Result<ExitCode, CliError>;

/// Client and runtime for one subcommand. The `run` methods differ in how they treat Ctrl-C and shut down.
struct Session {
    context: Context,
    runtime: Runtime,
}

impl Session {
    fn new(global: &Global) -> Result<Self, CliError> {
        mention_unchosen_contexts(global);

        let context = Context { client: Client::new(target(global)?), output: global.output };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Runtime)?;
        Ok(Self { context, runtime })
    }

    /// Runs a subcommand until it finishes or Ctrl-C is pressed. The node completes any request that it has started.
    fn run(self, command: impl AsyncFnOnce(&Context) -> Outcome) -> Outcome {
        let Self { context, runtime } = self;
        let outcome = runtime.block_on(async {
            tokio::select! {
                // A subcommand may begin with a blocking read of stdin, during which Ctrl-C must keep its default action.
                biased;
                outcome = command(&context) => Some(outcome),
                _ = tokio::signal::ctrl_c() => None,
            }
        });
        if outcome.is_none() {
            rootfs::abandon();
        }
        // Do not wait long for blocking threads: they may be stuck reading from an unresponsive registry or pipe.
        runtime.shutdown_timeout(CLEANUP_TIMEOUT);
        outcome.unwrap_or(Ok(ExitCode::from(INTERRUPTED)))
    }

    /// Runs a subcommand that handles signals itself, to clean up or to print how to reattach.
    fn run_to_completion(self, command: impl AsyncFnOnce(&Context) -> Outcome) -> Outcome {
        self.runtime.block_on(command(&self.context))
    }

    /// Like [`Self::run_to_completion`], but does not wait for a read of stdin that is still blocked afterwards.
    fn run_reading_stdin(self, command: impl AsyncFnOnce(&Context) -> Outcome) -> Outcome {
        let outcome = self.runtime.block_on(command(&self.context));
        self.runtime.shutdown_background();
        outcome
    }

    /// Like [`Self::run_reading_stdin`], for a subcommand that exits with the exit code of a guest program.
    fn run_for_guest(self, command: impl AsyncFnOnce(&Context) -> Outcome) -> ExitCode {
        let output = self.context.output;
        self.run_reading_stdin(command).unwrap_or_else(|error| error.report_for_guest(output))
    }
}

/// Says that the default socket is used although there are contexts. A script that finds a node there gets no note.
fn mention_unchosen_contexts(global: &Global) {
    if global.socket.is_some() || global.context.is_some() || global.output == Output::Json {
        return;
    }
    if !has_default_node() || !std::io::stderr().is_terminal() {
        return;
    }

    if Contexts::read().is_ok_and(|file| file.current.is_none() && !file.contexts.is_empty()) {
        stderr_line!("note: no context is chosen, so the default socket is used; choose one with `farfork context use NAME`");
    }
}

/// Chooses where to send requests: the given socket or context, else the current context, else this host's default socket. The
/// context of `farfork up`, which the user has not chosen, gives way to a node at the default socket.
fn target(global: &Global) -> Result<Target, CliError> {
    if let (Some(_), Some(_)) = (&global.socket, &global.context) {
        return Err(CliError::Usage {
            message: "cannot choose a node: both a socket and a context are specified".to_owned(),
            remedy: "give one of --socket and --context, or unset FARFORK_SOCKET or FARFORK_CONTEXT".to_owned(),
        });
    }
    if let Some(socket) = &global.socket {
        return Ok(Target::Socket(socket.clone()));
    }
    let named = match &global.context {
        Some(name) => Some((Contexts::read()?, name.clone())),
        // A user without a configuration directory has no current context.
        None => match Contexts::read() {
            Ok(contexts) if contexts.current.is_none() && !contexts.contexts.is_empty() && !has_default_node() => {
                let names: Vec<String> = contexts.contexts.into_keys().collect();
                return Err(CliError::Usage {
                    message: "no context is chosen, and no node has the default socket".to_owned(),
                    remedy: format!("run `farfork context use NAME` with one of: {}", output::one_line(&names.join(", "))),
                });
            }
            Ok(contexts) => {
                contexts.current.clone().filter(|name| name != UP || !has_default_node()).map(|name| (contexts, name))
            }
            Err(ContextError::Path(_)) => None,
            Err(error) => return Err(error.into()),
        },
    };
    match named {
        Some((contexts, name)) => Ok(contexts.target(&name)?),
        None => Ok(Target::Socket(paths::socket()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn every_subcommand_has_an_example() {
        fn check(command: &clap::Command) {
            let name = command.get_name();
            assert!(command.get_about().is_some(), "{name} has a description");
            let after = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(after.contains("farfork"), "{name} has an example");
            command.get_subcommands().filter(|command| !command.is_hide_set()).for_each(check);
        }
        check(&Arguments::command());
    }

    #[test]
    fn only_fork_and_run_join_networks() {
        let is_valid = |line: &str| Arguments::try_parse_from(line.split(' ')).is_ok();
        for line in [
            "farfork fork py --join a --join b --alias db --allow pypi.org",
            "farfork fork py --join a --network --deny 192.0.2.0/24",
            "farfork branch a --network --allow pypi.org",
            "farfork run -d py --join a --alias db",
        ] {
            assert!(is_valid(line), "{line}");
        }
        for line in [
            "farfork fork py --alias db",
            "farfork fork py --allow pypi.org",
            "farfork fork --guest probe --join a",
            "farfork branch a --join a",
            "farfork branch a --allow pypi.org",
        ] {
            assert!(!is_valid(line), "{line}");
        }
    }
}
