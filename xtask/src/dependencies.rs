//! Checks the direction of dependencies among the workspace's crates, the licences of all dependencies, and that each rust-vmm
//! crate is used in one version only.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, Package};
use spdx::{Expression, ParseMode};

/// Every workspace crate, without the prefix `farfork-`, and the workspace crates that it may depend on.
const MAY_USE: &[(&str, &[&str])] = &[
    ("types", &[]),
    ("x86", &[]),
    ("report", &[]),
    ("dockerfile", &["agent"]),
    ("store", &["types"]),
    ("vm", &["types", "x86", "store"]),
    ("identity", &["types"]),
    ("pages", &["types", "identity"]),
    ("control", &["types"]),
    ("consensus", &["types", "control"]),
    ("catalog", &["types", "control"]),
    ("agent", &["types"]),
    ("api", &["types", "control"]),
    ("rootfs", &["types", "identity", "api"]),
    ("docker", &["types", "agent", "api", "rootfs", "dockerfile"]),
    ("artifact", &["types", "store", "identity", "api", "rootfs"]),
    ("bucket", &["types", "store"]),
    ("paging", &["types", "store", "vm", "identity", "pages", "control", "api"]),
    ("router", &[]),
    ("network", &["types", "vm", "agent", "api", "router"]),
    ("node", &["types", "store", "vm", "identity", "pages", "paging", "network", "control", "agent", "api"]),
    ("membership", &["types", "identity", "pages", "control", "agent", "api", "node", "consensus"]),
    ("tenants", &["types", "identity", "control", "api", "node", "membership"]),
    (
        "storage",
        &["types", "store", "control", "api", "artifact", "bucket", "node", "consensus", "catalog", "membership", "tenants"],
    ),
    (
        "machines",
        &["types", "vm", "control", "agent", "api", "node", "consensus", "catalog", "membership", "tenants", "storage"],
    ),
    (
        "builds",
        &[
            "types",
            "store",
            "identity",
            "control",
            "agent",
            "api",
            "rootfs",
            "dockerfile",
            "node",
            "catalog",
            "membership",
            "tenants",
            "storage",
            "machines",
        ],
    ),
    ("jobs", &["types", "identity", "control", "agent", "api", "node", "consensus", "membership", "tenants", "storage"]),
    (
        "backup",
        &["types", "store", "bucket", "identity", "control", "api", "node", "membership", "storage", "machines", "jobs"],
    ),
    (
        "coordinator",
        &[
            "types",
            "store",
            "identity",
            "pages",
            "control",
            "api",
            "node",
            "consensus",
            "catalog",
            "membership",
            "tenants",
            "storage",
            "machines",
            "builds",
            "jobs",
            "backup",
        ],
    ),
    (
        "e2b",
        &["types", "identity", "agent", "api", "node", "membership", "tenants", "storage", "machines", "builds", "coordinator"],
    ),
    (
        "server",
        &[
            "types",
            "store",
            "artifact",
            "bucket",
            "vm",
            "identity",
            "control",
            "agent",
            "api",
            "node",
            "membership",
            "tenants",
            "storage",
            "machines",
            "builds",
            "jobs",
            "backup",
            "coordinator",
            "e2b",
        ],
    ),
    (
        "farfork",
        &[
            "types",
            "store",
            "bucket",
            "vm",
            "identity",
            "control",
            "agent",
            "api",
            "node",
            "membership",
            "backup",
            "e2b",
            "server",
            "rootfs",
            "dockerfile",
            "docker",
            "report",
        ],
    ),
    (
        "bench",
        &["types", "store", "bucket", "vm", "identity", "pages", "control", "agent", "api", "artifact", "chaos", "report"],
    ),
    ("chaos", &["types", "store", "bucket", "vm", "pages", "api", "report"]),
    ("xtask", &[]),
];

/// The workspace crates that the command line may use without its feature `node`.
const IN_CLIENT: &[&str] = &["types", "identity", "control", "agent", "api", "rootfs", "dockerfile", "docker", "report"];

/// External crates that a workspace crate must not depend on directly.
const MAY_NOT_USE: &[(&str, &[&str])] = &[
    ("types", &["tokio", "quinn", "openraft", "rustix", "libc", "kvm-ioctls", "vm-memory", "fastrand", "rand"]),
    ("x86", &["tokio", "kvm-ioctls", "kvm-bindings", "vm-memory", "rustix", "serde"]),
    ("store", &["tokio", "quinn", "hyper", "kvm-ioctls", "openraft"]),
    ("vm", &["tokio", "quinn", "openraft", "redb", "axum"]),
    ("identity", &["quinn", "hyper", "axum", "kvm-ioctls", "openraft", "redb"]),
    ("pages", &["kvm-ioctls", "vm-memory", "openraft", "redb"]),
    ("control", &["tokio", "quinn", "openraft", "redb", "rustix", "libc", "fastrand", "rand"]),
    ("api", &["axum", "tower", "quinn", "kvm-ioctls", "vm-memory", "openraft", "redb"]),
    ("rootfs", &["axum", "clap", "kvm-ioctls", "vm-memory", "openraft", "redb"]),
    ("paging", &["axum", "tower", "hyper", "kvm-ioctls", "vm-memory", "openraft", "redb"]),
    ("router", &["tokio", "hyper", "libc"]),
    ("network", &["axum", "tower", "openraft", "redb"]),
    ("node", &["axum", "tower", "hyper", "openraft", "redb"]),
    ("consensus", &["hyper", "quinn"]),
    ("catalog", &["hyper", "quinn", "openraft", "redb", "rustix", "libc", "fastrand", "rand"]),
    ("membership", &["axum", "tower", "kvm-ioctls", "vm-memory", "openraft"]),
    ("tenants", &["axum", "tower", "kvm-ioctls", "vm-memory", "openraft"]),
    ("storage", &["axum", "tower", "kvm-ioctls", "vm-memory", "openraft"]),
    ("machines", &["axum", "tower", "kvm-ioctls", "vm-memory", "openraft"]),
    ("builds", &["axum", "tower", "kvm-ioctls", "vm-memory", "openraft"]),
    ("jobs", &["axum", "tower", "kvm-ioctls", "vm-memory", "openraft"]),
    ("coordinator", &["axum", "tower", "kvm-ioctls", "vm-memory", "openraft"]),
    ("e2b", &["clap", "quinn", "kvm-ioctls", "vm-memory", "openraft", "redb"]),
    ("server", &["clap", "kvm-ioctls", "vm-memory", "openraft", "redb"]),
    ("farfork", &["axum", "tower", "kvm-ioctls", "vm-memory", "openraft", "redb"]),
];

