//! Checks a build request, and chooses the steps for its source.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use api::Caller;
use api::wire::{BuildSource, BuildStart, ClusterBuildRequest, DockerfileSource, ModelChoice};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use control::state::{ImageKey, Node, NodeFacts};
use dockerfile::{Config, Context, Dockerfile, Plan};
use membership::OperationError;
use node::guest::template::BuildSpec;
use node::{Class, NodeError};
use types::profile::X86_64_V3;
use types::{CpuProfile, DiskSize, FullName, MemorySize, NodeId, Tenant};

use crate::cache::Layer;
use crate::machine::Network;
use crate::stages::Inputs;
use crate::{BUILD_TIMEOUT, Build, BuildError, Builds, Derivation, Frontend, Options, Recipe, blocking, images};

/// A build request whose permissions, sizes and Dockerfile have been checked.
pub struct PreparedBuild<'a> {
    pub(crate) tenant: Tenant,
    pub(crate) name: Option<FullName>,
    pub(crate) source: Source<'a>,
    pub(crate) options: Options,
    pub(crate) start: BuildStart,
}

/// What a build starts from. The result of a cached source is an entry of the cache. The last step of any other always runs.
pub(crate) enum Source<'a> {
    Cached(CachedSource),
    Files(Box<BuildSpec>),
    Derived(Box<Derivation>),
    Recipe(&'a Recipe, &'a dyn Frontend),
}

pub(crate) enum CachedSource {
    Image(String),
    Template(FullName),
    Archive(String),
    Dockerfile { path: String, plan: Box<Plan>, secrets: BTreeMap<String, Vec<u8>> },
}

/// The result of a source's steps.
pub(crate) struct Outcome {
    /// The template that users fork.
    pub(crate) layer: Layer,
    pub(crate) config: Config,
    /// Only known in a build for containers.
    pub(crate) agent_revision: Option<u16>,
}

/// The file that has followed a request.
enum Upload {
    None,
    Context(Arc<Context>),
    Archive(File),
}

impl<'a> PreparedBuild<'a> {
    /// Returns the build that boots a kernel and a root file system from this node's files.
    #[must_use]
    pub fn of_files(name: FullName, spec: BuildSpec) -> Self {
        Self::named(name, Source::Files(Box::new(spec)), Options::default())
    }

    /// Returns the build that runs commands in a fork of a template of the same tenant.
    #[must_use]
    pub fn derived(name: FullName, derivation: Derivation) -> Self {
        Self::named(name, Source::Derived(Box::new(derivation)), Options::default())
    }

    pub(crate) fn named(name: FullName, source: Source<'a>, options: Options) -> Self {
        Self { tenant: name.tenant.clone(), name: Some(name), source, options, start: BuildStart::default() }
    }

    /// Returns the name of the template, or else of what it is built from.
    #[must_use]
    pub fn subject(&self) -> String {
        match (&self.name, &self.source) {
            (Some(name), _) => name.to_string(),
            (None, Source::Cached(source)) => source.base(),
            (None, _) => unreachable!("only the cache keeps a result without a name"),
        }
    }

    /// Returns the template that is built again with another size, if that is the request.
    #[must_use]
    pub fn template(&self) -> Option<&FullName> {
        if let Source::Cached(CachedSource::Template(name)) = &self.source { Some(name) } else { None }
    }

    /// Returns whether a context or an archive follows the request.
    #[must_use]
    pub fn has_context(&self) -> bool {
        matches!(self.source, Source::Cached(CachedSource::Dockerfile { .. } | CachedSource::Archive(_)))
    }
}

impl CachedSource {
    fn base(&self) -> String {
        match self {
            Self::Image(image) => image.clone(),
            Self::Template(name) => name.to_string(),
            Self::Archive(_) => "archive".to_owned(),
            Self::Dockerfile { plan, .. } => {
                let first = plan.images.first().and_then(|image| images::reference(image).ok());
                first.map_or_else(|| "scratch".to_owned(), |image| image.to_string())
            }
        }
    }
}

