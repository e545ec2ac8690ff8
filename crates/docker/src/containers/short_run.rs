//! Removes the container of a `docker run --rm` whose program exits at once, without recording its start and its exit. Each of
//! those would be a commit to the cluster's log, which takes about as long as such a program.

use std::sync::Arc;
use std::time::Duration;

use agent::protocol::FromAgent;
use agent::protocol::workload::{self, End, Report, WorkloadRequest};

use super::{follower, machine, removal, state};
use crate::container_record::{Container, MountKind};
use crate::engine::{Engine, Local};
use crate::guest::{self, Guest};
use crate::records::Stored;
use crate::times;

/// Time for which the start of such a container is not recorded. Its output reaches the client meanwhile.
const EXIT_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns whether a client is attached to this first run only for its output, and nothing of the container is kept.
pub(super) fn is_possible(container: &Container, local: &Local) -> bool {
    container.host.auto_remove == Some(true)
        && container.run.number == 0
        && container.config.open_stdin != Some(true)
        && !container.has_writable(MountKind::Bind)
        && !local.users.is_closed()
}

/// Waits a moment for the end of the run that `status` describes, and then begins to remove the container. Returns `false` if the
/// program is still running.
pub(super) async fn finish(
    engine: &Arc<Engine>,
    stored: &Stored<Container>,
    status: &workload::Status,
    mut guest: Guest,
) -> bool {
    let waiting = guest::ask_workload(&mut guest, WorkloadRequest::Wait { run: status.run });
    let Ok(Ok(FromAgent::Workload(Report::Ended { exit, is_oom }))) = tokio::time::timeout(EXIT_TIMEOUT, waiting).await else {
        return false;
    };

    let end = End { run: status.run, exit, is_oom, finished_ns: times::now() };
    let exited = state::with_status(stored, &workload::Status { end: Some(end), ..status.clone() }, times::now());
    machine::warn_if_avx_is_missing(engine, &exited, exited.run.exit_code).await;
    follower::observe(engine, &exited, &engine.local(&exited.id));

    // If this socket is killed now, another finds the end in the guest, or the machine powers off.
    tokio::spawn(removal::remove_exited(Arc::clone(engine), stored.clone(), Some(guest)));
    true
}
