//! Checks the options of a new container. Each is honoured, refused, or ignored with a warning. One that confines is never ignored.

mod confinement;
mod mounts;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use bollard_stubs::models::{ContainerConfig, EndpointSettings, HostConfig, NetworkingConfig, RestartPolicyNameEnum};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::container_record::{Endpoint, Port, check_name, given};
use crate::engine::Size;
use crate::error::{Error, Result};
use crate::http::is_empty;
pub(crate) use confinement::{confinement, is_confined};
pub(crate) use mounts::{MountOptions, tmpfs};

/// The keys that are honoured, at the top and in `HostConfig`. A guest has no swap, so it keeps every limit on that.
const CONFIG: &str = "ArgsEscaped AttachStderr AttachStdin AttachStdout Cmd Entrypoint Env ExposedPorts Healthcheck HostConfig \
    Hostname Image Labels NetworkDisabled NetworkingConfig OnBuild OpenStdin Shell StdinOnce StopSignal StopTimeout Tty User \
    Volumes WorkingDir";
const HOST: &str = "AutoRemove Binds CapAdd CapDrop ConsoleSize ContainerIDFile CpuPeriod CpuQuota ExtraHosts GroupAdd Init Links \
    LogConfig MaskedPaths Memory MemorySwap Mounts NanoCpus NetworkMode PidsLimit PortBindings Privileged PublishAllPorts \
    ReadonlyPaths ReadonlyRootfs RestartPolicy SecurityOpt ShmSize Sysctls Tmpfs Ulimits VolumesFrom";
/// The keys of `HostConfig` that set priorities or protect a host's kernel, and so are harmless to ignore. All others are refused.
const HARMLESS: &str = "Annotations BlkioWeight BlkioWeightDevice CgroupnsMode CpuShares DeviceCgroupRules Isolation \
    MemoryReservation MemorySwappiness OomKillDisable OomScoreAdj Runtime UsernsMode";
/// The keys of `HostConfig` that share a namespace. With `host`, that is the namespace of the container's own machine.
const NAMESPACES: &str = "IpcMode PidMode UTSMode";
/// Docker's log drivers, other than `json-file` and `none`.
const LOG_DRIVERS: &str = "awslogs etwlogs fluentd gcplogs gelf journald local splunk syslog";
/// The address at which guests reach the loopback interface of their node's host.
const HOST_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 1);
/// Linux's real-time signals, without the two that the C library keeps.
const SIGRTMIN: i32 = 34;
const SIGRTMAX: i32 = 64;
/// RAM that a machine gets for its kernel, in addition to its container's limit.
const KERNEL_BYTES: u64 = 64 << 20;
const MEMORY_BYTES_MIN: u64 = 128 << 20;
const MEMORY_STEP_BYTES: u64 = 2 << 20;
const CPU_PERIOD_US: i64 = 100_000;

pub(crate) struct Options {
    pub(crate) config: ContainerConfig,
    pub(crate) host: HostConfig,
    pub(crate) mounts: MountOptions,
    pub(crate) ports: Vec<Port>,
    /// The settings of the networks, by name or ID.
    pub(crate) networks: BTreeMap<String, Endpoint>,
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
        let mut host = body.remove("HostConfig").and_then(|host| host.as_object().cloned()).unwrap_or_default();
        // Docker's SDK for Python sends this beside `HostConfig`.
        if let Some(runtime) = body.remove("Runtime") {
            host.entry("Runtime").or_insert(runtime);
        }

        let mut warnings: Vec<String> = set_keys(&body, CONFIG).map(ignored).collect();
        warnings.extend(check_keys(&host, HOST)?);

