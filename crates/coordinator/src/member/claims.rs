//! Images that this node is announcing to the cluster. Until the announcement has reached this node's own view of the state,
//! that view is no reason to drop such an image: another node may already have been told to read it from here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use control::State;
use control::state::{Holder, ImageKey};
use parking_lot::{Mutex, MutexGuard};
use types::{Epoch, NodeId};

/// A claim that is not in the state after this time did not arrive, or is over already.
const LASTS: Duration = Duration::from_secs(30);

/// The images that are announced, but not yet known to be accepted.
#[derive(Default)]
pub(crate) struct Claims(Mutex<BTreeMap<ImageKey, Claim>>);

struct Claim {
    since: Instant,
    /// The state's epoch when the claim was made. Only what the state says with a later epoch takes the claim into account.
    epoch: Epoch,
}

impl Claims {
    /// Notes a claim. To be called before the cluster is told.
    pub(crate) fn add(&self, key: ImageKey, epoch: Epoch) {
        self.lock().insert(key, Claim { since: Instant::now(), epoch });
    }

    /// Drops a claim that the cluster has refused.
    pub(crate) fn remove(&self, key: &ImageKey) {
        self.lock().remove(key);
    }

    pub(crate) fn contains(&self, key: &ImageKey) -> bool {
        self.lock().contains_key(key)
    }

    /// The images whose claims this view of the state does not show yet. An image that it shows as still being read from other
    /// nodes is not returned, but its claim is kept: an order to drop that copy may precede the claim in the log.
    pub(crate) fn open(&self, state: &State, node: NodeId) -> BTreeSet<ImageKey> {
        let holder = |key: &ImageKey| state.images.get(key).and_then(|image| image.holders.get(&node));
        let mut claims = self.lock();
        let is_older = |holder: &Holder, claim: &Claim| match holder.is_kept() {
            true => !holder.is_settled(),
            false => holder.epoch <= claim.epoch,
        };
        claims.retain(|key, claim| claim.since.elapsed() < LASTS && holder(key).is_none_or(|holder| is_older(holder, claim)));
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
    fn a_claim_is_open_until_the_state_says_that_the_image_is_kept_here() {
        let (claims, node) = (Claims::default(), NodeId::from_uuid(Uuid::from_u128(1)));
        let key = ImageKey { tenant: Tenant::default_tenant(), digest: Digest::of(b"image") };
        let with_percent = |percent, hold, epoch| {
            let cpuid = Digest::of(b"cpuid");
            let profile = CpuProfile { vendor: "FakeVendor12".to_owned(), family: 1, model: 1, cpuid, tsc_khz: 1_000_000 };
            let facts = ImageFacts { profile, data_bytes: 1, working_set_bytes: 1, dirty_bytes: 1 };
            let holder = Holder { epoch: Epoch(epoch), percent, sources: Vec::new(), hold };
            let image = Image { facts, holders: BTreeMap::from([(node, holder)]), stranded: None, unneeded: None };
            State { images: BTreeMap::from([(key.clone(), image)]), ..State::default() }
        };
        let with = |hold, epoch| with_percent(100, hold, epoch);
        claims.add(key.clone(), Epoch(7));
        assert!(claims.open(&with_percent(50, Hold::Kept, 7), node).is_empty(), "known, as one that is being read");
        assert!(claims.contains(&key), "it may be let go of as that before the cluster hears that all of it is here");
        for older in [State::default(), with(Hold::LetGo, 7)] {
            assert_eq!(claims.open(&older, node), BTreeSet::from([key.clone()]));
        }
        assert!(claims.contains(&key));
        assert!(claims.open(&with(Hold::Kept, 8), node).is_empty());
        assert!(!claims.contains(&key), "the log decides from here on");
        claims.add(key.clone(), Epoch(7));
        assert!(claims.open(&with(Hold::LetGo, 9), node).is_empty(), "it was known, and is let go of since");
        claims.add(key.clone(), Epoch(9));
        claims.remove(&key);
        assert!(claims.open(&State::default(), node).is_empty());
    }
}
