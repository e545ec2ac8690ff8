//! The paths that a diff or merge covers.

use std::io;

use glob::{MatchOptions, Pattern};

use super::tree::{TreePath, ancestors, is_valid, is_within};
use crate::compare::{HOSTS, SCRATCH_DIRECTORIES, Scope, is_system_path};

/// The files that the agent writes in each child.
pub(crate) const IDENTITY_FILES: [&str; 5] =
    ["/etc/hostname", "/etc/hosts", "/etc/machine-id", "/var/lib/systemd/random-seed", "/var/lib/urandom/random-seed"];
/// The directory in which a merge prepares its changes, within the root and within each volume.
pub(super) const STAGING: &str = "/.farfork-merge";

/// Whether a path is never compared.
pub(crate) fn is_ignored(path: &[u8]) -> bool {
    let is_own = IDENTITY_FILES.into_iter().chain([STAGING]).any(|own| own != HOSTS && is_within(path, own.as_bytes()));
    is_own || is_system_path(path)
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
                Err(invalid(format!("{text} belongs to the kernel or to the machine's identity, and is never compared")))
            } else {
                Ok(path)
            }
        };
        let pattern = |text: &String| {
            Pattern::new(text.trim_end_matches('/'))
                .map_err(|error| invalid(format!("invalid pattern {text:?}: {}", error.msg)))
        };

        let mut roots: Vec<TreePath> = scope.paths.iter().map(root).collect::<Result<_, _>>()?;
        if roots.is_empty() {
            roots.push(Vec::new());
        }
        if roots.iter().any(Vec::is_empty) {
            // A scan does not reach a scratch directory whose parent is ignored.
            let scratch = SCRATCH_DIRECTORIES.into_iter().map(str::as_bytes);
            roots.extend(scratch.filter(|path| ancestors(path).any(is_ignored)).map(<[u8]>::to_vec));
        }
        Ok(Self { roots, excluded: scope.excluded.iter().map(pattern).collect::<Result<_, _>>()? })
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
        for path in left_out.into_iter().chain(["/etc/hostname"]) {
            assert!(!narrow.covers(path.as_bytes()), "{path}");
        }

        let whole = filter(&["/"], &[]).unwrap();
        for path in ["/device", "/tmp/a", "/run/a", "/dev/shm/a", "/etc/hosts"] {
            assert!(whole.covers(path.as_bytes()), "{path}");
        }
        for path in ["/dev/null", "/run/farfork-variables", "/etc/machine-id"] {
            assert!(!whole.covers(path.as_bytes()), "{path}");
        }
    }

    #[test]
    fn invalid_scopes_are_refused() {
        for path in ["", "src", "/a/../b", "/proc/a", "/a\0"] {
            assert!(filter(&[path], &[]).is_err(), "{path}");
        }
        assert!(filter(&[], &["[a"]).is_err());
    }
}
