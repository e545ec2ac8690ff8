//! The forks in which a build's steps run. Their guests are not trusted, so everything that they send is bounded.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::Seek;
use std::sync::Arc;

use agent::build::{BuildRequest, IMAGE_FILE, START_FILE, Unpack};
use agent::client::GuestError;
use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::FileOperation;
use api::ErrorCode;
use api::rules::BUILD_LABEL;
use api::wire::{Egress, ForkRequest, ForkSource, Purpose, Terms};
use dockerfile::Config;
use machines::guest::{Agent, file_request, send_content, write_file};
use membership::OperationError;
use node::guest::start::{self, Start};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use types::{Digest, FullName, MachineId};

use crate::boot::ALLOW_ALL;
use crate::cache::{Layer, Slot};
use crate::{Build, BuildError, Builds, uncancelled};

/// The directories for users' files that may be in a guest's memory.
const MEMORY_DIRECTORIES: [&str; 2] = ["/tmp", "/dev/shm"];
/// Maximum size of a file that is read from a guest, in bytes.
const RECORD_BYTES_MAX: u64 = 4 << 20;
/// Maximum total size of the files behind the facts that are kept in memory, in bytes.
const KNOWN_BYTES_MAX: usize = 32 << 20;

/// The facts of images by digest, with the size of the files that they were read from.
pub(crate) type KnownFacts = Mutex<(HashMap<Digest, Arc<Facts>>, usize)>;

/// What a build needs to know about a template.
pub(crate) struct Facts {
    pub(crate) memory_bytes: u64,
    pub(crate) vcpus: u8,
    pub(crate) disk_bytes: u64,
    pub(crate) image: Option<ImageRecord>,
    pub(crate) start: Option<Start>,
    pub(crate) has_warm_script: bool,
    pub(crate) agent_revision: u16,
    /// A file that a snapshot has only in its memory, if there is one.
    pub(crate) memory_file: Option<String>,
}

/// The content of [`IMAGE_FILE`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ImageRecord {
    pub(crate) format: u32,
    /// Digest of the image's manifest; empty unless it was pulled.
    pub(crate) digest: String,
    pub(crate) config: Config,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Network {
    None,
    /// Internet access if the node has NAT.
    IfOffered,
    /// The node's guest network, with or without NAT.
    Required,
}

/// A machine on this node. It is killed on drop.
pub(crate) struct Machine {
    /// `None` once the machine has been killed.
    builds: Option<Arc<Builds>>,
    pub(crate) id: MachineId,
    /// Digest of the image that it was forked from.
    digest: Option<String>,
    pub(crate) memory_bytes: u64,
    pub(crate) vcpus: u8,
    pub(crate) disk_bytes: u64,
    pub(crate) is_connected: bool,
}

