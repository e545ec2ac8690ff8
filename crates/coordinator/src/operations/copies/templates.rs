//! Writes the templates that the cluster expects on this node's disk, and repairs damaged ones from other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use control::State;
use control::copies::{Copies, Duty};
use control::state::ImageKey;
use node::NodeError;
use types::{Digest, FullName, Name, Tenant};

use crate::member::Membership;
use crate::operations::tags::is_generated;
use crate::operations::{OperationError, Operations};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the first retry of a copy or repair. It doubles with each failure, up to `RETRY_DELAY_MAX`.
const RETRY_DELAY: Duration = Duration::from_secs(4);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// How long a copy is kept after the cluster has dropped its template. A user may be importing the template again, and the name
/// is then published only after it was saved.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(60);
/// Name of the on-disk record that lists the copies which this node made on its own.
const MADE: &str = "template-copies";

/// A name and its image.
type Template = (Tenant, Name, Digest);

/// Progress of the loop that maintains this node's copies.
#[derive(Default)]
struct Upkeep {
    /// The images of the cluster's templates in the previous pass.
    seen: Option<BTreeSet<ImageKey>>,
    /// Templates that have to be written or repaired.
    pending: BTreeMap<Template, Attempt>,
    /// The copies that this node made, which it also removes. Templates of its users are never removed unasked.
    made: BTreeSet<Template>,
    /// Copies whose templates the cluster no longer has, each with the time at which that was first seen.
    orphans: BTreeMap<Template, Instant>,
}

#[derive(Clone, Copy)]
struct Attempt {
    due: Instant,
    /// Number of earlier attempts.
    count: u32,
}

impl Operations {
    /// Maintains this node's copies of templates, one at a time, until the runtime shuts down.
    pub(in crate::operations) async fn maintain_templates(self) {
        let Ok(member) = self.member() else { return };
        let mut upkeep = Upkeep::default();
        match member.disk.run(|disk| disk.record::<BTreeSet<Template>>(MADE)).await {
            Ok(made) => upkeep.made = made.unwrap_or_default(),
            Err(error) => tracing::warn!(%error, "cannot list this node's copies of templates: obsolete copies may remain"),
        }
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if !member.is_registered(&member.consensus.stale()) {
                continue;
            }
            let Ok(stored) = self.host().run_read_only(|service| service.images().stored_digests()).await else { continue };
            let (due, listed) = (self.find_due(member, &stored, &mut upkeep), upkeep.made.len());
            // Copies are listed before they are made, all in one write.
            upkeep.made.extend(due.iter().filter(|template| !stored.contains_key(&parts(template).0)).cloned());
            if upkeep.made.len() != listed {
                save_made(member, &upkeep.made).await;
            }
            for template in due {
                let (name, key) = parts(&template);
                let result = match stored.contains_key(&name) {
                    true => self.repair(name.clone(), &key).await,
                    false => self.write_copy(member, &template).await,
                };
                if let Err(error) = result {
                    tracing::warn!(%name, %error, remedy = error.remedy(), "cannot store a copy of a template; will retry");
                }
                // The next pass drops the entry if the attempt has worked.
                if let Some(attempt) = upkeep.pending.get_mut(&template) {
                    attempt.due = Instant::now() + (RETRY_DELAY * (1 << attempt.count.min(4))).min(RETRY_DELAY_MAX);
                    attempt.count = attempt.count.saturating_add(1);
                }
            }
            if let Err(error) = self.remove_orphans(member, &mut upkeep).await {
                tracing::debug!(%error, "cannot remove the copies of removed templates; will retry");
            }
        }
    }

    /// Updates the pending templates from the cluster's state, and returns those that are due.
    fn find_due(&self, member: &Membership, stored: &BTreeMap<FullName, Digest>, upkeep: &mut Upkeep) -> Vec<Template> {
        let (state, now) = (member.consensus.stale(), Instant::now());
        let (copies, names) = (Copies::of(&state), names_to_store(&state));
        let is_draining = state.nodes.values().any(|node| node.is_draining);
        // After a restart, the first pass cannot tell which templates are new. To a node that has just joined, all are.
        let has_just_joined = state.nodes.get(&member.node()).is_some_and(|node| node.incarnation == 1);
        let mut pending = BTreeMap::new();
        for (key, names) in &names {
            let has_duty = copies.duty(key, member.node()).is_some();
            let is_new = upkeep.seen.as_ref().map_or(has_just_joined, |seen| !seen.contains(key));
            for name in names {
                let template = (key.tenant.clone(), (*name).clone(), key.digest);
                let (name, _) = parts(&template);
                let delay = match stored.get(&name) {
                    None if has_duty && is_new => Duration::ZERO,
                    // A node that restarts holds nothing for a moment. Give it time to announce its copies.
                    None if has_duty => member.timing.lost_after(),
                    Some(digest) if *digest == key.digest && self.needs_repair(member, &name, key) => Duration::ZERO,
                    // A different image under this name is renamed by the reconciler first.
                    _ => continue,
                };
                let attempt = upkeep.pending.get(&template).copied().unwrap_or(Attempt { due: now + delay, count: 0 });
                pending.insert(template, attempt);
            }
        }
        let is_due = |attempt: &Attempt| attempt.due <= now || is_draining && attempt.count == 0;
        let due = pending.iter().filter(|(_, attempt)| is_due(attempt)).map(|(template, _)| template.clone()).collect();
        (upkeep.seen, upkeep.pending) = (Some(names.into_keys().collect()), pending);
        due
    }

    /// Returns whether a stored template is damaged, and another node may have the lost blobs. A template that is still being
    /// pulled is left to its transfer.
    fn needs_repair(&self, member: &Membership, name: &FullName, key: &ImageKey) -> bool {
        self.host().service().images().store().is_some_and(|store| {
            store.damage(&key.tenant, key.digest).is_some()
                && store.entry(name).is_some_and(|entry| entry.origin.is_none())
                && !member.copy_addresses(&key.tenant, key.digest).is_empty()
        })
    }

    async fn repair(&self, name: FullName, key: &ImageKey) -> Result<(), OperationError> {
        let Some(store) = self.host().service().images().store() else { return Ok(()) };
        self.host().run_mutating(move |_| Ok(store.open_image(&name)?.verify()?)).await?;
        tracing::info!(image = %key, "repaired a template from another node");
        Ok(())
    }

    async fn write_copy(&self, member: &Membership, template: &Template) -> Result<(), OperationError> {
        let (name, key) = parts(template);
        // Check the state again, since earlier copies of this pass may have taken long.
        let duty = {
            let state = member.consensus.stale();
            Copies::of(&state).duty(&key, member.node()).filter(|_| is_listed(&state, template))
        };
        let Some(duty) = duty else { return Ok(()) };
        match duty {
            Duty::Fetch(from) => {
                // The name may belong to an image that is too corrupt to have a digest.
                let named = name.clone();
                let clearing = self.host().run_mutating(move |service| match service.images().is_damaged(&named) {
                    true => service.images().remove_template(&named),
                    false => Ok(()),
                });
                clearing.await?;
                self.fetch_copy(name.clone(), key, &from).await?;
            }
            Duty::Save => {
                let named = name.clone();
                self.host().run_mutating(move |service| service.images().store_image(&named, &key)).await?;
            }
        }
        tracing::info!(%name, "stored a copy of a template");
        // If the template was removed meanwhile, the request to delete it here may have come before the copy existed.
        if member.read().await.is_ok_and(|state| !is_listed(&state, template)) {
            self.remove_copy(template).await?;
        }
        Ok(())
    }

    /// Removes the copies of templates that were removed while this node was unreachable.
    async fn remove_orphans(&self, member: &Membership, upkeep: &mut Upkeep) -> Result<(), OperationError> {
        let since = |template: &Template| upkeep.orphans.get(template).copied().unwrap_or_else(Instant::now);
        let stale = member.consensus.stale();
        let unlisted = upkeep.made.iter().filter(|template| !is_listed(&stale, template));
        upkeep.orphans = unlisted.map(|template| (template.clone(), since(template))).collect();
        drop(stale);
        if upkeep.orphans.is_empty() {
            return Ok(());
        }
        let stored = self.host().run_read_only(|service| service.images().stored_digests()).await?;
        let before = upkeep.made.len();
        for (template, since) in &upkeep.orphans {
            if stored.get(&parts(template).0) == Some(&template.2) {
                // Decide by a linearizable read, since a stale state may lack a template.
                if since.elapsed() < ORPHAN_TIMEOUT || is_listed(&*member.read().await?, template) {
                    continue;
                }
                self.remove_copy(template).await?;
            }
            upkeep.made.remove(template);
        }
        if upkeep.made.len() != before {
            save_made(member, &upkeep.made).await;
        }
        Ok(())
    }

    /// Removes a template from this node's store, unless its name has since been given to another image.
    async fn remove_copy(&self, template: &Template) -> Result<(), NodeError> {
        let (name, key) = parts(template);
        let removing = self.host().run_mutating(move |service| {
            if service.images().stored_digests()?.get(&name) == Some(&key.digest) {
                service.images().remove_template(&name)?;
                tracing::info!(%name, "removed the copy of a template that the cluster no longer has");
            }
            Ok(())
        });
        removing.await
    }
}

