//! Attaches volumes to running machines, and detaches them.
//!
//! ```text
//! attach   engine: take a slot ─▶ registry: list it ─▶ agent: mount
//! detach   agent: unmount ─▶ engine: commit, free the slot ─▶ registry: remove it
//! ```
//!
//! A slot is freed only after the agent has confirmed that the guest no longer uses it. Otherwise an old file system could write
//! to the next volume in that slot.

use std::path::Path;
use std::sync::Arc;

use agent::protocol::ToAgent;
use api::wire::VolumeMount;
use types::volume::Mount;
use types::{FullName, MachineId};

use super::machines::Machines;
use super::volumes::MOUNT_TIMEOUT;
use crate::engine::{EngineError, ErrorKind};
use crate::error::NodeError;
use crate::guest::blocking::{AgentError, BlockingClient};
use crate::guest::guest_error;
use crate::registry::{Machine, MachineGuard};
use crate::settings::{REBUILD, check_mount, check_volumes, depth_of};
use crate::volumes::Volume;

impl Machine {
    /// Returns those of a request's mounts that the machine lacks, outer ones first.
    ///
    /// # Errors
    /// [`NodeError`] if a mount is invalid, or the machine cannot have it.
    pub fn mounts_to_attach(&self, wanted: &[VolumeMount]) -> Result<Vec<VolumeMount>, NodeError> {
        check_volumes(wanted)?;

        let mut missing = Vec::new();
        for mount in wanted {
            let name = FullName::parse(&mount.name)?;
            let is_same = |own: &VolumeMount| {
                own.name == name.name.as_str() && own.mode == mount.mode && Path::new(&own.path) == Path::new(&mount.path)
            };
            if name.tenant != self.tenant || !self.volumes.iter().any(is_same) {
                check_mount(mount, self.class, &self.tenant, self.volumes.iter().map(|own| own.path.as_str()))?;
                missing.push(mount.clone());
            }
        }
        missing.sort_by_key(|mount| depth_of(&mount.path));
        Ok(missing)
    }

    /// Returns the machine's mounts at these paths, or all if there are no paths. Inner ones come first.
    ///
    /// # Errors
    /// [`NodeError::NotMounted`] if a path has no volume.
    pub fn mounts_to_detach(&self, paths: &[String]) -> Result<Vec<VolumeMount>, NodeError> {
        let is_at = |mount: &VolumeMount, path: &str| Path::new(&mount.path) == Path::new(path);
        if let Some(path) = paths.iter().find(|path| !self.volumes.iter().any(|mount| is_at(mount, path))) {
            return Err(NodeError::NotMounted { id: self.forked.id.to_string(), path: format!("{path:.400}") });
        }

        let mut mounts = self.volumes.to_vec();
        mounts.retain(|mount| paths.is_empty() || paths.iter().any(|path| is_at(mount, path)));
        mounts.sort_by_key(|mount| depth_of(&mount.path));
        mounts.reverse();
        Ok(mounts)
    }

    /// Lists a mount, in place of any other at its path.
    fn add_mount(&mut self, mount: &Mount) {
        self.remove_mount(&mount.path);

        let listed = VolumeMount::from(mount);
        let name = FullName { tenant: self.tenant.clone(), name: mount.name.clone() }.to_string();
        Arc::make_mut(&mut self.terms).volumes.push(VolumeMount { name, ..listed.clone() });
        self.volumes = self.volumes.iter().cloned().chain([listed]).collect();
    }

    fn remove_mount(&mut self, path: &str) {
        Arc::make_mut(&mut self.terms).volumes.retain(|mount| mount.path != path);
        self.volumes = self.volumes.iter().filter(|mount| mount.path != path).cloned().collect();
    }
}

