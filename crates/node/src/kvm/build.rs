//! The VM operations of a template build. The requests to the guest's agent are in [`guest::template`](crate::guest::template).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use agent::protocol::{GROW_ROOT, MAIN_IS_PASSIVE, Outcome, PORT};
use parking_lot::Mutex;
use types::{DiskSize, EXTENT_LEN, EXTENT_SIZE, ExtentIndex, MachineId, Tenant};
use uuid::Uuid;
use vm::Class;
use vm::class::{CpuModel, Devices};
use vm::disk::{Base, Disk, Importer};
use vm::image::Image;
use vm::linux::{self, Kernel};
use vm::pool::Jailed;

use super::errors::pool_error;
use super::{KnownImage, KvmEngine};
use crate::engine::{EngineError, ErrorKind, ImageFacts, no_guest_network};
use crate::guest::identity::{self, Fork, Ready};
use crate::guest::start::Start;
use crate::guest::template::{self, BuildSpec, Parent, Root, Stage};
use crate::guest::{ended_error, guest_error};
use api::wire::{Egress, ModelChoice};
use network::Rules;

/// Maximum number of threads that hash and compress a root file system.
const IMPORT_THREADS_MAX: usize = 4;

/// Offset of the ext4 magic number (Documentation/filesystems/ext4, super block).
const EXT4_MAGIC_AT: u64 = 1024 + 0x38;
const EXT4_MAGIC: [u8; 2] = [0x53, 0xEF];

impl KvmEngine {
    pub(super) fn build_template(
        &self,
        spec: &BuildSpec,
        tenant: &Tenant,
        progress: &mut dyn FnMut(Stage),
    ) -> Result<ImageFacts, EngineError> {
        progress(Stage::Load);
        let (class, disk) = self.open_root(spec, tenant)?;
        let restrictions = self.inherited_restrictions(&spec.root)?;
        let memory = linux::memory(class).map_err(|error| linux_error(&spec.kernel, &error))?;
        let (kernel, initrd) = (open("kernel", &spec.kernel)?, open("initrd", &spec.initrd)?);
        let mut command_line = linux::base_command_line(class, self.pool.host().emulates_ring_0());
        if self.pool.host().backend() == vm::Backend::Soft {
            command_line.push_str(&format!(" {}", linux::SOFTWARE_CPU_OPTIONS));
        }
        if spec.disk.is_some() {
            command_line.push_str(&format!(" {GROW_ROOT}=1"));
        }
        if !spec.kernel_arguments.is_empty() {
            command_line.push(' ');
            command_line.push_str(&spec.kernel_arguments);
        }
        let what = Kernel { kernel: &kernel, initrd: Some(&initrd), command_line: &command_line, seed: crate::random::bytes() };
        let start = linux::load(class, &memory, &what).map_err(|error| linux_error(&spec.kernel, &error))?;

        // Create the link first, so that a node without a guest network fails at once rather than after a half-minute
        // boot.
        let network = spec.network.then(|| self.network.as_ref().ok_or_else(no_guest_network)).transpose()?;
        let lists = crate::egress::decode(&restrictions).unwrap_or_default();
        let rules = Rules::of(&lists).unwrap_or_else(|_| Rules::deny_all());
        let plug = network.map(|network| network.connect(Some(&rules), None)).transpose()?;
        progress(Stage::Boot);
        let id = MachineId::from_uuid(Uuid::now_v7());
        let parent = self.pool.boot_linux(class, id, memory, Some(disk), start).map_err(pool_error)?;
        let watched = Cancellable { parent: &parent, is_cancelled: &spec.is_cancelled };
        template::wait_for_agent(&watched, spec.deadline)?;
        if let Some(plug) = plug {
            template::set_address(&parent, super::links::plug(&parent, plug)?, spec.deadline)?;
        }

        progress(Stage::Warm);
        if let Root::Kept(kept) = &spec.root {
            template::start_recorded(&watched, kept.starts_programs, spec.deadline)?;
        } else {
            template::record_start(&watched, &Start { warm: spec.warm.clone(), network: spec.network }, spec.deadline);
            template::warm_up(&watched, &spec.warm, spec.deadline)?;
            template::run_empty_command(&watched);
        }

        progress(Stage::Gate);
        template::close_gate(&parent, spec.rules, spec.deadline)?;

        progress(Stage::Freeze);
        let image = parent.freeze_with(restrictions).map_err(pool_error)?.image;
        drop(parent);

        // The image of a kept disk has only one child.
        if !matches!(spec.root, Root::Kept(_)) {
            progress(Stage::Record);
            self.record(&image)?;
        }
        self.keep(KnownImage::new(image, tenant.clone(), None))
    }

