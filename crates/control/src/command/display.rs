//! Human-readable formatting of commands, for logs.

use std::fmt;

use types::NodeId;

use super::{Command, Entry};

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.at, self.command)?;
        self.key.map_or(Ok(()), |key| write!(f, " key {key}"))
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Note => write!(f, "time advances"),
            Self::Register { node, incarnation, images, .. } => {
                write!(f, "node {node} registers with incarnation {incarnation} and {} images", images.len())
            }
            Self::Heard { node, .. } => write!(f, "node {node} is reachable again"),
            Self::Suspect { node, .. } => write!(f, "node {node} is suspected"),
            Self::GiveUp { node, .. } => write!(f, "node {node} is declared lost"),
            Self::SetRole { node, role } => write!(f, "node {node} becomes {role:?}"),
            Self::Cordon { node, is_cordoned } => write!(f, "node {node} is {}cordoned", if *is_cordoned { "" } else { "un" }),
            Self::Drain { node, is_draining } => {
                write!(f, "node {node} {} drained", if *is_draining { "is" } else { "is no longer" })
            }
            Self::AddToken { name, role, .. } => write!(f, "join token added for node {name} as {role:?}"),
            Self::UseToken { node, name, .. } => write!(f, "node {node} uses the join token for {name}"),
            Self::AddUser { name, rights, .. } => {
                let tenant = rights.tenant.as_ref().map_or("all tenants", |tenant| tenant.as_str());
                write!(f, "user {name} is added with level {:?} for {tenant}", rights.level)
            }
            Self::RemoveUser { name } => write!(f, "user {name} is removed"),
            Self::Revoke { node } => write!(f, "node {node} is revoked"),
            Self::Remove { node } => write!(f, "node {node} is removed"),
            Self::Replace { old, new, .. } => write!(f, "node {new} replaces node {old}"),
            Self::AddImage { key, node, .. } => write!(f, "node {node} adds image {key}"),
            Self::PutTemplate { tenant, name, digest } => write!(f, "template {tenant}/{name} is {digest}"),
            Self::RemoveTemplate { tenant, name } => write!(f, "template {tenant}/{name} is removed"),
            Self::Open { key, node, sources } => write!(f, "node {node} opens image {key} from {}", list(sources)),
            Self::LetGo { key, node } => write!(f, "node {node} may release image {key}"),
            Self::GrantCapacity { node, resources, lasts_ms, .. } => {
                write!(f, "node {node} gets a capacity lease of {} machines for {lasts_ms} ms", resources.machines)
            }
            Self::ReturnCapacity { node, epoch } => write!(f, "node {node} returns its lease {}", epoch.0),
            Self::Submit { job, spec } => write!(f, "job {job} is submitted: {} tasks of image {}", spec.count, spec.image),
            Self::Place { job, opens, on } => {
                write!(f, "job {job} is placed:")?;
                on.iter().try_for_each(|(node, range)| write!(f, " {}..{} on {node}", range.start, range.end))?;
                opens.iter().try_for_each(|(node, sources)| write!(f, "; {node} opens from {}", list(sources)))
            }
            Self::Pause { machine, node, step, .. } => write!(f, "paused machine {machine}, by node {node}: {step:?}"),
            Self::PauseGroup { node, steps } => {
                write!(f, "paused group, by node {node}:")?;
                steps.iter().try_for_each(|(machine, _, step)| write!(f, " {machine} {step:?}"))
            }
            Self::MoveGroup { node, steps } => write!(f, "handovers of a group, by node {node}: {steps:?}"),
            Self::Checkpoint { node, key, checkpoint, .. } => {
                write!(f, "checkpoint {} with image {key}, by node {node}", checkpoint.id)
            }
            Self::Transfer { node, transfers, .. } => {
                write!(f, "owners, by node {node}:")?;
                transfers.iter().try_for_each(|transfer| write!(f, " {} {:?}", transfer.machine, transfer.to))
            }
            Self::Protect { node, standby, machines, .. } => {
                write!(f, "node {standby} protects machines of node {node}:")?;
                machines.iter().try_for_each(|(machine, _)| write!(f, " {machine}"))
            }
            Self::Unprotect { node, machines } => write!(f, "node {node} takes the standbys from {} machines", machines.len()),
            Self::Promote { node, promotions, .. } => {
                write!(f, "standby {node} takes over:")?;
                promotions.iter().try_for_each(|promotion| write!(f, " {}", promotion.machine))
            }
            Self::Volume { tenant, node, step } => write!(f, "volumes of {tenant}, by node {node}: {step:?}"),
            Self::History { node, step } => write!(f, "histories, by node {node}: {step:?}"),
            Self::Catalog { step: super::CatalogStep::AddJob(job, _), .. } => write!(f, "job {job} is restored"),
            Self::Catalog { node, step } => write!(f, "catalog, by node {node}: {step:?}"),
            Self::Pool(crate::state::PoolStep::Put(name, _)) => write!(f, "reusable join token {name} added"),
            Self::Pool(crate::state::PoolStep::Admit(node, name, _)) => write!(f, "node {node} admitted as {name}"),
            Self::Pool(crate::state::PoolStep::Remove(name)) => write!(f, "reusable join token {name} revoked"),
            Self::Records(tenant, changes) => write!(f, "{} records of {tenant} are changed", changes.len()),
            Self::ForgetKeys(keys) => write!(f, "{} idempotency keys are removed", keys.len()),
            Self::Tenants(step) => write!(f, "tenants: {step:?}"),
            Self::Cancel { job } => write!(f, "job {job} is cancelled"),
            Self::Forget { job } => write!(f, "job {job} is removed"),
            Self::Report { node, progress, gone, ended, .. } => {
                write!(f, "node {node} reports:")?;
                progress.iter().try_for_each(|(key, _, percent)| write!(f, " image {key} at {percent} %"))?;
                gone.iter().try_for_each(|(key, _)| write!(f, " image {key} gone"))?;
                ended.iter().try_for_each(|ended| write!(f, " {} tasks of job {}", ended.tasks.len(), ended.job))
            }
        }
    }
}

fn list(nodes: &[NodeId]) -> String {
    let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    nodes.join(", ")
}
