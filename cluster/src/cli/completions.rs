//! `farfork completions`.

use std::process::ExitCode;
use std::time::Duration;

use api::client::Client;
use api::rules::BUILT_IN_TEMPLATES;
use api::wire::MachinesQuery;
use clap::{Arg, Args, Command, CommandFactory};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate, Shell};

use super::Global;
use super::error::CliError;
use super::output::{Output, print, short};

/// The variable with which a shell's script asks this program for completions.
const VARIABLE: &str = "FARFORK_COMPLETE";
/// Timeout for the node's lists, during which the user's shell waits.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Print the script that completes subcommands, flags, machines, templates and networks in a shell
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  source <(farfork completions bash)
  farfork completions bash > /etc/bash_completion.d/farfork
  farfork completions zsh > \"${fpath[1]}/_farfork\"")]
pub struct Arguments {
    /// Shell to generate completions for
    #[arg(value_enum)]
    shell: Shell,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode, CliError> {
    let mut script = Vec::new();
    let shells = Shells::builtins();
    let shell = shells.completer(&arguments.shell.to_string()).expect("the library completes for each of its shells");
    shell.write_registration(VARIABLE, "farfork", "farfork", "farfork", &mut script).map_err(CliError::Print)?;
    print(&script)?;
    Ok(types::ExitCode::Ok.into())
}

/// Prints completions and exits, if a shell's script has started this process.
pub(super) fn respond() {
    CompleteEnv::with_factory(|| with_candidates(super::Arguments::command())).var(VARIABLE).complete();
}

/// Lets each argument offer what the name of its value stands for.
fn with_candidates(command: Command) -> Command {
    let offer = |argument: Arg| {
        let value = argument.get_value_names().and_then(<[_]>::first).map_or(argument.get_id().as_str(), |name| name.as_str());
        if value == "NETWORK" {
            return argument.add(ArgValueCandidates::new(|| networks().unwrap_or_default()));
        }

        let is_side = ["A", "B", "CHILD", "PARENT", "child"].contains(&value);
        let (has_machines, has_templates) = (is_side || value.contains("MACHINE"), value.contains("TEMPLATE"));
        if !has_machines && !has_templates {
            return argument;
        }
        // Whatever fails, the shell offers nothing.
        argument.add(ArgValueCandidates::new(move || candidates(has_machines, has_templates).unwrap_or_default()))
    };
    command.mut_args(offer).mut_subcommands(with_candidates)
}

fn candidates(has_machines: bool, has_templates: bool) -> Option<Vec<CompletionCandidate>> {
    let client = Client::new(super::target(&typed_options()).ok()?);
    let mut names = Vec::new();
    let listing = async {
        if has_templates {
            let answer = client.list_cluster_templates().await.ok()?.value;
            names.extend(answer.templates.into_iter().chain(answer.elsewhere).map(|template| template.name));
            names.extend(BUILT_IN_TEMPLATES.map(str::to_owned));
        }
        if has_machines {
            let running = client.list_machines(&MachinesQuery::default()).await.ok()?.value.machines;
            names.extend(running.into_iter().map(|of| of.name.unwrap_or_else(|| short(of.id.as_uuid()))));
            let paused = client.list_paused().await.ok()?.value.machines;
            names.extend(paused.into_iter().map(|of| of.name.unwrap_or_else(|| short(of.id.as_uuid()))));
        }
        Some(())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    // What has arrived by the timeout is offered.
    let _ = runtime.block_on(async { tokio::time::timeout(TIMEOUT, listing).await });
    names.sort_unstable();
    names.dedup();
    Some(names.into_iter().filter(|name| types::FullName::parse(name).is_ok()).map(CompletionCandidate::new).collect())
}

fn networks() -> Option<Vec<CompletionCandidate>> {
    let client = Client::new(super::target(&typed_options()).ok()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let answer = runtime.block_on(async { tokio::time::timeout(TIMEOUT, client.networks()).await }).ok()?.ok()?;

    let names = answer.value.networks.into_iter().map(|network| network.name);
    Some(names.filter(|name| types::FullName::parse(name).is_ok()).map(CompletionCandidate::new).collect())
}

/// Returns the socket or context on the command line that is being completed, or else in the environment.
fn typed_options() -> Global {
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let typed = |flag: &str| {
        let joined = words.iter().find_map(|word| word.strip_prefix(flag)?.strip_prefix('='));
        joined.or_else(|| Some(words.get(words.iter().position(|word| word == flag)? + 1)?.as_str())).map(str::to_owned)
    };
    let (socket, context) = match (typed("--socket"), typed("--context")) {
        (None, None) => (std::env::var("FARFORK_SOCKET").ok(), std::env::var("FARFORK_CONTEXT").ok()),
        typed => typed,
    };
    Global { socket: socket.map(Into::into), context, output: Output::Table }
}
