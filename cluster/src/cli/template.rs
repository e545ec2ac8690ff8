//! `farfork template`.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::StatusCode;

use super::error::CliError;
use super::names::full_name;
use super::output::{Output, printable, short, table, time};
use super::progress::Progress;
use super::{Context, push, size};
use api::ErrorCode;
use api::client::{Answer, ClientError};
use api::wire::ModelChoice;
use api::wire::{BuildRequest, DeriveRequest, GuestImage, GuestProgram, Template, TemplatesAnswer};
use rootfs::RootfsError;
use types::DiskSize;

mod archive;
mod files;

use super::node_names::LOCAL;
use files::{Boot, guest_file, is_other_directory, rootfs_named};

/// Interval at which the build's stage is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Build, list, show, export, import, push, pull and remove templates: warm Linux machines to fork
///
/// A template is a machine that was booted and warmed up once, then sealed before any child-specific code ran.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork template build base
  farfork template build py --rootfs python --memory 256MiB --main 'python3 /usr/lib/farfork/main.py json hashlib'
  farfork fork py -n 10")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Build(Box<Build>),
    /// List the templates of the whole cluster, including those being built
    ///
    /// A `saved` template takes no memory until it is forked. SIZE is its data before sharing and compression; `farfork store`
    /// shows the disk space. NODES lists the nodes that have each template, or `local` on a node that is not in a cluster. A
    /// template is `unavailable` if no reachable node has it.
    #[command(after_help = "Example:\n  farfork template ls --output json")]
    Ls,
    /// Show a template, and how long each build stage took
    #[command(after_help = "Example:\n  farfork template show py")]
    Show {
        /// Name of the template
        #[arg(value_parser = full_name)]
        name: String,
    },
    /// Export a template to a file, for `template import` on another host
    #[command(after_help = "\
Examples:
  farfork template export py py.img
  farfork template export py - | zstd | ssh B 'zstd -d | farfork template import py -'")]
    Export {
        /// Name of the template
        #[arg(value_parser = full_name)]
        name: String,
        /// A new file, a pipe or a device; - is standard output
        file: PathBuf,
    },
    /// Import an exported template; it is verified, and rejected if this host cannot run it
    #[command(after_help = "Example:\n  farfork template import py py.img")]
    Import {
        /// Name for the imported template
        #[arg(value_parser = full_name)]
        name: String,
        /// Exported file; - is standard input
        file: PathBuf,
    },
    #[command(flatten)]
    Registry(push::Command),
    /// Remove a template; machines that were forked from it keep running
    #[command(after_help = "Example:\n  farfork template rm py")]
    Rm {
        /// Name of the template
        #[arg(value_parser = full_name)]
        name: String,
    },
}

/// Build a template: boot a kernel and a root file system, warm it up, seal, freeze and save it
///
/// Kernel, agent and the root file systems `base` and `python` come from `make guest`. Where KVM emulates guest kernels a boot
/// takes half a minute; elsewhere, less than a second.
///
/// With --from, nothing boots: the commands run in a fork of another template, and only what they change takes space in the store.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork template build base
  farfork template build web --rootfs docker://nginx:alpine --ready 'wget -qO- localhost'
  docker save nginx:alpine -o nginx.tar && farfork template build nginx --rootfs nginx.tar --ready 'wget -qO- localhost'
  farfork template build web --rootfs ./web.ext4 --warm 'httpd -p 80' --ready 'wget -qO- localhost'
  farfork template build py --rootfs python --memory 256MiB --main 'python3 /usr/lib/farfork/main.py json'
  farfork template build pandas --from py --network --warm 'pip install pandas'")]
