//! Measures work in machines of a Linux template: programs, and the tasks of a job.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use agent::protocol::{Exec, Exit, FromAgent};
use types::time::microseconds;

use super::error::BenchError;
use super::forks::fork_request;
use super::plan::Scale;
use super::session::Session;
use crate::cli::error::CliError;
use crate::cli::guest::Guest;
use crate::cli::job::follow::{Timeouts, submit};
use api::client::ClientError;
use api::wire::{ForkSource, Inputs, JobRequest, ResultsQuery, TaskResult, Work};

/// The program to run. It does nothing, so only the overhead is measured.
const PROGRAM: &str = "true";
/// Number of untimed warm-up runs. The first run pages in the guest code that starts programs.
const WARM_UP: usize = 1;
/// Pause before a timed fork, in which the node can prepare a spare child.
const FORK_PAUSE: Duration = Duration::from_millis(150);
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(60);

/// Times a program from the request until it has exited.
pub(super) async fn programs(session: &mut Session<'_>, from: &ForkSource, scale: &Scale) -> Result<Vec<Duration>, CliError> {
    let (response, _) = session.fork(fork_request(from, 1, None)).await?;
    let (mut took, all) = (Vec::new(), Instant::now());
    for child in &response.children {
        let id = child.id.to_string();
        for round in 0..WARM_UP + scale.programs {
            if round > WARM_UP && all.elapsed() > scale.programs_budget {
                break;
            }
            session.check()?;
            let began = Instant::now();
            session.with_timeout(PROGRAM_TIMEOUT, run(session, &id)).await?;
            if round >= WARM_UP {
                took.push(began.elapsed());
            }
        }
        session.kill(&[child.id]).await?;
    }
    Ok(took)
}

/// Times forks until a program has exited in the child (row X1 of docs/performance/benchmarks.md).
pub(super) async fn first_programs(
    session: &mut Session<'_>,
    from: &ForkSource,
    scale: &Scale,
) -> Result<Vec<Duration>, CliError> {
    let (mut took, all) = (Vec::new(), Instant::now());
    while took.len() < scale.programs && (took.is_empty() || all.elapsed() < scale.programs_budget) {
        session.pause(FORK_PAUSE).await?;
        let began = Instant::now();
        let (response, _) = session.fork(fork_request(from, 1, None)).await?;
        let child = response.children.first().ok_or_else(|| BenchError::Work("the fork returned no child".to_owned()))?.id;
        session.with_timeout(PROGRAM_TIMEOUT, run(session, &child.to_string())).await?;
        took.push(began.elapsed());
        session.kill(&[child]).await?;
    }
    Ok(took)
}

async fn run(session: &Session<'_>, id: &str) -> Result<(), CliError> {
    let mut guest = Guest::handshake(session.client().agent(id).await?).await?;
    let exec = Exec { arguments: vec![PROGRAM.to_owned()], ..Exec::default() };
    guest.run(exec, false).await?;
    loop {
        match guest.receiver.receive().await? {
            FromAgent::Exited(Exit::Status(0)) => return Ok(()),
            FromAgent::Exited(exit) => return Err(BenchError::Work(format!("`{PROGRAM}` exited with {exit:?}")).into()),
            _ => {}
        }
    }
}

/// Times of whole jobs.
#[derive(Default)]
pub(super) struct Jobs {
    /// Times from submitting a job until all its results had arrived.
    pub(super) wholes: Vec<Duration>,
    /// Times from the first fork until the last task finished, on the node that took longest.
    pub(super) busy_us: Vec<u64>,
}

/// Runs jobs of `tasks` tasks, one after another.
pub(super) async fn jobs(session: &mut Session<'_>, template: &str, tasks: u32, scale: &Scale) -> Result<Jobs, CliError> {
    let (mut jobs, all) = (Jobs::default(), Instant::now());
    while jobs.wholes.len() < scale.jobs && (jobs.wholes.is_empty() || all.elapsed() < scale.jobs_budget) {
        session.check()?;
        let request = JobRequest {
            key: Some(format!("{}-{}", session.job_name, jobs.wholes.len())),
            name: Some(session.job_name.clone()),
            output_limit_bytes: Some(4 << 10),
            // Reserve almost no CPU per task, so that the nodes with the image never fill up and no other node has to fetch the
            // image.
            cpu_millis: Some(1),
            retries: 0,
            deadline_ms: Some(microseconds(scale.job_deadline) / 1_000),
            ..JobRequest::new(template.to_owned(), Inputs::Count(tasks), Work::Exec(vec![PROGRAM.to_owned()]))
        };
        session.own_jobs();
        let began = Instant::now();
        let job = session.with_timeout(scale.job_deadline, submit(session.client(), &request, Timeouts::default())).await?;
        let id = job.value.job.id.to_string();
        let results = session.with_timeout(scale.job_deadline * 2, results(session, &id)).await?;
        jobs.wholes.push(began.elapsed());
        let succeeded = results.iter().filter(|result| result.is_success).count();
        let failed = tasks.saturating_sub(u32::try_from(succeeded).unwrap_or(u32::MAX));
        if failed > 0 {
            return Err(BenchError::Tasks(failed).into());
        }
        jobs.busy_us.push(busy_us(&results));
    }
    Ok(jobs)
}

/// Streams the results of a job until it finishes.
async fn results(session: &Session<'_>, job: &str) -> Result<Vec<TaskResult>, CliError> {
    let (mut pieces, mut text) = (session.client().job_results(job, ResultsQuery { follow: true, from: 0 }).await?, Vec::new());
    while let Some(piece) = pieces.next().await? {
        text.extend_from_slice(&piece);
    }
    let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let read = lines.map(serde_json::from_slice).collect::<Result<Vec<TaskResult>, _>>();
    read.map_err(|_| ClientError::Parsed { status: hyper::StatusCode::OK, why: "invalid task result".to_owned() }.into())
}

/// Returns the longest time for which any node ran tasks of the job, by that node's clock.
fn busy_us(results: &[TaskResult]) -> u64 {
    let mut spans: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for run in results.iter().filter_map(|result| result.run.as_ref()) {
        let began_us = run.began_ms.saturating_mul(1_000);
        let ended_us = began_us.saturating_add(run.done_us.unwrap_or(0));
        let span = spans.entry(run.node.as_str()).or_insert((began_us, ended_us));
        *span = (span.0.min(began_us), span.1.max(ended_us));
    }
    spans.values().map(|(began_us, ended_us)| ended_us - began_us).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_time_spans_first_fork_to_last_exit() {
        let result = |node: &str, began_ms: u64, done_us: u64| -> TaskResult {
            serde_json::from_value(serde_json::json!({
                "task": 0, "is_success": true,
                "run": {"attempt": 0, "node": node, "machine": null, "from": null, "done_us": done_us, "began_ms": began_ms}
            }))
            .unwrap()
        };
        // The clocks of the two nodes in this test differ by an hour.
        let results = [result("a", 10, 2_000), result("a", 11, 9_000), result("b", 3_600_000, 7_000)];
        assert_eq!(busy_us(&results), 10_000);
        assert_eq!(busy_us(&[]), 0);
    }
}
