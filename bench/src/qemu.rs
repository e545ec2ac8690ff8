//! The control of the software CPU: QEMU's TCG, which translates guest code where farfork interprets it. It boots the same kernel
//! and root file system, and is driven through its serial port.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

/// Read timeout of the serial console.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Marker that the guest prints after each command. Commands contain it only in pieces, so that the console's echo of a command
/// is not mistaken for the marker.
const DONE: &str = "@done";
/// The kernel command line of farfork's guests without the device options, with a shell as init.
const COMMAND_LINE: &str =
    "console=ttyS0 reboot=k panic=-1 tsc=reliable no_timer_check random.trust_cpu=on root=/dev/vda rw init=/bin/sh";
/// Script that turns off echo and then runs commands from the serial port.
const SHELL: &str = r#"stty -echo; mount -t devtmpfs dev /dev; mount -t proc proc /proc; while read -r line; do eval "$line"; echo "@"done; done"#;

/// A QEMU process.
pub(crate) struct Guest {
    process: Child,
    monitor: ChildStdin,
    responses: ChildStdout,
    listener: UnixListener,
    console: Option<UnixStream>,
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

/// Returns QEMU's version, or `None` if it is not installed.
pub(crate) fn version(qemu: &Path) -> Option<String> {
    let output = Command::new(qemu).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).lines().next()?.to_owned())
}

impl Guest {
    /// Starts QEMU with the guest paused, and does not wait for it. `qemu` may have further arguments.
    pub(crate) fn spawn(mut qemu: Command, machine: &Machine<'_>) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let socket = directory.path().join("console");
        let listener = UnixListener::bind(&socket)?;
        let overlay = if machine.writes_through { "off" } else { "on" };
        let mut process = qemu
            .args(["-M", "microvm,acpi=off,auto-kernel-cmdline=on", "-accel", "tcg", "-cpu", "Nehalem", "-smp", "1"])
            .args(["-m", &machine.mib.to_string()])
            .args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-S", "-monitor", "stdio"])
            .args(["-append", COMMAND_LINE, "-device", "virtio-blk-device,drive=root", "-serial", "chardev:console", "-kernel"])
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
        Ok(Self { process, monitor, responses, listener, console: None, _directory: directory })
    }

    /// Boots a guest. Also returns the time from its first instruction until the shell's prompt.
    pub(crate) fn boot(qemu: Command, machine: &Machine<'_>) -> Result<(Self, Duration)> {
        let mut guest = Self::spawn(qemu, machine)?;
        guest.wait_for_start()?;
        let started = Instant::now();
        guest.control("cont")?;
        guest.read_until("/ # ")?;
        let took = started.elapsed();
        guest.send_line(SHELL)?;
        guest.run("true")?;
        Ok((guest, took))
    }

    /// Waits until QEMU has finished setting up: its monitor responds to a command only then.
    pub(crate) fn wait_for_start(&mut self) -> Result<()> {
        if self.console.is_none() {
            self.control("info status")?;
            read_until(&mut self.responses, "VM status")?;
            let (console, _) = self.listener.accept()?;
            console.set_read_timeout(Some(TIMEOUT))?;
            self.console = Some(console);
        }
        Ok(())
    }

    /// Sends commands to QEMU's monitor.
    pub(crate) fn control(&mut self, lines: &str) -> Result<()> {
        Ok(self.monitor.write_all(format!("{lines}\n").as_bytes())?)
    }

    /// Waits until a guest that is being restored runs.
    pub(crate) fn wait_until_running(&mut self) -> Result<()> {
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
    pub(crate) fn save(mut self, state: &Path) -> Result<()> {
        self.control(&format!("stop\nmigrate_set_capability x-ignore-shared on\nmigrate \"exec:cat > {}\"", state.display()))?;
        self.control("info migrate")?;
        read_until(&mut self.responses, "status: completed")?;
        self.control("quit")?;
        Ok(self.process.wait().map(drop)?)
    }

    fn console(&mut self) -> Result<&mut UnixStream> {
        self.console.as_mut().context("QEMU has not started yet")
    }

    /// Writes a line to the console.
    pub(crate) fn send_line(&mut self, line: &str) -> Result<()> {
        Ok(self.console()?.write_all(format!("{line}\n").as_bytes())?)
    }

    /// Reads the console until `text` appears, and returns everything read.
    pub(crate) fn read_until(&mut self, text: &str) -> Result<String> {
        read_until(self.console()?, text)
    }

    /// Runs a shell command, and returns its duration and output.
    pub(crate) fn run(&mut self, line: &str) -> Result<(Duration, String)> {
        let started = Instant::now();
        self.send_line(line)?;
        let output = self.read_until(DONE)?;
        Ok((started.elapsed(), output))
    }
}

/// Reads until `text` appears, and returns everything read.
fn read_until(from: &mut impl Read, text: &str) -> Result<String> {
    let mut seen = Vec::new();
    let mut part = [0; 4096];
    while !String::from_utf8_lossy(&seen).contains(text) {
        match from.read(&mut part) {
            Ok(0) => bail!("QEMU exited after printing {:?}", String::from_utf8_lossy(&seen)),
            Ok(read) => seen.extend(&part[..read]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => bail!("waiting for {text:?} from QEMU failed ({error}); got {:?}", String::from_utf8_lossy(&seen)),
        }
        ensure!(seen.len() < 1 << 20, "no {text:?} in a mebibyte of output");
    }
    Ok(String::from_utf8_lossy(&seen).into_owned())
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.process.kill().unwrap_or_default();
        self.process.wait().map(drop).unwrap_or_default();
    }
}
