//! `farfork template push`, `pull` and `key`.

use std::fs::OpenOptions;
use std::io::{IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::wire::{PullRequest, Pulling, PushAnswer, PushRequest, RegistryCredentials, TemplateContent};
use clap::{Args, Subcommand};
use identity::template_key::{KeyError, PublicKey, SigningKey};
use rootfs::{CredentialSource, Credentials, RegistryReference as Reference, RootfsError};
use types::Digest;

use super::error::CliError;
use super::names::full_name;
use super::progress::Progress;
use super::{Context, size, text};

/// Interval at which the state of a pull is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const KEY_FILE_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    Push(Push),
    Pull(Pull),
    /// Create a key for signing templates, or show its public key
    #[command(subcommand, after_help = "Example:\n  farfork template key new release.key")]
    Key(Key),
}

/// Push a template to a container registry, as an OCI artifact
///
/// The node uploads the parts that the repository lacks, with the credentials of `docker login`. Repeat an interrupted push to
/// resume it.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork template push py docker://registry.example/team/templates:py
  farfork template push pandas docker://registry.example/team/templates:pandas --base py --sign release.key")]
pub(super) struct Push {
    /// Name of the template
    #[arg(value_parser = full_name)]
    name: String,
    /// Destination; an existing tag is replaced
    #[arg(value_name = "docker://REGISTRY/REPOSITORY:TAG")]
    to: String,
    /// Sign the template with the private key in this file, which is not sent to the node; may be repeated
    #[arg(long, value_name = "KEY")]
    sign: Vec<PathBuf>,
    /// Share data with this tag of the same repository; may be repeated [default: tags that seem to be related]
    #[arg(long, value_name = "TAG")]
    base: Vec<String>,
    /// Share no data with other tags, so that the artifact contains nothing but this template
    #[arg(long, conflicts_with = "base")]
    standalone: bool,
}

/// Pull a template from a container registry; it can be forked before it has arrived
///
/// The node fetches the data on demand and in the background, with the credentials of `docker login`. `template show` shows
/// how much is missing. Repeat a pull to wait for it, or to give the node new credentials.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork template pull py docker://registry.example/team/templates:py
  farfork template pull py docker://registry.example/team/templates:py --wait")]
