//! Mounts volumes in new machines, and has guests flush them before they are paused or killed.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use agent::build::START_FILE;
use agent::protocol::{Failed, FromAgent, TEXT_MAX, ToAgent, WARNINGS_MAX};
use api::wire::Lifecycle;
use control::state::ImageKey;
use types::volume::{Mode, Mount};
use types::{Digest, DiskSize, MachineId, Name, Tenant};

use super::machines::Machines;
use super::{Service, in_parallel, old_agents};
use crate::engine::{EngineError, ErrorKind};
use crate::error::NodeError;
use crate::guest::blocking::{AgentError, BlockingClient, unexpected};
use crate::guest::identity::greet;
use crate::guest::template::{Parent, wait_until_ready};
use crate::guest::{guest_error, start};
use crate::registry::Machine;
use crate::settings::REBUILD;
use crate::volumes::{Volume, Volumes};

/// Timeout for mounting a machine's volumes, which may include replaying their journals.
pub(super) const MOUNT_TIMEOUT: Duration = Duration::from_secs(240);
/// Time that a restarted command gets to pass its template's readiness check.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Name of the mount that stops all commands. Agents before revision 13 warn about other programs with it.
const ROOT_MOUNT_NAME: &str = "farfork-variables";
/// Maximum number of restarted commands that a guest may report.
const COMMANDS_MAX: usize = 256;
/// Time that a guest gets for writing its cached changes before it is paused or killed.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// Disk rate during that flush, which no disk reaches.
const FLUSH_BYTES_PER_SECOND: u64 = 1 << 40;
/// Least CPU limit during that flush, in thousandths of a CPU.
const FLUSH_CPU_MILLIS: u64 = 1000;

/// Blocks a guest's writes to its volumes, until this is dropped or the machine continues in another worker.
#[must_use = "the guest goes on writing once this is dropped"]
pub struct HeldVolumes {
    _connection: Option<BlockingClient>,
}

impl Service {
    /// Returns the volumes in this node's store.
    #[must_use]
    pub fn volumes(&self) -> Arc<Volumes> {
        Arc::clone(&self.engine.saved().volumes)
    }

    /// Stores an ext4 file system as a version of a volume. Returns its digest, its size, and the size of its data in bytes.
    ///
    /// # Errors
    /// [`NodeError`] if the file cannot be read, or the store cannot be written.
    pub fn import_volume(&self, tenant: &Tenant, file: &File) -> Result<(Digest, DiskSize, u64), NodeError> {
        Ok(self.engine.import_volume(tenant, file)?)
    }

    /// Returns the versions of volumes that this node's machines and images use, or have used a moment ago.
    ///
    /// # Errors
    /// [`NodeError`] if the store cannot be read.
    pub fn used_volumes(&self) -> Result<BTreeSet<ImageKey>, NodeError> {
        Ok(self.engine.used_volumes()?)
    }
}

impl Machine {
    /// Whether the machine has mounted a volume that keeps its writes.
    #[must_use]
    pub fn writes_to_volume(&self) -> bool {
        self.volumes.iter().any(api::wire::VolumeMount::is_persistent)
    }
}

impl Machines {
    /// Attaches volumes to a new machine, and has its agent mount them.
    pub(super) fn mount_volumes(&self, id: MachineId, volumes: &[Volume]) -> Result<(), EngineError> {
        if volumes.is_empty() {
            return Ok(());
        }
        let failed = |step: &str, error: AgentError| guest_error(step, &error, &self.console_of(id));
        let connect = || {
            let mut client =
                greet(self.engine.connect(id).map_err(|_| AgentError::Gone)?, &|| self.engine.connect(id).ok(), MOUNT_TIMEOUT)?;
            let has = client.capabilities()?;
            if !has.volumes {
                return Err(AgentError::Failed(Failed {
                    message: format!("the guest's agent is too old: {REBUILD}"),
                    errno: 0,
                }));
            }
            if has.commands {
                client.request_done(&ToAgent::PrepareMounts(volumes.iter().map(|volume| volume.mount.clone()).collect()))?;
            }
            Ok(client)
        };
        let mut client = connect().map_err(|error| failed("mounting volumes", error))?;
        for volume in volumes {
            let slot = u8::try_from(self.engine.attach_volume(id, volume)?).expect("there are 8 slots");
            let mounted = client.request_done(&ToAgent::MountVolume { slot, mount: volume.mount.clone() });
            mounted.map_err(|error| failed(&format!("mounting volume {}", volume.mount.name), error))?;
        }
        Ok(())
    }

