//! Row X2 by image size: a branch to another node that has the template must not depend on how much the template holds.

use anyhow::Result;

use super::lab::{CLUSTER_TEMPLATE, Lab};
use crate::first_output::time_branches;
use crate::report::Report;

pub(super) fn by_size(report: &mut Report, lab: &Lab) -> Result<()> {
    let mut remotes = Vec::new();
    for mib in lab.sizes.branch_mib {
        let (nodes, digest) = lab.cluster(mib, 2, Vec::new())?;
        let [local, remote] = time_branches(&nodes, CLUSTER_TEMPLATE, &digest, lab.sizes.slow_samples)?;
        let what = format!("branch to first output on another node, {} MiB of files; control: on its own", lab.files_mib(mib));
        lab.add_times(report, "X2", &what, [&remote, &local], Some(1.25));
        remotes.push(remote);
    }
    let [small, large] = lab.sizes.branch_mib.map(|mib| lab.files_mib(mib));
    let what = format!("flatness: on another node, {large} MiB of files; control: {small} MiB");
    lab.add_times(report, "X2", &what, [&remotes[1], &remotes[0]], Some(1.15));
    Ok(())
}
