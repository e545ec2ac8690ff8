//! Chooses the node for a build.

use std::path::Path;
use std::time::Duration;

use control::state::Node;
use membership::OperationError;
use membership::capacity::Phase;
use membership::labels::{self, has_nat};
use rootfs::boot_files::BootFiles;
use types::{Digest, NodeId};

use crate::Builds;

/// Time for which a node that takes no builds waits for the current cluster state.
const STATE_TIMEOUT: Duration = Duration::from_secs(5);

impl Builds {
    /// Whether a directory has the guest files that every build boots.
    #[must_use]
    pub fn has_guest_files(directory: &Path) -> bool {
        BootFiles::find(directory, None, None).is_ok()
    }

    /// Returns another node to run a build on: a node with NAT if this node has none, or any if this one takes no builds.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster.
    pub async fn node_for_builds(&self) -> Result<Option<NodeId>, OperationError> {
        self.refresh_state_unless_able().await;

        let state = self.local.member()?.consensus.stale();
        let open = state.nodes.iter().filter(|(_, node)| takes_builds(node) && has_nat(node));
        let nodes: Vec<NodeId> = open.map(|(id, _)| *id).collect();
        if nodes.is_empty() && !state.nodes.get(&self.local.id()).is_some_and(takes_builds) {
            return Ok(self.node_for_base("", false, |_| true));
        }
        Ok(if nodes.contains(&self.local.id()) { None } else { nodes.first().copied() })
    }

    /// Waits for the current cluster state if this node depends on others for builds. A node that has just joined may not know
    /// them yet.
    pub(crate) async fn refresh_state_unless_able(&self) {
        let Ok(member) = self.local.member() else { return };
        if member.consensus.stale().nodes.get(&self.local.id()).is_some_and(takes_builds) {
            return;
        }

        if let Err(error) = member.consensus.read(STATE_TIMEOUT).await {
            tracing::debug!(%error, "choosing the node for a build from an old cluster state");
        }
    }

    /// Returns the other node that runs builds on this base, or `None` if this node runs them. All nodes choose the same one.
    /// `has_cpu` says whether a node can provide the build's CPU.
    pub(crate) fn node_for_base(&self, base: &str, prefers_nat: bool, has_cpu: impl Fn(&Node) -> bool) -> Option<NodeId> {
        let state = self.local.member().ok()?.consensus.stale();
        let able = state.nodes.iter().filter(|(_, node)| takes_builds(node) && has_cpu(node));
        let chosen =
            able.min_by_key(|(id, node)| (prefers_nat && !has_nat(node), Digest::of(format!("{base}{id}").as_bytes())));
        chosen.map(|(id, _)| *id).filter(|id| *id != self.local.id())
    }
}

fn takes_builds(node: &Node) -> bool {
    node.is_open() && Phase::of(node) == Phase::Open && node.facts.labels.contains_key(labels::BUILDS)
}
