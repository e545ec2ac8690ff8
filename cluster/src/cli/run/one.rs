//! `farfork run` for one machine, as `docker run` does it.

use std::process::ExitCode;
use std::time::Duration;

use agent::build::START_FILE;
use agent::client::files::file_request;
use agent::protocol::{Exec, LONG_MAX};
use agent::sandbox::FileOperation;
use api::ErrorCode;
use api::client::Parsed;
use api::wire::{Egress, ForkAnswer, ForkRequest, ForkSource, KillRequest, LifetimeRequest, Terms};
use clap::Args;
use types::MachineId;
use types::time::milliseconds;

use crate::cli::builds::{self, SCHEME, Sizes, Verbosity};
use crate::cli::error::CliError;
use crate::cli::lifetime::{joins, secrets};
use crate::cli::names::{full_name, new_machine};
use crate::cli::output::{printable, short};
use crate::cli::{Context, exec, guest};

/// Lifetime of a machine with `--rm`, which is renewed while the command runs. So the machine also ends if the command is killed.
const LEASE: Duration = Duration::from_secs(300);
const RENEW_INTERVAL: Duration = Duration::from_secs(30);
const SHELL: [&str; 3] = ["sh", "-c", "if command -v bash >/dev/null; then exec bash; fi; exec sh"];

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Arguments {
    /// Forward standard input
    #[arg(short, long, help_heading = "One machine")]
    interactive: bool,
    /// Allocate a terminal
    #[arg(short, long, help_heading = "One machine")]
    tty: bool,
    /// Remove the machine when the program exits, or five minutes after this command has lost its connection
    #[arg(long, conflicts_with = "detach", help_heading = "One machine")]
    rm: bool,
    /// Publish a port on the machine's node, at 127.0.0.1 unless an address is given; may be repeated
    #[arg(short, long, value_name = "[ADDRESS:]HOST_PORT:PORT", help_heading = "One machine")]
    publish: Vec<String>,
    /// Node to run the machine on [default: any node with capacity]
    #[arg(long, value_name = "NODE", help_heading = "One machine")]
    on: Option<String>,
    /// Join this private network (`farfork network`), which also gives internet access unless it is internal; may be repeated
    #[arg(long, value_name = "NETWORK", value_parser = full_name, help_heading = "One machine")]
    join: Vec<String>,
    /// Additional DNS name of the machine on all networks that it joins; may be repeated
    #[arg(long, value_name = "NAME", requires = "join", help_heading = "One machine")]
    alias: Vec<String>,
}

impl Arguments {
    /// Refuses the flags that a job cannot have.
    pub(super) fn check_unused(&self) -> Result<(), CliError> {
        if !self.join.is_empty() {
            return Err(usage(
                "--join is for one machine, not for a job",
                "add -d or -it, or use `farfork fork -n COUNT --join`",
            ));
        }
        if self.publish.is_empty() && self.on.is_none() {
            return Ok(());
        }
        Err(usage(
            "--publish and --on are for one machine, not for a job",
            "add -d or -it; a job selects nodes with --node-label",
        ))
    }
}

impl super::Arguments {
    /// Returns whether the command line asks for one machine. Without these flags and without tasks, it was an error.
    pub(crate) fn is_for_one_machine(&self) -> bool {
        let is_file = self.source.as_ref().is_some_and(|source| source.to_ascii_lowercase().ends_with(".toml"));
        self.one.interactive
            || self.one.tty
            || self.one.rm
            || self.detach && !is_file && !self.has_tasks() && self.eval.is_none()
    }

    fn has_tasks(&self) -> bool {
        let files = [&self.inputs, &self.jsonl, &self.csv];
        self.count.is_some() || self.range.is_some() || !self.input.is_empty() || files.iter().any(|file| file.is_some())
    }

    /// Returns a flag that is given, and that only a job can have.
    fn job_flag(&self) -> Option<&'static str> {
        let flags = [
            (self.has_tasks(), "a number or list of tasks"),
            (self.eval.is_some(), "--eval"),
            (self.no_placeholders, "--no-placeholders"),
            (self.key.is_some(), "--key"),
            (!self.file.is_empty(), "--file"),
            (!self.keep.is_empty(), "--keep"),
            (self.output_limit.is_some(), "--output-limit"),
            (self.cpus.is_some(), "--cpus"),
            (self.pack, "--pack"),
            (!self.node_label.is_empty(), "--node-label"),
            (self.replicas.is_some(), "--replicas"),
            (self.retries.is_some(), "--retries"),
            (self.deadline.is_some(), "--deadline"),
            (self.task_deadline.is_some(), "--task-deadline"),
            (self.max_parallel.is_some(), "--max-parallel"),
            (self.to.results.is_some(), "--results"),
            (self.to.files.is_some(), "--files"),
        ];
        flags.into_iter().find(|(is_given, _)| *is_given).map(|(_, flag)| flag)
    }
}

