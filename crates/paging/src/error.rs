//! Errors of the pager.

use std::net::SocketAddr;

use pages::client::LinkError;
use store::StoreError;
use thiserror::Error;
use types::Digest;
use types::manifest::HeadError;
use vm::host_image::OpenError;

/// Failure to start the pager, or to open an image with it.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum PagerError {
    #[error(transparent)]
    Link(Box<LinkError>),
    #[error(transparent)]
    Store(Box<StoreError>),
    #[error("{error}")]
    Open { image: Digest, error: Box<OpenError> },
    #[error("{holder} sent an invalid head for image {image}: {error}")]
    InvalidHead { holder: SocketAddr, image: Digest, error: Box<HeadError> },
    #[error("no holder was specified for image {image}")]
    NoHolder { image: Digest },
    #[error("not enough memory for the image: {needed_bytes} bytes needed (with a safety margin), {available_bytes} available")]
    NoMemory { needed_bytes: u64, available_bytes: u64 },
    #[error("too many open remote images: the limit is {limit}")]
    TooManyImages { limit: usize },
    #[error("{0}")]
    Start(String),
    #[error("the pager is stopping")]
    Stopping,
}

impl PagerError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &str {
        match self {
            Self::Link(error) => error.remedy(),
            Self::Store(error) => error.remedy(),
            Self::Open { error, .. } => error.remedy(),
            Self::InvalidHead { .. } => "specify another holder with --from",
            Self::NoHolder { .. } => "specify a holder with --from HOST:PORT",
            Self::NoMemory { .. } => "fork it on another node, or limit its resident memory with --host-image-memory",
            Self::TooManyImages { .. } => "remove some images (farfork image rm)",
            Self::Start(_) => "raise the limits on threads and open files (ulimit -u, ulimit -n)",
            Self::Stopping => "retry when the node has restarted",
        }
    }

    /// Whether a holder could not be reached, as opposed to one that has responded.
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self, Self::Link(error) if matches!(**error, LinkError::Unreachable { .. } | LinkError::TimedOut { .. }))
    }
}
