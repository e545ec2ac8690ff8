//! Entries that are made by booting a disk. A boot drops the memory of earlier steps, and may change the machine's size.

use std::fs::{self, File};
use std::mem::DropGuard;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use agent::build::{BUILD_MODE, CONTAINER_MODE, ENVIRONMENT_FILE, IMAGE_FILE, MULTILINE_FILE};
use agent::protocol::{Exec, GateRules, ImageDefaults};
use api::ErrorCode;
use api::wire::{BuildEvent, BuildStart, ModelChoice};
use dockerfile::Config;
use membership::OperationError;
use node::NodeError;
use node::guest::start::{Start, add_warm_script};
use node::guest::template::{BuildSpec, Root, WarmUp};
use node::kept::KeptDisk;
use parking_lot::Mutex;
use rootfs::boot_files::{self, BootFiles};
use serde::Serialize;
use types::profile::X86_64_V3;
use types::{Digest, DiskSize, FullName, ImageId, MemorySize};

use crate::cache::{Claim, Layer, Slot};
use crate::machine::{ImageRecord, Machine, Network};
use crate::{Build, BuildError, Builds, blocking, uncancelled};

/// RAM of the machines that run a Dockerfile's steps, unless the template gets more.
pub(crate) const BUILD_MEMORY_BYTES: u64 = 2 << 30;
pub(crate) const STAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for each stage of the boot of a kept disk.
const KEPT_STAGE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which an optional health check is repeated.
const OPTIONAL_HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const ALLOW_ALL: GateRules = GateRules { allow_connections: true, allow_secrets: true };

/// The boot files with their hash, and the file metadata for which both are valid.
pub(crate) type KnownBoot = Mutex<Option<(String, Arc<(BootFiles, Digest)>)>>;

/// The disk that is booted.
pub(crate) enum Disk {
    /// An ext4 file system.
    File(File),
    /// The disk of a machine that has [shut down](Machine::shut_down).
    Of(Machine),
}

/// Settings for booting and sealing a disk. They are part of the entry's key.
#[derive(Clone, Serialize)]
pub(crate) struct Boot {
    memory_bytes: u64,
    #[serde(skip_serializing_if = "is_one")]
    vcpus: u8,
    disk_bytes: Option<u64>,
    is_for_steps: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_for_containers: bool,
    warm: WarmUp,
    network: bool,
    rules: GateRules,
    is_health_optional: bool,
    #[serde(skip)]
    deadline: Duration,
}

/// A single vCPU is left out of keys, so that they match the entries of earlier versions.
fn is_one(vcpus: &u8) -> bool {
    *vcpus == 1
}

/// Describes a machine's size in a build's log.
pub(crate) fn size_text(memory_bytes: u64, vcpus: u8) -> String {
    let mib = memory_bytes >> 20;
    if vcpus == 1 { format!("{mib} MiB") } else { format!("{mib} MiB and {vcpus} vCPUs") }
}

impl Boot {
    /// Boots a machine for build steps, in which nothing runs.
    pub(crate) fn for_steps(memory_bytes: u64, vcpus: u8) -> Self {
        let warm = WarmUp { of_image: Some(ImageDefaults::default()), ..WarmUp::default() };
        Self {
            memory_bytes,
            vcpus,
            disk_bytes: None,
            is_for_steps: true,
            is_for_containers: false,
            warm,
            network: false,
            rules: ALLOW_ALL,
            is_health_optional: false,
            deadline: STAGE_TIMEOUT,
        }
    }

    fn kernel_arguments(&self) -> String {
        if self.is_for_steps {
            format!("{BUILD_MODE}=1")
        } else if self.is_for_containers {
            format!("{CONTAINER_MODE}=1")
        } else {
            String::new()
        }
    }
}

