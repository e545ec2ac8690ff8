//! Selects the CPU backend of a node: KVM or the software CPU.

use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use types::NodeId;
use types::profile::ForeignCpu;
use vm::{Backend, Host, HostError};

use super::engine::{EngineError, ErrorKind};

/// User-facing text that states how much slower the software CPU is than KVM, as measured with CPU-bound programs.
pub const SLOWER: &str = "CPU-bound programs run about 30 to 50 times slower than on the host";

/// The CPU backend that runs machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum CpuChoice {
    /// Use KVM if it is available, otherwise the software CPU
    #[default]
    Auto,
    /// Use KVM, and fail if it is not available
    Kvm,
    /// Use the software CPU even if KVM is available; its images run on every host
    Soft,
}

impl CpuChoice {
    /// Opens the host with this backend and logs which one is used.
    ///
    /// # Errors
    /// [`HostError`] if no permitted backend is available. With `Auto`, this is KVM's error.
    pub fn open(self) -> Result<Host, HostError> {
        let (host, missing) = self.open_by(Host::open_for)?;
        let cpu = host.cpu();
        match missing {
            Some(why) => tracing::warn!(%cpu, %why, remedy = why.remedy(), "machines run on the software CPU: {SLOWER}"),
            None if host.backend() == Backend::Soft => tracing::info!(%cpu, "machines run on the software CPU, as requested"),
            None => tracing::info!(%cpu, "machines run on KVM"),
        }
        Ok(host)
    }

    /// Like [`CpuChoice::open`], but without logging. Also returns KVM's error if `Auto` fell back to the software CPU.
    ///
    /// # Errors
    /// As [`CpuChoice::open`].
    pub fn open_quietly(self) -> Result<(Host, Option<HostError>), HostError> {
        self.open_by(Host::open_for)
    }

    /// Returns the opened backend, and KVM's error if `Auto` fell back to the software CPU.
    fn open_by<T>(self, open: impl Fn(Backend) -> Result<T, HostError>) -> Result<(T, Option<HostError>), HostError> {
        match self {
            Self::Kvm => Ok((open(Backend::Kvm)?, None)),
            Self::Soft => Ok((open(Backend::Soft)?, None)),
            Self::Auto => match open(Backend::Kvm) {
                Ok(host) => Ok((host, None)),
                Err(missing) => match open(Backend::Soft) {
                    Ok(host) => Ok((host, Some(missing))),
                    Err(_) => Err(missing),
                },
            },
        }
    }
}

impl fmt::Display for CpuChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Kvm => "kvm",
            Self::Soft => "soft",
        })
    }
}

/// Converts the error of an image that cannot be opened or loaded. `node` is this node.
pub(crate) fn load_error(error: vm::image::LoadError, image: &dyn std::fmt::Display, node: NodeId) -> EngineError {
    use vm::image::LoadError;
    let kind = match error {
        LoadError::ForeignCpu(foreign) => return foreign_cpu(&image, &foreign, node),
        LoadError::Store(error) => return error.into(),
        LoadError::Memory(_) | LoadError::NoRoom { .. } => ErrorKind::Exhausted,
        LoadError::Layout | LoadError::VcpuCount { .. } => ErrorKind::Damaged,
        LoadError::State(_) | LoadError::Host(_) | LoadError::Class(_) => ErrorKind::BadImage,
    };
    EngineError { kind, message: error.to_string(), remedy: error.remedy().to_owned() }
}

/// Returns the error for an intact image that requires a CPU which this node cannot provide to guests. `node` is this node's
/// ID.
pub(crate) fn foreign_cpu(image: &dyn fmt::Display, foreign: &ForeignCpu, node: NodeId) -> EngineError {
    let ForeignCpu { image: made_on, host, difference } = foreign;
    EngineError {
        kind: ErrorKind::ForeignCpu,
        message: format!("image {image} was made on {made_on}; node {node} has {host} ({difference})"),
        remedy: foreign.remedy().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_software_cpu_is_known_by_its_profile() {
        let host = Host::open_for(Backend::Soft).unwrap();
        assert!(host.cpu().is_software(), "{:?}", host.cpu());
    }

    #[test]
    fn only_auto_falls_back() {
        let missing = || HostError::Missing { path: "/dev/kvm" };
        let without_kvm = |backend| if backend == Backend::Kvm { Err(missing()) } else { Ok(backend) };
        let everywhere = Ok::<_, HostError>;
        let opened = |choice: CpuChoice, host: &dyn Fn(Backend) -> Result<Backend, HostError>| {
            choice.open_by(host).map(|(backend, missing)| (backend, missing.is_some())).map_err(|error| error.to_string())
        };
        assert_eq!(opened(CpuChoice::Auto, &everywhere), Ok((Backend::Kvm, false)));
        assert_eq!(opened(CpuChoice::Auto, &without_kvm), Ok((Backend::Soft, true)));
        assert_eq!(opened(CpuChoice::Soft, &everywhere), Ok((Backend::Soft, false)));
        assert_eq!(opened(CpuChoice::Kvm, &without_kvm), Err("there is no /dev/kvm".to_owned()));
        assert_eq!(opened(CpuChoice::Auto, &|_| Err(missing())), Err("there is no /dev/kvm".to_owned()));
    }
}
