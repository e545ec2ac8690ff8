//! `farfork checkpoint`, `log`, `rollback`, `adopt`, `move` and `claim`.

use std::process::ExitCode;

use api::ErrorCode;
use api::client::ClientError;
use api::wire::{
    AdoptRequest, CheckpointRequest, Claim, ClaimRequest, Effect, Event, EventKind, HistoryAnswer, MoveRequest, Moved,
    RollbackRequest,
};
use clap::Args;
use types::ExitCode as Code;
use uuid::Uuid;

use super::error::CliError;
use super::names::{self, id};
use super::node_names::NodeNames;
use super::output::{one_line, short, shown_as, table, time};
use super::progress::Progress;
use super::{Context, size};

/// Save the state of a machine, which keeps running, and print the checkpoint's ID
///
/// A checkpoint has the machine's memory, processes and files, and costs what they have changed. A machine has at most 32.
/// One with a message stays until it is removed; the others make room for new ones, and usually expire after 7 days.
/// This needs a cluster; a single-node cluster is enough.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork checkpoint a3d9e37c -m 'before the upgrade'
  farfork checkpoint --remove 5e1f09ab")]
pub struct CheckpointArguments {
    /// Name or ID of the machine; with --remove, the checkpoint's ID
    #[arg(value_name = "MACHINE", value_parser = names::machine)]
    id: String,
    /// Description for `farfork log`; at most 500 bytes
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Remove a checkpoint
    #[arg(long, conflicts_with = "message")]
    remove: bool,
}

/// Show the history of a machine and its ancestors, with its effects and claims
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork log a3d9e37c")]
pub struct LogArguments {
    /// Name or ID of a running, ended or paused machine
    #[arg(value_name = "MACHINE", value_parser = names::machine)]
    id: String,
}

/// Return a machine to a checkpoint, under the same ID
///
/// Later changes are discarded, unless a later checkpoint has them. Traffic to other hosts cannot be taken back, and is listed.
///
/// A machine that was lost with its node runs again on any node with room, with the labels, lifetime, limits and network rules of
/// its newest checkpoint. Its last node must have confirmed its end, so remove a node that has stopped for good.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  farfork rollback a3d9e37c\n  farfork rollback a3d9e37c 5e1f09ab")]
pub struct RollbackArguments {
    /// Name or ID of a running, ended or lost machine
    #[arg(value_name = "MACHINE", value_parser = names::machine)]
    id: String,
    /// ID of a checkpoint of its lineage [default: the last one in its history; for a lost machine, its newest]
    #[arg(value_parser = id)]
    checkpoint: Option<String>,
}

/// Let a machine take over the ID, name, labels, lifetime and ports of another, which is killed
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork adopt 77b2c01d --as a3d9e37c")]
pub struct AdoptArguments {
    /// The machine that continues, with its memory and processes
    #[arg(value_parser = names::machine)]
    child: String,
    /// The machine that it replaces
    #[arg(long = "as", value_name = "PARENT", value_parser = names::machine)]
    parent: String,
}

/// Move a running machine to another node, under the same ID
///
/// The machine runs there before its memory has arrived; `farfork watch ID` follows the transfer. Its programs keep running, and
/// its connections are closed.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork move a3d9e37c --on node-3")]
pub struct MoveArguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = names::machine)]
    id: String,
    /// Node to move to [default: any other with room]
    #[arg(long = "on", value_name = "NODE")]
    to: Option<String>,
}

/// Claim an effect for a machine, so that no other branch causes it too
///
/// Among all machines of a lineage, exactly one claim of a key succeeds. The others print the winner's result, and exit with status
/// 6. Programs in a guest with internet access can claim at `http://169.254.0.53/claims/KEY`.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  farfork claim a3d9e37c welcome-mail && farfork claim a3d9e37c welcome-mail --result sent")]
pub struct ClaimArguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = names::machine)]
    id: String,
    /// Name of the effect; at most 200 bytes
    key: String,
    /// Record the result of an effect that this machine has won; at most 2,048 bytes
    #[arg(long, value_name = "TEXT")]
    result: Option<String>,
}

