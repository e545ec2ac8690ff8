//! Errors of backups.

use api::ErrorCode;
use bucket::BucketError;
use membership::ServiceError;
use membership::seal::SealError;
use thiserror::Error;
use uuid::Uuid;

/// Failure to read or write backups.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum BackupError {
    #[error("invalid location of backups: {0}")]
    Location(&'static str),
    #[error("there is no backup in {0}")]
    Empty(String),
    #[error("{0}")]
    Choice(String),
    #[error("backup {id} is damaged: {why}")]
    Damaged { id: Uuid, why: &'static str },
    #[error("backup {id} has format {found}, which this farfork cannot read")]
    Newer { id: Uuid, found: u32 },
    #[error("the backup would have more than {0} MiB of records")]
    TooLarge(usize),
    #[error("the passphrase is shorter than 16 bytes")]
    ShortPassphrase,
    #[error("cannot decrypt backup {0}: wrong passphrase")]
    WrongPassphrase(Uuid),
    #[error("another process is writing a backup to the same place, or pruning it (lock {0})")]
    Locked(String),
    #[error("the lock on the backups has expired, because it could not be renewed")]
    LockLost,
    #[error("cannot restore under another name: {0}")]
    Rename(String),
    #[error("without backup {0}, its cluster would have no complete and sound backup here")]
    Irreplaceable(Uuid),
    #[error("no backup of a cluster was removed, since none of them is complete and sound")]
    NoGoodBackup,
    #[error("unused data was kept, since backup {id} is too damaged to tell which data it needs: {cause}")]
    UnknownNeeds { id: Uuid, cause: String },
    #[error("the backups belong to the user with ID {uid}, who may be unable to use the files that this command would write")]
    OtherOwner { uid: u32 },
    #[error("the destination has no space left for this backup, even after pruning (earlier backups removed: {removed})")]
    StillFull { removed: usize },
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

impl BackupError {
    /// Returns the message and the remedy in one line, for a warning.
    #[must_use]
    pub fn with_remedy(&self) -> String {
        format!("{self}; {}", self.remedy())
    }
}

impl ServiceError for BackupError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::Damaged { .. } | Self::Newer { .. } | Self::UnknownNeeds { .. } => ErrorCode::BadImage,
            Self::Irreplaceable(_) | Self::NoGoodBackup | Self::OtherOwner { .. } => ErrorCode::Refused,
            Self::Locked(_) => ErrorCode::Busy,
            Self::LockLost | Self::Bucket(BucketError::Unavailable { .. }) => ErrorCode::Unreachable,
            Self::Bucket(BucketError::Url(_) | BucketError::Settings(_)) => ErrorCode::BadRequest,
            Self::Bucket(_) | Self::TooLarge(_) | Self::StillFull { .. } => ErrorCode::Store,
            _ => ErrorCode::BadRequest,
        }
    }

    fn remedy(&self) -> &str {
        match self {
            Self::Location(_) => "give a directory, or s3://BUCKET/PREFIX",
            Self::Empty(_) => "give the directory or the prefix that `farfork backup` was given",
            Self::Choice(_) => "`farfork backup ls SOURCE` lists the backups, and with --backup the objects of one",
            Self::Damaged { .. } => "choose another one with --backup; `farfork backup verify SOURCE` shows which are intact",
            Self::Newer { .. } => "use the farfork version that wrote it, or a newer one",
            Self::TooLarge(_) => "remove paused machines and checkpoints that are no longer needed",
            Self::ShortPassphrase => "use a longer one",
            Self::WrongPassphrase(_) => {
                "give --passphrase-file, by default with the CA passphrase of the backup's cluster; if that is lost, see --no-passphrase"
            }
            Self::Locked(_) => "wait until it has finished; the lock of a process that has died expires after 5 minutes",
            Self::LockLost => "check the connection to the destination, and repeat the command",
            Self::Rename(_) => {
                "choose one template, volume or paused machine with --only KIND:NAME, and give --as a valid name"
            }
            Self::Irreplaceable(_) => "make a new backup first, or give --force",
            Self::NoGoodBackup => "make a new backup first; `farfork backup verify DEST` shows what is wrong",
            Self::UnknownNeeds { .. } => {
                "a new backup may heal it; if not, restore what you need from it, then run `farfork backup rm DEST ID`"
            }
            Self::OtherOwner { .. } => "run the command as that user",
            Self::Bucket(BucketError::Full { .. }) => {
                "make room on that disk; `farfork backup prune DEST` frees unused data, and with --keep N also older backups"
            }
            Self::StillFull { .. } => "make room on that disk, or keep fewer backups: it must hold one more than --keep",
            Self::Seal(_) => "give --passphrase-file",
            Self::Bucket(BucketError::Settings(_)) => "correct the AWS_* variables",
            Self::Bucket(error) => error.remedy(),
        }
    }
}
