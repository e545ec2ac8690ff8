//! The mounts of a new container.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use agent::build::Tmpfs;
use bollard_stubs::models::{self, HostConfig, MountTmpfsOptions, MountType};

use super::{has, ignored, is_set, positive};
use crate::container_record::{Mount, MountKind, check_name, given};
use crate::error::{Error, Result};
use crate::filters::Labels;
use crate::records::new_id;

/// The flags of a mount that are honoured, or mean nothing for a copy.
const FLAGS: &str = "ro rw z Z cached delegated consistent private rprivate nocopy";
/// The flags of a mount that are ignored, none of which confines.
const IGNORED_FLAGS: &str = "shared rshared slave rslave atime noatime diratime nodiratime relatime norelatime strictatime \
    nostrictatime sync async dirsync";
/// The options that a tmpfs takes with a value.
const TMPFS_OPTIONS: &str = "size mode uid gid nr_inodes nr_blocks";
/// Maximum number of volumes of a machine.
const VOLUMES_MAX: usize = 8;
/// Directories that the guest's kernel provides. Images that run systemd declare volumes there, for the host's files.
const SYSTEM: [&str; 3] = ["/dev", "/proc", "/sys"];

#[derive(Default)]
pub(crate) struct MountOptions {
    mounts: Vec<Mount>,
    /// Labels for the volumes that have to be created, by name.
    pub(crate) labels: BTreeMap<String, Labels>,
}

impl MountOptions {
    pub(super) fn parse(host: &HostConfig, warnings: &mut Vec<String>) -> Result<Self> {
        let mut options = Self::default();
        for text in host.binds.iter().flatten() {
            options.add_text(text)?;
        }
        for mount in host.mounts.iter().flatten() {
            options.add_object(mount.clone())?;
        }
        for (target, flags) in host.tmpfs.iter().flatten() {
            options.add(MountKind::Tmpfs, "", target, flags)?;
        }

        for mount in &options.mounts {
            check_flags(mount, warnings)?;
        }
        Ok(options)
    }

    /// Adds a mount of another container, unless this one has its own there.
    pub(crate) fn inherit(&mut self, mount: &Mount, is_read_only: bool) {
        if self.mounts.iter().all(|own| own.target != mount.target) {
            self.mounts.push(Mount { is_read_only: is_read_only || mount.is_read_only, is_anonymous: false, ..mount.clone() });
        }
    }

    /// Adds anonymous volumes for the declared paths that have no mount. Returns all mounts, parents first.
    pub(crate) fn complete(&mut self, declared: &[String], warnings: &mut Vec<String>) -> Result<Vec<Mount>> {
        let count = |mounts: &[Mount]| mounts.iter().filter(|mount| mount.kind == MountKind::Volume).count();
        if count(&self.mounts) > VOLUMES_MAX {
            return Err(Error::unsupported(format!("more than {VOLUMES_MAX} volumes in one container")));
        }

        for path in declared {
            let target = normalized(&format!("/{path}"))?;
            let is_provided = SYSTEM.iter().any(|system| Path::new(&target).starts_with(system));
            if is_provided || self.mounts.iter().any(|mount| mount.target == target) {
                continue;
            }
            if count(&self.mounts) == VOLUMES_MAX {
                warnings.push(format!("{target:.200} is an ordinary directory: a container has at most {VOLUMES_MAX} volumes"));
            } else {
                self.add(MountKind::Volume, "", &target, "")?;
            }
        }

        self.mounts.sort_by(|one, other| one.target.cmp(&other.target));
        Ok(self.mounts.clone())
    }

    /// Adds `[SOURCE:]TARGET[:FLAGS]`.
    fn add_text(&mut self, text: &str) -> Result<()> {
        let (source, target, flags) = match text.split(':').collect::<Vec<_>>()[..] {
            [target] => ("", target, ""),
            [source, target] if !source.is_empty() => (source, target, ""),
            [source, target, flags] if !source.is_empty() => (source, target, flags),
            _ => return Err(Error::invalid(format!("invalid volume specification: '{text:.200}'"))),
        };

        let kind = if source.starts_with('/') { MountKind::Bind } else { MountKind::Volume };
        self.add(kind, source, target, flags).map(drop)
    }

    fn add_object(&mut self, mount: models::Mount) -> Result<()> {
        let source = mount.source.unwrap_or_default();
        let volume = mount.volume_options.unwrap_or_default();
        let bind = mount.bind_options.unwrap_or_default();
        if given(&volume.subpath).is_some() || is_set(&volume.driver_config) {
            return Err(Error::unsupported("subpaths and drivers of volumes"));
        }

        let kind = match mount.typ {
            Some(MountType::BIND) if bind.create_mountpoint != Some(true) && !Path::new(&source).exists() => {
                return Err(Error::invalid(format!("bind source path does not exist: {source:.200}")));
            }
            Some(MountType::BIND) => MountKind::Bind,
            Some(MountType::VOLUME) => MountKind::Volume,
            Some(MountType::TMPFS) => MountKind::Tmpfs,
            _ => return Err(Error::unsupported("mounts of other types than bind, volume and tmpfs")),
        };

        let mut flags = Vec::from_iter(given(&bind.propagation.map(|propagation| propagation.to_string())));
        flags.extend((mount.read_only == Some(true)).then(|| "ro".to_owned()));
        flags.extend((volume.no_copy == Some(true)).then(|| "nocopy".to_owned()));
        flags.extend(tmpfs_flags(mount.tmpfs_options.unwrap_or_default()));
        let flags = flags.join(",");

        let name = self.add(kind, &source, &mount.target.unwrap_or_default(), &flags)?;
        self.labels.insert(name, volume.labels.into_iter().flatten().collect());
        Ok(())
    }

