//! Forks on other hosts, of machines that write: each child has its parent's memory of one instant, whatever the parent does then.

use std::time::Duration;

use api::client::{Client, ClientError};
use api::wire::{ForkAnswer, ForkRequest, ForkSource, KillAnswer, KillRequest};
use tokio::time::timeout;
use types::NodeId;

use super::templates::Template;
use super::{Trouble, Workload, exec};
use crate::cluster::Cluster;

/// How long a fork may take. One that cannot be done is refused long before.
const FORK_WITHIN: Duration = Duration::from_secs(60);
const CHILDREN: u64 = 2;
/// Writes what is nowhere else yet, and says what it wrote.
const WRITE: &str = "i=0; while [ $i -lt 8 ]; do head -c 65536 /dev/urandom > /e/new$i; i=$((i+1)); done; md5sum /e/new*";
const WRITE_OVER: &str = "for file in /e/*; do echo over > $file; done";
/// Reads all that there was in the template, and what the parent has added.
const READ: &str = "md5sum /e/[0-9]*; md5sum /e/new*";

impl Workload {
    /// Forks a machine on one node that writes, on another node, and looks whether its children have all that it had.
    pub(super) async fn memory(
        &self,
        cluster: &Cluster,
        template: &Template,
        on: usize,
        then_on: usize,
    ) -> Result<(), Trouble> {
        let (parent, on) = fork_one(cluster, on, &template.name, on).await?;
        let written = exec(cluster, on, &parent, WRITE).await?;
        let (children, _) = fork_from(cluster, on, ForkSource::Machine(parent.clone()), then_on, CHILDREN).await?;
        exec(cluster, on, &parent, WRITE_OVER).await?;
        let right = format!("{}\n{written}", template.sums.join("\n"));
        for child in &children {
            let read = exec(cluster, then_on, child, READ).await?;
            if read != right {
                let wrong = read.lines().zip(right.lines()).filter(|(read, right)| read != right);
                let wrong: Vec<(&str, &str)> = wrong.take(3).collect();
                return Err(Trouble::Violation(format!(
                    "child {child} on {} read wrong bytes; first of them (read, right): {wrong:?}",
                    cluster.hosts[then_on].name
                )));
            }
        }
        kill(cluster, on, &[&parent]).await?;
        kill(cluster, then_on, &children.iter().map(String::as_str).collect::<Vec<_>>()).await
    }
}

/// Forks one machine of a template.
pub(super) async fn fork(cluster: &Cluster, asked: usize, template: &str, on: usize) -> Result<String, Trouble> {
    Ok(fork_one(cluster, asked, template, on).await?.0)
}

/// The same, with the host that the machine runs on. A node of the first release may choose another one than `on`, and branches
/// only its own machines.
async fn fork_one(cluster: &Cluster, asked: usize, template: &str, on: usize) -> Result<(String, usize), Trouble> {
    let (children, chosen) = fork_from(cluster, asked, ForkSource::Template(template.to_owned()), on, 1).await?;
    let child = children.into_iter().next();
    let child = child.ok_or_else(|| Trouble::Violation("a fork of one machine made none, and said nothing".to_owned()))?;
    let Some(chosen) = chosen else { return Ok((child, on)) };
    let view = cluster.view(asked).await.map_err(|error| Trouble::Refused(format!("{error:#}")))?;
    let row = view.nodes.iter().find(|row| row.id == chosen);
    let host = row.and_then(|row| cluster.hosts.iter().position(|host| host.name == row.name));
    let host =
        host.ok_or_else(|| Trouble::Violation(format!("machine {child} runs on {chosen}, which is no node of the cluster")))?;
    Ok((child, host))
}

/// Returns the children, and the node of the first if `on` could not be asked for.
async fn fork_from(
    cluster: &Cluster,
    asked: usize,
    from: ForkSource,
    on: usize,
    count: u64,
) -> Result<(Vec<String>, Option<NodeId>), Trouble> {
    let request = ForkRequest {
        from,
        count,
        memory_bytes: None,
        vcpus: None,
        limit_bytes: None,
        verify: false,
        network: cluster.has_guest_networks(),
        tenant: None,
        on: Some(cluster.hosts[on].name.clone()),
        terms: api::wire::Terms::default(),
    };
    let Ok(answer) = timeout(FORK_WITHIN, order(&cluster.hosts[asked].client, request)).await else {
        return Err(Trouble::Violation(format!("a fork hangs for {} s", FORK_WITHIN.as_secs())));
    };
    let (answer, chosen) = answer?;
    if let Some(failure) = answer.failures.first() {
        return Err(Trouble::Refused(format!("{}: {}", failure.code, failure.message)));
    }
    Ok((answer.children.into_iter().map(|child| child.id.to_string()).collect(), chosen))
}

/// Nodes of the first release cannot fork on a node that is named. They choose one, which is returned, and branch where
/// the parent is.
async fn order(client: &Client, request: ForkRequest) -> Result<(ForkAnswer, Option<NodeId>), ClientError> {
    match client.post("/v1/forks", &request).await {
        Err(error) if error.body().code == "BAD_ADDRESS" && error.body().message.ends_with("is no HOST:PORT") => {
            let answer = client.post::<ForkAnswer>("/v1/forks", &ForkRequest { on: None, ..request }).await?.value;
            let chosen = answer.children.first().and_then(|child| child.node);
            Ok((answer, chosen))
        }
        answer => Ok((answer?.value, None)),
    }
}

pub(super) async fn kill(cluster: &Cluster, asked: usize, machines: &[&str]) -> Result<(), Trouble> {
    let request = KillRequest { ids: machines.iter().map(|id| (*id).to_owned()).collect(), all: false };
    let answer = cluster.hosts[asked].client.post::<KillAnswer>("/v1/machines/kill", &request).await?.value;
    match answer.failures.first() {
        Some(failure) => Err(Trouble::Refused(format!("{}: {}", failure.code, failure.message))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::os::unix::net::UnixListener;

    use api::client::Target;
    use serde_json::{Value, json};

    use super::*;

    /// Refuses the next request, and returns its body.
    fn refuse(listener: &UnixListener, code: &str, message: &str) -> Value {
        let mut stream = BufReader::new(listener.accept().unwrap().0);
        let head = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
        let length = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).last().unwrap();
        let asked = serde_json::from_reader(stream.by_ref().take(length)).unwrap();
        let body = json!({"error": {"code": code, "message": message, "remedy": ""}}).to_string();
        write!(
            stream.get_mut(),
            "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        asked
    }

    #[tokio::test]
    async fn a_node_of_the_first_release_is_asked_again_without_a_name() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let node = std::thread::spawn(move || {
            [refuse(&listener, "BAD_ADDRESS", "\"node-1\" is no HOST:PORT"), refuse(&listener, "NO_QUORUM", "")]
        });
        let request = serde_json::from_value(json!({"from": {"template": "t"}, "on": "node-1"})).unwrap();
        let refused = order(&Client::new(Target::Socket(socket)), request).await.unwrap_err();
        assert_eq!(refused.body().code, "NO_QUORUM");
        assert_eq!(node.join().unwrap().map(|asked| asked["on"].clone()), [json!("node-1"), Value::Null]);
    }
}
