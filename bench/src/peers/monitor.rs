//! Drives other virtual machine monitors (VMMs) to take a snapshot and to restore it in their fastest way.
//!
//! | VMM | restore method |
//! |---|---|
//! | Firecracker | `snapshot/load` with the memory file as its backend, which it maps privately |
//! | Cloud Hypervisor | `--restore` with memory in a file, which it maps privately, as the snapshot's `config.json` says |
//! | the same, on demand | `--restore` with the recommended `memory_restore_mode=ondemand`: a thread copies touched pages |
//!
//! Snapshots are stored in memory (`/dev/shm`). Neither VMM runs in a jail; Firecracker's jailer is a separate program.

use std::fmt::{self, Display};
use std::fs::{self, File};
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;
use vm::pool::Memory;

use super::guest::{self, MEMORY_MIB};
use crate::http;
use crate::process::Process;

const TIMEOUT: Duration = Duration::from_secs(60);
const MEMORY_BACKED: &str = "/dev/shm";
/// Pause that lets prestarted processes become idle.
const SETTLE_TIME: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Vmm {
    Firecracker,
    CloudHypervisor,
    CloudHypervisorOnDemand,
}

/// The point at which the timing of a snapshot restore starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// Timing starts before any VMM process exists.
    Nothing,
    /// Timing starts when all VMM processes are waiting for their restore request.
    Ready,
}

/// A VM saved by one of the VMMs.
pub(crate) struct Snapshot {
    vmm: Vmm,
    program: PathBuf,
    version: String,
    directory: TempDir,
}

/// A running VMM process, which is killed on drop.
pub(crate) struct Restored {
    process: Process,
    console: UnixStream,
    api: Option<UnixStream>,
}

impl Display for Snapshot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.vmm {
            Vmm::Firecracker => "Firecracker",
            Vmm::CloudHypervisor => "Cloud Hypervisor",
            Vmm::CloudHypervisorOnDemand => "Cloud Hypervisor, memory on demand,",
        };
        write!(formatter, "{name} {}", self.version)
    }
}

impl Snapshot {
    /// Boots a VM with the VMM at `program` and saves it.
    pub(crate) fn take(vmm: Vmm, program: &Path) -> Result<Self> {
        let version = Command::new(program).arg("--version").output();
        let version = version.with_context(|| format!("starting {}", program.display()))?.stdout;
        let version = String::from_utf8_lossy(&version).lines().next().unwrap_or_default().to_owned();
        let version = version.split_whitespace().last().unwrap_or("of no known version").trim_start_matches('v').to_owned();
        let directory = tempfile::Builder::new().prefix("farfork-bench-").tempdir_in(MEMORY_BACKED)?;
        let snapshot = Self { vmm, program: program.to_owned(), version, directory };
        snapshot.boot_and_save().with_context(|| format!("taking a snapshot with {snapshot}"))?;
        Ok(snapshot)
    }

    pub(crate) fn vmm(&self) -> Vmm {
        self.vmm
    }

    /// Restores `count` VMs at once. Returns the time until every guest has answered, and the VMs, which are then idle.
    pub(crate) fn restore(&self, count: u32, start: Start) -> Result<(Duration, Vec<Restored>)> {
        self.restore_all(count, start).with_context(|| format!("restoring {count} VMs with {self}"))
    }

    fn restore_all(&self, count: u32, start: Start) -> Result<(Duration, Vec<Restored>)> {
        // Cloud Hypervisor restores from its command line unless it was started in advance.
        let by_api = self.vmm == Vmm::Firecracker || start == Start::Ready;
        let mut started = Instant::now();
        let mut all = (0..count)
            .map(|number| match by_api {
                true => self.start(Some(number), &[]),
                false => self.start(None, &["--restore", &self.restore_arguments()]),
            })
            .collect::<Result<Vec<_>>>()?;
        if by_api {
            for (number, vm) in (0..).zip(&mut all) {
                vm.connect(&self.socket(number))?;
            }
            if start == Start::Ready {
                std::thread::sleep(SETTLE_TIME);
                started = Instant::now();
            }
            let (path, body) = self.restore_request();
            for vm in &mut all {
                http::send(vm.api()?, "PUT", path, &body)?;
            }
        }
        let answer = guest::answer();
        all.iter_mut().try_for_each(|vm| vm.wait_for(&answer))?;
        let took = started.elapsed();
        for vm in &mut all {
            if let Some(api) = &mut vm.api {
                http::response(api)?;
            }
            ensure!(vm.is_alive()?, "a VMM process has exited");
        }
        Ok((took, all))
    }

