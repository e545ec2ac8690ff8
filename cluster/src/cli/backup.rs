//! `farfork backup` and `farfork restore`. A node makes and restores backups; this process lists and verifies them by itself.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ::backup::{BackupError, Repository, Stored, Verifier, passphrase_of};
use api::ErrorCode;
use api::wire::{Backup, BackupAnswer, BackupLocation, BackupProblem, BackupRequest, RestoreAnswer, RestoreRequest};
use clap::{Args, Subcommand};
use membership::ServiceError;
use serde::Serialize;
use serde_json::json;
use types::Secret;
use uuid::Uuid;

use super::error::{CliError, CommandError};
use super::output::{Output, one_line, short, table};
use super::progress::Progress;
use super::{Context, paths, size, text};

/// Maximum size of a file with a passphrase, in bytes.
const PASSPHRASE_FILE_BYTES_MAX: usize = 1024;

/// Back up the cluster to a directory or an S3 bucket, or list and verify backups
///
/// A backup has everything but running machines: templates, tags, snapshots, checkpoints, paused machines, volumes, the results of
/// finished jobs, users, quotas, claims and secrets. Only data that the destination lacks is written, so an interrupted backup is
/// continued by the next one. Run it on the host of a voter. Exits with 5 if the backup lacks an object.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
Examples:
  farfork backup /mnt/backups --keep 7
  farfork backup s3://backups/farfork
  farfork backup ls /mnt/backups
  farfork backup verify /mnt/backups"
)]
pub(super) struct Arguments {
    #[command(subcommand)]
    pub(super) command: Option<Command>,
    /// Directory on this host, or s3://BUCKET/PREFIX, which is reached with the AWS_* variables of this command, or else of the node
    #[arg(value_name = "DEST", required = true, value_parser = location)]
    destination: Option<String>,
    /// Afterwards, remove all but the newest N backups of this cluster, and free their data [default: keep all]
    #[arg(long, env = "FARFORK_BACKUP_KEEP", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    #[command(flatten)]
    passphrase: PassphraseArgument,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List backups, or the objects of one; needs no node
    #[command(
        after_help = "Examples:\n  farfork backup ls /mnt/backups\n  farfork backup ls s3://backups/farfork --backup 9c41e07b"
    )]
    Ls(Source),
    /// Read all data of the backups, and name what is damaged; needs no node
    ///
    /// With a passphrase, also checks that it decrypts them. Exits with 4 if a backup is damaged.
    #[command(after_help = "Example:\n  farfork backup verify /mnt/backups --passphrase-file /etc/farfork/ca-passphrase")]
    Verify {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        passphrase: PassphraseArgument,
    },
    /// Write the CA of a backup's cluster to ca.pem and ca.sealed in a directory, for a voter that has lost them; needs no node
    #[command(after_help = "Example:\n  farfork backup ca /mnt/backups /var/lib/farfork")]
    Ca {
        #[command(flatten)]
        source: Source,
        /// Directory for the two files, which are not replaced. The key is encrypted under the backup's passphrase
        directory: PathBuf,
        #[command(flatten)]
        passphrase: PassphraseArgument,
    },
}

/// Restore a backup into this cluster
///
/// Nothing that the cluster has is replaced, so the command can be repeated, also after an interruption. Templates can be forked
/// while it runs. Run it on the host of a voter. Exits with 5 if an object could not be restored.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork restore /mnt/backups --passphrase-file old-ca-passphrase --take-over
  farfork restore s3://backups/farfork --tenant team-7
  farfork restore /mnt/backups --backup 9c41e07b --only volume:data")]
pub(super) struct RestoreArguments {
    #[command(flatten)]
    source: Source,
    /// Restore only this tenant's objects, users and quota
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Restore only the object with this name or ID, and what it needs; may be repeated. A machine's ID includes its checkpoints
    #[arg(long, value_name = "[KIND:]NAME")]
    only: Vec<String>,
    /// Allow the paused machines to be resumed. Give it only once the earlier cluster can no longer resume them
    #[arg(long)]
    take_over: bool,
    /// If the passphrase is lost, restore what is not encrypted: templates, tags, volumes and the results of jobs
    #[arg(long, conflicts_with = "passphrase_file")]
    no_passphrase: bool,
    #[command(flatten)]
    passphrase: PassphraseArgument,
}