    /// Restarts the container image's command in new children of one template, which have just got their variables. Also restarts
    /// the commands that were stopped for their mounts. Returns each child's warnings, or its error, for which it has been killed.
    ///
    /// Branches, snapshots and `--warm` servers are forked for the state in their memory, so variables restart none of them.
    pub fn restart_with_variables(&self, ids: &[MachineId], volumes: &[Volume]) -> Vec<Result<Vec<String>, NodeError>> {
        let has_command = ids.iter().find_map(|id| self.runs_image_command(*id).ok());
        if has_command == Some(false) && volumes.is_empty() {
            return ids.iter().map(|_| Ok(Vec::new())).collect();
        }

        let results = in_parallel(ids, |id| -> Result<Vec<String>, EngineError> {
            if has_command.map_or_else(|| self.runs_image_command(*id), Ok)? {
                self.stop_commands(*id)?;
            }
            let mut warnings = self.finish_mounts(*id, volumes)?;
            warnings.retain(|warning| !warning.contains(ROOT_MOUNT_NAME));
            Ok(warnings)
        });
        ids.iter().zip(results).map(|(id, result)| result.map_err(|error| self.end_failed(*id, error))).collect()
    }

    /// Whether a machine is a fork of a built template that has started its container image's command.
    fn runs_image_command(&self, id: MachineId) -> Result<bool, EngineError> {
        let built = self.known(id).filter(|machine| machine.readiness.as_ref().is_some_and(|readiness| readiness.was_gated));
        let Some(machine) = built else { return Ok(false) };

        let known = self.registry.image(&machine.image.to_string()).map(|image| image.runs_command).unwrap_or_default();
        if let Some(runs_command) = known.get() {
            return Ok(*runs_command);
        }
        let runs_command = self.ask_for_image_command(id)?;
        Ok(*known.get_or_init(|| runs_command))
    }

    fn ask_for_image_command(&self, id: MachineId) -> Result<bool, EngineError> {
        let child = Child { machines: self, id };
        let failed = |error: AgentError| guest_error("setting the variables", &error, &child.console());
        let mut client = BlockingClient::handshake(child.connect()?, MOUNT_TIMEOUT).map_err(failed)?;
        if !client.capabilities().map_err(failed)?.builds {
            return Ok(false);
        }

        let record = start::decode(&client.read_file(START_FILE).map_err(failed)?);
        Ok(record.is_some_and(|record| record.warm.program.is_some()))
    }

    /// Stops the template's commands until [`Self::finish_mounts`], by announcing a mount over the root, which concerns them all.
    fn stop_commands(&self, id: MachineId) -> Result<(), EngineError> {
        let child = Child { machines: self, id };
        let failed = |error: AgentError| guest_error("restarting the image's command", &error, &child.console());
        let mut client = BlockingClient::handshake(child.connect()?, MOUNT_TIMEOUT).map_err(failed)?;
        if !client.capabilities().map_err(failed)?.commands {
            let message = format!("the guest's agent is too old to pass variables to it: {REBUILD}");
            return Err(failed(AgentError::Failed(Failed { message, errno: 0 })));
        }

        let root = Mount {
            name: Name::parse(ROOT_MOUNT_NAME).expect("the name is valid"),
            path: "/".to_owned(),
            mode: Mode::ReadOnly,
            digest: Digest::of(b""),
            size: DiskSize::from_bytes(DiskSize::STEP).expect("the size is valid"),
            has_overlay: false,
        };
        client.request_done(&ToAgent::PrepareMounts(vec![root])).map_err(failed)
    }

