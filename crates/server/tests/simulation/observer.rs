//! Stands between the catalog's executor and its node. It delays the executor's work, checks its deletions, and plants bugs.

use std::sync::Arc;
use std::time::Duration;

use catalog::{Deletion, Error, Executor, LocalFile, Log, Peers, Reply, Storage};
use control::catalog::{COPIES, File, Kind, NamedImage};
use control::state::OutputGroup;
use control::{Command, CommandResponse, State};
use coordinator::executor::Interfaces;
use types::{Digest, FullName, NodeId};

use crate::network::IDLE_TIMEOUT;
use crate::scheduler::now;
use crate::world::World;

/// The longest time from the first confirmation of a trim until its deletion.
pub(crate) const TRIM_DURATION_MAX: Duration = IDLE_TIMEOUT.saturating_mul(2);

/// A bug that the simulation must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A repaired node takes its paused machines for removed, since their records have its old ID. Release 34b0956 did that.
    ForgetsRepairs,
    /// Every file counts as owned, so absence from the log deletes it.
    OwnsEverything,
    /// Deletions are decided by the local replica.
    DeletesByStaleState,
    /// A file is not held between its write and its record.
    DropsHolds,
    /// A surplus copy is trimmed without asking the keepers.
    TrimsUnconfirmed,
    /// No file becomes owned.
    NeverStamps,
    /// The planner does not see the nodes' zones.
    IgnoresZones,
    /// The source of a move runs its machine again after an error, whatever the log says.
    IgnoresHandovers,
    /// The bases of diffs are removed whether or not a machine refers to them.
    IgnoresReferences,
    /// A job's idempotency key is ignored.
    IgnoresKeys,
    /// A standby takes a machine over while its lease still runs on the owner.
    PromotesEarly,
    /// A reply leaves before its save.
    RepliesEarly,
    /// A kill is acknowledged as soon as the guest has ended.
    ForgetsKills,
}

pub(crate) struct Observer {
    world: Arc<World>,
    host: usize,
    node: NodeId,
    inner: Interfaces,
}

impl Observer {
    pub(crate) fn wrap(world: &Arc<World>, host: usize, node: NodeId, inner: Interfaces) -> Interfaces {
        let observer = Arc::new(Self { world: Arc::clone(world), host, node, inner });
        Interfaces { log: observer.clone(), storage: observer.clone(), peers: observer }
    }

    fn has(&self, bug: Bug) -> bool {
        self.world.bug == Some(bug)
    }

    fn distort(&self, mut state: Arc<State>) -> Arc<State> {
        if !state.volumes.displaced.is_empty() {
            self.world.note_recoveries(&state);
        }
        if self.has(Bug::ForgetsRepairs) {
            let old: Vec<NodeId> = state.replaced.keys().copied().filter(|old| state.current_id(*old) == self.node).collect();
            Arc::make_mut(&mut state).paused.retain(|_, paused| !paused.copies.iter().any(|copy| old.contains(copy)));
        }
        state
    }

    fn check_deletion(&self, file: &File, reason: Deletion) {
        let world = &self.world;
        let others = world.hosts_with(file).iter().filter(|host| **host != self.host).count();
        let is_wanted = match file {
            File::Image(_) => world.acknowledged.lock().contains_key(file),
            File::Outputs(job) => world.jobs.lock().contains(job),
        };
        if reason != Deletion::Requested && world.foreign.lock().contains(file) {
            world.violate(format!("host {} has deleted {file} of another cluster", self.host));
        } else if !is_wanted {
        } else if reason != Deletion::Surplus {
            world.violate(format!("{file} was deleted as removed on host {}, but nobody has removed it", self.host));
        } else if others < COPIES
            && !world.lost_copies.lock().contains(file)
            && world.last_loss.lock().is_none_or(|at| now() - at > TRIM_DURATION_MAX)
        {
            world.violate(format!("{file} was trimmed on host {}, although only {others} other hosts have it", self.host));
        }
    }
}

