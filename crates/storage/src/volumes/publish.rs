//! Publishes what this node's writers have flushed. A flush changes only the local store; the cluster learns of it when another
//! machine mounts the volume, at intervals, and when the writer has ended or detached it.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::Caller;
use catalog::Scope;
use control::State;
use control::catalog::{COPIES, NamedImage, names};
use control::command::Refusal;
use control::state::{ImageKey, Version, Volume, VolumeStep, Writer};
use hyper::StatusCode;
use membership::peers::{self, Call, Message};
use membership::placing::name_of;
use membership::{ClusterError, OperationError};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use types::{FullName, MachineId};

use super::lineage::Lineage;
use super::local::LocalVolumes;
use crate::saved::SavedMachine;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the writes of a running machine are published, and so copied to a second node.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which a writer may outlive its machine, until the node has closed the machine's disks.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time for which a node that shuts down publishes its volumes and waits for their copies.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for another node to publish a volume, which includes the 30 s that its guest gets for a flush.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a listing waits for the lock of a dead writer to end.
const STALE_LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks the node of a volume's writer to publish the volume with this name.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum PublishRequest {
    /// With [`Writes::Flushed`].
    Flushed(String),
    /// With [`Writes::All`].
    All {
        /// The volume's name.
        name: String,
    },
}

/// The writes of a running machine that a volume must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// Those that the guest has flushed. This needs no guest that responds.
    Flushed,
    /// Also those in the guest's cache.
    All,
}

impl Message for PublishRequest {
    const PATH: &'static str = "/v1/between/volumes";
    type Response = ();
}

impl LocalVolumes {
    /// Returns a volume and its current version, after its writer's node has published these writes.
    pub async fn latest(&self, name: &FullName, writes: Writes) -> Result<(Volume, Version), OperationError> {
        let state = self.member.read().await?;
        let found = find(&state, name)?;
        match active_writer(&state, &found.0) {
            None => return Ok(found),
            Some(writer) if writer.node == self.member.node() => self.flush_and_publish(name, writes).await?,
            Some(Writer { node, .. }) => {
                let call = Call::of(&match writes {
                    Writes::Flushed => PublishRequest::Flushed(name.to_string()),
                    Writes::All => PublishRequest::All { name: name.to_string() },
                });
                self.member.call(node, &call, REQUEST_TIMEOUT).await.map_err(|error| {
                    let node = name_of(&self.member.consensus.stale(), node);
                    ClusterError::VolumeUnavailable { name: name.clone(), node, detail: error.to_string() }
                })?;
            }
        }
        Ok(find(&*self.member.read().await?, name)?)
    }

    /// Ends a volume's lock if its writer no longer runs, without waiting for the periodic check of the writer's node. The lock
    /// stays if that node does not respond. The changes of a running writer are not published.
    pub(crate) async fn end_stale_lock(&self, caller: &Caller, name: FullName, writer: Writer) {
        let ending = async {
            if self.has_ended(caller, writer).await
                && let Err(error) = self.latest(&name, Writes::Flushed).await
            {
                tracing::debug!(volume = %name, %error, "cannot end the lock of a dead writer");
            }
        };
        tokio::time::timeout(STALE_LOCK_TIMEOUT, ending).await.unwrap_or_default();
    }

    /// Returns whether the writer's node reports the machine as ended or, as after a restart, does not know it.
    async fn has_ended(&self, caller: &Caller, writer: Writer) -> bool {
        if writer.node == self.member.node() {
            let known = self.host.service().machines().known(writer.machine);
            return known.is_none_or(|machine| machine.exit.is_some());
        }
        match self.member.call(writer.node, &peers::machine(&writer.machine.to_string()).by(caller), STALE_LOCK_TIMEOUT).await {
            Ok(response) => response.machine.ended.is_some(),
            Err(error) => error.status() == Some(StatusCode::NOT_FOUND),
        }
    }

    /// Like [`Self::publish`], after the guest has flushed these writes.
    pub(crate) async fn flush_and_publish(&self, name: &FullName, writes: Writes) -> Result<(), OperationError> {
        if writes == Writes::All {
            let writer = self.member.read().await?.volumes.get(name).and_then(|volume| volume.writer);
            if let Some(Writer { machine, .. }) = writer {
                // A guest may take long, so this uses none of the engine's queues.
                let host = Arc::clone(&self.host);
                let flushed = node::spawn::blocking(move || host.service().machines().sync_volumes(machine)).await?;
                flushed.map_err(node::NodeError::from)?;
            }
        }
        self.publish(name).await
    }

