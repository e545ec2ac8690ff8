//! The record of a container.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use agent::protocol::Exec;
use agent::protocol::workload::Restart;
use bollard_stubs::models::{ContainerConfig, HostConfig, RestartPolicyNameEnum};
use serde::{Deserialize, Serialize};

use crate::engine::{Engine, Size};
use crate::error::{Error, Result};
use crate::filters::Labels;
use crate::records::{Record, Stored};

const NAME_BYTES_MAX: usize = 255;
/// Linux gives no process this number or a higher one.
const PID_LIMIT: i64 = 1 << 22;

/// Records of earlier releases lack the fields with a default.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) created_ns: u64,
    pub(crate) image_id: String,
    /// The request's settings, merged with the image's.
    pub(crate) config: ContainerConfig,
    pub(crate) host: HostConfig,
    pub(crate) size: Size,
    /// The mounts, parents first.
    pub(crate) mounts: Vec<Mount>,
    /// IDs of its networks by name.
    pub(crate) networks: BTreeMap<String, String>,
    /// The settings for those networks.
    #[serde(default)]
    pub(crate) endpoints: BTreeMap<String, Endpoint>,
    /// Its address on private networks, once it has run on one.
    #[serde(default)]
    pub(crate) address: Option<Ipv4Addr>,
    /// Whether its networks have been changed since it was created.
    #[serde(default)]
    pub(crate) is_reconnected: bool,
    /// Whether its program is PID 1 of its own namespace.
    #[serde(default)]
    pub(crate) is_pid_1: bool,
    /// Whether its machine has its volumes only while it needs them. With an earlier agent, it has them from its fork on.
    #[serde(default)]
    pub(crate) attaches_volumes: bool,
    /// Number of bytes by which its runs have filled its disk.
    #[serde(default)]
    pub(crate) written_bytes: u64,
    /// Lines for /etc/hosts.
    pub(crate) hosts: Vec<String>,
    pub(crate) ports: Vec<Port>,
    pub(crate) machine: String,
    pub(crate) status: Status,
    pub(crate) run: Run,
    /// Whether the machine is paused.
    pub(crate) is_saved: bool,
    /// The socket that last created, started or resumed it, and the time of that or of its exit.
    pub(crate) socket: String,
    pub(crate) used_ns: u64,
}

impl Record for Container {
    const KIND: &str = "container";
}

/// The ID of the container that has a name.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Named(pub(crate) String);

impl Record for Named {
    const KIND: &str = "name";
}

/// The settings of a container on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    pub(crate) aliases: Vec<String>,
    /// Further names for other containers, as `CONTAINER:ALIAS`.
    pub(crate) links: Vec<String>,
    /// The options of the driver, which have no effect.
    pub(crate) options: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Created,
    Running,
    Paused,
    Exited,
}

/// The latest run of a container's program.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// 0 before the first start. It only grows.
    pub(crate) number: u64,
    /// The number that the run has in the guest, if that is lower because the machine has been rolled back.
    #[serde(default)]
    pub(crate) number_in_guest: Option<u64>,
    /// Whether the run has ended, and the agent is waiting to restart the program.
    #[serde(default)]
    pub(crate) is_restarting: bool,
    #[serde(default)]
    pub(crate) restarts: u64,
    /// The exit code of the run before.
    #[serde(default)]
    pub(crate) previous_exit_code: i32,
    /// The PID in the guest.
    pub(crate) pid: i32,
    pub(crate) started_ns: u64,
    pub(crate) finished_ns: u64,
    pub(crate) exit_code: i32,
    pub(crate) is_oom: bool,
    pub(crate) error: String,
    /// Whether the container stays after this run although it is to be removed automatically.
    pub(crate) is_kept: bool,
    /// The published ports, with the numbers that they have got.
    pub(crate) ports: Vec<Port>,
    pub(crate) health: Option<Health>,
}

impl Run {
    pub(crate) fn in_guest(&self) -> u64 {
        self.number_in_guest.unwrap_or(self.number)
    }
}

/// A container's health, with the check that last changed it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Health {
    /// `None` while it is starting.
    pub(crate) is_healthy: Option<bool>,
    pub(crate) failures: u64,
    pub(crate) checked_ns: u64,
    pub(crate) exit_code: i32,
    pub(crate) output: String,
}

impl Health {
    pub(crate) fn status(&self) -> &'static str {
        self.is_healthy.map_or("starting", |is_healthy| if is_healthy { "healthy" } else { "unhealthy" })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Port {
    pub(crate) guest: u16,
    /// 0 for any free port.
    pub(crate) host: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mount {
    pub(crate) kind: MountKind,
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) is_read_only: bool,
    /// The options as they were given, separated by commas.
    #[serde(default)]
    pub(crate) flags: String,
    /// Whether the volume was made for this container, and is removed with it on request.
    #[serde(default)]
    pub(crate) is_anonymous: bool,
}

impl Mount {
    pub(crate) fn has_flag(&self, flag: &str) -> bool {
        self.flags.split(',').any(|own| own == flag)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MountKind {
    Bind,
    #[default]
    Volume,
    Tmpfs,
}

impl Container {
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.status, Status::Running | Status::Paused)
    }

