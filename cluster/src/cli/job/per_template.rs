//! Runs whose template is an image, has another size, or differs between tasks.
//!
//! A job has one template, so the tasks are grouped by template and each group becomes a job:
//!
//! ```text
//!  inputs ──▶ groups ──▶ build, a few at a time ──▶ job ──▶ results, with the tasks' numbers in the whole run
//!                          └─ failed ──▶ a failed result for each task of the group
//! ```

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::placeholders::{Fields, Piece, pieces};
use api::rules::job_id;
use api::wire::{Inputs, JobRequest, JobSpread, TaskResult, Work};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tokio::sync::Semaphore;
use types::Backoff;
use types::{Digest, ExitCode as Code, Tenant};

use super::attach::{Incomplete, Outputs, Sink};
use super::error::JobError;
use super::fetch::Fetcher;
use super::follow::{Follower, Timeouts, submit, within_rate};
use super::limits;
use crate::cli::builds::{self, Sizes, Verbosity};
use crate::cli::error::CliError;
use crate::cli::output::{one_line, print, unless_closed};

/// Number of templates that are prepared at once.
const BUILDS_MAX: usize = 4;
/// Number of groups that are being prepared or are running at once.
const GROUPS_MAX: usize = 64;
/// Bounds of the delay before a build that lacked room is repeated.
const ROOM_DELAY_MIN: Duration = Duration::from_secs(1);
const ROOM_DELAY_MAX: Duration = Duration::from_secs(8);
/// The `reason` of a task whose job could not be started, usually because its image could not be built.
const NOT_STARTED: &str = "BUILD_FAILED";

/// The tasks that have one template.
struct Group {
    template: String,
    /// The numbers of the tasks in the whole run.
    tasks: Vec<u32>,
}

/// Makes the template of a request ready to fork, and replaces it by the result. The tasks of an image run as its user and in its
/// directory; the image's own command does not run.
pub(in crate::cli) async fn prepare(
    client: &Client,
    request: &mut JobRequest,
    sizes: Sizes,
    verbosity: Verbosity,
) -> Result<(), CliError> {
    let Some(mut build) = builds::request_for(&request.template, sizes).await? else { return Ok(()) };
    build.start.no_command = builds::is_image(&request.template);
    let built = builds::run(client, &build, None, verbosity).await?;
    request.template = built.template;
    if matches!(request.work, Work::Exec(_)) {
        request.workdir = request.workdir.take().or(built.workdir);
        request.user = request.user.take().or(built.user);
    }
    Ok(())
}

/// Returns whether an error would fail every job of a run.
fn ends_run(error: &ClientError) -> bool {
    matches!(error, ClientError::NoNode { .. } | ClientError::NoCluster { .. })
        || error.body().is_one_of(&[ErrorCode::NoCluster])
}

/// Groups the tasks by template, in the order of each template's first task.
fn groups(request: &JobRequest) -> Result<Vec<Group>, JobError> {
    let inputs: Vec<&str> = match &request.inputs {
        Inputs::List(list) => list.iter().map(String::as_str).collect(),
        Inputs::Count(count) => vec![""; *count as usize],
    };
    let (mut groups, mut positions) = (Vec::new(), HashMap::new());
    for (input, task) in inputs.into_iter().zip(0_u32..) {
        let invalid = |why: String| JobError::Placeholder { place: format!("the template of task {task}"), why };
        let fields = Fields::of(input);
        let filled = pieces(&request.template).map(|piece| match piece {
            Piece::Text(text) | Piece::Escaped(text) => Ok(Cow::Borrowed(text)),
            Piece::Index => Ok(Cow::Owned(task.to_string())),
            Piece::Input => Ok(Cow::Borrowed(input)),
            Piece::Field(name) => fields.value(name).map_err(|why| format!("{{input.{name}}} cannot be filled in: {why}")),
        });
        let template = filled.collect::<Result<String, String>>().map_err(invalid)?;
        let position = *positions.entry(template.clone()).or_insert_with(|| {
            groups.push(Group { template, tasks: Vec::new() });
            groups.len() - 1
        });
        groups[position].tasks.push(task);
    }
    Ok(groups)
}

/// A run with a template for each task.
pub(in crate::cli) struct Run<'a> {
    pub(in crate::cli) client: &'a Client,
    pub(in crate::cli) request: JobRequest,
    pub(in crate::cli) sizes: Sizes,
    pub(in crate::cli) is_detached: bool,
    pub(in crate::cli) is_quiet: bool,
}

