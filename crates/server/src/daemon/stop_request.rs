//! A file in the data directory that changes what the node's next stop does with its machines. A signal could not carry that
//! safely: a node that does not know the signal would die with its machines.

use std::path::Path;
use std::{fs, io};

const FILE: &str = "stop-request";

/// The kind of stop that `farfork down` requests from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum StopRequest {
    /// Move no machine, because the other nodes stop too.
    InPlace,
    /// Kill the machines.
    Kill,
}

impl StopRequest {
    /// Leaves the request for the node with this data directory.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(self, data: &Path) -> io::Result<()> {
        fs::write(data.join(FILE), <&str>::from(self))
    }

    /// Removes the request, and returns it. Without a readable one, the node follows its settings.
    pub(super) fn take(data: &Path) -> Option<Self> {
        let text = fs::read_to_string(data.join(FILE)).ok()?;
        fs::remove_file(data.join(FILE)).ok()?;
        text.parse().ok()
    }
}
