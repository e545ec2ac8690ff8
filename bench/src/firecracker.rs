//! The control on KVM: Firecracker, without its jailer. It boots the same kernel and root file system, and is driven through its
//! API, and its serial port or farfork's agent.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use types::MemorySize;
use vm::{Backend, Class, Host};

use crate::console::{Console, INIT, TIMEOUT, read_until};
use crate::failover::eventually;
use crate::first_output::FORK_MIB;
use crate::process::Process;
use crate::rival::{Rival, TAP};
use crate::{http, linux};

/// Firecracker. Restored guests map the snapshot's memory file copy-on-write, and share a read-only disk.
pub(crate) struct Firecracker<'a> {
    program: &'a Path,
    guests: &'a Path,
    /// The kernel's command line, without the root and init.
    options: String,
}

/// A snapshot of a guest that runs farfork's agent and has a tap. Its guests share one disk, so only one may run at a time.
pub(crate) struct AgentSnapshot<'a> {
    firecracker: &'a Firecracker<'a>,
    host: &'a chaos::network::Host,
    directory: tempfile::TempDir,
}

/// A guest of an [`AgentSnapshot`].
pub(crate) struct AgentGuest {
    guest: Guest,
    vsock: PathBuf,
}

/// A Firecracker process.
pub(crate) struct Guest {
    process: Process,
    console: Console,
    api: Option<UnixStream>,
    directory: tempfile::TempDir,
}

impl<'a> Firecracker<'a> {
    pub(crate) fn new(program: &'a Path, guests: &'a Path) -> Result<Self> {
        let host = Host::open_for(Backend::Kvm).map_err(|error| anyhow!("{error}; {}", error.remedy()))?;
        // This class has no devices: Firecracker adds the options of its own.
        let options = vm::linux::base_command_line(Class::new(MemorySize::from_mib(FORK_MIB)?, 1)?, host.emulates_ring_0());
        Ok(Self { program, guests, options })
    }

    /// Boots a guest whose init is farfork's agent, runs these scripts in it, and saves it in `directory`, which has its disk.
    pub(crate) fn snapshot_with_agent(
        &'a self,
        host: &'a chaos::network::Host,
        directory: tempfile::TempDir,
        memory_mib: u64,
        scripts: &[&str],
    ) -> Result<AgentSnapshot<'a>> {
        let snapshot = AgentSnapshot { firecracker: self, host, directory };
        let (mut parent, directory) = (snapshot.spawn()?, snapshot.directory.path());
        let source = json!({
            "kernel_image_path": linux::kernel(self.guests), "initrd_path": self.guests.join("initrd"), "boot_args": self.options,
        });
        parent.guest.request("PUT", "/vsock", &json!({"guest_cid": 3, "uds_path": parent.vsock}))?;
        parent.guest.start(memory_mib, &source, &directory.join("rootfs"), true)?;
        for script in scripts {
            parent.run(script)?;
        }
        parent.guest.save(directory)?;
        Ok(snapshot)
    }

    fn boot(&self, command: Command, rootfs: &Path, has_tap: bool) -> Result<Guest> {
        let mut guest = Guest::spawn(command)?;
        guest.connect()?;
        let source = json!({"kernel_image_path": linux::kernel(self.guests), "boot_args": format!("{} {INIT}", self.options)});
        guest.start(FORK_MIB, &source, rootfs, has_tap)?;
        guest.console.wait_for_boot()?;
        Ok(guest)
    }
}

impl AgentSnapshot<'_> {
    fn spawn(&self) -> Result<AgentGuest> {
        let vsock = self.directory.path().join("vsock");
        // The previous guest has left its socket.
        std::fs::remove_file(&vsock).unwrap_or_default();
        let mut guest = Guest::spawn(self.host.command(self.firecracker.program.to_str().context("a path is not UTF-8")?))?;
        guest.connect()?;
        Ok(AgentGuest { guest, vsock })
    }

    pub(crate) fn restore(&self) -> Result<AgentGuest> {
        let mut restored = self.spawn()?;
        Firecracker::restore(&mut restored.guest, self.directory.path())?;
        Ok(restored)
    }
}

