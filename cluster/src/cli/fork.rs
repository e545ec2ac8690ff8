//! `farfork fork`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use control::catalog::names;
use types::time::milliseconds;
use types::{Digest, FullName, Tenant};

use super::builds::{self, Sizes, Verbosity};
use super::error::CliError;
use super::first_command::{self, FirstCommand};
use super::lifetime::{CONNECTED, TermsArguments, joins};
use super::names::{full_name, id_digest_or_name, id_or_digest, node_or_address};
use super::node_names::NodeNames;
use super::output::{Output, ids, or_dash, printable, short, table_of, time, unless_closed};
use super::progress::{Progress, first_cell, stage_cell, stages};
use super::{Context, size};
use api::ErrorCode;
use api::client::{ClientError, Found, Parsed};
use api::rules::COUNT_MAX;
use api::rules::is_machine_name;
use api::wire::Guest;
use api::wire::{BranchRequest, Failure, ForkAnswer, ForkRequest, ForkSource, OtherNode, RemoteSource};
use api::{AddressError, NodeAddress, ShortId};

/// Delay before a build that lacked room is repeated, with `--wait`.
const ROOM_DELAY: Duration = Duration::from_secs(1);

/// Start machines from a template or a container image, or copy a running machine
///
/// Children share their parent's memory copy-on-write. A running machine is frozen briefly and keeps running. Interrupting the
/// command does not undo a fork that the node has started.
///
/// The templates `base` (BusyBox) and `python` are built at their first use. docker://IMAGE forks a container image, in which its
/// command runs. The cluster pulls and boots it once. With --ram, --vcpus or --disk, a template's disk is booted once with that
/// size, and its programs are started again.
///
/// In a cluster, children run wherever there is capacity, or on the node that --on names. On another node they start before
/// their memory has arrived: pages are fetched on first access, and the rest in the background (`farfork watch`). Nodes outside
/// a cluster must listen (`farfork node --listen`) and trust each other (`farfork trust`).
///
/// READY is the time from the start of the fork until a Linux guest has its own identity, or until the probe guest's first VM
/// exit.
#[derive(Debug, Args)]
#[command(
    override_usage = "farfork fork [OPTIONS] <TEMPLATE|MACHINE|IMAGE> [-- <PROGRAM>...]",
    after_help = "\
Examples:
  farfork fork python --name a                         # one machine, with a name
  farfork fork python -n 10 -- hostname                # ten, and a program in each
  id=$(farfork fork -q base)
  farfork fork docker://python:3.13 --ram 4GiB         # from a container image
  farfork fork python --label owner=ci --lifetime 30m  # labelled, and killed after 30 minutes
  farfork fork web -p 8080:80 -e MODE=test             # http://127.0.0.1:8080 on its node
  farfork fork python -n 8 --on node-2 --network       # on that node, each with an address
  farfork fork web --join shop --alias api             # on a private network, as `api`
  farfork fork --guest probe -n 100 --verify           # a test program without a kernel
  farfork fork a3d9e37c -n 8 --on node-b.example:7117  # on a trusted node outside the cluster"
)]
#[command(group(clap::ArgGroup::new("source").required(true).multiple(true).args(["guest", "image", "from", "program"])))]
#[command(group(clap::ArgGroup::new(CONNECTED).multiple(true).args(["network", "join"])))]
pub struct Arguments {
    /// A template, docker://IMAGE, a running machine, a checkpoint's ID, or an image's ID or digest. If a template and a machine
    /// have the same name, it is the template
    #[arg(value_name = "TEMPLATE|MACHINE|IMAGE", value_parser = source_text, conflicts_with = "guest")]
    image: Option<String>,
    /// Fork a guest that is built into farfork: it is started, warmed up and frozen first
    #[arg(long, value_enum)]
    guest: Option<Guest>,
    /// A node that holds the image with this digest; may be repeated
    #[arg(long, value_name = "HOST:PORT", value_parser = FromValue::parse, conflicts_with = "guest")]
    from: Vec<FromValue>,
    /// Node to run the children on: a cluster node's name, or a trusted node's address [default: any node with capacity]
    #[arg(long, value_name = "NODE|HOST:PORT", value_parser = node_or_address)]
    on: Option<String>,
    /// The tenant that owns the image [default: `default`; for an image on this node, its own tenant]
    #[arg(long, value_name = "NAME")]
    tenant: Option<Tenant>,
    /// Number of children
    #[arg(short = 'n', long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=COUNT_MAX))]
    count: u64,
    /// RAM, a multiple of 2MiB [default: the template's; 1GiB for a container image; 64MiB for a built-in guest]
    #[arg(long = "ram", value_name = "SIZE", conflicts_with = "from", value_parser = size::parse)]
    memory: Option<u64>,
    /// Disk size, a multiple of 2MiB up to 256GiB [default: the template's; 20GiB for a container image]
    #[arg(long, value_name = "SIZE", conflicts_with_all = ["guest", "from"], value_parser = super::template::disk_size)]
    disk: Option<u64>,
    /// Ask the registry for a newer version of a container image that is cached
    #[arg(long, conflicts_with_all = ["guest", "from"])]
    pull: bool,
    /// Virtual CPUs: up to 32 on KVM, and 8 on the software CPU or for a built-in guest [default: the template's; otherwise 1]
    #[arg(long, value_name = "N", conflicts_with = "from", value_parser = clap::value_parser!(u64).range(1..=32))]
    vcpus: Option<u64>,
    /// Maximum private memory of each child; writes to its disk do not count [default: all of its RAM, or a branched machine's limit]
    #[arg(long = "memory-limit", value_name = "SIZE", value_parser = size::parse)]
    limit: Option<u64>,
    /// Make each child verify its memory against the image and check that its identity is unique; probe guest only
    #[arg(long)]
    verify: bool,
    /// Connect each child to the node's guest network
    #[arg(long, conflicts_with = "guest")]
    network: bool,
    /// Join this private network (`farfork network`), which also gives internet access unless it is internal; may be repeated
    #[arg(long, value_name = "NETWORK", value_parser = super::names::network, conflicts_with = "guest")]
    join: Vec<String>,
    /// Additional DNS name of the children on all networks that they join; may be repeated
    #[arg(long, value_name = "NAME", requires = "join", conflicts_with = "guest")]
    alias: Vec<String>,
    /// Also show the time until each child's first VM exit, split into the stages of the fork
    #[arg(long)]
    timings: bool,
    /// Wait this long for room, if a quota is reached or the cluster is full; at most 1h. A build waits as long again
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    wait: Option<Duration>,
    /// Print only the IDs of the children
    #[arg(short, long, conflicts_with = "timings")]
    quiet: bool,
    #[command(flatten)]
    terms: TermsArguments,
    #[command(flatten)]
    command: FirstCommand,
}

