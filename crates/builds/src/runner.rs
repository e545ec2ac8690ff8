//! Runs the steps of a [`Recipe`] in a machine. It uses the guest's shell, so that it also works with the agents of older templates.

use std::collections::BTreeMap;
use std::io::Seek;
use std::time::Duration;

use agent::build::START_FILE;
use agent::client::GuestError;
use agent::protocol::{Exec, Exit, FromAgent, ImageDefaults, ToAgent};
use agent::sandbox::{DEFAULT_USER, FileOperation, Spawn};
use machines::guest::{AgentError, TAIL_BYTES, file_request, output_of, shell, write_file};
use node::guest::start;
use parking_lot::Mutex;
use types::text::decode_chunk;

use crate::boot::ALLOW_ALL;
use crate::machine::Machine;
use crate::{BuildError, Frontend, Recipe, Step};

/// Interval at which the ready command is repeated.
const READY_INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a ready command that keeps failing fails the build.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// Temporary path in the guest for the archive of a copy step.
const ARCHIVE: &str = "/.farfork-copy.tar";
/// Shell functions for copy and workdir steps.
const SCRIPT: &str = include_str!("steps.sh");

/// The user, working directory and variables that the steps so far have set.
pub(crate) struct Settings {
    user: String,
    /// Working directory; `None` for the user's home.
    directory: Option<String>,
    variables: BTreeMap<String, String>,
}

pub(crate) struct Runner<'a> {
    machine: &'a Machine,
    frontend: &'a dyn Frontend,
    pub(crate) settings: Settings,
}

impl<'a> Runner<'a> {
    pub(crate) fn new(machine: &'a Machine, settings: Settings, frontend: &'a dyn Frontend) -> Self {
        Self { machine, frontend, settings }
    }