#[derive(Debug, Args)]
pub(super) struct Source {
    /// The directory or s3://BUCKET/PREFIX that `farfork backup` was given
    #[arg(value_name = "SOURCE", value_parser = location)]
    url: String,
    /// One backup: its ID, or the last 4 or more digits [default: the newest; for ls and verify, all]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct PassphraseArgument {
    /// File with the passphrase that encrypts the backup's secrets, users and CA; `-` reads standard input [default: the node's CA passphrase]
    #[arg(long, env = "FARFORK_BACKUP_PASSPHRASE_FILE", value_name = "PATH")]
    passphrase_file: Option<PathBuf>,
}

/// A backup in the output of `ls` and `verify`.
#[derive(Serialize)]
struct Row {
    id: Uuid,
    /// Missing if its manifest is unusable.
    #[serde(flatten)]
    backup: Option<Details>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    damaged: Vec<BackupProblem>,
}

#[derive(Serialize)]
struct Details {
    created_unix_ms: u64,
    cluster: String,
    objects: BTreeMap<String, u64>,
    missing: Vec<BackupProblem>,
}

impl CommandError for BackupError {
    fn code(&self) -> &'static str {
        ServiceError::code(self).as_str()
    }

    fn remedy(&self) -> String {
        ServiceError::remedy(self).to_owned()
    }

    fn exit_code(&self) -> types::ExitCode {
        types::ExitCode::Refused
    }
}

/// Returns the URL of a bucket, or the absolute path of a directory.
fn location(text: &str) -> Result<String, String> {
    if text.starts_with("s3://") {
        return text.parse::<bucket::BucketUrl>().map(|url| url.to_string()).map_err(|error| error.to_string());
    }
    if text.contains("://") || text.to_ascii_lowercase().starts_with("s3:") {
        return Err("it must be a directory, or begin with s3://".to_owned());
    }
    let path = std::path::absolute(text).map_err(|error| error.to_string())?;
    path.into_os_string().into_string().map_err(|_| "the path is not valid UTF-8".to_owned())
}

impl PassphraseArgument {
    fn read(&self) -> Result<Option<Secret>, CliError> {
        self.passphrase_file.as_ref().map(|file| Ok(text::read(file, PASSPHRASE_FILE_BYTES_MAX)?.into())).transpose()
    }

    /// Describes a location for the node. It uses this command's variables only if they say how to reach a bucket.
    fn with(&self, url: String) -> Result<BackupLocation, CliError> {
        let mut variables: BTreeMap<String, Secret> = match url.parse() {
            Ok(bucket) => bucket::Settings::from_env(bucket).variables.into_iter().collect(),
            Err(_) => BTreeMap::new(),
        };
        if !variables.keys().any(|name| name == "AWS_ACCESS_KEY_ID" || name == "AWS_REGION" || name.starts_with("AWS_ENDPOINT"))
        {
            variables.clear();
        }
        Ok(BackupLocation { url, variables, passphrase: self.read()? })
    }
}

pub(super) async fn create(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let to = arguments.passphrase.with(arguments.destination.expect("it is required without a subcommand"))?;
    let progress = Progress::start("backing up".to_owned());
    let answer = context.client.back_up(&BackupRequest { to, keep: arguments.keep }).await?;
    drop(progress);
    let BackupAnswer { backup, written_bytes, removed, freed_bytes, warning } = &answer.value;
    let printed = context.output.answer(&answer.raw, || {
        let mut text =
            format!("backup {}: {}; wrote {}\n", short(&backup.id), counts(&backup.objects), size::bytes(*written_bytes));
        if !removed.is_empty() {
            text += &format!("earlier backups removed: {}; freed {}\n", removed.len(), size::bytes(*freed_bytes));
        }
        text + &problems("missing", &backup.missing)
    });
    warning.iter().for_each(|warning| eprintln!("warning: {}", one_line(warning)));
    finish(printed, backup.missing.is_empty())
}