        let networking: Option<NetworkingConfig> = typed(body.remove("NetworkingConfig").unwrap_or_default())?;
        let config: ContainerConfig = typed(body.into())?;
        let host: HostConfig = typed(host.into())?;
        confinement(&host)?;
        let mounts = MountOptions::parse(&host, &mut warnings)?;
        let mut options =
            Self { config, host, mounts, ports: Vec::new(), networks: BTreeMap::new(), hosts: Vec::new(), warnings };
        options.parse_ports()?;
        options.parse_networks(networking.unwrap_or_default())?;
        options.parse_hosts()?;
        options.check_log_driver()?;
        options.check_program()?;
        Ok(options)
    }

    fn check_program(&self) -> Result<()> {
        if given(&self.config.working_dir).is_some_and(|directory| !directory.starts_with('/')) {
            return Err(Error::invalid("the working directory is invalid, it needs to be an absolute path"));
        }
        if let Some(name) = given(&self.config.stop_signal) {
            signal(&name)?;
        }

        let is_plain = |name: &&String| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if let Some(name) = self.host.sysctls.iter().flat_map(|sysctls| sysctls.keys()).find(|name| !is_plain(name)) {
            return Err(Error::invalid(format!("sysctl {name:.80} is invalid: separate its parts with dots")));
        }
        check_restart_policy(&self.host)
    }

    fn check_log_driver(&mut self) -> Result<()> {
        let log = self.host.log_config.clone().unwrap_or_default();
        let driver = log.typ.unwrap_or_default();
        if has(LOG_DRIVERS, &driver) {
            self.warnings.push(ignored(&format!("LogConfig {driver}")));
        } else if !["", "json-file", "none"].contains(&driver.as_str()) {
            return Err(Error::invalid(format!("logger: no log driver named '{driver:.80}' is registered")));
        } else if is_set(&log.config) {
            self.warnings.push(ignored("LogConfig.Config"));
        }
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
        let named = |name: String| if name == "default" { "bridge".to_owned() } else { name };
        let mode = named(given(&self.host.network_mode).unwrap_or_else(|| "default".to_owned()));
        for (name, settings) in networking.endpoints_config.into_iter().flatten() {
            self.networks.insert(named(name), endpoint(settings, &mut self.warnings)?);
        }

        let links = self.host.links.clone().unwrap_or_default();
        if mode == "bridge" && !links.is_empty() {
            return Err(Error::unsupported("links on the default network; create a network for the containers"));
        }
        self.networks.entry(mode).or_default().links.extend(checked_links(links)?);

        if let Some(mode) = self.networks.keys().find(|name| *name == "host" || name.starts_with("container:")) {
            return Err(Error::unsupported(format!("the network mode {mode:.80}; create a network, or publish ports with -p")));
        }
        if self.config.network_disabled == Some(true) {
            self.networks = [("none".to_owned(), Endpoint::default())].into();
        }
        Ok(())
    }

    fn parse_hosts(&mut self) -> Result<()> {
        for text in self.host.extra_hosts.iter().flatten() {
            self.hosts.push(host_line(text)?);
            if text.ends_with("host-gateway") {
                self.warnings
                    .push(format!("{text} leads only to the ports that the container's node opens with --guest-open-host"));
            }
        }
        Ok(())
    }
}

/// Returns a machine's size, and its CPU time in thousandths of a CPU if its vCPUs do not limit that.
pub(crate) fn size(host: &HostConfig, default: Size) -> (Size, Option<u64>) {
    let ram = |limit: u64| (limit + KERNEL_BYTES).next_multiple_of(MEMORY_STEP_BYTES).max(MEMORY_BYTES_MIN);
    let memory_bytes = positive(host.memory).map_or(default.memory_bytes, ram);

    let period = positive(host.cpu_period).unwrap_or(CPU_PERIOD_US.unsigned_abs());
    let of_quota = positive(host.cpu_quota).map(|quota| quota.saturating_mul(1000).div_ceil(period));
    let millis = positive(host.nano_cpus).map(|nanos| nanos.div_ceil(1_000_000)).or(of_quota);
    let vcpus = millis.map_or(default.vcpus, |millis| millis.div_ceil(1000));
    (Size { memory_bytes, vcpus }, millis.filter(|millis| millis % 1000 != 0))
}

/// Applies the body of `docker update`, and returns the new settings with the warnings.
pub(crate) fn updated(old: &HostConfig, body: &Map<String, Value>) -> Result<(HostConfig, Vec<String>)> {
    let mut host = json!(old);
    let changed = body.iter().filter(|(key, value)| !is_empty(value) && host[*key] != **value);
    let changed: Map<String, Value> = changed.map(|(key, value)| (key.clone(), value.clone())).collect();
    if ["Memory", "NanoCpus", "CpuQuota", "CpuPeriod", "PidsLimit"].iter().any(|key| changed.contains_key(*key)) {
        return Err(Error::unsupported("changing the memory, the CPUs or the process limit of a container; create it again"));
    }

    let warnings = check_keys(&changed, "MemorySwap RestartPolicy")?;
    for (key, value) in changed {
        host[key] = value;
    }
    let host = typed(host)?;
    check_restart_policy(&host)?;
    Ok((host, warnings))
}

