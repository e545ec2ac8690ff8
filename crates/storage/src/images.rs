//! The images in a node's memory: listing, saving and removing them, and freeing unused ones.

use std::sync::Arc;
use std::time::Duration;

use api::wire::Image;
use api::wire::{ExtentsAnswer, ImagesAnswer, Stored};
use api::{Caller, Denied};
use control::catalog::Catalog;
use control::leader::UNNEEDED_TIMEOUT;
use control::state::{ImageKey, Level};
use membership::{LocalNode, OperationError, node_names, peers};
use node::registry::{self, Origin};
use node::service::Service;
use node::view;
use tenants::quotas::Quotas;
use tokio::time::Instant;
use types::{FullName, ImageId, Name};

use crate::templates::Templates;

/// Timeout for another node to remove an image.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(10);

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Leftovers are checked more often, as long as that takes at most one part in `IDLE_FACTOR` of the time.
const LEFTOVERS_INTERVAL_MIN: Duration = Duration::from_millis(250);
const IDLE_FACTOR: u32 = 5;
/// Idle timeout of an unused image while the node is short of memory or disk space.
const SHORTAGE_GRACE: Duration = Duration::from_secs(3);
/// Timeout for a garbage collection to free a busy copy of a removed template: one that is in use, but has no machines.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Operations on images.
#[derive(derive_new::new)]
pub struct Images {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    templates: Arc<Templates>,
}

impl Images {
    /// Removes an image from a node's memory, and returns its ID on that node. `on` is the node's name, ID or short ID, and
    /// defaults to this node. Machines that were forked from the image keep running.
    ///
    /// # Errors
    /// Fails if the node or the image is not found, if the caller may not remove it, or with the other node's error.
    pub async fn remove_image(
        &self,
        caller: &Caller,
        given: String,
        on: Option<&str>,
        is_forwarded: bool,
    ) -> Result<String, OperationError> {
        if let Some(on) = on.filter(|_| !is_forwarded) {
            let member = self.local.member()?;
            let node = node_names::look_up(member, on).await?;
            if node != member.node() {
                return Ok(member.call(node, &peers::remove_image(&given).by(caller), REMOVE_TIMEOUT).await?.removed);
            }
        }
        let id = self.image_of(caller, given).await?;
        if !is_admin(caller) {
            let image_id = id.clone();
            let image = self.local.host().run_read_only(move |service| Ok(service.images().image(&image_id)?.image)).await?;
            if self.is_relied_on(&image) {
                return Err(caller
                    .denied("the submit level may not remove an image that is saved, or that a template or a job needs")
                    .into());
            }
        }
        Ok(self.local.host().run_mutating(move |service| service.images().forget(&id).map(|id| id.to_string())).await?)
    }

    /// Parses the name of a saved image, and checks that the caller may remove it.
    ///
    /// # Errors
    /// Fails if the caller is not an admin, or if the name is invalid or belongs to another tenant.
    fn saved_image_to_remove(&self, caller: &Caller, name: &str) -> Result<FullName, Denied> {
        if is_admin(caller) { caller.name(name) } else { Err(caller.denied("the submit level may not remove a saved image")) }
    }

    /// Whether an image is saved or known to the cluster, rather than a leftover of a fork or a branch.
    fn is_relied_on(&self, image: &registry::Image) -> bool {
        let is_leftover =
            image.name.is_none() && matches!(image.origin, Origin::Guest(_) | Origin::Machine(_) | Origin::Remote);
        let key = |digest| ImageKey { tenant: image.facts.tenant.clone(), digest };
        let is_cluster_image = self.local.member().is_ok_and(|member| {
            image.facts.digest.is_some_and(|digest| member.consensus.stale().images.contains_key(&key(digest)))
        });
        !is_leftover || is_cluster_image
    }

