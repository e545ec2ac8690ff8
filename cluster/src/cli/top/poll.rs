//! Polls nodes for the data that `top` shows. Failed requests are reported, and their data is omitted.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream;
use types::NodeId;

use super::snapshot::Responses;
use api::ErrorCode;
use api::client::{Client, ClientError, Parsed};
use api::wire::NodeFactsAnswer;

/// Timeout for each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of nodes queried concurrently.
const CONCURRENCY: usize = 16;

/// Sends all the requests that one refresh of the screen needs, and returns the responses.
///
/// # Errors
/// Fails only if no node accepts a connection.
pub(super) async fn poll(client: &Client) -> Result<Responses, ClientError> {
    let mut responses = Responses::default();
    // Use the node's local state, so that `top` still works without a quorum.
    match timed(client.cluster(true)).await {
        Ok(cluster) => {
            if cluster.leader.is_none() {
                responses.troubles.push("no leader is known: the data may be stale".to_owned());
            }
            for node in cluster.nodes.iter().filter(|node| node.life == "lost") {
                responses.troubles.push(format!("{}: the node is lost", node.name));
            }
            responses.cluster = Some(cluster);
        }
        // A lone node has no cluster, and users limited to one tenant may not list its nodes.
        Err(PollError::Request(error)) if has_code(&error, &[ErrorCode::NoCluster, ErrorCode::Forbidden]) => {
            let node = timed(client.node()).await;
            responses.note("the node", node, |responses, node| responses.node = Some(node));
        }
        Err(PollError::Request(error @ (ClientError::NoNode { .. } | ClientError::NoCluster { .. }))) => return Err(error),
        Err(trouble) => responses.troubles.push(format!("the cluster: {trouble}")),
    }
    let (templates, jobs, facts) =
        tokio::join!(timed(client.list_templates()), timed(client.list_jobs()), facts(client, nodes(&responses)),);
    responses.note("templates", templates, |responses, templates| responses.templates = Some(templates));
    match jobs {
        // A node outside a cluster has no jobs.
        Err(PollError::Request(error)) if has_code(&error, &[ErrorCode::NoCluster]) => {}
        jobs => responses.note("jobs", jobs, |responses, jobs| responses.jobs = Some(jobs)),
    }
    for (name, facts) in facts {
        responses.note(&name, facts, |responses, facts: NodeFactsAnswer| {
            responses.facts.insert(facts.node, facts);
        });
    }
    Ok(responses)
}

/// Reason why a response is missing.
#[derive(Debug, thiserror::Error)]
enum PollError {
    #[error(transparent)]
    Request(ClientError),
    #[error("no response within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
}

impl Responses {
    fn note<T>(&mut self, what: &str, answer: Result<T, PollError>, keep: impl FnOnce(&mut Self, T)) {
        match answer {
            Ok(value) => keep(self, value),
            Err(trouble) => self.troubles.push(format!("{what}: {trouble}")),
        }
    }
}

/// Returns the ID and name of each node to query. Lost nodes are skipped, since each would time out.
fn nodes(responses: &Responses) -> Vec<(NodeId, String)> {
    let of_cluster = responses.cluster.iter().flat_map(|cluster| &cluster.nodes).filter(|node| node.life != "lost");
    let alone = responses.node.iter().map(|node| (NodeId::from_uuid(node.node), "the node".to_owned()));
    of_cluster.map(|node| (node.id, node.name.clone())).chain(alone).collect()
}

async fn facts(client: &Client, nodes: Vec<(NodeId, String)>) -> Vec<(String, Result<NodeFactsAnswer, PollError>)> {
    let requests = nodes.into_iter().map(|(id, name)| async move {
        let facts = timed(client.node_facts(&id.to_string())).await;
        (name, facts)
    });
    stream::iter(requests).buffer_unordered(CONCURRENCY).collect().await
}

async fn timed<T>(request: impl Future<Output = Result<Parsed<T>, ClientError>>) -> Result<T, PollError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(answer) => answer.map(|answer| answer.value).map_err(PollError::Request),
        Err(_) => Err(PollError::Timeout),
    }
}

fn has_code(error: &ClientError, codes: &[ErrorCode]) -> bool {
    matches!(error, ClientError::Refused { body, .. } if body.is_one_of(codes))
}
