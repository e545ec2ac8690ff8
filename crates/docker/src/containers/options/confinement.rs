//! Translates the options that confine a container into limits for its guest.

use agent::build::DISK_STAGING;
use agent::protocol::workload::{Confinement, CpuMax, ResourceLimit};
use bollard_stubs::models::{HostConfig, ResourcesUlimits};

use super::{CPU_PERIOD_US, has, positive};
use crate::error::{Error, Result};

/// Linux's capabilities and resource limits, in the order of their numbers.
const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE \
    NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE SYS_PACCT \
    SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE \
    MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE";
const RESOURCES: &str = "cpu fsize data stack core rss nproc nofile memlock as locks sigpending msgqueue nice rtprio rttime";
/// The 14 capabilities that Docker gives a container by default.
const DEFAULT_CAPABILITIES: u64 = 0xA804_25FB;
/// The security options that switch off what a guest does not have.
const UNCONFINED: &str = "apparmor=unconfined label=disable seccomp=unconfined";
/// The paths through which root could change the kernel or read its memory, as in Docker.
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
const MASKED_PATHS: [&str; 4] = ["/proc/kcore", "/proc/keys", "/proc/timer_list", "/sys/firmware"];
const SYSFS_PATHS: [&str; 2] = ["/sys", "/sys/fs/cgroup"];
/// The highest value of `pids.max`.
const PIDS_MAX: u64 = 1 << 22;

/// Returns the limits that a container's options ask for.
pub(crate) fn confinement(host: &HostConfig) -> Result<Confinement> {
    let mut confinement = Confinement {
        has_no_new_privileges: has_no_new_privileges(host)?,
        resource_limits: host.ulimits.iter().flatten().map(resource_limit).collect::<Result<_>>()?,
        pids_max: positive(host.pids_limit).map(|count| count.min(PIDS_MAX)),
        memory_bytes_max: positive(host.memory),
        cpu_max: cpu_max(host),
        shm_bytes: positive(host.shm_size),
        ..Confinement::default()
    };
    let capabilities = capabilities(host)?;
    if host.privileged == Some(true) || !is_confined(host)? {
        return Ok(confinement);
    }

    // With all of root's privileges, a program could undo each limit.
    confinement.dropped_capabilities = !capabilities;
    confinement.denies_block_devices = true;
    confinement.read_only_paths = SYSFS_PATHS.map(str::to_owned).to_vec();
    confinement.read_only_paths.extend(paths(host.readonly_paths.as_deref(), &READ_ONLY_PATHS)?);
    confinement.masked_paths = paths(host.masked_paths.as_deref(), &MASKED_PATHS)?;
    confinement.masked_paths.push(DISK_STAGING.to_owned());
    Ok(confinement)
}

/// Returns whether a container has an option that confines it within its own machine.
pub(crate) fn is_confined(host: &HostConfig) -> Result<bool> {
    let has_list =
        [&host.cap_drop, &host.masked_paths, &host.readonly_paths].into_iter().flatten().any(|list| !list.is_empty());
    let has_tmpfs_options = host.tmpfs.iter().flatten().any(|(_, options)| !options.is_empty())
        || host.mounts.iter().flatten().any(|mount| super::is_set(&mount.tmpfs_options));

    Ok(has_no_new_privileges(host)?
        || has_list
        || has_tmpfs_options
        || host.readonly_rootfs == Some(true)
        || positive(host.pids_limit).is_some()
        || host.ulimits.as_ref().is_some_and(|limits| !limits.is_empty()))
}

/// Returns the mask of the capabilities that Docker would give the container.
fn capabilities(host: &HostConfig) -> Result<u64> {
    let added = capability_mask(host.cap_add.as_deref().unwrap_or_default())?;
    let dropped = capability_mask(host.cap_drop.as_deref().unwrap_or_default())?;
    Ok(match (added, dropped) {
        (u64::MAX, u64::MAX) => u64::MAX,
        (u64::MAX, _) => !dropped,
        _ => (DEFAULT_CAPABILITIES & !dropped) | added,
    })
}

fn capability_mask(names: &[String]) -> Result<u64> {
    let mut mask = 0_u64;
    for name in names {
        let upper = name.to_ascii_uppercase();
        let bare = upper.strip_prefix("CAP_").unwrap_or(&upper);
        match CAPABILITIES.split(' ').position(|known| known == bare) {
            Some(number) => mask |= 1_u64 << number,
            None if bare == "ALL" => mask = u64::MAX,
            None => return Err(Error::invalid(format!("unknown capability: {name:.80}"))),
        }
    }
    Ok(mask)
}