    /// Adds a mount, and returns its source. A volume without one is anonymous.
    fn add(&mut self, kind: MountKind, source: &str, target: &str, flags: &str) -> Result<String> {
        let target = normalized(target)?;
        if self.mounts.iter().any(|other| other.target == target) {
            return Err(Error::invalid(format!("Duplicate mount point: {target}")));
        }

        let is_anonymous = kind == MountKind::Volume && source.is_empty();
        let source = if is_anonymous { new_id() } else { source.to_owned() };
        match kind {
            MountKind::Volume => check_name("volume", &source)?,
            MountKind::Bind if !source.starts_with('/') => {
                return Err(Error::invalid("a bind source must be an absolute path"));
            }
            _ => {}
        }

        let is_read_only = flags.split(',').any(|flag| flag == "ro");
        self.mounts.push(Mount { kind, source: source.clone(), target, is_read_only, flags: flags.to_owned(), is_anonymous });
        Ok(source)
    }
}

/// Returns the request for a tmpfs. As in Docker, it has `noexec`, `nosuid` and `nodev` unless its flags say otherwise.
pub(crate) fn tmpfs(mount: &Mount) -> Tmpfs {
    let is_allowed = |flag: &str| mount.flags.rsplit(',').find(|own| own.trim_prefix("no") == flag) == Some(flag);
    Tmpfs {
        target: mount.target.clone(),
        is_read_only: mount.is_read_only,
        allows_exec: is_allowed("exec"),
        allows_suid: is_allowed("suid"),
        allows_devices: is_allowed("dev"),
        options: mount.flags.split(',').filter(|flag| is_tmpfs_option(flag)).map(str::to_owned).collect(),
    }
}

/// Returns the options of `--mount type=tmpfs` as `--tmpfs` writes them.
fn tmpfs_flags(options: MountTmpfsOptions) -> Vec<String> {
    let mut flags: Vec<String> = options.options.into_iter().flatten().map(|words| words.join("=")).collect();
    flags.extend(positive(options.size_bytes).map(|bytes| format!("size={bytes}")));
    flags.extend(positive(options.mode).map(|mode| format!("mode={mode:o}")));
    flags
}

fn is_tmpfs_option(flag: &str) -> bool {
    flag.split_once('=').is_some_and(|(name, _)| has(TMPFS_OPTIONS, name))
}

fn check_flags(mount: &Mount, warnings: &mut Vec<String>) -> Result<()> {
    for flag in mount.flags.split(',').filter(|flag| !flag.is_empty() && !has(FLAGS, flag)) {
        let is_of_tmpfs = is_tmpfs_option(flag) || has("exec noexec suid nosuid dev nodev defaults", flag);
        if has(IGNORED_FLAGS, flag) {
            warnings.push(ignored(flag));
        } else if mount.kind != MountKind::Tmpfs || !is_of_tmpfs {
            return Err(Error::unsupported(format!("the option {flag:.80} of the mount at {:.200}", mount.target)));
        }
    }
    Ok(())
}

fn normalized(target: &str) -> Result<String> {
    let path: PathBuf = Path::new(target).components().collect();
    if !path.has_root() || path.parent().is_none() || path.components().any(|part| part == Component::ParentDir) {
        return Err(Error::invalid(format!("invalid mount path: '{target:.200}' must be absolute, and cannot be '/'")));
    }
    Ok(path.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_has_its_options_in_both_notations() {
        let options = serde_json::json!({"SizeBytes": 4096, "Mode": 0o700, "Options": [["exec"]]});
        let host = serde_json::json!({
            "Mounts": [{"Type": "tmpfs", "Target": "/a", "TmpfsOptions": options}],
            "Tmpfs": {"/b": "exec,noexec,suid,size=1m"},
        });
        let host: HostConfig = serde_json::from_value(host).unwrap();
        let mounts = MountOptions::parse(&host, &mut Vec::new()).unwrap().mounts;

        let [first, second] = [tmpfs(&mounts[0]), tmpfs(&mounts[1])];
        assert_eq!(
            (first.allows_exec, first.allows_suid, first.options.join(",")),
            (true, false, "size=4096,mode=700".to_owned())
        );
        assert_eq!((second.allows_exec, second.allows_suid, second.options.join(",")), (false, true, "size=1m".to_owned()));
    }

    #[test]
    fn declared_paths_without_a_mount_get_anonymous_volumes() {
        let host = HostConfig { binds: Some(vec!["named:/data/".to_owned(), "/bare".to_owned()]), ..HostConfig::default() };
        let mut declared = ["/data", "relative", "/sys/fs/cgroup"].map(str::to_owned).to_vec();
        declared.extend((0..6).map(|number| format!("/x{number}")));

        let mut warnings = Vec::new();
        let mounts = MountOptions::parse(&host, &mut warnings).unwrap().complete(&declared, &mut warnings).unwrap();
        let shown: Vec<_> = mounts.iter().map(|mount| (mount.target.as_str(), mount.is_anonymous)).collect();

        assert_eq!(shown[..4], [("/bare", true), ("/data", false), ("/relative", true), ("/x0", true)]);
        assert_eq!((shown.len(), warnings.len()), (8, 1), "{warnings:?}");
    }
}
