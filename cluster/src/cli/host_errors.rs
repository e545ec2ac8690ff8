//! Errors of the subcommands that work on a node's files, with their codes, remedies and exit codes.

use ::node::audit::AuditError;
use ::node::quic::JoinError;
use ::node::{DataError, NodeError};
use membership::files::MemberFilesError;
use membership::join::JoinError as AdmissionError;
use types::ExitCode;

use super::error::CommandError;

/// Implements [`CommandError`] for errors that have one code, and a `remedy` method.
macro_rules! refusals {
    ($($error:ty => $code:literal),*) => {$(
        impl CommandError for $error {
            fn code(&self) -> &'static str {
                $code
            }

            fn remedy(&self) -> String {
                <$error>::remedy(self).into()
            }

            fn exit_code(&self) -> ExitCode {
                ExitCode::Refused
            }
        }
    )*};
}

refusals!(DataError => "DATA_DIRECTORY", JoinError => "NETWORK", MemberFilesError => "CLUSTER", AuditError => "AUDIT");

impl CommandError for NodeError {
    fn code(&self) -> &'static str {
        NodeError::code(self).as_str()
    }

    fn remedy(&self) -> String {
        NodeError::remedy(self)
    }

    fn exit_code(&self) -> ExitCode {
        ExitCode::Refused
    }
}

impl CommandError for AdmissionError {
    fn code(&self) -> &'static str {
        AdmissionError::code(self)
    }

    fn remedy(&self) -> String {
        AdmissionError::remedy(self)
    }

    fn exit_code(&self) -> ExitCode {
        if matches!(self, Self::Refused { .. } | Self::Clocks { .. }) { ExitCode::Refused } else { ExitCode::Unreachable }
    }
}