impl Builds {
    /// Checks a request without starting anything. Users with the level `submit` may only prepare an image or another size of a
    /// template, since that is part of a fork, and keep it as a pulled image of Docker's API. Their tenant's
    /// permissions may allow more.
    ///
    /// # Errors
    /// [`BuildError`] if the caller lacks permission, the request is invalid, or this node cannot run builds.
    pub fn prepare_build(&self, caller: &Caller, request: ClusterBuildRequest) -> Result<PreparedBuild<'static>, BuildError> {
        let ClusterBuildRequest {
            from,
            name,
            tenant,
            credentials,
            memory_bytes,
            vcpus,
            disk_bytes,
            cpu_model,
            pull,
            no_cache,
            mut start,
            is_for_containers,
        } = request;
        let is_plain_start = start == BuildStart { no_command: start.no_command, ..BuildStart::default() };
        let is_pulled = |name: &str| name.starts_with(ClusterBuildRequest::PULLED_PREFIX) && !name.contains('/');
        let is_named = name.as_deref().is_some_and(|name| !(is_for_containers && is_pulled(name)));
        let is_upload = matches!(from, BuildSource::Dockerfile(_) | BuildSource::Archive(_));
        if is_named || no_cache || !is_plain_start || is_upload {
            self.quotas.check_may_build(caller, name.as_deref(), "build named templates and Dockerfiles")?;
        }

        memory_bytes.map(MemorySize::from_bytes).transpose().map_err(NodeError::from)?;
        disk_bytes.map(DiskSize::from_bytes).transpose().map_err(NodeError::Disk)?;
        let check = |asked: u64| u8::try_from(asked).ok().filter(|vcpus| (1..=Class::VCPUS_MAX).contains(vcpus));
        let vcpus = vcpus.map(|asked| check(asked).ok_or(NodeError::Vcpus { asked })).transpose()?;
        let own = caller.tenant_for(tenant.as_deref()).map_err(OperationError::from)?.unwrap_or_default();
        let full_name = |text: &str| {
            let name = FullName::parse_of(text, &own).map_err(NodeError::from)?;
            Ok::<FullName, OperationError>(caller.name(&format!("{}/{}", name.tenant, name.name))?)
        };
        let name = name.as_deref().map(full_name).transpose()?;
        let is_described = is_for_containers && matches!(from, BuildSource::Image(_));
        let mut bases = BTreeMap::new();
        let mut hosts = Vec::new();
        let mut no_network = false;
        let source = match from {
            BuildSource::Image(image) => CachedSource::Image(images::reference(&image)?.to_string()),
            BuildSource::Dockerfile(source) => {
                for (image, base) in &source.images {
                    let invalid = |_| OperationError::Invalid(format!("the settings of the image {image:.200} are invalid"));
                    let config = serde_json::from_value(base.config.clone()).map_err(invalid)?;
                    bases.insert(image.clone(), (full_name(&base.template)?, config));
                }
                hosts.clone_from(&source.hosts);
                no_network = source.no_network;
                parse(source)?
            }
            BuildSource::Archive(image) => CachedSource::Archive(image),
            BuildSource::Template(_) if (name.is_some() && !is_for_containers) || start != BuildStart::default() => {
                let message = "a build from a template has no `name` and no `start`; derive a template instead";
                return Err(OperationError::Invalid(message.to_owned()).into());
            }
            BuildSource::Template(template) => CachedSource::Template(full_name(&template)?),
        };
        self.build_settings()?;
        let tenant = match (&name, &source) {
            (Some(name), _) | (_, CachedSource::Template(name)) => name.tenant.clone(),
            _ => own,
        };
        let is_foreign = matches!(&source, CachedSource::Template(template) if template.tenant != tenant);
        if is_foreign || bases.values().any(|(base, _)| base.tenant != tenant) {
            let message = "the templates in `from` and `images` must belong to the build's tenant";
            return Err(OperationError::Invalid(message.to_owned()).into());
        }
        // Whoever forks an image directly gets what a container of it would have.
        start.allow_secrets |= name.is_none() || is_for_containers;
        start.no_command |= is_for_containers;
        let options = Options {
            subject: String::new(),
            credentials,
            bases,
            memory_bytes,
            vcpus,
            disk_bytes,
            cpu_model,
            pull: pull || is_described,
            no_cache,
            is_for_containers,
            is_described,
            hosts,
            no_network,
            is_for_fork: name.is_none(),
            is_queued: false,
            timeout: Some(BUILD_TIMEOUT),
        };
        Ok(PreparedBuild { tenant, name, source: Source::Cached(source), options, start })
    }

    /// Returns the other node that should run a build. Builds on one base go to the same node, which runs equal steps once.
    pub async fn node_for_build(&self, build: &PreparedBuild<'_>) -> Option<NodeId> {
        let Source::Cached(source) = &build.source else { return None };
        self.refresh_state_unless_able().await;

        if let CachedSource::Template(name) = source {
            // A template that the cluster does not know may still be on this node.
            self.digest_of_name(name)?;
        }

        // A build keeps the CPU of the templates that it starts from.
        let templates = build.template().into_iter().chain(build.options.bases.values().map(|(name, _)| name));
        let inherited: Vec<CpuProfile> = templates.filter_map(|name| self.cpu_of_template(name)).collect();
        let has_cpu = |node: &Node| provides_cpu(&node.facts, build.options.cpu_model, &inherited);

        let needs_internet = build.has_context() || build.start.network;
        self.node_for_base(&format!("{} {}", build.tenant, source.base()), needs_internet, has_cpu)
    }

    fn cpu_of_template(&self, name: &FullName) -> Option<CpuProfile> {
        let key = ImageKey { tenant: name.tenant.clone(), digest: self.digest_of_name(name)? };
        let state = self.local.member().ok()?.consensus.stale();
        state.images.get(&key).map(|image| image.facts.profile.clone())
    }
}

