//! Listing and setting quotas and permissions, and the checks that other operations make.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::wire::{self, ClusterBuildRequest, Permissions, QuotaUse, QuotasAnswer, TenantQuota};
use api::{Caller, ErrorCode, Who};
use control::State;
use control::command::Command;
use control::quota::{Amounts, Exceeded};
use control::state::{Level, Quota, Resources, TenantStep};
use futures_util::StreamExt;
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::guest::template::BuildSpec;
use node::service::ForkSpec;
use types::Tenant;

use crate::accounts::{Accounts, FileBytes, Permit, Purpose, Report, Survey};

/// Number of tenants whose use is surveyed at once.
const SURVEYS_MAX: usize = 16;
const QUEUED_BUILD_INTERVAL: Duration = Duration::from_millis(500);

/// Sets quotas, and admits requests, forks, builds and stored data.
#[derive(derive_new::new)]
pub struct Quotas {
    local: Arc<LocalNode>,
    #[new(default)]
    accounts: OnceLock<Arc<Accounts>>,
}

impl Quotas {
    /// Lists the quotas of the caller's tenants, and their use.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_quotas(&self, caller: &Caller) -> Result<QuotasAnswer, OperationError> {
        let (state, quotas) = (self.local.member()?.read().await?, self.accounts()?);
        let of_users = state.users.values().filter_map(|user| user.rights.tenant.as_ref());
        let with_settings = state.tenants.quotas.keys().flatten().chain(&state.tenants.submit_builds);
        let named = state.templates.keys().map(|(tenant, _)| tenant).chain(of_users).chain(with_settings);
        let own = caller.tenant().cloned().unwrap_or_default();
        let tenants: BTreeSet<Tenant> = named.chain([&own]).filter(|tenant| caller.sees(tenant)).cloned().collect();
        let stored = |key: Option<Tenant>| view(state.tenants.quotas.get(&key).copied().unwrap_or_default());
        let describe = |tenant: Tenant| {
            let (own, limits) = (stored(Some(tenant.clone())), view(state.quota_of(&tenant)));
            let submit_builds = state.tenants.submit_builds.contains(&tenant);
            async move {
                let Report { held, stored_bytes, .. } = quotas.total(&tenant).await;
                let Amounts { reserved, memory_bytes, vcpus, builds } = held;
                let used = QuotaUse { machines: reserved.machines, memory_bytes, vcpus, stored_bytes, builds };
                TenantQuota { tenant: tenant.to_string(), own, limits, used, submit_builds }
            }
        };
        let tenants = futures_util::stream::iter(tenants).map(describe).buffered(SURVEYS_MAX).collect().await;
        Ok(QuotasAnswer { default: stored(None), tenants })
    }

    /// Replaces the quota of a tenant, or the default quota. Whatever already exceeds it keeps running.
    ///
    /// # Errors
    /// Fails if a limit is out of range, or there is no quorum.
    pub async fn set_quota(&self, tenant: Option<Tenant>, quota: wire::Quota) -> Result<(), OperationError> {
        let wire::Quota { machines, memory_bytes, vcpus, stored_bytes, builds, requests_per_second, share_percent } = quota;
        if requests_per_second == Some(0) || share_percent.is_some_and(|percent| !(1..=100).contains(&percent)) {
            return Err(OperationError::Invalid(
                "requests_per_second must be at least 1, and share_percent 1 to 100".to_owned(),
            ));
        }
        let quota = Quota { machines, memory_bytes, vcpus, stored_bytes, builds, requests_per_second, share_percent };
        self.commit_for_tenant(&tenant.clone().unwrap_or_default(), TenantStep::SetQuota(tenant, quota)).await.map(drop)
    }

    /// Replaces the permissions of a tenant. Builds that are running continue.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn set_permissions(&self, tenant: &Tenant, permissions: Permissions) -> Result<(), OperationError> {
        let step = TenantStep::SetSubmitBuilds(tenant.clone(), permissions.submit_builds);
        self.commit_for_tenant(tenant, step).await.map(drop)
    }

    /// Checks that the caller may do what `action` says with a build or a template, whose `name` is given without its tenant.
    ///
    /// # Errors
    /// Fails unless the caller is an admin, or its tenant has `submit_builds` and the name is absent or one of Docker's images.
    pub fn check_may_build(&self, caller: &Caller, name: Option<&str>, action: &str) -> Result<(), OperationError> {
        let level = caller.rights.as_ref().map(|rights| rights.level);
        if level == Some(Level::Admin) {
            return Ok(());
        }

        let prefixes = [ClusterBuildRequest::MADE_PREFIX, ClusterBuildRequest::PULLED_PREFIX];
        let is_image = |name: &str| !name.contains('/') && prefixes.iter().any(|prefix| name.starts_with(*prefix));
        if level != Some(Level::Submit) || name.is_some_and(|name| !is_image(name)) {
            return Err(caller.denied(format!("only admins may {action}")).into());
        }

        // The local state suffices, since a change waits until the nodes have applied it.
        let state = self.local.member()?.consensus.stale();
        if caller.tenant().is_some_and(|tenant| state.tenants.submit_builds.contains(tenant)) {
            return Ok(());
        }

        let tenant = caller.tenant().cloned().unwrap_or_default();
        let why = format!("only admins may {action}, unless `farfork quota set {tenant} --submit-builds` allows it");
        Err(caller.denied(why).into())
    }

    /// Counts a request against its tenant's rate, unless another node has forwarded it.
    ///
    /// # Errors
    /// Fails if the rate is exceeded.
    pub fn admit_request(&self, caller: &Caller) -> Result<(), OperationError> {
        let (Who::User(_), Some(tenant), Ok(quotas)) = (&caller.who, caller.tenant(), self.accounts()) else { return Ok(()) };
        quotas.admit_request(tenant).map_err(|exceeded| refusal(tenant, &exceeded))
    }

    /// Responds to another node's survey.
    ///
    /// # Errors
    /// Fails outside a cluster.
    pub async fn report_quota_use(&self, survey: &Survey) -> Result<Report, OperationError> {
        Ok(self.accounts()?.report(survey).await)
    }

    /// Commits a change, and waits until the nodes that respond have applied it. Returns the new state.
    pub(crate) async fn commit_for_tenant(&self, tenant: &Tenant, step: TenantStep) -> Result<Arc<State>, OperationError> {
        let member = self.local.member()?;
        // Without a quorum, this fails with the certainty that nothing has changed.
        member.read().await?;

        member.propose(None, Command::Tenants(step)).await?;
        self.accounts()?.survey(tenant, Purpose::Sync).await;
        Ok(member.read_after_commit().await?)
    }

    /// Returns whether the admission of a tenant's machines may wait for its tasks to end.
    #[must_use]
    pub fn may_wait_for_tasks(&self, tenant: &Tenant) -> bool {
        self.accounts().is_ok_and(|quotas| quotas.of(tenant).limits_machines() && quotas.has_running_jobs(tenant))
    }

    /// Admits the children of a fork on this node. Waits for a bounded time if tasks hold the quota.
    pub async fn admit_fork(&self, spec: &Arc<ForkSpec>) -> Result<Permit, OperationError> {
        let Some((quotas, tenant)) = self.limiting(spec) else { return Ok(Permit::default()) };
        let each = self.amounts_of(spec).await?;
        quotas.admit(&tenant, each, spec.count).await.map_err(|exceeded| refusal(&tenant, &exceeded))
    }

    /// Like [`Self::admit_fork`], for the machines of a group, each with a fork of its own. Admits all or none.
    pub async fn admit_together(&self, specs: &[Arc<ForkSpec>]) -> Result<Permit, OperationError> {
        let Some((quotas, tenant)) = specs.iter().find_map(|spec| self.limiting(spec)) else { return Ok(Permit::default()) };

        let mut measuring = Vec::new();
        for spec in specs.iter().filter(|spec| spec.settings.needs_quota()) {
            measuring.push(self.amounts_of(spec));
        }
        let mut total = Amounts::default();
        for amounts in futures_util::future::join_all(measuring).await {
            total = total + amounts?;
        }
        quotas.admit(&tenant, total, 1).await.map_err(|exceeded| refusal(&tenant, &exceeded))
    }

    /// Returns the accounts and the tenant of a fork, if a quota limits it.
    fn limiting(&self, spec: &ForkSpec) -> Option<(&Arc<Accounts>, Tenant)> {
        let quotas = self.accounts().ok().filter(|_| spec.settings.needs_quota())?;
        let tenant = self.local.service().tenant_of(spec);
        let quota = quotas.of(&tenant);
        (quota.limits_machines() || quota.share_percent.is_some()).then_some((quotas, tenant))
    }

    async fn amounts_of(&self, spec: &Arc<ForkSpec>) -> Result<Amounts, OperationError> {
        let spec = Arc::clone(spec);
        Ok(self.local.host().run_mutating(move |service| service.amounts_of(&spec)).await?)
    }

    /// Checks the storage quota for a fork whose child writes to a volume. The E2B gateway makes that check for its own helpers,
    /// which may also delete files.
    pub async fn admit_writer(&self, spec: &ForkSpec) -> Result<(), OperationError> {
        let is_writer = spec.settings.wanted_volumes().iter().any(wire::VolumeMount::is_persistent);
        if !is_writer || spec.settings.purpose == wire::Purpose::VolumeHelper {
            return Ok(());
        }

        let tenant = self.local.service().tenant_of(spec);
        self.check_storage_quota(&tenant).await
    }

    /// Admits the machine that a build boots.
    pub async fn admit_boot(&self, tenant: &Tenant, spec: &BuildSpec) -> Result<Permit, OperationError> {
        let Some(quotas) = self.accounts().ok().filter(|quotas| quotas.of(tenant).limits_machines()) else {
            return Ok(Permit::default());
        };
        let reserved = Resources { machines: 1, ..Resources::default() };
        let each = Amounts { reserved, memory_bytes: spec.memory.bytes(), vcpus: spec.vcpus.into(), builds: 0 };
        quotas.admit(tenant, each, 1).await.map_err(|exceeded| refusal(tenant, &exceeded))
    }

    /// Refuses a fork of more machines than the quota has left, before it is split among nodes.
    pub async fn check_machine_quota(&self, tenant: &Tenant, count: u64) -> Result<(), OperationError> {
        let Some(quotas) = self.accounts().ok().filter(|_| count > 1) else { return Ok(()) };
        quotas.check_count(tenant, count).await.map_err(|exceeded| refusal(tenant, &exceeded))
    }

    /// Checks that a tenant may store more data.
    pub async fn check_storage_quota(&self, tenant: &Tenant) -> Result<(), OperationError> {
        let Ok(quotas) = self.accounts() else { return Ok(()) };
        quotas.check_storage(tenant).await.map_err(|exceeded| refusal(tenant, &exceeded))
    }

    /// Admits a build. With `is_queued`, waits for others to finish instead of refusing it.
    pub async fn admit_build(&self, tenant: &Tenant, is_queued: bool) -> Result<Permit, OperationError> {
        let Ok(quotas) = self.accounts() else { return Ok(Permit::default()) };
        self.check_storage_quota(tenant).await?;
        let build = Amounts { builds: 1, ..Amounts::default() };
        loop {
            let Some(limit) = quotas.of(tenant).builds else { return Ok(quotas.count(tenant, build)) };
            match quotas.admit(tenant, build, 1).await {
                Err(_) if is_queued && limit > 0 => tokio::time::sleep(QUEUED_BUILD_INTERVAL).await,
                admitted => return admitted.map_err(|exceeded| refusal(tenant, &exceeded)),
            }
        }
    }

    /// Starts enforcing the cluster's quotas.
    pub fn start_accounts(&self, member: &Arc<Membership>, file_bytes: FileBytes) -> &Arc<Accounts> {
        self.accounts.get_or_init(|| Accounts::new(self.local.host(), member, file_bytes))
    }

    /// Returns this node's part in the cluster's quotas, or [`ClusterError::Alone`] outside a cluster.
    fn accounts(&self) -> Result<&Arc<Accounts>, ClusterError> {
        self.accounts.get().ok_or(ClusterError::Alone)
    }
}

fn refusal(tenant: &Tenant, exceeded: &Exceeded) -> OperationError {
    let remedy = match exceeded {
        Exceeded::Rate(_) => "send fewer requests, or retry in a second",
        Exceeded::Stored { .. } | Exceeded::Share { of: "disk space", .. } => {
            "run `farfork store gc` and `farfork template prune`, have the quota raised, or remove templates, checkpoints, \
             volumes, paused machines or jobs; see `farfork quota ls`"
        }
        Exceeded::Limit { name: "builds", .. } => "retry when another build has finished; see `farfork quota ls`",
        Exceeded::Limit { .. } | Exceeded::Share { .. } => {
            "see `farfork quota ls`, and kill machines or request fewer; a fork can wait for room with --wait"
        }
    };
    OperationError::new(ErrorCode::QuotaExceeded, format!("quota of tenant {tenant} exceeded: {exceeded}"), remedy)
}

fn view(quota: Quota) -> wire::Quota {
    let Quota { machines, memory_bytes, vcpus, stored_bytes, builds, requests_per_second, share_percent } = quota;
    wire::Quota { machines, memory_bytes, vcpus, stored_bytes, builds, requests_per_second, share_percent }
}
