//! `farfork quota` and `farfork usage`.

use std::process::ExitCode;

use api::wire::{Permissions, Quota, QuotasAnswer, TenantQuota, UsageQuery, UsageRow};
use clap::{Args, Subcommand, ValueEnum};
use types::ExitCode as Code;

use super::error::CliError;
use super::output::{short, table};
use super::{Context, size};

/// Show and set the limits on tenants
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork quota ls
  farfork quota set team-7 --machines 200 --ram 256GiB
  farfork quota set team-7 --submit-builds  # its submit users may run `docker build`
  farfork quota set '*' --builds 4          # for every tenant without a limit of its own")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List what tenants use, and their limits
    #[command(after_help = "Example:\n  farfork quota ls")]
    Ls,
    /// Set some limits of a tenant, and keep the others
    #[command(after_help = "Example:\n  farfork quota set team-7 --vcpus 64 --stored 500GiB")]
    Set {
        /// Name of the tenant, or '*' for the default quota
        tenant: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// Remove limits of a tenant, so that the default quota applies
    #[command(after_help = "Example:\n  farfork quota rm team-7 stored")]
    Rm {
        /// Name of the tenant, or '*' for the default quota
        tenant: String,
        /// Limits to remove [default: all]
        #[arg(value_name = "LIMIT")]
        names: Vec<LimitName>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LimitName {
    Machines,
    #[value(name = "ram")]
    Memory,
    Vcpus,
    Stored,
    Builds,
    Requests,
    Share,
    SubmitBuilds,
}

#[derive(Debug, Args)]
#[group(required = true)]
struct Limits {
    /// Running machines, including those of tasks and builds
    #[arg(long, value_name = "N")]
    machines: Option<u64>,
    /// Sum of their RAM sizes
    #[arg(long = "ram", value_name = "SIZE", value_parser = size::parse)]
    memory: Option<u64>,
    /// Sum of their vCPUs
    #[arg(long, value_name = "N")]
    vcpus: Option<u64>,
    /// Data in the stores of all nodes, including copies
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    stored: Option<u64>,
    /// Builds that run at once
    #[arg(long, value_name = "N")]
    builds: Option<u64>,
    /// Requests per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    requests: Option<u64>,
    /// Share of the capacity and disk space that others leave free; 100 for all of it [default: 75 with several tenants]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    share: Option<u8>,
    /// Let the tenant's users with the level submit build, commit, load and remove Docker's images
    #[arg(long)]
    submit_builds: bool,
}

/// Report the resource-seconds of each tenant, and of each value of a label
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork usage
  farfork usage --label team --since 2026-12-01 --until 2026-12-31
  farfork usage --label farfork.job")]
pub struct UsageArguments {
    /// Show one row for each value of this label; `farfork.job` is the ID of a task's job
    #[arg(long, value_name = "NAME")]
    label: Option<String>,
    /// First day, in UTC [default: the oldest of the 400 that are kept]
    #[arg(long, value_name = "YYYY-MM-DD")]
    since: Option<String>,
    /// Last day [default: today]
    #[arg(long, value_name = "YYYY-MM-DD")]
    until: Option<String>,
    /// Only this tenant
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let all = context.client.quotas().await?;
    let (tenant, quota, submit_builds, done) = match arguments.command {
        Command::Ls => {
            let head = ["TENANT", "MACHINES", "MEMORY", "VCPUS", "STORED", "BUILDS", "REQUESTS/S", "SHARE"];
            context.output.answer(&all.raw, || table(head, &[], all.value.tenants.iter().map(row).collect()))?;
            for listed in all.value.tenants.iter().filter(|listed| listed.submit_builds) {
                stderr_line!("the submit users of {} may build images", listed.tenant);
            }
            return Ok(Code::Ok.into());
        }
        Command::Rm { tenant, names } => {
            let old = own_quota(&tenant, &all.value);
            let has_submit_builds = all.value.tenants.iter().any(|listed| listed.tenant == tenant && listed.submit_builds);
            if old == Quota::default() && !has_submit_builds {
                let (message, remedy) =
                    (format!("no quota is set for {tenant}"), "`farfork quota ls` lists tenants".to_owned());
                return Err(CliError::Usage { message, remedy });
            }
            let keeps = |name| !names.is_empty() && !names.contains(&name);
            let quota = Quota {
                machines: old.machines.filter(|_| keeps(LimitName::Machines)),
                memory_bytes: old.memory_bytes.filter(|_| keeps(LimitName::Memory)),
                vcpus: old.vcpus.filter(|_| keeps(LimitName::Vcpus)),
                stored_bytes: old.stored_bytes.filter(|_| keeps(LimitName::Stored)),
                builds: old.builds.filter(|_| keeps(LimitName::Builds)),
                requests_per_second: old.requests_per_second.filter(|_| keeps(LimitName::Requests)),
                share_percent: old.share_percent.filter(|_| keeps(LimitName::Share)),
            };
            let submit_builds = (has_submit_builds && !keeps(LimitName::SubmitBuilds)).then_some(false);
            (tenant, quota, submit_builds, if names.is_empty() { "removed" } else { "changed" })
        }
        Command::Set { tenant, limits } => {
            if limits.submit_builds && tenant == "*" {
                let message = "--submit-builds cannot be a default".to_owned();
                return Err(CliError::Usage { message, remedy: "set it for each tenant".to_owned() });
            }

            warn_if_unknown(&tenant, &all.value);
            let old = own_quota(&tenant, &all.value);
            let quota = Quota {
                machines: limits.machines.or(old.machines),
                memory_bytes: limits.memory.or(old.memory_bytes),
                vcpus: limits.vcpus.or(old.vcpus),
                stored_bytes: limits.stored.or(old.stored_bytes),
                builds: limits.builds.or(old.builds),
                requests_per_second: limits.requests.or(old.requests_per_second),
                share_percent: limits.share.or(old.share_percent),
            };
            (tenant, quota, limits.submit_builds.then_some(true), "set")
        }
    };

    if let Some(submit_builds) = submit_builds {
        context.client.set_permissions(&tenant, &Permissions { submit_builds }).await?;
    }

    let answer = context.client.set_quota(&tenant, &quota).await?;
    let which = if tenant == "*" { "the default quota".to_owned() } else { format!("the quota of {tenant}") };
    context.output.answer(&answer.raw, || format!("{done} {which}\n"))?;
    Ok(Code::Ok.into())
}

fn own_quota(tenant: &str, all: &QuotasAnswer) -> Quota {
    if tenant == "*" {
        all.default
    } else {
        all.tenants.iter().find(|of| of.tenant == tenant).map(|of| of.own).unwrap_or_default()
    }
}

/// Tenants are not created explicitly, so a mistyped name is not an error.
pub(super) fn warn_if_unknown(tenant: &str, all: &QuotasAnswer) {
    if tenant != "*" && !all.tenants.iter().any(|of| of.tenant == tenant) {
        stderr_line!(
            "warning: no user or template that you can see belongs to tenant {tenant:?}; `farfork quota ls` lists tenants"
        );
    }
}

fn row(TenantQuota { tenant, limits, used, .. }: &TenantQuota) -> [String; 8] {
    let count = |number: u64| number.to_string();
    let of = |used, limit: Option<u64>, text: &dyn Fn(u64) -> String| {
        limit.map_or_else(|| text(used), |limit| format!("{} of {}", text(used), text(limit)))
    };
    [
        tenant.clone(),
        of(used.machines, limits.machines, &count),
        of(used.memory_bytes, limits.memory_bytes, &size::bytes),
        of(used.vcpus, limits.vcpus, &count),
        of(used.stored_bytes, limits.stored_bytes, &size::bytes),
        of(used.builds, limits.builds, &count),
        limits.requests_per_second.map_or_else(|| "-".to_owned(), count),
        format!("{} %", limits.share_percent.unwrap_or(100)),
    ]
}

pub(crate) async fn usage(
    UsageArguments { label, since, until, tenant }: UsageArguments,
    context: &Context,
) -> Result<ExitCode, CliError> {
    let answer = context.client.usage(UsageQuery { since, until, label, tenant }).await?;
    let row = |row: &UsageRow| {
        let [machines, vcpus, gib] =
            [row.machine_seconds, row.vcpu_seconds, row.gib_seconds].map(|seconds| format!("{seconds:.1}"));
        [row.tenant.clone(), row.value.clone().unwrap_or_else(|| "-".to_owned()), row.starts.to_string(), machines, vcpus, gib]
    };
    let head = ["TENANT", "LABEL", "STARTS", "MACHINE-SECONDS", "VCPU-SECONDS", "GIB-SECONDS"];
    context.output.answer(&answer.raw, || table(head, &[2, 3, 4, 5], answer.value.rows.iter().map(row).collect()))?;
    if answer.value.rows.is_empty() {
        stderr_line!("no machine has run for that tenant on those days");
    }
    for node in &answer.value.unheard {
        stderr_line!(
            "warning: node {} did not respond or has left the cluster, so some of its usage may be missing",
            short(node.as_uuid())
        );
    }
    Ok(if answer.value.unheard.is_empty() { Code::Ok } else { Code::Partial }.into())
}
