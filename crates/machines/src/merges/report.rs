//! Collects the result of a diff or merge from a guest, which is not trusted.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;

use agent::client::GuestError;
use agent::compare::{CHANGES_MAX, Change, Conflict, Summary};
use agent::protocol::FromAgent;
use api::wire::{FileChange, FileSummary, MergeConflict};

use crate::error::HistoryError;

/// Maximum size of the paths and patches of one result.
const BYTES_MAX: usize = 32 << 20;

/// The paths that a guest has reported.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) changes: Vec<FileChange>,
    pub(crate) conflicts: Vec<MergeConflict>,
    /// The hunks of the next change.
    hunks: Vec<u8>,
    bytes: usize,
}

impl Report {
    pub(crate) fn add(&mut self, message: FromAgent) -> Result<(), HistoryError> {
        match message {
            FromAgent::Data(hunks) => {
                self.bytes += hunks.len();
                self.hunks.extend(hunks);
            }
            FromAgent::Change(change) => {
                self.bytes += change.path.len();
                self.changes.push(file_change(&change, std::mem::take(&mut self.hunks)));
            }
            FromAgent::Conflict { path, why } => {
                let reason = match why {
                    Conflict::Content => "content",
                    Conflict::Metadata => "metadata",
                    Conflict::Removed => "removed",
                    Conflict::Type => "type",
                    Conflict::Mounted => "mounted",
                };
                self.bytes += path.len();
                self.conflicts.push(MergeConflict { path: shown(&path), reason: reason.to_owned() });
            }
            _ => return Err(GuestError::Unexpected.into()),
        }
        // A merge may change more paths than its source has, if it removes a directory.
        if self.bytes > BYTES_MAX || self.changes.len() + self.conflicts.len() > CHANGES_MAX * 2 {
            return Err(HistoryError::Guest {
                message: "the result exceeds 32 MiB".to_owned(),
                remedy: "narrow it with --path or --exclude",
            });
        }
        Ok(())
    }

    /// Returns the mount points of the changed file systems: those of `volumes`, and `/` for all other paths.
    pub(crate) fn changed_mounts<'a>(&self, volumes: &[&'a str]) -> Vec<&'a str> {
        let mut mounts = BTreeSet::new();
        for change in &self.changes {
            let containing = volumes.iter().copied().filter(|volume| Path::new(&change.path).starts_with(volume));
            mounts.insert(containing.max_by_key(|volume| volume.len()).unwrap_or("/"));
        }
        mounts.into_iter().collect()
    }
}

fn file_change(Change { path, old, new }: &Change, hunks: Vec<u8>) -> FileChange {
    let change = match (old, new) {
        (None, _) => "added",
        (_, None) => "removed",
        _ => "changed",
    };
    let [old, new] = [old, new].map(|file| file.map(summary));
    let name = |prefix: &str, file: &Option<FileSummary>| {
        if file.as_ref().is_some_and(|file| file.kind == "file") {
            quoted(&[prefix.as_bytes(), path].concat())
        } else {
            "/dev/null".to_owned()
        }
    };
    let hunks = String::from_utf8(hunks).ok().filter(|hunks| !hunks.is_empty());
    let patch = hunks.map(|hunks| format!("--- {}\n+++ {}\n{hunks}", name("a", &old), name("b", &new)));
    FileChange { path: shown(path), change: change.to_owned(), old, new, patch }
}

fn summary(Summary { mode, uid, gid, size }: Summary) -> FileSummary {
    let kind = match mode & 0o170_000 {
        0o100_000 => "file",
        0o040_000 => "directory",
        0o120_000 => "symlink",
        _ => "special",
    };
    FileSummary { kind: kind.to_owned(), mode: mode & 0o7777, uid, gid, size_bytes: size }
}

fn shown(path: &[u8]) -> String {
    let text: String = path.utf8_chunks().map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii())).collect();
    if text.is_empty() { "/".to_owned() } else { text }
}

/// Quotes a path for the header of a patch, as `git apply` and `patch` read it.
fn quoted(path: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !b"\"\\".contains(byte);
    let escaped = path.iter().fold(String::new(), |mut text, byte| {
        if is_plain(byte) || *byte == b' ' { write!(text, "{}", char::from(*byte)) } else { write!(text, "\\{byte:03o}") }
            .unwrap_or_default();
        text
    });
    if path.iter().all(is_plain) { escaped } else { format!("\"{escaped}\"") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_forge_the_header_of_a_patch() {
        let (mut report, new) = (Report::default(), Some(Summary { mode: 0o100_644, uid: 0, gid: 0, size: 2 }));
        report.add(FromAgent::Data(b"@@ -0,0 +1 @@\n+a\n".to_vec())).unwrap();
        report.add(FromAgent::Change(Change { path: b"/a b\n+++ \xff".to_vec(), old: None, new })).unwrap();
        assert_eq!(report.changes[0].path, "/a b\n+++ \\xff");
        assert_eq!(report.changes[0].patch.as_deref(), Some("--- /dev/null\n+++ \"b/a b\\012+++ \\377\"\n@@ -0,0 +1 @@\n+a\n"));
    }

    #[test]
    fn changes_belong_to_their_innermost_volume() {
        let mut report = Report::default();
        for (path, expected) in [("/data/inner/a", &["/data/inner"][..]), ("/database", &["/", "/data/inner"][..])] {
            report.add(FromAgent::Change(Change { path: path.as_bytes().to_vec(), old: None, new: None })).unwrap();
            assert_eq!(report.changed_mounts(&["/data", "/data/inner"]), expected);
        }
    }

    #[test]
    fn an_endless_result_is_refused() {
        let mut report = Report::default();
        assert!((0..2000).any(|_| report.add(FromAgent::Data(vec![0; 32 << 10])).is_err()));
    }
}
