//! The classic route for builds, and the pruning of their cache.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use api::ErrorCode;
use api::wire::{BaseTemplate, BuildEvent, BuildSource, Built, ClusterBuildRequest, DockerfileSource, RegistryCredentials};
use dockerfile::{Base, Dockerfile, Plan};
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::history::Step;
use super::log::{Log, failure, stream};
use super::pull::{Login, decode_header};
use super::record::{Image, check_platform, config_of, familiar, id_of_build, lookup, new_template_name, reference};
use super::{builder, context, own_tenant, template};
use crate::containers::options::host_line;
use crate::engine::Engine;
use crate::error::{Error, Result, blocking};
use crate::filters::Labels;
use crate::http::{self, Call, Response, Sink, is_empty};

/// Parameters that would change the result, or that limit the steps.
const REFUSED: [&str; 9] =
    ["remote", "outputs", "session", "cgroupparent", "cpuquota", "cpusetcpus", "cpusetmems", "memory", "ulimits"];
/// Parameters that would not change the image.
const IGNORED: [&str; 6] = ["cpuperiod", "cpushares", "isolation", "memswap", "shmsize", "squash"];
/// Parameters with which a part of the build cache is spared.
const PRUNE_LIMITS: [&str; 5] = ["filters", "keep-storage", "reserved-space", "max-used-space", "min-free-space"];

/// A build whose request has been checked.
struct Build {
    request: ClusterBuildRequest,
    context: Arc<File>,
    names: Vec<String>,
    labels: Labels,
    history: Vec<Step>,
    warnings: Vec<String>,
    is_quiet: bool,
}

pub(crate) async fn build(engine: &Arc<Engine>, mut call: Call) -> Result<Response> {
    // A client does not read a refusal before it has sent everything.
    let archive = call.archive().await?;
    let (build, log) = Build::prepare(engine, &call, archive).await?;

    let (response, sink) = http::streamed(http::JSON);
    let engine = Arc::clone(engine);
    tokio::spawn(async move { build.run(&engine, log, &sink).await });
    Ok(response)
}

/// Empties the build cache of this user's tenant. Images are not part of it.
pub(crate) async fn prune(engine: &Engine, call: &Call) -> Result<Response> {
    let pruned = |bytes: u64| http::ok(&json!({"CachesDeleted": [], "SpaceReclaimed": bytes}));
    // The response has no field for warnings, and an error would fail `docker system prune`.
    let kept = |why: &str| {
        (engine.settings.warn)(&format!("the build cache is kept: {why}"));
        pruned(0)
    };

    // No entry has a label.
    if call.parsed::<Value>("filters")?.is_some_and(|filters| !is_empty(&filters["label"])) {
        return Ok(pruned(0));
    }
    if let Some(name) = PRUNE_LIMITS.into_iter().find(|name| is_given(call, name)) {
        return Ok(kept(&format!("farfork empties it only as a whole, without the option {name}")));
    }

    let tenant = own_tenant(engine).await?;
    match engine.client.prune_builds_of(&tenant).await.map_err(Error::from) {
        Err(error) if error.is(ErrorCode::Forbidden) => Ok(kept(&error.message)),
        answer => Ok(pruned(answer?.value.removed_bytes)),
    }
}

