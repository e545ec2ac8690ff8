//! Jobs that run one task at a time, so that each task needs a whole round of placement, start and report.

use std::sync::Arc;
use std::time::Duration;

use api::wire::{Inputs, JobRequest, Work};
use control::catalog::Kind;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::SETTLE;
use crate::clients::Outcome;
use crate::process::Process;

const TASKS: u32 = 30;
/// A report that is not urgent waits for up to 250 ms. A loop that misses a change adds its own timeout, of 250 or 500 ms.
const ROUND_MAX: Duration = Duration::from_millis(240);
/// A node that has to open the image first reports that too. Waiting for its periodic check would add about 450 ms.
const OPENING_ROUND_MAX: Duration = Duration::from_millis(700);

/// Checks, in virtual time, that no step of a round waits for a periodic check.
pub(super) async fn follow_each_other(process: Arc<Process>) -> Outcome {
    let state = process.state();
    for holder in state.images.values().flat_map(|image| image.holders.keys()) {
        process.post::<Value>(&format!("/v1/nodes/{holder}/cordon"), json!({})).await?;
    }
    sleep(SETTLE).await;

    let round = run_job(&process, 1).await?;
    if round > OPENING_ROUND_MAX {
        return Err(format!("a round on a node without the image has taken {round:?}"));
    }

    let round = run_job(&process, TASKS).await? / TASKS;
    if round > ROUND_MAX { Err(format!("a round has taken {round:?} on average")) } else { Ok(()) }
}

/// Returns the time from the submission of a job to its end.
async fn run_job(process: &Process, tasks: u32) -> Result<Duration, String> {
    let template = process.any_image(Kind::Template)?.to_string();
    let mut request = JobRequest::new(template, Inputs::Count(tasks), Work::Exec(vec!["work".to_owned()]));
    request.max_parallel = Some(1);
    let earlier_jobs = process.state().jobs.iter().count();

    let began = Instant::now();
    process.post::<Value>("/v1/jobs", json!(request)).await?;
    while process.state().jobs.iter().filter(|(_, job)| job.ended.is_some()).count() == earlier_jobs {
        sleep(Duration::from_millis(10)).await;
    }
    Ok(began.elapsed())
}
