//! Operations on machines and images of this node, which involve no other node.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use api::Caller;
use api::wire::{Egress, ExtentsAnswer, Image, ImagesAnswer, KillAnswer, KillRequest, MachineAnswer, Stored};
use node::Service;
use node::settings::lifetime;
use node::view::{self, machine_answer};
use types::{FullName, ImageId, MachineId, Name};

use super::{OperationError, Operations};

impl Operations {
    /// Describes a machine, with its resource usage and console output.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such machine on this node.
    pub async fn show_machine(&self, caller: &Caller, given: String) -> Result<MachineAnswer, OperationError> {
        let id = self.machine_of(caller, given).await?;
        Ok(self.host().run_read_only(move |service| Ok(machine_answer(service, service.machines().machine(&id)?))).await?)
    }

    /// Moves a running machine's private memory to the disk, and describes the machine.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such running machine on this node, or the disk is full or fails.
    pub async fn page_out(&self, caller: &Caller, given: String) -> Result<MachineAnswer, OperationError> {
        let id = self.machine_of(caller, given).await?;
        let page_out = move |service: &Service| {
            service.machines().page_out_now(&id)?;
            Ok(machine_answer(service, service.machines().machine(&id)?))
        };
        Ok(self.host().run_mutating(page_out).await?)
    }

    /// Sets the remaining lifetime of a running machine (`None`: unlimited), and describes the machine.
    ///
    /// # Errors
    /// [`OperationError`] if the lifetime is out of range, or the caller has no such running machine on this node.
    pub async fn set_lifetime(
        &self,
        caller: &Caller,
        given: String,
        lifetime_ms: Option<u64>,
    ) -> Result<MachineAnswer, OperationError> {
        let lifetime = lifetime(lifetime_ms)?;
        let id = self.machine_of(caller, given).await?;
        let set = move |service: &Service| {
            let id = service.machines().set_lifetime(&id, lifetime)?;
            Ok(machine_answer(service, service.machines().machine(&id.to_string())?))
        };
        Ok(self.host().run_mutating(set).await?)
    }

    /// Sets the remaining lifetime of a running machine at once, without waiting in the node's call queue.
    ///
    /// # Errors
    /// [`OperationError`] if the lifetime is out of range, or the machine does not run on this node.
    pub fn renew_lifetime(&self, id: MachineId, lifetime_ms: u64) -> Result<(), OperationError> {
        self.host().service().machines().set_lifetime(&id.to_string(), lifetime(Some(lifetime_ms))?)?;
        Ok(())
    }

    /// Replaces the rules for a running machine's outgoing traffic.
    ///
    /// # Errors
    /// [`OperationError`] if the rules are invalid, or the machine does not run on this node. If the machine has checkpoints, also
    /// without a quorum; the rules then apply, but a rollback after the machine's loss would not have them.
    pub async fn set_egress(&self, id: MachineId, egress: Egress) -> Result<(), OperationError> {
        let machine = self.host().service().machines().known(id);
        self.prepare_headers(&machine.map(|machine| machine.tenant).unwrap_or_default(), Some(&egress)).await?;
        // The guest can delay this, so it may occupy only one place in the node's queue.
        let _guard = self.lock_machine(id).await;
        self.host().run_mutating(move |service| service.machines().set_egress(id, egress)).await?;
        self.update_saved_egress(id).await
    }

    /// Returns the CPU time that a machine has used; zero if it no longer runs.
    ///
    /// # Errors
    /// [`OperationError`] if this node has no such machine.
    pub async fn cpu_time(&self, id: MachineId) -> Result<Duration, OperationError> {
        let machine = self.host().run_read_only(move |service| service.machines().machine(&id.to_string())).await?;
        Ok(machine.usage.unwrap_or_default().cpu)
    }

    /// Returns whether a machine runs on this node.
    #[must_use]
    pub fn is_running_locally(&self, id: MachineId) -> bool {
        self.host().service().machines().known(id).is_some_and(|machine| machine.is_live())
    }

