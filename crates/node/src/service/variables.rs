//! Keeps a machine's variables, which often hold keys, from the forks of its snapshots.
//!
//! The variables are a file in the guest, so every image of the machine has them. Taking them out of the machine for its snapshot
//! would also take them from the programs and branches that start meanwhile. So each fork removes its own copy, before any client
//! can reach it. No fork can take them from a running program, so such a program prevents the snapshot.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{Entry, FileOperation, FileOrder, VARIABLES};
use api::wire::Purpose;
use control::catalog::Kind;
use types::MachineId;
use vm::class::Devices;

use super::fork::{ForkFrom, ForkSpec};
use super::in_parallel;
use super::machines::Machines;
use crate::error::NodeError;
use crate::guest::blocking::{AgentError, BlockingClient, unexpected};
use crate::guest::guest_error;
use crate::registry::{Image, Origin};
use crate::settings::MachineSettings;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Variables that name the CA for secrets. With an old agent, they are in the same file.
const CA_VARIABLES: [&str; 7] = [
    "FARFORK_CA_FILE",
    "NODE_EXTRA_CA_CERTS",
    "SSL_CERT_FILE",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "PIP_CERT",
];
/// Maximum number of variables that an error names.
const NAMES_MAX: usize = 3;

impl Machines {
    /// Checks that no program in an image holds its machine's variables, which the forks of a snapshot could read from that program.
    ///
    /// Programs start and exit in the machine at any time, so the check looks into a stopped child of the image.
    ///
    /// # Errors
    /// [`NodeError::VariablesHeld`] if one does, or another error if the child cannot be started or its agent does not respond.
    pub fn check_variables_unheld(&self, image: &Image) -> Result<(), NodeError> {
        // Without an agent, a machine has no variables. A template has been checked when it was made.
        if image.facts.class.devices() == Devices::None || is_template(image) {
            return Ok(());
        }
        let machine = match image.origin {
            Origin::Machine(id) => format!("machine {id}"),
            _ => format!("the machine of image {}", image.facts.id),
        };

        let from = ForkFrom::Image(image.facts.id.to_string());
        let settings = MachineSettings { purpose: Purpose::Inspection, ..MachineSettings::default() };
        let spec = ForkSpec { from, count: 1, limit_bytes: None, verify: false, network: false, tenant: None, settings };
        let (children, _) = self.fork(image, &spec, 0)?;
        let child = children[0].id;

        let found = self.greet_agent(child, TIMEOUT).and_then(|mut client| find_holder(&mut client));
        self.unregister(child);
        match found {
            Ok(None) => Ok(()),
            Ok(Some(holder)) => Err(NodeError::VariablesHeld { machine, holder }),
            Err(error) => Err(guest_error("looking for the machine's variables", &error, &[]).into()),
        }
    }

    /// Like [`Self::check_variables_unheld`], for an image that has just been frozen. It needs no child if its machine has no
    /// variables, since a machine gets them only when it is forked.
    pub(super) fn check_new_image(&self, image: &Image) -> Result<(), NodeError> {
        match image.origin {
            Origin::Machine(id) if self.lacks_variables(id) => Ok(()),
            _ => self.check_variables_unheld(image),
        }
    }

    /// Returns whether a machine runs, and its agent reports no variables.
    fn lacks_variables(&self, id: MachineId) -> bool {
        let file = self.greet_agent(id, TIMEOUT).and_then(|mut client| read_variables(&mut client));
        file.is_ok_and(|file| given_variables(&file).is_empty())
    }

    /// Removes the variables that new children have found in a snapshot. Children in which that fails are killed, and removed from
    /// `running`.
    pub(super) fn drop_variables(
        &self,
        image: &Image,
        spec: &ForkSpec,
        running: &mut Vec<MachineId>,
        failures: &mut Vec<(MachineId, NodeError)>,
    ) {
        if image.lacks_variables.load(Ordering::Relaxed) || continues_machine(image, spec) {
            return;
        }
        // A build seals its template, and sets no such variables.
        let readiness = running.first().and_then(|id| self.known(*id)).and_then(|machine| machine.readiness);
        if readiness.is_none_or(|readiness| readiness.was_gated) {
            return;
        }

        let ids = std::mem::take(running);
        let results = in_parallel(&ids, |id| self.remove_variables(*id));
        if results.iter().all(|result| matches!(result, Ok(false))) {
            image.lacks_variables.store(true, Ordering::Relaxed);
        }

        for (id, result) in ids.into_iter().zip(results) {
            match result {
                Ok(_) => running.push(id),
                Err(error) => {
                    let error = guest_error("removing the variables of the snapshot", &error, &self.console_of(id));
                    failures.push((id, self.end_failed(id, error)));
                }
            }
        }
    }

    /// Returns whether the machine had any variables.
    fn remove_variables(&self, id: MachineId) -> Result<bool, AgentError> {
        let stream = self.engine.connect(id).map_err(|_| AgentError::Gone)?;
        let mut client = BlockingClient::handshake(stream, TIMEOUT)?;
        if read_variables(&mut client)?.is_empty() {
            return Ok(false);
        }

        let order = FileOrder { user: None, path: VARIABLES.to_owned(), operation: FileOperation::Remove };
        client.request_done(&ToAgent::File(order))?;
        Ok(true)
    }
}

fn is_template(image: &Image) -> bool {
    image.name.as_ref().is_some_and(|name| Kind::of(&name.name).is_template())
}

