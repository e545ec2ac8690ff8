//! `farfork template build` and `farfork build`.

use std::io::IsTerminal;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use api::ErrorCode;
use api::client::{ClientError, Parsed};
use api::rules::{BUILT_IN_TEMPLATES, IMAGE_DISK_BYTES, IMAGE_MEMORY_BYTES};
use api::wire::{
    BuildRequest, BuildSource, BuildStart, ClusterBuildRequest, DeriveRequest, GuestImage, GuestProgram, ModelChoice, Template,
};
use clap::Args;
use rootfs::RootfsError;
use types::DiskSize;

use super::files::{boot_files, guest_file, is_other_directory, rootfs_named};
use super::{describe, dockerfile};
use crate::cli::builds::{self, Verbosity};
use crate::cli::error::CliError;
use crate::cli::names::full_name;
use crate::cli::output::printable;
use crate::cli::progress::Progress;
use crate::cli::{Context, size};

/// Interval at which the build's stage is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Build a template: boot a kernel and a root file system, warm it up, seal, freeze and save it
///
/// The kernel, the agent and the root file systems `base` and `python` are installed with farfork. Where KVM emulates guest kernels a boot
/// takes a minute; elsewhere, less than a second.
///
/// With --from, nothing boots: the commands run in a fork of another template, and only what they change takes space in the store.
///
/// A Dockerfile is built by the cluster, with a cache of steps, and replaces an earlier build of the same name. So is --rootfs
/// docker://IMAGE, unless you are root or the node's user on its host.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork template build base
  farfork template build app -f Dockerfile .
  farfork template build web --rootfs docker://nginx:alpine --ready 'wget -qO- localhost'
  docker save nginx:alpine -o nginx.tar && farfork template build nginx --rootfs nginx.tar --ready 'wget -qO- localhost'
  farfork template build web --rootfs ./web.ext4 --warm 'httpd -p 80' --ready 'wget -qO- localhost'
  farfork template build py --rootfs python --ram 256MiB --main 'python3 /usr/lib/farfork/main.py json'
  farfork template build slim --rootfs docker://python:3.13-slim
  farfork template build pandas --from slim --network --warm 'pip install pandas'")]
pub(super) struct Arguments {
    /// Name of the template
    #[arg(value_parser = full_name)]
    name: String,
    #[command(flatten)]
    build: Build,
}

/// Build a template from a Dockerfile
///
/// The cluster builds it, with a cache of steps, and with --tag replaces an earlier build of that name. `farfork template build`
/// also builds from container images, other templates and root file systems.
#[derive(Debug, Args)]
#[command(
    mut_arg("build_context", |context| context.required(true).help("Directory with the files that the Dockerfile copies")),
    mut_args(|flag| if NOT_FOR_DOCKERFILES.contains(&flag.get_id().as_str()) { flag.hide(true) } else { flag }),
    after_help = "\
Examples:
  farfork build -t app . && farfork fork app
  farfork build -t app -f docker/Dockerfile --target test --ram 2GiB ."
)]
pub struct DockerfileArguments {
    /// Name of the template [default: the name of the context directory, in lower case, unless a template has it]
    #[arg(short, long, value_name = "NAME", value_parser = tag)]
    tag: Option<String>,
    #[command(flatten)]
    build: Build,
}

const NOT_FOR_DOCKERFILES: [&str; 5] = ["from", "rootfs", "kernel", "initrd", "kernel_arguments"];

/// Parses a template's name, which may end with Docker's default tag.
fn tag(text: &str) -> Result<String, String> {
    match text.split_once(':') {
        None => full_name(text).map_err(|error| error.to_string()),
        Some((name, "latest")) => tag(name),
        Some((name, version)) => Err(format!("a template's name has no tag; write {name}-{version}")),
    }
}

impl Arguments {
    pub(super) async fn run(self, context: &Context) -> Result<(), CliError> {
        Build { name: self.name, ..self.build }.run(context).await
    }
}

impl DockerfileArguments {
    pub(in crate::cli) async fn run(self, context: &Context) -> Result<ExitCode, CliError> {
        let name = match self.tag {
            Some(name) => name,
            None => unused(self.build.dockerfile.name_of_context()?, context).await?,
        };
        Build { name, ..self.build }.run(context).await.map(|()| ExitCode::SUCCESS)
    }
}

