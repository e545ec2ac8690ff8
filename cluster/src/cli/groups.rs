//! The subcommands of `farfork network` that act on a group: the running machines that private networks connect.

use std::process::ExitCode;

use api::client::Parsed;
use api::wire::{
    CheckpointRequest, CopiesAnswer, CopyGroupRequest, Group, GroupRolledBack, GroupSnapshot, MoveRequest, ResumeGroupRequest,
    RollbackRequest, SnapshotRequest,
};
use clap::{Args, Subcommand};

use super::error::CliError;
use super::history::{claims_table, effects_table};
use super::names::{any_network, full_name, id};
use super::network::remove_each;
use super::node_names::NodeNames;
use super::output::{ids, one_line, or_dash, short, table};
use super::progress::Progress;
use super::{Context, size};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Copy a running group at one instant, with the connections among its machines
    ///
    /// Each copy has the same addresses and names on networks of its own, which the other commands accept. Volumes that the
    /// machines write to are private in a copy. All copies start, or none.
    #[command(after_help = "\
Examples:
  farfork network branch shop
  farfork network branch shop -n 3 --on node-2
  farfork network kill $(farfork network branch shop -q)")]
    Branch {
        #[command(flatten)]
        group: GroupArgument,
        #[command(flatten)]
        copies: CopyArguments,
    },
    /// Pause all machines of a group, which then resume together
    #[command(after_help = "Example:\n  farfork network pause shop")]
    Pause(GroupArgument),
    /// Resume the machines that were paused as a group
    ///
    /// Members that were paused alone stay paused.
    #[command(after_help = "Examples:\n  farfork network resume shop\n  farfork network resume shop --on node-2")]
    Resume {
        #[command(flatten)]
        group: GroupArgument,
        /// Node to resume on [default: one that has the machines' data]
        #[arg(long, value_name = "NODE")]
        on: Option<String>,
    },
    /// Move all machines of a group to another node, with the connections among them
    #[command(after_help = "Examples:\n  farfork network move shop\n  farfork network move shop --on node-2")]
    Move {
        #[command(flatten)]
        group: GroupArgument,
        /// Node to move to [default: any other with room]
        #[arg(long, value_name = "NODE")]
        on: Option<String>,
    },
    /// Save all machines of a group at one instant, so that they can return to it
    ///
    /// Each machine gets a checkpoint, which `farfork log` lists. The ID of any of them stands for the whole.
    #[command(after_help = "Example:\n  farfork network checkpoint shop -m 'before the migration'")]
    Checkpoint {
        #[command(flatten)]
        group: GroupArgument,
        /// Description for `farfork log`; at most 500 bytes
        #[arg(short, long, value_name = "TEXT")]
        message: Option<String>,
    },
    /// Return a group to a checkpoint, with the connections among its machines
    ///
    /// The machines keep their IDs. Those that have ended or are lost run again, and those that have joined since are unaffected.
    #[command(after_help = "Examples:\n  farfork network rollback shop\n  farfork network rollback shop 5e1f09ab")]
    Rollback {
        #[command(flatten)]
        group: GroupArgument,
        /// ID of a checkpoint of the group [default: the last one in its history; for a lost group, its newest]
        #[arg(value_parser = id)]
        checkpoint: Option<String>,
    },
    /// Kill the running and paused machines that a network connects
    ///
    /// This removes a copy, whose networks end with its machines. Other networks stay.
    #[command(after_help = "Example:\n  farfork network kill shop@5f0c9a7e21d4")]
    Kill(GroupArgument),
    /// Save a running group at one instant, so that copies can be started later
    #[command(after_help = "Example:\n  farfork network snapshot shop seeded && farfork network fork seeded")]
    Snapshot {
        #[command(flatten)]
        group: GroupArgument,
        /// Name for the snapshot; at most 40 characters
        name: String,
        /// Also save programs that hold their machine's variables, so that every copy can read the values
        #[arg(long)]
        allow_variables: bool,
    },
    /// Start copies of a group from its snapshot
    #[command(after_help = "Examples:\n  farfork network fork seeded\n  farfork network fork seeded -n 3 --on node-2")]
    Fork {
        /// Name of the snapshot
        #[arg(value_name = "SNAPSHOT", value_parser = full_name)]
        name: String,
        #[command(flatten)]
        copies: CopyArguments,
    },
    /// List and remove the snapshots of groups
    #[command(subcommand, after_help = "Examples:\n  farfork network snapshots ls\n  farfork network snapshots rm seeded")]
    Snapshots(SnapshotsCommand),
}

