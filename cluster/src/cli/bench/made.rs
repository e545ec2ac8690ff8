//! Asks for what is measured, and keeps in mind what that has made: all of it is removed again, and nothing else.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;
use types::MachineId;

use super::error::BenchError;
use crate::cli::error::CliError;
use api::ErrorCode;
use api::client::{Answer, Client, ClientError};
use api::wire::{BranchRequest, ForkAnswer, ForkRequest, ForkSource, Image, KillRequest, MachinesQuery, RemoveImageQuery};

/// How long a node may take for what is a matter of moments.
const WITHIN: Duration = Duration::from_secs(30);
/// How long a fork may take, and each of its children besides: longer than a node waits for another one.
const FORK_WITHIN: Duration = Duration::from_secs(75);
const CHILD_WITHIN: Duration = Duration::from_secs(1);
/// How long an answer is waited for after Ctrl-C: what it says was made can then be removed at once.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pauses before removing something is tried again.
const AGAIN_AFTER: [Duration; 3] = [Duration::from_millis(300), Duration::from_secs(2), Duration::from_secs(5)];

/// See the module.
pub(super) struct Made<'a> {
    client: &'a Client,
    interrupted: watch::Receiver<bool>,
    machines: BTreeSet<MachineId>,
    images: Vec<OwnImage>,
    /// The name of the jobs, which no other has.
    pub(super) job_name: String,
    has_jobs: bool,
    /// What was not answered, and cannot be told from what others have made.
    unanswered: Vec<String>,
}

/// An image of ours, or a copy of it.
struct OwnImage {
    /// Its id on the node that is asked.
    id: String,
    /// Known once it is hashed, and nobody else's.
    digest: Option<String>,
    is_here: bool,
    /// Other nodes that have it.
    on: BTreeSet<String>,
}

impl OwnImage {
    /// Removes it from all nodes that can be asked.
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

    fn in_words(&self) -> String {
        let on: Vec<&str> =
            self.is_here.then_some("the node asked").into_iter().chain(self.on.iter().map(String::as_str)).collect();
        format!("image {} on {}", self.digest.as_ref().unwrap_or(&self.id), on.join(" and "))
    }
}

impl<'a> Made<'a> {
    pub(super) fn new(client: &'a Client, interrupted: watch::Receiver<bool>) -> Self {
        let job_name = format!("bench-{}", uuid::Uuid::now_v7());
        let (machines, images, unanswered) = Default::default();
        Self { client, interrupted, machines, images, job_name, has_jobs: false, unanswered }
    }

