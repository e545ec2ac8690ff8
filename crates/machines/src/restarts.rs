//! Reboots guests, and boots the disks that machines have left at their end.
//!
//! ```text
//!  the guest stops ─▶ store its disk ─┬▶ (a reboot, or `start`) open its volumes ─▶ boot ─▶ lock ─▶ fork under its ID ─▶ remove the disk
//!                                     └▶ (`cp`) boot ─▶ fork a temporary machine
//! ```
//!
//! A boot makes a sealed image, as a template's build does. After any failure, the disk is still kept.

use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::wire::{EventKind, Resumed, Terms};
use api::{Caller, ErrorCode};
use futures_util::future::BoxFuture;
use membership::background::{run_to_completion, supervise};
use membership::capacity::ROOM_TIMEOUT;
use membership::{LocalNode, OperationError};
use node::engine::Ended;
use node::kept::KeptDisk;
use node::registry::Machine;
use node::remains::Stopped;
use node::service::{ForkFrom, ForkSpec};
use node::settings::{Record, lifetime};
use node::volumes::Volume;
use node::{MachineGuard, MachineSettings, NodeError, Service, ShortId, history};
use storage::volumes::Volumes;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use types::{ImageId, MachineId, NodeId, Reason};

use crate::attachments::written_names;
use crate::fork::Forks;
use crate::history::history_in;
use crate::locator::Locator;
use crate::owners::{Claim, is_recoverable};
use crate::{POLL_INTERVAL, kept_disks};

/// Number of disks that boot at once, for two cores.
const BOOT_CONCURRENCY: usize = 2;
/// Time for which a request waits for the disk of a machine that has just ended.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);
/// Lifetime of a temporary machine with a copy of a disk, in case its client does not kill it.
const READER_LIFETIME_MS: u64 = 3_600_000;

/// Boots a kept disk into an image, with or without the programs of its template. Setting the flag cancels the boot.
pub type Boot =
    Box<dyn Fn(KeptDisk, bool, Arc<AtomicBool>) -> BoxFuture<'static, Result<ImageId, OperationError>> + Send + Sync>;

/// Boots the disks of machines again.
#[derive(derive_new::new)]
pub struct Restarts {
    local: Arc<LocalNode>,
    volumes: Arc<Volumes>,
    locator: Arc<Locator>,
    forks: Arc<Forks>,
    boot: Boot,
    #[new(value = "Semaphore::new(node::cores::scale(BOOT_CONCURRENCY))")]
    slots: Semaphore,
}

impl Restarts {
    /// Starts the background tasks, once the node knows whether it is in a cluster.
    pub fn start(self: &Arc<Self>) {
        supervise("stopped machines", self, Self::take_remains);
        supervise("kept disks", &self.local, kept_disks::run);
    }

    /// Returns the other node on which the log has a caller's machine ended. Only that node can have its disk.
    #[must_use]
    pub fn node_of_disk(&self, caller: &Caller, given: &str) -> Option<NodeId> {
        kept_disks::other_node(&self.local, caller, given)
    }

    /// Boots a machine that has ended on this node from its kept disk, under its ID and name.
    ///
    /// # Errors
    /// Fails if it has no kept disk, if that does not boot, or if its name or one of its volumes is taken. The disk then stays.
    pub async fn start_machine(self: &Arc<Self>, caller: &Caller, given: &str) -> Result<Resumed, OperationError> {
        let kept = self.find(caller, given).await?;
        let id = kept.record.id;
        if let Some(name) = &kept.record.name {
            self.locator.names().check_free(&kept.record.tenant, name.as_str()).await?;
        }

        let this = Arc::clone(self);
        run_to_completion(async move {
            Box::pin(this.restart(kept, None)).await?;
            this.locator.protector.hold(id).await
        })
        .await?;
        Ok(Resumed { id, node: self.local.id() })
    }

