//! Converts errors from `vm`, the pager and the store into engine errors.

use paging::PagerError;
use rustix::io::Errno;
use types::{ImageId, MachineId, NodeId};
use vm::disk::DiskError;
use vm::host_image::{AwaitError, OpenError};
use vm::image::{LoadError, SaveError, SentPatchError};
use vm::pool::PoolError;

use super::super::engine::{EngineError, ErrorKind};
use super::denial::Denial;
pub(super) use crate::cpu::load_error;

pub(super) fn pool_error(error: PoolError) -> EngineError {
    let kind = match &error {
        PoolError::Ended(ended) | PoolError::NeverRan(ended) => ErrorKind::Ended(ended.reason),
        PoolError::Stopping => ErrorKind::Stopping,
        PoolError::Limit { .. } | PoolError::Volume(_) => ErrorKind::Unfit,
        PoolError::VolumeCommit(_) => ErrorKind::Store,
        PoolError::Absent(AwaitError::Failed(ended)) => ErrorKind::Ended(ended.reason),
        PoolError::Absent(AwaitError::TimedOut { .. }) => ErrorKind::SourceLost,
        _ => match error.errno().map(Errno::from_raw_os_error) {
            Some(Errno::NOMEM | Errno::NOSPC | Errno::MFILE | Errno::NFILE | Errno::AGAIN) => ErrorKind::Exhausted,
            _ => ErrorKind::Internal,
        },
    };
    EngineError { kind, message: error.to_string(), remedy: error.remedy().to_owned() }
}

/// Converts the error of opening the pool or of its self-test.
pub(super) fn startup_error(error: PoolError) -> EngineError {
    let (cause, remedy) = match Denial::of(&error) {
        Some(Denial { cause, remedy }) => (format!("{cause} ({error})"), remedy),
        None => (error.to_string(), error.remedy().to_owned()),
    };
    EngineError { kind: ErrorKind::Host, message: format!("this host cannot run machines: {cause}"), remedy }
}

pub(super) fn save_error(error: SaveError) -> EngineError {
    let kind = match error {
        SaveError::Store(error) => return error.into(),
        SaveError::Memory { .. } => ErrorKind::Exhausted,
        SaveError::Disk(DiskError::Unavailable(_)) => ErrorKind::SourceLost,
        SaveError::Disk(_) => ErrorKind::Store,
        SaveError::Unsettled => ErrorKind::NotSettled,
        SaveError::Incomplete(_) => ErrorKind::SourceLost,
        SaveError::Head(_) | SaveError::Manifest(_) => ErrorKind::BadImage,
    };
    EngineError { kind, message: error.to_string(), remedy: error.remedy().to_owned() }
}

pub(super) fn patch_error(error: SentPatchError) -> EngineError {
    let (kind, remedy) = match &error {
        SentPatchError::BaseIsNotPlain => (ErrorKind::UnknownImage, "branch the machine again"),
        SentPatchError::Disk(_) => (ErrorKind::Store, "free space on the disk that holds the node's data directory"),
        SentPatchError::Memory(source) if source.raw_os_error().is_some() => {
            (ErrorKind::Exhausted, "kill other machines to free memory on the host")
        }
        SentPatchError::Memory(_) | SentPatchError::Invalid(_) | SentPatchError::State(_) => {
            (ErrorKind::BadImage, "run the same version of farfork on both nodes")
        }
    };
    EngineError { kind, message: error.to_string(), remedy: remedy.to_owned() }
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

/// Converts an error of the pager. `node` is this node.
pub(super) fn pager_error(error: PagerError, node: NodeId) -> EngineError {
    let message = error.to_string();
    let remedy = error.remedy().to_owned();

    let kind = match error {
        PagerError::Link(error) => return EngineError::from(*error),
        PagerError::Store(error) => return EngineError::from(*error),
        PagerError::Open { image, error } => match *error {
            OpenError::Unfit(error @ (LoadError::ForeignCpu(_) | LoadError::Store(_))) => {
                return load_error(error, &image, node);
            }
            OpenError::NoDevice => ErrorKind::Host,
            OpenError::Unfit(_) => ErrorKind::BadImage,
            OpenError::Step { .. } => ErrorKind::Exhausted,
        },
        PagerError::InvalidHead { .. } => ErrorKind::BadImage,
        PagerError::NoHolder { .. } => ErrorKind::Unreachable,
        PagerError::NoMemory { .. } | PagerError::TooManyImages { .. } => ErrorKind::Exhausted,
        PagerError::Start(_) => ErrorKind::Host,
        PagerError::Stopping => ErrorKind::Stopping,
    };
    EngineError { kind, message, remedy }
}

#[cfg(test)]
mod tests {
    use types::{CpuProfile, Digest, FullName};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn foreign_cpu_error_names_both_cpus() {
        let cpu =
            |model, tsc_khz| CpuProfile { vendor: "GenuineIntel".into(), family: 6, model, cpuid: Digest::of(&[]), tsc_khz };
        let (hardware, software) = (cpu(143, 2_000_000), cpu(26, 1_000_000));
        let (node, name) = (NodeId::from_uuid(Uuid::from_u128(7)), FullName::parse("py").unwrap());
        let error =
            load_error(LoadError::ForeignCpu(Box::new(software.check_resumable_on(&hardware).unwrap_err())), &name, node);
        assert_eq!(error.kind, ErrorKind::ForeignCpu);
        for part in ["py", "software CPU", "family 6 model 143", &node.to_string()] {
            assert!(error.message.contains(part), "{error}");
        }
        assert!(error.remedy.contains("--cpu soft"), "{}", error.remedy);
    }
}
