//! Converts errors from `vm` and the store into engine errors.

use rustix::io::Errno;
use types::manifest::HeadError;
use types::{FullName, ImageId, MachineId, NodeId};
use vm::host_image::AwaitError;
use vm::image::load::LoadErrorKind;
use vm::image::{LoadError, SaveError};
use vm::pool::PoolError;

use super::super::engine::{Ended, EngineError, ErrorKind};
use crate::cpu::foreign_cpu;

pub(super) fn convert_exit(ended: vm::Ended) -> Ended {
    Ended { reason: ended.reason, detail: ended.detail }
}

pub(super) fn pool_error(error: PoolError) -> EngineError {
    let kind = match &error {
        PoolError::Ended(ended) | PoolError::NeverRan(ended) => ErrorKind::Ended(ended.reason),
        PoolError::Stopping => ErrorKind::Stopping,
        PoolError::Limit { .. } => ErrorKind::Unfit,
        PoolError::Absent(AwaitError::Failed(ended)) => ErrorKind::Ended(ended.reason),
        PoolError::Absent(AwaitError::TimedOut { .. }) => ErrorKind::SourceLost,
        _ => match error.errno().map(Errno::from_raw_os_error) {
            Some(Errno::NOMEM | Errno::NOSPC | Errno::MFILE | Errno::NFILE | Errno::AGAIN) => ErrorKind::Exhausted,
            _ => ErrorKind::Internal,
        },
    };
    EngineError { kind, message: error.to_string(), remedy: error.remedy().to_owned() }
}

pub(super) fn store_error(step: &str, error: Errno) -> EngineError {
    let message = format!("{step} failed: {error}");
    EngineError { kind: ErrorKind::Store, message, remedy: "check the disk that holds the node's data directory".to_owned() }
}

pub(super) fn save_error(error: &SaveError) -> EngineError {
    let kind = match error {
        SaveError::Full { .. } => ErrorKind::StoreFull,
        SaveError::Io { .. } => ErrorKind::Store,
        SaveError::Memory { .. } => ErrorKind::Exhausted,
        SaveError::Unsettled => ErrorKind::NotSettled,
        _ => ErrorKind::BadImage,
    };
    EngineError { kind, message: error.to_string(), remedy: error.remedy().to_owned() }
}

/// Returns the error for an image that could not be loaded. `node` is this node.
pub(super) fn load_error(error: &LoadError, name: &FullName, node: NodeId) -> EngineError {
    let kind = match error.kind.as_ref() {
        LoadErrorKind::ForeignCpu(foreign) => return foreign_cpu(name, foreign, node),
        LoadErrorKind::Open(source) if source.kind() == std::io::ErrorKind::NotFound => return unknown_name(name),
        LoadErrorKind::Open(_) | LoadErrorKind::Read(_) => ErrorKind::Store,
        LoadErrorKind::Memory(_) | LoadErrorKind::NoRoom { .. } => ErrorKind::Exhausted,
        LoadErrorKind::Head(HeadError::UnknownVersion { .. }) => ErrorKind::BadImage,
        LoadErrorKind::NotAnImage
        | LoadErrorKind::DamagedPreamble
        | LoadErrorKind::Length { .. }
        | LoadErrorKind::Head(_)
        | LoadErrorKind::Layout(_)
        | LoadErrorKind::VcpuCount { .. }
        | LoadErrorKind::HashPage { .. }
        | LoadErrorKind::Extent { .. }
        | LoadErrorKind::Manifest(_)
        | LoadErrorKind::Extents(_)
        | LoadErrorKind::Missing { .. } => ErrorKind::Damaged,
        _ => ErrorKind::BadImage,
    };
    EngineError { kind, message: error.to_string(), remedy: error.remedy().to_owned() }
}

pub(super) fn wrong_proof(message: String) -> EngineError {
    EngineError {
        kind: ErrorKind::WrongProof,
        message,
        remedy: "report this bug: a child's memory or identity does not match its image".to_owned(),
    }
}

pub(super) fn unknown_machine(machine: MachineId) -> EngineError {
    let message = format!("machine {machine} not found on this node");
    EngineError { kind: ErrorKind::UnknownMachine, message, remedy: "`farfork ls` lists machines".to_owned() }
}

pub(super) fn unknown_image(image: ImageId) -> EngineError {
    let message = format!("image {image} not found on this node");
    EngineError { kind: ErrorKind::UnknownImage, message, remedy: "`farfork image ls` lists images".to_owned() }
}

pub(super) fn unknown_name(name: &FullName) -> EngineError {
    let message = format!("image {name} not found in the store");
    EngineError { kind: ErrorKind::UnknownImage, message, remedy: "`farfork image ls` lists images".to_owned() }
}

#[cfg(test)]
mod tests {
    use types::{CpuProfile, Digest};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn foreign_cpu_error_names_both_cpus() {
        let cpu =
            |model, tsc_khz| CpuProfile { vendor: "GenuineIntel".into(), family: 6, model, cpuid: Digest::of(&[]), tsc_khz };
        let (hardware, software) = (cpu(143, 2_000_000), cpu(26, 1_000_000));
        let (node, name) = (NodeId::from_uuid(Uuid::from_u128(7)), FullName::parse("py").unwrap());
        let error = foreign_cpu(&name, &software.check_resumable_on(&hardware).unwrap_err(), node);
        assert_eq!(error.kind, ErrorKind::ForeignCpu);
        for part in ["py", "software CPU", "family 6 model 143", &node.to_string()] {
            assert!(error.message.contains(part), "{error}");
        }
        assert!(error.remedy.contains("--cpu soft"), "{}", error.remedy);
    }
}