    /// Returns the settings before the first step, which are those of the machine's template.
    pub(crate) async fn probe(machine: &'a Machine, frontend: &'a dyn Frontend) -> Result<Settings, BuildError> {
        machine.connect().await?.check_revision("cannot run build steps").await?;
        let runner =
            Self::new(machine, Settings { user: String::new(), directory: None, variables: BTreeMap::new() }, frontend);
        let probe = shell(r#"id -un 2>/dev/null || true; [ "$PWD" = "$HOME" ] || pwd"#, &[]);
        let output = runner.spawn(Exec { user: Some(DEFAULT_USER.to_owned()), ..probe }, false).await?;
        let mut lines = output.lines();
        let (user, mut directory) = (lines.next().unwrap_or("root").to_owned(), lines.next().map(str::to_owned));
        if directory.is_none() {
            // The shell started in the user's home directory. Either the template sets no working directory, or it sets that
            // same directory. To tell which, check in which directory a shell of root starts.
            let probe = Exec { user: Some("0".to_owned()), ..shell(r#"[ "$PWD" = "$HOME" ] || pwd"#, &[]) };
            directory = runner.spawn(probe, false).await?.lines().next().map(str::to_owned);
        }
        Ok(Settings { user, directory, ..runner.settings })
    }

    pub(crate) async fn run(&mut self, step: &Step) -> Result<(), BuildError> {
        match step {
            Step::Run { command, user } => {
                self.command(command, user.as_deref().unwrap_or(&self.settings.user), true).await?;
                // The command may have deleted the working directory, in which later steps and the sandboxes start.
                if let Some(directory) = &self.settings.directory {
                    self.as_root(SCRIPT, &["workdir", directory, &self.settings.user]).await?;
                }
            }
            Step::User(user) => {
                let script =
                    r#"case $1 in *:* | [0-9]*) ;; *) id "$1" || useradd -m -s /bin/bash "$1" || adduser -D "$1" ;; esac"#;
                self.as_root(script, &[user]).await?;
                self.settings.user.clone_from(user);
            }
            Step::Workdir(path) => {
                let path = self.absolute(path, self.settings.directory.as_deref().unwrap_or("/")).await?;
                self.settings.directory = Some(self.as_root(SCRIPT, &["workdir", &path, &self.settings.user]).await?);
            }
            Step::Env(variables) => {
                for (name, value) in variables {
                    // Escape the value so that the shell expands variables in it, but performs no command substitution.
                    let escaped = value.replace('\\', r"\\").replace('"', r#"\""#).replace('`', r"\`").replace("$(", r"\$(");
                    let expansion = self.in_context(shell(&format!(r#"printf %s "{escaped}""#), &[]));
                    let value = self.spawn(expansion, false).await?;
                    self.settings.variables.insert(name.clone(), value);
                }
            }
            Step::Copy { archive, source, destination, owner, mode, .. } => {
                let mut archive = archive.try_clone()?;
                archive.rewind()?;
                let request = file_request("0", ARCHIVE, FileOperation::Write { attributes: Vec::new() });
                let mut agent = self.machine.connect().await?;
                write_file(&mut agent, &request, tokio::fs::File::from_std(archive)).await?;
                drop(agent);
                let (from, to) = (source_of(source), self.absolute(destination, "").await?);
                let (owner, mode) = (owner.as_deref().unwrap_or(&self.settings.user), mode.as_deref().unwrap_or_default());
                self.as_root(SCRIPT, &["copy", ARCHIVE, &from, &to, owner, mode]).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn check_free_disk(&self, recipe: &Recipe) -> Result<(), BuildError> {
        let Some(wanted_mib) = recipe.free_disk_mib.filter(|wanted| *wanted > 0) else { return Ok(()) };
        let output = self.as_root("echo $(($(stat -f -c '%a * %S' /) >> 20))", &[]).await?;
        let Ok(free_mib) = output.trim().parse::<u64>() else { return Err(BuildError::DiskSpace(output)) };
        if free_mib < wanted_mib {
            self.frontend.low_disk_space(wanted_mib, free_mib);
        }
        Ok(())
    }

    /// Runs the start command, waits until the ready command succeeds, and seals the guest.
    pub(crate) async fn finish(&self, recipe: &Recipe) -> Result<(), BuildError> {
        let last_failure = Mutex::new("the ready command has not exited".to_owned());
        let start = async {
            if let Some(command) = &recipe.start_command {
                self.command(command, &self.settings.user, true).await?;
            }
            std::future::pending::<Result<(), BuildError>>().await
        };
        let wait_until_ready = async {
            let Some(command) = recipe.ready_command.as_deref().or(recipe.start_command.as_ref().map(|_| "sleep 1")) else {
                return Ok(());
            };
            loop {
                tokio::time::sleep(READY_INTERVAL).await;
                match self.command(command, &self.settings.user, false).await {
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
        let defaults = ImageDefaults { directory: self.settings.directory.clone(), user: Some(self.settings.user.clone()) };
        self.record_start(recipe, &defaults).await?;
        let mut agent = self.machine.connect().await?;
        agent.round_trip(&ToAgent::Image(defaults)).await?;
        agent.round_trip(&ToAgent::Gate(ALLOW_ALL)).await?;
        Ok(())
    }

    /// Adds the new defaults and the start command to the record from which another size of the template is started.
    async fn record_start(&self, recipe: &Recipe, defaults: &ImageDefaults) -> Result<(), BuildError> {
        let Some(mut record) = start::decode(&self.machine.read_file(START_FILE).await?) else { return Ok(()) };
        let warm = &mut record.warm;
        warm.of_image = Some(defaults.clone());
        if let Some(command) = &recipe.start_command {
            warm.program = Some(self.login_shell(command));
            warm.unstarted = None;
            warm.health_check = recipe.ready_command.as_ref().map(|ready| self.login_shell(ready));
        }
        match self.machine.write_file(START_FILE, &start::encode(&record)).await {
            // The disk may be full or read-only.
            Err(BuildError::Agent(_)) => Ok(()),
            written => written,
        }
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
        match self.spawn(Exec { user: Some(user.to_owned()), ..self.login_shell(command) }, is_logged).await {
            Ok(_) => Ok(()),
            Err(BuildError::MachineExited) => Err(BuildError::MachineExited),
            Err(cause) => Err(BuildError::Command { command: command.to_owned(), cause: Box::new(cause) }),
        }
    }

    /// Returns the login shell that runs a command of the recipe. Its profile resets `PATH`, so a `PATH` that a step has set is
    /// put in front again.
    fn login_shell(&self, command: &str) -> Exec {
        let path = self.settings.variables.get("PATH").map(|path| format!("PATH='{}':$PATH; ", path.replace('\'', r"'\''")));
        let script = r#"[ ! -x /bin/bash ] || exec /bin/bash -l -c "$2$1"; exec /bin/sh -c "$1""#;
        self.in_context(shell(script, &[command, &path.unwrap_or_default()]))
    }

    /// Returns `program` with the build's current user, working directory and environment variables applied.
    fn in_context(&self, program: Exec) -> Exec {
        let environment = self.settings.variables.clone().into_iter().collect();
        Exec { user: Some(self.settings.user.clone()), directory: self.settings.directory.clone(), environment, ..program }
    }

    /// Runs a helper script as root, and returns its output.
    async fn as_root(&self, script: &str, arguments: &[&str]) -> Result<String, BuildError> {
        let mut agent = self.machine.connect().await?;
        Ok(output_of(&mut agent, shell(script, arguments)).await?)
    }

    /// Runs a program, which must exit with status 0. Returns the beginning of its standard output, unless `is_logged` sends
    /// the output to the build's log.
    async fn spawn(&self, program: Exec, is_logged: bool) -> Result<String, BuildError> {
        const KEPT_BYTES_MAX: usize = 128 << 10;
        let mut agent = self.machine.connect().await?;
        let (mut stdout, mut stderr_tail) = (Vec::new(), Vec::new());
        let [mut unsent_stdout, mut unsent_stderr] = [const { Vec::new() }; 2];
        agent.spawn(Spawn { program, tag: None, deadline_ms: None }).await?;
        loop {
            match agent.receiver.receive().await? {
                FromAgent::Stdout(bytes) if is_logged => self.frontend.output(&decode_chunk(&mut unsent_stdout, &bytes)),
                FromAgent::Stderr(bytes) if is_logged => self.frontend.output(&decode_chunk(&mut unsent_stderr, &bytes)),
                FromAgent::Stdout(bytes) if stdout.len() < KEPT_BYTES_MAX => stdout.extend(bytes),
                FromAgent::Stderr(bytes) => {
                    stderr_tail.drain(..stderr_tail.len().saturating_sub(TAIL_BYTES));
                    stderr_tail.extend(bytes);
                }
                FromAgent::Started { .. } | FromAgent::Stdout(_) => {}
                FromAgent::Exited(Exit::Status(0)) => return Ok(String::from_utf8_lossy_owned(stdout)),
                FromAgent::Exited(exit) => return Err(AgentError::program(exit, &[stdout, stderr_tail].concat()).into()),
                _ => return Err(GuestError::Unexpected.into()),
            }
        }
    }
}

/// Returns the path to copy from within a copy step's archive. The archive contains only the files that match `pattern`, so a
/// glob pattern is replaced by its whole directory, `DIRECTORY/.`.
pub(crate) fn source_of(pattern: &str) -> String {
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
        ln -s var/log root/logs; ln -s loop root/loop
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
    fn copy_creates_the_target_of_a_dangling_link() {
        for (from, to, copy) in
            [("file", "root/logs/", "file"), ("file", "root/logs/a/b", "a/b"), ("tree", "root/logs", "bin/tool")]
        {
            let (directory, output) = run_step(&["copy", "files.tar", from, to, &own_user(), ""]);
            assert!(directory.path().join("root/var/log").join(copy).is_file(), "{from} to {to}: {output:?}");
        }

        let (_directory, output) = run_step(&["workdir", "root/loop", &own_user()]);
        assert!(String::from_utf8_lossy(&output.stderr).contains("too many levels"), "{output:?}");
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
