//! Backups as a service of a node.

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{BackupAnswer, BackupLocation, BackupProblem, BackupRequest, RestoreAnswer, RestoreRequest};
use api::{Caller, ErrorCode};
use membership::background::{run_to_completion, supervise};
use membership::seal::Passphrase;
use membership::{Membership, OperationError};
use node::NodeError;
use store::Store;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use types::{Digest, Tenant};
use uuid::Uuid;

use crate::context::{Cancellation, Services, blocking};
use crate::create::Creation;
use crate::manifest::Gap;
use crate::plan::Planner;
use crate::restore::Restore;
use crate::select::{Filter, Selection};
use crate::sources::Sources;
use crate::{BackupError, Repository, objects, passphrase_of};

/// Interval at which the data of templates whose restore was interrupted is fetched again.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Makes and restores backups, one of each at a time.
pub struct Backups {
    services: Services,
    sources: Arc<Sources>,
    creating: Arc<Mutex<()>>,
    restoring: Mutex<()>,
}

/// A backup that is about to be restored.
struct Opened {
    repository: Arc<Repository>,
    id: Uuid,
    /// The cluster that has made it.
    cluster: Digest,
    selection: Selection,
    /// The objects that a restore without the passphrase leaves out.
    encrypted: Vec<BackupProblem>,
}

impl Backups {
    /// Creates the service.
    #[must_use]
    pub fn new(services: Services) -> Arc<Self> {
        Arc::new(Self { services, sources: Arc::default(), creating: Arc::default(), restoring: Mutex::default() })
    }

