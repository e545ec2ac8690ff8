//! `farfork lifetime`, and the flags that `fork` and `branch` share.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use types::Secret;
use types::time::milliseconds;

use super::error::CliError;
use super::names::{self, new_machine};
use super::output::shown_as;
use super::rates::RateArguments;
use super::{Context, size};
use api::wire::{AtEnd, Egress, LifetimeRequest, Machine, NetworkJoin, Terms, VolumeMount};

/// ID of the group of flags that give machines a network. Each subcommand with [`TermsArguments`] defines it.
pub(super) const CONNECTED: &str = "connected";

/// Name, variables, labels, lifetime and network rules of new machines.
#[derive(Debug, Args)]
pub struct TermsArguments {
    /// Name of the child, which every command accepts in place of its ID; only for a single child
    #[arg(long, value_parser = new_machine)]
    pub(super) name: Option<String>,
    /// Set an environment variable for all programs that are started in the children; may be repeated. A fork of a built
    /// template restarts its container image's command with it
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = super::exec::variable)]
    pub(super) env: Vec<(String, String)>,
    /// Label each child, for `farfork ls --label`; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Lifetime of each child, such as `90s` or `12h`; `farfork lifetime` changes it later [default: unlimited]
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    lifetime: Option<Duration>,
    /// Action when a child's lifetime expires
    #[arg(long, value_enum, default_value_t)]
    at_end: AtEnd,
    /// Save each child to a standby once it has a name or has run for 30 s, so that it survives the loss of its node [default: as
    /// the parent of a branch, or as the node, which has it on]
    #[arg(long, value_name = "on|off", value_parser = on_or_off)]
    survive: Option<bool>,
    /// Pause each child after this time without requests, traffic or CPU use. A request or a connection to one of its ports
    /// resumes it [default: as the parent of a branch, or never]
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    idle: Option<Duration>,
    /// Allow children to reach this address, range or host name, even if it is denied. Without --deny, everything else is
    /// denied. May be repeated
    #[arg(long, value_name = "RANGE|NAME", requires = CONNECTED, value_delimiter = ',')]
    allow: Vec<String>,
    /// Deny children access to this address or range; 0.0.0.0/0 is all. May be repeated
    #[arg(long, value_name = "RANGE", requires = CONNECTED, value_delimiter = ',')]
    deny: Vec<String>,
    /// Publish a port of the child on its node, at 127.0.0.1 unless an address is given; host port 0 picks a free port. May be
    /// repeated
    #[arg(short, long, value_name = "[ADDRESS:]HOST_PORT:PORT")]
    publish: Vec<String>,
    /// Mount a volume. By default the child writes to the volume itself; `ro` is read-only, and with `cow` each child has its own
    /// changes. May be repeated
    #[arg(short, long, value_name = "NAME:/PATH[:ro|cow]")]
    volume: Vec<VolumeMount>,
    #[command(flatten)]
    rates: RateArguments,
}

impl TermsArguments {
    pub(super) fn variables(&self) -> BTreeMap<String, Secret> {
        secrets(&self.env)
    }

    pub(super) fn into_terms(self) -> Terms {
        let Self { label, lifetime, at_end, survive, idle, allow, deny, publish, volume, rates, .. } = self;
        Terms {
            labels: label.into_iter().collect(),
            lifetime_ms: lifetime.map(milliseconds),
            at_end,
            egress: Egress::of_lists(allow, deny),
            publish,
            rate_limits: rates.limits(),
            volumes: volume,
            networks: Vec::new(),
            survive,
            idle_ms: idle.map(milliseconds),
        }
    }
}

/// Returns the memberships in these networks, each with all the aliases.
pub(super) fn joins(networks: &[String], aliases: &[String]) -> Vec<NetworkJoin> {
    networks.iter().map(|name| NetworkJoin { name: name.clone(), aliases: aliases.to_vec() }).collect()
}

pub(super) fn secrets(variables: &[(String, String)]) -> BTreeMap<String, Secret> {
    variables.iter().map(|(name, value)| (name.clone(), value.clone().into())).collect()
}

pub(super) fn on_or_off(text: &str) -> Result<bool, String> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("write `on` or `off`".to_owned()),
    }
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write the label as NAME=VALUE, for example owner=ci".to_owned()),
    }
}

/// Set the remaining lifetime of a machine
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork lifetime a3d9e37c 30m
  farfork lifetime a3d9e37c none         # unlimited")]
pub struct Arguments {
    /// Name or ID of the machine
    #[arg(value_name = "MACHINE", value_parser = names::machine)]
    id: String,
    /// Time from now until the lifetime expires, or `none`
    #[arg(value_name = "TIME|none", value_parser = time_or_none)]
    lifetime: TimeOrNone,
}

/// A duration; `None` is unlimited.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeOrNone(pub(super) Option<Duration>);

pub(super) fn time_or_none(text: &str) -> Result<TimeOrNone, String> {
    if text == "none" {
        return Ok(TimeOrNone(None));
    }
    size::long_duration(text).map(|time| TimeOrNone(Some(time))).map_err(|error| error.to_string())
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let request = LifetimeRequest { lifetime_ms: arguments.lifetime.0.map(milliseconds) };
    let answer = context.client.set_lifetime(&arguments.id, &request).await?;
    let machine = &answer.value.machine;
    context.output.answer(&answer.raw, || format!("{} expires {}\n", shown_as(&arguments.id, machine.id), expiry(machine)))?;
    Ok(types::ExitCode::Ok.into())
}

/// Describes when a machine's lifetime expires.
pub(super) fn expiry(machine: &Machine) -> String {
    match machine.ends_unix_ms {
        Some(at) => {
            let how = if machine.at_end.is_kill() { "" } else { ", then pauses" };
            format!("in {} s{how}", at.saturating_sub(identity::clock::now_ms()).div_ceil(1000))
        }
        None => "never".to_owned(),
    }
}
