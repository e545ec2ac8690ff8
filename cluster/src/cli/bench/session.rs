//! Sends the benchmark's requests and tracks what they create, so that exactly those resources are removed afterwards.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;
use types::MachineId;

use super::error::BenchError;
use crate::cli::error::CliError;
use api::ErrorCode;
use api::client::{Client, ClientError, Parsed};
use api::wire::{BranchRequest, ForkAnswer, ForkRequest, ForkSource, Image, KillRequest, MachinesQuery, RemoveImageQuery};

/// Timeout for API requests that should complete quickly, unlike forks.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Base timeout of a fork request; [`CHILD_TIMEOUT`] is added per child. It is longer than the timeout for requests between
/// nodes.
const FORK_TIMEOUT: Duration = Duration::from_secs(75);
const CHILD_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to keep waiting for a response after Ctrl-C. The response names what the request created, which must be removed.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delays between cleanup retries.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(300), Duration::from_secs(2), Duration::from_secs(5)];

/// A client, and the machines, images and jobs that the benchmark has created.
pub(super) struct Session<'a> {
    client: &'a Client,
    interrupted: watch::Receiver<bool>,
    machines: BTreeSet<MachineId>,
    images: Vec<OwnImage>,
    /// Unique name of the benchmark's jobs.
    pub(super) job_name: String,
    has_jobs: bool,
    /// Descriptions of resources that requests without a response may have created. They cannot be told apart from other users'
    /// resources, so they are not removed.
    unanswered: Vec<String>,
}

/// An image that the benchmark created, with its copies.
struct OwnImage {
    /// The image's ID on the receiving node.
    id: String,
    /// The digest, once the image is hashed, and only if it differs from the template's.
    digest: Option<String>,
    is_here: bool,
    /// Other nodes that have a copy.
    on: BTreeSet<String>,
}

impl OwnImage {
    /// Removes the image from all reachable nodes.
    async fn remove(&mut self, client: &Client) -> Result<(), ClientError> {
        let mut failed = Ok(());
        if let Some(digest) = &self.digest {
            for on in self.on.clone() {
                match remove_image(client, digest, Some(on.as_str())).await {
                    Ok(()) => drop(self.on.remove(&on)),
                    error => failed = failed.and(error),
                }
            }
        }
        if self.is_here {
            remove_image(client, &self.id, None).await?;
            self.is_here = false;
        }
        failed
    }

    fn describe(&self) -> String {
        let on: Vec<&str> =
            self.is_here.then_some("the receiving node").into_iter().chain(self.on.iter().map(String::as_str)).collect();
        format!("image {} on {}", self.digest.as_ref().unwrap_or(&self.id), on.join(" and "))
    }
}

impl<'a> Session<'a> {
    pub(super) fn new(client: &'a Client, interrupted: watch::Receiver<bool>) -> Self {
        let job_name = format!("bench-{}", uuid::Uuid::now_v7());
        let (machines, images, unanswered) = Default::default();
        Self { client, interrupted, machines, images, job_name, has_jobs: false, unanswered }
    }

