//! Builds a [`Recipe`]. Unlike a Dockerfile's, its steps run in a machine of the final size, and what they start keeps running.

use std::sync::Arc;

use agent::protocol::Exec;
use api::Caller;
use api::wire::{BuildEvent, BuildStart};
use machines::guest::shell;
use node::Class;
use types::FullName;

use crate::boot::size_text;
use crate::cache::{Claim, Layer};
use crate::images::{self, DISK_BYTES};
use crate::machine::Network;
use crate::request::Source;
use crate::runner::{Runner, Settings};
use crate::{BUILD_TIMEOUT, Build, BuildError, Builds, Frontend, Options, PreparedBuild, Recipe, RecipeBase, Step};

/// Adds to an image what programs written for E2B expect.
const PROVISION: &str = include_str!("provision.sh");

impl Builds {
    /// Builds a recipe on this node, and saves the result as a template of the cluster.
    ///
    /// # Errors
    /// As [`Self::build`].
    pub async fn build_recipe(
        self: &Arc<Self>,
        caller: &Caller,
        recipe: &Recipe,
        frontend: &dyn Frontend,
    ) -> Result<(), BuildError> {
        let log = |event: BuildEvent| match event {
            BuildEvent::Step(text) | BuildEvent::Output(text) | BuildEvent::ErrorOutput(text) => frontend.output(&text),
            BuildEvent::Warning(text) => frontend.output(&format!("warning: {text}")),
            BuildEvent::Progress(_) | BuildEvent::CommandFailed { .. } | BuildEvent::Done(_) | BuildEvent::Error(_) => {}
        };
        self.build_settings()?;
        let vcpus_max = if self.local.service().cpu().is_software() { Class::SOFT_VCPUS_MAX } else { Class::VCPUS_MAX };
        let vcpus = recipe.vcpus.map(|asked| u8::try_from(asked).unwrap_or(u8::MAX).clamp(1, vcpus_max));
        if let Some(asked) = recipe.vcpus.filter(|asked| *asked > u64::from(vcpus_max)) {
            log(BuildEvent::Warning(format!("the build requests {asked} CPUs, but the template gets {vcpus_max}")));
        }
        let name = FullName { tenant: recipe.tenant.clone(), name: recipe.tags.first().unwrap_or(&recipe.id).clone() };
        let options = Options { vcpus, is_queued: true, timeout: Some(BUILD_TIMEOUT), ..options(recipe)? };
        self.build(caller, PreparedBuild::named(name, Source::Recipe(recipe, frontend), options), None, &log).await.map(drop)
    }
}

fn options(recipe: &Recipe) -> Result<Options, BuildError> {
    let RecipeBase::Image { image, credentials } = &recipe.base else { return Ok(Options::default()) };
    let registry = images::reference(image)?.registry().to_owned();
    // Leave half of the default disk to the image and the steps.
    let disk_bytes = recipe.free_disk_mib.map(|mib| mib.div_ceil(1024).saturating_mul(1 << 30).saturating_add(DISK_BYTES / 2));
    Ok(Options {
        credentials: credentials.iter().map(|credentials| (registry.clone(), credentials.clone())).collect(),
        memory_bytes: recipe.memory_bytes,
        disk_bytes: disk_bytes.map(|bytes| bytes.clamp(DISK_BYTES, types::DiskSize::MAX)),
        pull: recipe.pull,
        ..Options::default()
    })
}