/// Returns a default name unless a template has it, which may be that of another project with a directory of the same name.
async fn unused(name: String, context: &Context) -> Result<String, CliError> {
    let is_taken = match context.client.template(&name).await {
        Ok(_) => true,
        Err(error) if error.body().is_one_of(&[ErrorCode::UnknownTemplate]) => BUILT_IN_TEMPLATES.contains(&name.as_str()),
        Err(error) => return Err(error.into()),
    };
    if is_taken {
        return Err(CliError::Usage {
            message: format!("the template {name}, which has the name of the context directory, already exists"),
            remedy: format!("replace it with -t {name}, or choose another name with -t"),
        });
    }
    Ok(name)
}

#[derive(Debug, Args)]
struct Build {
    #[arg(skip)]
    name: String,
    /// Start from this template. The new one inherits its files, running programs, kernel, RAM, disk size and CPU, so the flags
    /// that set those cannot be used
    #[arg(
        long,
        value_name = "TEMPLATE",
        value_parser = full_name,
        conflicts_with_all = ["rootfs", "kernel", "initrd", "memory", "vcpus", "cpu_model", "disk", "kernel_arguments"]
    )]
    from: Option<String>,
    /// Root file system: an ext4 image, a directory, a tar archive, an OCI layout, a `docker save` archive, `base`, `python`,
    /// `sandbox` or `code-interpreter` (the last two from the package farfork-sandboxes), or a registry image as
    /// docker://[HOST[:PORT]/]NAME[:TAG], using the credentials of `docker login`. PATH:NAME[:TAG] selects one of several
    /// images in an archive or layout
    #[arg(long, value_name = "PATH|NAME|docker://IMAGE", default_value = "base")]
    rootfs: PathBuf,
    /// Kernel, a vmlinux or bzImage [default: farfork's]
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Initial RAM disk with the agent [default: farfork's]
    #[arg(long, value_name = "FILE")]
    initrd: Option<PathBuf>,
    /// RAM, a multiple of 2MiB [default: 128MiB; 192MiB with Debian's kernel; 1GiB for docker://IMAGE, a Dockerfile,
    /// `sandbox` and `code-interpreter`]
    #[arg(long = "ram", value_name = "SIZE", value_parser = size::parse)]
    memory: Option<u64>,
    /// Virtual CPUs: up to 32 on KVM, and 8 on the software CPU
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=32))]
    vcpus: u64,
    /// CPU model that the template's guests see
    #[arg(long, value_name = "MODEL", value_enum, default_value_t)]
    cpu_model: ModelChoice,
    /// Disk size, a multiple of 2MiB up to 256GiB. Unused space costs nothing [default: the size of the root file system; 2GiB for
    /// `sandbox` and `code-interpreter`; 20GiB for docker://IMAGE and a Dockerfile]
    #[arg(long, value_name = "SIZE", value_parser = disk_size)]
    disk: Option<u64>,
    /// Warm-up command. It runs to completion, or is left running with --ready [default: for a container image without --main,
    /// the command that `docker run` would start, left running]
    #[arg(long, value_name = "COMMAND")]
    warm: Option<String>,
    /// Readiness check, which is repeated until it succeeds
    #[arg(long, value_name = "COMMAND")]
    ready: Option<String>,
    /// Command of the main process, which serves `farfork eval` in children
    #[arg(long, value_name = "COMMAND")]
    main: Option<String>,
    /// Connect the template to the node's guest network (farfork node --guest-router or --guest-network) during warm-up. Forks
    /// can have a network either way
    #[arg(long)]
    network: bool,
    /// Extra arguments for the kernel's command line
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    kernel_arguments: String,
    /// Seal the template even if secrets are detected in it; every child will have them
    #[arg(long)]
    allow_secrets: bool,
    /// Seal the template even if it has established connections to other hosts; every child will consider them open
    #[arg(long)]
    allow_connections: bool,
    /// Timeout for each stage in the guest
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = seconds)]
    deadline: u64,
    #[command(flatten)]
    dockerfile: dockerfile::Arguments,
}

impl Build {
    async fn run(mut self, context: &Context) -> Result<(), CliError> {
        match self.from.take() {
            Some(base) => derive(&base, self, context).await,
            None if self.dockerfile.is_given() || self.needs_cluster(context) => build_in_cluster(self, context).await,
            None => build(self.with_presets()?, context).await,
        }
    }