/// A new machine.
struct Started {
    answer: Parsed<ForkAnswer>,
    /// The command of its container image, if the image was booted without it because it could not be started.
    unstarted: Option<Vec<String>>,
}

pub(crate) async fn run(arguments: super::Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let exec = program_of(&arguments)?;
    let Started { answer, unstarted } = start(&arguments, exec.is_some(), context).await?;
    let child = answer.value.children.first().ok_or_else(|| usage("the node has started no machine", "retry"))?;
    child.warnings.iter().for_each(|warning| stderr_line!("warning: {}", printable(warning)));
    let (id, is_removed) = (child.id, arguments.one.rm);
    let running = async {
        let id = id.to_string();
        let exec = match exec {
            Some(exec) => exec,
            None => {
                let command = match unstarted {
                    Some(command) => Some(command),
                    None => recorded_unstarted(&id, context).await?,
                };
                let Some(command) = command else { return Ok(ExitCode::SUCCESS) };

                // Another attempt gives the exit code, or succeeds if the machine's volumes have what was missing.
                Exec { arguments: command, is_detached: true, ..Exec::default() }
            }
        };
        exec::execute(&id, exec, guest::connect(&id, context).await?.has_image_defaults().await?, context).await
    };
    let outcome = tokio::select! {
        outcome = running => outcome,
        never = renew(id, context), if is_removed => match never {},
    };
    let shown = child.name.clone().unwrap_or_else(|| short(id.as_uuid()));
    if matches!(outcome, Err(CliError::Guest(guest::GuestError::Gone))) {
        let explained = guest::explained(&id.to_string(), context, std::future::ready(outcome)).await;
        let has_ended = explained.as_ref().is_err_and(|error| error.body().is_one_of(&[ErrorCode::Ended]));

        // Someone may have paused or moved the machine, to keep it.
        if is_removed && !has_ended {
            stderr_line!("machine {shown} is not removed now; if it still runs, its lifetime of five minutes ends it");
        }
        return explained;
    }

    if is_removed || arguments.detach && outcome.is_err() {
        match context.client.kill(&KillRequest { ids: vec![id.to_string()], all: false }).await {
            // The kill also writes the last changes to volumes.
            Err(error) if !error.body().is_one_of(&[ErrorCode::Ended]) => return outcome.and(Err(error.into())),
            _ => {}
        }
    } else if arguments.detach {
        context.output.answer(&answer.raw, || format!("{id}\n"))?;
    } else if !arguments.quiet {
        stderr_line!("machine {shown} keeps running; `farfork rm {shown}` removes it");
    }
    outcome
}

/// Checks the flags, and returns the program. There is none if the image's own command runs in the background.
fn program_of(arguments: &super::Arguments) -> Result<Option<Exec>, CliError> {
    if let Some(flag) = arguments.job_flag() {
        let remedy = "omit one of them; --vcpus, --cpu-limit and --ram size one machine, and `farfork cp` copies its files";
        return Err(usage(&format!("{flag} is for a job, but -i, -t, --rm and -d without tasks start one machine"), remedy));
    }
    let has_network = arguments.network || !arguments.one.join.is_empty();
    if !(has_network || arguments.allow.is_empty() && arguments.deny.is_empty()) {
        return Err(usage("--allow and --deny need a network", "add --network"));
    }
    let (detach, Arguments { interactive, tty, .. }) = (arguments.detach, &arguments.one);
    let program = match (arguments.program.is_empty(), detach) {
        (false, _) => arguments.program.clone(),
        (true, true) if arguments.user.is_some() || arguments.workdir.is_some() => {
            return Err(usage("--user and --workdir need a program", "name the program after the image"));
        }
        (true, true) => return Ok(None),
        (true, false) if *interactive => SHELL.map(str::to_owned).to_vec(),
        (true, false) => return Err(usage("no program is given", "name it after the image, or use -it for a shell")),
    };
    Ok(Some(Exec {
        arguments: program,
        environment: Vec::new(),
        directory: arguments.workdir.clone(),
        user: arguments.user.clone(),
        terminal: (*tty && !detach).then(exec::size),
        has_input: *interactive && !detach,
        is_detached: detach,
    }))
}