impl AgentGuest {
    /// Runs a shell script, and returns its output.
    pub(crate) fn run(&mut self, script: &str) -> Result<String> {
        // Firecracker closes the connection while the guest boots, or handles the reset of its vsock device after a restore.
        let mut stream = eventually("the agent accepts a connection", || {
            let mut stream = UnixStream::connect(&self.vsock)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(format!("CONNECT {}\n", agent::protocol::PORT).as_bytes())?;
            Ok(read_until(&mut stream, "\n").and_then(|_| linux::greet(stream)).ok())
        })?;
        Ok(String::from_utf8(linux::run_program(&mut stream, &["/bin/sh", "-c", script])?)?)
    }
}

impl Rival for Firecracker<'_> {
    const NAME: &'static str = "Firecracker";
    type Guest = Guest;

    fn program(&self) -> PathBuf {
        self.program.to_owned()
    }

    fn console(guest: &mut Guest) -> Result<&mut Console> {
        Ok(&mut guest.console)
    }

    fn take_snapshot(&self, snapshot: &Path, script: &str) -> Result<()> {
        let mut parent = self.boot(Command::new(self.program), &snapshot.join("rootfs"), false)?;
        parent.console.run(script)?;
        parent.save(snapshot)
    }

    fn spawn(&self, _: &Path) -> Result<Guest> {
        Guest::spawn(Command::new(self.program))
    }

    fn wait_for_start(guest: &mut Guest) -> Result<()> {
        guest.connect()
    }

    fn restore(guest: &mut Guest, snapshot: &Path) -> Result<()> {
        let memory = json!({"backend_type": "File", "backend_path": snapshot.join("ram")});
        let load = json!({"snapshot_path": snapshot.join("state"), "mem_backend": memory, "resume_vm": true});
        guest.request("PUT", "/snapshot/load", &load)
    }

    fn boot_with_tap(&self, command: Command, rootfs: &Path) -> Result<Guest> {
        self.boot(command, rootfs, true)
    }
}

impl Guest {
    fn spawn(mut command: Command) -> Result<Self> {
        let (directory, (output, theirs)) = (tempfile::tempdir()?, UnixStream::pair()?);
        // Its log goes to the console too. It reads the console's input only from a pipe or a terminal.
        command.args(["--level", "Error", "--api-sock"]).arg(directory.path().join("api"));
        let mut process = command.stdin(Stdio::piped()).stdout(OwnedFd::from(theirs)).spawn()?;
        let console = Console::new(process.stdin.take().context("Firecracker has no stdin")?, output)?;
        Ok(Self { process: Process(process), console, api: None, directory })
    }

    /// Boots the guest. Only one with a tap may write to its disk.
    fn start(&mut self, memory_mib: u64, source: &Value, rootfs: &Path, has_tap: bool) -> Result<()> {
        self.request("PUT", "/machine-config", &json!({"vcpu_count": 1, "mem_size_mib": memory_mib}))?;
        self.request("PUT", "/boot-source", source)?;
        // Firecracker appends `ro` or `rw` to the command line. Its default cache type ignores flushes.
        let drive = json!({"drive_id": "root", "path_on_host": rootfs, "is_root_device": true, "is_read_only": !has_tap});
        self.request("PUT", "/drives/root", &drive)?;
        if has_tap {
            self.request("PUT", "/network-interfaces/net", &json!({"iface_id": "net", "host_dev_name": TAP}))?;
        }
        self.request("PUT", "/actions", &json!({"action_type": "InstanceStart"}))
    }

    fn save(&mut self, snapshot: &Path) -> Result<()> {
        self.request("PATCH", "/vm", &json!({"state": "Paused"}))?;
        let files = json!({"snapshot_path": snapshot.join("state"), "mem_file_path": snapshot.join("ram")});
        self.request("PUT", "/snapshot/create", &files)
    }

    fn connect(&mut self) -> Result<()> {
        let started = Instant::now();
        while self.api.is_none() {
            if let Ok(api) = UnixStream::connect(self.directory.path().join("api")) {
                api.set_read_timeout(Some(TIMEOUT))?;
                self.api = Some(api);
            } else {
                ensure!(self.process.try_wait()?.is_none(), "Firecracker exited before it served its API");
                ensure!(started.elapsed() < TIMEOUT, "timed out waiting for Firecracker's API socket");
                std::thread::sleep(Duration::from_micros(100));
            }
        }
        Ok(())
    }

    fn request(&mut self, method: &str, path: &str, body: &Value) -> Result<()> {
        http::request(self.api.as_mut().context("Firecracker has not started yet")?, method, path, &body.to_string()).map(drop)
    }
}