    /// Publishes what the volume's writer has flushed, if it is on this node, and ends its lock if it has ended.
    pub(crate) async fn publish(&self, name: &FullName) -> Result<(), OperationError> {
        let own = |state: &State| {
            let volume = state.volumes.get(name)?;
            let writer = active_writer(state, volume).filter(|writer| writer.node == self.member.node())?;
            Some((writer.machine, names::volume_writer(&name.tenant, volume.id, writer.machine), volume.clone()))
        };
        let Some((machine, file, _)) = own(&*self.member.read().await?) else { return Ok(()) };
        let has_ended = || self.host.service().machines().known(machine).is_some_and(|of| of.exit.is_some());
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let is_closing = || has_ended() && (self.is_writing(&file) || self.may_return(&self.member.consensus.stale(), machine));
        while (self.is_arriving(machine) || is_closing()) && Instant::now() < deadline {
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }
        let _publishing = self.publishing.lock().await;
        // This comes before the read, which then shows whether the move was cancelled.
        if self.is_arriving(machine) {
            let node = self.member.name().to_string();
            return Err(ClusterError::VolumeUnavailable {
                name: name.clone(),
                node,
                detail: "its writer is moving".to_owned(),
            }
            .into());
        }
        let state = self.member.read().await?;
        let Some((_, _, volume)) = own(&state).filter(|now| now.1 == file) else { return Ok(()) };
        let published = volume.digest;

        // This is checked first, so that no flush can follow the last version. A saved machine will write again.
        let is_saved = SavedMachine::find(self.store(), machine).is_some() || self.may_return(&state, machine);
        let is_last = !self.is_writing(&file) && !is_saved && !self.may_reboot(machine);
        drop(state);

        let own_file = file.clone();
        let hold = self.catalog.hold(Scope::Volumes(name.tenant.clone())).await;
        // The writer's file is about to go, and must not be the only name of the current version.
        let version = names::volume_version(&ImageKey { tenant: name.tenant.clone(), digest: published });
        let flushed = self.on_store(move |volumes| match volumes.store().entry(&file) {
            Some(entry) if entry.digest.is_none() => {
                tracing::error!(%file, "a file of the store is corrupt: a volume loses the changes that were not published");
                Ok(None)
            }
            Some(entry) if entry.digest != Some(published) || volumes.store().entry(&version).is_none() => volumes
                .store()
                .duplicate(&file, &|digest| names::volume_version(&ImageKey { tenant: file.tenant.clone(), digest }))
                .map(Some),
            _ => Ok(None),
        });
        if let Some((digest, data_bytes)) = flushed.await?.and_then(|entry| Some((entry.digest?, entry.data_bytes))) {
            // The lineage comes first, so that it has every version that the log may list.
            let known = Lineage::find(self.store(), volume.id).filter(|lineage| lineage.machine == machine);
            let mut lineage = known.unwrap_or_else(|| Lineage::begin(self.store(), &self.member, name, &volume, machine));
            lineage.push(digest);
            self.write_lineage(lineage).await;

            let step = VolumeStep::Commit { name: name.name.clone(), machine, digest, data_bytes };
            hold.record(self.propose(&name.tenant, step)).await?;
        }
        if is_last {
            // A file from before a repair is deleted after the lock has ended only if it is adopted first.
            let digest = self.host.service().images().store().entry(&own_file).and_then(|entry| entry.digest);
            if let Some(digest) = digest
                && let Err(error) = self.catalog.adopt(NamedImage { name: own_file.clone(), digest }).await
            {
                tracing::debug!(volume = %name, %error, "cannot adopt the file of a volume's writer");
            }
            self.unlock(name, machine, own_file).await?;
        }
        Ok(())
    }

    /// Returns whether a machine reboots, or has lost its worker so recently that it is not known yet whether it will.
    fn may_reboot(&self, machine: MachineId) -> bool {
        let machines = self.host.service().machines();

        // The remains are read second, because the machine is among them before it leaves the registry.
        machines.running(machine).is_ok_and(|running| running.writes_to_volume() && machines.has_exited(machine))
            || machines.remains.is_rebooting(machine)
    }

    /// Returns whether a standby may continue a machine that no longer runs on this node.
    fn may_return(&self, state: &State, machine: MachineId) -> bool {
        let is_live = self.host.service().machines().known(machine).is_some_and(|known| known.is_live());
        let runs = is_live && !self.is_abandoning.load(Ordering::SeqCst);
        !runs && state.protections.contains_key(&machine) && state.node_of(machine) == Some(self.member.node())
    }

    async fn unlock(&self, name: &FullName, machine: MachineId, file: FullName) -> Result<(), ClusterError> {
        let key = self.unlocking.lock().entry(file.clone()).or_insert_with(|| self.member.consensus.new_key()).id();
        let step = VolumeStep::Unlock { name: name.name.clone(), machine };
        let unlocked = self.propose_with(Some(key), &name.tenant, step).await;
        if !matches!(unlocked, Err(ClusterError::Consensus(_))) {
            self.unlocking.lock().remove(&file);
        }
        unlocked
    }

