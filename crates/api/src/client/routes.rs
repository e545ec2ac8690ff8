//! One method per route of the API.
//!
//! Besides the errors that each method lists, every request fails if the node is unreachable or denies the caller.

use std::io;
use std::time::Duration;

use hyper::Method;
use hyper::body::Bytes;
use strum::IntoStaticStr;
use tokio::sync::mpsc;

use super::path::path;
use super::{BodyStream, Client, ClientError, Parsed};
use crate::wire::{
    AuditAnswer, AuditQuery, BranchRequest, BuildRequest, Certificate, ClusterAnswer, DeriveRequest, ExplainAnswer,
    ExplainQuery, ForkAnswer, ForkRequest, Image, ImagesAnswer, JobAnswer, JobRequest, JobsAnswer, KillAnswer, KillRequest,
    LifetimeRequest, LogQuery, MachineAnswer, MachinesAnswer, MachinesQuery, NameRequest, NodeAnswer, NodeFactsAnswer,
    PausedAnswer, PausedMachine, RemoveImageQuery, RemovedAnswer, ResultsQuery, ResumeRequest, Resumed, SnapshotRequest,
    TaskAnswer, TaskLog, Template, TemplatesAnswer, TokenAnswer, TokenRequest, TrustAnswer, TrustRequest, TrustedNode,
    UserAnswer, UserRequest, UsersAnswer, WhoAnswer,
};

/// Change to a node's membership, for [`Client::change_node`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum NodeChange {
    /// Stops placing new machines on the node.
    Cordon,
    /// Undoes [`Self::Cordon`].
    Uncordon,
    /// Stops placing new machines on the node, and moves its machines and images to other nodes.
    Drain,
    /// Undoes [`Self::Drain`].
    Undrain,
    /// Revokes the node's certificate permanently.
    Revoke,
}

impl Client {
    /// Forks machines.
    ///
    /// # Errors
    /// Fails if the source is not found, or no child could be started.
    pub async fn fork(&self, request: &ForkRequest) -> Result<Parsed<ForkAnswer>, ClientError> {
        self.post(&path(&["forks"]), request).await
    }

    /// Freezes a running machine and forks children from it.
    ///
    /// # Errors
    /// Fails if the machine is not running, or no child could be started.
    pub async fn branch(&self, id: &str, request: &BranchRequest) -> Result<Parsed<ForkAnswer>, ClientError> {
        self.post(&path(&["machines", id, "branch"]), request).await
    }

    /// Lists machines; in a cluster, those of all nodes.
    ///
    /// # Errors
    /// Fails if the node is unreachable or denies the request.
    pub async fn list_machines(&self, query: &MachinesQuery) -> Result<Parsed<MachinesAnswer>, ClientError> {
        let filtered = path(&["machines"]).query("state", query.state).optional("label", query.label.as_ref());
        self.get(&filtered.optional("limit", query.limit.as_ref()).optional("after", query.after.as_ref())).await
    }

    /// Returns a machine with its resource usage and console output.
    ///
    /// # Errors
    /// Fails if the machine is not found.
    pub async fn machine(&self, id: &str) -> Result<Parsed<MachineAnswer>, ClientError> {
        self.get(&path(&["machines", id])).await
    }

    /// Returns whether a machine's CPU lacks AVX. `false` if the node does not say so at once, since this is only for a hint.
    pub async fn lacks_avx(&self, id: &str) -> bool {
        const TIMEOUT: Duration = Duration::from_secs(3);

        let Ok(Ok(machine)) = tokio::time::timeout(TIMEOUT, self.machine(id)).await else { return false };
        machine.value.cpu.is_some_and(|cpu| cpu.lacks_avx())
    }

    /// Kills several machines, or all.
    ///
    /// # Errors
    /// Fails if none of the machines could be killed.
    pub async fn kill(&self, request: &KillRequest) -> Result<Parsed<KillAnswer>, ClientError> {
        self.post(&path(&["machines", "kill"]), request).await
    }