    pub(super) fn client(&self) -> &'a Client {
        self.client
    }

    /// Fails if Ctrl-C was pressed.
    pub(super) fn check(&self) -> Result<(), CliError> {
        if *self.interrupted.borrow() { Err(BenchError::Interrupted.into()) } else { Ok(()) }
    }

    /// Sleeps, or fails early on Ctrl-C.
    pub(super) async fn pause(&self, time: Duration) -> Result<(), CliError> {
        let mut interrupted = self.interrupted.clone();
        // The sender lives as long as the program.
        let _ = tokio::time::timeout(time, interrupted.wait_for(|is| *is)).await;
        self.check()
    }

    /// Sends a request that creates nothing, and returns the response and how long it took.
    pub(super) async fn timed<T>(
        &self,
        request: impl Future<Output = Result<Parsed<T>, ClientError>>,
    ) -> Result<(T, Duration), CliError> {
        self.check()?;
        let began = Instant::now();
        let response = self.with_timeout(REQUEST_TIMEOUT, request).await?;
        Ok((response.value, began.elapsed()))
    }

    /// Forks, and returns the response and how long it took. Fails unless all children run.
    pub(super) async fn fork(&mut self, request: ForkRequest) -> Result<(ForkAnswer, Duration), CliError> {
        let (mut answers, took) = self.fork_all(&[request]).await?;
        Ok((answers.pop().expect("each request has a response"), took))
    }

    /// Sends several forks at once, and returns the responses and the time until the last. Fails unless all children run.
    pub(super) async fn fork_all(&mut self, requests: &[ForkRequest]) -> Result<(Vec<ForkAnswer>, Duration), CliError> {
        self.check()?;
        let are_new: Vec<bool> = requests.iter().map(|request| self.note_copy(request)).collect();
        let began = Instant::now();
        let asked = requests.iter().map(|request| {
            let timeout = FORK_TIMEOUT + CHILD_TIMEOUT * u32::try_from(request.count).unwrap_or(u32::MAX);
            self.with_timeout(timeout, self.client.fork(request))
        });
        let answered = join_all(asked).await;
        let took = began.elapsed();
        for ((request, is_new), response) in requests.iter().zip(are_new).zip(&answered) {
            if is_new && response.as_ref().is_err_and(is_unreachable) {
                self.images.iter_mut().for_each(|image| image.on.retain(|on| request.on.as_ref() != Some(on)));
            }
        }
        // Record all responses before returning the first error.
        let noted: Vec<_> =
            requests.iter().zip(answered).map(|(request, response)| self.note_fork(request, response)).collect();
        Ok((noted.into_iter().collect::<Result<_, _>>()?, took))
    }

    /// Records that forking one of the benchmark's images on another node copies it there. Returns whether the copy is new.
    fn note_copy(&mut self, request: &ForkRequest) -> bool {
        let (ForkSource::Image(id), Some(on)) = (&request.from, &request.on) else { return false };
        let image = self.images.iter_mut().find(|image| image.id == *id);
        image.is_some_and(|image| image.on.insert(on.clone()))
    }

    fn note_fork(
        &mut self,
        request: &ForkRequest,
        response: Result<Parsed<ForkAnswer>, ClientError>,
    ) -> Result<ForkAnswer, CliError> {
        if let Err(error) = &response
            && is_unknown(error)
        {
            self.unanswered.extend(match &request.from {
                ForkSource::Template(name) => Some(format!("perhaps {} machines of template {name}", request.count)),
                ForkSource::Guest(_) => Some("perhaps a machine of the probe guest, and its image".to_owned()),
                // No warning is needed: cleanup finds these machines through their image, which the benchmark created.
                _ => None,
            });
        }
        let response = response?.value;
        self.machines.extend(response.children.iter().map(|child| child.id));
        match response.failures.first() {
            Some(first) => {
                let (done, why) = (response.children.len(), format!("{}: {}", first.code, first.message));
                Err(BenchError::Few { done, asked: request.count, why }.into())
            }
            None => Ok(response),
        }
    }

    /// Branches one of the benchmark's machines into one child, and tracks the new image.
    pub(super) async fn branch(&mut self, id: MachineId) -> Result<ForkAnswer, CliError> {
        self.check()?;
        let request = BranchRequest::of(1);
        let response = self.with_timeout(FORK_TIMEOUT, self.client.branch(&id.to_string(), &request)).await;
        if response.as_ref().is_err_and(is_unknown) {
            self.unanswered.push(format!("perhaps a branch of machine {id}, and its image"));
        }
        let response = response?.value;
        self.machines.extend(response.children.iter().map(|child| child.id));
        self.own_image(&response.image);
        Ok(response)
    }

    /// Records an image that the benchmark created, so that cleanup removes it.
    pub(super) fn own_image(&mut self, image: &Image) {
        self.images.push(OwnImage { id: image.id.to_string(), digest: None, is_here: true, on: BTreeSet::new() });
    }

    /// Computes the digest of one of the benchmark's images, since other nodes identify images by digest.
    pub(super) async fn hash(&mut self, id: &str) -> Result<(), CliError> {
        let (image, _) = self.timed(self.client.hash_image(id)).await?;
        self.images.iter_mut().filter(|own| own.id == id).for_each(|own| own.digest.clone_from(&image.digest));
        Ok(())
    }

    /// Records that the benchmark submits jobs, so that cleanup looks for them and removes them.
    pub(super) fn own_jobs(&mut self) {
        self.has_jobs = true;
    }

    /// Kills some of the benchmark's machines.
    pub(super) async fn kill(&mut self, ids: &[MachineId]) -> Result<(), CliError> {
        if ids.is_empty() {
            return Ok(());
        }
        let request = KillRequest { ids: ids.iter().map(ToString::to_string).collect(), all: false };
        let timeout = FORK_TIMEOUT + CHILD_TIMEOUT * u32::try_from(ids.len()).unwrap_or(u32::MAX);
        match self.with_timeout(timeout, self.client.kill(&request)).await {
            Ok(response) => {
                self.machines.retain(|id| !response.value.killed.contains(id));
                if response.value.failures.is_empty() { Ok(()) } else { self.forget_exited().await }
            }
            // If no machine could be killed, the node responds with the first machine's error.
            Err(error) if is_gone(&error) => self.forget_exited().await,
            Err(error) => Err(error.into()),
        }
    }

    /// Kills all of the benchmark's machines.
    pub(super) async fn kill_all(&mut self) -> Result<(), CliError> {
        let ids: Vec<MachineId> = self.machines.iter().copied().collect();
        self.kill(&ids).await
    }

    /// Stops tracking machines that are no longer running.
    async fn forget_exited(&mut self) -> Result<(), CliError> {
        let listed = with_request_timeout(self.client.list_machines(&MachinesQuery::default())).await?.value;
        if listed.unheard.is_empty() {
            let running: BTreeSet<MachineId> = listed.machines.iter().map(|machine| machine.id).collect();
            self.machines.retain(|id| running.contains(id));
        }
        Ok(())
    }

    /// Removes another node's copy of one of the benchmark's images.
    pub(super) async fn forget_on(&mut self, id: &str, on: &str) -> Result<(), CliError> {
        let Some(image) = self.images.iter_mut().find(|image| image.id == id) else { return Ok(()) };
        let Some(digest) = image.digest.clone() else { return Ok(()) };
        remove_image(self.client, &digest, Some(on)).await?;
        image.on.remove(on);
        Ok(())
    }

    /// Removes everything that the benchmark created. An unreachable node does not prevent the rest from being removed.
    ///
    /// # Errors
    /// [`BenchError::Left`] if some resources remain.
    pub(super) async fn remove_all(mut self) -> Result<(), CliError> {
        let mut failed = self.try_to_remove_all().await;
        for pause in RETRY_DELAYS {
            if failed.is_none() {
                break;
            }
            sleep(pause).await;
            failed = self.try_to_remove_all().await;
        }
        let mut left = self.unanswered.clone();
        if let Some(error) = failed {
            left.extend((!self.machines.is_empty()).then(|| format!("{} machines", self.machines.len())));
            left.extend(self.images.iter().map(OwnImage::describe));
            left.extend(self.has_jobs.then(|| format!("jobs called {}", self.job_name)));
            left.push(format!("because {error}"));
        }
        if left.is_empty() { Ok(()) } else { Err(BenchError::Left(left.join(", ")).into()) }
    }

    /// Tries to remove every resource, and returns the first error.
    async fn try_to_remove_all(&mut self) -> Option<CliError> {
        let mut failed = None;
        if self.has_jobs {
            match self.remove_jobs().await {
                Ok(()) => self.has_jobs = false,
                Err(error) => failed = Some(error),
            }
        }
        // Also find the machines whose fork request got no response, since their IDs were never recorded.
        if !self.images.is_empty()
            && let Err(error) = self.find_machines().await
        {
            failed.get_or_insert(error);
        }
        if let Err(error) = self.kill_all().await {
            failed.get_or_insert(error);
        }
        if !self.machines.is_empty() {
            failed.get_or_insert_with(|| BenchError::Left("machines on an unreachable node".to_owned()).into());
        }
        for image in &mut self.images {
            if let Err(error) = image.remove(self.client).await {
                failed.get_or_insert(error.into());
            }
        }
        self.images.retain(|image| image.is_here || !image.on.is_empty());
        failed
    }

    /// Finds all machines that were forked from the benchmark's images, and adds them to the set that cleanup kills.
    async fn find_machines(&mut self) -> Result<(), CliError> {
        let listed = with_request_timeout(self.client.list_machines(&MachinesQuery::default())).await?.value;
        let is_ours = |image: &str, digest: Option<&str>| {
            self.images.iter().any(|own| own.id == image || (own.digest.is_some() && own.digest.as_deref() == digest))
        };
        let ours = listed.machines.iter();
        let ours = ours.filter(|machine| is_ours(&machine.image.to_string(), machine.image_digest.as_deref()));
        self.machines.extend(ours.map(|machine| machine.id));
        Ok(())
    }

    async fn remove_jobs(&self) -> Result<(), CliError> {
        let jobs = with_request_timeout(self.client.list_jobs()).await?.value;
        for job in jobs.jobs.iter().filter(|job| job.name.as_deref() == Some(self.job_name.as_str())) {
            let id = job.id.to_string();
            if !job.is_ended {
                with_request_timeout(self.client.cancel_job(&id)).await?;
            }
            removed(self.client.remove_job(&id)).await?;
        }
        Ok(())
    }

    /// Awaits a request until `timeout`, or until shortly after Ctrl-C.
    pub(super) async fn with_timeout<T, E: From<ClientError>>(
        &self,
        timeout: Duration,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut interrupted = self.interrupted.clone();
        let was_interrupted = *interrupted.borrow();
        let given_up = async {
            if was_interrupted || interrupted.wait_for(|is| *is).await.is_err() {
                std::future::pending::<()>().await;
            }
            sleep(INTERRUPT_TIMEOUT).await;
        };
        tokio::select! {
            response = request => response,
            () = sleep(timeout) => Err(ClientError::Late { within: timeout }.into()),
            () = given_up => Err(ClientError::Late { within: INTERRUPT_TIMEOUT }.into()),
        }
    }
}

