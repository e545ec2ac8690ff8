//! The error of setting up a network, or a guest's link to it.

use std::io;

use thiserror::Error;

use crate::nat::NatError;

/// An error of the guest network.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum NetworkError {
    #[error("creating a tap device failed: {0}")]
    Tap(io::Error),
    #[error("guests could spoof the addresses of other machines: {setting} is 2")]
    LoosePathFilter { setting: &'static str },
    #[error(transparent)]
    Nat(#[from] NatError),
    #[error("starting the router failed: {0}")]
    Router(io::Error),
    #[error("{step} failed: {source}")]
    Io { step: &'static str, source: io::Error },
}

impl NetworkError {
    /// Whether the error passes once other machines have exited.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        match self {
            Self::Tap(error) => error.kind() == io::ErrorKind::QuotaExceeded,
            _ => matches!(self, Self::Io { .. }),
        }
    }

    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        let remedy = match self {
            Self::Tap(error) => match error.kind() {
                io::ErrorKind::QuotaExceeded => "kill other machines, or give the node a larger --guest-network",
                io::ErrorKind::PermissionDenied => "run the node as root or with CAP_NET_ADMIN, or use --guest-router instead",
                io::ErrorKind::NotFound => "load the tun kernel module (modprobe tun), or use --guest-router instead",
                _ => "check the kernel log for the cause",
            },
            Self::LoosePathFilter { setting } => {
                return format!("set {setting}=1, also in /etc/sysctl.d, or use --guest-nat (docs/guide/taps.md)");
            }
            Self::Nat(error) => error.remedy(),
            Self::Router(_) => vm::jail::SEE_DOCTOR,
            Self::Io { .. } => "kill other machines, or raise the node's limits on open files and threads",
        };
        remedy.to_owned()
    }
}
