//! Jobs: an accepted one is never lost or doubled, and each of its tasks has one right result.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::client::ClientError;
use api::wire::{Inputs, JobAnswer, JobRequest, JobSpread, RemovedAnswer, TaskResult, Work};
use hyper::StatusCode;
use tokio::time::{sleep, timeout};

use super::templates::Template;
use super::{Mended, TASKS, Trouble, Workload};
use crate::cluster::{ANSWER_WITHIN, Cluster};

const ASK_EVERY: Duration = Duration::from_millis(100);
/// Who this machine is, and what it reads.
const TASK: &str = "read -r id < /proc/sys/kernel/random/uuid; echo $id; exec md5sum /e/{index}";

/// A job that has ended, and what its tasks have printed.
#[derive(Clone)]
pub(super) struct Ended {
    id: String,
    template: Template,
    outputs: BTreeMap<u32, String>,
}

impl Ended {
    async fn verify_again(&self, cluster: &Cluster, mended: &Mended) -> Result<(), Trouble> {
        if verified(cluster, &self.id, &self.template, mended).await? == self.outputs {
            return Ok(());
        }
        Err(Trouble::Violation(format!("job {} has other results than when it ended: a task was done twice", self.id)))
    }
}

impl Workload {
    /// Submits a job at any node that takes it, and returns after how many milliseconds it was accepted and done.
    pub(super) async fn job(
        &self,
        cluster: &Cluster,
        name: String,
        template: &Template,
        first: usize,
        mended: &Mended,
    ) -> Result<(u64, u64), Trouble> {
        let began = Instant::now();
        let since = |began: Instant| u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let request = request(&template.name, format!("chaos-{}-{name}", self.run));
        let submit = async |host: usize| cluster.hosts[host].client.post::<JobAnswer>("/v1/jobs", &request).await;
        let id = at_any(cluster, first, mended, "a job is not accepted", submit).await?.value.job.id.to_string();
        let accepted = since(began);
        // Who did not hear the answer asks again, somewhere else.
        let again = at_any(cluster, first + 1, mended, "a job is not accepted again", submit).await?.value.job.id.to_string();
        if again != id {
            return Err(Trouble::Violation(format!("one request with one key is two jobs, {id} and {again}")));
        }
        for host in (0..cluster.hosts.len()).cycle() {
            match timeout(ANSWER_WITHIN, has_ended(cluster, host, &id)).await {
                Ok(Ok(true)) => break,
                Ok(Err(violation @ Trouble::Violation(_))) => return Err(violation),
                _ if mended.is_late() => return Err(Trouble::Violation(format!("job {id} does not end"))),
                _ => sleep(ASK_EVERY).await,
            }
        }
        let done = since(began);
        let outputs = verified(cluster, &id, template, mended).await?;
        self.meet(&outputs)?;
        // What somebody has read stays, whoever comes back and whatever is lost.
        mended.wait().await;
        let ended = Ended { id, template: template.clone(), outputs };
        ended.verify_again(cluster, mended).await?;
        let before = self.ended.lock().clone();
        if let Some(before) = before {
            before.verify_again(cluster, mended).await?;
            self.forget_job(cluster, mended).await?;
        }
        *self.ended.lock() = Some(ended);
        Ok((accepted, done))
    }

    /// Forgets the job that ended last.
    pub(super) async fn forget_job(&self, cluster: &Cluster, mended: &Mended) -> Result<(), Trouble> {
        let ended = self.ended.lock().take();
        let Some(Ended { id, .. }) = ended else { return Ok(()) };
        let path = format!("/v1/jobs/{id}");
        let forget = async |host: usize| cluster.hosts[host].client.delete::<RemovedAnswer>(&path).await;
        at_any(cluster, 0, mended, "a job is not forgotten", forget).await.map(drop)
    }

    /// Looks whether those who printed this are all different, and different from all before.
    fn meet(&self, outputs: &BTreeMap<u32, String>) -> Result<(), Trouble> {
        let mut known = self.identities.lock();
        let mut identities = outputs.values().map(|output| output.lines().next().unwrap_or_default().to_owned());
        match identities.find(|identity| !known.insert(identity.clone())) {
            Some(twice) => Err(Trouble::Violation(format!("two machines drew the same random number, {twice}"))),
            None => Ok(()),
        }
    }
}

/// Reads the results at each node, until all of them have all, and returns what each task has printed.
async fn verified(cluster: &Cluster, id: &str, template: &Template, mended: &Mended) -> Result<BTreeMap<u32, String>, Trouble> {
    let mut first: Option<BTreeMap<u32, String>> = None;
    for (index, host) in cluster.hosts.iter().enumerate() {
        let results = loop {
            match timeout(ANSWER_WITHIN, results(cluster, index, id)).await {
                // The node that keeps an output may still be away.
                Ok(Ok(results)) if !results.iter().any(|result| result.is_output_lost) => break results,
                Ok(Ok(_)) if mended.is_late() => {
                    return Err(Trouble::Violation(format!("outputs of job {id} are lost, as {} says", host.name)));
                }
                outcome if mended.is_late() => {
                    return Err(Trouble::Violation(format!("{} has no results of job {id}: {outcome:?}", host.name)));
                }
                _ => sleep(ASK_EVERY).await,
            }
        };
        let outputs = right(id, template, &results).map_err(Trouble::Violation)?;
        if first.get_or_insert_with(|| outputs.clone()) != &outputs {
            return Err(Trouble::Violation(format!("job {id} has other results at {}: a task was done twice", host.name)));
        }
    }
    Ok(first.unwrap_or_default())
}

