//! Builds the stages of a Dockerfile. Each instruction that changes files runs in a fork of the previous entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use dockerfile::{Action, Base, Config, Context, Instruction, Plan, State};

use crate::boot::{BUILD_MEMORY_BYTES, Boot, Disk, size_text};
use crate::cache::{Claim, Layer};
use crate::copy::check_archives;
use crate::machine::Network;
use crate::{Build, BuildError, blocking};

/// A step that has written more memory than this, in bytes, is saved by a boot from its disk. Most of that memory is the page
/// cache, so a snapshot would store the step's files twice.
const SNAPSHOT_BYTES_MAX: u64 = 256 << 20;

/// A Dockerfile with everything that its steps use.
pub(crate) struct Inputs<'a> {
    /// Name of the Dockerfile in errors.
    pub(crate) path: &'a str,
    pub(crate) plan: &'a Plan,
    pub(crate) context: Arc<Context>,
    pub(crate) secrets: &'a BTreeMap<String, Vec<u8>>,
    /// The network of `RUN` steps.
    pub(crate) network: Network,
    /// The finished stages by index.
    pub(crate) stages: BTreeMap<usize, (Layer, State)>,
}

impl Build<'_> {
    /// Builds the target stage, and returns its last entry and its settings.
    pub(crate) async fn dockerfile(&self, mut inputs: Inputs<'_>) -> Result<(Layer, Config), BuildError> {
        for name in inputs.plan.unused_arguments() {
            self.warn(format!("no ARG instruction declares the build argument {name:.80}"));
        }
        let images = self.check(&inputs).await?;
        for (index, base) in inputs.plan.stages.clone() {
            let stage = &inputs.plan.file.stages[index];
            let started = match base {
                Base::Stage(earlier) => Ok(inputs.stages[&earlier].clone()),
                Base::Scratch | Base::Image(_) => self.start_stage(images[&index].clone()).await,
            };
            let (mut layer, mut state) = started.map_err(|error| error.at(inputs.path, stage.line))?;
            for instruction in &stage.instructions {
                let evaluated = state.evaluate(inputs.plan, index, instruction);
                match evaluated.map_err(|error| BuildError::of_dockerfile(inputs.path, error))? {
                    None => self.report_step(&instruction.text, false),
                    Some(action) => {
                        let stepped = self.step(&inputs, &layer, instruction, &action).await;
                        layer = stepped.map_err(|error| error.at(inputs.path, instruction.line))?;
                    }
                }
            }
            inputs.stages.insert(index, (layer, state));
        }
        let (_, (layer, state)) = inputs.stages.pop_last().expect("a plan has a target");
        Ok((layer, state.config))
    }

    /// Pulls the base images and evaluates all instructions, so that nothing is refused after a step has run. Returns the image
    /// of each stage that starts from one.
    async fn check(&self, inputs: &Inputs<'_>) -> Result<BTreeMap<usize, (Layer, Config)>, BuildError> {
        let mut images = BTreeMap::new();
        let mut states: BTreeMap<usize, State> = BTreeMap::new();
        for (index, base) in inputs.plan.stages.clone() {
            let stage = &inputs.plan.file.stages[index];
            let mut state = if let Base::Stage(earlier) = base {
                states[&earlier].clone()
            } else {
                let (layer, config) = self.base_image(&base).await.map_err(|error| error.at(inputs.path, stage.line))?;
                images.insert(index, (layer, config.clone()));
                State::new(config)
            };
            for instruction in &stage.instructions {
                let evaluated = state.evaluate(inputs.plan, index, instruction);
                if let Some(Action::Copy(copy)) = evaluated.map_err(|error| BuildError::of_dockerfile(inputs.path, error))? {
                    let context = Arc::clone(&inputs.context);
                    let checked = blocking(move || check_archives(&context, &copy)).await;
                    checked.map_err(|error| error.at(inputs.path, instruction.line))?;
                }
            }
            states.insert(index, state);
        }
        Ok(images)
    }

    async fn base_image(&self, base: &Base) -> Result<(Layer, Config), BuildError> {
        let (layer, config) = self.image(if let Base::Image(image) = base { Some(image.as_str()) } else { None }).await?;
        if !config.on_build.is_empty() {
            let message = "the image has ONBUILD instructions, which are not supported".to_owned();
            return Err(BuildError::Invalid { message, remedy: "use a variant of the image without them".to_owned() });
        }
        Ok((layer, config))
    }

    async fn start_stage(&self, image: (Layer, Config)) -> Result<(Layer, State), BuildError> {
        let (mut layer, config) = image;
        let (bytes, vcpus) = (self.options.memory_bytes.unwrap_or(0).max(BUILD_MEMORY_BYTES), self.options.vcpus.unwrap_or(1));
        if (bytes, vcpus) != (BUILD_MEMORY_BYTES, 1) {
            let step = format!("build with {}", size_text(bytes, vcpus));
            layer = self.reboot(&step, &layer, Boot::for_steps(bytes, vcpus), None).await?;
        }
        Ok((layer, State::new(config)))
    }

    async fn step(
        &self,
        inputs: &Inputs<'_>,
        layer: &Layer,
        instruction: &Instruction,
        action: &Action,
    ) -> Result<Layer, BuildError> {
        let sources = self.sources(inputs, action).await?;
        let mut hashes: Vec<&str> = sources.iter().map(|source| source.hash.as_str()).collect();
        if matches!(action, Action::Run(_)) {
            hashes.extend(self.options.hosts.iter().map(String::as_str));
        }
        let network = if matches!(action, Action::Run(run) if run.has_network) { inputs.network } else { Network::None };
        // Some commands, such as `apt-get update`, succeed without the internet and leave other files.
        let is_online = network != Network::None && self.builds.local.service().has_nat();
        let key = ("step", layer.digest.to_string(), action, hashes, is_online, network == Network::Required);
        let slot = match self.claim(&instruction.text, &key, self.options.no_cache).await? {
            Claim::Hit(layer) => return Ok(layer),
            Claim::Miss(slot) => slot,
        };
        let machine = self.fork(layer, network).await?;
        let mut has_secrets = false;
        match action {
            Action::Run(run) => has_secrets = self.run(&machine, run, sources, inputs.secrets).await?,
            Action::Copy(copy) => self.copy(&machine, copy, sources).await?,
            Action::Directory { path, owner } => machine.create_directory(path, owner.clone()).await?,
        }
        // Freed memory still holds the secrets, so it must not be saved.
        if has_secrets || machine.private_bytes().await? > SNAPSHOT_BYTES_MAX {
            machine.shut_down().await?;
            let boot = Boot::for_steps(machine.memory_bytes, machine.vcpus);
            return self.boot(slot, Disk::Of(machine), boot).await;
        }
        self.snapshot(slot, machine).await
    }
}
