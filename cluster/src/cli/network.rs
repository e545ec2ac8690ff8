//! `farfork network`.

use std::collections::BTreeSet;
use std::process::ExitCode;

use api::NetworkName;
use api::client::{ClientError, Parsed};
use api::wire::{CreateNetworkRequest, Failure, Network, NetworkJoin, NetworkMember, SetNetworksRequest};
use clap::{Args, Subcommand};
use serde::Serialize;
use types::NodeId;

use super::error::CliError;
use super::fork::finish_partial;
use super::gaps::Gaps;
use super::names::{self, full_name};
use super::node_names::NodeNames;
use super::output::{ids, or_dash, short, table};
use super::{Context, groups, size};

/// Maximum number of members that a row of the table names.
const MEMBERS_SHOWN: usize = 8;

/// Manage private networks, and branch, pause, move or snapshot the machines on them together
///
/// Machines join a network with `farfork fork --join` or `farfork network connect`. Members reach one another by name and by alias,
/// and run on one node. They also have internet access, unless all their networks are internal. The running machines that networks
/// connect are a group. Needs a cluster whose nodes have --guest-router or --guest-nat.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork network create shop
  farfork fork docker://redis --join shop --alias cache
  farfork fork python --join shop --name app     # reaches the first as `cache`
  farfork network ls
  farfork network branch shop                    # copies both, with their connection")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a private network
    #[command(after_help = "Examples:\n  farfork network create shop\n  farfork network create backend --internal")]
    Create {
        /// Name of the network
        #[arg(value_parser = full_name)]
        name: String,
        /// Give members no internet access through this network
        #[arg(long)]
        internal: bool,
        /// Print only the name
        #[arg(short, long)]
        quiet: bool,
    },
    /// List private networks and their members
    #[command(after_help = "Examples:\n  farfork network ls\n  farfork network ls --output json | jq '.networks[].members'")]
    Ls {
        /// Print only the names
        #[arg(short, long)]
        quiet: bool,
    },
    /// Remove private networks
    ///
    /// Refused for a network that has running or paused members.
    #[command(after_help = "Examples:\n  farfork network rm shop\n  farfork network rm $(farfork network ls -q)")]
    Rm {
        /// Names of the networks
        #[arg(value_name = "NETWORK", value_parser = names::network, required = true)]
        names: Vec<String>,
    },
    /// Put a running machine on a private network, or replace its aliases there
    ///
    /// The machine also gets internet access, unless the network is internal. It must run on the node of the other members.
    #[command(
        after_help = "Examples:\n  farfork network connect shop app\n  farfork network connect shop a3d9e37c --alias cache"
    )]
    Connect {
        /// Name of the network
        #[arg(value_name = "NETWORK", value_parser = names::any_network)]
        network: String,
        /// Name or ID of the machine
        #[arg(value_name = "MACHINE", value_parser = names::machine)]
        machine: String,
        /// Additional DNS name of the machine on this network; may be repeated
        #[arg(long, value_name = "NAME")]
        alias: Vec<String>,
    },
    /// Take a running machine off a private network
    ///
    /// The machine keeps its address and its other networks. If only this network gave it internet access, it loses that.
    #[command(after_help = "Example:\n  farfork network disconnect shop app")]
    Disconnect {
        /// Name of the network
        #[arg(value_name = "NETWORK", value_parser = names::any_network)]
        network: String,
        /// Name or ID of the machine
        #[arg(value_name = "MACHINE", value_parser = names::machine)]
        machine: String,
    },
    #[command(flatten)]
    Group(groups::Command),
}

/// Output of `farfork network rm` and `farfork network snapshots rm`.
#[derive(Serialize)]
struct Removal<T> {
    removed: Vec<T>,
    failures: Vec<Failure>,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match arguments.command {
        Command::Create { name, internal, quiet } => {
            let answer = context.client.create_network(&name, &CreateNetworkRequest { is_internal: internal }).await?;
            print_networks(&answer.raw, std::slice::from_ref(&answer.value), quiet, context).await?;
            Ok(types::ExitCode::Ok.into())
        }
        Command::Ls { quiet } => {
            let answer = context.client.networks().await?;
            print_networks(&answer.raw, &answer.value.networks, quiet, context).await?;

            let mut gaps = Gaps::default();
            for node in answer.value.unheard.iter().chain(&answer.value.lost) {
                gaps.add(format!("node {node} did not respond, so members may be missing"));
            }
            Ok(gaps.report())
        }
        Command::Rm { names } => remove_each(names, context, async |name| context.client.remove_network(name).await).await,
        Command::Connect { network, machine, alias } => connect(&network, &machine, alias, context).await,
        Command::Disconnect { network, machine } => disconnect(&network, &machine, context).await,
        Command::Group(command) => groups::run(command, context).await,
    }
}

async fn connect(given: &str, machine: &str, aliases: Vec<String>, context: &Context) -> Result<ExitCode, CliError> {
    let (network, mut networks) = networks_of(machine, given, context).await?;
    let is_meant = |other: &&Network| other.name == network.name && other.tenant == network.tenant.as_str();
    let all = context.client.networks().await?.value.networks;
    let has_way_out = all.iter().find(is_meant).is_some_and(|other| !other.is_internal).then_some(true);

    match networks.iter_mut().find(|join| join.name == network.name) {
        Some(join) => join.aliases = aliases,
        None => networks.push(NetworkJoin { name: given.to_owned(), aliases }),
    }
    let answer = context.client.set_networks(machine, &SetNetworksRequest { networks, has_way_out }).await?;

    let address = or_dash(answer.value.address.map(|address| address.to_string()));
    context.output.answer(&answer.raw, || format!("{machine} is on {given}, at {address}\n"))?;
    Ok(types::ExitCode::Ok.into())
}