pub(crate) async fn checkpoint(arguments: CheckpointArguments, context: &Context) -> Result<ExitCode, CliError> {
    let (CheckpointArguments { id, message, remove }, client) = (arguments, &context.client);
    let progress = Progress::start(format!("{} {id}", if remove { "removing" } else { "saving" }));
    let answer =
        if remove { client.remove_checkpoint(&id).await } else { client.checkpoint(&id, &CheckpointRequest { message }).await };
    drop(progress);

    let answer = answer.map_err(|error| checkpoint_error(&id, error))?;
    context.output.answer(&answer.raw, || format!("{}\n", short(&answer.value.id)))?;
    Ok(Code::Ok.into())
}

/// Explains a word that names no machine, and was probably meant as a subcommand.
fn checkpoint_error(given: &str, error: ClientError) -> CliError {
    let remedy = match given {
        "ls" | "list" | "show" => "`farfork log MACHINE` lists the checkpoints of a machine",
        "rm" | "remove" | "delete" => "`farfork checkpoint --remove ID` removes a checkpoint",
        _ => return error.into(),
    };
    if !error.body().is_one_of(&[ErrorCode::UnknownMachine]) {
        return error.into();
    }

    let message = format!("`checkpoint` has no subcommand `{given}`, and no machine has that name");
    CliError::Usage { message, remedy: remedy.to_owned() }
}

pub(crate) async fn log(LogArguments { id }: LogArguments, context: &Context) -> Result<ExitCode, CliError> {
    let answer = context.client.history(&id).await?;
    context.output.answer(&answer.raw, || log_text(&answer.value))?;
    Ok(Code::Ok.into())
}

fn log_text(HistoryAnswer { events, checkpoints, effects, claims, .. }: &HistoryAnswer) -> String {
    let of_event = |event: &Event| {
        let (source, message) = (event.source.clone().unwrap_or_default(), event.message.clone());
        let source = Uuid::try_parse(&source).map_or(source, |id| short(&id));
        let is_kept = checkpoints.iter().any(|checkpoint| checkpoint.id == event.id);
        let detail = match event.kind {
            EventKind::Checkpoint if is_kept && event.group.is_some() => {
                format!("{}  {} (with its group)", short(&event.id), message.unwrap_or_default())
            }
            EventKind::Checkpoint if is_kept => format!("{}  {}", short(&event.id), message.unwrap_or_default()),
            EventKind::Checkpoint => format!("(removed)  {}", message.unwrap_or_default()),
            EventKind::Fork => message.map_or_else(|| format!("of image {source:.12}"), |name| format!("of {name}")),
            EventKind::Rollback => format!("to {source}"),
            EventKind::Move => format!("from {source}"),
            EventKind::Recover => format!("to its state of {}, after the loss of {source}", message.unwrap_or_default()),
            EventKind::Reboot => "from its disk".to_owned(),
            EventKind::Branch | EventKind::Merge => format!("of {source}"),
            EventKind::Adopt => match message {
                Some(template) => format!("of {source}; the replaced state is the template {template}"),
                None => format!("of {source}"),
            },
        };
        (event.unix_ms, event.machine, <&str>::from(event.kind), detail)
    };
    let mut rows: Vec<_> = events.iter().map(of_event).collect();
    for left in checkpoints.iter().filter(|checkpoint| events.iter().all(|event| event.id != checkpoint.id)) {
        let detail = format!("{}  {} (left behind)", short(&left.id), left.message.as_deref().unwrap_or_default());
        let position = rows.iter().rposition(|row| row.0 <= left.unix_ms).map_or(0, |before| before + 1);
        rows.insert(position, (left.unix_ms, left.machine, "checkpoint", detail));
    }
    let now = identity::clock::wall();
    let rows = rows
        .into_iter()
        .map(|(at, machine, kind, detail)| [size::age(at, now), short(machine.as_uuid()), kind.to_owned(), detail]);
    table(["AGE", "MACHINE", "EVENT", "DETAIL"], &[0], rows.collect()) + &effects_table(effects) + &claims_table(claims)
}

