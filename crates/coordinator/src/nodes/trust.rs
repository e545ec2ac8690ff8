//! Trust in nodes outside the cluster: which of them may use this node, and for which tenants.

use std::collections::BTreeSet;

use api::wire::{Certificate, Role, TrustedNode};
use identity::clock::unix_ms;
use membership::OperationError;
use node::trust;
use types::Tenant;

use super::Nodes;

impl Nodes {
    /// Lists the nodes that this node trusts.
    ///
    /// # Errors
    /// [`OperationError`] if the node has no network to other nodes.
    pub async fn trusted_nodes(&self) -> Result<Vec<TrustedNode>, OperationError> {
        let nodes = self.local.host().run_read_only(|service| Ok(service.network()?.trust.list())).await?;
        Ok(nodes.iter().map(trusted_node).collect())
    }

    /// Returns this node's own certificate.
    ///
    /// # Errors
    /// [`OperationError`] if the node has no network to other nodes.
    pub async fn own_certificate(&self) -> Result<Certificate, OperationError> {
        Ok(certificate(&self.local.host().run_read_only(|service| Ok(service.network()?.trust.own())).await?))
    }

    /// Trusts the node with this certificate, for these tenants.
    ///
    /// # Errors
    /// [`OperationError`] if the certificate is invalid, the node is trusted with another one, or the change cannot be saved.
    pub async fn trust_node(&self, pem: String, tenants: BTreeSet<Tenant>) -> Result<TrustedNode, OperationError> {
        Ok(trusted_node(
            &self.local.host().run_mutating(move |service| Ok(service.network()?.trust.add(&pem, tenants)?)).await?,
        ))
    }

    /// Stops trusting the node with this ID or ID suffix, and closes its connections.
    ///
    /// # Errors
    /// [`OperationError`] if no such node is trusted, or the change cannot be saved.
    pub async fn distrust_node(&self, given: String) -> Result<TrustedNode, OperationError> {
        Ok(trusted_node(&self.local.host().run_mutating(move |service| Ok(service.network()?.trust.remove(&given)?)).await?))
    }
}

fn trusted_node(trusted: &trust::Trusted) -> TrustedNode {
    let tenants = trusted.tenants.iter().map(ToString::to_string).collect();
    TrustedNode { certificate: certificate(&trusted.certificate), tenants }
}

fn certificate(of: &trust::Certificate) -> Certificate {
    let peer = of.peer();
    Certificate {
        node: peer.node,
        role: if peer.role == identity::Role::Voter { Role::Voter } else { Role::Learner },
        fingerprint: peer.fingerprint.to_string(),
        not_after_unix_ms: unix_ms(peer.not_after),
        pem: of.pem.clone(),
    }
}