/// Checks the settings of a container for one network.
pub(crate) fn endpoint(settings: EndpointSettings, warnings: &mut Vec<String>) -> Result<Endpoint> {
    if is_set(&settings.ipam_config) || is_set(&settings.mac_address) {
        return Err(Error::unsupported("fixed addresses of containers; use their names"));
    }
    warnings.extend(is_set(&settings.driver_opts).then(|| ignored("DriverOpts")));
    warnings.extend(is_set(&settings.gw_priority).then(|| ignored("GwPriority")));

    let aliases = settings.aliases.unwrap_or_default();
    aliases.iter().try_for_each(|alias| check_name("host", alias))?;
    let links = checked_links(settings.links.unwrap_or_default())?;
    Ok(Endpoint { aliases, links, options: settings.driver_opts.into_iter().flatten().collect() })
}

/// Returns the line in /etc/hosts for `NAME:ADDRESS`.
pub(crate) fn host_line(text: &str) -> Result<String> {
    let invalid = || Error::invalid(format!("invalid extra host {text:.80}: give a name, and an address or host-gateway"));
    let (name, address) = text.split_once([':', '=']).ok_or_else(invalid)?;
    check_name("host", name)?;

    let address: IpAddr = match address {
        "host-gateway" => HOST_GATEWAY.into(),
        address => address.trim_matches(['[', ']']).parse().map_err(|_| invalid())?,
    };
    Ok(format!("{address}\t{name}"))
}

/// Returns links as `CONTAINER:ALIAS`.
fn checked_links(links: Vec<String>) -> Result<Vec<String>> {
    let check = |link: String| {
        let (container, alias) = link.split_once(':').unwrap_or((&link, &link));
        let container = container.trim_start_matches('/');
        let alias = alias.rsplit('/').next().unwrap_or(alias);
        check_name("container", container).and_then(|()| check_name("host", alias))?;
        Ok(format!("{container}:{alias}"))
    };
    links.into_iter().map(check).collect()
}

fn check_restart_policy(host: &HostConfig) -> Result<()> {
    let policy = host.restart_policy.clone().unwrap_or_default();
    let restarts = !matches!(policy.name, None | Some(RestartPolicyNameEnum::EMPTY | RestartPolicyNameEnum::NO));
    if restarts && host.auto_remove == Some(true) {
        return Err(Error::invalid("can't create 'AutoRemove' container with restart policy"));
    }

    let count = policy.maximum_retry_count.unwrap_or(0);
    if count < 0 || count > 0 && policy.name != Some(RestartPolicyNameEnum::ON_FAILURE) {
        return Err(Error::invalid("invalid restart policy: a maximum retry count must be positive, and needs on-failure"));
    }
    Ok(())
}

/// Refuses the keys of `HostConfig` that are neither honoured nor harmless, and returns the warnings for the harmless ones.
fn check_keys(host: &Map<String, Value>, honoured: &str) -> Result<Vec<String>> {
    let check = |key: &str| {
        if has(HARMLESS, key) {
            Ok(ignored(key))
        } else if has(NAMESPACES, key) && (host[key] == "host" || host[key] == "shareable") {
            Ok(format!("the option {key} shares nothing beyond the container's own machine"))
        } else {
            Err(Error::unsupported(format!("the option HostConfig.{key:.80}")))
        }
    };
    set_keys(host, honoured).map(check).collect()
}

/// Parses `PORT` or `PORT/tcp`.
pub(crate) fn tcp_port(text: &str) -> Option<u16> {
    text.trim_suffix("/tcp").parse().ok().filter(|port| *port > 0)
}