    pub(super) fn client(&self) -> &'a Client {
        self.client
    }

    /// Ends the measurement if Ctrl-C was pressed.
    pub(super) fn check(&self) -> Result<(), CliError> {
        if *self.interrupted.borrow() { Err(BenchError::Interrupted.into()) } else { Ok(()) }
    }

    /// Waits, but not after Ctrl-C.
    pub(super) async fn pause(&self, time: Duration) -> Result<(), CliError> {
        let mut interrupted = self.interrupted.clone();
        // The sender lives as long as the program.
        let _ = tokio::time::timeout(time, interrupted.wait_for(|is| *is)).await;
        self.check()
    }

    /// Sends a request that creates nothing, and returns the response and how long it took.
    pub(super) async fn timed<T>(
        &self,
        request: impl Future<Output = Result<Answer<T>, ClientError>>,
    ) -> Result<(T, Duration), CliError> {
        self.check()?;
        let began = Instant::now();
        let answer = self.patiently(WITHIN, request).await?;
        Ok((answer.value, began.elapsed()))
    }

    /// Forks, and returns how long the answer took. All children run.
    pub(super) async fn fork(&mut self, request: ForkRequest) -> Result<(ForkAnswer, Duration), CliError> {
        let (mut answers, took) = self.fork_all(&[request]).await?;
        Ok((answers.pop().expect("an answer for each request"), took))
    }

    /// Sends several requests at once, and returns how long it took until all were answered. All children run.
    pub(super) async fn fork_all(&mut self, requests: &[ForkRequest]) -> Result<(Vec<ForkAnswer>, Duration), CliError> {
        self.check()?;
        let are_new: Vec<bool> = requests.iter().map(|request| self.note_copy(request)).collect();
        let began = Instant::now();
        let asked = requests.iter().map(|request| {
            let within = FORK_WITHIN + CHILD_WITHIN * u32::try_from(request.count).unwrap_or(u32::MAX);
            self.patiently(within, self.client.fork(request))
        });
        let answered = join_all(asked).await;
        let took = began.elapsed();
        for ((request, is_new), answer) in requests.iter().zip(are_new).zip(&answered) {
            if is_new && answer.as_ref().is_err_and(is_unreachable) {
                self.images.iter_mut().for_each(|image| image.on.retain(|on| request.on.as_ref() != Some(on)));
            }
        }
        // All of them are noted before the first error is returned.
        let noted: Vec<_> = requests.iter().zip(answered).map(|(request, answer)| self.note_fork(request, answer)).collect();
        Ok((noted.into_iter().collect::<Result<_, _>>()?, took))
    }

    /// A node on which an image of ours is forked has a copy of it from then on. Returns whether that is new.
    fn note_copy(&mut self, request: &ForkRequest) -> bool {
        let (ForkSource::Image(id), Some(on)) = (&request.from, &request.on) else { return false };
        let image = self.images.iter_mut().find(|image| image.id == *id);
        image.is_some_and(|image| image.on.insert(on.clone()))
    }

    fn note_fork(
        &mut self,
        request: &ForkRequest,
        answer: Result<Answer<ForkAnswer>, ClientError>,
    ) -> Result<ForkAnswer, CliError> {
        if let Err(error) = &answer
            && is_unknown(error)
        {
            self.unanswered.extend(match &request.from {
                ForkSource::Template(name) => Some(format!("perhaps {} machines of template {name}", request.count)),
                ForkSource::Guest(_) => Some("perhaps a machine of the probe guest, and its image".to_owned()),
                // Of images of ours all machines are ours.
                _ => None,
            });
        }
        let answer = answer?.value;
        self.machines.extend(answer.children.iter().map(|child| child.id));
        match answer.failures.first() {
            Some(first) => {
                let (done, why) = (answer.children.len(), format!("{}: {}", first.code, first.message));
                Err(BenchError::Few { done, asked: request.count, why }.into())
            }
            None => Ok(answer),
        }
    }

    /// Freezes a machine of ours, forks one child of it, and keeps the image.
    pub(super) async fn branch(&mut self, id: MachineId) -> Result<ForkAnswer, CliError> {
        self.check()?;
        let request =
            BranchRequest { on: None, count: 1, limit_bytes: None, network: false, terms: api::wire::Terms::default() };
        let answer = self.patiently(FORK_WITHIN, self.client.branch(&id.to_string(), &request)).await;
        if answer.as_ref().is_err_and(is_unknown) {
            self.unanswered.push(format!("perhaps a branch of machine {id}, and its image"));
        }
        let answer = answer?.value;
        self.machines.extend(answer.children.iter().map(|child| child.id));
        self.own_image(&answer.image);
        Ok(answer)
    }

    /// From now on this image is one of ours.
    pub(super) fn own_image(&mut self, image: &Image) {
        self.images.push(OwnImage { id: image.id.to_string(), digest: None, is_here: true, on: BTreeSet::new() });
    }

    /// Hashes an image of ours: other nodes know it by its digest. `false` if it is the same as the image `known`, which is
    /// not ours: then it is not to be forked elsewhere.
    pub(super) async fn hash(&mut self, id: &str, known: Option<&str>) -> Result<bool, CliError> {
        let (image, _) = self.timed(self.client.hash_image(id)).await?;
        let digest = image.digest.filter(|digest| known != Some(digest.as_str()));
        let is_new = digest.is_some();
        self.images.iter_mut().filter(|own| own.id == id).for_each(|own| own.digest.clone_from(&digest));
        Ok(is_new)
    }

    /// From now on there are jobs of ours.
    pub(super) fn own_jobs(&mut self) {
        self.has_jobs = true;
    }

    /// Ends machines of ours.
    pub(super) async fn kill(&mut self, ids: &[MachineId]) -> Result<(), CliError> {
        if ids.is_empty() {
            return Ok(());
        }
        let request = KillRequest { ids: ids.iter().map(ToString::to_string).collect(), all: false };
        let within = FORK_WITHIN + CHILD_WITHIN * u32::try_from(ids.len()).unwrap_or(u32::MAX);
        match self.patiently(within, self.client.kill(&request)).await {
            Ok(answer) => {
                self.machines.retain(|id| !answer.value.killed.contains(id));
                if answer.value.failures.is_empty() { Ok(()) } else { self.see_which_run().await }
            }
            // That is what the first one says, if none could be ended.
            Err(error) if is_gone(&error) => self.see_which_run().await,
            Err(error) => Err(error.into()),
        }
    }

    /// Ends all machines of ours.
    pub(super) async fn kill_all(&mut self) -> Result<(), CliError> {
        let ids: Vec<MachineId> = self.machines.iter().copied().collect();
        self.kill(&ids).await
    }

    /// Forgets machines that have ended by themselves.
    async fn see_which_run(&mut self) -> Result<(), CliError> {
        let listed = timely(self.client.list_machines(&MachinesQuery::default())).await?.value;
        if listed.unheard.is_empty() {
            let running: BTreeSet<MachineId> = listed.machines.iter().map(|machine| machine.id).collect();
            self.machines.retain(|id| running.contains(id));
        }
        Ok(())
    }

    /// Removes the copy of an image of ours that another node has.
    pub(super) async fn forget_on(&mut self, id: &str, on: &str) -> Result<(), CliError> {
        let Some(image) = self.images.iter_mut().find(|image| image.id == id) else { return Ok(()) };
        let Some(digest) = image.digest.clone() else { return Ok(()) };
        remove_image(self.client, &digest, Some(on)).await?;
        image.on.remove(on);
        Ok(())
    }

    /// Removes all that was made. What a lost node has keeps nothing else from being removed.
    ///
    /// # Errors
    /// [`BenchError::Left`] if some of it is still there.
    pub(super) async fn remove_all(mut self) -> Result<(), CliError> {
        let mut failed = self.try_to_remove_all().await;
        for pause in AGAIN_AFTER {
            if failed.is_none() {
                break;
            }
            sleep(pause).await;
            failed = self.try_to_remove_all().await;
        }
        let mut left = self.unanswered.clone();
        if let Some(error) = failed {
            left.extend((!self.machines.is_empty()).then(|| format!("{} machines", self.machines.len())));
            left.extend(self.images.iter().map(OwnImage::in_words));
            left.extend(self.has_jobs.then(|| format!("jobs called {}", self.job_name)));
            left.push(format!("since {error}"));
        }
        if left.is_empty() { Ok(()) } else { Err(BenchError::Left(left.join(", ")).into()) }
    }

    /// Returns the first error, after everything was tried.
    async fn try_to_remove_all(&mut self) -> Option<CliError> {
        let mut failed = None;
        if self.has_jobs {
            match self.remove_jobs().await {
                Ok(()) => self.has_jobs = false,
                Err(error) => failed = Some(error),
            }
        }
        // Also those whose fork was not answered.
        if !self.images.is_empty()
            && let Err(error) = self.find_machines().await
        {
            failed.get_or_insert(error);
        }
        if let Err(error) = self.kill_all().await {
            failed.get_or_insert(error);
        }
        if !self.machines.is_empty() {
            failed.get_or_insert_with(|| BenchError::Left("machines of a node that does not answer".to_owned()).into());
        }
        for image in &mut self.images {
            if let Err(error) = image.remove(self.client).await {
                failed.get_or_insert(error.into());
            }
        }
        self.images.retain(|image| image.is_here || !image.on.is_empty());
        failed
    }

    /// Finds the machines of our images: they are all ours.
    async fn find_machines(&mut self) -> Result<(), CliError> {
        let listed = timely(self.client.list_machines(&MachinesQuery::default())).await?.value;
        let is_ours = |image: &str, digest: Option<&str>| {
            self.images.iter().any(|own| own.id == image || (own.digest.is_some() && own.digest.as_deref() == digest))
        };
        let ours = listed.machines.iter();
        let ours = ours.filter(|machine| is_ours(&machine.image.to_string(), machine.image_digest.as_deref()));
        self.machines.extend(ours.map(|machine| machine.id));
        Ok(())
    }

    async fn remove_jobs(&self) -> Result<(), CliError> {
        let jobs = timely(self.client.list_jobs()).await?.value;
        for job in jobs.jobs.iter().filter(|job| job.name.as_deref() == Some(self.job_name.as_str())) {
            let id = job.id.to_string();
            if !job.is_ended {
                timely(self.client.cancel_job(&id)).await?;
            }
            removed(self.client.remove_job(&id)).await?;
        }
        Ok(())
    }

    /// Waits for an answer: only so long, and not much longer after Ctrl-C.
    pub(super) async fn patiently<T, E: From<ClientError>>(
        &self,
        within: Duration,
        asking: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut interrupted = self.interrupted.clone();
        let was_interrupted = *interrupted.borrow();
        let given_up = async {
            if was_interrupted || interrupted.wait_for(|is| *is).await.is_err() {
                std::future::pending::<()>().await;
            }
            sleep(PATIENCE).await;
        };
        tokio::select! {
            answer = asking => answer,
            () = sleep(within) => Err(ClientError::Late { within }.into()),
            () = given_up => Err(ClientError::Late { within: PATIENCE }.into()),
        }
    }
}

