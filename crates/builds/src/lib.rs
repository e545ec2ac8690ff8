//! Builds templates from images, Dockerfiles and other templates (docs/design/builds.md).
//!
//! ```text
//!  image ──▶ helper ──▶ boot ──▶ entry ──▶ fork, step, snapshot ──▶ entry ··▶ boot from the disk, warm up ──▶ entry ──▶ name
//! ```
//!
//! Every intermediate result is an entry of the build cache: a hidden template whose name is a hash of how it was made. All
//! builds run through [`Builds::build`], whatever their source.
//!
//! | module | contents |
//! |---|---|
//! | `request` | checks a request, and chooses the steps for its source |
//! | `stages`, `copy`, `run` | the steps of a Dockerfile |
//! | `recipe`, `sdk`, `runner` | the steps of a [`Frontend`], such as E2B's SDKs |
//! | `images`, `helper`, `early_import` | the first entry of a build, made from an image by a jailed process |
//! | `boot` | entries that are made by booting a disk: the final template, and other sizes |
//! | `cache`, `prune` | finding, locking, naming and removing entries |
//! | `machine` | the forks in which steps run |
//! | `derive` | the step of `template build --from` |
#![forbid(unsafe_code)]
// Steps nest deeply, and a test build keeps many copies of each future on the stack.
#![warn(clippy::large_futures)]

mod boot;
pub mod built_in;
mod cache;
mod copy;
mod derive;
mod early_import;
mod error;
mod helper;
mod images;
mod machine;
mod placement;
mod prune;
mod recipe;
mod request;
mod run;
mod runner;
mod sdk;
mod stages;
mod tracked;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use api::Caller;
use api::wire::{BuildEvent, Built, ModelChoice, RegistryCredentials};
use dockerfile::Config;
use futures_util::future::BoxFuture;
use machines::fork::Forks;
use machines::inventory::Machines;
use machines::locator::Locator;
use membership::LocalNode;
use membership::background::supervise;
use node::NodeError;
use parking_lot::Mutex;
use storage::files::StoredFiles;
use storage::tags::Tags;
use storage::templates::Templates;
use storage::volumes::Volumes;
use tenants::quotas::Quotas;
use tokio::sync::OnceCell;
use types::{FullName, Tenant};

use crate::request::Outcome;
use crate::tracked::TrackedBuild;
pub use derive::Derivation;
pub use error::BuildError;
pub use recipe::{Frontend, Recipe, RecipeBase, Step};
pub use request::PreparedBuild;

/// Maximum duration of a build whose steps have no timeouts of their own.
pub const BUILD_TIMEOUT: Duration = Duration::from_secs(3600);

/// Maximum number of times that a build starts again because a forced build or a prune has removed one of its entries.
const RESTARTS_MAX: usize = 3;

/// Receives the events of a build. It must not block.
pub type Log<'a> = &'a (dyn Fn(BuildEvent) + Send + Sync);

/// A node's settings for builds.
#[derive(Clone, Debug)]
pub struct BuildSettings {
    /// Directory for downloaded layers, cache mounts and temporary files.
    pub directory: PathBuf,
    /// Directory with the guest kernel and the agent.
    pub guests: PathBuf,
    /// Whether builds of all users may download from private and loopback addresses.
    pub allows_private: bool,
    /// CPU model of the builds that ask for [`ModelChoice::Host`].
    pub default_cpu_model: ModelChoice,
}

/// Choices that apply to all steps of a build.
#[derive(Default)]
pub(crate) struct Options {
    /// Name of the template, or else of its base.
    subject: String,
    credentials: BTreeMap<String, RegistryCredentials>,
    /// The templates that take the place of images, with the settings of those images.
    bases: BTreeMap<String, (FullName, Config)>,
    memory_bytes: Option<u64>,
    vcpus: Option<u8>,
    disk_bytes: Option<u64>,
    cpu_model: ModelChoice,
    pull: bool,
    no_cache: bool,
    /// Whether the result is an image of Docker's API.
    is_for_containers: bool,
    /// Whether the result has a description of the pulled image.
    is_described: bool,
    /// Further lines for /etc/hosts in `RUN` steps.
    hosts: Vec<String>,
    /// Whether `RUN` steps have no network.
    no_network: bool,
    /// Whether the result is only made to be forked at once. As for a container, the image's command must then start, but its
    /// health check need not pass.
    is_for_fork: bool,
    /// Whether the build waits for the quota of builds, because its request has already been accepted.
    is_queued: bool,
    /// Maximum duration of the build. It is also the lifetime of the machines that run its steps.
    timeout: Option<Duration>,
}

/// A running build.
pub(crate) struct Build<'a> {
    builds: &'a Arc<Builds>,
    caller: &'a Caller,
    tenant: Tenant,
    options: Options,
    log: Log<'a>,
    /// Set once something was missing from the cache.
    tracked: OnceCell<TrackedBuild>,
    started: Instant,
    /// The helper's description of the image that it has pulled last.
    description: Mutex<Option<serde_json::Value>>,
}

/// Builds templates.
#[derive(derive_new::new)]
#[allow(clippy::too_many_arguments, reason = "`new` takes each service that it uses")]
pub struct Builds {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    files: Arc<StoredFiles>,
    templates: Arc<Templates>,
    tags: Arc<Tags>,
    volumes: Arc<Volumes>,
    locator: Arc<Locator>,
    forks: Arc<Forks>,
    machines: Arc<Machines>,
    #[new(default)]
    settings: OnceLock<BuildSettings>,
    #[new(default)]
    locks: cache::Locks,
    #[new(default)]
    facts: machine::KnownFacts,
    #[new(default)]
    boot: boot::KnownBoot,
}

