//! Claims: images that this node is announcing to the cluster. Until the local replica of the state includes the announcement,
//! the image must not be dropped, because another node may already have been told to read it from here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::State;
use control::state::{Holder, ImageKey};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use types::{Epoch, NodeId};

/// Time after which a claim that has not appeared in the cluster's state is dropped, because it was lost or superseded.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);

/// The images that this node has announced to the cluster, but that its replica of the state does not list on this node yet.
#[derive(Default)]
pub struct Claims(Mutex<BTreeMap<ImageKey, Claim>>);

struct Claim {
    since: Instant,
    /// The cluster's latest epoch when the claim was made. An order to release the image overrides the claim only if the order
    /// has a later epoch.
    epoch: Epoch,
}

impl Claims {
    /// Records that this node is announcing the image `key`. Must be called before the announcement is proposed to the cluster.
    pub(crate) fn add(&self, key: ImageKey, epoch: Epoch) {
        self.lock().insert(key, Claim { since: Instant::now(), epoch });
    }

    /// Drops a claim that the cluster has refused.
    pub(crate) fn remove(&self, key: &ImageKey) {
        self.lock().remove(key);
    }

    /// Returns whether this node is announcing an image.
    pub fn contains(&self, key: &ImageKey) -> bool {
        self.lock().contains_key(key)
    }

    /// Returns the announced images that `state` does not list on this node yet. If `state` shows that this node is still
    /// fetching an image, the image is left out but its claim is kept: an order to drop the partial copy may precede the
    /// announcement in the log.
    pub fn open(&self, state: &State, node: NodeId) -> BTreeSet<ImageKey> {
        let holder = |key: &ImageKey| state.images.get(key).and_then(|image| image.holders.get(&node));
        let mut claims = self.lock();
        let is_older = |holder: &Holder, claim: &Claim| match holder.is_kept() {
            true => !holder.is_settled(),
            false => holder.epoch <= claim.epoch,
        };
        claims.retain(|key, claim| {
            claim.since.elapsed() < CLAIM_TIMEOUT && holder(key).is_none_or(|holder| is_older(holder, claim))
        });
        claims.keys().filter(|key| !holder(key).is_some_and(Holder::is_kept)).cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ImageKey, Claim>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use control::state::{Hold, Image, ImageFacts};
    use types::{CpuProfile, Digest, Tenant};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn claim_is_open_until_the_state_shows_the_image_as_kept() {
        let (claims, node) = (Claims::default(), NodeId::from_uuid(Uuid::from_u128(1)));
        let key = ImageKey { tenant: Tenant::default_tenant(), digest: Digest::of(b"image") };
        let with_percent = |percent, hold, epoch| {
            let cpuid = Digest::of(b"cpuid");
            let profile = CpuProfile { vendor: "FakeVendor12".to_owned(), family: 1, model: 1, cpuid, tsc_khz: 1_000_000 };
            let facts = ImageFacts { profile, data_bytes: 1, working_set_bytes: 1, dirty_bytes: 1 };
            let holder = Holder { epoch: Epoch(epoch), percent, sources: Vec::new(), hold };
            let image = Image { facts, holders: BTreeMap::from([(node, holder)]), stranded: None, unneeded: None };
            State { images: [(key.clone(), image)].into_iter().collect(), ..State::default() }
        };
        let with = |hold, epoch| with_percent(100, hold, epoch);
        claims.add(key.clone(), Epoch(7));
        assert!(claims.open(&with_percent(50, Hold::Kept, 7), node).is_empty(), "the state shows the image as being read");
        assert!(claims.contains(&key), "an order to drop the partial copy may precede the claim");
        for older in [State::default(), with(Hold::LetGo, 7)] {
            assert_eq!(claims.open(&older, node), BTreeSet::from([key.clone()]));
        }
        assert!(claims.contains(&key));
        assert!(claims.open(&with(Hold::Kept, 8), node).is_empty());
        assert!(!claims.contains(&key), "the log decides from here on");
        claims.add(key.clone(), Epoch(7));
        assert!(claims.open(&with(Hold::LetGo, 9), node).is_empty(), "the image was released after the claim");
        claims.add(key.clone(), Epoch(9));
        claims.remove(&key);
        assert!(claims.open(&State::default(), node).is_empty());
    }
}
