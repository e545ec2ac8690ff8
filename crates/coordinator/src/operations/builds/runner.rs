//! Execution of build steps in the build machine.

use std::collections::BTreeMap;
use std::io::Seek;
use std::time::Duration;

use agent::protocol::{Exec, Exit, FromAgent, GateRules, ImageDefaults, ToAgent};
use agent::sandbox::{DEFAULT_USER, FileOperation, Spawn};
use api::ErrorCode;
use node::guest::client::GuestError;
use parking_lot::Mutex;
use types::{MachineId, NodeId};

use super::error::BuildError;
use super::recipe::{Frontend, Recipe, Step};
use crate::operations::Operations;
use crate::operations::guest::{
    Agent, AgentError, TAIL_BYTES, check_revision, file_request, output_of, round_trip, shell, write_file,
};

/// Interval at which the ready command is repeated.
const READY_INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a ready command that keeps failing fails the build.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// Temporary path in the guest for the archive of a copy step.
const ARCHIVE: &str = "/.farfork-copy.tar";
/// Shell functions for copy and workdir steps.
const SCRIPT: &str = include_str!("steps.sh");

/// The machine that runs a build, with the user, working directory and variables that the steps so far have set.
pub(super) struct Runner<'a> {
    operations: &'a Operations,
    frontend: &'a dyn Frontend,
    node: NodeId,
    machine: MachineId,
    user: String,
    /// Working directory; `None` for the user's home.
    directory: Option<String>,
    variables: BTreeMap<String, String>,
}