struct Build {
    /// Name of the template
    #[arg(value_parser = full_name)]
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
    /// Root file system: an ext4 image, a directory, a tar archive, an OCI layout, a `docker save` archive, `base` or `python`
    /// from `make guest`, `sandbox` or `code-interpreter` from `make sandboxes`, or a registry image as
    /// docker://[HOST[:PORT]/]NAME[:TAG], using the credentials of `docker login`. PATH:NAME[:TAG] selects one of several
    /// images in an archive or layout
    #[arg(long, value_name = "PATH|NAME|docker://IMAGE", default_value = "base")]
    rootfs: PathBuf,
    /// Kernel, a vmlinux or bzImage [default: from `make guest`, or else Debian's from `make demo`]
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Initial RAM disk with the agent [default: from `make guest`]
    #[arg(long, value_name = "FILE")]
    initrd: Option<PathBuf>,
    /// RAM, a multiple of 2MiB [default: 128MiB; 192MiB with Debian's kernel; 1GiB for `sandbox` and `code-interpreter`]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    memory: Option<u64>,
    /// Virtual CPUs
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=8))]
    vcpus: u64,
    /// CPU model that the template's guests see
    #[arg(long, value_name = "MODEL", value_enum, default_value_t)]
    cpu_model: ModelChoice,
    /// Disk size, a multiple of 2MiB up to 256GiB. Unused space costs nothing [default: the size of the root file system; 2GiB for
    /// `sandbox` and `code-interpreter`]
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
    /// Connect the template to the node's guest network (farfork node --guest-network) during warm-up. Forks can have a network
    /// either way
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
    /// Timeout for each stage in the guest, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    deadline: u64,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match arguments.command {
        Command::Build(mut build) => match build.from.take() {
            Some(base) => derive(&base, *build, context).await?,
            None => self::build(build.with_presets()?, context).await?,
        },
        Command::Ls => {
            let answer = context.client.list_cluster_templates().await?;
            context.output.answer(&answer.raw, || list(&answer.value))?;
            if context.output == Output::Table {
                for node in &answer.value.unheard {
                    eprintln!("warning: node {} did not respond; the list may be incomplete", printable(node));
                }
            }
        }
        Command::Show { name } => {
            let answer = context.client.template(&name).await?;
            let node = answer.value.node.as_ref().map_or_else(String::new, |node| format!("node      {node}\n"));
            let pulling = push::pull_lines(&name, context).await;
            context.output.answer(&answer.raw, || describe(&answer.value) + &node + &pulling)?;
        }
        Command::Export { name, file } => archive::export(&name, &file, context).await?,
        Command::Import { name, file } => {
            let answer = archive::import(&name, file, context).await?;
            context.output.answer(&answer.raw, || describe(&answer.value))?;
        }
        Command::Registry(command) => push::run(command, context).await?,
        Command::Rm { name } => {
            let answer = context.client.remove_template(&name).await?;
            context.output.answer(&answer.raw, || format!("removed {}\n", answer.value.removed))?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

impl Build {
    /// If `--rootfs` is the preset `sandbox` or `code-interpreter`, sets the preset's archive, default sizes and warm-up
    /// command.
    fn with_presets(mut self) -> Result<Self, CliError> {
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

/// Parses `--disk`, so that an invalid size is reported before a root file system is fetched.
fn disk_size(text: &str) -> Result<u64, String> {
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
    let boot = Boot::find(build.kernel, build.initrd)?;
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
        image: image.clone().filter(|_| program.is_none()),
        program,
        ready: build.ready,
        main: build.main,
        allow_secrets: build.allow_secrets,
        allow_connections: build.allow_connections,
        deadline_ms: Some(build.deadline.saturating_mul(1000)),
        tenant: None,
    };
    let answer = match request_build(&request, context).await {
        // A failure of the container image's own command is not fatal: the template is still useful for `farfork exec`.
        Err(error) if request.ready.is_none() && is_program_failure(&error) => {
            let answer = request_build(&BuildRequest { program: None, image, ..request }, context).await?;
            let said = format!("warning: {name} runs nothing, because its image's command could not be started: {error}");
            eprintln!("{}", printable(&said));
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

/// Requests the build. Older nodes reject the `image` field, so a rejected request is retried without it.
async fn request_build(request: &BuildRequest, context: &Context) -> Result<Answer<Template>, ClientError> {
    match follow(request, context).await {
        Err(ClientError::Refused { status: StatusCode::BAD_REQUEST, .. }) if request.image.is_some() => {
            follow(&BuildRequest { image: None, ..request.clone() }, context).await
        }
        answer => answer,
    }
}

/// Sends the build request, and shows the current stage until the build finishes.
async fn follow(request: &BuildRequest, context: &Context) -> Result<Answer<Template>, ClientError> {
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
                    progress.say(format!("building {name}: {}", stage_name(now.stage)));
                }
            }
        }
    }
}

fn stage_name(stage: ::node::guest::template::Stage) -> &'static str {
    use api::wire::Stage;
    match stage {
        Stage::Load => "load",
        Stage::Boot => "boot",
        Stage::Warm => "warm",
        Stage::Gate => "gate",
        Stage::Freeze => "freeze",
        Stage::Record => "record",
        Stage::Save => "save",
    }
}

