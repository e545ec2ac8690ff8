//! The templates `base` and `python`, which are built from the node's guest files when a request first names them.

use std::sync::Arc;

use agent::protocol::GateRules;
use api::rules::BUILT_IN_TEMPLATES;
use api::wire::ModelChoice;
use api::{Caller, ErrorCode};
use membership::OperationError;
use node::NodeError;
use node::guest::template::{BuildSpec, Root, WarmUp};
use rootfs::boot_files::{BootFiles, HOW_TO_INSTALL};
use types::{FullName, MemorySize};

use crate::boot::STAGE_TIMEOUT;
use crate::{BuildError, Builds, PreparedBuild, blocking};

/// A template whose root file system is `NAME.ext4` among the guest files.
struct BuiltIn {
    name: &'static str,
    /// RAM in bytes, unless the kernel needs more.
    memory_bytes: u64,
    main: Option<&'static str>,
}

const BUILT_IN: [BuiltIn; 2] = [
    BuiltIn { name: BUILT_IN_TEMPLATES[0], memory_bytes: 128 << 20, main: None },
    BuiltIn { name: BUILT_IN_TEMPLATES[1], memory_bytes: 256 << 20, main: Some("python3 /usr/lib/farfork/main.py") },
];

/// Builds a template if it is built in and does not exist. Does nothing for any other name.
///
/// # Errors
/// Fails if this node lacks the guest files, or the build fails.
pub async fn ensure(builds: &Arc<Builds>, caller: &Caller, template: &str) -> Result<(), BuildError> {
    let Ok(name) = caller.name(template) else { return Ok(()) };
    match BUILT_IN.iter().find(|built_in| built_in.name == name.name.as_str()) {
        Some(built_in) if builds.known_digest(&name).is_none() => Box::pin(build(builds, caller, name, built_in)).await,
        _ => Ok(()),
    }
}

async fn build(builds: &Arc<Builds>, caller: &Caller, name: FullName, built_in: &BuiltIn) -> Result<(), BuildError> {
    // A node with a fake engine builds nothing, and the request then reports the unknown template.
    let Ok(settings) = builds.build_settings() else { return Ok(()) };
    let _lock = builds.locks.of(&name).lock_owned().await;
    if exists(builds, &name).await? {
        return Ok(());
    }
    let (directory, root) = (settings.guests.clone(), settings.guests.join(format!("{}.ext4", built_in.name)));
    let files = match blocking(move || Ok(BootFiles::find(&directory, None, None)?)).await {
        Ok(files) if root.exists() => files,
        Ok(_) | Err(BuildError::BootFiles(_)) => {
            let message =
                format!("template {name} cannot be built: the guest files are missing in {}", settings.guests.display());
            return Err(OperationError::new(ErrorCode::UnknownTemplate, message, HOW_TO_INSTALL).into());
        }
        Err(error) => return Err(error),
    };
    let spec = BuildSpec {
        kernel: files.kernel.clone(),
        initrd: files.initrd.clone(),
        root: Root::File(root),
        memory: MemorySize::from_bytes(built_in.memory_bytes.max(files.default_memory)).map_err(NodeError::from)?,
        vcpus: 1,
        cpu_model: ModelChoice::Host,
        disk: None,
        network: false,
        kernel_arguments: String::new(),
        warm: WarmUp { main: built_in.main.map(str::to_owned), ..WarmUp::default() },
        rules: GateRules { allow_connections: false, allow_secrets: false },
        deadline: STAGE_TIMEOUT,
        is_cancelled: Arc::default(),
    };
    match builds.build(caller, PreparedBuild::of_files(name.clone(), spec), None, &drop).await {
        // Another node has built it meanwhile.
        Err(_) if exists(builds, &name).await? => Ok(()),
        built => built.map(drop),
    }
}

async fn exists(builds: &Builds, name: &FullName) -> Result<bool, BuildError> {
    if let Ok(member) = builds.local.member() {
        member.read().await?;
    }
    Ok(builds.known_digest(name).is_some())
}
