//! Errors of jobs.

use api::ErrorCode;
use membership::ServiceError;
use thiserror::Error;

use crate::outputs::StoreError;

#[derive(Debug, Error)]
pub(crate) enum JobError {
    #[error("the job was not accepted: only {have} of {voters} voters stored the job's payload; a majority is required")]
    JobNotStored { have: usize, voters: usize },
    #[error("job {0} not found")]
    UnknownJob(String),
    #[error("{given} is ambiguous: it matches {count} jobs")]
    AmbiguousJob { given: String, count: usize },
    #[error("the output of task {task} of job {job} was not found on any reachable node")]
    OutputLost { job: String, task: u32 },
    #[error("task {task} of job {job} has not finished")]
    TaskRunning { job: String, task: u32 },
    #[error("job {job} has no task {task}")]
    UnknownTask { job: String, task: u32 },
}

impl ServiceError for JobError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::JobNotStored { .. } => ErrorCode::NoQuorum,
            Self::UnknownJob(_) | Self::UnknownTask { .. } => ErrorCode::UnknownJob,
            Self::AmbiguousJob { .. } => ErrorCode::AmbiguousId,
            Self::OutputLost { .. } => ErrorCode::OutputLost,
            Self::TaskRunning { .. } => ErrorCode::NotReady,
        }
    }

    fn remedy(&self) -> &str {
        match self {
            Self::JobNotStored { .. } => {
                "submit the job again with the same key; check that the voters are running and have free disk space"
            }
            Self::UnknownJob(_) => {
                "`farfork job ls` lists jobs; a job is removed a day after it finishes, and a short ID is the end of the full ID"
            }
            Self::AmbiguousJob { .. } => "give more digits from the end of the ID",
            Self::TaskRunning { .. } => "wait for the task: farfork job wait",
            Self::OutputLost { .. } => {
                "start the nodes that ran the task (`farfork explain` names them), or submit the job again"
            }
            Self::UnknownTask { .. } => "tasks are numbered from 0; `farfork job show` shows how many there are",
        }
    }
}

impl ServiceError for StoreError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::Full { .. } => ErrorCode::StoreFull,
            Self::Io { .. } => ErrorCode::Store,
        }
    }

    fn remedy(&self) -> &str {
        Self::remedy(self)
    }
}
