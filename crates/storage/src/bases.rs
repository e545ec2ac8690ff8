//! Removes the bases of diffs and merges that no machine refers to any more: the states of branches and merges, and templates that
//! were removed. Each is stored like a checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use control::catalog::names;
use control::command::Command;
use control::state::HistoryStep;
use membership::background::supervise;
use membership::{LocalNode, OperationError};
use types::Tenant;
use uuid::Uuid;

use crate::references::{ReferencesRequest, search};
use crate::templates::{BASE_STAMP, Templates};

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Age at which the record of a branch's state or a removed template is renewed, so that it does not expire while it is in use.
const RENEWAL_AGE: Duration = Duration::from_hours(3 * 24);

/// Ties the lifetime of the bases of diffs and merges to that of their machines.
#[derive(derive_new::new)]
pub struct Bases {
    local: Arc<LocalNode>,
    templates: Arc<Templates>,
}

impl Bases {
    /// Starts the periodic sweep, which in a cluster only the leader carries out. Must be called within a Tokio runtime.
    pub fn start(self: &Arc<Self>) {
        supervise("bases of diffs", self, |this| async move {
            loop {
                tokio::time::sleep(SWEEP_INTERVAL).await;
                if this.local.member().ok().is_none_or(|member| member.consensus.leader() == Some(member.node()))
                    && let Err(error) = this.sweep(&this.local.caller()).await
                {
                    tracing::warn!(%error, remedy = error.remedy(), "cannot remove unused bases of diffs; will retry");
                }
            }
        });
    }

    /// Tells another node which of its candidates this node's machines refer to.
    #[must_use]
    pub fn references(&self, request: &ReferencesRequest) -> BTreeSet<Uuid> {
        request.respond(&self.local)
    }

    /// Removes the caller's bases that nothing refers to. Removes none unless every node responds. Tries all of
    /// them, and returns the first error.
    pub(crate) async fn sweep(&self, caller: &Caller) -> Result<(), OperationError> {
        // A machine refers to a base before that is saved, so the bases are listed first.
        let mut candidates = self.list().await?;
        candidates.retain(|_, tenant| caller.sees(tenant));
        let found = search(&self.local, candidates.keys().copied().collect()).await?;
        if let Some((node, error)) = found.failures.first() {
            tracing::debug!(%node, %error, "keeping all bases of diffs, because a node has not said which it needs");
            return self.renew(&candidates).await;
        }
        let (unused, used): (BTreeMap<_, _>, _) = candidates.into_iter().partition(|(id, _)| found.unused.contains(id));
        let mut result = self.renew(&used).await;
        for (id, tenant) in unused {
            let name = names::checkpoint(&tenant, id);
            match self.templates.remove_if_present(&self.local.caller(), &name).await {
                Ok(_) => tracing::info!(%name, reason = "no machine refers to it", "removed a base of diffs"),
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// Returns the bases in the log, and those that this node has saved outside a cluster.
    async fn list(&self) -> Result<BTreeMap<Uuid, Tenant>, OperationError> {
        let stored = self.local.store().entries().into_iter();
        let own = stored.filter(|entry| entry.stamp.as_deref() == Some(BASE_STAMP));
        let mut bases: BTreeMap<Uuid, Tenant> =
            own.filter_map(|entry| Some((names::checkpoint_id(&entry.name.name)?, entry.name.tenant))).collect();
        if let Ok(member) = self.local.member() {
            let state = member.read().await?;
            let listed = state.histories.checkpoints.iter().filter(|(_, checkpoint)| checkpoint.is_base());
            bases.extend(listed.map(|(id, checkpoint)| (*id, checkpoint.tenant.clone())));
        }
        Ok(bases)
    }

    async fn renew(&self, bases: &BTreeMap<Uuid, Tenant>) -> Result<(), OperationError> {
        let Ok(member) = self.local.member() else { return Ok(()) };
        let state = member.consensus.stale();
        for (id, base) in state.histories.checkpoints.iter().filter(|(id, _)| bases.contains_key(id)) {
            if base.machine.is_none() && base.at + RENEWAL_AGE < state.time {
                let step = HistoryStep::add_base(*id, base.tenant.clone());
                member.propose_with(None, Command::History { node: member.node(), step }).await?;
            }
        }
        Ok(())
    }
}
