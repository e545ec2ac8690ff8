//! A bash session on an isolated, fresh host. It runs commands one at a time.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::linux;
use crate::support::{CPU, PROGRAM, is_root, remove_groups};

/// Time allowed for nodes to shut down.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The user of an unprivileged session.
const NOBODY: &str = "65534";

/// A running session. Dropping it stops every process that its commands started.
pub(super) struct Session {
    directory: TempDir,
    shell: Child,
    commands: Option<ChildStdin>,
    ended: Receiver<String>,
    count: usize,
    /// Timeout for one command.
    timeout: Duration,
}

impl Session {
    /// Returns whether this user can create a session on this host.
    pub(super) fn is_possible() -> bool {
        let unshare = Command::new("unshare").args(["--mount", "--net", "--pid", "--fork", "true"]).output();
        is_root() && unshare.is_ok_and(|output| output.status.success())
    }

    pub(super) fn start(timeout: Duration) -> Self {
        Self::start_with(timeout, &[])
    }

    /// Starts a session whose commands run without privileges.
    pub(super) fn start_unprivileged(timeout: Duration) -> Self {
        Self::start_with(timeout, &[NOBODY, PROGRAM])
    }

    fn start_with(timeout: Duration, arguments: &[&str]) -> Self {
        // Do not use /tmp: the session mounts an empty one. Cargo creates this directory only when it compiles a test.
        fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let bin = directory.path().join("bin");
        fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink(PROGRAM, bin.join("farfork")).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "--noprofile", "--norc"]);
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/manual/stage.sh")).arg(directory.path()).args(arguments);
        command.env_clear().env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", bin.display()));
        command.env("HOME", directory.path().join("root")).env("LC_ALL", "C.UTF-8").env("TERM", "dumb");
        command.env(CPU, "soft").env("FARFORK_GUESTS", linux::guests());
        let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (commands, said) = (shell.stdin.take(), shell.stdout.take().unwrap());
        let (sender, ended) = channel();
        std::thread::spawn(move || BufReader::new(said).lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { directory, shell, commands, ended, count: 0, timeout }
    }

    /// Copies a file into the home directory.
    pub(super) fn put(&mut self, file: &std::path::Path) {
        // The shell creates that directory when it starts.
        self.output("true");
        fs::copy(file, self.directory.path().join("root").join(file.file_name().unwrap())).unwrap();
    }

    /// Like [`Session::run`], but fails if the command exits with a non-zero code.
    pub(super) fn must(&mut self, command: &str) -> Result<(), String> {
        let (code, printed) = self.run(command)?;
        if code == "0" { Ok(()) } else { Err(format!("the command exited with {code} and printed:\n{printed}")) }
    }

    /// Runs a command that must succeed, and returns its output without trailing whitespace.
    pub(super) fn output(&mut self, command: &str) -> String {
        let (code, printed) = self.run(command).unwrap_or_else(|why| panic!("{command}: {why}"));
        assert_eq!(code, "0", "{command}:\n{printed}");
        printed.trim_end().to_owned()
    }

    /// Runs a command and returns its exit code and output. If it starts a node in the background, waits until the node is
    /// ready.
    pub(super) fn run(&mut self, command: &str) -> Result<(String, String), String> {
        self.count += 1;
        let file = self.directory.path().join(self.count.to_string());
        fs::write(&file, command).unwrap();
        let sent = self.commands.as_mut().is_some_and(|commands| writeln!(commands, "{}", self.count).is_ok());
        if !sent {
            return Err("the shell has exited".to_owned());
        }
        let printed = |session: &Self| session.said(&fs::read(file.with_extension("out")).unwrap_or_default());
        let Ok(code) = self.ended.recv_timeout(self.timeout) else {
            // The shell is stuck and cannot run further commands.
            let _ = self.shell.kill();
            return Err(format!("the command timed out after {:?} and printed:\n{}", self.timeout, printed(self)));
        };
        if is_node_in_background(command) {
            let began = Instant::now();
            while !printed(self).contains(" ready ") {
                if began.elapsed() > self.timeout {
                    return Err(format!("the node is not ready after {:?}:\n{}", self.timeout, printed(self)));
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        Ok((code, printed(self)))
    }

    /// Decodes output and replaces the session's home directory with `/root`.
    fn said(&self, bytes: &[u8]) -> String {
        let home = self.directory.path().join("root");
        String::from_utf8_lossy(bytes).replace(home.to_str().unwrap(), "/root")
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // At EOF the shell stops the running nodes. Anything still running after the timeout is killed.
        drop(self.commands.take());
        let began = Instant::now();
        while self.shell.try_wait().is_ok_and(|status| status.is_none()) && began.elapsed() < STOP_TIMEOUT {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = self.shell.kill();
        let _ = self.shell.wait();
        let data = self.directory.path().join("lib");
        let local = fs::read_dir(data.join("farfork-local")).into_iter().flatten().flatten();
        local.map(|node| node.path().join("data")).chain([data.join("farfork")]).for_each(|data| remove_groups(&data));
    }
}

/// Returns whether a command starts a node in the background that logs to the terminal.
fn is_node_in_background(command: &str) -> bool {
    command.trim_end().ends_with('&') && command.contains("farfork node") && !command.contains('>')
}
