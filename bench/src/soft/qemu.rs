//! The control: QEMU's TCG, which translates guest code where farfork's software CPU interprets it. It boots the same kernel
//! and root file system, and is driven through its serial port.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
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

pub(super) struct Guest {
    process: Child,
    monitor: ChildStdin,
    console: UnixStream,
}

/// Returns QEMU's version, or `None` if it is not installed.
pub(super) fn version(qemu: &Path) -> Option<String> {
    let output = Command::new(qemu).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).lines().next()?.to_owned())
}

impl Guest {
    /// Boots a guest. Also returns the time from its first instruction until the shell's prompt.
    pub(super) fn boot(qemu: &Path, guests: &Path, rootfs: &Path, mib: u64) -> Result<(Self, Duration)> {
        let directory = tempfile::tempdir()?;
        let socket = directory.path().join("console");
        let listener = UnixListener::bind(&socket)?;
        let mut process = Command::new(qemu)
            .args([
                "-M",
                "microvm,acpi=off,auto-kernel-cmdline=on",
                "-accel",
                "tcg",
                "-cpu",
                "Nehalem",
                "-smp",
                "1",
                "-m",
                &mib.to_string(),
            ])
            .args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-S", "-monitor", "stdio"])
            .args(["-append", COMMAND_LINE, "-device", "virtio-blk-device,drive=root", "-serial", "chardev:console", "-kernel"])
            .arg(guests.join("vmlinux"))
            .arg("-drive")
            .arg(format!("id=root,if=none,format=raw,snapshot=on,file={}", rootfs.display()))
            .arg("-chardev")
            .arg(format!("socket,id=console,path={}", socket.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let (mut monitor, mut output) =
            (process.stdin.take().context("QEMU has no stdin")?, process.stdout.take().context("QEMU has no stdout")?);
        // Wait until QEMU has finished setting up: its monitor responds to a command only then.
        monitor.write_all(b"info status\n")?;
        if let Err(error) = read_until(&mut output, "paused") {
            process.kill().unwrap_or_default();
            process.wait()?;
            return Err(error);
        }
        let (console, _) = listener.accept()?;
        console.set_read_timeout(Some(TIMEOUT))?;
        let mut guest = Self { process, monitor, console };
        let started = Instant::now();
        guest.monitor.write_all(b"cont\n")?;
        read_until(&mut guest.console, "/ # ")?;
        let took = started.elapsed();
        guest.send_line(SHELL)?;
        guest.run("true")?;
        Ok((guest, took))
    }

    /// Writes a line to the console.
    pub(super) fn send_line(&mut self, line: &str) -> Result<()> {
        Ok(self.console.write_all(format!("{line}\n").as_bytes())?)
    }

    /// Runs a shell command, and returns its duration and output.
    pub(super) fn run(&mut self, line: &str) -> Result<(Duration, String)> {
        let started = Instant::now();
        self.send_line(line)?;
        let output = read_until(&mut self.console, DONE)?;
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