pub(super) struct Pull {
    /// Name for the pulled template
    #[arg(value_parser = full_name)]
    name: String,
    /// Source; @DIGEST may replace :TAG
    #[arg(value_name = "docker://REGISTRY/REPOSITORY:TAG")]
    from: String,
    /// Return only when the whole template has arrived
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Key {
    /// Create a private key, and print its public key for `farfork node --template-key`
    #[command(after_help = "Example:\n  farfork template key new release.key")]
    New {
        /// New file for the private key
        file: PathBuf,
    },
    /// Print the public key of a private key
    #[command(after_help = "Example:\n  farfork template key show release.key")]
    Show {
        /// File with the private key; - is standard input
        file: PathBuf,
    },
}

pub(super) async fn run(command: Command, context: &Context) -> Result<(), CliError> {
    match command {
        Command::Push(arguments) => push(arguments, context).await,
        Command::Pull(arguments) => pull(arguments, context).await,
        Command::Key(Key::New { file }) => print_key(create_key(&file)?, context),
        Command::Key(Key::Show { file }) => print_key(read_key(&file)?.public_key(), context),
    }
}

/// Returns the lines of `template show` for a template that is still being pulled. Nodes that cannot pull have none.
pub(super) async fn pull_lines(name: &str, context: &Context) -> String {
    let pulling = context.client.template_content(name).await.ok().and_then(|answer| answer.value.pulling);
    pulling.as_ref().map_or_else(String::new, describe_pull)
}

async fn push(arguments: Push, context: &Context) -> Result<(), CliError> {
    let Push { name, to, sign, base, standalone } = arguments;
    let keys = sign.iter().map(|file| read_key(file)).collect::<Result<Vec<SigningKey>, CliError>>()?;
    let credentials = credentials(&to).await?;
    let mut signatures = Vec::new();
    if !keys.is_empty() {
        let digest = context.client.template_content(&name).await?.value.digest.parse::<Digest>();
        let digest = digest
            .map_err(|error| api::client::ClientError::Parsed { status: hyper::StatusCode::OK, why: error.to_string() })?;
        signatures.extend(keys.iter().map(|key| key.sign(digest).to_string()));
    }
    let bases = (standalone || !base.is_empty()).then_some(base);
    let progress = Progress::start(format!("pushing {name}"));
    let answer = context.client.push_template(&name, &PushRequest { to, credentials, signatures, bases }).await?;
    drop(progress);
    let PushAnswer { name, reference, total_bytes, uploaded_bytes } = &answer.value;
    let (total, uploaded) = (size::bytes(*total_bytes), size::bytes(*uploaded_bytes));
    context
        .output
        .answer(&answer.raw, || format!("template  {name}\npushed    {reference}\nsize      {total}\nuploaded  {uploaded}\n"))
}

async fn pull(arguments: Pull, context: &Context) -> Result<(), CliError> {
    let Pull { name, from, wait } = arguments;
    let request = PullRequest { credentials: credentials(&from).await?, from, wait };
    let progress = Progress::start(format!("pulling {name}"));
    let post = context.client.pull_template(&name, &request);
    tokio::pin!(post);
    let answer = loop {
        tokio::select! {
            answer = &mut post => break answer?,
            () = tokio::time::sleep(POLL_INTERVAL), if wait && std::io::stderr().is_terminal() => {
                // Ignore errors: the state is only for display.
                let content = context.client.template_content(&name).await.ok();
                if let Some(pulling) = content.and_then(|answer| answer.value.pulling) {
                    progress.say(format!("pulling {name}: {} left", size::bytes(pulling.missing_bytes)));
                }
            }
        }
    };
    drop(progress);
    let TemplateContent { name, digest, pulling } = &answer.value;
    let state = pulling.as_ref().map_or_else(String::new, describe_pull);
    context.output.answer(&answer.raw, || format!("template  {name}\ndigest    {digest}\n{state}"))
}

fn describe_pull(pulling: &Pulling) -> String {
    let failure = pulling.error.as_ref().map_or_else(String::new, |error| format!("retrying  {error}\n"));
    format!("pulling   {} left from {}\n{failure}", size::bytes(pulling.missing_bytes), pulling.from)
}

/// Validates a reference, and looks up this user's credentials for its registry.
pub(super) async fn credentials(reference: &str) -> Result<Option<RegistryCredentials>, CliError> {
    let reference = Reference::from_url(reference).map_err(RootfsError::from)?;
    // A credential helper may wait for a passphrase.
    let found = tokio::task::spawn_blocking(move || CredentialSource::of_user().find(&reference)).await;
    let found = found.map_err(|error| CliError::Runtime(std::io::Error::other(error)))?.map_err(RootfsError::from)?;
    Ok(found.map(|found| match found {
        Credentials::Password { user, password } => RegistryCredentials { user: Some(user), secret: password },
        Credentials::Identity(token) => RegistryCredentials { user: None, secret: token },
    }))
}

fn create_key(file: &Path) -> Result<PublicKey, CliError> {
    let pem = SigningKey::generate_pem().map_err(|error| unusable(file, error))?;
    let key = SigningKey::from_pem(pem.expose().as_bytes()).map_err(|error| unusable(file, error))?;
    let failed = |source| CliError::Write { file: file.to_owned(), source };
    let mut new = match OpenOptions::new().write(true).create_new(true).mode(0o600).open(file) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
            return Err(CliError::Usage {
                message: format!("{} already exists", file.display()),
                remedy: "choose another file; `farfork template key show FILE` prints the public key of an existing one"
                    .to_owned(),
            });
        }
        opened => opened.map_err(failed)?,
    };
    if let Err(error) = new.write_all(pem.expose().as_bytes()).and_then(|()| new.sync_all()) {
        // Ignore a failure to remove the partial file: the first error is the one to report.
        let _ = std::fs::remove_file(file);
        return Err(failed(error));
    }
    Ok(key.public_key())
}

fn read_key(file: &Path) -> Result<SigningKey, CliError> {
    SigningKey::from_pem(&text::bytes(file, KEY_FILE_BYTES_MAX)?).map_err(|error| unusable(file, error))
}

fn unusable(file: &Path, error: KeyError) -> CliError {
    CliError::Usage { message: format!("{}: {error}", text::name(file)), remedy: error.remedy().to_owned() }
}

fn print_key(key: PublicKey, context: &Context) -> Result<(), CliError> {
    let raw = serde_json::json!({ "public_key": key.to_string() }).to_string();
    context.output.answer(raw.as_bytes(), || format!("{key}\n"))
}
