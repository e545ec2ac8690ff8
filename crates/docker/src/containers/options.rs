//! Checks the options of a new container. Each is honoured, refused, or ignored with a warning.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Component, Path, PathBuf};

use bollard_stubs::models::{ContainerConfig, HostConfig, MountType, NetworkingConfig};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::container_record::{Mount, MountKind, Port, check_name, given};
use crate::engine::Size;
use crate::error::{Error, Result};
use crate::http::is_empty;

/// The keys that are honoured, at the top and in `HostConfig`. In its own kernel, root has all privileges anyway.
const CONFIG: &str = "ArgsEscaped AttachStderr AttachStdin AttachStdout Cmd Entrypoint Env ExposedPorts Healthcheck HostConfig \
    Hostname Image Labels NetworkDisabled NetworkingConfig OnBuild OpenStdin Shell StdinOnce StopSignal StopTimeout Tty User \
    Volumes WorkingDir";
const HOST: &str = "AutoRemove Binds CapAdd ConsoleSize ContainerIDFile CpuPeriod CpuQuota ExtraHosts Init Memory Mounts NanoCpus \
    NetworkMode PortBindings Privileged PublishAllPorts Tmpfs";
/// The keys of `HostConfig` that protect or share a host's kernel, and so are harmless to ignore. All others are refused.
const HARMLESS: &str = "Annotations BlkioDeviceReadBps BlkioDeviceReadIOps BlkioDeviceWriteBps BlkioDeviceWriteIOps BlkioWeight \
    BlkioWeightDevice CapDrop CgroupParent CgroupnsMode CpuShares CpusetCpus CpusetMems Isolation LogConfig MaskedPaths \
    MemoryReservation MemorySwap MemorySwappiness OomKillDisable OomScoreAdj PidsLimit ReadonlyPaths Runtime SecurityOpt ShmSize \
    StorageOpt Ulimits UsernsMode";
/// RAM that a machine gets for its kernel, in addition to its container's limit.
const KERNEL_BYTES: u64 = 64 << 20;
const MEMORY_BYTES_MIN: u64 = 128 << 20;
const MEMORY_STEP_BYTES: u64 = 2 << 20;
const CPU_PERIOD_US: i64 = 100_000;

pub(crate) struct Options {
    pub(crate) config: ContainerConfig,
    pub(crate) host: HostConfig,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) ports: Vec<Port>,
    /// Names or IDs of the networks.
    pub(crate) networks: Vec<String>,
    /// Lines for /etc/hosts.
    pub(crate) hosts: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

impl Options {
    pub(crate) fn parse(mut body: Map<String, Value>) -> Result<Self> {
        for key in ["Cmd", "Entrypoint"] {
            if let Some(word) = body.get_mut(key).filter(|value| value.is_string()) {
                *word = json!([word]);
            }
        }
        let mut warnings: Vec<String> = set_keys(&body, CONFIG).map(ignored).collect();
        let host = body.remove("HostConfig").and_then(|host| host.as_object().cloned()).unwrap_or_default();
        for key in set_keys(&host, HOST) {
            if !has(HARMLESS, key) {
                return Err(Error::unsupported(format!("the option HostConfig.{key:.80}")));
            }
            warnings.push(ignored(key));
        }
        let networking: Option<NetworkingConfig> = typed(body.remove("NetworkingConfig").unwrap_or_default())?;
        let (config, host) = (typed(body.into())?, typed(host.into())?);
        let (mounts, ports, networks, hosts) = Default::default();
        let mut options = Self { config, host, mounts, ports, networks, hosts, warnings };
        options.parse_mounts()?;
        options.parse_ports()?;
        options.parse_networks(networking.unwrap_or_default())?;
        if given(&options.config.working_dir).is_some_and(|directory| !directory.starts_with('/')) {
            return Err(Error::invalid("the working directory is invalid, it needs to be an absolute path"));
        }
        options.config.stop_signal.iter().filter(|name| !name.is_empty()).try_for_each(|name| signal(name).map(drop))?;
        Ok(options)
    }