#[derive(Debug, Args)]
pub(super) struct GroupArgument {
    /// Name of any of the group's networks
    #[arg(value_name = "NETWORK", value_parser = any_network)]
    network: String,
}

#[derive(Debug, Args)]
pub(super) struct CopyArguments {
    /// Number of copies
    #[arg(short = 'n', long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Node for the copies [default: that of the group; for a snapshot, one with room]
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    /// Print only the network of each copy
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotsCommand {
    /// List the snapshots of groups
    #[command(after_help = "Example:\n  farfork network snapshots ls")]
    Ls {
        /// Print only the names
        #[arg(short, long)]
        quiet: bool,
    },
    /// Remove snapshots of groups; their copies keep running
    #[command(after_help = "Example:\n  farfork network snapshots rm seeded")]
    Rm {
        /// Names of the snapshots
        #[arg(value_name = "SNAPSHOT", value_parser = full_name, required = true)]
        names: Vec<String>,
    },
}

pub(super) async fn run(command: Command, context: &Context) -> Result<ExitCode, CliError> {
    let client = &context.client;
    match command {
        Command::Branch { group: GroupArgument { network }, copies: CopyArguments { count, on, quiet } } => {
            let answer =
                with_progress("branching", &network, client.branch_network(&network, &CopyGroupRequest { count, on })).await?;
            print_copies(&answer, quiet, context).await?;
        }
        Command::Fork { name, copies: CopyArguments { count, on, quiet } } => {
            let answer =
                with_progress("forking", &name, client.fork_network_snapshot(&name, &CopyGroupRequest { count, on })).await?;
            print_copies(&answer, quiet, context).await?;
        }
        Command::Resume { group: GroupArgument { network }, on } => {
            let answer =
                with_progress("resuming", &network, client.resume_network(&network, &ResumeGroupRequest { on })).await?;
            print_groups(&answer.raw, std::slice::from_ref(&answer.value), false, context).await?;
        }
        Command::Move { group: GroupArgument { network }, on } => {
            let answer = with_progress("moving", &network, client.move_network(&network, &MoveRequest { to: on })).await?;
            print_groups(&answer.raw, std::slice::from_ref(&answer.value), false, context).await?;
        }
        Command::Pause(GroupArgument { network }) => {
            let answer = with_progress("pausing", &network, client.pause_network(&network)).await?;
            context.output.answer(&answer.raw, || lines("paused", &answer.value))?;
        }
        Command::Checkpoint { group: GroupArgument { network }, message } => {
            let request = CheckpointRequest { message };
            let answer = with_progress("saving", &network, client.checkpoint_network(&network, &request)).await?;
            context.output.answer(&answer.raw, || format!("{}\n", short(&answer.value.id)))?;
        }
        Command::Rollback { group: GroupArgument { network }, checkpoint } => {
            let request = RollbackRequest { checkpoint };
            let answer = with_progress("rolling back", &network, client.roll_back_network(&network, &request)).await?;
            context.output.answer(&answer.raw, || rollback_text(&network, &answer.value))?;
        }
        Command::Kill(GroupArgument { network }) => {
            let answer = client.kill_network(&network).await?;
            context.output.answer(&answer.raw, || lines("killed", &answer.value))?;
        }
        Command::Snapshot { group: GroupArgument { network }, name, allow_variables } => {
            let request = SnapshotRequest { name, allow_variables };
            let answer = with_progress("saving", &network, client.snapshot_network(&network, &request)).await?;
            print_snapshots(&answer.raw, std::slice::from_ref(&answer.value), false, context).await?;
        }
        Command::Snapshots(SnapshotsCommand::Ls { quiet }) => {
            let answer = client.network_snapshots().await?;
            print_snapshots(&answer.raw, &answer.value.snapshots, quiet, context).await?;
        }
        Command::Snapshots(SnapshotsCommand::Rm { names }) => {
            return remove_each(names, context, async |name| client.remove_network_snapshot(name).await).await;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

async fn with_progress<T>(action: &str, name: &str, request: impl Future<Output = T>) -> T {
    let _progress = Progress::start(format!("{action} {name}"));
    request.await
}

async fn print_copies(answer: &Parsed<CopiesAnswer>, quiet: bool, context: &Context) -> Result<(), CliError> {
    print_groups(&answer.raw, &answer.value.copies, quiet, context).await
}

async fn print_groups(raw: &[u8], groups: &[Group], quiet: bool, context: &Context) -> Result<(), CliError> {
    // The lookup also finds the caller's tenant, which only the names in other tenants depend on.
    let needs_lookup = !quiet || groups.iter().any(|group| group.tenant != types::Tenant::default().as_str());
    let nodes = groups.iter().flat_map(|group| &group.members).map(|member| member.node).filter(|_| needs_lookup);
    let nodes = NodeNames::resolve(context, nodes).await;

    context.output.answer(raw, || match quiet {
        true => ids(groups.iter().map(|group| nodes.machine_name(&group.tenant, Some(&group.network)))),
        false => groups_table(groups, &nodes),
    })
}

fn groups_table(groups: &[Group], nodes: &NodeNames) -> String {
    let mut rows = Vec::new();
    for group in groups {
        let network = nodes.machine_name(&group.tenant, Some(&group.network));
        for member in &group.members {
            rows.push([one_line(&member.service), short(member.machine.as_uuid()), nodes.get(member.node), network.clone()]);
        }
    }
    table(["SERVICE", "MACHINE", "NODE", "NETWORK"], &[], rows)
}

/// Returns a line for each machine of a group, which says what has happened to it.
fn lines(action: &str, group: &Group) -> String {
    let mut text = String::new();
    for member in &group.members {
        text.push_str(&format!("{action} {} ({})\n", one_line(&member.service), short(member.machine.as_uuid())));
    }
    text
}

fn rollback_text(network: &str, answer: &GroupRolledBack) -> String {
    let ids = Vec::from_iter(answer.machines.iter().map(|machine| short(machine.id.as_uuid())));
    let effects = Vec::from_iter(answer.machines.iter().flat_map(|machine| machine.effects.clone()));
    let claims = Vec::from_iter(answer.machines.iter().flat_map(|machine| machine.claims.clone()));

    let summary = format!("{network} is back at {}, with {}", short(&answer.checkpoint), ids.join(", "));
    format!("{summary}\n{}{}", effects_table(&effects), claims_table(&claims))
}

async fn print_snapshots(raw: &[u8], snapshots: &[GroupSnapshot], quiet: bool, context: &Context) -> Result<(), CliError> {
    let nodes = NodeNames::resolve(context, [None].into_iter()).await;
    let name = |snapshot: &GroupSnapshot| nodes.machine_name(&snapshot.tenant, Some(&snapshot.name));
    let row = |snapshot: &GroupSnapshot| {
        [
            name(snapshot),
            snapshot.network.clone(),
            if snapshot.is_complete { "ready" } else { "incomplete" }.to_owned(),
            size::age(snapshot.created_unix_ms, identity::clock::wall()),
            or_dash(Some(one_line(&snapshot.services.join(",")))),
        ]
    };

    context.output.answer(raw, || match quiet {
        true => ids(snapshots.iter().map(name)),
        false => table(["SNAPSHOT", "NETWORK", "STATE", "AGE", "SERVICES"], &[], snapshots.iter().map(row).collect()),
    })
}