    /// Publishes and unlocks a volume that a machine no longer has, although its ID lives on.
    pub async fn release_written(&self, name: &FullName, machine: MachineId) -> Result<(), OperationError> {
        let file = self.member.consensus.stale().volumes.get(name).map(|of| names::volume_writer(&name.tenant, of.id, machine));
        let writer = file.and_then(|file| self.writers.lock().get(&file).and_then(Weak::upgrade).map(|writer| (file, writer)));

        // The disks of a worker that was just killed may still be open.
        if let Some((file, writer)) = writer {
            let closing = self.on_store(move |_| {
                writer.close();
                Ok(())
            });
            closing.await?;
            self.writers.lock().remove(&file);
        }
        self.publish(name).await
    }

    /// Flushes and unlocks this node's volumes before it shuts down, and gives another node some time to copy them. If the stop
    /// `is_preserving`, the writers that have a standby keep their locks.
    pub(crate) async fn release(self: &Arc<Self>, is_preserving: bool) {
        self.is_abandoning.store(is_preserving, Ordering::SeqCst);
        let locked = self.locked(&self.member.consensus.stale());
        if locked.is_empty() {
            return;
        }
        let this = Arc::clone(self);
        let closing = tokio::task::spawn_blocking(move || {
            let machines = this.host.service().machines();
            let running = machines.all().into_iter().filter(|of| of.exit.is_none());
            machines.flush_volumes_of(&running.map(|of| of.forked.id).collect::<Vec<_>>());
            let writers: Vec<_> = this.writers.lock().values().filter_map(Weak::upgrade).collect();
            writers.iter().for_each(|writer| writer.close());
            this.writers.lock().clear();
        });
        closing.await.unwrap_or_default();
        let awaits_copy = |name: &FullName| {
            let state = self.member.consensus.stale();
            let has_peer =
                state.nodes.iter().any(|(id, node)| *id != self.member.node() && node.is_open() && !node.is_stopping());
            let is_unlocking = |volume: &Volume| volume.writer.is_some_and(|writer| !self.may_return(&state, writer.machine));
            find(&state, name).is_ok_and(|(volume, version)| is_unlocking(&volume) || has_peer && version.copies.len() < COPIES)
        };
        let releasing = async {
            let mut published = Vec::new();
            for name in locked.values() {
                match self.publish(name).await {
                    Ok(_) => published.push(name),
                    Err(error) => tracing::warn!(volume = %name, %error, "cannot publish a volume before the shutdown"),
                }
            }
            while published.iter().copied().any(awaits_copy) {
                tokio::time::sleep(COPY_POLL_INTERVAL).await;
            }
            published.len()
        };
        if tokio::time::timeout(RELEASE_TIMEOUT, releasing).await != Ok(locked.len()) {
            tracing::warn!("the latest changes of some volumes are only on this node, which must start again to pass them on");
        }
    }

    pub(super) fn is_writing(&self, file: &FullName) -> bool {
        self.writers.lock().get(file).is_some_and(|writer| writer.strong_count() > 0)
    }

    /// Publishes the volumes that this node has locked, until the runtime shuts down.
    pub(super) async fn publish_writes(self: Arc<Self>) {
        let mut published: HashMap<FullName, Instant> = HashMap::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.settle_displaced().await {
                tracing::warn!(%error, "cannot keep the writes to a volume that a recovery has undone; will retry");
            }

            self.writers.lock().retain(|_, writer| writer.strong_count() > 0);
            let locked = self.locked(&self.member.consensus.stale());
            published.retain(|file, _| locked.contains_key(file));
            self.unlocking.lock().retain(|file, _| locked.contains_key(file));
            for (file, name) in locked {
                let last = published.entry(file.clone()).or_insert_with(Instant::now);
                if self.is_writing(&file) && last.elapsed() < PUBLISH_INTERVAL {
                    continue;
                }
                *last = Instant::now();
                if let Err(error) = self.publish(&name).await {
                    tracing::warn!(volume = %name, %error, "cannot publish a volume's changes; will retry");
                }
            }
        }
    }

    /// Returns the volumes that this node has locked, by their writers' files.
    fn locked(&self, state: &State) -> HashMap<FullName, FullName> {
        let each = state.volumes.named.iter().filter_map(|((tenant, name), volume)| {
            let writer = active_writer(state, volume).filter(|writer| writer.node == self.member.node())?;
            Some((
                names::volume_writer(tenant, volume.id, writer.machine),
                FullName { tenant: tenant.clone(), name: name.clone() },
            ))
        });
        each.collect()
    }
}

/// Returns a volume's writer, unless it is paused. All writes of a paused machine are published, and its lock stays.
pub(super) fn active_writer(state: &State, volume: &Volume) -> Option<Writer> {
    volume.writer.filter(|writer| !state.paused.contains_key(&writer.machine))
}

pub(super) fn find(state: &State, name: &FullName) -> Result<(Volume, Version), ClusterError> {
    let volume = state.volumes.get(name).ok_or_else(|| Refusal::UnknownVolume(name.name.clone()))?;
    Ok((volume.clone(), state.volumes.version(&name.tenant, volume.digest).cloned().unwrap_or_default()))
}