    /// Returns the machine's size, and its CPU time in thousandths of a CPU if its vCPUs do not limit that.
    pub(crate) fn size(&self, default: Size) -> (Size, Option<u64>) {
        let positive = |value: Option<i64>| u64::try_from(value?).ok().filter(|value| *value > 0);
        let ram = |limit: u64| (limit + KERNEL_BYTES).next_multiple_of(MEMORY_STEP_BYTES).max(MEMORY_BYTES_MIN);
        let period = positive(self.host.cpu_period).unwrap_or(CPU_PERIOD_US.unsigned_abs());
        let of_quota = positive(self.host.cpu_quota).map(|quota| quota.saturating_mul(1000).div_ceil(period));
        let millis = positive(self.host.nano_cpus).map(|nanos| nanos.div_ceil(1_000_000)).or(of_quota);
        let memory_bytes = positive(self.host.memory).map_or(default.memory_bytes, ram);
        let vcpus = millis.map_or(default.vcpus, |millis| millis.div_ceil(1000));
        (Size { memory_bytes, vcpus }, millis.filter(|millis| millis % 1000 != 0))
    }

    fn parse_mounts(&mut self) -> Result<()> {
        for text in self.host.binds.clone().into_iter().flatten() {
            let (source, target, flags) = match text.split(':').collect::<Vec<_>>()[..] {
                // An anonymous volume is a directory on the container's disk.
                [_] => continue,
                [source, target] => (source, target, ""),
                [source, target, flags] => (source, target, flags),
                _ => return Err(Error::invalid(format!("invalid volume specification: '{text:.200}'"))),
            };
            let unknown = flags.split(',').filter(|flag| !has("ro rw z Z cached delegated consistent rprivate nocopy", flag));
            self.warnings.extend(unknown.filter(|flag| !flag.is_empty()).map(ignored));
            let kind = if source.starts_with('/') { MountKind::Bind } else { MountKind::Volume };
            self.add_mount(kind, source, target, flags.split(',').any(|flag| flag == "ro"))?;
        }
        for mount in self.host.mounts.clone().into_iter().flatten() {
            let (source, target) = (mount.source.unwrap_or_default(), mount.target.unwrap_or_default());
            if mount.volume_options.is_some_and(|of| given(&of.subpath).is_some() || is_set(&of.driver_config)) {
                return Err(Error::unsupported("subpaths and drivers of volumes"));
            }
            self.warnings.extend(is_set(&mount.tmpfs_options).then(|| ignored("TmpfsOptions")));
            let is_created = mount.bind_options.is_some_and(|of| of.create_mountpoint == Some(true));
            let kind = match mount.typ {
                Some(MountType::BIND) if !is_created && !Path::new(&source).exists() => {
                    return Err(Error::invalid(format!("bind source path does not exist: {source:.200}")));
                }
                Some(MountType::BIND) => MountKind::Bind,
                Some(MountType::VOLUME) if source.is_empty() => continue,
                Some(MountType::VOLUME) => MountKind::Volume,
                Some(MountType::TMPFS) => MountKind::Tmpfs,
                _ => return Err(Error::unsupported("mounts of other types than bind, volume and tmpfs")),
            };
            self.add_mount(kind, &source, &target, mount.read_only == Some(true))?;
        }
        for (target, flags) in self.host.tmpfs.clone().into_iter().flatten() {
            self.warnings.extend((!has("ro rw", &flags) && !flags.is_empty()).then(|| ignored(&format!("Tmpfs {flags}"))));
            self.add_mount(MountKind::Tmpfs, "", &target, flags.split(',').any(|flag| flag == "ro"))?;
        }
        self.mounts.sort_by(|one, other| one.target.cmp(&other.target));
        // Volumes are mounted first.
        let (volumes, others): (Vec<&Mount>, Vec<&Mount>) =
            self.mounts.iter().partition(|mount| mount.kind == MountKind::Volume);
        if let Some(volume) =
            volumes.iter().find(|volume| others.iter().any(|other| Path::new(&volume.target).starts_with(&other.target)))
        {
            return Err(Error::unsupported(format!("a named volume within a bind or tmpfs mount, as at {}", volume.target)));
        }
        Ok(())
    }

