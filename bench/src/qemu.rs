//! The control of the software CPU: QEMU's TCG, which also translates guest code. It boots the same kernel
//! and root file system, and is driven through its serial port.

use std::io::Write;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::console::{Console, INIT, TIMEOUT, read_until};
use crate::first_output::FORK_MIB;
use crate::process::Process;
use crate::rival::{Rival, TAP};

/// The kernel command line of farfork's guests without the device options.
const COMMAND_LINE: &str = "console=ttyS0 reboot=k panic=-1 tsc=reliable no_timer_check random.trust_cpu=on";

/// A QEMU process.
pub(crate) struct Guest {
    process: Process,
    monitor: ChildStdin,
    responses: ChildStdout,
    listener: UnixListener,
    console: Option<Console>,
    _directory: tempfile::TempDir,
}

/// The configuration of a guest.
pub(crate) struct Machine<'a> {
    pub(crate) guests: &'a Path,
    pub(crate) rootfs: &'a Path,
    pub(crate) mib: u64,
    /// Whether writes go to `rootfs`, and not to a temporary overlay.
    pub(crate) writes_through: bool,
}

impl Guest {
    /// Starts QEMU with the guest paused, and does not wait for it. `qemu` may have further arguments.
    fn spawn(mut qemu: Command, machine: &Machine<'_>) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let socket = directory.path().join("console");
        let listener = UnixListener::bind(&socket)?;
        let overlay = if machine.writes_through { "off" } else { "on" };
        let mut process = qemu
            .args(["-M", "microvm,acpi=off,auto-kernel-cmdline=on", "-accel", "tcg", "-cpu", "Nehalem", "-smp", "1"])
            .args(["-m", &machine.mib.to_string()])
            .args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-S", "-monitor", "stdio"])
            .args([
                "-append",
                &format!("{COMMAND_LINE} {INIT}"),
                "-device",
                "virtio-blk-device,drive=root",
                "-serial",
                "chardev:console",
                "-kernel",
            ])
            .arg(machine.guests.join("vmlinux"))
            .arg("-drive")
            .arg(format!("id=root,if=none,format=raw,cache=unsafe,snapshot={overlay},file={}", machine.rootfs.display()))
            .arg("-chardev")
            .arg(format!("socket,id=console,path={}", socket.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let (monitor, responses) =
            (process.stdin.take().context("QEMU has no stdin")?, process.stdout.take().context("QEMU has no stdout")?);
        Ok(Self { process: Process(process), monitor, responses, listener, console: None, _directory: directory })
    }

    /// Boots a guest. Also returns the time from its first instruction until the shell's prompt.
    pub(crate) fn boot(qemu: Command, machine: &Machine<'_>) -> Result<(Self, Duration)> {
        let mut guest = Self::spawn(qemu, machine)?;
        guest.wait_for_start()?;
        let started = Instant::now();
        guest.control("cont")?;
        let took = guest.console()?.wait_for_boot()? - started;
        Ok((guest, took))
    }

    /// Waits until QEMU has finished setting up: its monitor responds to a command only then.
    fn wait_for_start(&mut self) -> Result<()> {
        if self.console.is_none() {
            self.control("info status")?;
            read_until(&mut self.responses, "VM status")?;
            let (console, _) = self.listener.accept()?;
            self.console = Some(Console::new(console.try_clone()?, console)?);
        }
        Ok(())
    }

    /// Sends commands to QEMU's monitor.
    fn control(&mut self, lines: &str) -> Result<()> {
        Ok(self.monitor.write_all(format!("{lines}\n").as_bytes())?)
    }

    /// Waits until a guest that is being restored runs.
    fn wait_until_running(&mut self) -> Result<()> {
        let started = Instant::now();
        loop {
            self.control("info status")?;
            let mut status = read_until(&mut self.responses, "VM status: ")?;
            if !status.ends_with("(qemu) ") {
                status += &read_until(&mut self.responses, "(qemu) ")?;
            }
            if status.contains("VM status: running") {
                return Ok(());
            }
            ensure!(started.elapsed() < TIMEOUT, "QEMU's guest does not run: {status:?}");
            // A snapshot is restored in the state in which it was saved, which is paused.
            self.control("cont")?;
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Saves the state of the devices to a file, and waits for QEMU to exit. The memory must be in a shared file.
    fn save(mut self, state: &Path) -> Result<()> {
        self.control(&format!("stop\nmigrate_set_capability x-ignore-shared on\nmigrate \"exec:cat > {}\"", state.display()))?;
        self.control("info migrate")?;
        read_until(&mut self.responses, "status: completed")?;
        self.control("quit")?;
        Ok(self.process.wait().map(drop)?)
    }

    pub(crate) fn console(&mut self) -> Result<&mut Console> {
        self.console.as_mut().context("QEMU has not started yet")
    }
}

/// QEMU with TCG. Its snapshot leaves out the memory, which the restored guests map copy-on-write.
pub(crate) struct Qemu<'a> {
    pub(crate) program: &'a Path,
    pub(crate) guests: &'a Path,
}

impl Qemu<'_> {
    fn command(&self, snapshot: &Path, share: &str) -> Command {
        let (mut command, file) = (Command::new(self.program), snapshot.join("ram"));
        let memory = format!("memory-backend-file,id=ram,size={FORK_MIB}M,share={share},mem-path={}", file.display());
        command.args(["-M", "memory-backend=ram", "-object", &memory]);
        command
    }

    fn machine<'a>(&'a self, rootfs: &'a Path, writes_through: bool) -> Machine<'a> {
        Machine { guests: self.guests, rootfs, mib: FORK_MIB, writes_through }
    }
}

impl Rival for Qemu<'_> {
    const NAME: &'static str = "QEMU";
    type Guest = Guest;

    fn program(&self) -> PathBuf {
        self.program.to_owned()
    }

    fn console(guest: &mut Guest) -> Result<&mut Console> {
        guest.console()
    }

    fn take_snapshot(&self, snapshot: &Path, script: &str) -> Result<()> {
        let (mut parent, _) = Guest::boot(self.command(snapshot, "on"), &self.machine(&snapshot.join("rootfs"), true))?;
        parent.console()?.run(script)?;
        parent.save(&snapshot.join("state"))
    }

    fn spawn(&self, snapshot: &Path) -> Result<Guest> {
        let mut command = self.command(snapshot, "off");
        command.args(["-incoming", "defer"]);
        Guest::spawn(command, &self.machine(&snapshot.join("rootfs"), false))
    }

    fn wait_for_start(guest: &mut Guest) -> Result<()> {
        guest.wait_for_start()
    }

    fn restore(guest: &mut Guest, snapshot: &Path) -> Result<()> {
        let load = format!("migrate_incoming \"exec:cat {}\"", snapshot.join("state").display());
        guest.control(&format!("migrate_set_capability x-ignore-shared on\n{load}\ncont"))?;
        // Input that arrives before the serial port is restored would be lost.
        guest.wait_until_running()
    }

    fn boot_with_tap(&self, mut command: Command, rootfs: &Path) -> Result<Guest> {
        let tap = format!("tap,id=net,ifname={TAP},script=no,downscript=no,vnet_hdr=on");
        command.args(["-netdev", &tap, "-device", "virtio-net-device,netdev=net"]);
        Ok(Guest::boot(command, &self.machine(rootfs, true))?.0)
    }
}
