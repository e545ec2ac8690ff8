//! The serial console of a guest in another VMM. The guest boots farfork's kernel and root file system, with a shell as init.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

/// Read timeout of the console.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);
/// Kernel options that start the shell.
pub(crate) const INIT: &str = "root=/dev/vda rw init=/bin/sh";
/// Marker that the guest prints after each command. Commands contain it only in pieces, so that the console's echo of a command
/// is not mistaken for the marker.
const DONE: &str = "@done";
/// Script that turns off echo and then runs commands from the serial port.
const SHELL: &str = r#"stty -echo; mount -t devtmpfs dev /dev; mount -t proc proc /proc; while read -r line; do eval "$line"; echo "@"done; done"#;

/// Both directions of a console.
pub(crate) struct Console {
    input: Box<dyn Write + Send>,
    output: UnixStream,
}

impl Console {
    pub(crate) fn new(input: impl Write + Send + 'static, output: UnixStream) -> Result<Self> {
        output.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { input: Box::new(input), output })
    }

    /// Waits for a booting guest's prompt, and prepares its shell for [`Self::run`]. Returns when the prompt appeared.
    pub(crate) fn wait_for_boot(&mut self) -> Result<Instant> {
        self.read_until("/ # ")?;
        let booted = Instant::now();
        self.send_line(SHELL)?;
        self.run("true")?;
        Ok(booted)
    }

    pub(crate) fn send_line(&mut self, line: &str) -> Result<()> {
        Ok(self.input.write_all(format!("{line}\n").as_bytes())?)
    }

    /// Reads until `text` appears, and returns everything read.
    pub(crate) fn read_until(&mut self, text: &str) -> Result<String> {
        read_until(&mut self.output, text)
    }

    /// Runs a shell command, and returns its duration and output.
    pub(crate) fn run(&mut self, line: &str) -> Result<(Duration, String)> {
        let started = Instant::now();
        self.send_line(line)?;
        let output = self.read_until(DONE)?;
        Ok((started.elapsed(), output))
    }
}

/// Reads a VMM's output until `text` appears, and returns everything read.
pub(crate) fn read_until(from: &mut impl Read, text: &str) -> Result<String> {
    let mut seen = Vec::new();
    let mut part = [0; 4096];
    while !String::from_utf8_lossy(&seen).contains(text) {
        match from.read(&mut part) {
            Ok(0) => bail!("the VMM exited after printing {:?}", String::from_utf8_lossy(&seen)),
            Ok(read) => seen.extend(&part[..read]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => bail!("waiting for {text:?} from the VMM failed ({error}); got {:?}", String::from_utf8_lossy(&seen)),
        }
        ensure!(seen.len() < 1 << 20, "no {text:?} in a mebibyte of output");
    }
    Ok(String::from_utf8_lossy(&seen).into_owned())
}
