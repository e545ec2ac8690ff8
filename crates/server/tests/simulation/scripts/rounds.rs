//! A job that runs one task at a time, so that each task needs a whole round of placement, start and report.

use std::sync::Arc;
use std::time::Duration;

use api::wire::{Inputs, JobRequest, Work};
use control::catalog::Kind;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::clients::Outcome;
use crate::process::Process;

const TASKS: u32 = 30;
/// A node reports at most every 250 ms. A loop that misses a change adds its own timeout, of 250 or 500 ms.
const ROUND_MAX: Duration = Duration::from_millis(350);

/// Checks, in virtual time, that no step of a round waits for a periodic check.
pub(super) async fn follow_each_other(process: Arc<Process>) -> Outcome {
    let template = process.any_image(Kind::Template)?.to_string();
    let mut request = JobRequest::new(template, Inputs::Count(TASKS), Work::Exec(vec!["work".to_owned()]));
    request.max_parallel = Some(1);

    let began = Instant::now();
    process.post::<Value>("/v1/jobs", json!(request)).await?;
    while process.state().jobs.iter().all(|(_, job)| job.ended.is_none()) {
        sleep(Duration::from_millis(10)).await;
    }

    let round = began.elapsed() / TASKS;
    if round > ROUND_MAX { Err(format!("a round has taken {round:?} on average")) } else { Ok(()) }
}
