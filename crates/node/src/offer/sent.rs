//! The branches that each node has opened lately. It may still have them, and then needs only what has changed since.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use types::{Digest, Head, NodeId, Tenant};

/// Number of images that are remembered for each node, and for how long.
const IMAGES_MAX: usize = 256;
const RETENTION: Duration = Duration::from_mins(10);

/// The images of each node, newest first.
#[derive(Default)]
pub(super) struct Sent(HashMap<NodeId, VecDeque<SentImage>>);

struct SentImage {
    tenant: Tenant,
    digest: Digest,
    /// The oldest ancestor, which is usually the template.
    root: Digest,
    at: Instant,
}

impl Sent {
    pub(super) fn add(&mut self, node: NodeId, tenant: &Tenant, digest: Digest, head: &Head) {
        let Some(&root) = head.parents.last() else { return };
        let images = self.0.entry(node).or_default();
        images.retain(|image| (&image.tenant, image.digest) != (tenant, digest));
        images.push_front(SentImage { tenant: tenant.clone(), digest, root, at: Instant::now() });
        images.truncate(IMAGES_MAX);
    }

    /// Returns the images that a node has opened and that have the same oldest ancestor as `head`, newest first.
    pub(super) fn related(&self, node: NodeId, tenant: &Tenant, head: &Head) -> Vec<Digest> {
        let images = self.0.get(&node).into_iter().flatten();
        images
            .filter(|image| image.tenant == *tenant && head.parents.last() == Some(&image.root))
            .map(|image| image.digest)
            .collect()
    }

    /// Forgets the nodes that have opened nothing for long.
    pub(super) fn expire(&mut self) {
        self.0.retain(|_, images| images.front().is_some_and(|newest| newest.at.elapsed() < RETENTION));
    }
}