impl<'a> Runner<'a> {
    /// Creates a runner whose initial user and working directory are those of the base template.
    pub(super) async fn start(
        operations: &'a Operations,
        node: NodeId,
        machine: MachineId,
        frontend: &'a dyn Frontend,
    ) -> Result<Self, BuildError> {
        let user = DEFAULT_USER.to_owned();
        let mut runner = Self { operations, frontend, node, machine, user, directory: None, variables: BTreeMap::new() };
        let mut agent = runner.connect().await?;
        check_revision(&mut agent, "cannot run build steps").await?;
        drop(agent);

        let probe = shell(r#"id -un 2>/dev/null || true; [ "$PWD" = "$HOME" ] || pwd"#, &[]);
        let output = runner.spawn(Exec { user: Some(runner.user.clone()), ..probe }, false).await?;
        let mut lines = output.lines();
        runner.user = lines.next().unwrap_or("root").to_owned();
        runner.directory = lines.next().map(str::to_owned);
        if runner.directory.is_none() {
            // The shell started in the user's home directory. Either the template sets no working directory, or it sets that
            // same directory. To tell which, check in which directory a shell of root starts.
            let probe = Exec { user: Some("0".to_owned()), ..shell(r#"[ "$PWD" = "$HOME" ] || pwd"#, &[]) };
            let output = runner.spawn(probe, false).await?;
            runner.directory = output.lines().next().map(str::to_owned);
        }
        Ok(runner)
    }

    pub(super) async fn run(&mut self, step: Step) -> Result<(), BuildError> {
        match step {
            Step::Run { command, user } => self.command(&command, user.as_deref().unwrap_or(&self.user), true).await?,
            Step::User(user) => {
                let script =
                    r#"case $1 in *:* | [0-9]*) ;; *) id "$1" || useradd -m -s /bin/bash "$1" || adduser -D "$1" ;; esac"#;
                self.as_root(script, &[&user]).await?;
                self.user = user;
            }
            Step::Workdir(path) => {
                let path = self.absolute(&path, self.directory.as_deref().unwrap_or("/")).await?;
                self.directory = Some(self.as_root(SCRIPT, &["workdir", &path, &self.user]).await?);
            }
            Step::Env(variables) => {
                for (name, value) in variables {
                    // Escape the value so that the shell expands variables in it, but performs no command substitution.
                    let escaped = value.replace('\\', r"\\").replace('"', r#"\""#).replace('`', r"\`").replace("$(", r"\$(");
                    let expansion = self.in_context(shell(&format!(r#"printf %s "{escaped}""#), &[]));
                    let value = self.spawn(expansion, false).await?;
                    self.variables.insert(name, value);
                }
            }
            Step::Copy { mut archive, source, destination, owner, mode } => {
                archive.rewind().map_err(BuildError::Archive)?;
                let request = file_request("0", ARCHIVE, FileOperation::Write { attributes: Vec::new() });
                let mut agent = self.connect().await?;
                write_file(&mut agent, &request, tokio::fs::File::from_std(archive)).await?;
                drop(agent);
                let (from, to) = (source_of(&source), self.absolute(&destination, "").await?);
                let (owner, mode) = (owner.as_deref().unwrap_or(&self.user), mode.as_deref().unwrap_or_default());
                self.as_root(SCRIPT, &["copy", ARCHIVE, &from, &to, owner, mode]).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn check_free_disk(&self, recipe: &Recipe) -> Result<(), BuildError> {
        let Some(wanted_mib) = recipe.free_disk_mib.filter(|wanted| *wanted > 0) else { return Ok(()) };
        let output = self.as_root("echo $(($(stat -f -c '%a * %S' /) >> 20))", &[]).await?;
        let Ok(free_mib) = output.trim().parse::<u64>() else { return Err(BuildError::DiskSpace(output)) };
        if free_mib < wanted_mib {
            self.frontend.low_disk_space(wanted_mib, free_mib);
        }
        Ok(())
    }

    /// Runs the start command, waits until the ready command succeeds, and seals the guest.
    pub(super) async fn finish(&self, recipe: &Recipe) -> Result<(), BuildError> {
        let last_failure = Mutex::new("the ready command has not exited".to_owned());
        let start = async {
            if let Some(command) = &recipe.start_command {
                self.command(command, &self.user, true).await?;
            }
            std::future::pending::<Result<(), BuildError>>().await
        };
        let wait_until_ready = async {
            let Some(command) = recipe.ready_command.as_deref().or(recipe.start_command.as_ref().map(|_| "sleep 1")) else {
                return Ok(());
            };
            loop {
                tokio::time::sleep(READY_INTERVAL).await;
                match self.command(command, &self.user, false).await {
                    Err(error @ BuildError::Command { .. }) => *last_failure.lock() = error.to_string(),
                    outcome => return outcome,
                }
            }
        };
        // The start command keeps running in the guest when its future is dropped.
        tokio::select! {
            failure = start => return failure,
            ready = tokio::time::timeout(READY_TIMEOUT, wait_until_ready) => {
                ready.map_err(|_| BuildError::NotReady { timeout: READY_TIMEOUT, last_failure: last_failure.lock().clone() })??;
            }
        }
        let mut agent = self.connect().await?;
        let defaults = ImageDefaults { directory: self.directory.clone(), user: Some(self.user.clone()) };
        round_trip(&mut agent, &ToAgent::Image(defaults)).await?;
        round_trip(&mut agent, &ToAgent::Gate(GateRules { allow_connections: true, allow_secrets: true })).await?;
        Ok(())
    }

    /// Makes a guest path absolute. Expands `~`, and resolves a relative path against `base`, or against the working directory
    /// if `base` is empty.
    async fn absolute(&self, path: &str, base: &str) -> Result<String, BuildError> {
        let script =
            r#"case $1 in /*) printf %s "$1" ;; '~' | '~/'*) printf %s "$HOME${1#?}" ;; *) printf %s "${2:-$PWD}/$1" ;; esac"#;
        self.spawn(self.in_context(shell(script, &[path, base])), false).await
    }

    /// Runs a command of the recipe.
    async fn command(&self, command: &str, user: &str, is_logged: bool) -> Result<(), BuildError> {
        let program = shell(r#"[ ! -x /bin/bash ] || exec /bin/bash -l -c "$1"; exec /bin/sh -c "$1""#, &[command]);
        match self.spawn(Exec { user: Some(user.to_owned()), ..self.in_context(program) }, is_logged).await {
            Ok(_) => Ok(()),
            Err(BuildError::MachineExited) => Err(BuildError::MachineExited),
            Err(cause) => Err(BuildError::Command { command: command.to_owned(), cause: Box::new(cause) }),
        }
    }

    /// Returns `program` with the build's current user, working directory and environment variables applied.
    fn in_context(&self, program: Exec) -> Exec {
        let environment = self.variables.clone().into_iter().collect();
        Exec { user: Some(self.user.clone()), directory: self.directory.clone(), environment, ..program }
    }

    /// Runs a helper script as root, and returns its output.
    async fn as_root(&self, script: &str, arguments: &[&str]) -> Result<String, BuildError> {
        let mut agent = self.connect().await?;
        Ok(output_of(&mut agent, shell(script, arguments)).await?)
    }

    /// Runs a program, which must exit with status 0. Returns the beginning of its standard output, unless `is_logged` sends
    /// the output to the build's log.
    async fn spawn(&self, program: Exec, is_logged: bool) -> Result<String, BuildError> {
        const KEPT_BYTES_MAX: usize = 128 << 10;
        let mut agent = self.connect().await?;
        let (mut stdout, mut stderr_tail) = (Vec::new(), Vec::new());
        agent.spawn(Spawn { program, tag: None, deadline_ms: None }).await?;
        loop {
            match agent.receiver.receive().await? {
                FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) if is_logged => {
                    self.frontend.output(&String::from_utf8_lossy(&bytes));
                }
                FromAgent::Stdout(bytes) if stdout.len() < KEPT_BYTES_MAX => stdout.extend(bytes),
                FromAgent::Stderr(bytes) => {
                    stderr_tail.drain(..stderr_tail.len().saturating_sub(TAIL_BYTES));
                    stderr_tail.extend(bytes);
                }
                FromAgent::Started { .. } | FromAgent::Stdout(_) => {}
                FromAgent::Exited(Exit::Status(0)) => return Ok(String::from_utf8_lossy(&stdout).into_owned()),
                FromAgent::Exited(exit) => return Err(AgentError::program(exit, &[stdout, stderr_tail].concat()).into()),
                _ => return Err(GuestError::Unexpected.into()),
            }
        }
    }

    async fn connect(&self) -> Result<Agent, BuildError> {
        let stream = self.operations.agent(self.node, self.machine).await.map_err(|error| match error.api_code() {
            ErrorCode::Ended | ErrorCode::UnknownMachine => BuildError::MachineExited,
            _ => BuildError::Operation(error),
        })?;
        Ok(Agent::handshake(stream).await?)
    }
}

/// Returns the path to copy from within a copy step's archive. The archive contains only the files that match `pattern`, so a
/// glob pattern is replaced by its whole directory, `DIRECTORY/.`.
fn source_of(pattern: &str) -> String {
    let Some(wildcard) = pattern.find(['*', '?', '[', '{']) else { return pattern.to_owned() };
    format!("{}.", &pattern[..pattern[..wildcard].rfind('/').map_or(0, |slash| slash + 1)])
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use std::process::{Command, Output};

    use tempfile::TempDir;

    use super::*;

    /// Script that creates a build context in `context`, and a file system like Debian's in `root`.
    const TREES: &str = "
        umask 022
        mkdir -p context/tree/bin context/tree/etc root/usr/bin root/etc root/taken/file
        echo tool >context/tree/bin/tool; echo new >context/tree/etc/link; echo >context/tree/etc/.hidden; echo >context/file
        chmod 700 context/tree/etc
        ln -s usr/bin root/bin; echo old >root/other; ln -s ../other root/etc/link
        tar -czf files.tar -C context .";

    fn run_step(arguments: &[&str]) -> (TempDir, Output) {
        let directory = tempfile::tempdir().unwrap();
        let run = |script: &str, arguments: &[&str]| {
            Command::new("sh").args(["-ec", script, "sh"]).args(arguments).current_dir(directory.path()).output().unwrap()
        };
        assert!(run(TREES, &[]).status.success());
        let output = run(SCRIPT, arguments);
        (directory, output)
    }

    fn own_user() -> String {
        format!("{}:{}", rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw())
    }

    #[test]
    fn copy_merges_into_directories_and_replaces_links_to_files() {
        let (directory, output) = run_step(&["copy", "files.tar", "tree", "root/", &own_user(), ""]);
        assert!(output.status.success(), "{output:?}");
        let root = directory.path().join("root");
        let texts =
            ["usr/bin/tool", "etc/link", "other", "etc/.hidden"].map(|path| fs::read_to_string(root.join(path)).unwrap());
        assert_eq!(texts, ["tool\n", "new\n", "old\n", "\n"]);
        assert!(root.join("bin").is_symlink());
        assert_eq!(root.join("etc").metadata().unwrap().mode() & 0o777, 0o755);
    }

    #[test]
    fn copy_fails_if_anything_cannot_be_copied() {
        for (from, to) in [("file", "root/taken"), ("tree", "root/other"), ("file", "root/other/below"), ("missing", "root")] {
            let (_directory, output) = run_step(&["copy", "files.tar", from, to, &own_user(), ""]);
            assert!(!output.status.success() && !output.stderr.is_empty(), "{from} to {to}: {output:?}");
        }
    }

    #[test]
    fn patterns_copy_the_content_of_their_directory() {
        assert_eq!(["*.txt", "a/b/c*/d", "a/b"].map(source_of), [".", "a/b/.", "a/b"]);
    }
}