/// Returns whether children continue the work of a machine, as those of a branch, a checkpoint, a resume or a move do.
fn continues_machine(image: &Image, spec: &ForkSpec) -> bool {
    let settings = &spec.settings;
    let is_branch = matches!(spec.from, ForkFrom::Machine(_)) || image.inheritance.is_some() && !is_template(image);
    let is_of_checkpoint = settings.is_of_checkpoint || settings.inheritance.is_some();

    is_branch || is_of_checkpoint || settings.was.is_some() || settings.is_replacement || settings.is_inspection()
}

/// Returns the file of a machine's variables, which is empty if there are none.
fn read_variables(client: &mut BlockingClient) -> Result<String, AgentError> {
    if !client.capabilities()?.sandbox {
        return Ok(String::new());
    }
    Ok(String::from_utf8_lossy_owned(client.read_file(VARIABLES)?))
}

/// Describes a process that holds some of the machine's variables, without their values.
fn find_holder(client: &mut BlockingClient) -> Result<Option<String>, AgentError> {
    let file = read_variables(client)?;
    let given = given_variables(&file);
    if given.is_empty() {
        return Ok(None);
    }

    let mut pids: Vec<u32> = Vec::new();
    list(client, "/proc", |entry| pids.extend(entry.path.strip_prefix("/proc/").and_then(|name| name.parse::<u32>().ok())))?;

    // Process 1 is the agent.
    for pid in pids.into_iter().filter(|pid| *pid != 1) {
        let environment = client.read_file(&format!("/proc/{pid}/environ"))?;
        if environment.is_empty() {
            continue;
        }

        // A process that has loaded the variables after its start, as a main process does, keeps their file open.
        let mut has_loaded = false;
        list(client, &format!("/proc/{pid}/fd"), |entry| {
            has_loaded |= entry.target.is_some_and(|target| target.trim_end_matches(" (deleted)") == VARIABLES);
        })?;

        if let Some(held) = describe_held(&given, &String::from_utf8_lossy(&environment), has_loaded) {
            let command = client.read_file(&format!("/proc/{pid}/comm"))?;
            return Ok(Some(format!("process {pid} ({}) {held}", printable(String::from_utf8_lossy(&command).trim_end()))));
        }
    }
    Ok(None)
}

/// Passes each entry of a directory to `visit`. A directory that is gone has none.
fn list(client: &mut BlockingClient, path: &str, mut visit: impl FnMut(Entry)) -> Result<(), AgentError> {
    let order = FileOrder { user: None, path: path.to_owned(), operation: FileOperation::List { depth: 1 } };
    client.send_all(&[ToAgent::File(order)])?;
    loop {
        match client.next_message() {
            Ok(FromAgent::File(entry)) => visit(entry),
            Ok(FromAgent::Done) | Err(AgentError::Failed(_)) => return Ok(()),
            Ok(other) => return Err(unexpected(&other)),
            Err(error) => return Err(error),
        }
    }
}

/// Returns the names and values in the file of a machine's variables that a user has given, and that are not empty.
fn given_variables(file: &str) -> Vec<(&str, &str)> {
    let all = file.split('\0').filter_map(|entry| entry.split_once('='));
    all.filter(|(name, value)| !value.is_empty() && !CA_VARIABLES.contains(name)).collect()
}

/// Says which of the `given` variables a process holds. `environment` is its `/proc/PID/environ`.
fn describe_held(given: &[(&str, &str)], environment: &str, has_loaded: bool) -> Option<String> {
    let entries: Vec<Option<(&str, &str)>> = environment.split_terminator('\0').map(|entry| entry.split_once('=')).collect();
    let own: BTreeSet<(&str, &str)> = entries.iter().flatten().copied().collect();
    let held: Vec<(&str, &str)> = given.iter().copied().filter(|variable| has_loaded || own.contains(variable)).collect();
    if !held.is_empty() {
        return Some(format!("holds {}", names_of(&held)));
    }

    // Servers such as nginx and Redis move their environment, and write their title over the original.
    entries.contains(&None).then(|| format!("hides its environment, and may hold {}", names_of(given)))
}

fn names_of(variables: &[(&str, &str)]) -> String {
    let names: BTreeSet<&str> = variables.iter().map(|(name, _)| *name).collect();
    let shown: Vec<String> = names.iter().take(NAMES_MAX).map(|name| printable(name)).collect();
    let more = if names.len() > NAMES_MAX { " and more" } else { "" };
    format!("{}{more}", shown.join(", "))
}

/// Shortens and escapes a guest's text for a message.
fn printable(text: &str) -> String {
    types::text::escape_unprintable(&format!("{text:.64}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holders_are_described_without_values() {
        let given = given_variables("KEY=old\0KEY=a=b\0MODE=fast\0EMPTY=\0SSL_CERT_FILE=/ca\0");
        for (environment, has_loaded, expected) in [
            ("PATH=/bin\0EMPTY=\0SSL_CERT_FILE=/ca\0", false, None),
            ("PATH=/bin\0KEY=of the image\0", false, None),
            ("PATH=/bin\0KEY=a=b\0", false, Some("holds KEY")),
            ("KEY=old\0MODE=fast\0", false, Some("holds KEY, MODE")),
            ("PATH=/bin\0", true, Some("holds KEY, MODE")),
            ("er process\0\0\0", false, Some("hides its environment, and may hold KEY, MODE")),
        ] {
            assert_eq!(describe_held(&given, environment, has_loaded).as_deref(), expected, "{environment:?}");
        }
    }
}
