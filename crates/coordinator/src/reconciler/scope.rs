//! Chooses the images that one reconciliation examines, so that its work does not grow with the images that the node stores.

use std::collections::BTreeSet;
use std::time::Duration;

use control::State;
use control::reconcile::active_images;
use control::state::ImageKey;
use tokio::time::Instant;
use types::NodeId;

/// One idle image is examined in this time. That finds those that the node has lost or that are damaged.
const INTERVAL_PER_IMAGE: Duration = Duration::from_millis(10);
/// Maximum number of idle images in one reconciliation.
const IDLE_IMAGES_MAX: u32 = 100;

/// The position of the round over a node's idle images.
#[derive(Default)]
pub(super) struct Scope {
    last: Option<(ImageKey, Instant)>,
    /// The images that the last reconciliation has found missing or incomplete. They stay in scope until the cluster knows.
    pub(super) unresolved: BTreeSet<ImageKey>,
}

impl Scope {
    /// Returns the images to examine now.
    pub(super) fn next(&mut self, state: &State, node: NodeId) -> BTreeSet<ImageKey> {
        let elapsed = self.last.as_ref().map_or(Duration::MAX, |(_, at)| at.elapsed());
        let count = (elapsed.as_millis() / INTERVAL_PER_IMAGE.as_millis()).clamp(1, IDLE_IMAGES_MAX.into());
        let idle = state.images.held_in_turn(node, self.last.as_ref().map(|(key, _)| key));
        let idle: Vec<&ImageKey> = idle.take(usize::try_from(count).expect("at most IDLE_IMAGES_MAX")).collect();
        self.last = idle.last().map(|key| ((*key).clone(), Instant::now()));
        active_images(state, node).chain(idle).chain(&self.unresolved).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use control::state::{Hold, Holder, Image, ImageFacts};
    use types::{CpuProfile, Digest, Epoch, Tenant};
    use uuid::Uuid;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_images_take_turns_and_others_are_always_examined() {
        let node = NodeId::from_uuid(Uuid::nil());
        let key = |number: u32| ImageKey { tenant: Tenant::default(), digest: Digest::of(&number.to_le_bytes()) };
        let image = |number: u32| {
            let profile = CpuProfile { vendor: String::new(), family: 1, model: 1, cpuid: Digest::of(b""), tsc_khz: 1 };
            let facts = ImageFacts { profile, data_bytes: 1, working_set_bytes: 1, dirty_bytes: 1 };
            let percent = if number == 0 { 50 } else { 100 };
            let holder = Holder { epoch: Epoch(1), percent, sources: Vec::new(), hold: Hold::Kept };
            (key(number), Image { facts, holders: BTreeMap::from([(node, holder)]), stranded: None, unneeded: None })
        };
        let state = State { images: (0..1000).map(image).collect(), ..State::default() };
        let mut scope = Scope { unresolved: [key(1)].into(), ..Scope::default() };
        let mut examined = scope.next(&state, node);
        for _ in 0..200 {
            tokio::time::advance(INTERVAL_PER_IMAGE * 5).await;
            let next = scope.next(&state, node);
            assert!(next.len() <= 7 && next.contains(&key(0)) && next.contains(&key(1)));
            examined.extend(next);
        }
        assert_eq!(examined.len(), 1000);
    }
}