async fn has_ended(cluster: &Cluster, host: usize, id: &str) -> Result<bool, Trouble> {
    let host = &cluster.hosts[host];
    match host.client.get::<JobAnswer>(&format!("/v1/jobs/{id}")).await {
        Ok(answer) => Ok(answer.value.job.is_ended),
        Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. }) => {
            Err(Trouble::Violation(format!("{} does not know job {id}, which was accepted", host.name)))
        }
        Err(error) => Err(error.into()),
    }
}

fn request(template: &str, key: String) -> JobRequest {
    JobRequest {
        template: template.to_owned(),
        inputs: Inputs::Count(TASKS),
        work: Work::Exec(["sh", "-c", TASK].map(str::to_owned).to_vec()),
        key: Some(key),
        name: None,
        env: BTreeMap::new(),
        workdir: None,
        user: None,
        files: None,
        outputs: Vec::new(),
        output_limit_bytes: None,
        memory_bytes: None,
        cpu_millis: None,
        spread: JobSpread::Spread,
        labels: BTreeMap::new(),
        replicas: 1,
        // Whatever breaks is not the task's fault.
        retries: 100,
        deadline_ms: None,
        task_deadline_ms: None,
        max_parallel: None,
        placeholders: true,
        json_inputs: false,
        network: false,
        egress: None,
    }
}

/// Asks one node after the other until one has done it.
async fn at_any<T>(
    cluster: &Cluster,
    first: usize,
    mended: &Mended,
    what: &str,
    ask: impl AsyncFn(usize) -> Result<T, ClientError>,
) -> Result<T, Trouble> {
    let mut host = first;
    loop {
        let said = match timeout(ANSWER_WITHIN, ask(host % cluster.hosts.len())).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        if mended.is_late() {
            return Err(Trouble::Violation(format!("{what} although all is whole: {said}")));
        }
        host += 1;
        sleep(ASK_EVERY).await;
    }
}

async fn results(cluster: &Cluster, host: usize, id: &str) -> Result<Vec<TaskResult>, Trouble> {
    let mut bytes = Vec::new();
    let path = format!("/v1/jobs/{id}/results");
    let collect = |piece: &[u8]| {
        bytes.extend_from_slice(piece);
        Ok::<(), ClientError>(())
    };
    cluster.hosts[host].client.download(&path, collect).await?;
    let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let parsed: Result<Vec<TaskResult>, _> = lines.map(serde_json::from_slice).collect();
    parsed.map_err(|error| Trouble::Violation(format!("results of job {id} cannot be read: {error}")))
}

/// What each task has printed, if all of that is right.
fn right(id: &str, template: &Template, results: &[TaskResult]) -> Result<BTreeMap<u32, String>, String> {
    let mut outputs = BTreeMap::new();
    for result in results {
        let (task, said) = (result.task, result.stdout.clone().unwrap_or_default());
        if !result.is_success {
            let why = (result.reason.as_deref(), result.status, result.detail.as_deref(), result.stderr.as_deref());
            return Err(format!("task {task} of job {id} failed: {why:?}"));
        }
        let sum = said.lines().nth(1).unwrap_or_default();
        let is_right = template.sums.iter().any(|right| right == sum) && sum.ends_with(&format!(" /e/{task}"));
        if !is_right {
            return Err(format!("task {task} of job {id} read wrong bytes: {said:?}"));
        }
        if outputs.insert(task, said).is_some() {
            return Err(format!("task {task} of job {id} has two results"));
        }
    }
    if outputs.len() != TASKS as usize {
        return Err(format!("job {id} has results of {} tasks, not of {TASKS}", outputs.len()));
    }
    Ok(outputs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(task: u32, said: &str) -> TaskResult {
        serde_json::from_value(serde_json::json!({ "task": task, "is_success": true, "status": 0, "stdout": said })).unwrap()
    }

    #[test]
    fn wrong_missing_and_doubled_results_are_seen() {
        let sums = (0..32).map(|file| format!("sum{file}  /e/{file}")).collect();
        let template = Template { name: "t".to_owned(), sums };
        let all = || (0..TASKS).map(|task| result(task, &format!("id{task}\nsum{task}  /e/{task}\n"))).collect::<Vec<_>>();
        assert_eq!(right("j", &template, &all()).unwrap().len(), 12);
        let wrong = |change: fn(&mut Vec<TaskResult>)| {
            let mut results = all();
            change(&mut results);
            right("j", &template, &results).unwrap_err()
        };
        assert!(wrong(|results| drop(results.pop())).contains("of 11 tasks"));
        assert!(wrong(|results| results.push(results[3].clone())).contains("two results"));
        assert!(wrong(|results| results[3] = result(3, "id\nsum4  /e/4\n")).contains("wrong bytes"));
        assert!(wrong(|results| results[3] = result(3, "id\nsumX  /e/3\n")).contains("wrong bytes"));
        assert!(wrong(|results| results[3].is_success = false).contains("failed"));
    }
}
