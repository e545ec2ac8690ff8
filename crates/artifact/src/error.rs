//! Errors of push and pull. They quote a registry only for the reason of a rejected upload.

use rootfs::{ReferenceError, RegistryError};
use store::StoreError;
use thiserror::Error;
use types::Digest;

/// Failure of a push or pull.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum ArtifactError {
    #[error(transparent)]
    Reference(#[from] ReferenceError),
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot push to {reference}: the destination must be a tag, not a digest")]
    NoTag { reference: String },
    #[error("{reference} is not a farfork template")]
    NotATemplate { reference: String },
    #[error("{reference} is corrupt: {what}")]
    Corrupt { reference: String, what: &'static str },
    #[error("{reference} is not signed, and this node accepts only signed templates")]
    Unsigned { reference: String },
    #[error("{reference} has no valid signature from a key that this node accepts")]
    Untrusted { reference: String },
    #[error("a signature does not match the template's image {image}")]
    WrongSignature { image: Digest },
    #[error("too many signatures: {count} (maximum {max})")]
    TooManySignatures { count: usize, max: usize },
    #[error("the template was removed during the pull")]
    Removed,
}

impl ArtifactError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::Reference(error) => return error.remedy(),
            Self::Registry(error) => return error.remedy(),
            Self::Store(error) => error.remedy(),
            Self::NoTag { .. } => "write it as in docker://registry.example/team/templates:py",
            Self::NotATemplate { .. } => "to use a container image, run `farfork template build NAME --rootfs docker://IMAGE`",
            Self::Corrupt { .. } => "push the template again with --standalone, or tell the registry's administrator",
            Self::Unsigned { .. } => "push it with --sign KEY, where KEY belongs to one of the node's --template-key values",
            Self::Untrusted { .. } => "if you trust its publisher, start the node with their public key as --template-key",
            Self::WrongSignature { .. } => "push again: the template may have been replaced after it was signed",
            Self::TooManySignatures { .. } => "sign with fewer keys",
            Self::Removed => "pull it again if it is still needed",
        }
        .to_owned()
    }
}
