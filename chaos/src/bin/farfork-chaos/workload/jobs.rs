//! Job workload: an accepted job is never lost or duplicated, and each of its tasks has exactly one correct result.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::client::ClientError;
use api::wire::{Inputs, JobAnswer, JobRequest, JobSpread, RemovedAnswer, TaskResult, Work};
use hyper::StatusCode;
use tokio::time::{sleep, timeout};

use super::templates::Template;
use super::{Failure, Recovery, TASKS, Workload};
use crate::cluster::{Cluster, REQUEST_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Task script: prints a random ID of the machine, and the checksum of the task's file.
const TASK: &str = "read -r id < /proc/sys/kernel/random/uuid; echo $id; exec md5sum /e/{index}";

/// A finished job with the output of its tasks.
#[derive(Clone)]
pub(super) struct Ended {
    id: String,
    template: Template,
    outputs: BTreeMap<u32, String>,
}

impl Ended {
    async fn verify_again(&self, cluster: &Cluster, recovery: &Recovery) -> Result<(), Failure> {
        if verified(cluster, &self.id, &self.template, recovery).await? == self.outputs {
            return Ok(());
        }
        Err(Failure::Violation(format!("the results of job {} changed after it finished: a task ran twice", self.id)))
    }
}

impl Workload {
    /// Submits a job to any node that accepts it. Returns the milliseconds until it was accepted and until it finished.
    pub(super) async fn job(
        &self,
        cluster: &Cluster,
        name: String,
        template: &Template,
        first: usize,
        recovery: &Recovery,
    ) -> Result<(u64, u64), Failure> {
        let began = Instant::now();
        let since = |began: Instant| u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let request = request(&template.name, format!("chaos-{}-{name}", self.run));
        let submit = async |host: usize| cluster.hosts[host].client.post::<JobAnswer>("/v1/jobs", &request).await;
        let id = on_any_node(cluster, first, recovery, "failed to submit a job", submit).await?.value.job.id.to_string();
        let accepted = since(began);
        // Submit the same job again to another node, like a client that lost the response. It must get the same job ID.
        let again =
            on_any_node(cluster, first + 1, recovery, "failed to resubmit a job", submit).await?.value.job.id.to_string();
        if again != id {
            return Err(Failure::Violation(format!("one idempotency key created two jobs, {id} and {again}")));
        }
        for host in (0..cluster.hosts.len()).cycle() {
            match timeout(REQUEST_TIMEOUT, has_ended(cluster, host, &id)).await {
                Ok(Ok(true)) => break,
                Ok(Err(violation @ Failure::Violation(_))) => return Err(violation),
                _ if recovery.is_late() => return Err(Failure::Violation(format!("job {id} did not finish in time"))),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
        let done = since(began);
        let outputs = verified(cluster, &id, template, recovery).await?;
        self.check_unique_ids(&outputs)?;
        // Results that were read once must stay the same after recovery, whichever nodes restarted or lost data.
        recovery.wait().await;
        let ended = Ended { id, template: template.clone(), outputs };
        ended.verify_again(cluster, recovery).await?;
        let before = self.ended.lock().clone();
        if let Some(before) = before {
            before.verify_again(cluster, recovery).await?;
            self.forget_job(cluster, recovery).await?;
        }
        *self.ended.lock() = Some(ended);
        Ok((accepted, done))
    }

    /// Deletes the job that finished last.
    pub(super) async fn forget_job(&self, cluster: &Cluster, recovery: &Recovery) -> Result<(), Failure> {
        let ended = self.ended.lock().take();
        let Some(Ended { id, .. }) = ended else { return Ok(()) };
        let path = format!("/v1/jobs/{id}");
        let forget = async |host: usize| cluster.hosts[host].client.delete::<RemovedAnswer>(&path).await;
        on_any_node(cluster, 0, recovery, "failed to delete a job", forget).await.map(drop)
    }

    /// Checks that the machine IDs in these outputs differ from each other and from all earlier ones.
    fn check_unique_ids(&self, outputs: &BTreeMap<u32, String>) -> Result<(), Failure> {
        let mut known = self.identities.lock();
        let mut identities = outputs.values().map(|output| output.lines().next().unwrap_or_default().to_owned());
        match identities.find(|identity| !known.insert(identity.clone())) {
            Some(twice) => Err(Failure::Violation(format!("two machines drew the same random number, {twice}"))),
            None => Ok(()),
        }
    }
}

/// Reads the results from every node, retrying until each has all of them. Returns each task's output.
async fn verified(
    cluster: &Cluster,
    id: &str,
    template: &Template,
    recovery: &Recovery,
) -> Result<BTreeMap<u32, String>, Failure> {
    let mut first: Option<BTreeMap<u32, String>> = None;
    for (index, host) in cluster.hosts.iter().enumerate() {
        let results = loop {
            match timeout(REQUEST_TIMEOUT, results(cluster, index, id)).await {
                // Accept the results only if no output is missing. Otherwise retry, because the node that stores an output may
                // still be down.
                Ok(Ok(results)) if !results.iter().any(|result| result.is_output_lost) => break results,
                Ok(Ok(_)) if recovery.is_late() => {
                    return Err(Failure::Violation(format!("{} reports the outputs of job {id} as lost", host.name)));
                }
                outcome if recovery.is_late() => {
                    return Err(Failure::Violation(format!("{} has no results of job {id}: {outcome:?}", host.name)));
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        };
        let outputs = validate(id, template, &results).map_err(Failure::Violation)?;
        if first.get_or_insert_with(|| outputs.clone()) != &outputs {
            return Err(Failure::Violation(format!("job {id} has different results on {}: a task ran twice", host.name)));
        }
    }
    Ok(first.unwrap_or_default())
}

async fn has_ended(cluster: &Cluster, host: usize, id: &str) -> Result<bool, Failure> {
    let host = &cluster.hosts[host];
    match host.client.get::<JobAnswer>(&format!("/v1/jobs/{id}")).await {
        Ok(answer) => Ok(answer.value.job.is_ended),
        Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. }) => {
            Err(Failure::Violation(format!("{} does not know job {id}, which was accepted", host.name)))
        }
        Err(error) => Err(error.into()),
    }
}

fn request(template: &str, key: String) -> JobRequest {
    let work = Work::Exec(["sh", "-c", TASK].map(str::to_owned).to_vec());
    JobRequest {
        key: Some(key),
        spread: JobSpread::Spread,
        // Allow many retries, so that injected faults cannot make a task fail permanently.
        retries: 100,
        ..JobRequest::new(template.to_owned(), Inputs::Count(TASKS), work)
    }
}

/// Sends a request to the nodes in turn until one succeeds.
async fn on_any_node<T>(
    cluster: &Cluster,
    first: usize,
    recovery: &Recovery,
    what: &str,
    ask: impl AsyncFn(usize) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    let mut host = first;
    loop {
        let text = match timeout(REQUEST_TIMEOUT, ask(host % cluster.hosts.len())).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "request timed out".to_owned(),
        };
        if recovery.is_late() {
            return Err(Failure::Violation(format!("{what} although the cluster is healthy: {text}")));
        }
        host += 1;
        sleep(POLL_INTERVAL).await;
    }
}

async fn results(cluster: &Cluster, host: usize, id: &str) -> Result<Vec<TaskResult>, Failure> {
    let mut bytes = Vec::new();
    let path = format!("/v1/jobs/{id}/results");
    let collect = |piece: &[u8]| {
        bytes.extend_from_slice(piece);
        Ok::<(), ClientError>(())
    };
    cluster.hosts[host].client.download(&path, collect).await?;
    let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let parsed: Result<Vec<TaskResult>, _> = lines.map(serde_json::from_slice).collect();
    parsed.map_err(|error| Failure::Violation(format!("failed to parse the results of job {id}: {error}")))
}

/// Validates the results and returns each task's output.
fn validate(id: &str, template: &Template, results: &[TaskResult]) -> Result<BTreeMap<u32, String>, String> {
    let mut outputs = BTreeMap::new();
    for result in results {
        let (task, text) = (result.task, result.stdout.clone().unwrap_or_default());
        if !result.is_success {
            let why = (result.reason.as_deref(), result.status, result.detail.as_deref(), result.stderr.as_deref());
            return Err(format!("task {task} of job {id} failed: {why:?}"));
        }
        let sum = text.lines().nth(1).unwrap_or_default();
        let is_correct = template.sums.iter().any(|expected| expected == sum) && sum.ends_with(&format!(" /e/{task}"));
        if !is_correct {
            return Err(format!("task {task} of job {id} read wrong bytes: {text:?}"));
        }
        if outputs.insert(task, text).is_some() {
            return Err(format!("task {task} of job {id} has two results"));
        }
    }
    if outputs.len() != TASKS as usize {
        return Err(format!("job {id} has results of {} tasks, expected {TASKS}", outputs.len()));
    }
    Ok(outputs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(task: u32, text: &str) -> TaskResult {
        serde_json::from_value(serde_json::json!({ "task": task, "is_success": true, "status": 0, "stdout": text })).unwrap()
    }

    #[test]
    fn wrong_missing_and_duplicate_results_are_detected() {
        let sums = (0..32).map(|file| format!("sum{file}  /e/{file}")).collect();
        let template = Template { name: "t".to_owned(), sums };
        let all = || (0..TASKS).map(|task| result(task, &format!("id{task}\nsum{task}  /e/{task}\n"))).collect::<Vec<_>>();
        assert_eq!(validate("j", &template, &all()).unwrap().len(), 12);
        let wrong = |change: fn(&mut Vec<TaskResult>)| {
            let mut results = all();
            change(&mut results);
            validate("j", &template, &results).unwrap_err()
        };
        assert!(wrong(|results| drop(results.pop())).contains("of 11 tasks"));
        assert!(wrong(|results| results.push(results[3].clone())).contains("two results"));
        assert!(wrong(|results| results[3] = result(3, "id\nsum4  /e/4\n")).contains("wrong bytes"));
        assert!(wrong(|results| results[3] = result(3, "id\nsumX  /e/3\n")).contains("wrong bytes"));
        assert!(wrong(|results| results[3].is_success = false).contains("failed"));
    }
}
