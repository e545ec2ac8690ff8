//! Default paths of the socket, data and configuration. They differ between root and other users.

use std::path::{Path, PathBuf};

use thiserror::Error;

/// Returns the default socket path.
///
/// # Errors
/// [`PathError::NoRuntimeDirectory`] if `XDG_RUNTIME_DIR` is not set.
pub fn socket() -> Result<PathBuf, PathError> {
    if is_root() {
        return Ok(PathBuf::from("/run/farfork/farfork.sock"));
    }
    let directory = variable("XDG_RUNTIME_DIR").ok_or(PathError::NoRuntimeDirectory)?;
    Ok(directory.join("farfork/farfork.sock"))
}

/// Returns the default data directory.
///
/// # Errors
/// [`PathError::NoHome`] if neither `XDG_STATE_HOME` nor `HOME` is set.
pub fn data() -> Result<PathBuf, PathError> {
    if is_root() {
        return Ok(PathBuf::from("/var/lib/farfork"));
    }
    let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    Ok(state.ok_or(PathError::NoHome)?.join("farfork"))
}

/// Returns the directory of the `farfork up` cluster, next to the default data directory.
///
/// # Errors
/// Fails as [`data`] does.
pub fn local() -> Result<PathBuf, PathError> {
    Ok(data()?.with_file_name("farfork-local"))
}

/// Returns the default CA passphrase file. It is kept outside the data directory, so that a copy of that directory does not
/// include the passphrase.
///
/// # Errors
/// Fails as [`configuration`] does.
pub fn passphrase() -> Result<PathBuf, PathError> {
    Ok(configuration()?.join("ca-passphrase"))
}

/// Returns the configuration directory.
///
/// # Errors
/// [`PathError::NoConfiguration`] if neither `XDG_CONFIG_HOME` nor `HOME` is set.
pub fn configuration() -> Result<PathBuf, PathError> {
    if is_root() {
        return Ok(PathBuf::from("/etc/farfork"));
    }
    let directory = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    Ok(directory.ok_or(PathError::NoConfiguration)?.join("farfork"))
}

/// Returns the file that holds the user's contexts.
///
/// # Errors
/// [`PathError::NoConfiguration`] if none of `FARFORK_CONFIG`, `XDG_CONFIG_HOME` and `HOME` is set.
pub fn contexts() -> Result<PathBuf, PathError> {
    if let Some(named) = variable("FARFORK_CONFIG") {
        return Ok(named);
    }
    let directory = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    Ok(directory.ok_or(PathError::NoConfiguration)?.join("farfork/config.toml"))
}

/// Directory in which packages install the guest kernel and root file systems.
pub(super) const PACKAGED_GUESTS: &str = "/usr/lib/farfork/guest";

/// Returns the directory of the guest kernel and root file systems: the output of `make guest`, or else the one that a wheel or a
/// package has installed.
///
/// # Errors
/// [`PathError::NoCache`] if there is no cache directory and no package is installed.
pub fn guests() -> Result<PathBuf, PathError> {
    if let Some(named) = variable("FARFORK_GUESTS") {
        return Ok(named);
    }
    let caches = || variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let own = variable("FARFORK_CACHE").or_else(|| Some(caches()?.join("farfork")));
    let own = own.map(|cache| cache.join("guest/current"));
    // A wheel installs `bin/farfork` and `lib/farfork/guest` into its environment.
    let beside = std::env::current_exe().ok().and_then(|program| Some(program.parent()?.parent()?.join("lib/farfork/guest")));
    let installed = beside.filter(|beside| beside.is_dir()).unwrap_or_else(|| PACKAGED_GUESTS.into());
    first_existing(own, &installed).ok_or(PathError::NoCache)
}

/// Prefers the user's directory to the package's. Returns the user's if neither exists.
fn first_existing(own: Option<PathBuf>, packaged: &Path) -> Option<PathBuf> {
    let is_packaged = packaged.is_dir() && !own.as_ref().is_some_and(|own| own.exists());
    if is_packaged { Some(packaged.to_owned()) } else { own }
}

/// Reason why there is no default path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PathError {
    /// No default socket.
    #[error("XDG_RUNTIME_DIR is not set, so there is no default socket")]
    NoRuntimeDirectory,
    /// No default data directory.
    #[error("neither XDG_STATE_HOME nor HOME is set, so there is no default data directory")]
    NoHome,
    /// No default configuration directory.
    #[error("neither XDG_CONFIG_HOME nor HOME is set, so there is no default configuration directory")]
    NoConfiguration,
    /// No default directory for guest files.
    #[error("neither XDG_CACHE_HOME nor HOME is set, so there is no default directory for guest files")]
    NoCache,
}

impl PathError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NoRuntimeDirectory => "start a cluster with `farfork up`, or name a socket with --socket or FARFORK_SOCKET",
            Self::NoHome => "name the directory with --data or FARFORK_DATA",
            Self::NoConfiguration => "set HOME, or give the file's path",
            Self::NoCache => "set FARFORK_GUESTS to the directory that `make guest` printed, or give the path of each file",
        }
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_guests_take_precedence_over_packaged() {
        let directory = tempfile::tempdir().unwrap();
        let [own, packaged] = ["own", "packaged"].map(|name| directory.path().join(name));
        let found = || first_existing(Some(own.clone()), &packaged);
        assert_eq!(found().as_ref(), Some(&own), "the user's directory is returned if neither exists");
        std::fs::create_dir(&packaged).unwrap();
        assert_eq!((found().as_ref(), first_existing(None, &packaged).as_ref()), (Some(&packaged), Some(&packaged)));
        std::fs::create_dir(&own).unwrap();
        assert_eq!(found().as_ref(), Some(&own));
    }
}
