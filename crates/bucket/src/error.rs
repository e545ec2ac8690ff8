//! Errors of the bucket.

use store::StoreError;
use thiserror::Error;

/// Failure of an operation on the bucket.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum BucketError {
    #[error("invalid bucket URL: {0}")]
    Url(&'static str),
    #[error("invalid settings for the bucket: {0}")]
    Settings(String),
    #[error("cannot start the threads of the bucket's client: {0}")]
    Threads(std::io::Error),
    #[error("the bucket is unavailable: {cause}")]
    Unavailable { cause: String },
    #[error("the bucket refused a request: {cause}")]
    Refused { cause: String },
    #[error("the bucket is in the region {region}, and refuses requests for another one")]
    WrongRegion { region: String },
    #[error("the bucket refused a request: {cause}")]
    InvalidRequest { cause: String },
    #[error("cannot write {key}: {cause}")]
    Full { key: String, cause: String },
    #[error("cannot access {path}: {cause}")]
    Directory { path: String, cause: String },
    #[error("object {key} is missing")]
    Missing { key: String },
    #[error("object {key} is in an archive storage class, and cannot be read")]
    Archived { key: String },
    #[error("object {key} has invalid data: {why}")]
    Corrupt { key: String, why: String },
    #[error("the bucket has more than {limit} {what}")]
    TooLarge { limit: usize, what: &'static str },
    #[error("another cluster has taken over the bucket's prefix")]
    Superseded,
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl BucketError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Url(_) => "use the form s3://BUCKET or s3://BUCKET/PREFIX",
            Self::Settings(_) => "correct the AWS_* variables in the node's environment",
            Self::Threads(_) => "check the limits on processes and file descriptors (`farfork doctor`)",
            Self::Unavailable { .. } => "check that the S3 server is running and reachable from the node, then retry",
            Self::Refused { .. } => "check that the bucket exists, and the region and credentials in the AWS_* variables",
            Self::WrongRegion { .. } => "set AWS_REGION to that region",
            Self::InvalidRequest { .. } => {
                "if the bucket has Object Lock, add AWS_CHECKSUM_ALGORITHM=sha256 to the other AWS_* variables; otherwise check those"
            }
            Self::Full { .. } => "free space on that disk, or raise its quota",
            Self::Directory { .. } => "check that the directory exists, and that the node's user may use it",
            Self::Missing { .. } => "restore the object, and make sure that no lifecycle rule deletes objects under the prefix",
            Self::Archived { .. } => {
                "restore the object, and make sure that no lifecycle rule archives objects under the prefix"
            }
            Self::Corrupt { .. } => "retry; if the error persists, restore the object from a backup of the bucket",
            Self::TooLarge { .. } => "collect garbage (farfork store gc --bucket), or spread the images over several tenants",
            Self::Superseded => "retire this cluster, or stop the other one and delete the objects under PREFIX/clusters/",
            Self::Store(error) => error.remedy(),
        }
    }

    /// Whether only one object is affected, and the server works otherwise.
    #[must_use]
    pub fn is_of_one_object(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::Archived { .. } | Self::Corrupt { .. })
    }
}