impl Arguments {
    /// Returns whether the children run a program, whose exit code the subcommand then has.
    pub(super) fn has_program(&self) -> bool {
        self.command.is_given(self.has_source())
    }

    /// Returns whether the source is named before `--`.
    fn has_source(&self) -> bool {
        self.image.is_some() || self.guest.is_some() || self.from.iter().any(|from| matches!(from, FromValue::Id(_)))
    }
}

/// Value of `--from`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FromValue {
    Holder(NodeAddress),
    Id(String),
}

impl FromValue {
    fn parse(text: &str) -> Result<Self, String> {
        // Text with a colon is a node address (`HOST:PORT`), because IDs contain no colon.
        if text.contains(':') {
            return text.parse().map(Self::Holder).map_err(|error: AddressError| format!("{error}: {}", error.remedy()));
        }
        id_or_digest(text).map(Self::Id).map_err(|error| error.to_string())
    }
}

fn source_text(text: &str) -> Result<String, String> {
    if builds::is_image(text) {
        Ok(text.to_owned())
    } else {
        id_digest_or_name(text).map_err(|error| builds::with_image_hint(text, error))
    }
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let has_source = arguments.has_source();
    let has_program = arguments.has_program();
    let Arguments {
        mut image,
        guest,
        from,
        on,
        tenant,
        count,
        mut memory,
        disk,
        pull,
        mut vcpus,
        limit,
        verify,
        network,
        join,
        alias,
        timings,
        wait,
        quiet,
        terms,
        mut command,
    } = arguments;
    if !has_source {
        image = command.take_source(source_text)?;
    }
    let (tenant, began) = (tenant.map(String::from), Instant::now());
    let (name, env, mut terms) = (terms.name.clone(), terms.variables(), terms.into_terms());
    terms.networks = joins(&join, &alias);
    let given = image.clone().filter(|given| id_or_digest(given).is_err());
    let from = match (guest, origin(image, from, on.is_some())?) {
        (Some(guest), _) => ForkSource::Guest(guest),
        (None, Origin::Local(id)) => {
            let sizes = Sizes { memory_bytes: memory.take(), vcpus: vcpus.take(), disk_bytes: disk };
            match source(&id, context).await? {
                ForkSource::Template(name) => loop {
                    match builds::prepared(&context.client, name.clone(), sizes, pull, tenant.clone(), Verbosity::Spinner).await
                    {
                        Err(error) if builds::lacks_room(&error) && wait.is_some_and(|wait| began.elapsed() < wait) => {
                            tokio::time::sleep(ROOM_DELAY).await;
                        }
                        Err(error) if error.body().is_one_of(&[ErrorCode::UnknownTemplate]) => {
                            return Err(if is_machine(&name, context).await { cannot_resize(&name) } else { error });
                        }
                        prepared => {
                            let template = prepared?;
                            builds::record_source(&mut terms, &name, &template);
                            break ForkSource::Template(template);
                        }
                    }
                },
                other if sizes == Sizes::default() => other,
                _ => return Err(cannot_resize(&id)),
            }
        }
        (None, Origin::Remote(remote)) => ForkSource::Remote(remote),
    };
    let progress = Progress::start(format!("forking {count}"));
    let request = ForkRequest {
        purpose: None,
        patch: None,
        is_replacement: false,
        child_purpose: api::wire::Purpose::User,
        wait_ms: wait.map(milliseconds),
        from,
        count,
        memory_bytes: memory,
        vcpus,
        limit_bytes: limit,
        verify,
        network,
        tenant,
        on,
        name,
        env,
        terms,
        exec: command.into_request(context.output),
    };
    let answer = send(request, context).await?;
    drop(progress);
    finish(&answer, Shown { source: given, timings, quiet, has_program }, context).await
}

