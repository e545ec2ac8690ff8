//! Keeps templates and paused machines on the disks of several nodes. Both are copied in the same way: the receiving node fetches
//! the blobs that its store lacks, and then names the image. No copy passes through an image's memory.
//!
//! | module | who decides on a copy | how the cluster learns of it |
//! |---|---|---|
//! | `templates` | each node for itself, by [`control::copies`] | the node announces that it holds the image |
//! | `paused` | a node that has the machine, by an order to another | a step in the machine's record |

mod paused;
mod templates;

use control::state::ImageKey;
use node::NodeError;
use node::engine::{EngineError, ErrorKind};
use node::peers::HOLDERS_MAX;
use types::{FullName, NodeId};

use super::{OperationError, Operations};
use crate::error::ClusterError;
pub(super) use paused::copy_candidates;

impl Operations {
    /// Copies an image from other nodes into this node's store. Succeeds if an earlier attempt has already made the copy.
    pub(super) async fn fetch_copy(&self, name: FullName, image: ImageKey, from: &[NodeId]) -> Result<(), OperationError> {
        let state = self.member()?.consensus.stale();
        let address_of = |id: &NodeId| {
            state.nodes.get(id).map(|node| node.facts.address).ok_or_else(|| ClusterError::UnknownNode(id.to_string()))
        };
        let holders = from.iter().take(HOLDERS_MAX).map(address_of).collect::<Result<Vec<_>, _>>()?;
        drop(state);
        match self.host().run_mutating(move |service| service.images().copy_image(&name, &image, holders)).await {
            Ok(()) | Err(NodeError::Engine(EngineError { kind: ErrorKind::NameTaken, .. })) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