    fn boot_and_save(&self) -> Result<()> {
        let [kernel, memory, state] = ["kernel", "memory", "state"].map(|name| self.path(name));
        fs::write(&kernel, guest::kernel())?;
        match self.vmm {
            Vmm::Firecracker => {
                let mut vm = self.start(Some(0), &[])?;
                vm.connect(&self.socket(0))?;
                vm.request("PUT", "/machine-config", &format!(r#"{{"vcpu_count":1,"mem_size_mib":{MEMORY_MIB}}}"#))?;
                vm.request("PUT", "/boot-source", &format!(r#"{{"kernel_image_path":"{kernel}"}}"#))?;
                vm.request("PUT", "/actions", r#"{"action_type":"InstanceStart"}"#)?;
                vm.request("PATCH", "/vm", r#"{"state":"Paused"}"#)?;
                let save = format!(r#"{{"snapshot_type":"Full","snapshot_path":"{state}","mem_file_path":"{memory}"}}"#);
                vm.request("PUT", "/snapshot/create", &save)?;
            }
            Vmm::CloudHypervisor | Vmm::CloudHypervisorOnDemand => {
                let is_in_file = self.vmm == Vmm::CloudHypervisor;
                let (size, zone) =
                    (format!("size={MEMORY_MIB}M"), format!("id=zone,size={MEMORY_MIB}M,file={memory},shared=on"));
                let memory_arguments = if is_in_file { vec!["size=0", "--memory-zone", &zone] } else { vec![&size[..]] };
                if is_in_file {
                    File::create(&memory)?.set_len(MEMORY_MIB << 20)?;
                }
                let machine = ["--kernel", &kernel, "--cpus", "boot=1", "--serial", "tty", "--console", "off", "--memory"];
                let mut vm = self.start(Some(0), &[&machine[..], &memory_arguments].concat())?;
                vm.connect(&self.socket(0))?;
                // The VMM's API responds before the VM runs, so poll until the VM is running.
                let started = Instant::now();
                let is_running = |info: String| info.contains(r#""state":"Running""#);
                while !http::request(vm.api()?, "GET", "/api/v1/vm.info", "").is_ok_and(is_running) {
                    ensure!(started.elapsed() < TIMEOUT, "timed out waiting for the VM to start");
                    std::thread::sleep(Duration::from_millis(5));
                }
                vm.request("PUT", "/api/v1/vm.pause", "")?;
                vm.request("PUT", "/api/v1/vm.snapshot", &format!(r#"{{"destination_url":"{}"}}"#, self.url()))?;
                if is_in_file {
                    self.map_memory_privately()?;
                }
            }
        }
        let memory = if self.vmm == Vmm::CloudHypervisorOnDemand { self.path("memory-ranges") } else { memory };
        let mut memory = File::options().write(true).open(memory)?;
        ensure!(memory.metadata()?.len() == MEMORY_MIB << 20, "the memory file's size differs from the guest's memory size");
        Ok(guest::write_memory(&mut memory)?)
    }

    /// Edits the snapshot so that its memory file is mapped privately. A snapshot of file-backed shared memory holds no memory
    /// itself, so each restored VM then gets a copy-on-write view of the file.
    fn map_memory_privately(&self) -> Result<()> {
        let path = self.path("config.json");
        let mut config: serde_json::Value = serde_json::from_slice(&fs::read(&path)?)?;
        let zone = config.pointer_mut("/memory/zones/0/shared").context("config.json names no memory zone")?;
        *zone = false.into();
        Ok(fs::write(&path, serde_json::to_vec(&config)?)?)
    }

    fn restore_arguments(&self) -> String {
        let mode = if self.vmm == Vmm::CloudHypervisorOnDemand { ",memory_restore_mode=ondemand" } else { "" };
        format!("source_url={},resume=true{mode}", self.url())
    }

    fn restore_request(&self) -> (&'static str, String) {
        let mode = match self.vmm {
            Vmm::Firecracker => {
                let [memory, state] = ["memory", "state"].map(|name| self.path(name));
                let backend = format!(r#"{{"backend_path":"{memory}","backend_type":"File"}}"#);
                let load = format!(r#"{{"snapshot_path":"{state}","mem_backend":{backend},"resume_vm":true}}"#);
                return ("/snapshot/load", load);
            }
            Vmm::CloudHypervisor => "Copy",
            Vmm::CloudHypervisorOnDemand => "OnDemand",
        };
        let restore = format!(r#"{{"source_url":"{}","memory_restore_mode":"{mode}","resume":true}}"#, self.url());
        ("/api/v1/vm.restore", restore)
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    fn url(&self) -> String {
        format!("file://{}", self.directory.path().display())
    }

    fn socket(&self, number: u32) -> PathBuf {
        self.directory.path().join(format!("api-{number}"))
    }

    /// Starts a VMM process. If `api` is set, the process serves its API on the Unix socket with that number.
    fn start(&self, api: Option<u32>, arguments: &[&str]) -> Result<Restored> {
        let (console, theirs) = UnixStream::pair()?;
        console.set_read_timeout(Some(TIMEOUT))?;
        let mut command = Command::new(&self.program);
        if let Some(number) = api {
            let socket = self.socket(number);
            fs::remove_file(&socket).unwrap_or_default();
            command.arg(if self.vmm == Vmm::Firecracker { "--api-sock" } else { "--api-socket" }).arg(socket);
        }
        if self.vmm == Vmm::Firecracker {
            // Log only errors: Firecracker writes its log to the same output as the guest's console, which would slow down the
            // restore.
            command.args(["--level", "Error"]);
        }
        let errors = OwnedFd::from(theirs.try_clone()?);
        let command = command.args(arguments).stdin(Stdio::null()).stdout(OwnedFd::from(theirs)).stderr(errors);
        let process = command.spawn().with_context(|| format!("starting {}", self.program.display()))?;
        Ok(Restored { process: Process(process), console, api: None })
    }
}

impl Restored {
    pub(crate) fn memory(&self) -> Result<Memory> {
        Ok(Memory::of_process(self.process.id().cast_signed())?)
    }

    pub(crate) fn is_alive(&mut self) -> Result<bool> {
        Ok(self.process.try_wait()?.is_none())
    }

    fn connect(&mut self, socket: &Path) -> Result<()> {
        let started = Instant::now();
        loop {
            if let Ok(api) = UnixStream::connect(socket) {
                api.set_read_timeout(Some(TIMEOUT))?;
                self.api = Some(api);
                return Ok(());
            }
            if let Some(status) = self.process.try_wait()? {
                let mut output = String::new();
                self.console.read_to_string(&mut output).unwrap_or_default();
                bail!("the VMM exited with {status}: {output}");
            }
            ensure!(started.elapsed() < TIMEOUT, "timed out waiting for the VMM's API socket");
            std::thread::sleep(Duration::from_micros(100));
        }
    }

    fn api(&mut self) -> Result<&mut UnixStream> {
        self.api.as_mut().context("this process has no API")
    }

    fn request(&mut self, method: &str, path: &str, body: &str) -> Result<()> {
        http::request(self.api()?, method, path, body).map(drop)
    }

    /// Reads the guest's serial port, which also carries the VMM's own output, until `answer` appears.
    fn wait_for(&mut self, answer: &[u8]) -> Result<()> {
        let mut output = Vec::new();
        while !output.windows(answer.len()).any(|part| part == answer) {
            let mut part = [0; 4096];
            let read = self.console.read(&mut part).context("waiting for the guest's answer")?;
            ensure!(read > 0, "the VMM exited before its guest answered: {}", String::from_utf8_lossy(&output));
            output.extend(&part[..read]);
        }
        Ok(())
    }
}