impl Build<'_> {
    /// Returns what identifies the kernel, the agent and the CPU that this build boots with.
    pub(crate) async fn platform(&self) -> Result<String, BuildError> {
        let files = self.builds.boot_files().await?.1;
        Ok(match self.builds.cpu_model(self.options.cpu_model) {
            ModelChoice::Portable => format!("{files} portable"),
            ModelChoice::PortableV3 => format!("{files} {X86_64_V3}"),
            ModelChoice::Host => format!("{files} {:?}", self.builds.local.service().cpu()),
        })
    }

    /// Boots a disk, and saves the sealed machine as an entry.
    pub(crate) async fn boot(&self, slot: Slot, disk: Disk, boot: Boot) -> Result<Layer, BuildError> {
        (self.log)(BuildEvent::Progress("booting".to_owned()));
        let files = self.builds.boot_files().await?;
        // Cancels the boot when its build is dropped.
        let cancel = DropGuard::new(Arc::<AtomicBool>::default(), |flag| flag.store(true, Ordering::Relaxed));
        let mut spec = BuildSpec {
            kernel: files.0.kernel.clone(),
            initrd: files.0.initrd.clone(),
            root: match &disk {
                Disk::File(file) => Root::File(format!("/proc/self/fd/{}", file.as_raw_fd()).into()),
                Disk::Of(machine) => Root::Machine(machine.id),
            },
            memory: MemorySize::from_bytes(boot.memory_bytes).map_err(NodeError::from)?,
            vcpus: boot.vcpus,
            cpu_model: self.options.cpu_model,
            disk: boot.disk_bytes.map(DiskSize::from_bytes).transpose().map_err(NodeError::Disk)?,
            network: boot.network,
            kernel_arguments: boot.kernel_arguments(),
            warm: boot.warm,
            rules: boot.rules,
            deadline: boot.deadline,
            is_cancelled: Arc::clone(&cancel),
        };
        let builds = self.builds.clone();
        let booting = uncancelled(async move {
            let (mut built, mut warning) = (builds.boot_template(&slot.name, spec.clone()).await, None);
            if boot.is_health_optional && built.as_ref().is_err_and(|error| error.api_code() == ErrorCode::Guest) {
                spec.warm.health_check = None;
                let failed = std::mem::replace(&mut built, builds.boot_template(&slot.name, spec).await);
                warning = failed.err().map(|error| format!("the image's health check did not pass: {error}"));
            }
            match disk {
                Disk::Of(machine) => machine.end().await,
                // Freeing a large file takes time, for which the build need not wait.
                Disk::File(file) => drop(tokio::task::spawn_blocking(move || drop(file))),
            }
            drop(files);
            Ok::<_, BuildError>((builds.saved_layer(&slot, built).await?, warning))
        });
        let (layer, warning) = booting.await?;
        warning.into_iter().for_each(|text| self.warn(text));
        Ok(layer)
    }

    /// Returns the entry that is made by writing an image's `settings` to the disk of a layer, and booting that disk.
    pub(crate) async fn reboot(
        &self,
        step: &str,
        layer: &Layer,
        boot: Boot,
        settings: Option<&Config>,
    ) -> Result<Layer, BuildError> {
        let key = ("boot", layer.digest.to_string(), &boot, settings, self.builds.boot_files().await?.1.to_string());
        let is_forced = self.options.no_cache && boot.warm.command.is_some();
        let slot = match self.claim(step, &key, is_forced).await? {
            Claim::Hit(layer) => return Ok(layer),
            Claim::Miss(slot) => slot,
        };
        let machine = self.fork(layer, Network::None).await?;
        for (path, content) in settings.into_iter().flat_map(settings_files) {
            machine.write_file(path, content.as_bytes()).await?;
        }
        for path in settings.iter().flat_map(|settings| settings.volumes.keys().cloned().chain(settings.directory())) {
            machine.create_directory(&path, None).await?;
        }
        machine.shut_down().await?;
        self.boot(slot, Disk::Of(machine), boot).await
    }

    /// Makes the template that users fork from the last entry of a build. `is_changed` says that `config` is not the base
    /// image's.
    pub(crate) async fn finish(
        &self,
        layer: &Layer,
        config: &Config,
        is_changed: bool,
        start: &BuildStart,
    ) -> Result<Layer, BuildError> {
        let (directory, user) = (config.directory(), config.user());
        let as_image = |arguments| Exec { arguments, directory: directory.clone(), user: user.clone(), ..Exec::default() };
        let has_command = !start.no_command && start.warm.is_none() && start.main.is_none();
        let program = Some(config.command()).filter(|command| has_command && !command.is_empty()).map(as_image);
        let warm = WarmUp {
            of_image: Some(ImageDefaults { directory: directory.clone(), user: user.clone() }),
            command: start.warm.clone(),
            health_check: config.health_command().filter(|_| program.is_some()).map(as_image),
            program,
            ready: start.ready.clone(),
            main: start.main.clone(),
            unstarted: None,
        };
        let (memory_bytes, vcpus) =
            (self.options.memory_bytes.unwrap_or(api::rules::IMAGE_MEMORY_BYTES), self.options.vcpus.unwrap_or(1));
        let is_health_optional = self.options.is_for_fork && warm.health_check.is_some() && warm.ready.is_none();
        let timeout = if is_health_optional { OPTIONAL_HEALTH_TIMEOUT } else { STAGE_TIMEOUT };
        let boot = Boot {
            is_for_steps: false,
            is_for_containers: self.options.is_for_containers,
            is_health_optional,
            warm,
            network: start.network,
            rules: GateRules { allow_connections: start.allow_connections, allow_secrets: start.allow_secrets },
            deadline: start.deadline_ms.map_or(timeout, Duration::from_millis),
            ..Boot::for_steps(memory_bytes, vcpus)
        };

        let step = format!("start with {}", size_text(memory_bytes, vcpus));
        let settings = is_changed.then_some(config);
        let cause = match self.reboot(&step, layer, boot.clone(), settings).await {
            Err(BuildError::Operation(cause)) if cause.api_code() == ErrorCode::ProgramNotStarted => cause,
            started => return started,
        };
        if self.options.is_for_fork {
            return Err(BuildError::ImageCommand(cause));
        }
        if boot.warm.ready.is_some() || boot.warm.health_check.is_some() {
            return Err(BuildError::Operation(cause));
        }

        // As in Docker, such an image can be built, and can run other programs. The entry has another key, so that the cache
        // never hides the failure.
        self.warn(format!("the template runs nothing, because its image's command could not be started: {cause}"));
        let mut idle = boot;
        idle.warm.unstarted = idle.warm.program.take();
        self.reboot(&step, layer, idle, settings).await
    }

    /// Returns a template with the build's sizes: the template itself if it has them, or else its disk, booted again. For
    /// containers it is booted again in any case, and without its programs.
    pub(crate) async fn resize(
        &self,
        template: Layer,
        memory_bytes: Option<u64>,
        vcpus: Option<u8>,
    ) -> Result<Layer, BuildError> {
        let facts = self.facts(&template).await?;
        let (memory_bytes, vcpus) = (memory_bytes.unwrap_or(facts.memory_bytes), vcpus.unwrap_or(facts.vcpus));
        let disk_bytes = self.options.disk_bytes.filter(|bytes| *bytes != facts.disk_bytes);
        let is_for_containers = self.options.is_for_containers;
        if (memory_bytes, vcpus) == (facts.memory_bytes, facts.vcpus) && disk_bytes.is_none() && !is_for_containers {
            return Ok(template);
        }
        if disk_bytes.is_some_and(|bytes| bytes < facts.disk_bytes) {
            let message = format!("the disk of {} has {} MiB, and cannot shrink", template.name, facts.disk_bytes >> 20);
            return Err(BuildError::Invalid { message, remedy: "omit the disk size: unused space costs nothing".to_owned() });
        }

        let step = format!("start {} with {}", template.name, size_text(memory_bytes, vcpus));
        let mut boot = Boot { disk_bytes, is_for_steps: false, is_for_containers, ..Boot::for_steps(memory_bytes, vcpus) };
        if is_for_containers {
            boot.warm.of_image = Some(facts.start.as_ref().and_then(|start| start.warm.of_image.clone()).unwrap_or_default());
            return self.reboot(&step, &template, boot, None).await;
        }

        if let Some(file) = &facts.memory_file {
            let message = format!("snapshot {} has {file:?} only in its memory, which another size would lose", template.name);
            let remedy = "keep the size, or move the files of /tmp and /dev/shm to the disk and take a new snapshot".to_owned();
            return Err(BuildError::Invalid { message, remedy });
        }

        let Start { mut warm, network } = facts.start.clone().unwrap_or_else(|| {
            self.warn(format!("{} has no record of its programs, so nothing runs in it; build it again", template.name));
            Start::default()
        });
        if facts.has_warm_script {
            add_warm_script(&mut warm);
        }
        self.reboot(&step, &template, Boot { warm, network, ..boot }, None).await
    }
}

