//! Brings templates to the nodes where their machines arrive.
//!
//! A machine that arrives from another node or from the store shares the memory of a resident ancestor. Without one, it holds its
//! own copy of all that its template had. So a template becomes resident with the second such copy, as with its second child.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use control::State;
use control::catalog::Kind;
use control::command::Command;
use control::state::ImageKey;
use membership::{LocalNode, Membership};
use node::engine::Unshared;
use node::peers::HOLDERS_MAX;
use types::{Digest, Tenant};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of copies of a template's memory from which the template is made resident.
const COPIES_MIN: usize = 2;

/// Loads or fetches the templates that this node's machines should share, until the runtime shuts down.
pub async fn share_templates(local: Arc<LocalNode>) {
    let Ok(member) = local.member() else { return };
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        // Loading a template needs memory at once, and saves some only for later arrivals.
        let finding = local.host().work(|service| {
            Ok(if service.machines().memory_use().is_tight() { Vec::new() } else { service.images().take_unshared() })
        });
        let unshared = finding.await.unwrap_or_default();

        let wanted = wanted_templates(&member.consensus.stale(), &unshared);
        for key in wanted {
            let stored = key.clone();
            match local.host().work(move |service| service.images().fill(&stored)).await {
                Ok(true) => {}
                Ok(false) => request(member, &key).await,
                Err(error) => tracing::debug!(image = %key, %error, "cannot load the template of arriving machines"),
            }
        }
    }
}

/// Returns the templates of which these images have several copies.
fn wanted_templates(state: &State, unshared: &[Unshared]) -> Vec<ImageKey> {
    let is_template = |tenant: &Tenant, digest: Digest| {
        state.templates.names_of(tenant, digest).any(|name| Kind::of(name) != Kind::Checkpoint)
    };

    let mut copies: BTreeMap<ImageKey, Vec<&Unshared>> = BTreeMap::new();
    for image in unshared.iter().filter(|image| !image.digest.is_some_and(|digest| is_template(&image.tenant, digest))) {
        if let Some(&digest) = image.ancestors.iter().find(|digest| is_template(&image.tenant, **digest)) {
            copies.entry(ImageKey { tenant: image.tenant.clone(), digest }).or_default().push(image);
        }
    }

    // Without a new copy, a template that was closed for lack of use would be loaded again and again.
    copies.retain(|_, images| images.len() >= COPIES_MIN && images.iter().any(|image| image.is_new));
    copies.into_keys().collect()
}

/// Makes this node a holder of an image.
async fn request(member: &Membership, key: &ImageKey) {
    let state = member.consensus.stale();
    let node = member.node();
    let Some(image) = state.images.get(key).filter(|image| !image.holders.contains_key(&node)) else { return };

    let sources = state.settled_and_up(image).take(HOLDERS_MAX).collect();
    if let Err(error) = member.propose(None, Command::Open { key: key.clone(), node, sources }).await {
        tracing::debug!(image = %key, %error, "cannot fetch the template of arriving machines");
    }
}