/// Forks the template of the given name, or else the container image.
async fn start(arguments: &super::Arguments, has_program: bool, context: &Context) -> Result<Started, CliError> {
    let source = match (&arguments.source, &arguments.template) {
        (Some(source), None) | (None, Some(source)) => source,
        _ => return Err(usage("two templates are given", "give only one")),
    };
    if full_name(source).is_ok() {
        match fork(source, arguments, has_program, context).await {
            // A built-in template that cannot be built has its own message.
            Err(CliError::Client(error)) if error.body().is_one_of(&[ErrorCode::UnknownTemplate]) && !is_built_in(source) => {
                // Anyone can register a tenant's name at a public registry, and would get the machine's variables and volumes.
                if source.contains('/') {
                    let remedy =
                        format!("`farfork template ls` lists templates; for the container image, write {SCHEME}{source}");
                    return Err(usage(&format!("there is no template {source}"), &remedy));
                }
                stderr_line!("there is no template {source}; using the container image {SCHEME}{source}");
            }
            forked => return forked,
        }
    }
    fork(&format!("{SCHEME}{}", source.trim_start_matches(SCHEME)), arguments, has_program, context).await
}

fn is_built_in(template: &str) -> bool {
    api::rules::BUILT_IN_TEMPLATES.contains(&template)
}

async fn fork(source: &str, arguments: &super::Arguments, has_program: bool, context: &Context) -> Result<Started, CliError> {
    let name = arguments.name.as_deref().map(new_machine).transpose();
    let name = name.map_err(|why| usage(&format!("invalid --name: {why}"), "choose another name"))?;
    let sizes = Sizes { memory_bytes: arguments.ram, vcpus: arguments.vcpus, disk_bytes: arguments.disk };
    let mut unstarted = None;
    let template = match builds::request_for(source, sizes).await? {
        None => source.to_owned(),
        Some(mut request) => {
            // The program replaces the image's command.
            request.start.no_command = has_program && builds::is_image(source);
            let verbosity = if arguments.quiet { Verbosity::Quiet } else { Verbosity::Spinner };
            match builds::run(&context.client, &request, None, verbosity).await {
                Err(error) if builds::is_image(source) && error.body().is_one_of(&[ErrorCode::ProgramNotStarted]) => {
                    request.start.no_command = true;
                    let built = builds::run(&context.client, &request, None, verbosity).await?;
                    let config = serde_json::from_value::<dockerfile::Config>(built.config.unwrap_or_default());
                    unstarted = Some(config.map_err(|_| error)?.command());
                    built.template
                }
                built => built?.template,
            }
        }
    };
    let mut terms = Terms {
        labels: arguments.label.iter().cloned().collect(),
        lifetime_ms: arguments.one.rm.then(|| milliseconds(LEASE)),
        egress: Egress::of_lists(arguments.allow.clone(), arguments.deny.clone()),
        publish: arguments.one.publish.clone(),
        rate_limits: arguments.rates.limits(),
        volumes: arguments.volume.clone(),
        networks: joins(&arguments.one.join, &arguments.one.alias),
        ..Terms::default()
    };
    builds::record_source(&mut terms, source, &template);
    let request = ForkRequest {
        limit_bytes: arguments.memory,
        network: arguments.network,
        on: arguments.one.on.clone(),
        name,
        env: secrets(&arguments.env),
        terms,
        ..ForkRequest::of(ForkSource::Template(template))
    };
    let answer = context.client.fork(&request).await?;
    Ok(Started { answer, unstarted })
}

/// Returns the command of a machine's container image, if the build of its template has recorded that it could not start that.
async fn recorded_unstarted(id: &str, context: &Context) -> Result<Option<Vec<String>>, CliError> {
    let mut agent = match guest::connect(id, context).await {
        // A snapshot of a built-in guest has no agent.
        Err(error) if error.body().is_one_of(&[ErrorCode::NotReady]) => return Ok(None),
        connected => connected?,
    };
    if !agent.capabilities().await?.builds {
        return Ok(None);
    }

    match agent.round_trip(&file_request("0", START_FILE, FileOperation::Read)).await {
        // A full disk has no such record.
        Err(guest::GuestError::Failed(_)) => return Ok(None),
        opened => opened?,
    };

    let mut bytes = Vec::new();
    while let Some(piece) = agent.receiver.next_piece().await? {
        if bytes.len() >= LONG_MAX {
            return Err(guest::GuestError::Unexpected.into());
        }
        bytes.extend(piece);
    }

    let record = serde_json::from_slice::<serde_json::Value>(&bytes).unwrap_or_default();
    Ok(serde_json::from_value(record["unstarted"]["arguments"].clone()).ok())
}

async fn renew(id: MachineId, context: &Context) -> ! {
    let request = LifetimeRequest { lifetime_ms: Some(milliseconds(LEASE)) };
    loop {
        tokio::time::sleep(RENEW_INTERVAL).await;
        // After a failure there are several more attempts before the lifetime expires.
        let _ = tokio::time::timeout(RENEW_INTERVAL, context.client.set_lifetime(&id.to_string(), &request)).await;
    }
}

fn usage(message: &str, remedy: &str) -> CliError {
    CliError::Usage { message: message.to_owned(), remedy: remedy.to_owned() }
}
