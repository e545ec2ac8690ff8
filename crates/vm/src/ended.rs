//! The reason why a machine stopped.

use types::Reason;

/// Why a machine ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// The machine-readable reason code.
    pub reason: Reason,
    /// Human-readable details, such as the vCPU, the VM exit or the address involved.
    pub detail: String,
}

impl std::fmt::Display for Ended {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.reason, self.detail)
    }
}
