//! Clusters on the hosts of an Ansible inventory, reached over ssh, with nodes run by systemd.
//!
//! Requests go through an ssh tunnel to the node's Unix socket. The tunnel survives restarts of the node.

use std::collections::BTreeMap;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api::client::{RawClient, Target};
use api::wire::ClusterAnswer;
use serde::Deserialize;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Host, REQUEST_TIMEOUT, Starter};
use crate::program::Running;
use crate::shell::Shell;

/// The host group used in the example inventory.
const GROUP: &str = "farfork";
const DATA: &str = "/var/lib/farfork";
const SOCKET: &str = "/run/farfork/farfork.sock";
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(20);

/// The ssh tunnels, which close when this is dropped.
pub(crate) struct Tunnels {
    _directory: TempDir,
    _running: Vec<Running>,
}

/// The relevant part of the output of `ansible-inventory --list`.
#[derive(Deserialize)]
struct Listed {
    #[serde(rename = "_meta")]
    meta: Meta,
    #[serde(flatten)]
    groups: BTreeMap<String, serde_json::Value>,
}

#[derive(Deserialize)]
struct Meta {
    #[serde(default)]
    hostvars: BTreeMap<String, Variables>,
}

#[derive(Clone, Default, Deserialize)]
struct Variables {
    ansible_host: Option<String>,
    ansible_user: Option<String>,
    ansible_port: Option<serde_json::Value>,
    ansible_ssh_private_key_file: Option<String>,
    ansible_ssh_common_args: Option<String>,
}

/// Attaches to the cluster of an inventory, which must list all of the cluster's nodes.
pub(crate) async fn cluster(program: &Path, inventory: &Path) -> Result<(Tunnels, Cluster)> {
    let listed = Running::start(Command::new("ansible-inventory").arg("--list").arg("--inventory").arg(inventory), "");
    let listed = listed.context("reading an inventory requires Ansible")?.output(LIST_TIMEOUT).await?;
    let stderr = String::from_utf8_lossy(&listed.stderr);
    ensure!(listed.status.success(), "ansible-inventory cannot read {}: {}", inventory.display(), stderr.trim());
    let hosts = hosts(&listed.stdout).with_context(|| inventory.display().to_string())?;
    let directory = tempfile::Builder::new().prefix("farfork-chaos-").tempdir()?;
    let mut running = Vec::new();
    let mut found = Vec::new();
    for (name, variables) in &hosts {
        let socket = directory.path().join(format!("{name}.sock"));
        let ssh = ssh(name, variables, directory.path());
        running.push(tunnel(&ssh, &socket)?);
        found.push(host(name, variables, ssh, socket).await.with_context(|| name.clone())?);
    }
    let cluster = Cluster {
        hosts: found,
        program: program.to_owned(),
        starter: Starter::Services,
        environment: BTreeMap::new(),
        // Inventory hosts run a packaged release, which has no built-in fault injection.
        is_test_build: false,
        slowness: 1,
        leaving: None.into(),
        bucket: None,
    };
    let view = cluster.view(0).await.context("the cluster does not respond")?;
    let unknown = view.nodes.iter().find(|node| cluster.hosts.iter().all(|host| host.name != node.name));
    if let Some(node) = unknown {
        bail!("node {} belongs to the cluster but is not in the inventory; list all of the cluster's nodes", node.name);
    }
    Ok((Tunnels { _directory: directory, _running: running }, cluster))
}

/// Returns the hosts of the `farfork` group, or all hosts if there is no such group.
fn hosts(json: &[u8]) -> Result<BTreeMap<String, Variables>> {
    let mut listed: Listed = serde_json::from_slice(json).context("failed to parse the inventory")?;
    let of_group = listed.groups.get(GROUP).and_then(|group| group["hosts"].as_array().cloned());
    let names: Vec<String> = match of_group {
        Some(names) => names.iter().filter_map(|name| name.as_str().map(str::to_owned)).collect(),
        None => listed.meta.hostvars.keys().cloned().collect(),
    };
    ensure!(names.len() > 1, "the group {GROUP} has {} hosts; a cluster needs at least 2", names.len());
    // `hostvars` omits hosts without variables.
    Ok(names.into_iter().map(|name| (name.clone(), listed.meta.hostvars.remove(&name).unwrap_or_default())).collect())
}

