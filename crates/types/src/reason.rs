//! Reason codes. Every stopped machine, failed task or failed operation carries one, so that programs can match on it and users
//! can look it up. The list is append-only, and a code never changes its meaning.

use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, IntoStaticStr, VariantArray};

/// Reason why a machine or task stopped, or an operation failed.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    Display,
    EnumString,
    IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
#[non_exhaustive]
pub enum Reason {
    /// Killed on request.
    Killed,
    /// The guest shut itself down.
    GuestShutdown,
    /// The guest crashed so that its CPU reset (a triple fault).
    GuestTripleFault,
    /// The guest violated a device protocol.
    GuestProtocol,
    /// KVM internal error, such as an instruction that it cannot emulate or a failed VM entry.
    KvmInternal,
    /// A guest access to RAM failed on the host: the page was unavailable, or the host was out of memory.
    RamUnavailable,
    /// A vCPU did not pause before the deadline.
    PauseTimeout,
    /// No holder could supply a page that the machine needs.
    PageSourceLost,
    /// Bytes of unknown origin were found in a host image.
    ImagePoisoned,
    /// The machine went over its memory limit.
    Oom,
    /// The node that ran it was lost.
    NodeLost,
    /// The task finished, but its output was lost.
    OutputLost,
    /// No majority of the voters can be reached.
    NoQuorum,
    /// The deadline passed.
    DeadlineExceeded,
    /// The machine's worker process crashed (a signal or a panic), for a reason other than lack of memory.
    WorkerCrashed,
    /// The kernel killed the machine's worker for a forbidden system call. The guest may have compromised the worker.
    JailViolation,
    /// The kernel of the guest panicked.
    GuestPanic,
    /// The node could not fork a child for the task.
    ForkFailed,
    /// The guest used a feature that the software CPU does not support. Job tasks report this as `KVM_INTERNAL`.
    CpuUnsupported,
}

impl Reason {
    /// Every reason, in the order of the list.
    pub const ALL: &[Self] = Self::VARIANTS;

    /// The code that logs, CLI and API show.
    #[must_use]
    pub fn code(self) -> &'static str {
        self.into()
    }
}

/// The exit codes of farfork's programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ExitCode {
    /// Success.
    Ok = 0,
    /// Invalid command line or input.
    Usage = 2,
    /// A node, device or peer cannot be reached.
    Unreachable = 3,
    /// The request was understood and refused.
    Refused = 4,
    /// The request succeeded only in part.
    Partial = 5,
    /// A merge has conflicts, or another claim has won. Nothing was changed.
    Conflict = 6,
}

impl From<ExitCode> for std::process::ExitCode {
    fn from(code: ExitCode) -> Self {
        Self::from(code as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_distinct_and_stable_on_the_wire() {
        for (position, reason) in Reason::ALL.iter().copied().enumerate() {
            // postcard writes an enum as its position: a reason that moved would change its meaning for old peers.
            assert_eq!(postcard::to_vec(&reason).unwrap(), [u8::try_from(position).unwrap()], "{reason} moved in the list");
        }
        let codes: std::collections::BTreeSet<_> = Reason::ALL.iter().map(|reason| reason.code()).collect();
        assert_eq!(codes.len(), Reason::ALL.len());
    }
}
