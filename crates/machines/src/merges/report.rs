//! Collects the result of a diff or merge from a guest, which is not trusted.

use std::collections::BTreeSet;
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
    pub(crate) changes: Vec<Reported>,
    pub(crate) conflicts: Vec<MergeConflict>,
    /// The hunks of the next change.
    hunks: Vec<u8>,
    /// Whether the extended attributes of the next change differ.
    has_other_attributes: bool,
    bytes: usize,
}

/// A path that differs.
pub(crate) struct Reported {
    pub(crate) change: Change,
    /// The hunks of a unified diff. Empty unless patches were requested, and the file is text whose content differs.
    pub(crate) hunks: Vec<u8>,
    pub(crate) has_other_attributes: bool,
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
                let hunks = std::mem::take(&mut self.hunks);
                let has_other_attributes = std::mem::take(&mut self.has_other_attributes);
                self.changes.push(Reported { change, hunks, has_other_attributes });
            }
            FromAgent::Warning(_) if !self.has_other_attributes => self.has_other_attributes = true,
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

    /// Returns the number of bytes that may still be added to the result.
    pub(crate) fn room_bytes(&self) -> usize {
        BYTES_MAX.saturating_sub(self.bytes)
    }

    /// Returns the mount points of the changed file systems: those of `volumes`, and `/` for all other paths.
    pub(crate) fn changed_mounts<'a>(&self, volumes: &[&'a str]) -> Vec<&'a str> {
        let mut mounts = BTreeSet::new();
        for reported in &self.changes {
            let path = shown(&reported.change.path);
            let containing = volumes.iter().copied().filter(|volume| Path::new(&path).starts_with(volume));
            mounts.insert(containing.max_by_key(|volume| volume.len()).unwrap_or("/"));
        }
        mounts.into_iter().collect()
    }
}

impl Reported {
    /// Returns the change without a patch.
    pub(crate) fn describe(&self) -> FileChange {
        let Change { path, old, new } = &self.change;
        let change = match (old, new) {
            (None, _) => "added",
            (_, None) => "removed",
            _ => "changed",
        };
        FileChange { path: shown(path), change: change.to_owned(), old: old.map(summary), new: new.map(summary), patch: None }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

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