    /// Returns the restrictions of the image whose disk is booted again, such as a snapshot that is forked at another size.
    fn inherited_restrictions(&self, root: &Root) -> Result<Vec<u8>, EngineError> {
        Ok(match root {
            Root::File(_) => Vec::new(),
            Root::Machine(id) => self.running(*id)?.base.restrictions().to_vec(),
            Root::Kept(kept) => crate::egress::encode(Some(&kept.egress).filter(|lists| **lists != Egress::default())),
        })
    }

    /// Forks a trial child and records which memory it touches (the working set) and which code it runs. This also checks that
    /// the image can be forked.
    fn record(&self, image: &Arc<Image>) -> Result<(), EngineError> {
        let id = MachineId::from_uuid(Uuid::now_v7());
        let forked = self.pool.fork(image, &[id], vm::pool::ForkOptions::default()).pop();
        let (child, _) = forked.expect("fork returns one result per ID").map_err(pool_error)?;
        let assigned = identity::assign(
            Parent::connect(&child)?,
            &|| Parent::connect(&child).ok(),
            id,
            None,
            Fork { since: Instant::now(), children: 1 },
        );
        let Ready { readiness, connection } =
            assigned.map_err(|error| guest_error("starting the first child", &error, &Parent::console(&child)))?;
        if let Some(stream) = connection {
            child.keep_stream(agent::protocol::PORT, stream);
        }

        let until_ready = child.touched().map_err(pool_error)?;
        template::run_empty_command(&child);
        if readiness.steps.iter().any(|step| step.outcome == Outcome::Skipped(MAIN_IS_PASSIVE.to_owned())) {
            template::run_empty_evaluation(&child)?;
        }
        // The template's own programs are running by now, and may have ended the child.
        image.record_working_set(child.touched().unwrap_or(until_ready));
        self.pool.share_code(image);
        Ok(())
    }

    /// Returns the template's class and its disk, if there is memory for such a machine.
    fn open_root(&self, spec: &BuildSpec, tenant: &Tenant) -> Result<(Class, Disk), EngineError> {
        let prepare = |bytes: u64, like: Option<CpuModel>| {
            let class = self.class_of(spec, bytes, like)?;
            self.check_memory(class, 1)?;
            let size = class.disk().expect("a template has a disk");
            Ok::<_, EngineError>((class, size, Importer::new(self.saved.store.hold(tenant)?, size)))
        };
        match &spec.root {
            Root::File(path) => {
                let file = open("root file system", path)?;
                let bytes = file.metadata().map_err(|error| failed("reading the root file system", &error))?.len();
                let (class, size, importer) = prepare(bytes, None)?;
                Ok((class, Disk::new(size, import_root(&file, importer, size, path)?)))
            }
            Root::Machine(id) => {
                let image = self.awake(*id)?.freeze().map_err(pool_error)?.image;
                if !image.mounts().is_empty() {
                    return Err(EngineError {
                        kind: ErrorKind::Unfit,
                        message: "cannot change the size of a snapshot that has volumes mounted".to_owned(),
                        remedy: "fork it with its own size, or take the snapshot from a machine of the size that you need"
                            .to_owned(),
                    });
                }
                let disk = image.disk().ok_or_else(|| failed("copying the disk", &io::Error::other("there is none")))?;
                // The overlays of detached volumes have left only zeros after the root disk.
                let root_size = image.class().disk().unwrap_or(disk.size());
                let (class, size, importer) = prepare(root_size.bytes(), Some(image.class().cpu()))?;
                importer.copy(disk).map_err(|error| failed("copying the disk", &io::Error::other(error)))?;
                Ok((class, Disk::new(size, importer.finish())))
            }
            Root::Kept(kept) => {
                let (class, size, importer) = prepare(kept.disk.size().bytes(), Some(kept.cpu))?;
                importer.copy(&kept.disk).map_err(|error| failed("copying the disk", &io::Error::other(error)))?;
                Ok((class, Disk::new(size, importer.finish())))
            }
        }
    }