/// State shared by the groups of a run.
struct Shared {
    /// The inputs of all tasks; empty if they have none.
    inputs: Vec<String>,
    /// Digest of the request without its inputs.
    request: Digest,
    /// The tenant of the jobs, unless a template's name has another.
    tenant: String,
    sink: RefCell<Sink>,
    files: Option<PathBuf>,
    builds: Semaphore,
    /// Each group holds a clone from its first request to its last result.
    started: Rc<()>,
    /// Each group whose build was refused for lack of room holds a clone. They retry one at a time.
    refused: Rc<tokio::sync::Mutex<()>>,
    /// Permits for tasks, if `--max-parallel` limits them.
    parallel: Semaphore,
    succeeded: Cell<usize>,
    /// Whether a task has failed, or its files are lost.
    is_partial: Cell<bool>,
    incomplete: Incomplete,
}

impl Run<'_> {
    /// Runs all tasks, and prints their results as they arrive.
    pub(in crate::cli) async fn run(mut self, to: Outputs) -> Result<ExitCode, CliError> {
        let groups = groups(&self.request)?;
        let (count, tasks) = (groups.len(), groups.iter().map(|group| group.tasks.len()).sum::<usize>());
        if self.is_detached && self.request.max_parallel.is_some() && count > 1 {
            let message = "--max-parallel cannot limit the jobs of several templates together after --detach".to_owned();
            return Err(CliError::Usage { message, remedy: "omit one of the two flags".to_owned() });
        }
        if let Some(key) = self.request.key.as_ref().filter(|_| !self.is_quiet) {
            stderr_line!("if this command is interrupted, repeat it with --key {key}");
        }
        let inputs = std::mem::replace(&mut self.request.inputs, Inputs::Count(0));
        let shared = Shared {
            inputs: if let Inputs::List(list) = inputs { list } else { Vec::new() },
            request: Digest::of(json!(self.request).to_string().as_bytes()),
            tenant: within_rate(async || self.client.whoami().await)
                .await?
                .value
                .tenant
                .unwrap_or_else(|| Tenant::default().to_string()),
            sink: RefCell::new(Sink::open(to.results)?),
            files: to.files,
            builds: Semaphore::new(BUILDS_MAX),
            started: Rc::default(),
            refused: Rc::default(),
            parallel: Semaphore::new(self.request.max_parallel.unwrap_or(0) as usize),
            succeeded: Cell::new(0),
            is_partial: Cell::new(false),
            incomplete: Incomplete::default(),
        };
        let each = stream::iter(&groups).map(|group| self.run_group(group, &shared));
        each.buffer_unordered(GROUPS_MAX).try_collect::<()>().await?;
        shared.sink.into_inner().finish()?;
        if !self.is_quiet && !self.is_detached {
            stderr_line!("{} of {tasks} tasks succeeded, with {count} templates", shared.succeeded.get());
        }
        let incomplete = shared.incomplete.report(to.allows_cuts);
        Ok(if shared.is_partial.get() || incomplete > 0 { Code::Partial } else { Code::Ok }.into())
    }

    async fn run_group(&self, group: &Group, shared: &Shared) -> Result<(), CliError> {
        let count = u32::try_from(group.tasks.len()).expect("a run has at most a million tasks");
        let inputs: Option<Vec<String>> = group.tasks.iter().map(|task| shared.inputs.get(*task as usize).cloned()).collect();
        let (turn, _started) = (shared.builds.acquire().await, Rc::clone(&shared.started));
        let key = json!([
            shared.request.to_string(),
            self.sizes.memory_bytes,
            self.sizes.disk_bytes,
            self.sizes.vcpus,
            group.template,
            group.tasks,
            inputs
        ]);
        let mut request = JobRequest {
            template: group.template.clone(),
            inputs: inputs.map_or(Inputs::Count(count), Inputs::List),
            task_numbers: group.tasks.clone(),
            // Listings show only the cache entry, so name the job after its image.
            name: self.request.name.clone().or_else(|| limits::name(group.template.rsplit('/').next()?).ok()),
            key: Some(Digest::of(key.to_string().as_bytes()).to_string()),
            // Few nodes then have to fetch each image.
            spread: JobSpread::Pack,
            ..self.request.clone()
        };
        let submitted = async {
            limits::template(&request.template).map_err(|why| JobError::Field { field: "template", why })?;
            // The template of an earlier attempt may have been pruned, and would be built again under another name.
            let id = job_id(&shared.tenant, request.key.as_deref()).0.to_string();
            let earlier = match within_rate(async || self.client.job(&id).await).await {
                Err(error) if ends_run(&error) => return Err(error.into()),
                found => found.ok(),
            };
            if earlier.is_none() {
                self.prepare_when_there_is_room(&mut request, shared).await?;
            }
            drop(turn);
            let share = request.max_parallel.filter(|_| !self.is_detached).map_or(0, |most| most.min(count));
            let permits = shared.parallel.acquire_many(share).await;
            let answer = match earlier {
                Some(answer) => answer,
                None => submit(self.client, &request, Timeouts::default()).await?,
            };
            Ok::<_, CliError>((answer.value.job.id, permits))
        };
        let (job, _permits) = match submitted.await {
            Ok(submitted) => submitted,
            Err(CliError::Client(error)) if ends_run(&error) => return Err(error.into()),
            Err(error) => return self.fail_group(group, &error, shared),
        };
        if self.is_detached {
            // The other groups are submitted even if nobody reads their IDs.
            return unless_closed(print(format!("{job}\n").as_bytes()));
        }
        if !self.is_quiet {
            stderr_line!(
                "{}",
                one_line(&format!("job {job}: {} of {}", super::display::tasks_in_words(count), group.template))
            );
        }
        self.follow(job, group, count, shared).await
    }

    /// Builds a group's template. If a quota or a full cluster refuses that, waits for the run's other groups to make room.
    async fn prepare_when_there_is_room(&self, request: &mut JobRequest, shared: &Shared) -> Result<(), CliError> {
        let lacks_room = |outcome: &Result<(), CliError>| outcome.as_ref().is_err_and(builds::lacks_room);
        let outcome = prepare(self.client, request, self.sizes, Verbosity::Quiet).await;
        if !lacks_room(&outcome) {
            return outcome;
        }
        let refused = Rc::clone(&shared.refused);
        let _turn = refused.lock().await;
        let mut backoff = Backoff::new(ROOM_DELAY_MIN, ROOM_DELAY_MAX);
        loop {
            let is_alone = || Rc::strong_count(&shared.started) == Rc::strong_count(&refused);
            // The last machines of another group may outlive it for a moment.
            let was_alone = is_alone();
            tokio::time::sleep(backoff.next_delay()).await;
            let is_last_attempt = was_alone && is_alone();
            let outcome = prepare(self.client, request, self.sizes, Verbosity::Quiet).await;
            if is_last_attempt || !lacks_room(&outcome) {
                return outcome;
            }
        }
    }

    async fn follow(&self, job: uuid::Uuid, group: &Group, count: u32, shared: &Shared) -> Result<(), CliError> {
        let (follower, timeouts) = (Follower::new(self.client, job, Timeouts::default()), Timeouts::default());
        let fetcher =
            shared.files.as_ref().map(|directory| Fetcher::start(self.client, job, directory, timeouts)).transpose()?;
        let results = follower.results(count, |line, header| {
            let invalid = |error: serde_json::Error| JobError::InvalidResponse { job, why: format!("a result: {error}") };
            let result =
                TaskResult { task: group.tasks[header.task as usize], ..serde_json::from_slice(line).map_err(invalid)? };
            if let Some(fetcher) = &fetcher {
                fetcher.fetch(header, result.task);
            }
            shared.succeeded.update(|count| count + usize::from(result.is_success));
            shared.is_partial.update(|is_partial| is_partial || !result.is_success);
            shared.incomplete.record(header);
            shared.sink.borrow_mut().write(&serde_json::to_vec(&result).map_err(invalid)?)
        });
        follower.with_events(results).await?;
        if let Some(fetcher) = fetcher
            && fetcher.finish().await > 0
        {
            shared.is_partial.set(true);
        }
        Ok(())
    }

    fn fail_group(&self, group: &Group, error: &CliError, shared: &Shared) -> Result<(), CliError> {
        shared.is_partial.set(true);
        if !self.is_quiet || self.is_detached {
            stderr_line!("{}", one_line(&format!("error: {:.200}: {error}", group.template)));
        }
        for task in group.tasks.iter().filter(|_| !self.is_detached) {
            let mut result = json!({ "task": task, "is_success": false, "reason": NOT_STARTED, "detail": error.to_string() });
            if let Some(input) = shared.inputs.get(*task as usize) {
                result["input"] = json!(input);
            }
            shared.sink.borrow_mut().write(result.to_string().as_bytes())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grouped(template: &str, inputs: &[&str]) -> Result<Vec<(String, Vec<u32>)>, String> {
        let inputs = Inputs::List(inputs.iter().map(|input| (*input).to_owned()).collect());
        let request = JobRequest::new(template.to_owned(), inputs, Work::Eval("1".to_owned()));
        let groups = groups(&request).map_err(|error| error.to_string())?;
        Ok(groups.into_iter().map(|group| (group.template, group.tasks)).collect())
    }

    #[test]
    fn tasks_are_grouped_by_template_and_keep_their_numbers() {
        let inputs = [r#"{"image":"b"}"#, r#"{"image":"a"}"#, r#"{"x":1,"image":"b"}"#];
        let expected = [("docker://b".to_owned(), vec![0, 2]), ("docker://a".to_owned(), vec![1])];
        assert_eq!(grouped("docker://{input.image}", &inputs).unwrap(), expected);
        let error = grouped("docker://{input.x}", &inputs).unwrap_err();
        assert!(error.contains("task 0") && error.contains("no such field"), "{error}");
    }
}