/// Returns the paths and contents of the files from which the agent and later builds read an image's settings.
fn settings_files(config: &Config) -> Vec<(&'static str, String)> {
    let variables = |is_multiline: bool, end: &str| {
        config
            .env
            .iter()
            .filter(|variable| variable.contains('\n') == is_multiline)
            .flat_map(|variable| [variable, end])
            .collect()
    };
    let record = ImageRecord { format: rootfs::helper::IMAGE_FORMAT, digest: String::new(), config: config.clone() };
    let record = serde_json::to_string(&record).expect("serializing plain data cannot fail");
    vec![(ENVIRONMENT_FILE, variables(false, "\n")), (MULTILINE_FILE, variables(true, "\0")), (IMAGE_FILE, record)]
}

impl Builds {
    /// Boots a machine's kept disk with this node's kernel and agent. Returns the sealed machine as an image in memory.
    ///
    /// # Errors
    /// Fails if this node has no guest files, or the disk does not boot.
    pub async fn boot_kept(
        &self,
        kept: KeptDisk,
        starts_programs: bool,
        is_cancelled: Arc<AtomicBool>,
    ) -> Result<ImageId, OperationError> {
        let files = self.boot_files().await.map_err(|error| {
            let (code, remedy) = error.code_and_remedy();
            OperationError::new(code, error.to_string(), remedy)
        })?;

        let booting = self.local.host().work(move |service| {
            let spec = BuildSpec {
                kernel: files.0.kernel.clone(),
                initrd: files.0.initrd.clone(),
                root: Root::Kept(Box::new(kept.open(service.images().store(), starts_programs)?)),
                memory: MemorySize::from_bytes(kept.record.memory_bytes)?,
                vcpus: kept.record.vcpus,
                cpu_model: ModelChoice::Host,
                disk: None,
                network: starts_programs && kept.record.is_connected,
                kernel_arguments: String::new(),
                warm: WarmUp::default(),
                rules: ALLOW_ALL,
                deadline: KEPT_STAGE_TIMEOUT,
                is_cancelled,
            };
            service.images().build_unnamed(&kept.record.tenant, &spec)
        });
        Ok(booting.await?)
    }