    /// Makes backups an origin of the store, and continues to fetch the templates of an interrupted restore. Must be called within
    /// a Tokio runtime, and before any template is forked.
    pub fn start(self: &Arc<Self>) {
        let store = Arc::clone(self.services.local.store());
        store.add_origin(Arc::clone(&self.sources) as _);
        // The task below reports a failure.
        self.sources.update(&store).unwrap_or_default();
        supervise("restored templates", &(Arc::clone(self), store), |(this, store)| async move {
            let mut last = None;
            loop {
                let (turn, sources, store) = (this.restoring.lock().await, Arc::clone(&this.sources), Arc::clone(&store));
                let error = blocking(move || sources.complete(&store)).await.err().map(|error| error.to_string());
                drop(turn);
                if let Some(error) = error.as_ref().filter(|_| error != last) {
                    let remedy = "run `farfork restore` on this node again, or remove the template";
                    tracing::warn!(error, remedy, "cannot fetch the rest of a restored template; will retry");
                }
                last = error;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
    }

    /// Backs up the cluster. If the future is dropped, the backup stops after the object that it is copying.
    ///
    /// # Errors
    /// Fails if this node is not a voter, without a quorum, or if the destination cannot be written.
    pub async fn create(self: &Arc<Self>, caller: &Caller, request: BackupRequest) -> Result<BackupAnswer, OperationError> {
        if request.keep == Some(0) {
            return Err(OperationError::Invalid("`keep` must be at least 1".to_owned()));
        }
        let (member, store) = self.check_node(caller).await?;
        let passphrase = passphrase(&member, &request.to)?;
        let this = Arc::clone(self);
        let runtime = Handle::current();
        let cancellation = Cancellation::default();
        let _cancel_on_drop = DropGuard::new(cancellation.clone(), Cancellation::cancel);

        let turn = Arc::clone(&self.creating).lock_owned().await;
        let creating = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            Creation { services: &this.services, member: &member, store: &store, runtime, cancellation }
                .run(&request, &passphrase)
        });
        creating.await.map_err(|_| NodeError::Panicked)?
    }

    /// Restores a backup. It continues if the future is dropped.
    ///
    /// # Errors
    /// Fails if this node is not a voter, without a quorum, or if the backup cannot be read or decrypted.
    pub async fn restore(self: &Arc<Self>, caller: &Caller, request: RestoreRequest) -> Result<RestoreAnswer, OperationError> {
        let (member, store) = self.check_node(caller).await?;
        let (passphrase, tenant) = (
            (!request.no_passphrase).then(|| passphrase(&member, &request.from)).transpose()?,
            caller.tenant_for(request.tenant.as_deref())?,
        );
        let is_named = !request.only.is_empty();
        let is_renamed = request.new_name.is_some();
        let takes_over = request.take_over;
        let is_dry_run = request.dry_run;
        let Opened { repository, id, cluster, selection, encrypted } =
            blocking(move || open(&request, passphrase.as_ref(), tenant.as_ref())).await?;

        let this = Arc::clone(self);
        if !is_dry_run {
            // The new credentials may be what an earlier restore is waiting for.
            self.sources.add(&repository);
        }
        run_to_completion(async move {
            let _turn = this.restoring.lock().await;
            if !is_dry_run {
                this.sources.add(&repository);
            }

            let services = &this.services;
            let unadopted = services.bucket.unadopted().await?;
            let planner = Planner {
                services,
                member: &member,
                store: &store,
                repository: &repository,
                unadopted,
                takes_over,
                is_own_backup: cluster == member.cluster_digest(),
                is_named,
                is_renamed,
            };
            let restore = Restore { services, member: &member, store: &store, repository: &repository, selection, is_dry_run };
            let outcome = restore.run(id, &planner).await;

            let source = Arc::clone(&repository);
            blocking(move || Ok(source.remember_damage())).await?;

            let mut answer = outcome?;
            answer.skipped.extend(encrypted);
            if !is_dry_run {
                tracing::info!(%id, restored = ?answer.restored, failed = answer.failed.len(), "restored a backup");
            }
            Ok(answer)
        })
        .await
    }

    async fn check_node(&self, caller: &Caller) -> Result<(Arc<Membership>, Arc<Store>), OperationError> {
        // The node reads and writes files of the caller's choice.
        caller.check_owner()?;
        let member = self.services.local.member()?;
        if member.authority().is_none() {
            let message = "backups are made and restored on a voter that has the CA passphrase, which this node is not";
            return Err(OperationError::new(
                ErrorCode::AuthoritySealed,
                message,
                "run the command on the host of such a voter",
            ));
        }
        member.wait_for_registration().await;
        member.read().await?;
        Ok((Arc::clone(member), Arc::clone(self.services.local.store())))
    }
}

/// Reads the backup of a request, and chooses its objects. Blocks.
fn open(request: &RestoreRequest, passphrase: Option<&Passphrase>, tenant: Option<&Tenant>) -> Result<Opened, BackupError> {
    let repository = Arc::new(Repository::open(&request.from.url, &request.from.variables)?);
    let manifest = repository.find(request.backup.as_deref())?;
    let (objects, unreadable) = match passphrase {
        Some(passphrase) => (manifest.objects(passphrase)?, Vec::new()),
        None => manifest.plain_objects(),
    };

    let mut gaps = manifest.gaps();
    let mut encrypted = Vec::new();
    for item in unreadable.into_iter().filter(|item| tenant.is_none() || item.tenant.as_ref() == tenant) {
        let cause = "it needs the passphrase".to_owned();
        if request.only.is_empty() {
            encrypted.push(item.problem(cause));
        } else {
            gaps.push(Gap { kind: item.kind, tenant: item.tenant.clone(), name: item.name.clone(), cause });
        }
    }

    // In format 1, only the records tell the machines.
    let mut machines = objects::machines(&objects);
    machines.extend(manifest.summary.machines.clone());
    let mut selection = Filter { tenant, only: &request.only, machines: &machines }.select(objects, gaps)?;
    if let Some(name) = &request.new_name {
        selection.rename(name)?;
    }
    Ok(Opened { repository, id: manifest.summary.id, cluster: manifest.summary.cluster, selection, encrypted })
}

fn passphrase(member: &Membership, location: &BackupLocation) -> Result<Passphrase, BackupError> {
    match &location.passphrase {
        Some(text) => passphrase_of(text),
        None => Ok(Passphrase::read(&member.passphrase_file)?.without_byte_order_mark()),
    }
}
