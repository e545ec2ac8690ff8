//! Selects the CPU backend of a node: KVM or the software CPU. Also selects the default model of the software CPU.

use std::fmt;

use api::wire::ModelChoice;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use types::NodeId;
use types::profile::{ForeignCpu, X86_64_V3};
use vm::{Backend, Host, HostError};

use super::engine::{EngineError, ErrorKind};

/// User-facing text that states how much slower the software CPU is than KVM, as measured with CPU-bound programs.
pub const SLOWER: &str = "CPU-bound programs run about 3 to 10 times slower than on the host";

/// The CPU backend that runs machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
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

/// A model of the software CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SoftwareModel {
    /// SSE4.2 without AVX, on every host
    #[value(name = "x86-64-v2")]
    V2,
    /// AVX2, FMA and BMI, if the host has them
    #[value(name = "x86-64-v3")]
    V3,
}

/// The use of the software CPU's translator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum TranslatorMode {
    /// Translate hot code, if the host allows executable memory
    #[default]
    On,
    /// Only interpret, which is about 4 times slower and needs no executable memory
    Off,
    /// For tests: translate all code at once, and drop it at random
    Stress,
}

impl From<TranslatorMode> for vm::Translator {
    fn from(mode: TranslatorMode) -> Self {
        match mode {
            TranslatorMode::On => Self::On,
            TranslatorMode::Off => Self::Off,
            TranslatorMode::Stress => Self::Stress,
        }
    }
}

/// Returns the name of the default model for a cluster that is created on this host. `None` stands for x86-64-v2.
#[must_use]
pub fn model_of_new_cluster() -> Option<&'static str> {
    vm::host::can_emulate_v3().then_some(X86_64_V3)
}

/// Returns the model of the templates that are built here without a choice. The node's `setting` overrides `of_cluster`,
/// which is the model that its cluster was created with.
#[must_use]
pub fn default_model(host: &Host, setting: Option<SoftwareModel>, of_cluster: Option<&str>) -> ModelChoice {
    let wants_v3 = setting.map_or(of_cluster == Some(X86_64_V3), |model| model == SoftwareModel::V3);
    if !wants_v3 || host.backend() != Backend::Soft {
        return ModelChoice::Host;
    }

    match host.portable_v3() {
        Ok(_) => ModelChoice::PortableV3,
        Err(why) => {
            tracing::warn!(%why, remedy = "use a host with AVX2", "templates that this node builds get x86-64-v2 by default");
            ModelChoice::Host
        }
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

    #[test]
    fn v3_is_the_default_only_if_the_setting_or_the_cluster_says_so() {
        let host = Host::open_for(Backend::Soft).unwrap();
        let v3 = if host.portable_v3().is_ok() { ModelChoice::PortableV3 } else { ModelChoice::Host };

        assert_eq!(default_model(&host, None, None), ModelChoice::Host);
        assert_eq!(default_model(&host, None, model_of_new_cluster()), v3);
        assert_eq!(default_model(&host, Some(SoftwareModel::V3), None), v3);
        assert_eq!(default_model(&host, Some(SoftwareModel::V2), Some(X86_64_V3)), ModelChoice::Host);
    }
}