impl Machines {
    /// Mounts volumes in a running machine, in their order. With `fill`, an empty one first gets the files that it covers.
    ///
    /// # Errors
    /// [`NodeError`] if one cannot be mounted. All are then detached again, unless the guest does not unmount them.
    pub fn attach_volumes(&self, guard: &MachineGuard, volumes: &[Volume], fill: bool) -> Result<(), NodeError> {
        let id = guard.id();
        let mounting = self.registry.running_machine(id)?.mounting;
        let _no_freezes = mounting.write();
        let mut client = self.connect_for_volumes(id)?;

        for (position, volume) in volumes.iter().enumerate() {
            client.set_timeout(MOUNT_TIMEOUT);
            let Err(error) = self.attach_one(guard, &mut client, volume, fill) else { continue };

            // After a timeout these requests fail too, so none can overtake a mount that is still in progress.
            for Volume { mount, .. } in volumes[..=position].iter().rev() {
                if let Err(error) = self.detach_one(guard, &mut client, &mount.path) {
                    tracing::warn!(machine = %id, volume = %mount.name, %error, "a volume stays attached after a failed request");
                }
            }
            return Err(error);
        }
        Ok(())
    }

    /// Unmounts volumes in a running machine, in their order, and stores what it has written to them.
    ///
    /// # Errors
    /// [`NodeError`] if one is busy or cannot be stored. That one and the later ones stay attached.
    pub fn detach_volumes(&self, guard: &MachineGuard, mounts: &[VolumeMount]) -> Result<(), NodeError> {
        let mounting = self.registry.running_machine(guard.id())?.mounting;
        let _no_freezes = mounting.write();
        let mut client = self.connect_for_volumes(guard.id())?;

        for mount in mounts {
            client.set_timeout(MOUNT_TIMEOUT);
            self.detach_one(guard, &mut client, &mount.path)?;
        }
        Ok(())
    }

    /// Lets a machine that was forked from a checkpoint write to a volume again, which returns to its content in the machine.
    ///
    /// # Errors
    /// [`NodeError`] if the machine has ended, or the store cannot be written. The mount then stays copy-on-write.
    pub fn promote_volume(&self, guard: &MachineGuard, volume: &Volume) -> Result<(), NodeError> {
        self.engine.promote_volume(guard.id(), volume)?;
        self.registry.change(guard, |machine| machine.add_mount(&volume.mount))
    }

    fn connect_for_volumes(&self, id: MachineId) -> Result<BlockingClient, NodeError> {
        let failed = |error: AgentError| guest_error("changing the machine's volumes", &error, &self.console_of(id));
        let mut client = BlockingClient::handshake(self.connect(id)?, MOUNT_TIMEOUT).map_err(failed)?;
        if !client.capabilities().map_err(failed)?.hot_volumes {
            let message = format!("the agent of machine {id} is too old to attach or detach volumes");
            return Err(EngineError { kind: ErrorKind::Refused, message, remedy: REBUILD.to_owned() }.into());
        }
        Ok(client)
    }

    fn attach_one(
        &self,
        guard: &MachineGuard,
        client: &mut BlockingClient,
        volume: &Volume,
        fill: bool,
    ) -> Result<(), NodeError> {
        let id = guard.id();
        let mount = &volume.mount;
        let slot = u8::try_from(self.engine.attach_volume(id, volume)?).expect("there are 8 slots");
        self.registry.change(guard, |machine| machine.add_mount(mount))?;

        let mounted = client.request_done(&ToAgent::AttachVolume { slot, mount: mount.clone(), fill });
        Ok(mounted.map_err(|error| guest_error(&format!("mounting volume {}", mount.name), &error, &self.console_of(id)))?)
    }

    fn detach_one(&self, guard: &MachineGuard, client: &mut BlockingClient, path: &str) -> Result<(), NodeError> {
        let id = guard.id();
        client.request_done(&ToAgent::DetachVolume { path: path.to_owned() }).map_err(|error| match error {
            AgentError::Failed(failed) => EngineError {
                kind: ErrorKind::Refused,
                message: format!("cannot detach the volume at {path}: {failed}"),
                remedy: "stop the programs that use the volume, and detach the volumes within it".to_owned(),
            },
            error => guest_error(&format!("unmounting {path}"), &error, &self.console_of(id)),
        })?;

        self.engine.detach_volume(id, path)?;
        self.registry.change(guard, |machine| machine.remove_mount(path))
    }
}