    /// Returns whether the node has to pull the image, because this user may not make it read files.
    fn needs_cluster(&self, context: &Context) -> bool {
        let uid = rustix::process::geteuid().as_raw();
        let is_owner =
            context.client.socket().is_some_and(|socket| uid == 0 || socket.metadata().is_ok_and(|of| of.uid() == uid));
        let has_own_kernel = self.kernel.is_some() || self.initrd.is_some() || !self.kernel_arguments.is_empty();
        !is_owner && !has_own_kernel && self.rootfs.to_str().is_some_and(builds::is_image)
    }

    /// If `--rootfs` is the preset `sandbox` or `code-interpreter`, sets the preset's archive, default sizes and warm-up
    /// command. A registry's image gets the sizes that the cluster would give it.
    fn with_presets(mut self) -> Result<Self, CliError> {
        if self.rootfs.to_str().is_some_and(builds::is_image) && !self.rootfs.exists() {
            self.memory.get_or_insert(IMAGE_MEMORY_BYTES);
            self.disk.get_or_insert(IMAGE_DISK_BYTES);
            return Ok(self);
        }

        let is_free = !self.rootfs.exists() || is_other_directory(&self.rootfs);
        let is_preset = |name: &&str| ["sandbox", "code-interpreter"].contains(name) && is_free;
        let Some(name) = self.rootfs.to_str().filter(is_preset) else { return Ok(self) };
        self.rootfs = guest_file(&format!("{name}.tar"))?;
        self.memory.get_or_insert(1 << 30);
        self.disk.get_or_insert(2 << 30);
        self.warm = Some(format!("/usr/lib/farfork/warm || exit\n{}", self.warm.unwrap_or_default()));
        Ok(self)
    }
}

/// Parses `--deadline` into seconds, which a number without a unit also means.
fn seconds(text: &str) -> Result<u64, size::DurationError> {
    text.parse().or_else(|_| size::long_duration(text).map(|time| time.as_secs().max(1)))
}

/// Parses `--disk`, so that an invalid size is reported before a root file system is fetched.
pub(in crate::cli) fn disk_size(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text).map_err(|error| error.to_string())?;
    DiskSize::from_bytes(bytes).map(|_| bytes).map_err(|error| error.to_string())
}

async fn derive(base: &str, build: Build, context: &Context) -> Result<(), CliError> {
    let Build { name, warm, ready, main, network, allow_secrets, allow_connections, deadline, .. } = build;
    let progress = Progress::start(format!("building {name} from {base}"));
    let deadline_ms = Some(deadline.saturating_mul(1000));
    let request = DeriveRequest { name, warm, ready, main, network, allow_secrets, allow_connections, deadline_ms };
    let answer = context.client.derive_template(base, &request).await?;
    drop(progress);
    context.output.answer(&answer.raw, || describe(&answer.value))
}

async fn build_in_cluster(build: Build, context: &Context) -> Result<(), CliError> {
    let Build { name, warm, ready, main, network, allow_secrets, allow_connections, deadline, .. } = build;
    let (request, files) = if build.dockerfile.is_given() {
        build.dockerfile.read().await.map(|(request, files)| (request, Some(files)))?
    } else {
        let image = build.rootfs.display().to_string();
        let credentials = builds::credentials([image.as_str()]).await?;
        // As in a build on the node's own host, the warm-up runs every time.
        let no_cache = warm.is_some();
        (ClusterBuildRequest { credentials, pull: true, no_cache, ..ClusterBuildRequest::of(BuildSource::Image(image)) }, None)
    };
    let deadline_ms = Some(deadline.saturating_mul(1000));
    let request = ClusterBuildRequest {
        name: Some(name),
        memory_bytes: build.memory,
        vcpus: Some(build.vcpus).filter(|vcpus| *vcpus > 1),
        disk_bytes: build.disk,
        cpu_model: build.cpu_model,
        start: BuildStart { no_command: false, warm, ready, main, network, allow_secrets, allow_connections, deadline_ms },
        ..request
    };
    let built = builds::run(&context.client, &request, files, Verbosity::Log).await?;
    let answer = context.client.template(&built.template).await?;
    context.output.answer(&answer.raw, || describe(&answer.value))
}