    /// Returns the class for a root file system of this size. It has the CPU model `like`, if that is given.
    fn class_of(&self, spec: &BuildSpec, bytes: u64, like: Option<CpuModel>) -> Result<Class, EngineError> {
        let unfit = |message: String, remedy: &str| EngineError { kind: ErrorKind::Unfit, message, remedy: remedy.to_owned() };
        let least = bytes.div_ceil(DiskSize::STEP) * DiskSize::STEP;
        let disk = match spec.disk {
            Some(disk) if disk.bytes() < bytes => {
                let message = format!("the root file system ({bytes} bytes) does not fit on a disk of {disk}");
                return Err(unfit(message, "request a larger disk, or omit the disk size"));
            }
            Some(disk) => disk,
            None => DiskSize::from_bytes(least)
                .map_err(|error| unfit(format!("invalid disk size: {error}"), "use a root file system of 2 MiB to 256 GiB"))?,
        };
        let devices = Devices::Linux { disk: Some(disk), network: true, balloon: true, volumes: true };
        let class =
            Class::with_devices(spec.memory, spec.vcpus, devices).map_err(|error| unfit(error.to_string(), error.remedy()))?;
        let host = self.pool.host();
        let class = match (like, spec.cpu_model) {
            (Some(like), _) => class.with_cpu(like),
            (None, ModelChoice::Host) => class,
            (None, ModelChoice::Portable) => {
                class.with_cpu(host.portable().map_err(|error| unfit(error.to_string(), error.remedy()))?)
            }
            (None, ModelChoice::PortableV3) => class.with_cpu(CpuModel::PortableV3),
        };
        host.check_class(class).map_err(|error| unfit(error.to_string(), error.remedy()))?;
        Ok(class)
    }
}

/// A machine whose checks fail once its build is cancelled.
struct Cancellable<'a> {
    parent: &'a dyn Parent,
    is_cancelled: &'a AtomicBool,
}

impl Parent for Cancellable<'_> {
    fn connect(&self) -> Result<UnixStream, EngineError> {
        self.parent.connect()
    }

    fn check(&self, step: &str) -> Result<(), EngineError> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            let message = format!("{step}: the build was cancelled");
            return Err(EngineError { kind: ErrorKind::Guest, message, remedy: "build again".to_owned() });
        }
        self.parent.check(step)
    }

    fn console(&self) -> Vec<u8> {
        self.parent.console()
    }

    fn cancel_flag(&self) -> Option<&AtomicBool> {
        Some(self.is_cancelled)
    }

    fn lacks_avx(&self) -> bool {
        self.parent.lacks_avx()
    }
}

impl Parent for Jailed {
    fn connect(&self) -> Result<UnixStream, EngineError> {
        Self::connect(self, PORT).map_err(pool_error)
    }

    fn check(&self, step: &str) -> Result<(), EngineError> {
        match self.ended() {
            None => Ok(()),
            Some(ended) => Err(ended_error(step, ended.reason, &ended.detail, &Parent::console(self))),
        }
    }