/// What ended or was removed by itself needs no removing.
fn is_gone(error: &ClientError) -> bool {
    const GONE: [ErrorCode; 5] =
        [ErrorCode::Ended, ErrorCode::UnknownMachine, ErrorCode::UnknownImage, ErrorCode::UnknownJob, ErrorCode::UnknownNode];
    matches!(error, ClientError::Refused { body, .. } if body.is_one_of(&GONE))
}

/// Whether another node was not even asked.
fn is_unreachable(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused { body, .. } if body.is_one_of(&[ErrorCode::Unreachable]))
}

/// Whether what was asked for may have been done all the same.
fn is_unknown(error: &ClientError) -> bool {
    match error {
        ClientError::Lost(_) | ClientError::Late { .. } | ClientError::Answer { .. } => true,
        ClientError::Refused { body, .. } => body.is_one_of(&[ErrorCode::NoAnswer, ErrorCode::OutcomeUnknown]),
        _ => false,
    }
}

async fn remove_image(client: &Client, id: &str, on: Option<&str>) -> Result<(), ClientError> {
    removed(client.remove_image(id, &RemoveImageQuery { on: on.map(str::to_owned) })).await
}

/// Awaits a removal. An object that is already gone counts as removed.
async fn removed<T>(request: impl Future<Output = Result<T, ClientError>>) -> Result<(), ClientError> {
    match timely(request).await {
        Err(error) if !is_gone(&error) => Err(error),
        _ => Ok(()),
    }
}

async fn timely<T>(asking: impl Future<Output = Result<T, ClientError>>) -> Result<T, ClientError> {
    tokio::time::timeout(WITHIN, asking).await.unwrap_or(Err(ClientError::Late { within: WITHIN }))
}
