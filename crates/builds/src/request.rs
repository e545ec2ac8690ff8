//! Checks and runs a build request of the API.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use api::Caller;
use api::wire::{BuildSource, BuildStart, Built, ClusterBuildRequest, DockerfileSource};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use control::state::Level;
use dockerfile::{Config, Context, Dockerfile, Plan};
use futures_util::future::BoxFuture;
use membership::OperationError;
use node::{Class, NodeError};
use types::{DiskSize, FullName, MemorySize, NodeId, Tenant};

use crate::cache::Layer;
use crate::machine::Network;
use crate::stages::Inputs;
use crate::{Build, BuildError, Builds, Log, Options, blocking, images, with_timeout};

/// A build request whose permissions, sizes and Dockerfile have been checked.
pub struct PreparedBuild {
    tenant: Tenant,
    name: Option<FullName>,
    source: Source,
    options: Options,
    start: BuildStart,
}

enum Source {
    Image(String),
    Template(FullName),
    Dockerfile { path: String, plan: Box<Plan>, secrets: BTreeMap<String, Vec<u8>> },
}

impl PreparedBuild {
    /// Returns the name of the template, or else of what it is built from.
    #[must_use]
    pub fn subject(&self) -> String {
        self.name.as_ref().map_or_else(|| self.base(), ToString::to_string)
    }

    /// Returns whether the build has a context.
    #[must_use]
    pub fn has_context(&self) -> bool {
        matches!(self.source, Source::Dockerfile { .. })
    }

    fn base(&self) -> String {
        match &self.source {
            Source::Image(image) => image.clone(),
            Source::Template(name) => name.to_string(),
            Source::Dockerfile { plan, .. } => {
                let first = plan.images.first().and_then(|image| images::reference(image).ok());
                first.map_or_else(|| "scratch".to_owned(), |image| image.to_string())
            }
        }
    }
}

impl Builds {
    /// Checks a request without starting anything. Users with the level `submit` may only prepare an image or another size of a
    /// template, since that is part of a fork.
    ///
    /// # Errors
    /// [`BuildError`] if the caller lacks permission, the request is invalid, or this node cannot run builds.
    pub fn prepare_build(&self, caller: &Caller, request: ClusterBuildRequest) -> Result<PreparedBuild, BuildError> {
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
        } = request;
        let is_plain_start = start == BuildStart { no_command: start.no_command, ..BuildStart::default() };
        let is_admin = caller.rights.as_ref().is_some_and(|rights| rights.level >= Level::Admin);
        if !is_admin && (name.is_some() || no_cache || !is_plain_start || matches!(from, BuildSource::Dockerfile(_))) {
            return Err(OperationError::from(caller.denied("only admins may build named templates and Dockerfiles")).into());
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
        let source = match from {
            BuildSource::Image(image) => Source::Image(images::reference(&image)?.to_string()),
            BuildSource::Dockerfile(source) => parse(source)?,
            BuildSource::Template(_) if name.is_some() || start != BuildStart::default() => {
                let message = "a build from a template has no `name` and no `start`; derive a template instead";
                return Err(OperationError::Invalid(message.to_owned()).into());
            }
            BuildSource::Template(template) => Source::Template(full_name(&template)?),
        };
        self.build_settings()?;
        let tenant = match (&name, &source) {
            (Some(name), _) | (_, Source::Template(name)) => name.tenant.clone(),
            _ => own,
        };
        // Whoever forks an image directly gets what a container of it would have.
        start.allow_secrets |= name.is_none();
        let options = Options {
            subject: String::new(),
            credentials,
            memory_bytes,
            vcpus,
            disk_bytes,
            cpu_model,
            pull,
            no_cache,
            is_health_optional: name.is_none(),
            is_queued: false,
        };
        Ok(PreparedBuild { tenant, name, source, options, start })
    }

    /// Returns the other node that should run a build. Builds on one base go to the same node, which runs equal steps once.
    #[must_use]
    pub fn node_for_build(&self, build: &PreparedBuild) -> Option<NodeId> {
        if let Source::Template(name) = &build.source {
            // A template that the cluster does not know may still be on this node.
            self.digest_of_name(name)?;
        }
        let needs_internet = build.has_context() || build.start.network;
        self.node_for_base(&format!("{} {}", build.tenant, build.base()), needs_internet)
    }

    /// Runs a build on this node. `context` is a tar archive, or an empty file. Dropping the future cancels the build; the steps
    /// that have finished stay in the cache.
    ///
    /// # Errors
    /// [`BuildError`] if the name is taken, an image cannot be pulled, a step fails, or the result cannot be saved.
    pub fn build<'a>(
        self: &'a Arc<Self>,
        caller: &'a Caller,
        prepared: PreparedBuild,
        context: File,
        log: Log<'a>,
    ) -> BoxFuture<'a, Result<Built, BuildError>> {
        Box::pin(with_timeout(async move {
            let subject = prepared.subject();
            let PreparedBuild { tenant, name, source, options, start } = prepared;
            let build = self.begin_build(caller, tenant, Options { subject, ..options }, log).await?;
            let replaces = name.as_ref().map(|name| self.replaceable(name)).transpose()?.flatten();
            let context = Arc::new(blocking(move || Ok(Context::open(context)?)).await?);
            let attempt = || async {
                let (layer, config) = build.source(&source, &context, &start).await?;
                if let Some(name) = &name {
                    build.assign(name.clone(), layer.clone(), replaces).await?;
                }
                Ok((layer, config))
            };
            let outcome = build.with_restarts(attempt).await;
            let is_cached = !build.tracked.initialized();
            let (layer, config) = build.end(outcome)?;
            Ok(Built {
                template: name.unwrap_or(layer.name).to_string(),
                digest: layer.digest.to_string(),
                is_cached,
                workdir: config.directory(),
                user: config.user(),
            })
        }))
    }
}

impl Build<'_> {
    /// Returns the entry that users fork, and its settings.
    async fn source(&self, source: &Source, context: &Arc<Context>, start: &BuildStart) -> Result<(Layer, Config), BuildError> {
        match source {
            Source::Template(template) => Ok((
                self.resize(self.template(template)?, self.options.memory_bytes, self.options.vcpus).await?,
                Config::default(),
            )),
            Source::Image(image) => {
                let (layer, config) = self.image(Some(image)).await?;
                Ok((self.finish(&layer, &config, false, start).await?, config))
            }
            Source::Dockerfile { path, plan, secrets } => {
                let network = if start.network { Network::Required } else { Network::IfOffered };
                let inputs = Inputs { path, plan, context: Arc::clone(context), secrets, network, stages: BTreeMap::new() };
                let (layer, config) = self.dockerfile(inputs).await?;
                Ok((self.finish(&layer, &config, true, start).await?, config))
            }
        }
    }
}

fn parse(source: DockerfileSource) -> Result<Source, BuildError> {
    let DockerfileSource { text, path, target, arguments, secrets } = source;
    let path = path.map_or_else(|| "Dockerfile".to_owned(), |path| format!("{path:.200}"));
    let plan = Dockerfile::parse(&text).and_then(|file| Plan::new(file, arguments, target.as_deref()));
    let plan = Box::new(plan.map_err(|error| BuildError::of_dockerfile(&path, error))?);
    let decode = |(id, secret): (String, types::Secret)| match STANDARD.decode(secret.expose()) {
        Ok(bytes) => Ok((id, bytes)),
        Err(_) => Err(OperationError::Invalid(format!("the secret {id:.80} is not base64"))),
    };
    Ok(Source::Dockerfile { path, plan, secrets: secrets.into_iter().map(decode).collect::<Result<_, _>>()? })
}
