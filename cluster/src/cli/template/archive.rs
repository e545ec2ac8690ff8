//! `farfork template export` and `farfork template import`, and the files of exported volumes.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use api::ErrorCode;
use api::client::{BodyStream, ClientError, Parsed};
use api::wire::Template;

use crate::cli::destination::ArchiveWriter;
use crate::cli::error::CliError;
use crate::cli::output::print;
use crate::cli::progress::Progress;
use crate::cli::{Context, upload};

pub(super) async fn export(name: &str, file: &Path, context: &Context) -> Result<(), CliError> {
    let exported = download(name, file, context.client.export_template(name)).await;
    // Once the response has begun, the node can report a failure only by closing the connection. Ask it for the cause.
    if matches!(exported, Err(CliError::Client(ClientError::Lost(_))))
        && let Some(damage) = context.client.template(name).await.ok().and_then(|answer| answer.value.damage)
    {
        let message = format!("the export is incomplete, because template {name} is damaged: {damage}");
        let remedy = "run `farfork store scrub` while a node with another copy is up, or build the template again";
        return Err(CliError::refused(ErrorCode::BadImage.as_str(), message, remedy));
    }
    exported
}

/// Writes the response to an export to a file, or to standard output for `-`.
pub(in crate::cli) async fn download(
    name: &str,
    file: &Path,
    request: impl Future<Output = Result<BodyStream, ClientError>>,
) -> Result<(), CliError> {
    if file == Path::new("-") {
        return request.await?.try_for_each(print).await;
    }
    let mut archive = ArchiveWriter::create(file)?;
    let _progress = Progress::start(format!("exporting {name}"));
    request.await?.try_for_each(|bytes| archive.append(bytes)).await?;
    archive.finish()
}

pub(super) async fn import(name: &str, file: PathBuf, context: &Context) -> Result<Parsed<Template>, CliError> {
    let (pieces, _progress) = (read(file)?, Progress::start(format!("importing {name}")));
    Ok(context.client.import_template(name, pieces).await?)
}

/// Streams a file, or standard input for `-`.
pub(in crate::cli) fn read(
    file: PathBuf,
) -> Result<tokio::sync::mpsc::Receiver<std::io::Result<hyper::body::Bytes>>, CliError> {
    let mut input: Box<dyn Read + Send> = if file == Path::new("-") {
        Box::new(std::io::stdin())
    } else if file.is_dir() {
        return Err(CliError::Input { file, source: std::io::ErrorKind::IsADirectory.into() });
    } else {
        Box::new(File::open(&file).map_err(|source| CliError::Input { file: file.clone(), source })?)
    };
    Ok(upload::stream(move |body| std::io::copy(&mut input, body).map(drop)))
}