    /// Starts a temporary machine with a copy of a kept disk. It has no network, volumes or programs.
    ///
    /// # Errors
    /// Fails if the machine has no kept disk, or that does not boot.
    pub async fn open_disk(self: &Arc<Self>, caller: &Caller, given: &str) -> Result<Resumed, OperationError> {
        let kept = self.find(caller, given).await?;
        let id = node::machine_id::new(self.local.id());

        let terms = Terms { lifetime_ms: Some(READER_LIFETIME_MS), survive: Some(false), ..Terms::default() };
        let mut settings = MachineSettings::new(terms)?;
        settings.ids = vec![id];

        let this = Arc::clone(self);
        run_to_completion(async move {
            let image = this.boot(&kept, false, || Ok(())).await?;
            let _image = DropGuard::new((), |()| this.local.service().discard_boot(image));

            let spec = ForkSpec { limit_bytes: None, network: false, ..spec_of(&kept.record, image, settings) };
            Box::pin(this.forks.start_together(vec![spec], None, ROOM_TIMEOUT)).await
        })
        .await?;
        Ok(Resumed { id, node: self.local.id() })
    }

    /// Finds the disk of a caller's machine on this node. Waits for that of a machine which has just ended.
    async fn find(&self, caller: &Caller, given: &str) -> Result<KeptDisk, OperationError> {
        let machines = self.local.service().machines();
        let known = machines.id_of(given, caller.tenant()).ok().and_then(|id| machines.known(id));

        if let Some(machine) = &known {
            let id = machine.forked.id;
            if machine.is_live() {
                return Err(still_running(id));
            }

            let deadline = Instant::now() + STORE_TIMEOUT;
            while machines.remains.contains(id) && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
        }

        kept_disks::find(&self.local, caller, given).ok_or_else(|| {
            let short = ShortId::parse(given).ok();
            let state = self.local.stale_state();
            let is_listed = short.is_some_and(|short| membership::owned::matching(&state, caller, &short).next().is_some());
            if known.is_none() && !is_listed {
                return NodeError::UnknownMachine { id: given.to_owned() }.into();
            }

            let message = format!("machine {given} has ended, and its disk is not kept");
            let remedy =
                "only protected machines that end unasked keep their disks, for a day; roll it back, or fork a new one";
            OperationError::new(ErrorCode::Ended, message, remedy)
        })
    }

    async fn take_remains(self: Arc<Self>) {
        if let Err(error) = self.local.host().work(|service| KeptDisk::remove_leftovers(service.images().store())).await {
            tracing::warn!(%error, "cannot remove the incomplete disks of machines that have ended");
        }

        loop {
            let stopped = self.local.service().machines().remains.next().await;
            let this = Arc::clone(&self);
            tokio::spawn(async move {
                let id = stopped.machine.forked.id;
                let is_reboot = stopped.is_reboot;
                let finishing = DropGuard::new((), |()| this.local.service().machines().remains.finish(id));

                let outcome = if is_reboot { Box::pin(this.reboot(stopped)).await } else { this.keep(stopped).await };
                drop(finishing);
                if let Err(error) = outcome {
                    let what = if is_reboot { "reboot a machine" } else { "keep the disk of a machine that has ended" };
                    tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot {what}");
                }
            });
        }
    }

    /// Stores the disk of a machine that has ended, if it is to be kept.
    async fn keep(&self, stopped: Stopped) -> Result<(), OperationError> {
        let id = stopped.machine.forked.id;

        // The machine's end is recorded just after its disk was taken.
        while self.local.machine(id).is_ok_and(|machine| machine.exit.is_none() && machine.is_claimed) {
            sleep(POLL_INTERVAL).await;
        }

        let returns_anyway = self.local.machine(id).is_ok_and(|machine| is_recoverable(&machine));
        if returns_anyway || !self.locator.protector.keeps_disk(&stopped.machine) {
            return Ok(self.local.run_unlimited(move |_| drop(stopped)).await?);
        }
        self.store(stopped).await.map(drop)
    }

