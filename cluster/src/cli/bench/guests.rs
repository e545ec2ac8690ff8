//! What is done in machines of a Linux template: programs, and tasks of a job.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use agent::protocol::{Exec, Exit, FromAgent};

use super::error::BenchError;
use super::forks::order;
use super::made::Made;
use super::plan::Scale;
use super::samples::us;
use crate::cli::error::CliError;
use crate::cli::guest::Guest;
use crate::cli::job::follow::{Timeouts, submit};
use api::client::ClientError;
use api::wire::{ForkSource, Inputs, JobRequest, JobSpread, ResultsQuery, TaskResult, Work};

/// What is run: all that it takes is what is measured.
const PROGRAM: &str = "true";
/// Programs that do not count: the first one brings the memory of what runs it.
const WARM_UP: usize = 1;
const PROGRAM_WITHIN: Duration = Duration::from_secs(60);

/// Times from asking for a program until it had ended.
pub(super) async fn programs(made: &mut Made<'_>, from: &ForkSource, scale: &Scale) -> Result<Vec<Duration>, CliError> {
    let (answer, _) = made.fork(order(from, 1, None)).await?;
    let (mut took, all) = (Vec::new(), Instant::now());
    for child in &answer.children {
        let id = child.id.to_string();
        for round in 0..WARM_UP + scale.programs {
            if round > WARM_UP && all.elapsed() > scale.programs_within {
                break;
            }
            made.check()?;
            let began = Instant::now();
            made.patiently(PROGRAM_WITHIN, run(made, &id)).await?;
            if round >= WARM_UP {
                took.push(began.elapsed());
            }
        }
        made.kill(&[child.id]).await?;
    }
    Ok(took)
}

async fn run(made: &Made<'_>, id: &str) -> Result<(), CliError> {
    let mut guest = Guest::greet(made.client().agent(id).await?).await?;
    let exec = Exec {
        arguments: vec![PROGRAM.to_owned()],
        environment: Vec::new(),
        directory: None,
        user: None,
        terminal: None,
        has_input: false,
        is_detached: false,
    };
    guest.run(exec, false).await?;
    loop {
        match guest.hears.hear().await? {
            FromAgent::Exited(Exit::Status(0)) => return Ok(()),
            FromAgent::Exited(exit) => return Err(BenchError::Work(format!("`{PROGRAM}` ended with {exit:?}")).into()),
            _ => {}
        }
    }
}

/// Times of whole jobs.
#[derive(Default)]
pub(super) struct Jobs {
    /// From submitting a job until all its results were here.
    pub(super) wholes: Vec<Duration>,
    /// From the first fork to the last end of a task, on the node that took longest.
    pub(super) busy_us: Vec<u64>,
}

/// Runs jobs of so many tasks, one after the other.
pub(super) async fn jobs(made: &mut Made<'_>, template: &str, tasks: u32, scale: &Scale) -> Result<Jobs, CliError> {
    let (mut jobs, all) = (Jobs::default(), Instant::now());
    while jobs.wholes.len() < scale.jobs && (jobs.wholes.is_empty() || all.elapsed() < scale.jobs_within) {
        made.check()?;
        let request = JobRequest {
            template: template.to_owned(),
            inputs: Inputs::Count(tasks),
            work: Work::Exec(vec![PROGRAM.to_owned()]),
            key: Some(format!("{}-{}", made.job_name, jobs.wholes.len())),
            name: Some(made.job_name.clone()),
            env: BTreeMap::new(),
            workdir: None,
            user: None,
            files: None,
            outputs: Vec::new(),
            output_limit_bytes: Some(4 << 10),
            memory_bytes: None,
            // So little that no node is made to fetch the image for want of processors.
            cpu_millis: Some(1),
            spread: JobSpread::Spread,
            labels: BTreeMap::new(),
            replicas: 1,
            retries: 0,
            deadline_ms: Some(us(scale.job_deadline) / 1_000),
            task_deadline_ms: None,
            max_parallel: None,
            placeholders: true,
            json_inputs: false,
            network: false,
            egress: None,
        };
        made.own_jobs();
        let began = Instant::now();
        let job = made.patiently(scale.job_deadline, submit(made.client(), &request, Timeouts::default())).await?;
        let id = job.value.job.id.to_string();
        let results = made.patiently(scale.job_deadline * 2, results(made, &id)).await?;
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

/// Reads the results of a job as they come, to the end.
async fn results(made: &Made<'_>, job: &str) -> Result<Vec<TaskResult>, CliError> {
    let (mut pieces, mut text) = (made.client().job_results(job, ResultsQuery { follow: true, from: 0 }).await?, Vec::new());
    while let Some(piece) = pieces.next().await? {
        text.extend_from_slice(&piece);
    }
    let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let read = lines.map(serde_json::from_slice).collect::<Result<Vec<TaskResult>, _>>();
    read.map_err(|_| ClientError::Answer { status: hyper::StatusCode::OK, why: "a result of a job".to_owned() }.into())
}

/// The longest time that a node had tasks of a job, by its own clock.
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
    fn a_node_is_busy_from_its_first_fork_to_its_last_end() {
        let result = |node: &str, began_ms: u64, done_us: u64| -> TaskResult {
            serde_json::from_value(serde_json::json!({
                "task": 0, "is_success": true,
                "run": {"attempt": 0, "node": node, "machine": null, "from": null, "done_us": done_us, "began_ms": began_ms}
            }))
            .unwrap()
        };
        // Their clocks are an hour apart.
        let results = [result("a", 10, 2_000), result("a", 11, 9_000), result("b", 3_600_000, 7_000)];
        assert_eq!(busy_us(&results), 10_000);
        assert_eq!(busy_us(&[]), 0);
    }
}