/// Lists effects below other output. Returns nothing if there are none.
pub(super) fn effects_table(effects: &[Effect]) -> String {
    let rows = effects.iter().map(|effect| {
        let destination = format!("{}:{}/{}", effect.address, effect.port, effect.protocol);
        let destination = if effect.address.is_unspecified() { "others".to_owned() } else { destination };
        let (name, connections) = (effect.name.clone().unwrap_or_else(|| "-".to_owned()), effect.connections.to_string());
        [
            short(effect.machine.as_uuid()),
            name,
            destination,
            connections,
            size::bytes(effect.sent_bytes),
            size::bytes(effect.received_bytes),
        ]
    });
    let table = table(["MACHINE", "NAME", "DESTINATION", "CONNECTIONS", "SENT", "RECEIVED"], &[3, 4, 5], rows.collect());
    if effects.is_empty() { String::new() } else { format!("\neffects that cannot be taken back:\n{table}") }
}

pub(super) fn claims_table(claims: &[Claim]) -> String {
    let rows = claims
        .iter()
        .map(|of| [of.key.clone(), short(of.machine.as_uuid()), of.result.clone().unwrap_or_else(|| "-".to_owned())]);
    if claims.is_empty() { String::new() } else { format!("\n{}", table(["CLAIM", "WON BY", "RESULT"], &[], rows.collect())) }
}

pub(crate) async fn roll_back(
    RollbackArguments { id, checkpoint }: RollbackArguments,
    context: &Context,
) -> Result<ExitCode, CliError> {
    let progress = Progress::start(format!("rolling back {id}"));
    let answer = context.client.roll_back(&id, &RollbackRequest { checkpoint }).await?;
    drop(progress);
    let done = &answer.value;
    context.output.answer(&answer.raw, || {
        let (id, checkpoint) = (shown_as(&id, done.id), short(&done.checkpoint.id));
        format!("{id} is back at {checkpoint}\n{}{}", effects_table(&done.effects), claims_table(&done.claims))
    })?;
    Ok(Code::Ok.into())
}

pub(crate) async fn adopt(AdoptArguments { child, parent }: AdoptArguments, context: &Context) -> Result<ExitCode, CliError> {
    let answer = context.client.adopt(&parent, &AdoptRequest { child: child.clone() }).await?;
    context.output.answer(&answer.raw, || format!("{child} continues as {}\n", shown_as(&parent, answer.value.machine.id)))?;
    Ok(Code::Ok.into())
}

pub(crate) async fn move_machine(MoveArguments { id, to }: MoveArguments, context: &Context) -> Result<ExitCode, CliError> {
    let progress = Progress::start(format!("moving {id}"));
    let answer = context.client.move_machine(&id, &MoveRequest { to }).await?;
    drop(progress);
    let Moved { id: moved, node, pause_us, .. } = answer.value;
    let (id, node) = (shown_as(&id, moved), NodeNames::resolve(context, [Some(node)].into_iter()).await.get(Some(node)));
    context.output.answer(&answer.raw, || match pause_us {
        0 => format!("{id} already runs on {node}\n"),
        _ => format!("{id} runs on {node}, after a pause of {}\n", time(pause_us)),
    })?;
    Ok(Code::Ok.into())
}

pub(crate) async fn claim(ClaimArguments { id, key, result }: ClaimArguments, context: &Context) -> Result<ExitCode, CliError> {
    let is_recording = result.is_some();
    let answer = context.client.claim(&id, &ClaimRequest { key, result }).await?;
    let (is_won, Claim { machine, result, .. }) = (answer.value.is_won, &answer.value.claim);
    context.output.answer(&answer.raw, || match result {
        _ if is_won => "claimed\n".to_owned(),
        _ if is_recording => "recorded\n".to_owned(),
        Some(result) => format!("already claimed by {}: {}\n", short(machine.as_uuid()), one_line(result)),
        None => format!("already claimed by {}, which has no result yet\n", short(machine.as_uuid())),
    })?;
    Ok(if is_won || is_recording { Code::Ok } else { Code::Conflict }.into())
}