    /// Restarts the commands that were stopped for a new machine's mounts, and waits until they are ready. Returns warnings
    /// about programs whose writes do not reach a volume.
    pub(super) fn finish_mounts(&self, id: MachineId, volumes: &[Volume]) -> Result<Vec<String>, EngineError> {
        let child = Child { machines: self, id };
        let failed = |error: AgentError| guest_error("restarting the template's commands", &error, &child.console());
        let mut client = BlockingClient::handshake(child.connect()?, MOUNT_TIMEOUT).map_err(failed)?;
        if !client.capabilities().map_err(failed)?.commands {
            return old_agents::finish_mounts(&mut client, volumes).map_err(failed);
        }
        let mut warnings: Vec<String> = Vec::new();
        let mut pids = Vec::new();
        client.send_all(&[ToAgent::FinishMounts]).map_err(failed)?;
        loop {
            match client.next_message().map_err(failed)? {
                FromAgent::Warning(text) if warnings.len() < WARNINGS_MAX => {
                    warnings.push(text.chars().filter(|one| !one.is_control()).take(TEXT_MAX).collect());
                }
                FromAgent::Started { pid } if pids.len() < COMMANDS_MAX => pids.push(pid),
                FromAgent::Done => break,
                other => return Err(failed(unexpected(&other))),
            }
        }
        if !pids.is_empty()
            && let Some(record) = start::decode(&client.read_file(START_FILE).map_err(failed)?)
            && let Some(check) = record.warm.readiness_check()
        {
            wait_until_ready(&child, &check, &pids, READY_TIMEOUT).map_err(|error| EngineError {
                message: format!("the template's command did not start again: {}", error.message),
                remedy: "check its variables, and the path, the files and the owner of its volumes".to_owned(),
                ..error
            })?;
        }
        Ok(warnings)
    }

    /// Has a machine that is about to be killed write everything to its persistent volumes. Later writes to them block.
    ///
    /// # Errors
    /// If the guest fails or takes too long. The volumes then keep what it has flushed before.
    pub fn flush_volumes(&self, id: MachineId) -> Result<(), EngineError> {
        // A pause has flushed them before it stopped the vCPUs, without which the agent cannot respond.
        let is_flushed = |machine: &Machine| machine.is_stopped && machine.lifecycle == Lifecycle::Pausing;
        if self.known(id).is_none_or(|machine| !machine.writes_to_volume() || is_flushed(&machine))
            || self.remains.is_rebooting(id)
        {
            return Ok(());
        }

        self.lift_rate_limits(id);
        let stream = self.engine.connect(id).map_err(|_| AgentError::Gone);
        let client = stream.and_then(|stream| BlockingClient::handshake(stream, FLUSH_TIMEOUT));
        client.and_then(|mut client| client.request_done(&ToAgent::FreezeVolumes)).map_err(|error| {
            let message = format!("machine {id} has lost what it wrote to its volumes since its last sync: {error}");
            tracing::warn!("{message}");
            let remedy =
                "check that the node's store has room (farfork store), and run `sync` before a machine ends".to_owned();
            EngineError { kind: ErrorKind::Refused, message, remedy }
        })
    }

    /// Lifts the limits on the disk and the CPU of a machine that is about to end on this node, so that they cannot make its
    /// last flush or its freeze time out.
    pub fn lift_rate_limits(&self, id: MachineId) {
        let limits = self.known(id).map(|machine| machine.terms.rate_limits);
        let Some(mut limits) = limits.filter(|limits| !limits.is_empty()) else { return };

        limits.cpu_millis = limits.cpu_millis.map(|millis| millis.max(FLUSH_CPU_MILLIS));
        limits.disk_bytes_per_second = limits.disk_bytes_per_second.and(Some(FLUSH_BYTES_PER_SECOND));
        if let Err(error) = self.engine.limit_rates(id, limits) {
            tracing::debug!(machine = %id, %error, "cannot lift the machine's rate limits; it has probably exited");
        }
    }

