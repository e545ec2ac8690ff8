//! Builds templates from Dockerfile-like steps. The steps run in a machine forked from a base template, and that machine is
//! then sealed and saved as the new template.
//!
//! ```text
//!  fork the base ──▶ steps ──▶ start command, ready command ──▶ seal ──▶ snapshot, tags ──▶ kill the build machine
//! ```
//!
//! A [`Frontend`] translates its own format into [`Step`]s, and keeps the log. [`Operations::derive_template`] has no steps:
//! it runs the same warm-up and the same checks as a template that is built from a root file system.

mod derive;
mod error;
mod recipe;
mod runner;

use std::collections::BTreeMap;
use std::time::Duration;

use api::Caller;
use api::wire::{Child, Egress, ForkRequest, ForkSource, KillRequest, Terms};
use futures_util::future::BoxFuture;

use super::Operations;
pub use derive::Derivation;
pub use error::BuildError;
pub use recipe::{Frontend, Recipe, Step};
use runner::Runner;

/// Maximum duration of a build. It is enforced as the lifetime of the machine that runs the build.
pub const BUILD_TIMEOUT: Duration = Duration::from_secs(3600);

impl Operations {
    /// Runs a build on this node, and saves the result as a template of the cluster.
    ///
    /// # Errors
    /// [`BuildError`] if the base cannot be forked, a step fails, or the template cannot be saved.
    pub fn run_build<'a>(
        &'a self,
        caller: &'a Caller,
        recipe: &'a Recipe,
        frontend: &'a dyn Frontend,
    ) -> BoxFuture<'a, Result<(), BuildError>> {
        Box::pin(async move {
            let terms = Terms {
                labels: BTreeMap::from([("farfork.build".to_owned(), recipe.id.to_string())]),
                lifetime_ms: Some(BUILD_TIMEOUT.as_secs() * 1000),
                egress: Some(Egress::default()),
                ..Terms::default()
            };
            let source = ForkSource::Template(recipe.base.to_string());
            let request = ForkRequest { on: Some(self.node_id().to_string()), terms, ..ForkRequest::of(source) };
            let mut forked = self.fork(caller, request).await.map_err(BuildError::Fork)?;
            let child = forked.children.pop().ok_or(BuildError::MachineExited)?;

            let outcome = self.build_in(&child, caller, recipe, frontend).await;
            // If the kill fails, the machine still exits at the end of its lifetime.
            if let Err(error) = self.kill(caller, false, KillRequest { ids: vec![child.id.to_string()], all: false }).await {
                tracing::debug!(machine = %child.id, %error, "cannot kill the build machine");
            }
            outcome
        })
    }

    async fn build_in(
        &self,
        child: &Child,
        caller: &Caller,
        recipe: &Recipe,
        frontend: &dyn Frontend,
    ) -> Result<(), BuildError> {
        let found = self.find(child.id, child.node).await?.ok_or(BuildError::MachineExited)?;
        frontend.machine_started(&recipe.base, &found.record).map_err(BuildError::Rejected)?;
        let node = found.node.ok_or(BuildError::MachineExited)?;
        let mut runner = Runner::start(self, node, child.id, frontend).await?;
        let mut index = 0;
        while let Some(step) = frontend.step(index).map_err(BuildError::Rejected)? {
            runner.run(step).await?;
            index += 1;
        }
        runner.check_free_disk(recipe).await?;
        runner.finish(recipe).await?;
        Ok(self.snapshot_with_tags(caller, &found.record, &recipe.id, &recipe.tags).await?)
    }
}