    async fn store(&self, stopped: Stopped) -> Result<KeptDisk, OperationError> {
        let storing = self.local.host().work(move |service| {
            let machines = service.machines();
            let id = stopped.machine.forked.id;

            // The entry has the ports of a machine that reboots.
            let machine = machines.known(id).filter(|_| stopped.is_reboot).unwrap_or_else(|| stopped.machine.clone());
            let history = Some(machines.history_of(&machine));
            let record = Record { history, console: machines.console_to_keep(id), ..machine.record() };
            KeptDisk::store(service.images().store(), &stopped, record)
        });
        Ok(storing.await?)
    }

    /// Reboots a machine, or else ends it.
    async fn reboot(&self, stopped: Stopped) -> Result<(), OperationError> {
        let machines = self.local.service().machines();
        let old = stopped.machine.clone();
        let id = old.forked.id;
        let reason = stopped.ended.reason;
        machines.waiting_ports.keep(id, machines.running(id)?.published, self.locator.detour(id));

        let rebooting = async {
            let kept = self.store(stopped).await?;
            for name in written_names(&old)? {
                self.volumes.local_volumes()?.release_written(&name, id).await?;
            }
            self.restart(kept, Some(&old)).await
        };
        let outcome = rebooting.await;
        machines.waiting_ports.close(id);
        let Err(error) = outcome else { return Ok(()) };

        // A kill frees everything.
        let guard = self.local.lock_machine(id).await;
        if matches!(error, OperationError::Node(NodeError::Ended { reason: Reason::Killed, .. })) {
            return kept_disks::remove(&self.local, id).await;
        }

        let ended = Ended { reason, detail: format!("the guest asked for a reboot, which has failed: {error}") };
        self.local.change_unlimited(&guard, move |service, guard| service.end_reboot(guard, old, ended)).await?;
        Err(error)
    }

    /// Boots a disk, and runs it as its machine. `old` is the entry of a machine that reboots; otherwise the machine has ended.
    async fn restart(&self, kept: KeptDisk, old: Option<&Machine>) -> Result<(), OperationError> {
        let id = kept.record.id;
        let volumes = match kept.record.terms.volumes.as_slice() {
            [] => Vec::new(),
            mounts => Box::pin(self.volumes.local_volumes()?.open_for(id, mounts)).await?,
        };

        let check = || old.map_or_else(|| self.check_kept(id), |old| self.check_rebooting(old).map(drop));
        let image = self.boot(&kept, true, check).await?;
        let _image = DropGuard::new((), |()| self.local.service().discard_boot(image));

        let guard = self.local.lock_machine(id).await;
        let (record, settings) = match old {
            Some(old) => self.take_place_of_running(&guard, self.check_rebooting(old)?, kept.record, volumes).await?,
            None => self.take_place_of_ended(&guard, kept.record, volumes).await?,
        };
        Box::pin(self.fork(&guard, image, &record, settings)).await?;

        tracing::info!(machine = %id, "booted from its disk");
        kept_disks::remove(&self.local, id).await
    }

    /// Boots a disk. Its programs run meanwhile, so the boot is cancelled once `check` fails.
    async fn boot(
        &self,
        kept: &KeptDisk,
        starts_programs: bool,
        check: impl Fn() -> Result<(), NodeError>,
    ) -> Result<ImageId, OperationError> {
        let _slot = self.slots.acquire().await;
        let is_cancelled = Arc::<AtomicBool>::default();
        let mut booting = (self.boot)(kept.clone(), starts_programs, Arc::clone(&is_cancelled));

        let cause = loop {
            if let Err(cause) = check() {
                break cause;
            }
            if let Ok(booted) = timeout(POLL_INTERVAL, &mut booting).await {
                return booted;
            }
        };

        is_cancelled.store(true, Ordering::Relaxed);
        if let Ok(image) = booting.await {
            self.local.service().discard_boot(image);
        }
        Err(cause.into())
    }

    /// Checks that a machine which reboots is still the one that has stopped, and may run. Returns its entry.
    fn check_rebooting(&self, old: &Machine) -> Result<Machine, NodeError> {
        let id = old.forked.id;
        match self.local.service().machines().running(id) {
            Ok(machine) if machine.is_suspended() => Err(NodeError::Suspended { id: id.to_string() }),
            Ok(machine) if Arc::ptr_eq(&machine.uses, &old.uses) => Ok(machine),
            _ => Err(killed(id)),
        }
    }

