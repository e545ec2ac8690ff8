//! The tool `build_template`. It never reads files of this host: a Dockerfile's context comes with the call.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek};

use api::wire::{BuildSource, BuildStart, ClusterBuildRequest, DeriveRequest, DockerfileSource, ModelChoice};
use dockerfile::{Dockerfile, Plan};
use serde_json::{Value, json};

use super::invalid_arguments;
use crate::cli::Context;
use crate::cli::builds::{self, SCHEME, Sizes, Verbosity};
use crate::cli::error::CliError;

pub(super) enum Source {
    Image(String),
    Dockerfile { text: String, files: BTreeMap<String, String> },
    Template(String),
}

impl Source {
    pub(super) fn of(
        image: Option<String>,
        dockerfile: Option<String>,
        files: BTreeMap<String, String>,
        from: Option<String>,
    ) -> Result<Self, CliError> {
        match (image, dockerfile, from) {
            (None, Some(text), None) => Ok(Self::Dockerfile { text, files }),
            _ if !files.is_empty() => Err(invalid_arguments("`files` needs `dockerfile`, and no other source")),
            (Some(image), None, None) => Ok(Self::Image(format!("{SCHEME}{}", image.trim_start_matches(SCHEME)))),
            (None, None, Some(template)) => Ok(Self::Template(template)),
            _ => Err(invalid_arguments("give exactly one of `image`, `dockerfile` and `from`")),
        }
    }
}

pub(super) async fn build(
    context: &Context,
    name: String,
    source: Source,
    sizes: Sizes,
    cpu_model: ModelChoice,
    start: BuildStart,
) -> Result<Value, CliError> {
    let (images, from, files) = match source {
        Source::Template(_) if sizes != Sizes::default() => {
            return Err(invalid_arguments("a template keeps the size of `from`; give the size to `fork` instead"));
        }
        Source::Template(_) if !cpu_model.is_host() => {
            return Err(invalid_arguments("a template keeps the CPU model of `from`; build it from `image` or `dockerfile`"));
        }
        Source::Template(base) => {
            let BuildStart { warm, ready, main, network, allow_secrets, allow_connections, deadline_ms, .. } = start;
            let request = DeriveRequest { name, warm, ready, main, network, allow_secrets, allow_connections, deadline_ms };
            return Ok(json!({ "template": context.client.derive_template(&base, &request).await?.value.name }));
        }
        Source::Image(image) => (vec![image.clone()], BuildSource::Image(image), None),
        // The steps of a Dockerfile have a network wherever the node offers one.
        Source::Dockerfile { .. } if !start.network => {
            return Err(invalid_arguments("a Dockerfile needs a network, which this server does not give to machines"));
        }
        Source::Dockerfile { text, files } => {
            let plan = Dockerfile::parse(&text).and_then(|parsed| Plan::new(parsed, BTreeMap::new(), None));
            let plan = plan.map_err(|error| invalid_arguments(format!("Dockerfile:{}: {}", error.line, error.message)))?;
            let files = archive(&files).map_err(|error| invalid_arguments(format!("cannot pack `files`: {error}")))?;
            (
                Vec::from_iter(plan.images),
                BuildSource::Dockerfile(DockerfileSource { text, ..DockerfileSource::default() }),
                Some(files),
            )
        }
    };
    let Sizes { memory_bytes, vcpus, disk_bytes } = sizes;
    let credentials = builds::credentials(images.iter().map(String::as_str)).await?;
    let request = ClusterBuildRequest {
        name: Some(name),
        credentials,
        memory_bytes,
        vcpus,
        disk_bytes,
        cpu_model,
        start,
        ..ClusterBuildRequest::of(from)
    };
    Ok(json!({ "template": builds::run(&context.client, &request, files, Verbosity::Quiet).await?.template }))
}

/// Packs text files into a tar archive. Scripts are executable.
fn archive(files: &BTreeMap<String, String>) -> io::Result<File> {
    let mut builder = tar::Builder::new(tempfile::tempfile()?);
    for (path, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(if text.starts_with("#!") { 0o755 } else { 0o644 });
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        builder.append_data(&mut header, path, text.as_bytes())?;
    }
    let mut file = builder.into_inner()?;
    file.rewind()?;
    Ok(file)
}