/// Sends a fork. A name that no template has may be that of a machine.
async fn send(request: ForkRequest, context: &Context) -> Result<Parsed<ForkAnswer>, ClientError> {
    // Unlike a fork, a branch is forwarded to the machine's node.
    let can_branch = !request.verify && request.tenant.is_none();
    let branch = async |machine: &str| {
        let ForkRequest { count, limit_bytes, network, on, name, env, terms, wait_ms, exec, .. } = request.clone();
        context
            .client
            .branch(machine, &BranchRequest { count, limit_bytes, network, on, name, env, terms, wait_ms, exec })
            .await
    };
    if let (ForkSource::Machine(id), true) = (&request.from, can_branch) {
        return branch(id).await;
    }
    let is_unknown = |result: &Result<_, ClientError>, codes: &[ErrorCode]| {
        result.as_ref().is_err_and(|error| error.body().is_one_of(codes))
    };
    let forked = context.client.fork(&request).await;
    // A machine of this node can be branched without a quorum.
    let lacks_template = is_unknown(&forked, &[ErrorCode::UnknownTemplate, ErrorCode::NoQuorum]);
    match &request.from {
        ForkSource::Template(name) if can_branch && is_machine_name(name) && lacks_template => {
            if is_machine(name, context).await { branch(name).await } else { forked }
        }
        _ => forked,
    }
}

