//! Reads the Dockerfile, the context and the secrets of `template build -f`.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use api::wire::{BuildSource, ClusterBuildRequest, DockerfileSource};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use dockerfile::{ContextError, Dockerfile, Ignore, Plan, TEXT_BYTES_MAX};

use crate::cli::error::CliError;
use crate::cli::{builds, text};

/// Maximum size of a secret in bytes, as in Docker.
const SECRET_BYTES_MAX: usize = 500 << 10;

/// Flags of `template build` for Dockerfiles.
#[derive(Debug, Args)]
#[group(skip)]
#[command(group(
    clap::ArgGroup::new("dockerfile")
        .multiple(true)
        .args(["build_context", "file"])
        .conflicts_with_all(["from", "rootfs", "kernel", "initrd", "kernel_arguments"])
))]
pub(super) struct Arguments {
    /// Build a Dockerfile, with this directory as its context [default with --file: the current directory]
    #[arg(value_name = "CONTEXT")]
    build_context: Option<PathBuf>,
    /// The Dockerfile; - is standard input [default: CONTEXT/Dockerfile]
    #[arg(short, long, value_name = "FILE", help_heading = "Dockerfiles")]
    file: Option<PathBuf>,
    /// Build this stage [default: the last]
    #[arg(long, value_name = "STAGE", requires = "dockerfile", help_heading = "Dockerfiles")]
    target: Option<String>,
    /// Value of an ARG; without a value, that of the environment variable. May be repeated
    #[arg(long, value_name = "NAME[=VALUE]", requires = "dockerfile", help_heading = "Dockerfiles")]
    build_arg: Vec<String>,
    /// Secret for RUN --mount=type=secret, from a file or an environment variable. May be repeated
    #[arg(long, value_name = "id=ID[,src=FILE|,env=NAME]", requires = "dockerfile", help_heading = "Dockerfiles")]
    secret: Vec<String>,
    /// Ask the registries for newer versions of cached images
    #[arg(long, requires = "dockerfile", help_heading = "Dockerfiles")]
    pull: bool,
    /// Run all steps, even if they are cached
    #[arg(long, requires = "dockerfile", help_heading = "Dockerfiles")]
    no_cache: bool,
}

impl Arguments {
    pub(super) fn is_given(&self) -> bool {
        self.build_context.is_some() || self.file.is_some()
    }

    /// Returns the name of the context directory, as the name of a template.
    pub(super) fn name_of_context(&self) -> Result<String, CliError> {
        let directory = self.build_context.as_deref().unwrap_or(Path::new("."));
        let whole = directory.canonicalize().map_err(|source| CliError::Input { file: directory.to_owned(), source })?;
        let name = whole.file_name().unwrap_or_default().to_string_lossy().to_lowercase();

        match types::Name::parse(&name) {
            Ok(_) => Ok(name),
            Err(error) => Err(CliError::Usage {
                message: format!("the template cannot be named after the directory {}: {error}", whole.display()),
                remedy: "give it a name with -t NAME".to_owned(),
            }),
        }
    }

    /// Returns the request, and the archive of the files that the Dockerfile uses.
    pub(super) async fn read(self) -> Result<(ClusterBuildRequest, File), CliError> {
        let Self { build_context, file, target, build_arg, secret, pull, no_cache } = self;
        let directory = build_context.unwrap_or_else(|| PathBuf::from("."));
        if directory.is_file() {
            let message = format!("the context {} is not a directory", directory.display());
            return Err(CliError::Usage { message, remedy: "give a Dockerfile's path with -f".to_owned() });
        }
        directory.read_dir().map_err(|source| CliError::Input { file: directory.clone(), source })?;
        let file = file.unwrap_or_else(|| directory.join("Dockerfile"));
        let content = text::read(&file, TEXT_BYTES_MAX)?;
        let arguments: BTreeMap<String, String> = build_arg.iter().filter_map(|given| argument(given)).collect();
        let plan = Dockerfile::parse(&content).and_then(|parsed| Plan::new(parsed, arguments.clone(), target.as_deref()));
        let plan = plan.map_err(|error| invalid(&file, &error))?;
        let secrets = secret.iter().map(|given| read_secret(given)).collect::<Result<_, _>>()?;
        let (ignore, credentials) =
            (ignore(&file, &directory)?, builds::credentials(plan.images.iter().map(String::as_str)).await?);
        let packing = tokio::task::spawn_blocking(move || dockerfile::pack(&directory, &plan.context_sources(), &ignore));
        let context =
            packing.await.map_err(|error| CliError::Runtime(std::io::Error::other(error)))?.map_err(|error| match error {
                ContextError::Io { path, source } => CliError::Input { file: path, source },
                other => CliError::Usage { message: other.to_string(), remedy: "exclude files with .dockerignore".to_owned() },
            })?;
        let source = DockerfileSource {
            text: content,
            path: Some(text::name(&file)),
            target,
            arguments,
            secrets,
            ..DockerfileSource::default()
        };
        Ok((
            ClusterBuildRequest { credentials, pull, no_cache, ..ClusterBuildRequest::of(BuildSource::Dockerfile(source)) },
            context,
        ))
    }
}

fn invalid(file: &Path, error: &dockerfile::Error) -> CliError {
    CliError::Usage {
        message: format!("{}:{}: {}", text::name(file), error.line, error.message),
        remedy: "fix that line; docs/guide/dockerfiles.md lists what is supported".to_owned(),
    }
}

/// Reads `DOCKERFILE.dockerignore`, or else the context's `.dockerignore`.
fn ignore(dockerfile: &Path, directory: &Path) -> Result<Ignore, CliError> {
    let files = [dockerfile.with_added_extension("dockerignore"), directory.join(".dockerignore")];
    let Some(file) = files.iter().find(|file| file.exists()) else { return Ok(Ignore::default()) };
    Ignore::parse(&text::read(file, TEXT_BYTES_MAX)?).map_err(|error| invalid(file, &error))
}

fn argument(given: &str) -> Option<(String, String)> {
    match given.split_once('=') {
        Some((name, value)) => Some((name.to_owned(), value.to_owned())),
        None => Some((given.to_owned(), std::env::var(given).ok()?)),
    }
}

/// Reads the value of `--secret`. Errors do not quote it, since it may be the secret itself by mistake.
fn read_secret(given: &str) -> Result<(String, types::Secret), CliError> {
    let usage =
        |message: String| CliError::Usage { message, remedy: "write --secret id=ID,src=FILE or id=ID,env=NAME".to_owned() };
    let (mut id, mut file, mut variable) = (None, None, None);
    for field in given.split(',') {
        match field.split_once('=') {
            Some(("id", value)) => id = Some(value),
            Some(("src" | "source", value)) => file = Some(value),
            Some(("env", value)) => variable = Some(value),
            Some(("type", "file" | "env")) => {}
            _ => return Err(usage("--secret has an unknown option".to_owned())),
        }
    }
    let id = id.ok_or_else(|| usage("--secret has no id".to_owned()))?;
    let bytes = match file {
        Some(file) => text::bytes(Path::new(file), SECRET_BYTES_MAX)?,
        None => {
            let value = std::env::var_os(variable.unwrap_or(id));
            value.ok_or_else(|| usage(format!("the environment variable for the secret {id} is not set")))?.into_vec()
        }
    };
    Ok((id.to_owned(), STANDARD.encode(bytes).into()))
}