impl Build<'_> {
    /// Runs the steps of a source.
    pub(crate) async fn run_source(
        &self,
        name: Option<&FullName>,
        source: &Source<'_>,
        upload: Option<File>,
        start: &BuildStart,
    ) -> Result<Outcome, BuildError> {
        let upload = match upload {
            None => Upload::None,
            Some(file) if matches!(source, Source::Cached(CachedSource::Archive(_))) => Upload::Archive(file),
            Some(file) => Upload::Context(Arc::new(blocking(move || Ok(Context::open(file)?)).await?)),
        };

        let own_name = || name.expect("only the cache keeps a result without a name");
        let saved = match source {
            Source::Cached(source) => {
                let replaces = name.map(|name| self.builds.replaceable(name)).transpose()?.flatten();
                let attempt = || async {
                    let (layer, config) = self.last_entry(source, &upload, start).await?;
                    let agent_revision =
                        if self.options.is_for_containers { Some(self.facts(&layer).await?.agent_revision) } else { None };
                    if let Some(name) = name {
                        self.assign(name.clone(), layer.clone(), replaces).await?;
                    }
                    Ok(Outcome { layer, config, agent_revision })
                };
                return self.with_restarts(attempt).await;
            }
            Source::Files(spec) => {
                self.track().await?;
                self.builds.boot_template(own_name(), BuildSpec::clone(spec)).await?;
                own_name().clone()
            }
            Source::Derived(derivation) => self.derive(own_name(), derivation).await.map(|()| own_name().clone())?,
            Source::Recipe(recipe, frontend) => self.run_recipe(recipe, *frontend).await?,
        };
        Ok(Outcome { layer: self.template(&saved)?, config: Config::default(), agent_revision: None })
    }

    async fn last_entry(
        &self,
        source: &CachedSource,
        upload: &Upload,
        start: &BuildStart,
    ) -> Result<(Layer, Config), BuildError> {
        match source {
            CachedSource::Template(template) => {
                let resized = self.resize(self.template(template)?, self.options.memory_bytes, self.options.vcpus).await?;
                Ok((resized, Config::default()))
            }
            CachedSource::Image(image) => {
                let (layer, config) = self.image(Some(image)).await?;
                if self.options.is_described {
                    self.check_is_described(&layer).await?;
                }
                Ok((self.finish(&layer, &config, false, start).await?, config))
            }
            CachedSource::Archive(image) => {
                let Upload::Archive(archive) = upload else {
                    return Err(OperationError::Invalid("the archive must follow the request".to_owned()).into());
                };
                let (layer, config) = self.image_in(archive, image).await?;
                Ok((self.finish(&layer, &config, false, start).await?, config))
            }
            CachedSource::Dockerfile { path, plan, secrets } => {
                let Upload::Context(context) = upload else {
                    return Err(OperationError::Invalid("a Dockerfile needs a context".to_owned()).into());
                };
                let offered = if start.network { Network::Required } else { Network::IfOffered };
                let network = if self.options.no_network { Network::None } else { offered };
                let inputs = Inputs { path, plan, context: Arc::clone(context), secrets, network, stages: BTreeMap::new() };
                let (layer, config) = self.dockerfile(inputs).await?;
                Ok((self.finish(&layer, &config, true, start).await?, config))
            }
        }
    }
}