/// Returns whether a machine has this name. A paused one counts, although it is not ready.
async fn is_machine(name: &str, context: &Context) -> bool {
    is_machine_name(name)
        && context.client.machine(name).await.map_or_else(|error| error.body().is_one_of(&[ErrorCode::NotReady]), |_| true)
}

fn cannot_resize(source: &str) -> CliError {
    let message = format!("--ram, --vcpus and --disk need a template or a container image, and {source} is neither");
    CliError::Usage { message, remedy: "omit them: children have their parent's size".to_owned() }
}

/// Choices for printing the result of a fork or branch.
pub(super) struct Shown {
    /// The source, if it was given by name.
    pub(super) source: Option<String>,
    pub(super) timings: bool,
    pub(super) quiet: bool,
    pub(super) has_program: bool,
}

/// Prints the result of a fork or branch, and returns the exit code.
pub(super) async fn finish(answer: &Parsed<ForkAnswer>, shown: Shown, context: &Context) -> Result<ExitCode, CliError> {
    let report = &answer.value;
    let listed = report.children.iter().filter(|_| !shown.quiet);
    let nodes = NodeNames::resolve(context, listed.map(|child| child.node)).await;
    let text = || match shown.quiet {
        true => ids(report.children.iter().map(|child| child.id)),
        false => to_text(report, &nodes, &shown),
    };

    let printed = if shown.has_program && context.output == Output::Table {
        stderr_text!("{}", printable(&text()));
        first_command::print_outputs(&report.children, report.image.cpu.as_ref())
    } else {
        context.output.deliver(&answer.raw, text)
    };
    let is_stdout_closed = matches!(printed, Err(CliError::Closed));
    unless_closed(printed)?;

    if shown.timings {
        stages(&report.children);
    }
    let warnings: std::collections::BTreeSet<&String> = report.children.iter().flat_map(|child| &child.warnings).collect();
    warnings.into_iter().for_each(|warning| stderr_line!("warning: {}", printable(warning)));
    let code = finish_partial(report.children.is_empty(), &report.failures);
    Ok(if shown.has_program { first_command::exit_code(report, is_stdout_closed) } else { code })
}

/// Prints the failures of a batch request to stderr, and returns the exit code.
pub(super) fn finish_partial(none_done: bool, failures: &[Failure]) -> ExitCode {
    /// Maximum number of failures to print.
    const SHOWN_MAX: usize = 10;
    for failure in failures.iter().take(SHOWN_MAX) {
        stderr_line!("{}", printable(&format!("error: {}: {}\n  try: {}", failure.id, failure.message, failure.remedy)));
    }
    if failures.len() > SHOWN_MAX {
        stderr_line!("error: and {} more", failures.len() - SHOWN_MAX);
    }
    match (failures.is_empty(), none_done) {
        (true, _) => types::ExitCode::Ok.into(),
        (false, false) => types::ExitCode::Partial.into(),
        (false, true) => types::ExitCode::Refused.into(),
    }
}

enum Origin {
    /// A name, ID or digest that is sent to the connected node, which looks it up.
    Local(String),
    Remote(RemoteSource),
}

/// Determines what to fork from, given the positional argument, `--from` and `--on`.
fn origin(image: Option<String>, from: Vec<FromValue>, is_on: bool) -> Result<Origin, CliError> {
    let usage = |message: &str, remedy: &str| Err(CliError::Usage { message: message.to_owned(), remedy: remedy.to_owned() });
    let (mut holders, mut ids) = (Vec::new(), Vec::from_iter(image));
    for from in from {
        match from {
            FromValue::Holder(address) => holders.push(address.to_string()),
            FromValue::Id(id) => ids.push(id),
        }
    }
    let id = match ids.len() {
        0 if holders.is_empty() => String::new(),
        0 => return usage("--from names a node, but no image is given", "give the image's digest before the options"),
        1 => ids.remove(0),
        _ => return usage("more than one image or machine is given", "give only one"),
    };
    if holders.is_empty() {
        return Ok(Origin::Local(id));
    }
    if id.parse::<Digest>().is_err() {
        let remedy = "use the digest that `farfork image digest ID` prints on a node that has the image";
        return usage(&format!("{id} is not a digest, and image IDs are only valid on their own node"), remedy);
    }
    if is_on {
        return usage("--from HOST:PORT cannot be combined with --on", "run the command on the target node");
    }
    Ok(Origin::Remote(RemoteSource { image: id, holders }))
}