    fn console(&self) -> Vec<u8> {
        Self::console(self).unwrap_or_default().0
    }

    fn lacks_avx(&self) -> bool {
        self.cpu().is_some_and(|cpu| cpu.lacks_avx())
    }
}

fn open(what: &str, path: &Path) -> Result<File, EngineError> {
    let refused = |message: String| EngineError {
        kind: ErrorKind::Guest,
        message,
        remedy: "specify a file that the node's user can read; `make guest` builds the guest files".to_owned(),
    };
    let file = File::open(path).map_err(|error| refused(format!("cannot open the {what} {}: {error}", path.display())))?;
    let is_file = file.metadata().is_ok_and(|metadata| metadata.is_file());
    if is_file { Ok(file) } else { Err(refused(format!("the {what} {} is not a regular file", path.display()))) }
}

/// Puts a file system into the store as the start of a disk of this size.
pub(super) fn import_root(from: &File, importer: Importer, size: DiskSize, path: &Path) -> Result<Arc<dyn Base>, EngineError> {
    let mut magic = [0; 2];
    if from.read_exact_at(&mut magic, EXT4_MAGIC_AT).is_err() || magic != EXT4_MAGIC {
        return Err(EngineError {
            kind: ErrorKind::Guest,
            message: format!("{} is not an ext4 file system", path.display()),
            remedy: "specify an ext4 image; `farfork template build --rootfs` also accepts directories and tar archives"
                .to_owned(),
        });
    }
    let unreadable = |error: io::Error| failed("reading the root file system", &error);
    let len = from.metadata().map_err(unreadable)?.len().min(size.bytes());
    // The threads take extents one by one, which keeps them almost in order in the store.
    let next = Mutex::new(0);
    let take = || {
        let mut next = next.lock();
        // Skip holes. If the file system does not support `SEEK_DATA`, read everything.
        let at = match rustix::fs::seek(from, rustix::fs::SeekFrom::Data(*next)) {
            Ok(data) => (*next).max(data - data % EXTENT_SIZE),
            Err(rustix::io::Errno::NXIO) => len,
            Err(_) => *next,
        };
        *next = at + EXTENT_SIZE;
        (at < len).then_some(at)
    };
    let import = || {
        let mut buffer = Box::new([0; EXTENT_LEN]);
        while let Some(at) = take() {
            let (content, rest) =
                buffer.split_at_mut(usize::try_from(len - at).map_or(EXTENT_LEN, |left| left.min(EXTENT_LEN)));
            from.read_exact_at(content, at).map_err(unreadable)?;
            rest.fill(0);
            importer.add(ExtentIndex(u32::try_from(at / EXTENT_SIZE).expect("an extent of the disk")), &buffer)?;
        }
        Ok::<(), EngineError>(())
    };
    // After an error, the other threads stop too.
    let work = || import().inspect_err(|_| *next.lock() = len);
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(IMPORT_THREADS_MAX);
    std::thread::scope(|scope| {
        let others: Vec<_> = (1..threads).filter_map(|_| std::thread::Builder::new().spawn_scoped(scope, work).ok()).collect();
        work()?;
        others.into_iter().try_for_each(|other| other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    Ok(importer.finish())
}

fn failed(what: &str, error: &io::Error) -> EngineError {
    let kind = if error.raw_os_error() == Some(rustix::io::Errno::NOMEM.raw_os_error()) {
        ErrorKind::Exhausted
    } else {
        ErrorKind::Internal
    };
    EngineError { kind, message: format!("{what} failed: {error}"), remedy: "check the kernel log for the cause".to_owned() }
}

fn linux_error(kernel: &Path, error: &linux::LinuxError) -> EngineError {
    EngineError {
        kind: ErrorKind::Guest,
        message: format!("cannot load the kernel {}: {error}", kernel.display()),
        remedy: error.remedy().to_owned(),
    }
}