impl Build {
    async fn prepare(engine: &Engine, call: &Call, archive: File) -> Result<(Self, Log)> {
        let warnings = check_options(call)?;
        let names = call.values("t").into_iter().map(familiar).collect::<Result<Vec<_>>>()?;
        let labels = call.parsed::<Labels>("labels")?.unwrap_or_default();
        let hosts = call.values("extrahosts").into_iter().map(host_line).collect::<Result<Vec<_>>>()?;

        let path = call.value("dockerfile").unwrap_or("Dockerfile").to_owned();
        let opening = blocking(move || Ok((context::open(archive, &path)?, path)));
        let ((text, context), path) = opening.await?;

        let arguments = call.parsed::<BTreeMap<String, Option<String>>>("buildargs")?.into_iter().flatten();
        let arguments: BTreeMap<String, String> = arguments.filter_map(|(name, value)| Some((name, value?))).collect();
        let target = call.value("target").map(str::to_owned);
        let plan = Dockerfile::parse(&text).and_then(|file| Plan::new(file, arguments.clone(), target.as_deref()));
        let plan = plan.map_err(|error| Error::invalid(format!("dockerfile parse error on {error}")))?;

        let pull = call.flag("pull");
        let bases = local_bases(engine, &plan, pull).await?;
        let credentials = credentials(call, plan.images.iter().filter(|name| !bases.contains_key(*name)))?;
        let no_cache = call.flag("nocache") || !has_cache_source(engine, call).await?;

        let as_template = |(name, image): (&String, &Image)| {
            (name.clone(), BaseTemplate { template: image.template.clone(), config: json!(image.config) })
        };
        let source = DockerfileSource {
            text,
            path: Some(path),
            target,
            arguments,
            secrets: BTreeMap::new(),
            images: bases.iter().map(as_template).collect(),
            hosts,
            no_network: call.value("networkmode") == Some("none"),
        };
        let request = builder::request(BuildSource::Dockerfile(source), Some(new_template_name()), engine.settings.size);

        let build = Self {
            request: ClusterBuildRequest { credentials, pull, no_cache, ..request },
            context: Arc::new(context),
            names,
            labels,
            history: history_of(&plan, &bases),
            warnings,
            is_quiet: call.flag("q"),
        };
        Ok((build, Log::new(&plan)))
    }

    /// Builds and records the image, and sends the response. Fails if the client has disconnected, which cancels the build.
    async fn run(self, engine: &Engine, mut log: Log, sink: &Sink) -> Result<()> {
        for warning in &self.warnings {
            sink.line(&stream(&format!("[Warning] {warning}\n"))).await?;
        }

        let Some(built) = sink.while_open(self.build_template(engine, &mut log, sink)).await else { return Ok(()) };
        let id = match self.register(engine, built).await {
            Ok(id) => id,
            Err(error) => {
                let Some(line) = log.command_failure() else { return sink.line(&failure(&error)).await };
                if self.is_quiet {
                    // The message has the end of the command's output.
                    sink.line(&stream(&format!("{error}\n"))).await?;
                }
                return sink.line(&line).await;
            }
        };
        if self.is_quiet {
            return sink.line(&stream(&format!("sha256:{id}\n"))).await;
        }

        for text in log.finish() {
            sink.line(&stream(&text)).await?;
        }
        sink.line(&json!({"aux": {"ID": format!("sha256:{id}")}})).await?;
        sink.line(&stream(&format!("Successfully built {id:.12}\n"))).await?;
        for name in &self.names {
            sink.line(&stream(&format!("Successfully tagged {name}\n"))).await?;
        }
        Ok(())
    }

    async fn build_template(&self, engine: &Engine, log: &mut Log, sink: &Sink) -> Result<Built> {
        // The cluster limits the size of a log.
        let (sender, mut events) = mpsc::unbounded_channel();
        let building = builder::run(engine, self.request.clone(), Some(Arc::clone(&self.context)), move |event: BuildEvent| {
            // The receiver outlives the build.
            let _ = sender.send(event);
        });

        let printing = async {
            while let Some(event) = events.recv().await {
                for text in log.texts(event) {
                    if !self.is_quiet {
                        // The caller notices a client that has left.
                        let _ = sink.line(&stream(&text)).await;
                    }
                }
            }
        };
        tokio::join!(building, printing).0
    }

    /// Records the result of a build, and returns its ID.
    async fn register(&self, engine: &Engine, built: Result<Built>) -> Result<String> {
        let built = built?;
        let mut config = config_of(&built)?;
        config.labels.extend(self.labels.clone());

        let image = Image::of_build(engine, id_of_build(&built, &config), &built, config).await;
        let image = Image { history: self.history.clone(), ..image };
        Ok(image.register(engine, &self.names).await?.id)
    }
}