async fn source(id: &str, context: &Context) -> Result<ForkSource, CliError> {
    if id_or_digest(id).is_err() {
        return Ok(ForkSource::Template(id.to_owned()));
    }
    if id.parse::<Digest>().is_ok() {
        // Pass the digest on unresolved: several tenants may have an image with this digest, and the node picks the right one.
        return Ok(ForkSource::Image(id.to_owned()));
    }
    let is_not_found = |error: &ClientError| {
        matches!(error, ClientError::UnknownId { .. }) || error.body().is_one_of(&[ErrorCode::Unreachable])
    };
    let found = match context.client.find(id).await {
        // No responding node has this ID. Try it as a template name, which may also consist of hex digits, and then as a
        // checkpoint.
        Err(error) if is_not_found(&error) && full_name(id).is_ok() => {
            return match context.client.template(id).await {
                Ok(_) => Ok(ForkSource::Template(id.to_owned())),
                Err(ClientError::Refused { status: hyper::StatusCode::NOT_FOUND, .. }) => {
                    checkpoint_template(id, context).await?.map(ForkSource::Template).ok_or_else(|| error.into())
                }
                Err(other) => Err(other.into()),
            };
        }
        found => found?,
    };
    Ok(match found {
        Found::Machine(answer) => ForkSource::Machine(answer.value.machine.id.to_string()),
        Found::Image(answer) => ForkSource::Image(answer.value.id.to_string()),
    })
}

/// Returns the template of the checkpoint that has this ID or ID suffix.
async fn checkpoint_template(given: &str, context: &Context) -> Result<Option<String>, CliError> {
    let Ok(short) = ShortId::parse(given) else { return Ok(None) };
    // A node outside a cluster has no list of objects.
    let Ok(answer) = context.client.list_objects().await else { return Ok(None) };
    let is_meant = |name: &String| {
        FullName::parse(name).ok().and_then(|full| names::checkpoint_id(&full.name)).is_some_and(|id| short.matches(&id))
    };
    let mut templates: Vec<String> = answer.value.objects.into_iter().map(|object| object.name).filter(is_meant).collect();
    if templates.len() > 1 {
        let message = format!("{given} is ambiguous: it matches {} checkpoints", templates.len());
        return Err(CliError::Usage { message, remedy: "give more digits from the end of the ID".to_owned() });
    }
    Ok(templates.pop())
}

/// Formats one row per child. The VERIFIED column appears only if verification was requested.
fn children_table(report: &ForkAnswer, nodes: &NodeNames, timings: bool) -> String {
    let is_verified = report.children.iter().any(|child| child.verified_pages.is_some());
    let mut head = vec!["MACHINE", "NODE", "READY", "ADDRESS"];
    let is_named = report.children.iter().any(|child| child.name.is_some());
    if is_named {
        head.push("NAME");
    }
    if timings {
        head.extend(["FIRST us", "= SHELL+SEND+MAP+RESTORE+RUN", "SHELL"]);
    }
    if is_verified {
        head.push("VERIFIED");
    }
    let rows = report.children.iter().map(|child| {
        let node = match (child.node, &report.on) {
            // A trusted node outside the cluster has an address but no name.
            (None, Some(other)) => other.address.clone(),
            (node, _) => nodes.get(node),
        };
        // A guest without an agent is ready as soon as it runs.
        let ready_us = child.ready_us.or(child.stages_us.first_exit_seen.then_some(child.first_us));
        let address = child.private_address.as_ref().or(child.address.as_ref());
        let mut row = vec![short(child.id.as_uuid()), node, or_dash(ready_us.map(time)), or_dash(address.cloned())];
        row.extend(child.name.clone());
        if timings {
            let shell = if child.had_shell { "ready" } else { "built" };
            row.extend([first_cell(child.first_us, &child.stages_us), stage_cell(&child.stages_us), shell.to_owned()]);
        }
        if is_verified {
            row.push(or_dash(child.verified_pages.map(|pages| format!("{pages} pages"))));
        }
        row
    });
    let numbers: &[usize] = if timings { &[2, 4 + usize::from(is_named)] } else { &[2] };
    table_of(&head, numbers, rows)
}