pub(super) async fn restore(arguments: RestoreArguments, context: &Context) -> Result<ExitCode, CliError> {
    let RestoreArguments { source: Source { url, backup }, tenant, only, take_over, no_passphrase, passphrase } = arguments;
    let request = RestoreRequest { from: passphrase.with(url)?, backup, tenant, only, take_over, no_passphrase };
    let progress = Progress::start("restoring".to_owned());
    let answer = context.client.restore(&request).await?;
    drop(progress);
    let RestoreAnswer { backup, restored, unchanged, skipped, failed, held } = &answer.value;
    let printed = context.output.answer(&answer.raw, || {
        let mut text = format!("restored from backup {}: {}\n", short(backup), counts(restored));
        if *unchanged > 0 {
            text += &format!("already in the cluster: {unchanged}\n");
        }
        if !held.is_empty() {
            let advice = "once the earlier cluster is gone for good, repeat this command with --take-over";
            text += &format!("paused machines that cannot be resumed yet: {}; {advice}\n", held.len());
        }
        text + &problems("skipped", skipped) + &problems("failed", failed)
    });
    finish(printed, failed.is_empty())
}

/// A partial result decides the exit code even if nobody reads the output.
fn finish(printed: Result<(), CliError>, is_complete: bool) -> Result<ExitCode, CliError> {
    if is_complete { printed.map(|()| types::ExitCode::Ok.into()) } else { Ok(types::ExitCode::Partial.into()) }
}