/// Returns the arguments of `ssh` before the command. All commands share one connection.
fn ssh(name: &str, variables: &Variables, directory: &Path) -> Vec<String> {
    let mut arguments =
        ["-o", "BatchMode=yes", "-o", "ConnectTimeout=10", "-o", "ControlMaster=auto"].map(str::to_owned).to_vec();
    arguments.extend(["-o".to_owned(), format!("ControlPath={}/%C", directory.display())]);
    if let Some(port) = &variables.ansible_port {
        arguments.extend(["-p".to_owned(), port.to_string().trim_matches('"').to_owned()]);
    }
    if let Some(key) = &variables.ansible_ssh_private_key_file {
        arguments.extend(["-i".to_owned(), key.clone()]);
    }
    arguments.extend(variables.ansible_ssh_common_args.iter().flat_map(|more| more.split_whitespace()).map(str::to_owned));
    let host = variables.ansible_host.as_deref().unwrap_or(name);
    arguments.push(variables.ansible_user.as_ref().map_or_else(|| host.to_owned(), |user| format!("{user}@{host}")));
    arguments
}

fn tunnel(ssh: &[String], socket: &Path) -> Result<Running> {
    let mut command = Command::new("ssh");
    command.args(["-N", "-o", "ExitOnForwardFailure=yes", "-o", "ServerAliveInterval=15"]);
    Running::start(command.arg("-L").arg(format!("{}:{SOCKET}", socket.display())).args(ssh), "")
}

async fn host(name: &str, variables: &Variables, ssh: Vec<String>, socket: PathBuf) -> Result<Host> {
    let client = RawClient::new(Target::Socket(socket.clone()));
    let ask = async {
        loop {
            match client.get::<ClusterAnswer>("/v1/cluster").await {
                Ok(answer) => return answer.value,
                Err(_) => sleep(Duration::from_millis(200)).await,
            }
        }
    };
    let view = timeout(TUNNEL_TIMEOUT.max(REQUEST_TIMEOUT), ask).await;
    let view = view.context("the node does not respond: log in as root, or as a user that the node allows (--allow-uid)")?;
    let row = view.nodes.iter().find(|row| row.id == view.node).context("the node is not a member of a cluster")?;
    let ip = |address: &str| address.to_socket_addrs().ok().and_then(|mut found| found.next()).map(|found| found.ip());
    let address = ip(&row.address).or_else(|| ip(&format!("{}:0", variables.ansible_host.as_deref().unwrap_or(name))));
    let address = address.with_context(|| format!("failed to resolve {}", row.address))?;
    Ok(Host {
        name: row.name.clone(),
        shell: Shell::Ssh { arguments: ssh },
        socket,
        client,
        address,
        data: DATA.into(),
        role: row.role,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inventory_yields_group_hosts_and_ssh_arguments() {
        let json = br#"{"_meta": {"hostvars": {"a": {"ansible_host": "192.0.2.1", "ansible_port": 2222, "x": [1]}, "c": {}}},
            "all": {"children": ["farfork"]}, "farfork": {"hosts": ["a", "b"]}}"#;
        let hosts = hosts(json).unwrap();
        assert_eq!(hosts.keys().collect::<Vec<_>>(), ["a", "b"]);
        let of_a = ssh("a", &hosts["a"], Path::new("/d")).join(" ");
        assert!(of_a.contains("-p 2222") && of_a.ends_with(" 192.0.2.1") && of_a.contains("ControlPath=/d/%C"), "{of_a}");
        assert!(super::hosts(br#"{"_meta": {}, "farfork": {"hosts": ["a"]}}"#).is_err());
    }
}