async fn build(build: Build, context: &Context) -> Result<(), CliError> {
    let name = build.name.to_string();
    let text = |path: PathBuf| -> Result<String, CliError> {
        let whole = path.canonicalize().map_err(|source| CliError::Input { file: path.clone(), source })?;
        whole.into_os_string().into_string().map_err(|_| CliError::Usage {
            message: format!("the path {} is not valid UTF-8", path.display()),
            remedy: "rename the file or directory so that its path is valid UTF-8".to_owned(),
        })
    };
    // Check the kernel first, since pulling an image may take minutes.
    let boot = boot_files(build.kernel, build.initrd)?;
    let made = file_system(&name, build.rootfs, build.disk).await?;
    // Start the container image's own command only if the user gave neither --warm nor --main.
    let uses_image_command = build.warm.is_none() && build.main.is_none();
    let program = made.program.clone().filter(|program| uses_image_command && !program.arguments.is_empty());
    // The image's user and working directory apply even if its command is not started.
    let image = made
        .program
        .as_ref()
        .map(|GuestProgram { directory, user, .. }| GuestImage { directory: directory.clone(), user: user.clone() });
    let request = BuildRequest {
        name: name.clone(),
        kernel: text(boot.kernel.clone())?,
        initrd: text(boot.initrd.clone())?,
        rootfs: text(made.path.clone())?,
        memory_bytes: build.memory.unwrap_or(boot.default_memory),
        vcpus: build.vcpus,
        cpu_model: build.cpu_model,
        disk_bytes: build.disk,
        network: build.network,
        kernel_arguments: build.kernel_arguments,
        warm: build.warm,
        image: image.filter(|_| program.is_none()),
        program,
        is_program_unstarted: false,
        ready: build.ready,
        main: build.main,
        allow_secrets: build.allow_secrets,
        allow_connections: build.allow_connections,
        deadline_ms: Some(build.deadline.saturating_mul(1000)),
        tenant: None,
    };
    let answer = match follow(&request, context).await {
        // A failure of the container image's own command is not fatal: the template is still useful for `farfork exec`.
        Err(error) if request.ready.is_none() && is_program_failure(&error) => {
            let answer = follow(&BuildRequest { is_program_unstarted: true, ..request }, context).await?;
            let said = format!("warning: {name} runs nothing, because its image's command could not be started: {error}");
            stderr_line!("{}", printable(&said));
            answer
        }
        answer => answer?,
    };
    context.output.answer(&answer.raw, || describe(&answer.value))
}

fn is_program_failure(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused { body, .. } if body.is_one_of(&[ErrorCode::ProgramNotStarted]))
}

/// Converts the given root file system to an ext4 image.
async fn file_system(name: &str, named: PathBuf, disk: Option<u64>) -> Result<rootfs::Rootfs, CliError> {
    let progress = Progress::start(format!("building {name}: root file system"));
    let made = if let Some(image) = rootfs::Reference::of(&named) {
        let (image, name) = (image.map_err(RootfsError::from)?, name.to_owned());
        let say = move |got: String| progress.say(format!("building {name}: fetching {got}"));
        tokio::task::spawn_blocking(move || rootfs::pull(image, disk, say)).await
    } else {
        let named = rootfs_named(named)?;
        // Report a wrong path before starting the conversion.
        named.metadata().map_err(|source| CliError::Input { file: named.clone(), source })?;
        let made = tokio::task::spawn_blocking(move || rootfs::prepare(&named, disk)).await;
        drop(progress);
        made
    };
    Ok(made.map_err(|error| CliError::Runtime(std::io::Error::other(error)))??)
}

/// Sends the build request, and shows the current stage until the build finishes.
async fn follow(request: &BuildRequest, context: &Context) -> Result<Parsed<Template>, ClientError> {
    let name = &request.name;
    let progress = Progress::start(format!("building {name}: load"));
    let post = context.client.build_template(request);
    tokio::pin!(post);
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    polls.tick().await;
    loop {
        tokio::select! {
            answer = &mut post => break answer,
            _ = polls.tick(), if std::io::stderr().is_terminal() => {
                // Ignore errors: the stage is only for display.
                let now = context.client.template(name).await.ok();
                if let Some(now) = now.and_then(|answer| answer.value.building) {
                    progress.say(format!("building {name}: {}", now.stage));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn local_pull_has_the_default_sizes_of_a_pull_by_the_cluster() {
        for (line, memory, disk) in [
            ("build web --rootfs docker://nginx", Some(1 << 30), Some(20 << 30)),
            ("build web --rootfs docker://nginx --ram 64MiB --disk 1GiB", Some(64 << 20), Some(1 << 30)),
            ("build web --rootfs nginx.tar", None, None),
        ] {
            let matches = Arguments::augment_args(clap::Command::new("build")).try_get_matches_from(line.split(' ')).unwrap();
            let build = Arguments::from_arg_matches(&matches).unwrap().build.with_presets().unwrap();
            assert_eq!((build.memory, build.disk), (memory, disk), "{line}");
        }
    }
}
