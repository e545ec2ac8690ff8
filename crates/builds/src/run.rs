//! Runs the command of a `RUN` step with its mounts.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use agent::build::{BuildRequest, DIRECTORY_PREFIX, DISK_STAGING, MEMORY_STAGING, Unpack};
use agent::client::GuestError;
use agent::protocol::{Exec, Exit, FromAgent};
use api::wire::BuildEvent;
use dockerfile::{Item, ItemKind, Mount, MountKind, Run, SCRIPT_PATH};
use machines::guest::{AgentError, TAIL_BYTES};
use node::guest::sigill::is_illegal_instruction;
use types::Digest;
use types::profile::AVX_HINT;

use crate::copy::{Archive, Files};
use crate::machine::Machine;
use crate::{Build, BuildError};

/// Name of the tenant's directory that has an archive for each cache mount.
pub(crate) const MOUNTS: &str = "mounts";
/// Maximum size of a cache mount that is kept, in bytes.
const MOUNT_BYTES_MAX: u64 = 2 << 30;
const HOSTS_FILE: &str = "/etc/hosts";

impl Build<'_> {
    /// Runs a step, ends the programs that it leaves, and removes its mounts. `sources` has the files of each bind mount and
    /// cache seed. Returns whether the machine has received a secret.
    pub(crate) async fn run(
        &self,
        machine: &Machine,
        run: &Run,
        sources: Vec<Files>,
        secrets: &BTreeMap<String, Vec<u8>>,
    ) -> Result<bool, BuildError> {
        let mut environment = [&run.proxies[..], &run.environment].concat();
        let (mut sources, mut caches, mut has_secrets) = (sources.into_iter(), Vec::new(), false);
        // An earlier step may have deleted it.
        if let Some(directory) = &run.directory {
            machine.create_directory(directory, None).await?;
        }
        for (index, mount) in run.mounts.iter().enumerate() {
            let (on_disk, in_memory) = (format!("{DISK_STAGING}/{index}"), format!("{MEMORY_STAGING}/{index}"));
            let source = match &mount.kind {
                MountKind::Memory => None,
                MountKind::Bind { .. } => {
                    let archive = self.archive(sources.next().expect("each bind mount has a source").location).await?;
                    machine.unpack(Unpack { destination: on_disk.clone(), ..Unpack::default() }, archive).await?;
                    Some(on_disk)
                }
                MountKind::Cache { id, seed } => {
                    // As in BuildKit, another seed starts another cache.
                    let seed = seed.as_ref().map(|(_, path)| (path, sources.next().expect("each seed has a source")));
                    let key = seed.as_ref().map_or_else(|| id.clone(), |(path, files)| format!("{id}\0{path}\0{}", files.hash));
                    let saved = self.directory(MOUNTS)?.join(Digest::of(key.as_bytes()).to_string());
                    self.restore_cache(machine, mount, seed.map(|(_, files)| files), &saved, &on_disk).await?;
                    caches.extend((!mount.is_read_only).then(|| (id, saved, on_disk.clone())));
                    Some(on_disk)
                }
                MountKind::Secret { id, variable, is_required } => {
                    let Some(secret) = secrets.get(id) else {
                        let (message, remedy) =
                            (format!("the secret {id} is required"), format!("pass --secret id={id},src=FILE"));
                        if *is_required { return Err(BuildError::Invalid { message, remedy }) } else { continue }
                    };
                    has_secrets = true;
                    environment.extend(variable.clone().map(|name| (name, String::from_utf8_lossy(secret).into_owned())));
                    self.write_secret(machine, mount, secret, &in_memory).await?;
                    Some(in_memory)
                }
            };
            if let Some(target) = mount.target.clone() {
                machine.request(BuildRequest::Mount { source, target, is_read_only: mount.is_read_only }).await?;
            }
        }
        if !self.options.hosts.is_empty() {
            self.mount_hosts(machine).await?;
        }
        if let Some(script) = &run.script {
            let archive =
                Archive::new(self.builds.build_file()?).of_file("script", 0o755, script.len() as u64, script.as_bytes());
            machine.unpack(Unpack { destination: SCRIPT_PATH.to_owned(), ..Unpack::default() }, archive?).await?;
        }
        let Run { arguments, directory, user, .. } = run.clone();
        let outcome = self.execute(machine, Exec { arguments, environment, directory, user, ..Exec::default() }).await;
        if outcome.is_err() && !machine.is_connected && run.has_network && !self.options.no_network {
            self.warn(
                "the step had no internet access, because the node that ran it has neither --guest-router nor --guest-nat"
                    .to_owned(),
            );
        }
        outcome?;
        machine.shut_down().await?;
        for (id, saved, directory) in caches {
            self.save_cache(machine, id, saved, directory).await?;
        }
        machine.request(BuildRequest::Unmount).await?;
        Ok(has_secrets)
    }

    /// Runs a program, which must exit with status 0, and sends its output to the log.
    pub(crate) async fn execute(&self, machine: &Machine, program: Exec) -> Result<(), BuildError> {
        let mut agent = machine.connect().await?;
        let arguments = program.arguments.clone();
        agent.run(program, false).await?;

        let mut tail = Vec::new();
        let mut unsent = [Vec::new(), Vec::new()];
        loop {
            let message = agent.receiver.receive().await?;
            let is_apart = self.options.is_for_containers && matches!(message, FromAgent::Stderr(_));
            match message {
                FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) => {
                    tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
                    tail.extend(&bytes);
                    let text = types::text::decode_chunk(&mut unsent[usize::from(is_apart)], &bytes);
                    (self.log)(if is_apart { BuildEvent::ErrorOutput(text) } else { BuildEvent::Output(text) });
                }
                FromAgent::Exited(Exit::Status(0)) => return Ok(()),
                FromAgent::Exited(exit) => {
                    if is_illegal_instruction(exit) && self.builds.local.service().machines().lacks_avx(machine.id) {
                        self.warn(AVX_HINT.to_owned());
                    }
                    if self.options.is_for_containers {
                        let status = match exit {
                            Exit::Status(status) => status,
                            Exit::Signal(signal) => signal.saturating_add(128),
                        };
                        (self.log)(BuildEvent::CommandFailed { arguments, status });
                    }
                    return Err(AgentError::program(exit, &tail).into());
                }
                _ => return Err(GuestError::Unexpected.into()),
            }
        }
    }

    /// Covers /etc/hosts with a copy that has the build's further lines.
    async fn mount_hosts(&self, machine: &Machine) -> Result<(), BuildError> {
        let mut content = machine.read_file(HOSTS_FILE).await?;
        content.extend(format!("\n{}\n", self.options.hosts.join("\n")).bytes());

        let copy = format!("{MEMORY_STAGING}/hosts");
        let archive = Archive::new(self.builds.build_file()?).of_file("hosts", 0o644, content.len() as u64, &content[..])?;
        machine.unpack(Unpack { destination: copy.clone(), ..Unpack::default() }, archive).await?;
        machine.request(BuildRequest::Mount { source: Some(copy), target: HOSTS_FILE.to_owned(), is_read_only: false }).await
    }

    async fn write_secret(&self, machine: &Machine, mount: &Mount, secret: &[u8], path: &str) -> Result<(), BuildError> {
        // The archive is in memory, so that the secret never reaches the node's disk.
        let memory = rustix::fs::memfd_create("secret", rustix::fs::MemfdFlags::CLOEXEC).map_err(io::Error::from)?;
        let archive = Archive::new(memory.into()).of_file("secret", mount.mode, secret.len() as u64, secret)?;
        machine.unpack(Unpack { destination: path.to_owned(), owner: owner_of(mount), ..Unpack::default() }, archive).await
    }

    async fn restore_cache(
        &self,
        machine: &Machine,
        mount: &Mount,
        seed: Option<Files>,
        saved: &Path,
        directory: &str,
    ) -> Result<(), BuildError> {
        let options = Unpack { destination: directory.to_owned(), ..Unpack::default() };
        // A seed brings the directory's owner and mode.
        if seed.is_none() {
            let mut empty = Archive::new(self.builds.build_file()?);
            let item = Item { kind: ItemKind::Directory, mode: mount.mode, modified: 0 };
            empty.add(Path::new(DIRECTORY_PREFIX), &item, io::empty())?;
            machine.unpack(Unpack { owner: owner_of(mount), ..options.clone() }, empty.finish()?).await?;
        }
        let archive = match (File::open(saved), seed) {
            (Ok(archive), _) => archive,
            (Err(error), _) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            (Err(_), Some(seed)) => self.archive(seed.location).await?,
            (Err(_), None) => return Ok(()),
        };
        machine.unpack(options, archive).await
    }

    /// Replaces the archive of a cache mount. Of concurrent steps, the last to finish wins.
    async fn save_cache(&self, machine: &Machine, id: &str, saved: PathBuf, directory: String) -> Result<(), BuildError> {
        let new = tempfile::NamedTempFile::new_in(self.directory(MOUNTS)?)?;
        if !machine.pack(vec![directory], new.as_file(), MOUNT_BYTES_MAX).await? {
            self.warn(format!("the cache {id} is larger than {} GiB, and is not kept", MOUNT_BYTES_MAX >> 30));
            return Ok(());
        }
        super::blocking(move || {
            new.as_file().sync_all()?;
            Ok(new.persist(saved).map(drop).map_err(|failure| failure.error)?)
        })
        .await
    }
}

fn owner_of(mount: &Mount) -> Option<String> {
    Some(format!("{}:{}", mount.owner.0, mount.owner.1))
}