async fn disconnect(given: &str, machine: &str, context: &Context) -> Result<ExitCode, CliError> {
    let (network, mut networks) = networks_of(machine, given, context).await?;
    let Some(position) = networks.iter().position(|join| join.name == network.name) else {
        let remedy = format!("`farfork show {machine}` lists its networks");
        return Err(CliError::Usage { message: format!("machine {machine} is not on network {given}"), remedy });
    };
    networks.remove(position);

    let answer = context.client.set_networks(machine, &SetNetworksRequest { networks, has_way_out: None }).await?;
    context.output.answer(&answer.raw, || format!("{machine} has left {given}\n"))?;
    Ok(types::ExitCode::Ok.into())
}

/// Returns the network that `given` names in a machine's tenant, and the networks that the machine is on.
async fn networks_of(machine: &str, given: &str, context: &Context) -> Result<(NetworkName, Vec<NetworkJoin>), CliError> {
    let described = context.client.machine(machine).await?.value.machine;
    let tenant: types::Tenant = described.tenant.parse().unwrap_or_default();
    match NetworkName::parse_of(given, &tenant) {
        Ok(network) if network.tenant == tenant => Ok((network, described.networks)),
        _ => Err(CliError::Usage {
            message: format!("network {given} does not belong to the machine's tenant {tenant}"),
            remedy: "machines join only networks of their own tenant".to_owned(),
        }),
    }
}

async fn print_networks(raw: &[u8], networks: &[Network], quiet: bool, context: &Context) -> Result<(), CliError> {
    // The lookup also finds the caller's tenant, which decides how names are written. So it runs even without members.
    let members = networks.iter().flat_map(|network| &network.members);
    let nodes = NodeNames::resolve(context, members.map(|member| member.node).chain([None])).await;

    context.output.answer(raw, || match quiet {
        true => ids(networks.iter().map(|network| shown_name(network, &nodes))),
        false => to_table(networks, &nodes),
    })?;
    Ok(())
}

/// Calls `remove` for each name, and prints the results. A refusal does not stop the other removals.
pub(super) async fn remove_each<T: Serialize>(
    names: Vec<String>,
    context: &Context,
    remove: impl AsyncFn(&str) -> Result<Parsed<T>, ClientError>,
) -> Result<ExitCode, CliError> {
    let mut removal = Removal { removed: Vec::new(), failures: Vec::new() };
    let mut text = String::new();
    for name in names {
        match remove(&name).await {
            Ok(answer) => {
                removal.removed.push(answer.value);
                text.push_str(&format!("removed {name}\n"));
            }
            Err(error @ ClientError::Refused { .. }) => removal.failures.push(error.body().of(name)),
            Err(error) => return Err(error.into()),
        }
    }

    let raw = serde_json::to_vec(&removal).expect("the value serializes to JSON");
    context.output.answer(&raw, || text)?;
    Ok(finish_partial(removal.removed.is_empty(), &removal.failures))
}

fn to_table(networks: &[Network], nodes: &NodeNames) -> String {
    let now = identity::clock::wall();
    let row = |network: &Network| {
        let hosts: BTreeSet<NodeId> = network.members.iter().filter_map(|member| member.node).collect();
        [
            shown_name(network, nodes),
            if network.is_internal { "yes" } else { "no" }.to_owned(),
            size::age(network.created_unix_ms, now),
            or_dash(Some(nodes.list(&Vec::from_iter(hosts)))),
            or_dash(Some(members_cell(&network.members))),
        ]
    };
    table(["NAME", "INTERNAL", "AGE", "NODE", "MEMBERS"], &[], networks.iter().map(row).collect())
}

/// Returns a network's name as the caller has to write it.
fn shown_name(network: &Network, nodes: &NodeNames) -> String {
    nodes.machine_name(&network.tenant, Some(&network.name))
}

fn members_cell(members: &[NetworkMember]) -> String {
    let name = |member: &NetworkMember| member.name.clone().unwrap_or_else(|| short(member.machine.as_uuid()));
    let mut cell = members.iter().take(MEMBERS_SHOWN).map(name).collect::<Vec<_>>().join(",");
    if members.len() > MEMBERS_SHOWN {
        cell.push_str(&format!(" and {} more", members.len() - MEMBERS_SHOWN));
    }
    cell
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use uuid::Uuid;

    use super::*;

    fn row(tenant: &str, is_internal: bool, members: &[Value]) -> String {
        let network =
            json!({"name": "shop", "tenant": tenant, "is_internal": is_internal, "created_unix_ms": 0, "members": members});
        let text = to_table(&[serde_json::from_value(network).unwrap()], &NodeNames::default());
        text.lines().nth(1).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn table_names_the_node_and_the_first_members() {
        let empty = row("team", true, &[]);
        assert!(empty.starts_with("team/shop yes ") && empty.ends_with(" - -"), "{empty}");

        let running = json!({"machine": Uuid::from_u128(1), "name": "db", "address": "10.240.0.2", "node": Uuid::from_u128(7)});
        let paused = json!({"machine": Uuid::from_u128(0xbeef), "address": "10.240.0.3"});
        let two = row("default", false, &[running.clone(), paused]);
        assert!(two.starts_with("shop no ") && two.ends_with(" 00000007 db,0000beef"), "{two}");

        let many = row("default", false, &vec![running; MEMBERS_SHOWN + 2]);
        assert!(many.ends_with(" 00000007 db,db,db,db,db,db,db,db and 2 more"), "{many}");
    }
}
