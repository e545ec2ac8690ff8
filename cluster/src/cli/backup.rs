//! `farfork backup` and `farfork restore`. A node makes and restores backups; this process lists, verifies and prunes them by itself.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ::backup::{BackupError, ListedObject, Pruned, Repository, Stored, Verifier, passphrase_of};
use api::ErrorCode;
use api::wire::{
    Backup, BackupAnswer, BackupLocation, BackupProblem, BackupRequest, RestoreAnswer, RestoreRequest, RestoredObject,
};
use clap::{Args, Subcommand};
use membership::ServiceError;
use serde::Serialize;
use serde_json::json;
use types::Secret;
use uuid::Uuid;

use super::error::{CliError, CommandError};
use super::output::{Output, one_line, or_dash, short, table};
use super::progress::Progress;
use super::{Context, paths, size, text};

/// Maximum size of a file with a passphrase, in bytes.
const PASSPHRASE_FILE_BYTES_MAX: usize = 1024;
/// Kinds of objects that grant access, and may have been removed on purpose. A restore names each one that it brings back.
const ACCESS_KINDS: [&str; 3] = ["user", "secret", "quota"];
/// Label of a backup that does not count towards `--keep`.
const UNCOUNTED: &str = "kept, but not counted";

/// Back up the cluster to a directory or an S3 bucket, or list, verify and prune backups
///
/// A backup has running and paused machines, templates, tags, snapshots, checkpoints, volumes, the results of
/// finished jobs, users, quotas, claims and secrets. Only data that the destination lacks is written, so an interrupted backup is
/// continued by the next one. Run it on the host of a voter. Exits with 5 if the backup lacks an object, or if --keep
/// could not be carried out.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
Examples:
  farfork backup /mnt/backups --keep 7
  farfork backup s3://backups/farfork
  farfork backup ls /mnt/backups
  farfork backup verify /mnt/backups
  farfork backup prune /mnt/backups --keep 3"
)]
pub(super) struct Arguments {
    #[command(subcommand)]
    pub(super) command: Option<Command>,
    /// Directory on this host, or s3://BUCKET/PREFIX, which is reached with the AWS_* variables of this command, or else of the node
    #[arg(value_name = "DEST", required = true, value_parser = location)]
    destination: Option<String>,
    /// Verify and heal the new backup, then remove this cluster's backups before its newest N complete and sound ones [default: keep all]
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
    /// With a passphrase, also checks that it decrypts them. Damage is marked, so that the next backup heals it.
    /// Exits with 4 if a backup is damaged.
    #[command(after_help = "Example:\n  farfork backup verify /mnt/backups --passphrase-file /etc/farfork/ca-passphrase")]
    Verify {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        passphrase: PassphraseArgument,
    },
    /// Remove backups, and free their data; needs no node
    ///
    /// Works on a full disk. Exits with 5 if some data could not be freed.
    #[command(after_help = "Example:\n  farfork backup rm /mnt/backups 9c41e07b")]
    Rm {
        /// The directory or s3://BUCKET/PREFIX that `farfork backup` was given
        #[arg(value_name = "DEST", value_parser = location)]
        url: String,
        /// The backups: their IDs, or the last 4 or more digits
        #[arg(value_name = "ID", required = true)]
        ids: Vec<String>,
        /// Remove them even if their cluster is left without a complete and sound backup
        #[arg(long)]
        force: bool,
    },
    /// Free the data that no backup needs, without making a backup; needs no node
    ///
    /// Works on a full disk. Exits with 5 if some data could not be freed, or if --keep finds no complete and sound backup.
    #[command(after_help = "Examples:\n  farfork backup prune /mnt/backups\n  farfork backup prune /mnt/backups --keep 3")]
    Prune {
        /// The directory or s3://BUCKET/PREFIX that `farfork backup` was given
        #[arg(value_name = "DEST", value_parser = location)]
        url: String,
        /// First remove each cluster's backups before its newest N complete and sound ones [default: keep all]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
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
/// while it runs. Run it on the host of a voter. Exits with 5 if an object could not be restored completely, or if one
/// that --only names was skipped.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork restore /mnt/backups --passphrase-file old-ca-passphrase --take-over
  farfork restore s3://backups/farfork --tenant team-7 --dry-run
  farfork restore /mnt/backups --backup 9c41e07b --only volume:data --as data-monday")]
pub(super) struct RestoreArguments {
    #[command(flatten)]
    source: Source,
    /// Restore only this tenant's objects, users and quota
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Restore only the object with this name or ID, and what it needs; may be repeated. A machine includes its checkpoints
    #[arg(long, value_name = "[KIND:]NAME")]
    only: Vec<String>,
    /// Restore the one template, volume or paused machine that --only chooses under this name. A machine keeps its ID
    #[arg(long = "as", value_name = "NAME", requires = "only")]
    new_name: Option<String>,
    /// List what would be restored, and verify its data, without changing the cluster
    #[arg(long)]
    dry_run: bool,
    /// Allow the paused machines to be resumed. Give it only once the earlier cluster can no longer resume them
    #[arg(long)]
    take_over: bool,
    /// If the passphrase is lost, restore what is not encrypted: templates, tags and volumes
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
    /// File with the passphrase that encrypts the backup's secrets, users, jobs and CA; `-` reads standard input [default: the node's CA passphrase]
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
    let BackupAnswer { backup, written_bytes, removed, uncounted, freed_bytes, warning, retention_failed } = &answer.value;
    let printed = context.output.answer(&answer.raw, || {
        let mut text =
            format!("backup {}: {}; wrote {}\n", short(&backup.id), counts(&backup.objects), size::bytes(*written_bytes));
        if !removed.is_empty() {
            text += &format!("earlier backups removed: {}; freed {}\n", removed.len(), size::bytes(*freed_bytes));
        }
        text + &problems(UNCOUNTED, uncounted) + &problems("missing", &backup.missing)
    });
    warning.iter().for_each(|warning| stderr_line!("warning: {}", one_line(warning)));
    finish(printed, backup.missing.is_empty() && !retention_failed)
}

pub(super) async fn restore(arguments: RestoreArguments, context: &Context) -> Result<ExitCode, CliError> {
    let RestoreArguments {
        source: Source { url, backup },
        tenant,
        only,
        new_name,
        dry_run,
        take_over,
        no_passphrase,
        passphrase,
    } = arguments;
    let request =
        RestoreRequest { from: passphrase.with(url)?, backup, tenant, only, take_over, no_passphrase, new_name, dry_run };
    let progress = Progress::start(if dry_run { "verifying" } else { "restoring" }.to_owned());
    let answer = context.client.restore(&request).await?;
    drop(progress);
    let RestoreAnswer { backup, restored, unchanged, skipped, failed, held, objects, named_skipped, .. } = &answer.value;
    let printed = context.output.answer(&answer.raw, || {
        let label = if dry_run { "would restore" } else { "restored" };
        let mut text = format!("{label} from backup {}: {}\n", short(backup), counts(restored));
        for RestoredObject { kind, name, detail } in objects {
            if let Some(machine) = detail.as_ref().filter(|_| kind == "checkpoint" && !dry_run) {
                text += &format!("restored a machine that was running; start it with: farfork rollback {machine} {name}\n");
            } else if dry_run || ACCESS_KINDS.contains(&kind.as_str()) {
                let detail = detail.as_ref().map(|detail| format!(" ({detail})")).unwrap_or_default();
                text += &format!("{label}: {}\n", one_line(&format!("{kind} {name}{detail}")));
            }
        }

        if *unchanged > 0 {
            text += &format!("already in the cluster: {unchanged}\n");
        }
        if !held.is_empty() {
            let advice = "once the earlier cluster is gone for good, repeat this command with --take-over";
            text += &format!("paused machines that cannot be resumed yet: {}; {advice}\n", held.len());
        }
        text + &problems("skipped", skipped) + &problems("failed", failed)
    });

    if *named_skipped > 0 && skipped.iter().any(|object| matches!(object.kind.as_str(), "template" | "tag" | "volume")) {
        stderr_line!("hint: to get the backup's version beside the cluster's, give --as with a name that is free");
    }
    finish(printed, failed.is_empty() && *named_skipped == 0)
}

/// A partial result decides the exit code even if nobody reads the output.
fn finish(printed: Result<(), CliError>, is_complete: bool) -> Result<ExitCode, CliError> {
    if is_complete { printed.map(|()| types::ExitCode::Ok.into()) } else { Ok(types::ExitCode::Partial.into()) }
}

/// Runs a subcommand that needs no node.
pub(super) fn run_offline(command: Command, output: Output) -> Result<ExitCode, CliError> {
    let url = match &command {
        Command::Ls(source) | Command::Verify { source, .. } | Command::Ca { source, .. } => &source.url,
        Command::Rm { url, .. } | Command::Prune { url, .. } => url,
    };
    let repository = Repository::open(url, &BTreeMap::new())?;
    match &command {
        Command::Ls(Source { backup: Some(id), .. }) => {
            let manifest = repository.find(Some(id))?;
            let objects = manifest.list();
            let missing = manifest.describe().missing;
            let raw = json!({ "objects": objects, "missing": missing }).to_string();
            output.answer(raw.as_bytes(), || {
                stderr_text!("{}", problems("missing", &missing));
                let rows = objects.into_iter().map(|ListedObject { kind, name, machine }| [kind, name, or_dash(machine)]);
                table(["KIND", "NAME", "MACHINE"], &[], rows.collect())
            })?;
        }
        Command::Ls(_) => {
            let rows = repository.backups()?.map(|stored| Ok(row(&stored?))).collect::<Result<Vec<Row>, BackupError>>()?;
            output.answer(json!({ "backups": rows }).to_string().as_bytes(), || list(&rows))?;
        }
        Command::Verify { source, passphrase } => verify(&repository, source, passphrase, output)?,
        Command::Rm { ids, force, .. } => return prune(output, || ::backup::remove(&repository, ids, *force)),
        Command::Prune { keep, .. } => return prune(output, || ::backup::prune(&repository, *keep)),
        Command::Ca { source, directory, passphrase } => {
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

/// Runs a removal, and prints its result.
fn prune(output: Output, run: impl FnOnce() -> Result<Pruned, BackupError>) -> Result<ExitCode, CliError> {
    let progress = Progress::start("pruning".to_owned());
    let Pruned { removed, uncounted, freed_bytes, failure } = run()?;
    drop(progress);

    let warning = failure.map(|error| error.with_remedy());
    let raw = json!({ "removed": removed, "uncounted": uncounted, "freed_bytes": freed_bytes, "warning": warning });
    let printed = output.answer(raw.to_string().as_bytes(), || {
        format!("backups removed: {}; freed {}\n{}", removed.len(), size::bytes(freed_bytes), problems(UNCOUNTED, &uncounted))
    });
    if let Some(warning) = &warning {
        stderr_line!("warning: {}", one_line(warning));
    }
    finish(printed, warning.is_none())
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
    let rows: Result<Vec<Row>, BackupError> = match &source.backup {
        Some(id) => repository
            .find(Some(id))
            .and_then(|of| check(Stored { id: of.describe().id, manifest: Ok(of) }))
            .map(|row| vec![row]),
        None => repository.backups()?.map(|stored| check(stored?)).collect(),
    };
    let is_marked = repository.remember_damage();
    let rows = rows?;
    drop(progress);

    if rows.is_empty() {
        return Err(BackupError::Empty(source.url.clone()).into());
    }
    let read_bytes = verifier.read_bytes();
    let printed = output.answer(json!({ "backups": rows, "read_bytes": read_bytes }).to_string().as_bytes(), || {
        let details = rows.iter().map(|row| {
            let id = short(&row.id);
            let missing = row.backup.as_ref().map(|backup| problems(&format!("missing in {id}"), &backup.missing));
            missing.unwrap_or_default() + &problems(&format!("damaged in {id}"), &row.damaged)
        });
        format!("{}{}verified {}\n", list(&rows), details.collect::<String>(), size::bytes(read_bytes))
    });
    match rows.iter().filter(|row| row.error.is_some() || !row.damaged.is_empty()).count() {
        0 => printed,
        count => {
            let message = format!("{count} of the backups cannot be restored completely");
            let remedy = if rows.iter().all(|row| row.damaged.is_empty()) {
                "check the passphrase if you gave one; a damaged manifest cannot be healed, so make a new backup"
            } else if is_marked {
                "back up to this destination again, which heals all data that the cluster still has; without a cluster, \
                 `farfork backup prune SOURCE` rebuilds lost indexes"
            } else {
                "the damage could not be marked: repeat this command with permission to write, and the next backup heals it"
            };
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
        let missing = (!missing.is_empty()).then(|| format!("lacks {}", missing.len()));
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
