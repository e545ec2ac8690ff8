//! Requests builds from the cluster, for `template build`, `fork`, `run` and `mcp`.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::rules::TEMPLATE_LABEL;
use api::wire::{BuildEvent, BuildSource, Built, ClusterBuildRequest, RegistryCredentials, Terms};
use rootfs::RegistryReference;

use super::error::CliError;
use super::output::printable;
use super::progress::Progress;
use super::push;

pub(super) const SCHEME: &str = "docker://";
/// Time for which a build is retried after its node has failed. By then the cluster has chosen another node.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Verbosity of the build log on stderr.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verbosity {
    /// Steps and their output.
    Log,
    /// A spinner, and warnings.
    Spinner,
    /// Only warnings.
    Quiet,
}

/// Sizes that a fork or a job requests instead of its template's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// RAM in bytes.
    pub memory_bytes: Option<u64>,
    /// Number of virtual CPUs.
    pub vcpus: Option<u64>,
    /// Disk size in bytes.
    pub disk_bytes: Option<u64>,
}

pub(super) fn is_image(source: &str) -> bool {
    source.starts_with(SCHEME)
}

/// Extends the error for an invalid template name, if the name is that of a container image without `docker://`.
pub(super) fn with_image_hint(name: &str, error: String) -> String {
    let url = format!("{SCHEME}{name}");
    let hint = format!("not a valid name for a template; a container image is written {url}");
    if RegistryReference::from_url(&url).is_ok() { hint } else { error }
}

/// Returns the template to fork for a container image or another size. The cluster builds it unless it is cached.
pub(super) async fn prepared(
    client: &Client,
    source: String,
    sizes: Sizes,
    pull: bool,
    tenant: Option<String>,
    verbosity: Verbosity,
) -> Result<String, CliError> {
    let Some(request) = request_for(&source, sizes).await? else { return Ok(source) };
    Ok(run(client, &ClusterBuildRequest { pull, tenant, ..request }, None, verbosity).await?.template)
}

/// Records what the user has named as the source of machines, if `template` is the hidden template that was made from it.
pub(super) fn record_source(terms: &mut Terms, source: &str, template: &str) {
    if source != template {
        terms.labels.insert(TEMPLATE_LABEL.to_owned(), source.to_owned());
    }
}

/// Returns the request that makes a template of an image or of another size, or `None` if `source` can be forked as it is.
pub(super) async fn request_for(source: &str, sizes: Sizes) -> Result<Option<ClusterBuildRequest>, CliError> {
    let (from, credentials) = match is_image(source) {
        true => (BuildSource::Image(source.to_owned()), credentials([source]).await?),
        false if sizes == Sizes::default() => return Ok(None),
        false => (BuildSource::Template(source.to_owned()), BTreeMap::new()),
    };
    let Sizes { memory_bytes, vcpus, disk_bytes } = sizes;
    Ok(Some(ClusterBuildRequest { credentials, memory_bytes, vcpus, disk_bytes, ..ClusterBuildRequest::of(from) }))
}

/// Looks up this user's credentials for the registries of some images, which may lack `docker://`.
pub(super) async fn credentials(
    images: impl IntoIterator<Item = &str>,
) -> Result<BTreeMap<String, RegistryCredentials>, CliError> {
    let mut all = BTreeMap::new();
    for image in images {
        let url = format!("{SCHEME}{}", image.trim_start_matches(SCHEME));
        // The node reports an invalid name, with its line in the Dockerfile.
        let Ok(reference) = RegistryReference::from_url(&url) else { continue };
        if !all.contains_key(reference.registry()) {
            all.extend(push::credentials(&url).await?.map(|found| (reference.registry().to_owned(), found)));
        }
    }
    Ok(all)
}

/// Runs a build. If its node fails, starts it again; the finished steps are then usually in the cache.
pub(super) async fn run(
    client: &Client,
    request: &ClusterBuildRequest,
    context: Option<File>,
    verbosity: Verbosity,
) -> Result<Built, CliError> {
    let (context, mut failing_since) = (context.map(Arc::new), None);
    loop {
        let (mut printer, began) =
            (Printer { verbosity, spinner: None, step: String::new(), is_mid_line: false }, Instant::now());
        let built = client.build(request, context.clone(), |event| printer.print(event)).await;
        printer.end_line();
        let error = match built {
            Ok(built) => return Ok(built),
            Err(error) => error,
        };
        // An attempt that ran for long failed anew.
        let since =
            *failing_since.insert(failing_since.filter(|_| began.elapsed() < RETRY_TIMEOUT).unwrap_or_else(Instant::now));
        if !is_node_failure(&error) || since.elapsed() > RETRY_TIMEOUT {
            return Err(error.into());
        }
        stderr_line!("{}", printable(&format!("warning: the build was interrupted: {error}; retrying")));
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Whether a quota or a full cluster has refused a build.
pub(super) fn lacks_room(error: &CliError) -> bool {
    let codes = [ErrorCode::QuotaExceeded, ErrorCode::NoPlace, ErrorCode::Exhausted];
    matches!(error, CliError::Client(ClientError::Refused { body, .. }) if body.is_one_of(&codes))
}

fn is_node_failure(error: &ClientError) -> bool {
    const CODES: [ErrorCode; 5] =
        [ErrorCode::NoAnswer, ErrorCode::NoQuorum, ErrorCode::OutcomeUnknown, ErrorCode::Stopping, ErrorCode::Unreachable];
    match error {
        ClientError::Lost(_) => true,
        ClientError::Refused { body, .. } => body.is_one_of(&CODES),
        _ => false,
    }
}

struct Printer {
    verbosity: Verbosity,
    spinner: Option<Progress>,
    step: String,
    /// Whether the last output did not end with a newline.
    is_mid_line: bool,
}

impl Printer {
    fn print(&mut self, event: BuildEvent) {
        match (event, self.verbosity) {
            (BuildEvent::Warning(text), _) => {
                self.end_line();
                stderr_line!("warning: {}", printable(&text));
            }
            (_, Verbosity::Quiet) => {}
            (BuildEvent::Step(text), Verbosity::Log) => {
                self.end_line();
                stderr_line!("==> {}", printable(&text));
            }
            (BuildEvent::Step(text), _) => {
                self.spin(text.clone());
                self.step = text;
            }
            (BuildEvent::Progress(text), _) => self.spin(format!("{} {text}", self.step)),
            (BuildEvent::Output(text), Verbosity::Log) if !text.is_empty() => {
                self.spinner = None;
                self.is_mid_line = !text.ends_with(['\n', '\r']);
                // Progress bars redraw their line with a carriage return.
                stderr_text!("{}", printable(&text.replace("\r\n", "\n").replace('\r', "\n")));
            }
            _ => {}
        }
    }

    fn spin(&mut self, text: String) {
        match &self.spinner {
            Some(spinner) => spinner.say(text),
            None => {
                self.end_line();
                self.spinner = Some(Progress::start(text));
            }
        }
    }

    fn end_line(&mut self) {
        self.spinner = None;
        if std::mem::take(&mut self.is_mid_line) {
            stderr_line!();
        }
    }
}