impl Builds {
    /// Lets this node run builds, and starts the task that prunes their cache. Must be called within a Tokio runtime.
    pub fn start_builds(self: &Arc<Self>, settings: BuildSettings) {
        if self.settings.set(settings).is_ok() {
            supervise("build cache", self, Self::prune_unused_builds);
        }
    }

    /// Creates an unnamed file for a build's context.
    ///
    /// # Errors
    /// [`BuildError`] if this node cannot run builds, or its data directory cannot be written.
    pub fn build_file(&self) -> Result<File, BuildError> {
        let directory = &self.build_settings()?.directory;
        Ok(fs::create_dir_all(directory).and_then(|()| tempfile::tempfile_in(directory))?)
    }

    pub(crate) fn build_settings(&self) -> Result<&BuildSettings, BuildError> {
        self.settings.get().ok_or(BuildError::Unavailable)
    }

    /// Runs a build on this node. `context` is the tar archive of a Dockerfile or of an image. Dropping the future cancels the
    /// build; the steps that have finished stay in the cache.
    ///
    /// # Errors
    /// [`BuildError`] if the name is taken, an image cannot be pulled, a step fails, or the result cannot be saved.
    pub fn build<'a>(
        self: &'a Arc<Self>,
        caller: &'a Caller,
        prepared: PreparedBuild<'a>,
        context: Option<File>,
        log: Log<'a>,
    ) -> BoxFuture<'a, Result<Built, BuildError>> {
        let subject = prepared.subject();
        let PreparedBuild { tenant, name, source, options, start } = prepared;
        let timeout = options.timeout.unwrap_or(Duration::MAX);
        let building = async move {
            // Lookups use the local replica, which after this read has all earlier changes.
            if let Ok(member) = self.local.member() {
                member.read().await?;
            }
            let build = Build::new(self, caller, tenant, Options { subject, ..options }, log);
            let outcome = build.run_source(name.as_ref(), &source, context, &start).await;
            let is_cached = !build.tracked.initialized();
            let description = build.description.lock().take();
            let Outcome { layer, config, agent_revision } = build.end(outcome)?;
            Ok(Built {
                template: name.unwrap_or(layer.name).to_string(),
                digest: layer.digest.to_string(),
                is_cached,
                workdir: config.directory(),
                user: config.user(),
                config: serde_json::to_value(&config).ok(),
                agent_revision,
                description,
            })
        };
        Box::pin(async move { tokio::time::timeout(timeout, building).await.unwrap_or(Err(BuildError::Timeout)) })
    }
}

impl<'a> Build<'a> {
    fn new(builds: &'a Arc<Builds>, caller: &'a Caller, tenant: Tenant, options: Options, log: Log<'a>) -> Self {
        Self {
            builds,
            caller,
            tenant,
            options,
            log,
            tracked: OnceCell::new(),
            started: Instant::now(),
            description: Mutex::default(),
        }
    }

    /// Returns a directory that only builds of this tenant use, and creates it if necessary.
    fn directory(&self, name: &str) -> Result<PathBuf, BuildError> {
        let path = self.builds.build_settings()?.directory.join(self.tenant.to_string()).join(name);
        fs::create_dir_all(&path)?;
        Ok(path)
    }

    /// Runs `attempt`, and again if it has lost an entry. The steps before that entry are then in the cache.
    async fn with_restarts<T, F: Future<Output = Result<T, BuildError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, BuildError> {
        for _ in 0..RESTARTS_MAX {
            match attempt().await {
                Err(error) if error.is_replaced() => self.warn(format!("{error}; starting again")),
                outcome => return outcome,
            }
        }
        attempt().await
    }

    /// Counts the build as running, when it first has work to do.
    async fn track(&self) -> Result<(), BuildError> {
        self.tracked
            .get_or_try_init(|| self.builds.track_build(&self.tenant, self.options.subject.clone(), self.options.is_queued))
            .await?;
        Ok(())
    }

    /// Reports the outcome, if the build has done work.
    fn end<T>(self, outcome: Result<T, BuildError>) -> Result<T, BuildError> {
        if let Some(tracked) = self.tracked.into_inner() {
            tracked.finish(outcome.as_ref().err().map(BuildError::body));
        }
        outcome
    }

    fn report_step(&self, text: &str, is_cached: bool) {
        if !text.is_empty() {
            (self.log)(BuildEvent::Step(format!("{text:.200}{}", if is_cached { " (cached)" } else { "" })));
        }
    }

    fn warn(&self, text: String) {
        (self.log)(BuildEvent::Warning(text));
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BuildError> + Send + 'static,
) -> Result<T, BuildError> {
    node::spawn::blocking(work).await?
}

/// Runs `work` in a task of its own, so that it completes even if the build is cancelled.
pub(crate) fn uncancelled<T: Send + 'static, E: From<NodeError> + Send + 'static>(
    work: impl Future<Output = Result<T, E>> + Send + 'static,
) -> impl Future<Output = Result<T, E>> {
    // This keeps the work out of the futures of all callers.
    let work = Box::pin(work);
    async move { node::spawn::detached(work).await? }
}
