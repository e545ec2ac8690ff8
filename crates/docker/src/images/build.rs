//! The classic route for builds.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use api::wire::{BaseTemplate, BuildEvent, BuildSource, BuildStart, Built, ClusterBuildRequest, DockerfileSource};
use dockerfile::{Dockerfile, Plan, TEXT_BYTES_MAX};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::pull::{self, Login, decode_header, failure};
use super::record::{Image, check_platform, config_of, familiar, lookup, new_template_name, reference};
use crate::archives;
use crate::engine::Engine;
use crate::error::{Error, Result, blocking};
use crate::filters::Labels;
use crate::http::{self, Call, Response, Sink, is_empty};

const REFUSED: [&str; 4] = ["remote", "extrahosts", "outputs", "session"];
/// Parameters that would not change the image.
const IGNORED: [&str; 12] = [
    "cachefrom",
    "cgroupparent",
    "cpuperiod",
    "cpuquota",
    "cpusetcpus",
    "cpusetmems",
    "cpushares",
    "memory",
    "memswap",
    "shmsize",
    "squash",
    "ulimits",
];

pub(crate) async fn build(engine: &Arc<Engine>, mut call: Call) -> Result<Response> {
    let context = call.archive().await?;
    check_platform(&call)?;
    let is_given =
        |name: &&str| call.value(name).is_some_and(|text| !serde_json::from_str(text).is_ok_and(|value| is_empty(&value)));
    if call.value("version") == Some("2") {
        return Err(Error::unsupported("BuildKit; set DOCKER_BUILDKIT=0"));
    }
    let has_network = call.value("networkmode").is_none_or(|mode| ["default", "bridge"].contains(&mode));
    if let Some(name) = REFUSED.into_iter().find(is_given).or((!has_network).then_some("networkmode")) {
        return Err(Error::unsupported(format!("the build option {name}")));
    }
    let warnings: Vec<&str> = IGNORED.into_iter().filter(is_given).collect();
    let names = call.values("t").into_iter().map(familiar).collect::<Result<Vec<_>>>()?;
    let (labels, is_quiet) = (call.parsed::<Labels>("labels")?.unwrap_or_default(), call.flag("q"));
    let path = call.value("dockerfile").unwrap_or("Dockerfile").to_owned();
    let reading = blocking(move || Ok((archives::read(&context, &path, TEXT_BYTES_MAX as u64)?, path, context)));
    let (text, path, context) = reading.await?;
    let text = text.ok_or_else(|| Error::failed(format!("Cannot locate specified Dockerfile: {path}")))?;
    let text = String::from_utf8(text).map_err(|_| Error::invalid(format!("{path} is not in UTF-8")))?;
    let request = request_for(engine, &call, text.trim_start_matches('\u{feff}').to_owned(), path).await?;

    let ((response, sink), engine) = (http::streamed(http::JSON), Arc::clone(engine));
    tokio::spawn(async move {
        for name in warnings {
            sink.line(&stream(format!("[Warning] farfork ignores the build option {name}\n"))).await?;
        }
        // A client that disconnects cancels the build.
        let Some(built) = sink.while_open(run(&engine, &request, context, Some(&sink).filter(|_| !is_quiet))).await else {
            return Ok(());
        };
        let saving = async {
            let built = built?;
            let mut config = config_of(&built)?;
            config.labels.extend(labels);
            let image = Image::new(&engine, built.template, &built.digest, engine.settings.size, config).await;
            image.save(&engine, &names).await.map(|()| image.id)
        };
        let id = match saving.await {
            Ok(id) => id,
            Err(error) => return sink.line(&failure(&error)).await,
        };
        if is_quiet {
            return sink.line(&stream(format!("sha256:{id}\n"))).await;
        }
        sink.line(&json!({"aux": {"ID": format!("sha256:{id}")}})).await?;
        sink.line(&stream(format!("Successfully built {id:.12}\n"))).await?;
        for name in names {
            sink.line(&stream(format!("Successfully tagged {name}\n"))).await?;
        }
        Ok(())
    });
    Ok(response)
}

async fn request_for(engine: &Engine, call: &Call, text: String, path: String) -> Result<ClusterBuildRequest> {
    let arguments = call.parsed::<BTreeMap<String, Option<String>>>("buildargs")?.into_iter().flatten();
    let arguments: BTreeMap<String, String> = arguments.filter_map(|(name, value)| Some((name, value?))).collect();
    let target = call.value("target").map(str::to_owned);
    let plan = Dockerfile::parse(&text).and_then(|file| Plan::new(file, arguments.clone(), target.as_deref()));
    let plan = plan.map_err(|error| Error::invalid(format!("dockerfile parse error on {error}")))?;
    let mut logins = BTreeMap::new();
    for (address, login) in decode_header::<BTreeMap<String, Login>>(call, "x-registry-config")?.into_iter().flatten() {
        let host = address.rsplit("://").next().and_then(|rest| rest.split('/').next()).unwrap_or_default();
        logins.extend(reference(&format!("{host}/a")).ok().map(|of| of.registry().to_owned()).zip(login.credentials()));
    }
    let (mut images, mut credentials) = (BTreeMap::new(), BTreeMap::new());
    for name in plan.images {
        // The builder has its own cache of what was pulled by this name.
        match lookup(engine, &name)
            .await?
            .filter(|(image, _)| image.pulled_as.is_none() || image.pulled_as != familiar(&name).ok())
        {
            Some((image, _)) => {
                _ = images.insert(name, BaseTemplate { template: image.template.clone(), config: json!(image.config) })
            }
            None => credentials.extend(reference(&name).ok().and_then(|of| logins.remove_entry(of.registry()))),
        }
    }
    let source = DockerfileSource { text, path: Some(path), target, arguments, images, secrets: BTreeMap::new() };
    Ok(ClusterBuildRequest { credentials, pull: call.flag("pull"), no_cache: call.flag("nocache"), ..named(engine, source) })
}

/// Returns the request that builds the template of a new image.
pub(super) fn named(engine: &Engine, source: DockerfileSource) -> ClusterBuildRequest {
    ClusterBuildRequest {
        name: Some(new_template_name()),
        start: BuildStart { no_command: true, allow_secrets: true, ..BuildStart::default() },
        ..pull::request(BuildSource::Dockerfile(source), engine.settings.size)
    }
}

/// Runs a build, and sends its log to `sink`.
pub(super) async fn run(engine: &Engine, request: &ClusterBuildRequest, context: File, sink: Option<&Sink>) -> Result<Built> {
    // The cluster limits the size of a log.
    let (sender, mut lines) = mpsc::unbounded_channel();
    let building = engine.client.build(request, Some(Arc::new(context)), move |event| {
        let text = match event {
            BuildEvent::Step(text) => format!("Step: {text}\n"),
            BuildEvent::Warning(text) => format!("[Warning] {text}\n"),
            BuildEvent::Output(text) => text,
            _ => return,
        };
        sender.send(stream(text)).unwrap_or_default();
    });
    let printing = async {
        while let Some(line) = lines.recv().await {
            if let Some(sink) = sink {
                sink.line(&line).await.unwrap_or_default();
            }
        }
    };
    Ok(tokio::join!(building, printing).0?)
}

pub(super) fn stream(text: String) -> Value {
    json!({"stream": text})
}