/// Runs a subcommand that needs no node.
pub(super) fn run_offline(command: Command, output: Output) -> Result<ExitCode, CliError> {
    let (Command::Ls(source) | Command::Verify { source, .. } | Command::Ca { source, .. }) = &command;
    let repository = Repository::open(&source.url, &BTreeMap::new())?;
    match &command {
        Command::Ls(Source { backup: Some(id), .. }) => {
            let manifest = repository.find(Some(id))?;
            let objects: Vec<_> = manifest.names().map(|(kind, name)| json!({ "kind": kind, "name": name })).collect();
            let rows = || manifest.names().map(|(kind, name)| [kind, name.to_owned()]).collect();
            output.answer(json!({ "objects": objects }).to_string().as_bytes(), || table(["KIND", "NAME"], &[], rows()))?;
        }
        Command::Ls(_) => {
            let rows = repository.backups()?.map(|stored| Ok(row(&stored?))).collect::<Result<Vec<Row>, BackupError>>()?;
            output.answer(json!({ "backups": rows }).to_string().as_bytes(), || list(&rows))?;
        }
        Command::Verify { passphrase, .. } => verify(&repository, source, passphrase, output)?,
        Command::Ca { directory, passphrase, .. } => {
            let passphrase = match passphrase.read()? {
                Some(text) => text,
                None => text::read(&paths::passphrase()?, PASSPHRASE_FILE_BYTES_MAX)?.into(),
            };
            let files = repository.find(source.backup.as_deref())?.authority(&passphrase_of(&passphrase)?)?;
            write_new(&directory.join("ca.pem"), files.certificate.as_bytes())?;
            write_new(&directory.join("ca.sealed"), &files.sealed_key)?;
            let said = || format!("ca.pem and ca.sealed are in {}\n", directory.display());
            output.answer(json!({ "directory": directory.to_string_lossy() }).to_string().as_bytes(), said)?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

/// Creates a private file. One with the same content may exist.
fn write_new(file: &Path, bytes: &[u8]) -> Result<(), CliError> {
    if std::fs::read(file).is_ok_and(|existing| existing == bytes) {
        return Ok(());
    }
    let created = std::fs::File::options().write(true).create_new(true).mode(0o600).open(file);
    created.and_then(|mut file| std::io::Write::write_all(&mut file, bytes).and_then(|()| file.sync_all())).map_err(|error| {
        let message = format!("cannot create {}: {error}", file.display());
        CliError::Usage { message, remedy: "give an existing directory that lacks the file".to_owned() }
    })
}

fn verify(repository: &Repository, source: &Source, passphrase: &PassphraseArgument, output: Output) -> Result<(), CliError> {
    let passphrase = passphrase.read()?.as_ref().map(passphrase_of).transpose()?;
    let (progress, mut verifier) = (Progress::start("verifying".to_owned()), Verifier::new(repository));
    let mut check = |stored: Stored| -> Result<Row, BackupError> {
        let Ok(manifest) = &stored.manifest else { return Ok(row(&stored)) };
        let error = passphrase.as_ref().and_then(|of| manifest.check_passphrase(of).err()).map(|error| error.to_string());
        Ok(Row { damaged: verifier.verify(manifest)?, error, ..row(&stored) })
    };
    let rows: Vec<Row> = match &source.backup {
        Some(id) => repository
            .find(Some(id))
            .and_then(|of| check(Stored { id: of.describe().id, manifest: Ok(of) }))
            .map(|row| vec![row]),
        None => repository.backups()?.map(|stored| check(stored?)).collect(),
    }?;
    drop(progress);
    if rows.is_empty() {
        return Err(BackupError::Empty(source.url.clone()).into());
    }
    let read_bytes = verifier.read_bytes();
    let printed = output.answer(json!({ "backups": rows, "read_bytes": read_bytes }).to_string().as_bytes(), || {
        let details = rows.iter().map(|row| problems(&format!("damaged in {}", short(&row.id)), &row.damaged));
        format!("{}{}verified {}\n", list(&rows), details.collect::<String>(), size::bytes(read_bytes))
    });
    match rows.iter().filter(|row| row.error.is_some() || !row.damaged.is_empty()).count() {
        0 => printed,
        count => {
            let message = format!("{count} of the backups cannot be restored completely");
            let remedy = "back up to a new destination now: later backups in this one would share damaged data";
            Err(CliError::refused(ErrorCode::BadImage.as_str(), message, remedy))
        }
    }
}

fn row(Stored { id, manifest }: &Stored) -> Row {
    let details =
        |Backup { created_unix_ms, cluster, objects, missing, .. }| Details { created_unix_ms, cluster, objects, missing };
    let (backup, error) = (manifest.as_ref().ok().map(|of| details(of.describe())), manifest.as_ref().err());
    Row { id: *id, backup, error: error.map(ToString::to_string), damaged: Vec::new() }
}

fn list(rows: &[Row]) -> String {
    let now = identity::clock::wall();
    let cells = |Row { id, backup, error, .. }: &Row| {
        let Some(Details { created_unix_ms, cluster, objects, missing }) = backup else {
            return [short(id), "-".to_owned(), "-".to_owned(), error.clone().unwrap_or_default()];
        };
        let missing = Some(format!("lacks {}", missing.len())).filter(|_| !missing.is_empty());
        let contents: Vec<String> = [counts(objects)].into_iter().chain(missing).chain(error.clone()).collect();
        [short(id), size::age(*created_unix_ms, now), cluster.clone(), contents.join("; ")]
    };
    table(["ID", "AGE", "CLUSTER", "OBJECTS"], &[], rows.iter().map(cells).collect())
}

fn counts(objects: &BTreeMap<String, u64>) -> String {
    let each: Vec<String> = objects.iter().map(|(kind, count)| one_line(&format!("{kind} {count}"))).collect();
    if each.is_empty() { "nothing".to_owned() } else { each.join(", ") }
}

fn problems(label: &str, problems: &[BackupProblem]) -> String {
    problems.iter().fold(String::new(), |mut text, BackupProblem { kind, name, cause }| {
        writeln!(text, "{label}: {}", one_line(&format!("{kind} {name}: {cause}"))).expect("a string can be written to");
        text
    })
}
