//! `farfork lifetime`, and the flags for the terms of machines that `fork` and `branch` share.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::error::CliError;
use super::names::id;
use super::output::short;
use super::{Context, size};
use api::wire::{AtEnd, Egress, LifetimeRequest, Machine, Terms};

/// What one may say of new machines.
#[derive(Debug, Args)]
pub struct StayArguments {
    /// A label for each child, to find it by (`farfork ls --label`); may be given several times
    #[arg(long, value_name = "NAME=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// End each child after this time, as `90s` or `12h` (`farfork lifetime` changes that) [default: it runs until somebody ends it]
    #[arg(long, value_name = "TIME", value_parser = size::long_duration)]
    lifetime: Option<Duration>,
    /// What happens to each child when its lifetime is over
    #[arg(long, value_enum, default_value_t)]
    at_end: AtEnd,
    /// Let children reach this address, range or host name, also if it is denied; alone, nothing else. May be given several times
    #[arg(long, value_name = "RANGE|NAME", requires = "network", value_delimiter = ',')]
    allow: Vec<String>,
    /// Keep children from this address or range; 0.0.0.0/0 is all. May be given several times
    #[arg(long, value_name = "RANGE", requires = "network", value_delimiter = ',')]
    deny: Vec<String>,
    /// Have the child's node listen for a port of the child, at 127.0.0.1 unless an address is named; host port 0 is any that is free. May be given several times
    #[arg(short, long, value_name = "[ADDRESS:]HOST_PORT:PORT")]
    publish: Vec<String>,
}

impl StayArguments {
    pub(super) fn terms(self) -> Terms {
        let Self { label, lifetime, at_end, allow, mut deny, publish } = self;
        if deny.is_empty() && !allow.is_empty() {
            deny.push(Egress::ALL.to_owned());
        }
        let egress = (!deny.is_empty()).then_some(Egress { allow, deny });
        Terms { labels: label.into_iter().collect(), lifetime_ms: lifetime.map(milliseconds), at_end, egress, publish }
    }
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write it as NAME=VALUE, for example owner=ci".to_owned()),
    }
}

/// Give a machine another lifetime, from now on
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork lifetime a3d9e37c 30m
  farfork lifetime a3d9e37c none         # it runs until somebody ends it")]
pub struct Arguments {
    /// Id of the machine, or its last 4 or more digits
    #[arg(value_name = "ID", value_parser = id)]
    id: String,
    /// The time after which it is ended, or `none`
    #[arg(value_name = "TIME|none", value_parser = time_or_none)]
    lifetime: Lifetime,
}

/// `None`: no end.
#[derive(Clone, Copy, Debug)]
struct Lifetime(Option<Duration>);

fn time_or_none(text: &str) -> Result<Lifetime, String> {
    if text == "none" {
        return Ok(Lifetime(None));
    }
    size::long_duration(text).map(|time| Lifetime(Some(time))).map_err(|error| error.to_string())
}

pub(super) fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) async fn run(arguments: &Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let request = LifetimeRequest { lifetime_ms: arguments.lifetime.0.map(milliseconds) };
    let answer = context.client.set_lifetime(&arguments.id, &request).await?;
    let machine = &answer.value.machine;
    context.output.answer(&answer.raw, || format!("{} ends {}\n", short(machine.id.as_uuid()), ends(machine)))?;
    Ok(types::ExitCode::Ok.into())
}

/// When a machine is ended, for people.
pub(super) fn ends(machine: &Machine) -> String {
    let now = identity::clock::wall().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    match machine.ends_unix_ms {
        Some(at) => {
            let how = if machine.at_end.is_kill() { "" } else { ", by a pause" };
            format!("in {} s{how}", at.saturating_sub(milliseconds(now)).div_ceil(1000))
        }
        None => "when somebody ends it".to_owned(),
    }
}