/// Returns the names under which each template's image is stored. Tags are left out, because they move between images.
fn names_to_store(state: &State) -> BTreeMap<ImageKey, Vec<&Name>> {
    let mut all = BTreeMap::<ImageKey, Vec<&Name>>::new();
    for ((tenant, name), digest) in &state.templates {
        all.entry(ImageKey { tenant: tenant.clone(), digest: *digest }).or_default().push(name);
    }
    for names in all.values_mut().filter(|names| names.iter().copied().any(is_generated)) {
        names.retain(|name| is_generated(name));
    }
    all
}

fn parts((tenant, name, digest): &Template) -> (FullName, ImageKey) {
    (FullName { tenant: tenant.clone(), name: name.clone() }, ImageKey { tenant: tenant.clone(), digest: *digest })
}

fn is_listed(state: &State, (tenant, name, digest): &Template) -> bool {
    state.templates.get(&(tenant.clone(), name.clone())) == Some(digest)
}

async fn save_made(member: &Membership, made: &BTreeSet<Template>) {
    let made = made.clone();
    if let Err(error) = member.disk.run(move |disk| disk.write(|writing| writing.put_record(MADE, &made))).await {
        tracing::warn!(%error, "cannot record this node's copies of templates: obsolete copies may remain");
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::operations::tags::{BUILD, generate_name};

    #[test]
    fn tags_are_not_stored() {
        let (build, mut state) = (generate_name(BUILD, &Uuid::nil()), State::default());
        for (name, image) in [("app", 1), ("app.v2", 1), (build.as_str(), 1), ("base", 2), ("same", 2)] {
            state.templates.insert((Tenant::default(), Name::parse(name).unwrap()), Digest::of(&[image]));
        }
        let all = names_to_store(&state);
        let of = |image: u8| -> Vec<&str> {
            let key = ImageKey { tenant: Tenant::default(), digest: Digest::of(&[image]) };
            all[&key].iter().map(|name| name.as_str()).collect()
        };
        assert_eq!((of(1), of(2)), (vec![build.as_str()], vec!["base", "same"]));
    }
}