    fn add_mount(&mut self, kind: MountKind, source: &str, target: &str, is_read_only: bool) -> Result<()> {
        let path: PathBuf = Path::new(target).components().collect();
        if !path.has_root() || path.parent().is_none() || path.components().any(|part| part == Component::ParentDir) {
            return Err(Error::invalid(format!("invalid mount path: '{target:.200}' must be absolute, and cannot be '/'")));
        }
        let target = path.to_string_lossy().into_owned();
        if self.mounts.iter().any(|other| other.target == target) {
            return Err(Error::invalid(format!("Duplicate mount point: {target}")));
        }
        match kind {
            MountKind::Volume => check_name("volume", source)?,
            MountKind::Bind if !source.starts_with('/') => {
                return Err(Error::invalid("a bind source must be an absolute path"));
            }
            _ => {}
        }
        self.mounts.push(Mount { kind, source: source.to_owned(), target, is_read_only });
        Ok(())
    }

    fn parse_ports(&mut self) -> Result<()> {
        let bindings: BTreeMap<_, _> = self.host.port_bindings.clone().into_iter().flatten().collect();
        for (port, binding) in bindings.iter().flat_map(|(port, of)| of.iter().flatten().map(move |binding| (port, binding))) {
            let invalid = || Error::unsupported(format!("the port mapping of {port:.40}: it publishes single TCP ports"));
            let host = given(&binding.host_port).map_or(Ok(0), |host| host.parse()).map_err(|_| invalid())?;
            let mapping = Port { guest: tcp_port(port).ok_or_else(invalid)?, host };
            if let Some(address) = given(&binding.host_ip).filter(|address| address != "127.0.0.1") {
                self.warnings.push(format!("farfork publishes port {port} on 127.0.0.1, not on {address:.60}"));
            }
            if !self.ports.contains(&mapping) {
                self.ports.push(mapping);
            }
        }
        Ok(())
    }

    fn parse_networks(&mut self, networking: NetworkingConfig) -> Result<()> {
        self.networks.push(given(&self.host.network_mode).unwrap_or_else(|| "default".to_owned()));
        for (name, endpoint) in networking.endpoints_config.into_iter().flatten() {
            if is_set(&endpoint.ipam_config) || is_set(&endpoint.links) || is_set(&endpoint.mac_address) {
                return Err(Error::unsupported("fixed addresses and links of containers"));
            }
            for alias in endpoint.aliases.into_iter().flatten() {
                check_name("host", &alias)?;
                self.hosts.push(format!("127.0.1.1\t{alias}"));
            }
            self.networks.push(name);
        }
        if let Some(mode) = self.networks.iter().find(|name| *name == "host" || name.starts_with("container:")) {
            return Err(Error::unsupported(format!("the network mode {mode:.80}; publish ports with -p instead")));
        }
        if self.config.network_disabled == Some(true) {
            self.networks = vec!["none".to_owned()];
        }
        self.networks.iter_mut().filter(|name| *name == "default").for_each(|name| *name = "bridge".to_owned());
        for text in self.host.extra_hosts.iter().flatten() {
            let parsed = text.split_once([':', '=']).and_then(|(name, address)| Some((name, address.parse::<IpAddr>().ok()?)));
            let (name, address) =
                parsed.ok_or_else(|| Error::unsupported(format!("the extra host {text:.80}: give an address")))?;
            check_name("host", name)?;
            self.hosts.push(format!("{address}\t{name}"));
        }
        Ok(())
    }
}