    async fn boot_files(&self) -> Result<Arc<(BootFiles, Digest)>, BuildError> {
        let directory = self.build_settings()?.guests.clone();
        let known = &self.boot;
        let stamp = |name: &str| fs::metadata(directory.join(name)).ok().map(|file| (file.len(), file.modified().ok()));
        let stamp = format!("{:?} {:?}", directory.canonicalize().ok(), boot_files::NAMES.map(stamp));
        if let Some((_, files)) = known.lock().as_ref().filter(|(of, _)| *of == stamp) {
            return Ok(Arc::clone(files));
        }
        let finding = blocking(move || {
            let files = BootFiles::find(&directory, None, None)?.unlinked();
            let digest = Digest::of(&[fs::read(&files.kernel)?, fs::read(&files.initrd)?].concat());
            Ok(Arc::new((files, digest)))
        });
        let files = finding.await?;
        *known.lock() = Some((stamp, Arc::clone(&files)));
        Ok(files)
    }

    /// Returns the CPU model that a build gets on this node.
    fn cpu_model(&self, asked: ModelChoice) -> ModelChoice {
        match self.settings.get() {
            Some(settings) if asked.is_host() => settings.default_cpu_model,
            _ => asked,
        }
    }

    /// Boots a kernel and a root file system on this node, and saves the sealed machine under a name.
    pub(crate) async fn boot_template(&self, name: &FullName, spec: BuildSpec) -> Result<(), OperationError> {
        let spec = BuildSpec { cpu_model: self.cpu_model(spec.cpu_model), ..spec };
        let _permit = self.quotas.admit_boot(&name.tenant, &spec).await?;
        let named = name.clone();
        self.templates.make_template(name, move |service| service.images().build_template(&named, &spec).map(drop)).await
    }
}