/// Returns whether the error says that the resource no longer exists.
fn is_gone(error: &ClientError) -> bool {
    const GONE: [ErrorCode; 5] =
        [ErrorCode::Ended, ErrorCode::UnknownMachine, ErrorCode::UnknownImage, ErrorCode::UnknownJob, ErrorCode::UnknownNode];
    matches!(error, ClientError::Refused { body, .. } if body.is_one_of(&GONE))
}

/// Returns whether the error says that the connected node could not reach the node that the request was meant for.
fn is_unreachable(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused { body, .. } if body.is_one_of(&[ErrorCode::Unreachable]))
}

/// Returns whether the request may have been carried out despite the error.
fn is_unknown(error: &ClientError) -> bool {
    match error {
        ClientError::Lost(_) | ClientError::Late { .. } | ClientError::Parsed { .. } => true,
        ClientError::Refused { body, .. } => body.is_one_of(&[ErrorCode::NoAnswer, ErrorCode::OutcomeUnknown]),
        _ => false,
    }
}

async fn remove_image(client: &Client, id: &str, on: Option<&str>) -> Result<(), ClientError> {
    removed(client.remove_image(id, &RemoveImageQuery { on: on.map(str::to_owned) })).await
}

/// Awaits a removal. An object that is already gone counts as removed.
async fn removed<T>(request: impl Future<Output = Result<T, ClientError>>) -> Result<(), ClientError> {
    match with_request_timeout(request).await {
        Err(error) if !is_gone(&error) => Err(error),
        _ => Ok(()),
    }
}

async fn with_request_timeout<T>(request: impl Future<Output = Result<T, ClientError>>) -> Result<T, ClientError> {
    tokio::time::timeout(REQUEST_TIMEOUT, request).await.unwrap_or(Err(ClientError::Late { within: REQUEST_TIMEOUT }))
}
