//! Applies the process settings in a container image's config. Environment variables are written to files that the guest's
//! agent reads, and the default command is returned to the caller.

use api::wire::GuestProgram;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::message::warn;
use super::tree::{Content, Kind, Tree, TreeError};

/// Path of the guest file that lists the environment variables, one `NAME=value` per line.
const ENVIRONMENT_FILE: &str = "etc/farfork/environment";
/// File for variables with multi-line values, each terminated by a NUL byte.
const MULTILINE_FILE: &str = "etc/farfork/variables";

/// The part of an image's config that describes how to run its processes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Settings {
    #[serde(default, rename = "Env")]
    environment: Option<Vec<String>>,
    #[serde(default, rename = "Entrypoint")]
    entry_point: Option<Vec<String>>,
    #[serde(default, rename = "Cmd")]
    command: Option<Vec<String>>,
    #[serde(default, rename = "WorkingDir")]
    directory: Option<String>,
    #[serde(default, rename = "User")]
    user: Option<String>,
    /// The other fields.
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// Adds the environment files, the working directory and the volumes to the tree. Files that the image already has are kept.
pub(super) fn write(settings: &Settings, tree: &mut Tree) -> Result<(), TreeError> {
    let variables = settings.environment.iter().flatten().filter(|variable| variable.contains('='));
    let (multiline, lines): (Vec<&String>, Vec<&String>) = variables.partition(|variable| variable.contains('\n'));
    for (path, variables, end) in [(ENVIRONMENT_FILE, lines, '\n'), (MULTILINE_FILE, multiline, '\0')] {
        let text: String = variables.iter().map(|variable| format!("{variable}{end}")).collect();
        if text.is_empty() {
            continue;
        }
        if tree.file(path.as_bytes())?.is_some() {
            warn(&format!("the image has its own /{path}, which is used instead of the Env in its config"));
        }
        tree.add(path, 0o644, Kind::File(Content::Bytes(text.into_bytes())))?;
    }
    // Container runtimes create the working directory and the volumes even if no layer has them.
    let volumes = settings.rest.get("Volumes").and_then(Value::as_object).into_iter().flat_map(Map::keys);
    settings.directory.iter().chain(volumes).try_for_each(|directory| tree.add(directory, 0o755, Kind::directory()))
}

/// Returns the entry point followed by the command, with the working directory and user.
pub(super) fn program(settings: Settings) -> GuestProgram {
    let arguments = [settings.entry_point.unwrap_or_default(), settings.command.unwrap_or_default()].concat();
    let given = |text: Option<String>| text.filter(|text| !text.is_empty());
    GuestProgram { arguments, directory: given(settings.directory), user: given(settings.user) }
}