impl Build<'_> {
    /// Forks a layer. Fails with [`BuildError::Replaced`] if its name no longer points at its image.
    pub(crate) async fn fork(&self, layer: &Layer, network: Network) -> Result<Machine, BuildError> {
        let forked = self.fork_template(&layer.name, &layer.name, network).await;
        let machine = forked.map_err(|error| self.builds.unless_replaced(layer, BuildError::Fork(error)))?;
        if machine.digest.as_ref().is_some_and(|digest| *digest != layer.digest.to_string()) {
            return Err(BuildError::Replaced(layer.name.clone()));
        }
        Ok(machine)
    }

    /// Forks a template on this node. `label` is the value of the machine's [`BUILD_LABEL`].
    pub(crate) async fn fork_template(
        &self,
        name: &FullName,
        label: &FullName,
        network: Network,
    ) -> Result<Machine, OperationError> {
        let builds = self.builds.clone();
        let caller = self.caller.clone();
        let terms = Terms {
            labels: BTreeMap::from([(BUILD_LABEL.to_owned(), label.to_string())]),
            lifetime_ms: self.options.timeout.map(|timeout| timeout.as_secs() * 1000),
            egress: (network == Network::IfOffered).then(Egress::default),
            ..Terms::default()
        };
        let request = ForkRequest {
            on: builds.local.member().is_ok().then(|| builds.local.id().to_string()),
            network: network == Network::Required,
            terms,
            child_purpose: Purpose::Build,
            ..ForkRequest::of(ForkSource::Template(name.to_string()))
        };
        // If the build is cancelled meanwhile, the task drops its result, which kills the machine.
        uncancelled(async move {
            let mut forked = builds.forks.fork(&caller, request).await?;
            let child = forked.children.pop().expect("a fork that succeeds has started a child");
            Ok(Machine {
                builds: Some(builds),
                id: child.id,
                digest: forked.image.digest,
                memory_bytes: forked.image.memory_bytes,
                vcpus: forked.image.vcpus,
                disk_bytes: forked.image.disk_bytes.unwrap_or(0),
                is_connected: child.address.is_some(),
            })
        })
        .await
    }

    /// Returns the facts of a template. The first call for an image reads them from a fork.
    pub(crate) async fn facts(&self, layer: &Layer) -> Result<Arc<Facts>, BuildError> {
        let known = &self.builds.facts;
        if let Some(facts) = known.lock().0.get(&layer.digest) {
            return Ok(Arc::clone(facts));
        }
        let machine = self.fork(layer, Network::None).await?;
        let (image, start) = (machine.read_file(IMAGE_FILE).await?, machine.read_file(START_FILE).await?);
        let record = serde_json::from_slice::<ImageRecord>(&image).ok();
        let agent_revision = machine.connect().await?.capabilities().await?.revision;
        let facts = Arc::new(Facts {
            agent_revision,
            memory_bytes: machine.memory_bytes,
            vcpus: machine.vcpus,
            disk_bytes: machine.disk_bytes,
            image: record.filter(|record| record.format == rootfs::helper::IMAGE_FORMAT),
            start: start::decode(&start),
            has_warm_script: !machine.read_file(start::WARM_SCRIPT).await?.is_empty(),
            memory_file: if machine.is_from_snapshot() { machine.find_memory_file().await? } else { None },
        });
        machine.end().await;
        let mut known = known.lock();
        if known.1 > KNOWN_BYTES_MAX {
            *known = Default::default();
        }
        known.1 += size_of::<Facts>() + image.len() + start.len();
        known.0.insert(layer.digest, Arc::clone(&facts));
        Ok(facts)
    }

    /// Seals a machine, and saves it with its memory as an entry.
    pub(crate) async fn snapshot(&self, slot: Slot, machine: Machine) -> Result<Layer, BuildError> {
        machine.connect().await?.round_trip(&ToAgent::Gate(ALLOW_ALL)).await?;
        let (builds, caller) = (self.builds.clone(), self.caller.clone());
        uncancelled(async move {
            let saved = builds.templates.snapshot(&caller, &machine.id.to_string(), slot.name.name.clone(), true).await;
            machine.end().await;
            builds.saved_layer(&slot, saved.map(drop)).await
        })
        .await
    }
}

impl Machine {
    pub(crate) async fn connect(&self) -> Result<Agent, BuildError> {
        let stream = self.builds().machines.connect_to_agent(self.id).await.map_err(|error| match error.api_code() {
            ErrorCode::Ended | ErrorCode::UnknownMachine => BuildError::MachineExited,
            _ => BuildError::Operation(error),
        })?;
        stream.set_nonblocking(true)?;
        Ok(Agent::handshake(Box::new(tokio::net::UnixStream::from_std(stream)?)).await?)
    }

    /// Returns the memory in bytes that the machine has written since its fork.
    pub(crate) async fn private_bytes(&self) -> Result<u64, BuildError> {
        let id = self.id;
        let view = self.builds().local.host().run_read_only(move |service| service.machines().machine(id)).await?;
        Ok(view.usage.map_or(0, |usage| usage.private_bytes))
    }

    pub(crate) async fn request(&self, request: BuildRequest) -> Result<(), BuildError> {
        Ok(self.connect().await?.round_trip(&ToAgent::Build(request)).await.map(drop)?)
    }

    /// Ends all programs, and syncs the disk.
    pub(crate) async fn shut_down(&self) -> Result<(), BuildError> {
        Ok(self.connect().await?.round_trip(&ToAgent::Shutdown).await.map(drop)?)
    }

    pub(crate) async fn unpack(&self, options: Unpack, mut archive: File) -> Result<(), BuildError> {
        archive.rewind()?;
        let (request, content) = (ToAgent::Build(BuildRequest::Unpack(options)), tokio::fs::File::from_std(archive));
        Ok(send_content(&mut self.connect().await?, &request, content).await.map(drop)?)
    }

    /// Creates a directory and its parents, unless they exist. The new ones belong to `owner`, by default root.
    pub(crate) async fn create_directory(&self, path: &str, owner: Option<String>) -> Result<(), BuildError> {
        let options = Unpack { destination: format!("/{}/", path.trim_matches('/')), owner, ..Unpack::default() };
        let request = ToAgent::Build(BuildRequest::Unpack(options));
        Ok(send_content(&mut self.connect().await?, &request, tokio::io::empty()).await.map(drop)?)
    }