/// Returns whether a node can provide the requested model and the inherited CPUs.
fn provides_cpu(node: &NodeFacts, model: ModelChoice, inherited: &[CpuProfile]) -> bool {
    let has_model = model != ModelChoice::PortableV3 || node.labels.contains_key(X86_64_V3);
    has_model && inherited.iter().all(|cpu| node.check_runs(cpu).is_ok())
}

fn parse(source: DockerfileSource) -> Result<CachedSource, BuildError> {
    let DockerfileSource { text, path, target, arguments, secrets, .. } = source;
    let path = path.map_or_else(|| "Dockerfile".to_owned(), |path| format!("{path:.200}"));
    let plan = Dockerfile::parse(&text).and_then(|file| Plan::new(file, arguments, target.as_deref()));
    let plan = Box::new(plan.map_err(|error| BuildError::of_dockerfile(&path, error))?);
    let decode = |(id, secret): (String, types::Secret)| match STANDARD.decode(secret.expose()) {
        Ok(bytes) => Ok((id, bytes)),
        Err(_) => Err(OperationError::Invalid(format!("the secret {id:.80} is not base64"))),
    };
    Ok(CachedSource::Dockerfile { path, plan, secrets: secrets.into_iter().map(decode).collect::<Result<_, _>>()? })
}

#[cfg(test)]
mod tests {
    use control::state::Resources;
    use control::state::node::{EXTRA_CPUS, extra_cpus_label};
    use types::Digest;

    use super::*;

    fn software_cpu(model: u16) -> CpuProfile {
        let cpuid = Digest::of(&model.to_le_bytes());
        CpuProfile { vendor: "GenuineIntel".to_owned(), family: 6, model, cpuid, tsc_khz: 1_000_000 }
    }

    #[test]
    fn v3_builds_avoid_older_nodes_and_hosts_without_avx2() {
        let v2 = [software_cpu(CpuProfile::V2_MODEL)];
        let v3 = [software_cpu(CpuProfile::V3_MODEL)];
        let without = NodeFacts {
            name: "node-1".parse().unwrap(),
            address: "127.0.0.1:7117".parse().unwrap(),
            profile: v2[0].clone(),
            labels: BTreeMap::new(),
            capacity: Resources::default(),
        };
        let labels = [membership::labels::label(X86_64_V3), (EXTRA_CPUS.to_owned(), extra_cpus_label(&v3))];
        let with = NodeFacts { labels: labels.into(), ..without.clone() };

        for (node, has_v3) in [(&without, false), (&with, true)] {
            assert!(provides_cpu(node, ModelChoice::Host, &v2));
            assert_eq!(provides_cpu(node, ModelChoice::PortableV3, &[]), has_v3);
            assert_eq!(provides_cpu(node, ModelChoice::Host, &v3), has_v3);
        }
    }
}
