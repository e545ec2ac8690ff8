//! The settings of a container image.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

/// The `config` object of an image, with the field names of the OCI image specification and of Docker's extensions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Config {
    /// Environment variables, each as `NAME=value`.
    #[serde(deserialize_with = "or_default")]
    pub env: Vec<String>,
    /// The program, and arguments that precede `cmd`.
    #[serde(deserialize_with = "or_default")]
    pub entrypoint: Vec<String>,
    /// The default command.
    #[serde(deserialize_with = "or_default")]
    pub cmd: Vec<String>,
    /// The working directory; empty for `/`.
    #[serde(deserialize_with = "or_default")]
    pub working_dir: String,
    /// The user; empty for root.
    #[serde(deserialize_with = "or_default")]
    pub user: String,
    /// The shell for commands in shell form; empty for `/bin/sh -c`.
    #[serde(deserialize_with = "or_default")]
    pub shell: Vec<String>,
    /// The check that tells when the command is ready.
    pub healthcheck: Option<HealthCheck>,
    /// Labels, which have no effect.
    #[serde(deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
    /// Ports as `PORT/PROTOCOL`, which have no effect.
    #[serde(deserialize_with = "or_default")]
    pub exposed_ports: BTreeMap<String, Empty>,
    /// Paths of volumes, which become plain directories.
    #[serde(deserialize_with = "or_default")]
    pub volumes: BTreeMap<String, Empty>,
    /// The signal that stops the command, which has no effect.
    #[serde(deserialize_with = "or_default")]
    pub stop_signal: String,
    /// Instructions that a build from this image would have to run first.
    #[serde(deserialize_with = "or_default")]
    pub on_build: Vec<String>,
}

/// The value in the maps that the image specification uses as sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {}

/// An image's health check. Times are in nanoseconds, and only containers use them: a template waits for the first success.
///
/// Absent settings are not serialized, since the settings of an image are part of cache keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HealthCheck {
    /// `NONE`, `CMD` with a program and its arguments, or `CMD-SHELL` with a command.
    #[serde(deserialize_with = "or_default")]
    pub test: Vec<String>,
    /// Time between two checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<i64>,
    /// Time after which a check counts as failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<i64>,
    /// Time after the start in which failures do not count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_period: Option<i64>,
    /// Time between two checks in that period.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_interval: Option<i64>,
    /// Number of failures in a row after which a container is unhealthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<i64>,
}

impl Config {
    /// Returns the environment variables as names and values.
    pub fn variables(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        self.env.iter().filter_map(|variable| variable.split_once('='))
    }

    /// Returns the program and arguments that a container would run; empty if there are none.
    #[must_use]
    pub fn command(&self) -> Vec<String> {
        // `ENTRYPOINT [""]` is a common way to clear the entry point.
        let entrypoint: &[String] = if self.entrypoint == [""] { &[] } else { &self.entrypoint };
        [entrypoint, &self.cmd].concat()
    }

    /// Returns the program and arguments of the health check, if there is one.
    #[must_use]
    pub fn health_command(&self) -> Option<Vec<String>> {
        match &self.healthcheck.as_ref()?.test[..] {
            [kind, command] if kind == "CMD-SHELL" => Some(self.in_shell(command)),
            [kind, arguments @ ..] if kind == "CMD" && !arguments.is_empty() => Some(arguments.to_vec()),
            _ => None,
        }
    }

    /// Returns the user, unless it is the default.
    #[must_use]
    pub fn user(&self) -> Option<String> {
        Some(self.user.clone()).filter(|user| !user.is_empty())
    }

    /// Returns the working directory, unless it is the default.
    #[must_use]
    pub fn directory(&self) -> Option<String> {
        Some(self.working_dir.clone()).filter(|directory| !directory.is_empty())
    }

    pub(crate) fn in_shell(&self, command: &str) -> Vec<String> {
        let mut arguments =
            if self.shell.is_empty() { vec!["/bin/sh".to_owned(), "-c".to_owned()] } else { self.shell.clone() };
        arguments.push(command.to_owned());
        arguments
    }

    pub(crate) fn set_variable(&mut self, name: &str, value: &str) {
        let variable = format!("{name}={value}");
        match self.env.iter_mut().rfind(|old| old.split_once('=').is_some_and(|(old, _)| old == name)) {
            Some(old) => *old = variable,
            None => self.env.push(variable),
        }
    }
}

/// Reads `null`, which Docker writes for empty lists, as the default.
fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}