fn list(answer: &TemplatesAnswer) -> String {
    let here = answer.templates.iter().map(|template| (template, true));
    let rows = here.chain(answer.elsewhere.iter().map(|template| (template, false))).map(|(template, is_here)| {
        let image = template.image.as_ref();
        let state = match (&template.building, image) {
            (Some(now), _) => format!("building: {} for {}", stage_name(now.stage), time(now.for_us)),
            (None, _) if template.damage.is_some() => "damaged".to_owned(),
            (None, Some(image)) if image.stored_bytes > 0 => "in memory".to_owned(),
            (None, _) => "saved".to_owned(),
        };
        // The response's `nodes` map is empty if the responding node is not in a cluster or runs an older version.
        let nodes = match answer.nodes.get(&template.name).filter(|nodes| !nodes.is_empty()) {
            Some(nodes) => Some(nodes.join(",")),
            None => template.node.clone().or_else(|| is_here.then(|| LOCAL.to_owned())),
        };
        let state = if nodes.is_some() { state } else { "unavailable".to_owned() };
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        [
            template.name.clone(),
            state,
            or_dash(image.map(|image| short(image.id.as_uuid()))),
            or_dash(image.map(|image| size::bytes(image.memory_bytes))),
            or_dash(image.and_then(|image| image.disk_bytes).map(size::bytes)),
            or_dash(template.file_bytes.map(size::bytes)),
            or_dash(nodes),
        ]
    });
    table(["TEMPLATE", "STATE", "IMAGE", "MEMORY", "DISK", "SIZE", "NODES"], &[3, 4, 5], rows.collect())
}

fn describe(template: &Template) -> String {
    let mut text = format!("template  {}\n", template.name);
    if let Some(image) = &template.image {
        text.push_str(&format!("image     {}\n", image.id));
        text.push_str(&format!("memory    {}\n", size::bytes(image.memory_bytes)));
        if let Some(disk) = image.disk_bytes {
            text.push_str(&format!("disk      {}\n", size::bytes(disk)));
        }
        text.push_str(&format!("resident  {}\n", size::bytes(image.stored_bytes)));
        if let Some(cpu) = &image.cpu {
            text.push_str(&format!("processor {cpu}\n"));
        }
    }
    if let Some(bytes) = template.file_bytes {
        text.push_str(&format!("size      {}\n", size::bytes(bytes)));
    }
    if let Some(damage) = &template.damage {
        text.push_str(&format!("damaged   {damage}\n"));
    }
    if let Some(now) = &template.building {
        text.push_str(&format!("building  {} for {}\n", stage_name(now.stage), time(now.for_us)));
    }
    for stage in &template.built {
        text.push_str(&format!("{:<9} {}\n", stage_name(stage.stage), time(stage.took_us)));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn list_shows_the_nodes_of_each_template() {
        let template = |name: &str, node: Option<&str>| json!({"name": name, "node": node, "built": []});
        let answer = json!({
            "templates": [template("both", None), template("here", None)],
            "elsewhere": [template("lost", None), template("there", Some("node-3"))],
            "nodes": {"both": ["node-1", "node-2"]},
        });
        let text = list(&serde_json::from_value(answer).unwrap());
        let rows: Vec<String> =
            text.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "both saved - - - - node-1,node-2",
            "here saved - - - - local",
            "lost unavailable - - - - -",
            "there saved - - - - node-3",
        ];
        assert_eq!(rows, expected);
    }
}