impl Log for Observer {
    fn stale(&self) -> Arc<State> {
        self.distort(self.inner.log.stale())
    }

    fn incarnation(&self) -> u64 {
        self.inner.log.incarnation()
    }

    fn read(&self) -> Reply<'_, Arc<State>> {
        Box::pin(async {
            if self.has(Bug::DeletesByStaleState) { Ok(self.stale()) } else { Ok(self.distort(self.inner.log.read().await?)) }
        })
    }

    fn propose(&self, command: Command) -> Reply<'_, CommandResponse> {
        if self.has(Bug::DeletesByStaleState) && matches!(command, Command::Report { .. }) {
            return Box::pin(async { Ok(CommandResponse::Done) });
        }
        self.inner.log.propose(command)
    }
}

impl Storage for Observer {
    fn files(&self) -> Reply<'_, Vec<LocalFile>> {
        Box::pin(async {
            let mut files = self.inner.storage.files().await?;
            let jobs = files.iter().filter_map(|local| if let File::Outputs(job) = local.file { Some(job) } else { None });
            self.world.hosts.lock()[self.host].outputs = jobs.collect();
            for LocalFile { file, stamp, .. } in &mut files {
                if self.has(Bug::NeverStamps) && matches!(file, File::Image(_)) {
                    *stamp = None;
                }
                let is_own_pause = || file.kind() == Kind::Paused && !self.world.foreign.lock().contains(file);
                if let File::Image(name) = &file
                    && (self.has(Bug::OwnsEverything) || self.has(Bug::ForgetsRepairs) && is_own_pause())
                {
                    *stamp = Some(format!(
                        "{}/{}",
                        Executor::outputs_stamp(self.world.authority.root().fingerprint().0, self.node),
                        name.name
                    ));
                }
            }
            Ok(files)
        })
    }

    fn fetch(&self, image: NamedImage, sources: Vec<NodeId>) -> Reply<'_, ()> {
        Box::pin(async move {
            self.world.pause(1500).await;
            self.inner.storage.fetch(image.clone(), sources).await?;
            self.world.event("fetch", self.host, image.name);
            Ok(())
        })
    }

    fn fetch_outputs(&self, group: OutputGroup) -> Reply<'_, ()> {
        self.inner.storage.fetch_outputs(group)
    }

    fn save(&self, image: NamedImage) -> Reply<'_, ()> {
        if image.digest.to_string().ends_with(|digit: char| digit < '8') {
            return Box::pin(async { Err(Error { message: "the cached image is corrupt".to_owned(), remedy: String::new() }) });
        }
        self.inner.storage.save(image)
    }

    fn verify(&self, image: NamedImage) -> Reply<'_, ()> {
        Box::pin(async {
            self.world.pause(200).await;
            self.inner.storage.verify(image).await
        })
    }

    fn announce(&self, image: NamedImage) -> Reply<'_, ()> {
        self.inner.storage.announce(image)
    }

    fn stamp(&self, file: File, digest: Option<Digest>, stamp: String) -> Reply<'_, ()> {
        self.inner.storage.stamp(file, digest, stamp)
    }

    fn set_aside(&self, image: NamedImage) -> Reply<'_, Option<FullName>> {
        self.world.violate(format!("{} was set aside, although no name is used twice", image.name));
        self.inner.storage.set_aside(image)
    }

    fn delete(&self, file: File, digest: Option<Digest>, reason: Deletion) -> Reply<'_, ()> {
        if self.world.hosts_with(&file).contains(&self.host) {
            self.world.event(if reason == Deletion::Surplus { "Surplus" } else { "Removed" }, self.host, &file);
            self.check_deletion(&file, reason);
        }
        self.inner.storage.delete(file, digest, reason)
    }
}

impl Peers for Observer {
    fn confirm_copy(&self, node: NodeId, image: NamedImage) -> Reply<'_, bool> {
        if self.has(Bug::TrimsUnconfirmed) { Box::pin(async { Ok(true) }) } else { self.inner.peers.confirm_copy(node, image) }
    }
}