/// Returns Linux's number of a signal.
pub(crate) fn signal(text: &str) -> Result<i32> {
    const NAMES: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN TTOU \
        URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
    let upper = text.to_ascii_uppercase();
    let name = upper.trim_prefix("SIG");

    let real_time = |base: i32, sign: char, offset: &str| {
        let offset = if offset.is_empty() { 0 } else { offset.parse::<i8>().ok().filter(|_| offset.starts_with(sign))? };
        Some(base + i32::from(offset)).filter(|number| (SIGRTMIN..=SIGRTMAX).contains(number))
    };
    let number = if let Some(offset) = name.strip_prefix("RTMIN") {
        real_time(SIGRTMIN, '+', offset)
    } else if let Some(offset) = name.strip_prefix("RTMAX") {
        real_time(SIGRTMAX, '-', offset)
    } else {
        let named = (1..).zip(NAMES.split(' ')).find(|(_, known)| *known == name);
        named.map(|(number, _)| number).or_else(|| text.parse().ok().filter(|number| (1..=SIGRTMAX).contains(number)))
    };
    number.ok_or_else(|| Error::invalid(format!("invalid signal: {text:.40}")))
}

fn typed<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| Error::invalid(format!("invalid JSON: {:.200}", error.to_string())))
}

/// Returns a limit, unless it is 0 or -1, which both mean that there is none.
fn positive(value: Option<i64>) -> Option<u64> {
    u64::try_from(value?).ok().filter(|value| *value > 0)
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
        "MemorySwappiness" if *value == -1 => true,
        "CgroupnsMode" | "IpcMode" if *value == "private" => true,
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
        assert_eq!(parse(json!({"CpuShares": 5})).unwrap().warnings, ["farfork ignores the option CpuShares"]);
        for refused in [
            json!({"CapDrop": ["NO_SUCH"]}),
            json!({"Ulimits": [{"Name": "files", "Soft": 1, "Hard": 1}]}),
            json!({"Ulimits": [{"Name": "nofile", "Soft": 2, "Hard": 1}]}),
            json!({"SecurityOpt": ["seccomp={}"]}),
            json!({"SecurityOpt": ["apparmor=strict"]}),
            json!({"ReadonlyPaths": ["/"]}),
            json!({"CpusetCpus": "0"}),
            json!({"CgroupParent": "limited"}),
            json!({"StorageOpt": {"size": "1G"}}),
            json!({"BlkioDeviceWriteBps": [{"Path": "/dev/vda", "Rate": 1}]}),
            json!({"Tmpfs": {"/t": "nosymfollow"}}),
            json!({"Binds": ["a:/b:noexec"]}),
            json!({"PidMode": "container:a"}),
            json!({"FutureOption": 1}),
            json!({"RestartPolicy": {"Name": "always"}, "AutoRemove": true}),
            json!({"RestartPolicy": {"Name": "always", "MaximumRetryCount": 1}}),
            json!({"Sysctls": {"/etc/passwd": ""}}),
            json!({"Links": ["a:b"]}),
            json!({"Links": ["a:b\nc"], "NetworkMode": "custom"}),
            json!({"LogConfig": {"Type": "unknown"}}),
            json!({"NetworkMode": "host"}),
            json!({"PortBindings": {"53/udp": [{}]}}),
            json!({"ExtraHosts": ["a:gateway"]}),
            json!({"ExtraHosts": ["a\nb:192.0.2.1"]}),
            json!({"Binds": ["other/volume:/a"]}),
            json!({"Binds": ["a:/b", "c:/b/"]}),
            json!({"Memory": "much"}),
        ] {
            assert!(parse(refused.clone()).is_err_and(|error| error.status == 400), "{refused}");
        }
    }

    #[test]
    fn limits_become_a_size() {
        let default = Size { memory_bytes: 1 << 30, vcpus: 1 };
        let size = |host| size(&parse(host).unwrap().host, default);
        assert_eq!(size(json!({})), (default, None));
        assert_eq!(size(json!({"Memory": 511 << 20, "CpuQuota": 200_000})), (Size { memory_bytes: 576 << 20, vcpus: 2 }, None));
        assert_eq!(size(json!({"NanoCpus": 1_500_000_000})), (Size { vcpus: 2, ..default }, Some(1500)));
    }

    #[test]
    fn signals_have_names_and_numbers() {
        let names = ["kill", "SIGTERM", "2", "SYS", "RTMIN", "SIGRTMIN+3", "rtmax-1", "64"];
        assert_eq!(names.map(|name| signal(name).unwrap()), [9, 15, 2, 31, 34, 37, 63, 64]);
        assert!(["", "0", "65", "-1", "RTMIN-1", "RTMIN3", "RTMIN+31", "RTMAX+1"].iter().all(|name| signal(name).is_err()));
    }
}
