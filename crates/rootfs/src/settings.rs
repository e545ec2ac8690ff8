//! What an image says of its programs: of all of them, written into it for the agent; and which one a container starts.

use api::wire::GuestProgram;
use serde::Deserialize;

use super::message::warn;
use super::tree::{Content, Kind, Tree, TreeError};

/// A `NAME=value` on each line.
const LINES: &str = "etc/farfork/environment";
/// The same for values of several lines: each ends with a zero byte.
const OTHERS: &str = "etc/farfork/variables";

/// The part of an image's config that describes its programs.
#[derive(Debug, Default, Deserialize)]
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
}

/// Writes them, unless the image has files of its own there.
pub(super) fn write(settings: &Settings, tree: &mut Tree) -> Result<(), TreeError> {
    let variables = settings.environment.iter().flatten().filter(|variable| variable.contains('='));
    let (others, lines): (Vec<&String>, Vec<&String>) = variables.partition(|variable| variable.contains('\n'));
    for (path, variables, end) in [(LINES, lines, '\n'), (OTHERS, others, '\0')] {
        let text: String = variables.iter().map(|variable| format!("{variable}{end}")).collect();
        if text.is_empty() {
            continue;
        }
        if tree.file(path.as_bytes())?.is_some() {
            warn(&format!("the image has its own /{path}, which is used in place of the variables of its Env"));
        }
        tree.add(path, 0o644, Kind::File(Content::Bytes(text.into_bytes())))?;
    }
    // Containers have it, also when no layer does.
    settings.directory.iter().try_for_each(|directory| tree.add(directory, 0o755, Kind::directory()))
}

/// The entry point with the command as its arguments, if there are any; where and as whom programs run.
pub(super) fn program(settings: Settings) -> GuestProgram {
    let arguments = [settings.entry_point.unwrap_or_default(), settings.command.unwrap_or_default()].concat();
    let given = |text: Option<String>| text.filter(|text| !text.is_empty());
    GuestProgram { arguments, directory: given(settings.directory), user: given(settings.user) }
}
