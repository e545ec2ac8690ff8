//! The paths that a diff or merge covers.

use std::io;

use glob::{MatchOptions, Pattern};

use super::tree::{TreePath, ancestors, is_valid, is_within};
use crate::compare::{SCRATCH_DIRECTORIES, Scope};

/// The files that the agent writes in each child.
pub(crate) const IDENTITY_FILES: [&str; 5] =
    ["/etc/hostname", "/etc/hosts", "/etc/machine-id", "/var/lib/systemd/random-seed", "/var/lib/urandom/random-seed"];
/// The directory in which a merge prepares its changes, within the root and within each volume.
pub(super) const STAGING: &str = "/.farfork-merge";

/// Whether a path is never compared.
pub(crate) fn is_ignored(path: &[u8]) -> bool {
    IDENTITY_FILES.iter().chain(&SCRATCH_DIRECTORIES).chain(&[STAGING]).any(|ignored| is_within(path, ignored.as_bytes()))
}

/// A parsed [`Scope`].
pub(crate) struct Filter {
    /// Never empty.
    pub(super) roots: Vec<TreePath>,
    excluded: Vec<Pattern>,
}

impl Filter {
    pub(crate) fn new(scope: &Scope) -> io::Result<Self> {
        let invalid = |message: String| io::Error::new(io::ErrorKind::InvalidInput, message);
        let root = |text: &String| {
            let parts = text.split('/').filter(|part| !matches!(*part, "" | "."));
            let path = parts.fold(String::new(), |path, part| path + "/" + part).into_bytes();
            if !text.starts_with('/') || !is_valid(&path) {
                Err(invalid(format!("invalid path {text:?}: it must be absolute, and have no `..`")))
            } else if is_ignored(&path) {
                Err(invalid(format!("{text} is a scratch directory or an identity file, which is never compared")))
            } else {
                Ok(path)
            }
        };
        let pattern = |text: &String| {
            Pattern::new(text.trim_end_matches('/'))
                .map_err(|error| invalid(format!("invalid pattern {text:?}: {}", error.msg)))
        };
        Ok(Self {
            roots: if scope.paths.is_empty() {
                vec![Vec::new()]
            } else {
                scope.paths.iter().map(root).collect::<Result<_, _>>()?
            },
            excluded: scope.excluded.iter().map(pattern).collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn covers(&self, path: &[u8]) -> bool {
        self.roots.iter().any(|root| is_within(path, root))
            && !is_ignored(path)
            && (self.excluded.is_empty() || !ancestors(path).chain([path]).any(|path| self.excludes(path)))
    }

    /// Whether a pattern matches the end of a path, or all of it if the pattern is absolute.
    fn excludes(&self, path: &[u8]) -> bool {
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        let path = String::from_utf8_lossy(path);
        let mut ends = path.match_indices('/').map(|(at, _)| &path[at + 1..]).chain([&*path]);
        ends.any(|end| self.excluded.iter().any(|pattern| pattern.matches_with(end, options)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(paths: &[&str], excluded: &[&str]) -> io::Result<Filter> {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        Filter::new(&Scope { paths: owned(paths), excluded: owned(excluded) })
    }

    #[test]
    fn paths_and_patterns_narrow_the_scope() {
        let narrow = filter(&["/src//app/", "/etc"], &["__pycache__/", "*.o", "/src/app/build", ".git/index"]).unwrap();
        for path in ["/src/app", "/src/app/a/build/b", "/src/app/.git/HEAD", "/etc/hosts.allow"] {
            assert!(narrow.covers(path.as_bytes()), "{path}");
        }
        let left_out =
            ["/src", "/src/apple", "/src/app/a/__pycache__/b", "/src/app/a.o", "/src/app/build/a", "/src/app/.git/index"];
        for path in left_out.into_iter().chain(["/etc/hosts"]) {
            assert!(!narrow.covers(path.as_bytes()), "{path}");
        }
        assert!(filter(&["/"], &[]).unwrap().covers(b"/tmpfile"));
    }

    #[test]
    fn invalid_scopes_are_refused() {
        for path in ["", "src", "/a/../b", "/tmp/a", "/a\0"] {
            assert!(filter(&[path], &[]).is_err(), "{path}");
        }
        assert!(filter(&[], &["[a"]).is_err());
    }
}