/// Checks all security options.
fn has_no_new_privileges(host: &HostConfig) -> Result<bool> {
    let mut is_set = false;
    for option in host.security_opt.iter().flatten() {
        let (name, value) = option.split_once(['=', ':']).unwrap_or((option.as_str(), "true"));
        match (name, value) {
            ("no-new-privileges", "true" | "True" | "TRUE" | "1") => is_set = true,
            ("no-new-privileges", "false" | "False" | "FALSE" | "0") => is_set = false,
            _ if has(UNCONFINED, &format!("{name}={value}")) => {}
            _ => {
                return Err(Error::unsupported(format!(
                    "this value of the security option {name:.40}: a container has its own kernel, without profiles for seccomp, \
                     AppArmor or SELinux"
                )));
            }
        }
    }
    Ok(is_set)
}

fn resource_limit(ulimit: &ResourcesUlimits) -> Result<ResourceLimit> {
    let name = ulimit.name.as_deref().unwrap_or_default();
    let found = (0_u8..).zip(RESOURCES.split(' ')).find(|(_, known)| *known == name);
    let Some((resource, _)) = found else { return Err(Error::invalid(format!("invalid ulimit type: {name:.40}"))) };

    // Docker writes "unlimited" as -1.
    let [soft, hard] = [ulimit.soft, ulimit.hard].map(|value| u64::try_from(value.unwrap_or(0)).unwrap_or(u64::MAX));
    if soft > hard {
        return Err(Error::invalid(format!("the soft limit of the ulimit {name} exceeds its hard limit")));
    }
    Ok(ResourceLimit { resource, soft, hard })
}

fn cpu_max(host: &HostConfig) -> Option<CpuMax> {
    let default_period_us = CPU_PERIOD_US.unsigned_abs();
    if let Some(nanos) = positive(host.nano_cpus) {
        return Some(CpuMax { quota_us: nanos / (1_000_000_000 / default_period_us), period_us: default_period_us });
    }
    Some(CpuMax { quota_us: positive(host.cpu_quota)?, period_us: positive(host.cpu_period).unwrap_or(default_period_us) })
}

/// Returns the given paths, or else the default ones.
fn paths(given: Option<&[String]>, default: &[&str]) -> Result<Vec<String>> {
    let Some(given) = given else { return Ok(default.iter().map(|path| (*path).to_owned()).collect()) };

    // A mount on the root would have no effect.
    match given.iter().find(|path| !path.starts_with('/') || path.trim_matches(['/', '.']).is_empty()) {
        Some(path) => Err(Error::invalid(format!("invalid path: '{path:.200}' must be absolute, and cannot be '/'"))),
        None => Ok(given.to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn of(host: Value) -> Confinement {
        confinement(&serde_json::from_value(host).unwrap()).unwrap()
    }

    #[test]
    fn confined_container_has_dockers_capabilities() {
        let chown = 1_u64;
        let sys_admin = 1_u64 << 21;
        for (host, expected) in [
            (json!({"CapAdd": ["SYS_ADMIN"], "Memory": 1 << 30, "SecurityOpt": ["seccomp:unconfined"]}), u64::MAX),
            (json!({"Privileged": true, "CapDrop": ["ALL"]}), u64::MAX),
            (json!({"ReadonlyRootfs": true}), DEFAULT_CAPABILITIES),
            (json!({"PidsLimit": 5}), DEFAULT_CAPABILITIES),
            (json!({"Ulimits": [{"Name": "core", "Soft": 0, "Hard": 0}]}), DEFAULT_CAPABILITIES),
            (json!({"SecurityOpt": ["no-new-privileges:true"]}), DEFAULT_CAPABILITIES),
            (json!({"Tmpfs": {"/t": "noexec"}}), DEFAULT_CAPABILITIES),
            (json!({"CapDrop": ["chown"], "CapAdd": ["CAP_SYS_ADMIN"]}), DEFAULT_CAPABILITIES - chown + sys_admin),
            (json!({"CapDrop": ["ALL"], "CapAdd": ["CHECKPOINT_RESTORE"]}), 1 << 40),
            (json!({"CapDrop": ["SYS_ADMIN"], "CapAdd": ["all"]}), !sys_admin),
        ] {
            let confinement = of(host.clone());
            assert_eq!(!confinement.dropped_capabilities, expected, "{host}");
            assert_eq!(confinement.denies_block_devices, expected != u64::MAX, "{host}");
        }
    }

    #[test]
    fn limits_have_dockers_values() {
        let limits = json!([{"Name": "nofile", "Soft": 9, "Hard": -1}]);
        let confinement = of(json!({"Memory": 128 << 20, "NanoCpus": 1_500_000_000, "PidsLimit": -1, "Ulimits": limits}));

        assert_eq!((confinement.memory_bytes_max, confinement.pids_max), (Some(128 << 20), None));
        assert_eq!(confinement.cpu_max, Some(CpuMax { quota_us: 150_000, period_us: 100_000 }));
        assert_eq!(confinement.resource_limits, [ResourceLimit { resource: 7, soft: 9, hard: u64::MAX }]);
    }
}