    /// Kills one machine.
    ///
    /// # Errors
    /// Fails if the machine is not found or has already exited.
    pub async fn kill_one(&self, id: &str) -> Result<Parsed<KillAnswer>, ClientError> {
        self.delete(&path(&["machines", id])).await
    }

    /// Sets the remaining lifetime of a machine.
    ///
    /// # Errors
    /// Fails if the machine is not running.
    pub async fn set_lifetime(&self, id: &str, request: &LifetimeRequest) -> Result<Parsed<MachineAnswer>, ClientError> {
        self.post(&path(&["machines", id, "lifetime"]), request).await
    }

    /// Saves a machine to disk and frees its memory.
    ///
    /// # Errors
    /// Fails if the machine is not running, or the node is not in a cluster.
    pub async fn pause(&self, id: &str) -> Result<Parsed<PausedMachine>, ClientError> {
        self.post(&path(&["machines", id, "pause"]), &()).await
    }

    /// Lists paused machines.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn list_paused(&self) -> Result<Parsed<PausedAnswer>, ClientError> {
        self.get(&path(&["paused"])).await
    }

    /// Boots a machine that has ended from its kept disk.
    ///
    /// # Errors
    /// Fails if the machine has no kept disk, or that does not boot.
    pub async fn start(&self, id: &str) -> Result<Parsed<Resumed>, ClientError> {
        self.post(&path(&["machines", id, "start"]), &serde_json::json!({})).await
    }

    /// Starts a temporary machine with a copy of the disk that a machine has left at its end.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn open_disk(&self, id: &str) -> Result<Parsed<Resumed>, ClientError> {
        self.post(&path(&["machines", id, "disk"]), &serde_json::json!({})).await
    }

    /// Resumes a paused machine.
    ///
    /// # Errors
    /// Fails if no paused machine has this ID, or no node has room for it.
    pub async fn resume(&self, id: &str, request: &ResumeRequest) -> Result<Parsed<Resumed>, ClientError> {
        self.post(&path(&["paused", id, "resume"]), request).await
    }

    /// Creates a template from a running machine.
    ///
    /// # Errors
    /// Fails if the machine is not running, or the name is taken.
    pub async fn snapshot(&self, id: &str, request: &SnapshotRequest) -> Result<Parsed<Template>, ClientError> {
        self.post(&path(&["machines", id, "snapshot"]), request).await
    }

    /// Lists the node's images, and the names in its store.
    ///
    /// # Errors
    /// Fails if the node is unreachable or denies the request.
    pub async fn list_images(&self) -> Result<Parsed<ImagesAnswer>, ClientError> {
        self.get(&path(&["images"])).await
    }

    /// Returns an image, by ID or digest.
    ///
    /// # Errors
    /// Fails if the image is not found.
    pub async fn image(&self, id: &str) -> Result<Parsed<Image>, ClientError> {
        self.get(&path(&["images", id])).await
    }

    /// Makes the node compute an image's digest, if it has not done so yet, and returns the image.
    ///
    /// # Errors
    /// Fails if the image is not found.
    pub async fn hash_image(&self, id: &str) -> Result<Parsed<Image>, ClientError> {
        self.post(&path(&["images", id, "digest"]), &()).await
    }

    /// Saves an image to the node's store.
    ///
    /// # Errors
    /// Fails if the image is not found, the name is taken, or the disk is full.
    pub async fn save_image(&self, id: &str, request: &NameRequest) -> Result<Parsed<Image>, ClientError> {
        self.post(&path(&["images", id, "save"]), request).await
    }

    /// Gives a saved image an ID. Its data is read when machines need it.
    ///
    /// # Errors
    /// Fails if the image is not found or is corrupt.
    pub async fn load_image(&self, request: &NameRequest) -> Result<Parsed<Image>, ClientError> {
        self.post(&path(&["images", "load"]), request).await
    }

    /// Removes an image from memory, or deletes a saved image if `id` is `name:NAME`.
    ///
    /// # Errors
    /// Fails if the image is not found.
    pub async fn remove_image(&self, id: &str, query: &RemoveImageQuery) -> Result<Parsed<RemovedAnswer>, ClientError> {
        self.delete(&path(&["images", id]).optional("on", query.on.as_ref())).await
    }

    /// Lists templates.
    ///
    /// # Errors
    /// Fails if the node is unreachable or denies the request.
    pub async fn list_templates(&self) -> Result<Parsed<TemplatesAnswer>, ClientError> {
        self.get(&path(&["templates"])).await
    }

    /// Lists the templates of the whole cluster, with the nodes that have each.
    ///
    /// # Errors
    /// Fails if the node is unreachable or denies the request.
    pub async fn list_cluster_templates(&self) -> Result<Parsed<TemplatesAnswer>, ClientError> {
        self.get(&path(&["templates"]).query("cluster", true)).await
    }

    /// Returns a template.
    ///
    /// # Errors
    /// Fails if the template is not found.
    pub async fn template(&self, name: &str) -> Result<Parsed<Template>, ClientError> {
        self.get(&path(&["templates", name])).await
    }

    /// Builds a template from files on the node's host.
    ///
    /// # Errors
    /// Fails if the name is taken, or a stage of the build fails.
    pub async fn build_template(&self, request: &BuildRequest) -> Result<Parsed<Template>, ClientError> {
        self.post(&path(&["templates"]), request).await
    }

    /// Builds a template from the template `base`.
    ///
    /// # Errors
    /// Fails if the base is not found, the name is taken, or a command fails.
    pub async fn derive_template(&self, base: &str, request: &DeriveRequest) -> Result<Parsed<Template>, ClientError> {
        self.post(&path(&["templates", base, "derive"]), request).await
    }

    /// Removes a template.
    ///
    /// # Errors
    /// Fails if the template is not found.
    pub async fn remove_template(&self, name: &str) -> Result<Parsed<RemovedAnswer>, ClientError> {
        self.delete(&path(&["templates", name])).await
    }

    /// Opens the archive of a template for download.
    ///
    /// # Errors
    /// Fails if the template is not found.
    pub async fn export_template(&self, name: &str) -> Result<BodyStream, ClientError> {
        self.open(&path(&["templates", name, "archive"])).await
    }

    /// Uploads an exported archive as a template.
    ///
    /// # Errors
    /// Fails if the name is taken, the archive is corrupt, or the host cannot run it.
    pub async fn import_template(
        &self,
        name: &str,
        archive: mpsc::Receiver<io::Result<Bytes>>,
    ) -> Result<Parsed<Template>, ClientError> {
        self.upload(&path(&["templates", name, "archive"]), archive).await
    }

    /// Submits a job. Retrying is safe if the request has a `key`.
    ///
    /// # Errors
    /// Fails if the job is invalid, or the cluster has no quorum.
    pub async fn submit_job(&self, request: &JobRequest) -> Result<Parsed<JobAnswer>, ClientError> {
        self.post(&path(&["jobs"]), request).await
    }

    /// Lists jobs.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn list_jobs(&self) -> Result<Parsed<JobsAnswer>, ClientError> {
        self.get(&path(&["jobs"])).await
    }

    /// Returns a job with its progress.
    ///
    /// # Errors
    /// Fails if the job is not found.
    pub async fn job(&self, id: &str) -> Result<Parsed<JobAnswer>, ClientError> {
        self.get(&path(&["jobs", id])).await
    }

    /// Cancels the unfinished tasks of a job.
    ///
    /// # Errors
    /// Fails if the job is not found.
    pub async fn cancel_job(&self, id: &str) -> Result<Parsed<JobAnswer>, ClientError> {
        self.call(Method::POST, &path(&["jobs", id, "cancel"]), Bytes::new()).await
    }

    /// Removes a finished job and its results.
    ///
    /// # Errors
    /// Fails if the job is not found or is still running.
    pub async fn remove_job(&self, id: &str) -> Result<Parsed<RemovedAnswer>, ClientError> {
        self.delete(&path(&["jobs", id])).await
    }

    /// Opens the progress of a job as a stream of server-sent events.
    ///
    /// # Errors
    /// Fails if the job is not found.
    pub async fn job_events(&self, id: &str) -> Result<BodyStream, ClientError> {
        self.open(&path(&["jobs", id, "events"])).await
    }

    /// Opens the results of a job as JSON Lines, one [`TaskResult`](crate::wire::TaskResult) per line.
    ///
    /// # Errors
    /// Fails if the job is not found.
    pub async fn job_results(&self, id: &str, query: ResultsQuery) -> Result<BodyStream, ClientError> {
        self.open(&path(&["jobs", id, "results"]).query("follow", query.follow).query("from", query.from)).await
    }

    /// Like [`Self::job_results`], but the node may leave out the tasks' inputs, output and values.
    ///
    /// # Errors
    /// Fails if the job is not found.
    pub async fn minimal_job_results(&self, id: &str, query: ResultsQuery) -> Result<BodyStream, ClientError> {
        let results = path(&["jobs", id, "results"]).query("follow", query.follow).query("from", query.from);
        self.open_request(self.request(Method::GET, &results).header("prefer", "return=minimal")).await
    }

    /// Returns the state of one task.
    ///
    /// # Errors
    /// Fails if the job or the task is not found.
    pub async fn task(&self, job: &str, task: u32) -> Result<Parsed<TaskAnswer>, ClientError> {
        self.get(&path(&["jobs", job, "tasks", &task.to_string()])).await
    }

    /// Returns a task's stdout and stderr, starting at the byte offsets in `query`.
    ///
    /// # Errors
    /// Fails if the task is not found, or its output is lost.
    pub async fn task_log(&self, job: &str, task: u32, query: LogQuery) -> Result<Parsed<TaskLog>, ClientError> {
        self.get(
            &path(&["jobs", job, "tasks", &task.to_string(), "log"])
                .query("stdout", query.stdout)
                .query("stderr", query.stderr),
        )
        .await
    }

    /// Opens the tar archive of the files that were kept from a task.
    ///
    /// # Errors
    /// Fails if the task is not found or has not finished, or its output is lost.
    pub async fn task_files(&self, job: &str, task: u32) -> Result<BodyStream, ClientError> {
        self.open(&path(&["jobs", job, "tasks", &task.to_string(), "files"])).await
    }

    /// Returns the state of the node that serves the request.
    ///
    /// # Errors
    /// Fails if the node is unreachable or denies the request.
    pub async fn node(&self) -> Result<Parsed<NodeAnswer>, ClientError> {
        self.get(&path(&["node"])).await
    }

    /// Returns the name and counters of a node, by name or ID.
    ///
    /// # Errors
    /// Fails if the node is not found or is unreachable.
    pub async fn node_facts(&self, node: &str) -> Result<Parsed<NodeFactsAnswer>, ClientError> {
        self.get(&path(&["nodes", node])).await
    }

    /// Returns the cluster's nodes. With `stale`, the node responds from its local state and needs no quorum.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster, or a quorum is needed and missing.
    pub async fn cluster(&self, stale: bool) -> Result<Parsed<ClusterAnswer>, ClientError> {
        self.get(&path(&["cluster"]).query("stale", stale)).await
    }

    /// Creates a single-use token with which a node joins the cluster.
    ///
    /// # Errors
    /// Fails if the name is taken, or the node is not a voter.
    pub async fn create_join_token(&self, request: &TokenRequest) -> Result<Parsed<TokenAnswer>, ClientError> {
        self.post(&path(&["cluster", "tokens"]), request).await
    }

    /// Creates a pool of workers, or replaces its token.
    ///
    /// # Errors
    /// Fails if the node is not a voter.
    pub async fn add_pool(&self, request: &crate::wire::PoolRequest) -> Result<Parsed<crate::wire::PoolAnswer>, ClientError> {
        self.post(&path(&["cluster", "pools"]), request).await
    }

    /// Lists the pools of workers.
    ///
    /// # Errors
    /// Fails without a quorum.
    pub async fn list_pools(&self) -> Result<Parsed<crate::wire::PoolsAnswer>, ClientError> {
        self.get(&path(&["cluster", "pools"])).await
    }

    /// Revokes the token of a pool, and lists the remaining pools.
    ///
    /// # Errors
    /// Fails if there is no such pool, or the node is not a voter.
    pub async fn remove_pool(&self, name: &str) -> Result<Parsed<crate::wire::PoolsAnswer>, ClientError> {
        self.delete(&path(&["cluster", "pools", name])).await
    }

    /// Cordons, drains or revokes a node, or undoes a cordon or drain.
    ///
    /// # Errors
    /// Fails if the node is not found, or the cluster has no quorum.
    pub async fn change_node(&self, node: &str, change: NodeChange) -> Result<Parsed<ClusterAnswer>, ClientError> {
        self.post(&path(&["nodes", node, change.into()]), &()).await
    }

    /// Removes a node from the cluster.
    ///
    /// # Errors
    /// Fails if the node is not found, or is neither lost nor empty.
    pub async fn remove_node(&self, node: &str) -> Result<Parsed<ClusterAnswer>, ClientError> {
        self.delete(&path(&["nodes", node])).await
    }

    /// Explains where machines of a template, image or machine would be placed.
    ///
    /// # Errors
    /// Fails if the name is not found, or the node is not in a cluster.
    pub async fn explain(&self, name: &str, query: &ExplainQuery) -> Result<Parsed<ExplainAnswer>, ClientError> {
        self.get(&path(&["explain", name]).query("count", query.count).optional("limit_bytes", query.limit_bytes)).await
    }

    /// Returns the node's own certificate.
    ///
    /// # Errors
    /// Fails if the node is unreachable or denies the request.
    pub async fn own_certificate(&self) -> Result<Parsed<Certificate>, ClientError> {
        self.get(&path(&["trust", "own"])).await
    }

    /// Lists the trusted nodes outside the cluster.
    ///
    /// # Errors
    /// Fails if the node is unreachable or denies the request.
    pub async fn list_trusted(&self) -> Result<Parsed<TrustAnswer>, ClientError> {
        self.get(&path(&["trust"])).await
    }

    /// Trusts the node that a certificate belongs to.
    ///
    /// # Errors
    /// Fails if the certificate is invalid, or the node is trusted with a different one.
    pub async fn add_trusted(&self, request: &TrustRequest) -> Result<Parsed<TrustedNode>, ClientError> {
        self.post(&path(&["trust"]), request).await
    }

    /// Stops trusting a node.
    ///
    /// # Errors
    /// Fails if the node is not found.
    pub async fn remove_trusted(&self, node: &str) -> Result<Parsed<TrustedNode>, ClientError> {
        self.delete(&path(&["trust", node])).await
    }

    /// Lists the cluster's users.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn list_users(&self) -> Result<Parsed<UsersAnswer>, ClientError> {
        self.get(&path(&["users"])).await
    }

    /// Adds a user.
    ///
    /// # Errors
    /// Fails if the name is taken, or the certificate is invalid.
    pub async fn add_user(&self, request: &UserRequest) -> Result<Parsed<UserAnswer>, ClientError> {
        self.post(&path(&["users"]), request).await
    }

    /// Removes a user.
    ///
    /// # Errors
    /// Fails if the user is not found.
    pub async fn remove_user(&self, name: &str) -> Result<Parsed<RemovedAnswer>, ClientError> {
        self.delete(&path(&["users", name])).await
    }

    /// Returns the caller's identity and rights.
    ///
    /// # Errors
    /// Fails if the node is unreachable or denies the request.
    pub async fn whoami(&self) -> Result<Parsed<WhoAnswer>, ClientError> {
        self.get(&path(&["whoami"])).await
    }

    /// Reads lines of the node's audit log.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub async fn audit(&self, query: &AuditQuery) -> Result<Parsed<AuditAnswer>, ClientError> {
        self.get(
            &path(&["audit"]).optional("after", Some(query.after).filter(|after| *after > 0)).optional("limit", query.limit),
        )
        .await
    }
}
