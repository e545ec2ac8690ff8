//! Requests and scripts that replace the features which the agents of old templates [lack](agent::Capabilities).

use std::path::Path;

use agent::build::START_FILE;
use agent::protocol::{Exit, Failed, ToAgent};
use agent::sandbox::{FileOperation, FileOrder};
use types::Digest;
use types::volume::Mode;

use crate::guest::blocking::{AgentError, BlockingClient};
use crate::guest::start;
use crate::guest::template::image_volumes;
use crate::registry::Machine;
use crate::settings::REBUILD;
use crate::volumes::Volume;

const TRUST_SCRIPT: &str = include_str!("trust.sh");
/// The file in which that script expects the host's CA certificates.
const SCRIPT_ROOTS: &str = "/dev/.farfork-ca/roots.crt";
const VOLUMES_SCRIPT: &str = include_str!("volumes.sh");

/// Makes a guest trust a CA. `roots` is the host's bundle, for an image without one.
pub(super) fn install_authority(client: &mut BlockingClient, certificate: &str, roots: &[u8]) -> Result<(), AgentError> {
    let name = format!("farfork-{:.12}", Digest::of(certificate.as_bytes()).to_string());
    let arguments = [name.as_str(), certificate, agent::sandbox::VARIABLES];
    let mut exit = client.run_script(TRUST_SCRIPT, &arguments)?;
    if exit == Exit::Status(3) {
        client.write_file(SCRIPT_ROOTS, roots)?;
        exit = client.run_script(TRUST_SCRIPT, &arguments)?;
    }
    match exit {
        Exit::Status(0) => Ok(()),
        _ => Err(AgentError::Failed(Failed { message: format!("the script that adds the CA failed: {exit:?}"), errno: 0 })),
    }
}

/// Turns on periodic writeback for an agent that neither does that nor restarts commands. Returns warnings.
pub(super) fn finish_mounts(client: &mut BlockingClient, volumes: &[Volume]) -> Result<Vec<String>, AgentError> {
    let persistent = volumes.iter().filter(|volume| volume.mount.mode == Mode::Persistent);
    let paths: Vec<&str> = persistent.map(|volume| volume.mount.path.as_str()).collect();
    if paths.is_empty() {
        return Ok(Vec::new());
    }
    let mut warnings = Vec::new();
    let is_covered = match client.run_script(VOLUMES_SCRIPT, &paths) {
        Ok(Exit::Status(0)) => false,
        Ok(Exit::Status(3)) => true,
        Ok(_) | Err(AgentError::Failed(_)) => {
            warnings.push(format!("this guest writes to its volumes only on `sync`, and at its end: {REBUILD}"));
            false
        }
        Err(error) => return Err(error),
    };
    let has_command = start::decode(&client.read_file(START_FILE)?).is_some_and(|record| record.warm.program.is_some());
    let is_mounted = |declared: &String| {
        paths.iter().any(|path| Path::new(path).starts_with(declared) || Path::new(declared).starts_with(path))
    };
    if is_covered || has_command && image_volumes(client)?.iter().any(is_mounted) {
        warnings.push(format!("a program has started before its volume was mounted, and may write beneath it: {REBUILD}"));
    }
    Ok(warnings)
}

/// Has an agent that cannot hold its persistent volumes at least write their cached changes.
pub(super) fn flush_volumes(client: &mut BlockingClient, machine: &Machine) -> Result<(), AgentError> {
    for mount in machine.volumes.iter().filter(|mount| mount.is_persistent()) {
        // The agent syncs the file system after a change, even an empty one.
        let operation = FileOperation::Change { uid: None, gid: None, mode: None };
        client.request_done(&ToAgent::File(FileOrder { path: mount.path.clone(), user: Some("0".to_owned()), operation }))?;
    }
    Ok(())
}