    /// Writes an archive of the files that match the patterns to `to`. Returns `false` if it is larger than `bytes_max`.
    pub(crate) async fn pack(&self, patterns: Vec<String>, to: &File, bytes_max: u64) -> Result<bool, BuildError> {
        let mut to = tokio::io::BufWriter::with_capacity(1 << 20, tokio::fs::File::from_std(to.try_clone()?));
        receive(&mut self.connect().await?, &ToAgent::Build(BuildRequest::Pack(patterns)), &mut to, bytes_max).await
    }

    pub(crate) async fn write_file(&self, path: &str, content: &[u8]) -> Result<(), BuildError> {
        let request = file_request("0", path, FileOperation::Write { attributes: Vec::new() });
        Ok(write_file(&mut self.connect().await?, &request, content).await.map(drop)?)
    }

    /// Returns the content of a file. It is empty if the file is missing or too large, or the agent is too old.
    pub(crate) async fn read_file(&self, path: &str) -> Result<Vec<u8>, BuildError> {
        let (mut agent, mut content) = (self.connect().await?, Vec::new());
        if !agent.capabilities().await?.sandbox {
            return Ok(content);
        }
        match receive(&mut agent, &file_request("0", path, FileOperation::Read), &mut content, RECORD_BYTES_MAX).await {
            Ok(true) => Ok(content),
            Ok(false) | Err(BuildError::Agent(_)) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// A build seals its template, whereas a snapshot is of a running machine.
    fn is_from_snapshot(&self) -> bool {
        let readiness = self.builds().local.machine(self.id).ok().and_then(|machine| machine.readiness);
        readiness.is_some_and(|readiness| !readiness.was_gated)
    }

    /// Returns the path of a file that is not on the disk, if there is one.
    async fn find_memory_file(&self) -> Result<Option<String>, BuildError> {
        let mut agent = self.connect().await?;
        if !agent.capabilities().await?.sandbox {
            return Ok(None);
        }

        // With room on the disk, /tmp is no mount of its own.
        let mounts = String::from_utf8_lossy(&self.read_file("/proc/mounts").await?).into_owned();
        for directory in MEMORY_DIRECTORIES {
            if !["tmpfs", "overlay"].iter().any(|kind| mounts.contains(&format!(" {directory} {kind} "))) {
                continue;
            }
            match agent.round_trip(&file_request("0", directory, FileOperation::List { depth: 1 })).await {
                Ok(FromAgent::File(entry)) => return Ok(Some(format!("{:.200}", entry.path))),
                // The directory is empty, or does not exist.
                Ok(_) | Err(GuestError::Failed(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Kills the machine, and waits until it is gone.
    pub(crate) async fn end(mut self) {
        if let Some(builds) = self.builds.take() {
            tokio::spawn(kill(builds, self.id)).await.unwrap_or_default();
        }
    }

    fn builds(&self) -> &Arc<Builds> {
        self.builds.as_ref().expect("only the end of a machine takes its builds")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let (Some(builds), Ok(runtime)) = (self.builds.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(kill(builds, self.id));
        }
    }
}

async fn kill(builds: Arc<Builds>, machine: MachineId) {
    // The kill fails only if the machine has exited, or the node is stopping.
    let killed = builds.local.host().work(move |service| service.machines().kill_one(machine)).await;
    if let Err(error) = killed {
        tracing::debug!(%machine, %error, "cannot kill the build machine");
    }
}

/// Sends a request, and writes the data of its response to `to`. Returns `false` if there is more than `bytes_max`.
async fn receive(
    agent: &mut Agent,
    request: &ToAgent,
    to: &mut (impl AsyncWrite + Unpin),
    mut bytes_max: u64,
) -> Result<bool, BuildError> {
    agent.sender.send(request).await?;
    loop {
        match agent.receiver.receive().await? {
            FromAgent::Data(piece) if piece.len() as u64 > bytes_max => return Ok(false),
            FromAgent::Data(piece) => {
                bytes_max -= piece.len() as u64;
                to.write_all(&piece).await?;
            }
            FromAgent::File(_) => {}
            FromAgent::Done => return Ok(to.flush().await.map(|()| true)?),
            _ => return Err(GuestError::Unexpected.into()),
        }
    }
}