fn to_text(report: &ForkAnswer, nodes: &NodeNames, shown: &Shown) -> String {
    let mut text = children_table(report, nodes, shown.timings);
    for child in &report.children {
        for published in &child.published {
            text.push_str(&format!("{} is port {} of {}\n", published.address, published.port, short(child.id.as_uuid())));
        }
    }
    if let Some(freeze) = &report.freeze {
        text.push_str(&format!(
            "froze the machine: stalled {}, copied {}, {} dirty pages\n",
            time(freeze.stall_us),
            time(freeze.copy_us),
            freeze.dirty_pages
        ));
    }
    let (children, wall_us) = (report.children.len(), report.wall_us);
    text.push_str(&match &shown.source {
        Some(source) => format!("forked {children} from {source} in {}\n", time(wall_us)),
        None => format!("{children} of image {} in {}\n", short(report.image.id.as_uuid()), time(wall_us)),
    });
    if let Some(OtherNode { node, address }) = &report.on {
        // The table names a node of the cluster.
        if report.children.iter().all(|child| child.node.is_none()) {
            text.push_str(&format!(
                "they run on node {node} ({address}); `farfork ls` and `farfork show ID` there show them\n"
            ));
        }
    } else if report.image.residency.as_ref().is_some_and(|residency| !residency.is_settled) {
        text.push_str(&format!("memory is still being transferred: farfork watch {}\n", short(report.image.id.as_uuid())));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use uuid::Uuid;

    use super::*;

    /// Returns the header and the row of a fork with one child, with single spaces between columns.
    fn printed(changes: &Value, timings: bool) -> Vec<String> {
        let id = Uuid::from_u128(0xbeef);
        let stages = json!({"shell": 1, "send": 2, "map": 3, "restore": 4, "run": 767});
        let mut child = json!({"id": id, "first_us": 777, "had_shell": true, "stages_us": stages});
        child.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let image = json!({
            "id": id, "tenant": "default", "memory_bytes": 0, "vcpus": 1, "depth": 0, "own_bytes": 0, "stored_bytes": 0,
            "verifiable": true, "origin": "guest", "created_unix_ms": 0,
        });
        let report = json!({"image": image, "children": [child], "failures": [], "wall_us": 0});
        let table = children_table(&serde_json::from_value(report).unwrap(), &NodeNames::default(), timings);
        table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn stages_are_shown_only_with_timings() {
        let linux = json!({"ready_us": 52_000, "address": "10.90.0.2"});
        assert_eq!(printed(&linux, false), ["MACHINE NODE READY ADDRESS", "0000beef local 52.0 ms 10.90.0.2"]);
        assert_eq!(printed(&linux, true)[1], "0000beef local 52.0 ms 10.90.0.2 777 1+2+3+4+767 ready");
        assert_eq!(printed(&json!({"verified_pages": 9}), false)[1], "0000beef local 777 us - 9 pages");
    }

    #[test]
    fn restore_time_is_never_shown_as_first_exit() {
        let stages = json!({"shell": 1, "send": 2, "map": 3, "restore": 771, "run": 0, "first_exit_seen": false});
        assert_eq!(printed(&json!({"stages_us": stages}), true)[1], "0000beef local - - unseen 1+2+3+771+? ready");
    }

    #[test]
    fn member_of_a_network_is_shown_with_its_private_address() {
        let member = json!({"address": "10.90.0.2", "private_address": "10.240.0.2"});
        assert_eq!(printed(&member, false)[1], "0000beef local 777 us 10.240.0.2");
    }
}