/// Names and name prefixes of crates that must have a single version.
const RUST_VMM: &[&str] =
    &["kvm-", "vm-memory", "vm-superio", "vmm-sys-util", "virtio-", "linux-loader", "event-manager", "seccompiler", "vhost"];

/// Licences allowed in shipped code. The fuzzer's dependencies may also use NCSA, LLVM's former licence.
const LICENCES: &[&str] = &[
    "MIT",
    "Apache-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "ISC",
    "Zlib",
    "Unicode-3.0",
    "CC0-1.0",
    "Unlicense",
    "BSL-1.0",
    "0BSD",
];

pub(crate) fn complaints(root: &Path) -> Result<Vec<String>> {
    let mut complaints = Vec::new();
    for manifest in ["Cargo.toml", "fuzz/Cargo.toml"] {
        let path = root.join(manifest);
        if !path.exists() {
            continue;
        }
        let metadata =
            MetadataCommand::new().manifest_path(&path).exec().with_context(|| format!("cargo metadata of {manifest}"))?;
        if manifest == "Cargo.toml" {
            complaints.extend(imports(&metadata));
        }
        complaints.extend(duplicates(&metadata));
        complaints.extend(metadata.packages.iter().filter_map(|package| licence(package, manifest)));
    }
    Ok(complaints)
}

fn imports(metadata: &Metadata) -> Vec<String> {
    let ours: Vec<&Package> = metadata.workspace_packages();
    let mut complaints = Vec::new();
    for package in &ours {
        let name = package.name.trim_start_matches("farfork-");
        let Some((_, allowed)) = MAY_USE.iter().find(|(of, _)| *of == name) else {
            complaints.push(format!("{name}: unknown crate; add it to xtask/src/dependencies.rs and docs/design/overview.md"));
            continue;
        };
        let forbidden = MAY_NOT_USE.iter().find(|(of, _)| *of == name).map_or(&[][..], |(_, forbidden)| forbidden);
        for dependency in package.dependencies.iter().filter(|dependency| dependency.kind != DependencyKind::Development) {
            let used = dependency.name.as_str();
            if ours.iter().any(|other| other.name.as_str() == used) && !allowed.contains(&used.trim_start_matches("farfork-")) {
                complaints.push(format!("{name}: may not use {used}"));
            }
            let is_of_node = used.strip_prefix("farfork-").is_some_and(|own| !IN_CLIENT.contains(&own));
            if is_of_node && !dependency.optional && (name == "farfork" || IN_CLIENT.contains(&name)) {
                complaints.push(format!("{name}: the client-only build must not depend on {used}"));
            }
            // Optional dependencies serve other crates' tests, and are off in shipped builds.
            if !dependency.optional && forbidden.contains(&used) {
                complaints.push(format!("{name}: must not depend on {used}"));
            }
        }
    }
    complaints
}

fn duplicates(metadata: &Metadata) -> Vec<String> {
    let mut versions: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for package in &metadata.packages {
        let name = package.name.as_str();
        if RUST_VMM.iter().any(|prefix| name.starts_with(prefix)) {
            versions.entry(name).or_default().push(package.version.to_string());
        }
    }
    let twice = versions.into_iter().filter(|(_, versions)| versions.len() > 1);
    twice.map(|(name, versions)| format!("{name}: several versions: {}", versions.join(", "))).collect()
}

fn licence(package: &Package, manifest: &str) -> Option<String> {
    let Some(licence) = &package.license else {
        return Some(format!("{} {}: declares no licence", package.name, package.version));
    };
    let Ok(expression) = Expression::parse_mode(licence, ParseMode::LAX) else {
        return Some(format!("{} {}: licence {licence:?} does not parse", package.name, package.version));
    };
    let allowed = expression.evaluate(|requirement| {
        requirement
            .license
            .id()
            .is_some_and(|id| LICENCES.contains(&id.name) || (manifest != "Cargo.toml" && id.name == "NCSA"))
    });
    (!allowed).then(|| format!("{} {}: licence {licence} is not on the list", package.name, package.version))
}

#[cfg(test)]
mod tests {
    #[test]
    fn dependencies_keep_their_direction_and_licences() {
        assert_eq!(super::complaints(&crate::root()).unwrap(), Vec::<String>::new());
    }
}
