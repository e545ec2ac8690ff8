//! Runs the jailed helper process that downloads and unpacks images ([`rootfs::helper`]).

use std::fs::File;
use std::io::{self, Seek};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{BuildEvent, CreateVolumeQuery, Volume};
use control::state::Rights;
use futures_util::future::BoxFuture;
use node::NodeError;
use rootfs::helper::{Event, Job, Request, SUBCOMMAND};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use types::Digest;

use crate::early_import::EarlyImport;
use crate::{Build, BuildError, Builds, Options};

/// Name of the tenant's directory that the helper owns and keeps layers in.
pub(crate) const LAYERS: &str = "layers";
/// Maximum size of all messages of a helper, in bytes.
const MESSAGES_BYTES_MAX: u64 = 16 << 20;
/// Free space in bytes below which a helper is killed, so that the node can still write its log. On a small file system it is a
/// twentieth of the size.
const RESERVE_BYTES: u64 = 1 << 30;
const INPUT_BUFFER_LEN: usize = 256 << 10;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The variables that a helper inherits. Others may hold the node's secrets.
const VARIABLES: [&str; 11] = [
    "ALL_PROXY",
    "CONTAINERS_REGISTRIES_CONF",
    "HOME",
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "NO_PROXY",
    "RES_OPTIONS",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
    "TZ",
    "XDG_CONFIG_HOME",
];

impl Builds {
    /// Creates a volume with the files of a tar archive, which may have no bytes.
    ///
    /// # Errors
    /// Fails if the name is taken, the archive is invalid, or its files do not fit.
    pub fn create_volume<'a>(
        self: &'a Arc<Self>,
        caller: &'a Caller,
        given: &'a str,
        CreateVolumeQuery { size_bytes }: CreateVolumeQuery,
        archive: &'a mut (dyn AsyncRead + Send + Unpin),
    ) -> BoxFuture<'a, Result<Volume, BuildError>> {
        Box::pin(async move {
            let name = self.volumes.check_creatable(caller, given, size_bytes).await?;
            let build = Build::new(self, caller, name.tenant.clone(), Options::default(), &|_| {});
            let file_system = build.run_helper_on(Job::Volume { size_bytes }, archive, self.build_file()?).await?;
            self.volumes.import_volume(name, file_system).await?;
            Ok(self.volumes.show_volume(caller, given).await?)
        })
    }
}

impl Build<'_> {
    /// Runs a job, and returns the file with its result. Dropping the future kills the helper.
    pub(crate) async fn run_helper(&self, job: Job, input: Option<File>) -> Result<File, BuildError> {
        self.run_helper_on(job, &mut *reader(input), self.builds.build_file()?).await
    }

    /// Runs a job whose result is a disk of `disk_bytes`. The import should be kept until the disk has been booted.
    pub(crate) async fn write_disk(
        &self,
        job: Job,
        input: Option<File>,
        disk_bytes: u64,
    ) -> Result<(File, EarlyImport), BuildError> {
        let store = self.builds.local.store();
        let (output, hold) = (self.builds.build_file()?, store.hold(&self.tenant).map_err(NodeError::from)?);
        let import = EarlyImport::start(&output, disk_bytes, hold)?;
        let disk = self.run_helper_on(job, &mut *reader(input), output).await?;
        import.stop();
        Ok((disk, import))
    }

    async fn run_helper_on(
        &self,
        job: Job,
        input: &mut (dyn AsyncRead + Send + Unpin),
        mut output: File,
    ) -> Result<File, BuildError> {
        let [a, b, c, ..] = *Digest::of(self.tenant.to_string().as_bytes()).as_bytes();
        let allows_private = self.builds.build_settings()?.allows_private || self.caller.rights == Some(Rights::ALL);
        let request = Request { job, allows_private, uid: node::uid_of_helper(u32::from_be_bytes([0, a, b, c])) };
        let is_inherited = |name: &str| VARIABLES.iter().any(|known| name.eq_ignore_ascii_case(known));
        let mut command = Command::new("/proc/self/exe");
        command.arg0("farfork").arg(SUBCOMMAND).current_dir(self.directory(LAYERS)?).kill_on_drop(true);
        command
            .env_clear()
            .env("TMPDIR", ".")
            .envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_inherited)));
        let spawned = command.stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(Stdio::piped()).spawn();
        let mut child = spawned.map_err(|error| BuildError::Helper(error.to_string()))?;
        let (mut stdin, stderr) = (child.stdin.take().expect("it is piped"), child.stderr.take().expect("it is piped"));
        let write = async move {
            stdin.write_all((serde_json::to_string(&request)? + "\n").as_bytes()).await?;
            tokio::io::copy_buf(&mut BufReader::with_capacity(INPUT_BUFFER_LEN, input), &mut stdin).await.map(drop)
        };
        let read = async {
            let (mut lines, mut failure) = (BufReader::new(stderr.take(MESSAGES_BYTES_MAX)).lines(), None);
            while let Ok(Some(line)) = lines.next_line().await {
                match serde_json::from_str(&line) {
                    Ok(Event::Progress(text)) => (self.log)(BuildEvent::Progress(format!("downloaded {text}"))),
                    Ok(Event::Described(description)) => *self.description.lock() = Some(description),
                    Ok(Event::Failed(body)) => failure = Some(body),
                    Err(_) => self.warn(line.trim_start_matches("warning: ").to_owned()),
                }
            }
            failure
        };
        let (written, failure) = tokio::select! {
            ended = async { tokio::join!(write, read) } => ended,
            error = until_short_of_space(&output) => return Err(error.into()),
        };
        match (failure, child.wait().await?) {
            (Some(body), _) => Err(BuildError::Download(body.into())),
            (None, status) if status.success() => Ok(written.and_then(|()| output.rewind()).map(|()| output)?),
            (None, status) => Err(BuildError::Helper(status.to_string())),
        }
    }
}

fn reader(input: Option<File>) -> Box<dyn AsyncRead + Send + Unpin> {
    match input {
        Some(file) => Box::new(tokio::fs::File::from_std(file)),
        None => Box::new(tokio::io::empty()),
    }
}

/// Waits until the file system of `file` has less free space than the reserve.
async fn until_short_of_space(file: &File) -> io::Error {
    loop {
        tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        let Ok(space) = rustix::fs::fstatvfs(file) else { continue };
        let (free, size) = (space.f_bavail.saturating_mul(space.f_frsize), space.f_blocks.saturating_mul(space.f_frsize));
        if free < RESERVE_BYTES.min(size / 20) {
            return io::Error::new(io::ErrorKind::StorageFull, format!("only {} MiB are free", free >> 20));
        }
    }
}
