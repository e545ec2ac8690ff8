//! Switches from the initial RAM disk to the guest's root file system.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::mount::{MountFlags, mount, mount_move, mount_remount};

use super::container::{self, context, mount_new};
use super::random::hooks::RUNTIME;
use super::{log, trust};
use crate::protocol::GROW_ROOT;
use crate::sys;

const ROOT: &str = "/root";
const DISK: &str = "/dev/vda";
/// Mount options of the root. Without `noinit_itable`, ext4 zeroes inode tables in the background, in every child. `discard`
/// returns the space of deleted files to the host; if the disk does not support it, the kernel only logs a warning.
const ROOT_OPTIONS: &CStr = c"noinit_itable,discard";
/// The kernel modules in the initial RAM disk.
const MODULES: &str = "/modules";
/// Location of the Python and Node.js main processes and hooks in the initial RAM disk.
const RUNTIME_SOURCE: &str = "/runtime";
/// Maximum time to wait for the disk to appear.
const DISK_TIMEOUT: Duration = Duration::from_secs(30);
/// Granularity of disk sizes, in bytes. If the disk exceeds the file system by less than this, the file system is not grown.
const DISK_STEP: u64 = 2 << 20;

/// Mounts the disk, makes it the root, and sets up the environment that programs expect.
pub(super) fn prepare() -> io::Result<()> {
    if std::process::id() != 1 {
        return Err(io::Error::other("the agent must run as PID 1; use it as the kernel's init"));
    }
    // From here on, only the kernel's own tasks are in no process group.
    rustix::process::setpgid(None, None)?;
    // The agent is still single-threaded during this setup.
    fs::create_dir_all("/dev")?;
    mount_new("devtmpfs", "/dev", "")?;
    load_modules()?;
    wait_for(Path::new(DISK))?;
    fs::create_dir_all(ROOT)?;
    mount(DISK, ROOT, "ext4", MountFlags::NOATIME, ROOT_OPTIONS)
        .map_err(|error| context("mounting /dev/vda as ext4", error.into()))?;
    if std::env::var_os(GROW_ROOT).is_some() {
        grow_root().map_err(|error| context("growing the root file system to the size of the disk", error))?;
    }
    let runtime = files_of(RUNTIME_SOURCE)?.into_iter().map(|path| Ok((fs::read(&path)?, path)));
    let runtime = runtime.collect::<io::Result<Vec<_>>>()?;
    for directory in ["dev", "proc", "sys"] {
        fs::create_dir_all(Path::new(ROOT).join(directory))
            .map_err(|error| context(&format!("creating /{directory}"), error))?;
    }
    mount_move("/dev", format!("{ROOT}/dev")).map_err(|error| context("moving /dev", error.into()))?;
    rustix::process::chdir(ROOT)?;
    mount_move(".", "/").map_err(|error| context("moving the root", error.into()))?;
    rustix::process::chroot(".")?;
    rustix::process::chdir("/")?;
    for (content, source) in runtime {
        let path = Path::new(RUNTIME).join(source.file_name().unwrap_or_default());
        if let Err(error) = install(&path, &content) {
            log(&format!("cannot write {}: {error}", path.display()));
        }
    }
    if let Err(error) = trust::remove_stored(Path::new("/")) {
        log(&format!("cannot remove the stored CA for secrets: {error}"));
    }
    container::prepare()
}

/// Writes a runtime file to `path`, unless the root file system already has a file there.
fn install(path: &Path, content: &[u8]) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    fs::create_dir_all(RUNTIME)?;
    fs::write(path, content)
}

/// Grows the mounted root file system to the size of the disk, if the disk is larger.
fn grow_root() -> io::Result<()> {
    let disk = File::open(DISK)?;
    let disk_bytes = rustix::fs::seek(&disk, rustix::fs::SeekFrom::End(0))?;
    // Reads a field of the ext4 superblock at `offset` (Documentation/filesystems/ext4/super.rst).
    let field = |offset: u64| {
        let mut bytes = [0; 4];
        disk.read_exact_at(&mut bytes, 1024 + offset).map(|()| u64::from(u32::from_le_bytes(bytes)))
    };
    let (blocks, block_size) = (field(0x4)?, 1024 << field(0x18)?);
    if disk_bytes < blocks * block_size + DISK_STEP {
        return Ok(());
    }
    // Under `noinit_itable` the resize itself zeroes every new inode table, which is 8 GiB of writes for a disk of 256 GiB.
    // Under `init_itable` it leaves them to the background thread, which the second remount stops.
    mount_remount(ROOT, MountFlags::NOATIME, c"init_itable")?;
    sys::resize_ext4(&File::open(ROOT)?, disk_bytes / block_size)?;
    Ok(mount_remount(ROOT, MountFlags::NOATIME, ROOT_OPTIONS)?)
}

/// Loads the kernel modules that a distribution kernel needs, in name order.
fn load_modules() -> io::Result<()> {
    for path in files_of(MODULES)? {
        match rustix::system::finit_module(File::open(&path)?, c"", 0) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(error) => return Err(context(&format!("loading {}", path.display()), error.into())),
        }
    }
    Ok(())
}

/// Lists the files of a directory in sorted order. Returns none if the directory does not exist.
fn files_of(directory: &str) -> io::Result<Vec<std::path::PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(context(directory, error)),
    };
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.sort();
    Ok(files)
}

fn wait_for(path: &Path) -> io::Result<()> {
    let started = Instant::now();
    while !path.exists() {
        if started.elapsed() > DISK_TIMEOUT {
            return Err(io::Error::other(format!("{} not found: the machine has no disk", path.display())));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