/// Parses `PORT` or `PORT/tcp`.
pub(crate) fn tcp_port(text: &str) -> Option<u16> {
    text.strip_suffix("/tcp").unwrap_or(text).parse().ok().filter(|port| *port > 0)
}

/// Returns Linux's number of a signal.
pub(crate) fn signal(text: &str) -> Result<i32> {
    const NAMES: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN TTOU \
        URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
    let name = text.to_ascii_uppercase();
    let is_meant = |(number, known): &(i32, &str)| *known == name.trim_start_matches("SIG") || number.to_string() == name;
    let found = (1..).zip(NAMES.split(' ')).find(is_meant);
    found.map(|(number, _)| number).ok_or_else(|| Error::invalid(format!("invalid signal: {text:.40}")))
}

fn typed<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| Error::invalid(format!("invalid JSON: {:.200}", error.to_string())))
}

fn has(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

fn ignored(option: &str) -> String {
    format!("farfork ignores the option {option:.80}")
}

/// Returns the keys that are not in a list, and do not have their default.
fn set_keys<'a>(object: &'a Map<String, Value>, list: &'a str) -> impl Iterator<Item = &'a str> {
    let is_default = |key: &str, value: &Value| match key {
        "MemorySwappiness" | "MemorySwap" | "PidsLimit" if *value == -1 => true,
        "RestartPolicy" if value["Name"] == "no" => true,
        "IpcMode" if *value == "private" => true,
        _ => is_empty(value),
    };
    object.iter().filter(move |(key, value)| !has(list, key) && !is_default(key, value)).map(|(key, _)| key.as_str())
}

fn is_set(value: &impl Serialize) -> bool {
    !is_empty(&json!(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(host: Value) -> Result<Options> {
        Options::parse(json!({"Image": "a", "Cmd": "sh", "HostConfig": host}).as_object().unwrap().clone())
    }

    #[test]
    fn no_option_is_ignored_silently() {
        let defaults =
            json!({"RestartPolicy": {"Name": "no"}, "MemorySwappiness": -1, "LogConfig": {"Type": "", "Config": {}}});
        assert!(parse(defaults).unwrap().warnings.is_empty());
        assert_eq!(parse(json!({"PidsLimit": 5})).unwrap().warnings, ["farfork ignores the option PidsLimit"]);
        for refused in [
            json!({"ReadonlyRootfs": true}),
            json!({"FutureOption": 1}),
            json!({"RestartPolicy": {"Name": "always"}}),
            json!({"NetworkMode": "host"}),
            json!({"PortBindings": {"53/udp": [{}]}}),
            json!({"ExtraHosts": ["a:host-gateway"]}),
            json!({"ExtraHosts": ["a\nb:192.0.2.1"]}),
            json!({"Binds": ["other/volume:/a"]}),
            json!({"Binds": ["a:/b", "c:/b/"]}),
            json!({"Binds": ["/a:/b", "c:/b/c"]}),
            json!({"Memory": "much"}),
        ] {
            assert!(parse(refused.clone()).is_err_and(|error| error.status == 400), "{refused}");
        }
    }

    #[test]
    fn limits_become_a_size() {
        let default = Size { memory_bytes: 1 << 30, vcpus: 1 };
        let size = |host| parse(host).unwrap().size(default);
        assert_eq!(size(json!({})), (default, None));
        assert_eq!(size(json!({"Memory": 511 << 20, "CpuQuota": 200_000})), (Size { memory_bytes: 576 << 20, vcpus: 2 }, None));
        assert_eq!(size(json!({"NanoCpus": 1_500_000_000})), (Size { vcpus: 2, ..default }, Some(1500)));
        assert_eq!(["kill", "SIGTERM", "2", "SYS"].map(|name| signal(name).unwrap()), [9, 15, 2, 31]);
    }
}
