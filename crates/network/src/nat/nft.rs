//! Runs the program `nft`.

use std::io::Write;
use std::process::{Command, Stdio};

use super::NatError;

/// Applies these commands atomically.
pub(super) fn apply(commands: &str) -> Result<(), NatError> {
    run(commands).map(drop)
}

/// Lists the names of the IPv4 tables.
pub(super) fn tables() -> Result<Vec<String>, NatError> {
    Ok(run("list tables ip\n")?.lines().filter_map(|line| line.strip_prefix("table ip ")).map(str::to_owned).collect())
}

/// Runs these commands and returns their output.
pub(super) fn run(commands: &str) -> Result<String, NatError> {
    let mut command = Command::new("nft");
    command.args(["--file", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(NatError::NoProgram)?;
    let written = child.stdin.take().expect("stdin is piped").write_all(commands.as_bytes());
    let output = child.wait_with_output().map_err(NatError::NoProgram)?;
    if !output.status.success() {
        let lines = String::from_utf8_lossy(&output.stderr);
        return Err(NatError::Refused(lines.lines().take(2).map(str::trim).collect::<Vec<_>>().join(": ")));
    }
    written.map(|()| String::from_utf8_lossy_owned(output.stdout)).map_err(NatError::NoProgram)
}