    /// Checks that no kill has removed a disk.
    fn check_kept(&self, id: MachineId) -> Result<(), NodeError> {
        KeptDisk::exists(self.local.store(), id).then_some(()).ok_or_else(|| killed(id))
    }

    /// Removes the entry of a machine that reboots. Returns its record and settings, which may have changed during the boot.
    async fn take_place_of_running(
        &self,
        guard: &MachineGuard,
        machine: Machine,
        kept: Record,
        volumes: Vec<Volume>,
    ) -> Result<(Record, MachineSettings), OperationError> {
        let mut record = Record { history: kept.history, console: kept.console, ..machine.record() };
        record.terms.volumes = kept.terms.volumes;

        let left = machine.ends.map(|ends| ends.saturating_duration_since(std::time::Instant::now()));
        let mut settings = MachineSettings::for_reboot(with_reboot(record.clone()), left, volumes)?;
        settings.lease = machine.lease;
        drop(machine);

        if self.local.change_unlimited(guard, Service::leave).await? == Some(Reason::Killed) {
            return Err(killed(record.id).into());
        }
        Ok((record, settings))
    }

    /// Claims a machine that has ended, and removes its entry. It gets its whole lifetime again.
    async fn take_place_of_ended(
        &self,
        guard: &MachineGuard,
        record: Record,
        volumes: Vec<Volume>,
    ) -> Result<(Record, MachineSettings), OperationError> {
        // Another request may have started the machine, or killed it, during the boot.
        if self.local.machine(record.id).is_ok_and(|machine| machine.is_live()) {
            return Err(still_running(record.id));
        }
        self.check_kept(record.id)?;

        self.locator.owners.claim(std::slice::from_ref(guard), Claim::to_start(&record)).await?;
        let settings = MachineSettings::for_reboot(with_reboot(record.clone()), lifetime(record.terms.lifetime_ms)?, volumes)?;
        self.local.service().machines().forget_ended(guard);
        Ok((record, settings))
    }

    async fn fork(
        &self,
        guard: &MachineGuard,
        image: ImageId,
        record: &Record,
        settings: MachineSettings,
    ) -> Result<(), OperationError> {
        let volumes = settings.opened_volumes();
        let transition = self.local.service().begin_arrival(guard);

        let starting = async {
            let _networks = self.forks.networks.admit_continued(std::slice::from_ref(record)).await?;
            self.forks.start_together(vec![spec_of(record, image, settings)], None, ROOM_TIMEOUT).await?;
            Ok(self.local.change_unlimited(guard, move |service, guard| service.restore_variables(guard, &volumes)).await??)
        };
        match starting.await {
            Ok(()) => Ok(self.local.run_unlimited(move |_| transition.finish()).await?),
            Err(error) => {
                transition.cancel();
                if !self.local.change_unlimited(guard, Service::abandon).await? {
                    return Err(error);
                }

                kept_disks::remove(&self.local, guard.id()).await?;
                Err(killed(guard.id()).into())
            }
        }
    }
}

fn with_reboot(record: Record) -> Record {
    let event = history::event(EventKind::Reboot, record.id, None);
    Record { history: Some(history::with_event(&history_in(&record), event)), forked_ram_bytes: None, ..record }
}

fn spec_of(record: &Record, image: ImageId, settings: MachineSettings) -> ForkSpec {
    ForkSpec {
        from: ForkFrom::Image(image.to_string()),
        count: 1,
        limit_bytes: record.limit_bytes,
        verify: false,
        network: record.is_connected,
        tenant: Some(record.tenant.clone()),
        settings,
    }
}

fn killed(id: MachineId) -> NodeError {
    NodeError::Ended { id: id.to_string(), reason: Reason::Killed, detail: "killed or replaced during its boot".to_owned() }
}

fn still_running(id: MachineId) -> OperationError {
    OperationError::new(ErrorCode::Refused, format!("machine {id} is running"), "only a machine that has ended can be started")
}