/// Refuses the options that are not supported, and returns warnings for those that have less effect than in Docker.
fn check_options(call: &Call) -> Result<Vec<String>> {
    check_platform(call)?;
    if call.value("version") == Some("2") {
        return Err(Error::unsupported("BuildKit; set DOCKER_BUILDKIT=0"));
    }
    if let Some(name) = REFUSED.into_iter().find(|name| is_given(call, name)) {
        return Err(Error::unsupported(format!("the build option {name}")));
    }

    let ignored = IGNORED.into_iter().filter(|name| is_given(call, name));
    let mut warnings: Vec<String> = ignored.map(|name| format!("farfork ignores the build option {name}")).collect();
    match call.value("networkmode") {
        None | Some("default" | "bridge" | "none") => {}
        Some("host") => {
            warnings.push("the build runs in the cluster, so it has the default network and not your host's".to_owned());
        }
        Some(other) => return Err(Error::unsupported(format!("builds on the network {other:.80}; use default or none"))),
    }
    for text in call.values("extrahosts").into_iter().filter(|text| text.ends_with("host-gateway")) {
        warnings.push(format!("{text} leads only to the ports that the build's node opens with --guest-open-host"));
    }
    Ok(warnings)
}

fn is_given(call: &Call, name: &str) -> bool {
    call.value(name).is_some_and(|text| !serde_json::from_str(text).is_ok_and(|value| is_empty(&value)))
}

/// Returns whether `cachefrom` is absent or names an image that exists. Otherwise the cache is not used, as in Docker.
async fn has_cache_source(engine: &Engine, call: &Call) -> Result<bool> {
    let sources = call.parsed::<Vec<String>>("cachefrom")?.unwrap_or_default();
    for name in &sources {
        if lookup(engine, name).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(sources.is_empty())
}

/// Returns the images of a Dockerfile that exist, by the names that it uses. With `pull`, it leaves those from a registry out.
async fn local_bases(engine: &Engine, plan: &Plan, pull: bool) -> Result<BTreeMap<String, Image>> {
    let mut bases = BTreeMap::new();
    for name in &plan.images {
        let Some((image, _)) = lookup(engine, name).await? else { continue };
        if pull && familiar(name).is_ok_and(|name| image.is_from(&name)) {
            continue;
        }

        match template::migrated(engine, &image).await {
            Err(error) if error.status == StatusCode::NOT_FOUND => {}
            image => drop(bases.insert(name.clone(), image?)),
        }
    }
    Ok(bases)
}

/// Returns the client's credentials for the registries of these images.
fn credentials<'a>(call: &Call, images: impl Iterator<Item = &'a String>) -> Result<BTreeMap<String, RegistryCredentials>> {
    let mut logins = BTreeMap::new();
    for (address, login) in decode_header::<BTreeMap<String, Login>>(call, "x-registry-config")?.into_iter().flatten() {
        let host = address.rsplit("://").next().and_then(|rest| rest.split('/').next()).unwrap_or_default();
        logins.extend(reference(&format!("{host}/a")).ok().map(|image| image.registry().to_owned()).zip(login.credentials()));
    }
    Ok(images.filter_map(|name| logins.remove_entry(reference(name).ok()?.registry())).collect())
}

/// Returns the steps of the target stage, after those of its bases.
fn history_of(plan: &Plan, bases: &BTreeMap<String, Image>) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut next = plan.stages.keys().next_back().copied();
    while let Some(index) = next.take() {
        let instructions = plan.file.stages[index].instructions.iter().rev();
        steps.extend(instructions.map(|instruction| Step::now(instruction.text.clone(), String::new())));
        match &plan.stages[&index] {
            Base::Stage(earlier) => next = Some(*earlier),
            Base::Image(name) => steps.extend(bases.get(name).into_iter().flat_map(|base| base.history.iter().rev().cloned())),
            Base::Scratch => {}
        }
    }

    steps.reverse();
    steps
}
