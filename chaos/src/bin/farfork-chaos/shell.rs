//! Runs shell scripts on a host of the cluster.

use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::program::Running;

/// Timeout for a script. It is longer than any of this tool's scripts should take.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);

/// Access to a shell on a host.
#[derive(Clone, Debug)]
pub(crate) enum Shell {
    /// The shell runs on this machine, in the given network namespace if any. It sees the same mounts as this process.
    Here { namespace: Option<String> },
    /// The shell runs as root on another machine, reached over ssh.
    Ssh { arguments: Vec<String> },
}

impl Shell {
    /// Runs an `sh` script with positional arguments, and returns its trimmed stdout.
    pub(crate) async fn run(&self, script: &str, arguments: &[&str]) -> Result<String> {
        let output = self.output(script, arguments, SCRIPT_TIMEOUT).await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "script failed in {self} with {}: {}", output.status, stderr.trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Runs a script and returns its output, regardless of its exit status.
    pub(crate) async fn output(&self, script: &str, arguments: &[&str], timeout: Duration) -> Result<Output> {
        let running = Running::start(&mut self.command(arguments)?, script)?;
        running.output(timeout).await.with_context(|| self.to_string())
    }

    fn command(&self, arguments: &[&str]) -> Result<Command> {
        Ok(match self {
            Self::Here { namespace: None } => {
                let mut command = Command::new("sh");
                command.args(["-eu", "-s", "--"]).args(arguments);
                command
            }
            Self::Here { namespace: Some(namespace) } => {
                let mut command = Command::new("nsenter");
                command.arg(format!("--net=/run/netns/{namespace}")).args(["sh", "-eu", "-s", "--"]).args(arguments);
                command
            }
            Self::Ssh { arguments: ssh } => {
                let as_root = "if [ \"$(id -u)\" = 0 ]; then exec \"$@\"; else exec sudo -n \"$@\"; fi";
                let mut words = vec!["sh", "-c", as_root, "sh", "sh", "-eu", "-s", "--"];
                words.extend_from_slice(arguments);
                // The remote shell splits the command line again, so every word must be quoted.
                let line = shlex::try_join(words).context("failed to quote a command for ssh")?;
                let mut command = Command::new("ssh");
                command.args(ssh).arg(line);
                command
            }
        })
    }
}

impl std::fmt::Display for Shell {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Here { namespace: None } => write!(f, "a shell on this machine"),
            Self::Here { namespace: Some(namespace) } => write!(f, "a shell in the network namespace {namespace}"),
            Self::Ssh { arguments } => write!(f, "ssh {}", arguments.join(" ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn script_gets_its_arguments_and_reports_stderr() {
        let here = Shell::Here { namespace: None };
        assert_eq!(here.run("printf '%s|' \"$@\"", &["a b", "it's"]).await.unwrap(), "a b|it's|");
        let error = here.run("echo no room >&2; exit 3", &[]).await.unwrap_err().to_string();
        assert!(error.contains("no room") && error.contains('3'), "{error}");
    }

    #[test]
    fn arguments_survive_the_remote_shell() {
        let arguments = ["/a b/it's", "", "$HOME"];
        let command = Shell::Ssh { arguments: Vec::new() }.command(&arguments).unwrap();
        let line = command.get_args().last().unwrap().to_str().unwrap();
        // Splits the line as the remote shell would, without running it.
        let output = Command::new("sh").arg("-c").arg(format!("printf '%s|' {line}")).output().unwrap();
        let words = String::from_utf8(output.stdout).unwrap();
        assert!(words.starts_with("sh|-c|if ") && words.ends_with("|--|/a b/it's||$HOME|"), "{words}");
    }
}
