//! `farfork volume`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use agent::archive::{Accepts, Omission, write_copy};
use api::client::Parsed;
use api::wire::{AttachVolumesRequest, CreateVolumeQuery, DetachVolumesRequest, Machine, Volume, VolumeMount, VolumeWriter};
use clap::{Args, Subcommand};

use super::error::CliError;
use super::names::{full_name, machine};
use super::output::{one_line, or_dash, short, shown_as, table};
use super::progress::Progress;
use super::template::archive;
use super::{Context, size, upload};

/// First bytes of the file that `volume export` writes.
const EXPORT_MAGIC: &[u8] = b"ffimage\x1a";

/// The input of `volume create` is an export.
#[derive(Debug, thiserror::Error)]
#[error("--from needs a directory or a tar archive, but this file was exported by farfork")]
struct IsExport;

/// Create, attach, list, export and remove volumes
///
/// A volume is a file system in the cluster's store. Machines on any node mount it with `--volume`, and read it on demand.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork volume create data --from ./data
  farfork run base -n 100 --volume data:/data:ro -- ls /data
  farfork volume create home --size 20GiB
  farfork fork base --volume home:/home/user     # what it writes outlives it")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a volume, empty or with a copy of some files
    #[command(after_help = "Examples:\n  farfork volume create data --from ./data\n  farfork volume create cache --size 50GiB")]
    Create {
        /// Name of the volume
        #[arg(value_parser = full_name)]
        name: String,
        /// Directory or tar archive to copy, with owners and permissions; `-` reads an archive from standard input
        #[arg(long, value_name = "PATH")]
        from: Option<PathBuf>,
        /// Size of the file system, from 16MiB to 256GiB. Free space costs nothing [default: twice the files, at least 10GiB]
        #[arg(long, value_name = "SIZE", value_parser = size::parse)]
        size: Option<u64>,
    },
    /// Mount volumes in a running machine
    ///
    /// Either all are mounted, or none. Programs that already use a covered directory are not restarted.
    #[command(
        after_help = "Examples:\n  farfork volume attach a data:/data:ro\n  farfork volume attach a db:/var/lib/db --fill"
    )]
    Attach {
        /// Name or ID of the machine
        #[arg(value_name = "MACHINE", value_parser = machine)]
        id: String,
        /// Volume and mount point. By default the machine writes to the volume itself; `ro` is read-only, and with `cow` it has
        /// its own changes
        #[arg(required = true, value_name = "NAME:/PATH[:ro|cow]")]
        volumes: Vec<VolumeMount>,
        /// Give an empty volume the files, owner and mode of the directory that it covers
        #[arg(long)]
        fill: bool,
    },
    /// Unmount volumes in a running machine
    ///
    /// A writable volume keeps all writes, and another machine can mount it at once. Changes to a `cow` volume are discarded.
    /// Refused while a program uses the volume.
    #[command(after_help = "Examples:\n  farfork volume detach a /data\n  farfork volume detach a")]
    Detach {
        /// Name or ID of the machine
        #[arg(value_name = "MACHINE", value_parser = machine)]
        id: String,
        /// Mount point of a volume [default: all]
        #[arg(value_name = "PATH")]
        paths: Vec<String>,
    },
    /// List volumes
    #[command(after_help = "Example:\n  farfork volume ls")]
    Ls,
    /// Write a volume to a file, with everything that its writer has flushed
    #[command(
        after_help = "Examples:\n  farfork volume export data data.ffv\n  farfork volume export data - | zstd >data.ffv.zst"
    )]
    Export {
        /// Name of the volume
        #[arg(value_parser = full_name)]
        name: String,
        /// Destination; `-` is standard output
        file: PathBuf,
    },
    /// Create a volume from an exported file, which is verified
    #[command(after_help = "Example:\n  farfork volume import data data.ffv")]
    Import {
        /// Name for the volume
        #[arg(value_parser = full_name)]
        name: String,
        /// File that `farfork volume export` wrote; `-` is standard input
        file: PathBuf,
    },
    /// Remove a volume
    ///
    /// Refused while a running or paused machine writes to it. Machines and snapshots that have mounted it with `ro` or `cow` keep its data.
    #[command(after_help = "Example:\n  farfork volume rm data")]
    Rm {
        /// Name of the volume
        #[arg(value_parser = full_name)]
        name: String,
    },
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match arguments.command {
        Command::Create { name, from, size } => {
            let size_bytes = size.map(|bytes| bytes.checked_next_multiple_of(types::DiskSize::STEP).unwrap_or(bytes));
            let (answer, skipped) = create(&name, from, CreateVolumeQuery { size_bytes }, context).await?;
            context.output.answer(&answer.raw, || list(std::slice::from_ref(&answer.value)))?;

            for Omission { path, .. } in &skipped {
                stderr_line!("skipped {}: it is a socket", one_line(&path.to_string_lossy()));
            }
            if !skipped.is_empty() {
                return Ok(types::ExitCode::Partial.into());
            }
        }
        Command::Attach { id, volumes, fill } => {
            let answer = context.client.attach_volumes(&id, &AttachVolumesRequest { volumes, fill }).await?;
            context.output.answer(&answer.raw, || describe_mounts(&id, &answer.value.machine))?;
        }
        Command::Detach { id, paths } => {
            let answer = context.client.detach_volumes(&id, &DetachVolumesRequest { paths }).await?;
            context.output.answer(&answer.raw, || describe_mounts(&id, &answer.value.machine))?;
        }
        Command::Ls => {
            let answer = context.client.volumes().await?;
            context.output.answer(&answer.raw, || list(&answer.value.volumes))?;
        }
        Command::Export { name, file } => archive::download(&name, &file, context.client.export_volume(&name)).await?,
        Command::Import { name, file } => {
            let (pieces, progress) = (archive::read(file)?, Progress::start(format!("importing {name}")));
            let answer = context.client.import_volume(&name, pieces).await?;
            drop(progress);
            context.output.answer(&answer.raw, || list(std::slice::from_ref(&answer.value)))?;
        }
        Command::Rm { name } => {
            let answer = context.client.remove_volume(&name).await?;
            context.output.answer(&answer.raw, || format!("removed {}\n", answer.value.name))?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

/// Returns the new volume, and the files that it lacks.
async fn create(
    name: &str,
    from: Option<PathBuf>,
    query: CreateVolumeQuery,
    context: &Context,
) -> Result<(Parsed<Volume>, Vec<Omission>), CliError> {
    let _progress = Progress::start(format!("creating {name}"));
    let file = from.clone().unwrap_or_default();
    let (report, mut reported) = tokio::sync::oneshot::channel();
    let archive = upload::stream(move |body| {
        let written = from.map_or(Ok(Vec::new()), |from| write_archive(&from, body));

        // The client would report a failed read as a lost connection.
        let failure = written.as_ref().err().map(io::Error::kind);
        report.send(written).unwrap_or_default();
        failure.map_or(Ok(()), |kind| Err(kind.into()))
    });

    let created = context.client.create_volume(name, query, archive).await;
    // After an error from the node, the input may never end.
    let written = if created.is_ok() { reported.await.ok() } else { reported.try_recv().ok() };
    match written {
        Some(Err(source)) if matches!(source.get_ref(), Some(cause) if cause.is::<IsExport>()) => {
            Err(CliError::Usage { message: source.to_string(), remedy: format!("use `farfork volume import {name} FILE`") })
        }
        Some(Err(source)) if source.kind() != io::ErrorKind::BrokenPipe => Err(CliError::Input { file, source }),
        Some(Ok(skipped)) => Ok((created?, skipped)),
        Some(Err(_)) | None => Ok((created?, Vec::new())),
    }
}

/// Returns the files of a directory that the archive lacks.
fn write_archive(from: &Path, body: &mut impl Write) -> io::Result<Vec<Omission>> {
    if from == Path::new("-") {
        copy_archive(io::stdin().lock(), body)?;
    } else if from.metadata()?.is_dir() {
        let accepts = Accepts { holes: true, links_and_attributes: true, special_files: true };
        return write_copy(body, from.canonicalize()?, ".".into(), accepts);
    } else {
        copy_archive(File::open(from)?, body)?;
    }
    Ok(Vec::new())
}

fn copy_archive(mut archive: impl Read, body: &mut impl Write) -> io::Result<()> {
    let mut start = Vec::new();
    archive.by_ref().take(EXPORT_MAGIC.len() as u64).read_to_end(&mut start)?;

    // Without this check, a failed command before a pipe would create an empty volume.
    if start.is_empty() {
        return Err(io::Error::other("it is empty, but must be a tar archive"));
    }
    if start == EXPORT_MAGIC {
        return Err(io::Error::other(IsExport));
    }

    body.write_all(&start)?;
    io::copy(&mut archive, body).map(drop)
}

fn describe_mounts(given: &str, machine: &Machine) -> String {
    let mounts: Vec<String> = machine.volumes.iter().map(ToString::to_string).collect();
    let mounts = if mounts.is_empty() { "no volumes".to_owned() } else { mounts.join(", ") };
    format!("{} has {mounts}\n", shown_as(given, machine.id))
}

fn describe_writer(writer: &VolumeWriter) -> String {
    let id = short(writer.machine.as_uuid());
    if writer.is_paused { format!("{id} (paused)") } else { id }
}

fn list(volumes: &[Volume]) -> String {
    let now = identity::clock::wall();
    let row = |volume: &Volume| {
        let writer = or_dash(volume.writer.as_ref().map(describe_writer));
        let (size, data) = (size::bytes(volume.size_bytes), size::bytes(volume.data_bytes));
        [volume.name.clone(), size, data, size::age(volume.created_unix_ms, now), volume.copies.join(","), writer]
    };
    table(["NAME", "SIZE", "DATA", "AGE", "COPIES", "WRITER"], &[1, 2], volumes.iter().map(row).collect())
}