    /// Has a guest write its cached changes to its persistent volumes, and make no further ones. Call this just before its vCPUs
    /// are stopped; it does nothing once they are. An older agent only writes its changes.
    ///
    /// # Errors
    /// If the guest fails or takes too long. It then goes on as before.
    pub fn hold_volumes(&self, id: MachineId) -> Result<HeldVolumes, EngineError> {
        let Some(machine) = self.known(id).filter(|machine| machine.writes_to_volume() && !machine.is_stopped) else {
            return Ok(HeldVolumes { _connection: None });
        };

        self.lift_rate_limits(id);
        let stream = self.engine.connect(id).map_err(|_| AgentError::Gone);
        let held = stream.and_then(|stream| hold(stream, &machine));
        let limits = machine.terms.rate_limits;
        if !limits.is_empty()
            && let Err(error) = self.engine.limit_rates(id, limits)
        {
            tracing::debug!(machine = %id, %error, "cannot restore the machine's rate limits; it has probably exited");
        }

        let client =
            held.map_err(|error| guest_error(&format!("flushing the volumes of machine {id}"), &error, &self.console_of(id)))?;
        Ok(HeldVolumes { _connection: Some(client) })
    }

    /// Has a guest write its cached changes to its persistent volumes, so that their readers get them. It goes on writing.
    ///
    /// # Errors
    /// If the guest fails or takes too long.
    pub fn sync_volumes(&self, id: MachineId) -> Result<(), EngineError> {
        // A guest that is starting has written nothing, and one that was stopped or has ended cannot respond.
        let is_active = |machine: &Machine| machine.is_live() && !machine.is_starting() && !machine.is_stopped;
        let Some(machine) = self.known(id).filter(is_active) else { return Ok(()) };

        // Unlike holding them, this leaves an idle volume unchanged, so that its readers share one version.
        let stream = self.engine.connect(id).map_err(|_| AgentError::Gone);
        let client = stream.and_then(|stream| BlockingClient::handshake(stream, FLUSH_TIMEOUT));
        let result = match client.and_then(|mut client| old_agents::flush_volumes(&mut client, &machine)) {
            // A program may have moved a mount point.
            Err(AgentError::Failed(_)) => self.hold_volumes(id).map(drop),
            result => result
                .map_err(|error| guest_error(&format!("flushing the volumes of machine {id}"), &error, &self.console_of(id))),
        };
        if self.known(id).as_ref().is_some_and(is_active) { result } else { Ok(()) }
    }

    pub(super) fn console_of(&self, id: MachineId) -> Vec<u8> {
        self.engine.console(id).unwrap_or_default().0
    }

    /// Flushes the volumes of several machines, each in its own thread, so that no guest delays another. Returns the failures.
    pub fn flush_volumes_of(&self, ids: &[MachineId]) -> HashMap<MachineId, EngineError> {
        let writers = ids.iter().copied().filter(|id| self.known(*id).is_some_and(|machine| machine.writes_to_volume()));
        std::thread::scope(|scope| {
            let threads: Vec<_> = writers.map(|id| (id, scope.spawn(move || self.flush_volumes(id)))).collect();
            threads.into_iter().filter_map(|(id, thread)| Some((id, thread.join().ok()?.err()?))).collect()
        })
    }
}

/// A new machine whose commands are restarting.
struct Child<'a> {
    machines: &'a Machines,
    id: MachineId,
}

impl Parent for Child<'_> {
    fn connect(&self) -> Result<UnixStream, EngineError> {
        self.machines.engine.connect(self.id)
    }

    fn check(&self, step: &str) -> Result<(), EngineError> {
        match self.machines.known(self.id) {
            Some(machine) if machine.is_live() => Ok(()),
            _ => Err(guest_error(step, &AgentError::Gone, &self.console())),
        }
    }

    fn console(&self) -> Vec<u8> {
        self.machines.console_of(self.id)
    }
}

/// Returns the connection for which an agent holds its volumes.
fn hold(stream: UnixStream, machine: &Machine) -> Result<BlockingClient, AgentError> {
    let mut client = BlockingClient::handshake(stream, FLUSH_TIMEOUT)?;
    if client.capabilities()?.hot_volumes {
        client.request_done(&ToAgent::HoldVolumes)?;
    } else {
        old_agents::flush_volumes(&mut client, machine)?;
    }
    Ok(client)
}
