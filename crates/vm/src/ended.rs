//! The reason why a machine stopped.

use types::Reason;

/// Why a machine ended.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{reason}: {detail}")]
pub struct Ended {
    /// The machine-readable reason code.
    pub reason: Reason,
    /// Human-readable details, such as the vCPU, the VM exit or the address involved.
    pub detail: String,
}