    /// Opens a stream to the agent of a Linux guest. `id` is a result of [`Operations::machine_of`].
    ///
    /// # Errors
    /// [`OperationError`] if the machine does not run on this node, or is not ready yet.
    pub async fn connect_to_agent(&self, id: String) -> Result<UnixStream, OperationError> {
        Ok(self.host().run_mutating(move |service| service.machines().connect(&id)).await?)
    }

    /// Kills a machine that runs on this node or is paused.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such machine, or it has already ended.
    pub async fn kill_local_or_paused(&self, caller: &Caller, given: String) -> Result<KillAnswer, OperationError> {
        let is_local = self.host().service().machines().id_of(&given, caller.tenant()).is_ok();
        if !is_local && let Some(killed) = self.kill_paused(caller, &given).await? {
            return Ok(KillAnswer { killed: vec![killed], failures: Vec::new() });
        }
        self.kill(caller, true, KillRequest { ids: vec![given], all: false }).await
    }

    /// Runs commands in a probe guest, for benchmarks.
    ///
    /// # Errors
    /// [`OperationError`] if this node runs no such probe guest, or a command fails.
    #[cfg(feature = "bench")]
    pub async fn probe(
        &self,
        id: String,
        commands: Vec<vm::probe::Command>,
    ) -> Result<Vec<node::engine::Probed>, OperationError> {
        Ok(self.host().run_mutating(move |service| service.machines().probe(&id, &commands)).await?)
    }

    /// Lists the caller's images in this node's memory and in its store.
    ///
    /// # Errors
    /// [`OperationError`] if the store cannot be read.
    pub async fn list_images(&self, caller: &Caller) -> Result<ImagesAnswer, OperationError> {
        let (images, stored) = self.host().run_read_only(|service| service.images().all()).await?;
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
        Ok(view::image(&self.host().run_read_only(move |service| service.images().image(&id)).await?))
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
        Ok(self.host().run_read_only(map).await?)
    }

    /// Describes an image in memory with its digest, hashing the image first if necessary.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such image on this node.
    pub async fn hash_image(&self, caller: &Caller, given: String) -> Result<Image, OperationError> {
        let id = self.image_of(caller, given).await?;
        Ok(view::image(&self.host().run_mutating(move |service| service.images().hashed(&id)).await?))
    }

    /// Loads a saved image. Its RAM is read and verified now if it fits into memory, and otherwise on demand.
    ///
    /// # Errors
    /// [`OperationError`] if the image is not found, is corrupt, or needs another CPU.
    pub async fn load_image(&self, name: FullName) -> Result<Image, OperationError> {
        Ok(view::image(&self.host().run_mutating(move |service| service.load_resident(&name)).await?))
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
            self.host().run_read_only(move |service| Ok(service.images().image(&looked_up)?.image.facts.tenant)).await?;
        self.check_storage_quota(&tenant).await?;
        let full_name = FullName { tenant, name: name.clone() };
        let saved = self.make_template(&full_name, move |service| service.images().save(&id, &name)).await?;
        Ok(view::image(&saved))
    }

    /// Deletes a saved image from the store, and returns its full name.
    ///
    /// # Errors
    /// [`OperationError`] if the caller is not an admin, or the image is not found.
    pub async fn delete_saved_image(&self, caller: &Caller, name: &str) -> Result<FullName, OperationError> {
        let name = self.saved_image_to_remove(caller, name)?;
        Ok(self.host().run_mutating(move |service| service.images().delete(&name).map(|()| name)).await?)
    }

    /// Releases the image that was created by branching a machine. The image's memory is freed when its last child exits.
    ///
    /// # Errors
    /// [`OperationError`] if the image is not found, or the node is stopping.
    pub async fn release_image(&self, image: ImageId) -> Result<(), OperationError> {
        Ok(self.host().work(move |service| service.images().remove_from_memory(image)).await?)
    }
}