    /// Returns whether its program is running or suspended, which it is not between two restarts.
    pub(crate) fn has_program(&self) -> bool {
        self.is_running() && !self.run.is_restarting
    }

    /// Returns the name of its state, as Docker shows it.
    pub(crate) fn state(&self) -> &'static str {
        match self.status {
            Status::Created => "created",
            Status::Running if self.run.is_restarting => "restarting",
            Status::Running => "running",
            Status::Paused => "paused",
            Status::Exited => "exited",
        }
    }

    pub(crate) fn restart_policy(&self) -> Restart {
        let policy = self.host.restart_policy.clone().unwrap_or_default();
        let limit = policy.maximum_retry_count.and_then(|count| u64::try_from(count).ok()).filter(|count| *count > 0);
        match policy.name {
            Some(RestartPolicyNameEnum::ALWAYS | RestartPolicyNameEnum::UNLESS_STOPPED) => Restart::Always,
            Some(RestartPolicyNameEnum::ON_FAILURE) => Restart::OnFailure { limit },
            _ => Restart::Never,
        }
    }

    pub(crate) fn has_terminal(&self) -> bool {
        self.config.tty == Some(true)
    }

    pub(crate) fn labels(&self) -> Labels {
        self.config.labels.clone().into_iter().flatten().collect()
    }

    pub(crate) fn volumes(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.iter().filter(|mount| mount.kind == MountKind::Volume)
    }

    pub(crate) fn has_writable(&self, kind: MountKind) -> bool {
        self.mounts.iter().any(|mount| mount.kind == kind && !mount.is_read_only)
    }

    pub(crate) fn command(&self) -> Vec<String> {
        self.config.entrypoint.iter().chain(&self.config.cmd).flatten().cloned().collect()
    }

    /// Returns a program with the container's variables, user and working directory.
    pub(crate) fn program(&self, arguments: Vec<String>) -> Exec {
        Exec {
            arguments,
            environment: variables(self.config.env.as_deref()),
            directory: Some(given(&self.config.working_dir).unwrap_or_else(|| "/".to_owned())),
            user: given(&self.config.user),
            ..Exec::default()
        }
    }

    pub(crate) fn check_is_running(&self) -> Result<()> {
        if self.is_running() { Ok(()) } else { Err(Error::conflict(format!("container {} is not running", self.id))) }
    }

    /// Checks that further programs can be started in it.
    pub(crate) fn check_has_program(&self) -> Result<()> {
        self.check_is_running()?;
        if self.run.is_restarting {
            return Err(Error::conflict(format!("Container {} is restarting, wait until the container is running", self.id)));
        }
        Ok(())
    }

    pub(crate) fn report(&self, engine: &Engine, action: &str, more: &[(&str, String)]) {
        let own = [("name", self.name.clone()), ("image", self.config.image.clone().unwrap_or_default())];
        let mut attributes = self.labels();
        attributes.extend(own.iter().chain(more).map(|(name, value)| ((*name).to_owned(), value.clone())));
        engine.events.add("container", action, &self.id, attributes);
    }
}

/// Returns the number that clients are shown for a PID in a guest. Some send signals to it on their own host, where no process may
/// have it. 0, which means that there is no process, would stand for their own process group.
pub(crate) fn shown_pid(pid: i32) -> i64 {
    if pid > 0 { PID_LIMIT + i64::from(pid) } else { 0 }
}

/// Returns a setting unless it is empty, which is how clients omit it.
pub(crate) fn given(text: &Option<String>) -> Option<String> {
    text.clone().filter(|text| !text.is_empty())
}

pub(crate) fn variables(list: Option<&[String]>) -> Vec<(String, String)> {
    let pairs = list.into_iter().flatten().filter_map(|variable| variable.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the rows and columns of a new terminal.
pub(crate) fn terminal_size(asked: Option<&[usize]>) -> (u16, u16) {
    let side = |index: usize| u16::try_from(*asked?.get(index)?).ok().filter(|side| *side > 0);
    side(0).zip(side(1)).unwrap_or((24, 80))
}

pub(crate) fn check_name(kind: &str, name: &str) -> Result<()> {
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= NAME_BYTES_MAX
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    let invalid = || format!("Invalid {kind} name ({name:.255}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed");
    if is_valid { Ok(()) } else { Err(Error::invalid(invalid())) }
}

pub(crate) fn name_in_use(name: &str, by: &Named) -> Error {
    Error::conflict(format!(
        "Conflict. The container name \"/{name}\" is already in use by container \"{}\". Remove or rename that container first.",
        by.0
    ))
}

pub(crate) fn no_such(given: &str) -> Error {
    Error::not_found(format!("No such container: {given:.255}"))
}

/// Finds a container by its name, its ID, or the beginning of its ID.
pub(crate) async fn find(engine: &Engine, given: &str) -> Result<Stored<Container>> {
    check_name("container", given).map_err(|_| no_such(given))?;
    if given.len() == 64
        && let Some(found) = engine.records.by_id(given).await?
    {
        return Ok(found);
    }
    let named = engine.records.get::<Named>(given).await?;
    engine.records.by_id(named.as_ref().map_or(given, |named| &named.0)).await?.ok_or_else(|| no_such(given))
}
