//! Resolves node IDs to names for the NODE column of tables.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::state::Level;
use futures_util::{StreamExt, stream};
use types::{NodeId, Tenant};

use super::Context;
use super::output::{Output, or_dash, short};
use api::client::{Client, ClientError};

/// Name shown for the node that serves the request, if it has no name because it is not in a cluster.
pub(super) const LOCAL: &str = "local";
/// Timeout for resolving all names.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent requests.
const CONCURRENCY: usize = 16;

/// Names of the nodes that a table mentions.
#[derive(Debug, Default)]
pub(super) struct NodeNames {
    /// ID of the node that the client is connected to. A response without a node ID refers to this node.
    own: Option<NodeId>,
    names: BTreeMap<NodeId, String>,
    /// The caller's tenant, unless it may access all.
    tenant: Option<String>,
}

impl NodeNames {
    /// Looks up the names of `nodes`, where `None` is the node that serves the request. Sends nothing for JSON output.
    ///
    /// The subcommand has already succeeded, so a failed lookup is not an error: the table then shows node IDs.
    pub(super) async fn resolve(context: &Context, nodes: impl Iterator<Item = Option<NodeId>>) -> Self {
        let (mut names, nodes) = (Self::default(), nodes.collect::<BTreeSet<_>>());
        if context.output == Output::Table && !nodes.is_empty() {
            let _ = tokio::time::timeout(LOOKUP_TIMEOUT, names.fetch(&context.client, nodes)).await;
        }
        names
    }

    async fn fetch(&mut self, client: &Client, nodes: BTreeSet<Option<NodeId>>) -> Result<(), ClientError> {
        let caller = client.whoami().await?.value;
        let own = NodeId::from_uuid(caller.node);
        self.own = Some(own);
        self.tenant = caller.tenant.as_ref().map(ToString::to_string);
        // Only admins of all tenants may list the nodes, and a denied request would be written to the audit log.
        if caller.level == Level::Admin && caller.tenant.is_none() {
            let cluster = client.cluster(true).await?.value;
            self.names = cluster.nodes.into_iter().map(|node| (node.id, node.name)).collect();
            return Ok(());
        }
        let requests = nodes.into_iter().map(|node| async move {
            let id = node.unwrap_or(own).to_string();
            client.node_facts(&id).await
        });
        let mut responses = stream::iter(requests).buffer_unordered(CONCURRENCY);
        while let Some(response) = responses.next().await {
            self.names.extend(response.ok().and_then(|facts| Some((facts.value.node, facts.value.name?))));
        }
        Ok(())
    }

    /// Returns a machine's name as the caller has to write it, or a dash.
    pub(super) fn machine_name(&self, tenant: &str, name: Option<&str>) -> String {
        let is_own = self.tenant.is_some() || tenant == Tenant::default_tenant().as_str();
        or_dash(name.map(|name| if is_own { name.to_owned() } else { format!("{tenant}/{name}") }))
    }

    /// Returns the names of several nodes.
    pub(super) fn list(&self, nodes: &[NodeId]) -> String {
        nodes.iter().map(|node| self.get(Some(*node))).collect::<Vec<_>>().join(",")
    }

    /// Returns the name of a node, or its short ID if the name is unknown.
    pub(super) fn get(&self, node: Option<NodeId>) -> String {
        match node.or(self.own).and_then(|id| self.names.get(&id)) {
            Some(name) => name.clone(),
            None => node.map_or_else(|| LOCAL.to_owned(), |id| short(id.as_uuid())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_names_fall_back_to_short_ids() {
        let [own, other] = [1, 0xbeef].map(|number| NodeId::from_uuid(uuid::Uuid::from_u128(number)));
        let names = NodeNames { own: Some(own), names: [(own, "node-1".to_owned())].into(), tenant: None };
        assert_eq!([None, Some(own), Some(other)].map(|node| names.get(node)), ["node-1", "node-1", "0000beef"]);
        assert_eq!(NodeNames::default().get(None), LOCAL);
    }
}