impl Build<'_> {
    /// Returns the generated name of the new template.
    pub(crate) async fn run_recipe(&self, recipe: &Recipe, frontend: &dyn Frontend) -> Result<FullName, BuildError> {
        self.track().await?;
        let builds = self.builds;
        let attempt = || async {
            let base = self.recipe_base(recipe).await?;
            let (layer, done, settings) = self.cached_steps(recipe, &base, frontend).await?;
            let settings = self.settings_after(&base, &layer, &recipe.steps[..done], settings, frontend).await?;
            Ok((self.fork(&layer, Network::IfOffered).await?, done, settings))
        };
        let (machine, done, settings) = self.with_restarts(attempt).await?;
        let mut runner = Runner::new(&machine, settings, frontend);
        for (index, step) in recipe.steps.iter().enumerate().skip(done) {
            frontend.step_started(Some(index), false);
            runner.run(step).await?;
        }
        frontend.step_started(None, false);
        runner.check_free_disk(recipe).await?;
        runner.finish(recipe).await?;
        let found = builds.locator.find(machine.id, Some(builds.local.id())).await?.ok_or(BuildError::MachineExited)?;
        let saved = Box::pin(builds.tags.snapshot_with_tags(self.caller, &found.record, &recipe.id, &recipe.tags, true)).await;
        machine.end().await;
        saved?;
        Ok(FullName { tenant: recipe.tenant.clone(), name: recipe.id.clone() })
    }

    /// Returns the template in which the first step runs.
    async fn recipe_base(&self, recipe: &Recipe) -> Result<Layer, BuildError> {
        let image = match &recipe.base {
            RecipeBase::Image { image, .. } => image,
            RecipeBase::Template(name) => {
                let template = self.template(name)?;
                let facts = self.facts(&template).await?;
                let size = size_text(facts.memory_bytes, facts.vcpus);
                self.report_step(&format!("FROM {name} ({size})"), false);
                let memory_bytes = recipe.memory_bytes.filter(|wanted| *wanted > facts.memory_bytes);
                let vcpus = self.options.vcpus.filter(|wanted| *wanted > facts.vcpus);
                if recipe.is_size_a_default && (memory_bytes, vcpus) != (None, None) {
                    self.warn(format!("2 CPUs with 1024 MiB is the default of older SDKs, so the template keeps {size}"));
                    return Ok(template);
                }
                return self.resize(template, memory_bytes, vcpus).await;
            }
        };
        let (layer, config) = self.image(Some(image)).await?;
        let key = ("provision", layer.digest.to_string(), PROVISION, self.builds.local.service().has_nat());
        let layer = match self.claim("add E2B's user and tools", &key, recipe.pull).await? {
            Claim::Hit(layer) => layer,
            Claim::Miss(slot) => {
                let machine = self.fork(&layer, Network::IfOffered).await?;
                let program: Exec = shell(PROVISION, &[if machine.is_connected { "online" } else { "offline" }]);
                self.execute(&machine, program).await?;
                machine.shut_down().await?;
                self.snapshot(slot, machine).await?
            }
        };
        self.finish(&layer, &config, false, &BuildStart { no_command: true, allow_secrets: true, ..BuildStart::default() })
            .await
    }

    /// Runs the steps up to the last that changes files, or takes them from the cache. Returns the last entry, the number of steps
    /// in it, and the settings after them if they are known.
    async fn cached_steps(
        &self,
        recipe: &Recipe,
        base: &Layer,
        frontend: &dyn Frontend,
    ) -> Result<(Layer, usize, Option<Settings>), BuildError> {
        let (mut layer, mut done, mut settings) = (base.clone(), 0, None);
        for end in (1..=recipe.steps.len()).filter(|end| recipe.steps[end - 1].changes_files()) {
            let is_online = self.builds.local.service().has_nat();
            let key = ("recipe", layer.digest.to_string(), &recipe.steps[done..end], is_online);
            let is_forced = recipe.rebuild_from.is_some_and(|first| first < end);
            match self.claim("", &key, is_forced).await? {
                Claim::Hit(hit) => {
                    (done..end).for_each(|index| frontend.step_started(Some(index), true));
                    (layer, settings) = (hit, None);
                }
                Claim::Miss(slot) => {
                    let before = self.settings_after(base, &layer, &recipe.steps[..done], settings, frontend).await?;
                    let machine = self.fork(&layer, Network::IfOffered).await?;
                    let mut runner = Runner::new(&machine, before, frontend);
                    for (index, step) in (done..).zip(&recipe.steps[done..end]) {
                        frontend.step_started(Some(index), false);
                        runner.run(step).await?;
                    }
                    settings = Some(runner.settings);
                    layer = self.snapshot(slot, machine).await?;
                }
            }
            done = end;
        }
        Ok((layer, done, settings))
    }

    /// Returns the user, directory and variables after the steps that are in `layer`. If they are not `known`, the steps that set
    /// them are repeated in a fork that is then discarded.
    async fn settings_after(
        &self,
        base: &Layer,
        layer: &Layer,
        steps: &[Step],
        known: Option<Settings>,
        frontend: &dyn Frontend,
    ) -> Result<Settings, BuildError> {
        if let Some(settings) = known {
            return Ok(settings);
        }
        let machine = self.fork(base, Network::IfOffered).await?;
        if !machine.is_connected {
            frontend.output("The build has no network");
        }
        let mut settings = Runner::probe(&machine, frontend).await?;
        machine.end().await;
        if !steps.iter().all(Step::changes_files) {
            let machine = self.fork(layer, Network::None).await?;
            let mut runner = Runner::new(&machine, settings, frontend);
            for step in steps.iter().filter(|step| !step.changes_files()) {
                runner.run(step).await?;
            }
            settings = runner.settings;
            machine.end().await;
        }
        Ok(settings)
    }
}