    /// Frees the images that branches, checkpoints and moves have left, until the runtime shuts down. A search leaves several each
    /// second, so the delay decides how many of them a node holds.
    pub async fn free_leftovers(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        loop {
            let began = Instant::now();
            let member = Arc::clone(member);
            let freeing = self.local.host().work(move |service| {
                // The leader would release the copy of a removed checkpoint only after a minute.
                let state = member.consensus.stale();
                let is_read = |image: &control::state::Image| image.readers_of(member.node()).next().is_some();
                let is_needed = |key: &ImageKey| {
                    member.claims.contains(key)
                        || state.images.get(key).is_some_and(|image| image.unneeded.is_none() || is_read(image))
                };

                service.images().free_leftovers(Instant::now().into_std(), is_needed)?;
                service.images().trim_series();
                Ok(())
            });
            if let Err(error) = freeing.await {
                tracing::debug!(%error, "cannot free leftover images");
            }

            tokio::time::sleep((began.elapsed() * IDLE_FACTOR).clamp(LEFTOVERS_INTERVAL_MIN, CHECK_INTERVAL)).await;
        }
    }

    /// Frees other unused images, until the runtime shuts down. Images that are registered with the cluster are released by the
    /// leader. If the store is short of space, this node drops those that it merely caches; the reconciler then reports them as gone.
    pub async fn free_unused_images(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let member = Arc::clone(member);
            let freeing = self.local.host().work(move |service| {
                let state = member.consensus.stale();
                let (catalog, own) = (Catalog::of(&state), member.node());
                let is_disk_short = service.images().store().is_short_of_space();
                let is_kept = |key: &ImageKey| {
                    let is_held = state.images.get(key).is_some_and(|image| image.holders.contains_key(&own));
                    member.claims.contains(key) || is_held && !(is_disk_short && catalog.is_spare(key, own))
                };
                let is_short = is_disk_short || service.machines().memory_use().is_tight();

                service.images().learn_digests();
                service.images().free_unused(
                    Instant::now().into_std(),
                    if is_short { SHORTAGE_GRACE } else { UNNEEDED_TIMEOUT },
                    is_kept,
                )
            });
            if let Err(error) = freeing.await {
                tracing::debug!(%error, "cannot free unused images");
            }
        }
    }

    /// Frees this node's cached copies of the caller's removed templates, which the leader would release only after a minute.
    ///
    /// A listing or the node's background work may refer to a copy for a moment, so this retries for up to [`BUSY_TIMEOUT`].
    pub(crate) async fn free_removed(&self, caller: &Caller) -> Result<(), OperationError> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        let mut busy_count = self.try_free_removed(caller).await?;

        while busy_count > 0 && Instant::now() < deadline {
            tokio::time::sleep(BUSY_RETRY_INTERVAL).await;
            match self.try_free_removed(caller).await {
                Ok(count) => busy_count = count,
                // A failed retry must not cancel the rest of the collection.
                Err(error) => tracing::debug!(%error, "cannot free a busy copy of a removed template"),
            }
        }
        Ok(())
    }

    /// Like [`Self::free_removed`], without waiting. Returns the number of copies that are busy.
    async fn try_free_removed(&self, caller: &Caller) -> Result<usize, OperationError> {
        let Ok(member) = self.local.member().cloned() else { return Ok(0) };
        let (state, caller) = (member.read().await?, caller.clone());
        let is_removed = move |key: &ImageKey| {
            let image = state.images.get(key).filter(|_| caller.sees(&key.tenant) && !member.claims.contains(key));
            image.is_some_and(|image| image.unneeded.is_some() && image.readers_of(member.node()).next().is_none())
        };
        Ok(self.local.host().run_mutating(move |service| service.images().free_cached(is_removed)).await?)
    }

    /// Resolves an image ID among the images of the caller's tenant on this node. For an admin of all tenants, returns `given`
    /// unchanged.
    ///
    /// # Errors
    /// Fails if the ID matches none of the tenant's images, or several.
    pub async fn image_of(&self, caller: &Caller, given: String) -> Result<String, OperationError> {
        let Some(tenant) = caller.tenant().cloned() else { return Ok(given) };
        Ok(self
            .local
            .host()
            .run_read_only(move |service| Ok(service.images().id_of(&given, Some(&tenant))?.to_string()))
            .await?)
    }

    /// Lists the caller's images in this node's memory and in its store.
    ///
    /// # Errors
    /// [`OperationError`] if the store cannot be read.
    pub async fn list_images(&self, caller: &Caller) -> Result<ImagesAnswer, OperationError> {
        let (images, stored) = self.local.host().run_read_only(|service| service.images().all()).await?;
        let images = images.iter().filter(|image| caller.sees(&image.image.facts.tenant)).map(view::image).collect();
        let stored = stored.into_iter().filter(|(name, _)| caller.sees(&name.tenant));
        let stored = stored.map(|(name, file_bytes)| Stored { name: name.to_string(), file_bytes }).collect();
        Ok(ImagesAnswer { images, stored })
    }

    /// Describes an image in memory.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such image on this node.
    pub async fn show_image(&self, caller: &Caller, given: String) -> Result<Image, OperationError> {
        let id = self.image_of(caller, given).await?;
        Ok(view::image(&self.local.host().run_read_only(move |service| service.images().image(&id)).await?))
    }

    /// Returns the map of an image's extents that this node has.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such image on this node.
    pub async fn image_extents(&self, caller: &Caller, given: String) -> Result<ExtentsAnswer, OperationError> {
        let id = self.image_of(caller, given).await?;
        let map = move |service: &Service| {
            let image = service.images().image(&id)?;
            Ok(ExtentsAnswer { groups: service.arrived(&image), residency: image.residency.as_ref().map(view::residency) })
        };
        Ok(self.local.host().run_read_only(map).await?)
    }

    /// Describes an image in memory with its digest, hashing the image first if necessary.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such image on this node.
    pub async fn hash_image(&self, caller: &Caller, given: String) -> Result<Image, OperationError> {
        let id = self.image_of(caller, given).await?;
        Ok(view::image(&self.local.host().run_mutating(move |service| service.images().hashed(&id)).await?))
    }

    /// Loads a saved image. Its RAM is read and verified now if it fits into memory, and otherwise on demand.
    ///
    /// # Errors
    /// [`OperationError`] if the image is not found, is corrupt, or needs another CPU.
    pub async fn load_image(&self, name: FullName) -> Result<Image, OperationError> {
        Ok(view::image(&self.local.host().run_mutating(move |service| service.load_resident(&name)).await?))
    }

    /// Saves an in-memory image to the store, under a name in the image's own tenant. In a cluster, the name is also registered
    /// as a template.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such image, the name is taken, or the store cannot be written.
    pub async fn save_image(&self, caller: &Caller, given: String, name: Name) -> Result<Image, OperationError> {
        let id = self.image_of(caller, given).await?;
        let looked_up = id.clone();
        let tenant =
            self.local.host().run_read_only(move |service| Ok(service.images().image(&looked_up)?.image.facts.tenant)).await?;
        self.quotas.check_storage_quota(&tenant).await?;
        let full_name = FullName { tenant, name: name.clone() };
        let saving = self.templates.make_template(&full_name, move |service| {
            service.machines().check_variables_unheld(&service.images().image(&id)?.image)?;
            service.images().save(&id, &name)
        });
        let saved = saving.await?;

        crate::files::wait_for_copies(&self.local, &full_name).await?;
        Ok(view::image(&saved))
    }

    /// Deletes a saved image from the store, and returns its full name.
    ///
    /// # Errors
    /// [`OperationError`] if the caller is not an admin, or the image is not found.
    pub async fn delete_saved_image(&self, caller: &Caller, name: &str) -> Result<FullName, OperationError> {
        let name = self.saved_image_to_remove(caller, name)?;
        // This node's copy may be the only one.
        crate::parts::check_not_a_part(&self.local.stale_state(), &name)?;

        // A cluster keeps the template, and loses only this node's copy.
        if self.local.member().is_err() {
            self.templates.keep_for_machines(&name).await;
        }
        Ok(self.local.host().run_mutating(move |service| service.images().delete(&name).map(|()| name)).await?)
    }

    /// Releases the image that was created by branching a machine. The image's memory is freed when its last child exits.
    ///
    /// # Errors
    /// [`OperationError`] if the image is not found, or the node is stopping.
    pub async fn release_image(&self, image: ImageId) -> Result<(), OperationError> {
        Ok(self.local.host().work(move |service| service.images().forget_image(image)).await?)
    }
}

fn is_admin(caller: &Caller) -> bool {
    caller.rights.as_ref().is_some_and(|rights| rights.level >= Level::Admin)
}
